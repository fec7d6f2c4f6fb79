# Generated from deploy/helm by `make manifests`.
---
# The application `shop` connects to 127.0.0.1:6380 as to one Redis. Only this pod reaches that address.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 2
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels:
        app: shop
        weft: sidecar
        weft/instance: weft
    spec:
      # What the application needs to stop, and 30 s for weft.
      terminationGracePeriodSeconds: 60
      initContainers:
        - name: weft
          # Since Kubernetes 1.29, such an init container starts before the application and stops after it.
          # As an ordinary container, weft would need `shutdown_delay_ms`.
          restartPolicy: Always
          image: weft
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
            runAsNonRoot: true
            seccompProfile:
              type: RuntimeDefault
          args: ["--listen","127.0.0.1:6380"]
          envFrom:
            - configMapRef:
                name: weft
          env:
            - name: WEFT_ADMIN
              value: '[::]:9380'
            - name: WEFT_WORKERS
              value: "1"
          volumeMounts:
            - mountPath: /secrets/redis
              name: redis
              readOnly: true
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 100m
              memory: 32Mi
          ports:
            - {name: weft-admin, containerPort: 9380}
          # The application starts when this has passed.
          startupProbe:
            httpGet: {path: /readyz, port: 9380}
            periodSeconds: 1
            failureThreshold: 300
          # This counts for the whole pod. An application that can serve without Redis does not need it.
          readinessProbe:
            httpGet: {path: /readyz, port: 9380}
            timeoutSeconds: 3
            periodSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: 9380}
            timeoutSeconds: 3
            periodSeconds: 5
            failureThreshold: 6
      containers:
        - name: shop
          image: shop
          env:
            - {name: REDIS_URL, value: "redis://127.0.0.1:6380"}
          securityContext:
            allowPrivilegeEscalation: false
            runAsNonRoot: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
      volumes:
        - name: redis
          secret:
            optional: true
            secretName: redis
