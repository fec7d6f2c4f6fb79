# weft as a shared tier. Applications connect to weft:6380, with the password of the Secret `weft`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: weft
spec:
  replicas: 3
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {weft: shared}
  template:
    metadata:
      labels: {weft: shared}
    spec:
      automountServiceAccountToken: false
      # The delay below, and 30 s for the requests that weft has read.
      terminationGracePeriodSeconds: 35
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {weft: shared}
      containers:
        - name: weft
          image: weft
          args: [--listen, "0.0.0.0:6380", --admin, "0.0.0.0:9380"]
          envFrom:
            - configMapRef: {name: weft}
          env:
            - {name: WEFT_PASSWORD_FILE, value: /secrets/weft/password}
            # One for each core that the container requests.
            - {name: WEFT_WORKERS, value: "2"}
            # The Service still sends new clients for a moment after SIGTERM.
            - {name: WEFT_SHUTDOWN_DELAY_MS, value: "5000"}
          volumeMounts:
            - {name: redis, mountPath: /secrets/redis, readOnly: true}
            - {name: weft, mountPath: /secrets/weft, readOnly: true}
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
          resources:
            requests: {cpu: "2", memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            runAsNonRoot: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
      volumes:
        - name: redis
          secret: {secretName: redis, optional: true}
        - name: weft
          secret: {secretName: weft}
---
apiVersion: v1
kind: Service
metadata:
  name: weft
spec:
  selector: {weft: shared}
  ports:
    - {name: redis, port: 6380, targetPort: redis}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: weft
spec:
  maxUnavailable: 1
  # No weft is ready while Redis is down, which must not block the drain of a node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {weft: shared}
