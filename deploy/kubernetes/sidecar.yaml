# weft as a sidecar of the application `shop`, which connects to 127.0.0.1:6380 as to one Redis.
#
# Loopback is the pod's own, so weft needs no password there. It is an init container that keeps running (Kubernetes 1.29 and later): it
# serves before the application starts, and stops after that has ended. As an ordinary container it needs WEFT_SHUTDOWN_DELAY_MS.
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
      labels: {app: shop, weft: sidecar}
    spec:
      # What the application needs to stop, and 30 s for weft.
      terminationGracePeriodSeconds: 60
      initContainers:
        - name: weft
          image: weft
          restartPolicy: Always
          args: [--listen, "127.0.0.1:6380", --admin, "0.0.0.0:9380"]
          envFrom:
            - configMapRef: {name: weft}
          env:
            # By default weft starts a worker for each core of the host, each with connections of its own.
            - {name: WEFT_WORKERS, value: "1"}
          volumeMounts:
            - {name: redis, mountPath: /secrets/redis, readOnly: true}
          ports:
            - {name: weft-admin, containerPort: 9380}
          # The application starts when this has passed.
          startupProbe:
            httpGet: {path: /readyz, port: 9380}
            periodSeconds: 1
            failureThreshold: 300
          # It counts for the whole pod. Remove it if the application can serve without Redis.
          readinessProbe:
            httpGet: {path: /readyz, port: 9380}
            timeoutSeconds: 3
            periodSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: 9380}
            timeoutSeconds: 3
            periodSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 100m, memory: 32Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            runAsNonRoot: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
      containers:
        - name: shop
          image: shop
          env:
            - {name: REDIS_URL, value: "redis://127.0.0.1:6380"}
      volumes:
        - name: redis
          secret: {secretName: redis, optional: true}
