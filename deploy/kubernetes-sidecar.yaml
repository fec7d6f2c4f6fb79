# weft as a sidecar: the application connects to 127.0.0.1:6380 as to one Redis, weft in the same pod knows the cluster.
#
# Loopback is the pod's own, so weft needs no password there. It is an init container that keeps running (a sidecar, Kubernetes 1.29 and
# later): it serves before the application starts and stops after it has ended.
apiVersion: v1
kind: ConfigMap
metadata:
  name: weft
data:
  proxy.yaml: |
    listen: 127.0.0.1:6380
    # By default weft starts a worker for each core of the host, each with connections of its own.
    workers: 1
    log: {format: json}
    topology:
      cluster:
        # Any of its nodes; a headless service's name will do.
        seeds: [redis-cluster:6379]
---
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
          image: weft:0.1.0
          restartPolicy: Always
          # A probe from outside the pod cannot reach loopback, hence a command.
          startupProbe:
            exec: &ping
              command:
                - bash
                - -c
                - exec 3<>/dev/tcp/127.0.0.1/6380 && printf 'PING\r\n' >&3 && read -r reply <&3 && [[ $reply == +PONG* ]]
            timeoutSeconds: 3
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            exec: *ping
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
          volumeMounts:
            - {name: weft, mountPath: /etc/weft, readOnly: true}
      containers:
        - name: shop
          image: shop
          env:
            - {name: REDIS_URL, value: "redis://127.0.0.1:6380"}
      volumes:
        - name: weft
          configMap: {name: weft}
