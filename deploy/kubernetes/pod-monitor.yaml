# Generated from deploy/helm by `make manifests`.
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: weft
  labels:
    app.kubernetes.io/instance: weft
    app.kubernetes.io/name: weft
spec:
  selector:
    matchExpressions:
    - key: weft
      operator: Exists
  podMetricsEndpoints:
    - port: weft-admin
      path: /metrics
      # With this job name, the alert WeftDown also fires for a weft that has never answered.
      relabelings:
        - {targetLabel: job, replacement: weft}
