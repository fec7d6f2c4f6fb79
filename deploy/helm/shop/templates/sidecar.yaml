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
        {{- include "weft.podLabels" .Subcharts.weft | nindent 8 }}
      annotations:
        {{- include "weft.podAnnotations" .Subcharts.weft | nindent 8 }}
    spec:
      # What the application needs to stop, and 30 s for weft.
      terminationGracePeriodSeconds: 60
      initContainers:
        {{- include "weft.sidecar" .Subcharts.weft | nindent 8 }}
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
        {{- include "weft.sidecarVolumes" .Subcharts.weft | nindent 8 }}
