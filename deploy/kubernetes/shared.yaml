# Generated from deploy/helm by `make manifests`.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: weft
  labels:
    app.kubernetes.io/name: weft
    app.kubernetes.io/instance: "weft"
spec:
  maxUnavailable: 1
  # No weft is ready while Redis is down, which must not block the drain of a node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      weft: shared
---
apiVersion: v1
kind: Service
metadata:
  name: weft
  labels:
    app.kubernetes.io/name: weft
    app.kubernetes.io/instance: "weft"
spec:
  type: ClusterIP
  selector:
    weft: shared
  ports:
    - {name: redis, port: 6380, targetPort: redis}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: weft
  labels:
    app.kubernetes.io/name: weft
    app.kubernetes.io/instance: "weft"
spec:
  replicas: 3
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels:
      weft: shared
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: weft
        app.kubernetes.io/name: weft
        weft: shared
        weft/instance: weft
    spec:
      automountServiceAccountToken: false
      # The shutdown delay, and 30 s for the requests that weft has read.
      terminationGracePeriodSeconds: 35
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              weft: shared
      containers:
        - name: weft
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
          args: ["--listen","[::]:6380"]
          envFrom:
            - configMapRef:
                name: weft
          env:
            - name: WEFT_ADMIN
              value: '[::]:9380'
            - name: WEFT_PASSWORD_FILE
              value: /secrets/weft/password
            - name: WEFT_SHUTDOWN_DELAY_MS
              value: "5000"
            - name: WEFT_WORKERS
              value: "2"
          volumeMounts:
            - mountPath: /secrets/redis
              name: redis
              readOnly: true
            - mountPath: /secrets/weft
              name: weft
              readOnly: true
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: "2"
              memory: 256Mi
          ports:
            - {name: redis, containerPort: 6380}
            - {name: weft-admin, containerPort: 9380}
          readinessProbe:
            httpGet: {path: /readyz, port: 9380}
            timeoutSeconds: 3
            periodSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: 9380}
            timeoutSeconds: 3
            periodSeconds: 5
            failureThreshold: 6
      volumes:
        - name: redis
          secret:
            optional: true
            secretName: redis
        - name: weft
          secret: {secretName: "weft"}
