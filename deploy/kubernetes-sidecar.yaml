# weft as a sidecar: the application connects to 127.0.0.1:6380 as to one Redis, weft in the same pod knows the cluster.
#
# Loopback is the pod's own, so weft needs no password there. It is an init container that keeps running (a sidecar, Kubernetes 1.29 and
# later): it serves before the application starts and stops after it has ended.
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
      labels: {app: shop}
    spec:
      # Longer than transactions.patience_ms, so that every client learns its outcome.
      terminationGracePeriodSeconds: 30
      initContainers:
        - name: weft
          image: weft:0.3.0
          restartPolicy: Always
          # Any node of the cluster will do, and so will a headless service's name.
          args: [--upstream, "redis://redis-cluster:6379", --admin, "0.0.0.0:9380"]
          env:
            # By default weft starts a worker for each core of the host, each with connections of its own.
            - {name: WEFT_WORKERS, value: "1"}
            - {name: WEFT_LOG_FORMAT, value: json}
            - name: WEFT_UPSTREAM_PASSWORD
              valueFrom:
                secretKeyRef: {name: redis, key: password, optional: true}
          ports:
            - {name: weft-admin, containerPort: 9380}
          startupProbe:
            httpGet: {path: /readyz, port: 9380}
            periodSeconds: 1
            failureThreshold: 60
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
