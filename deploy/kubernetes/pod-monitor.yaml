# Has the Prometheus Operator scrape every weft. Add the labels that the podMonitorSelector of your Prometheus asks for.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: weft
spec:
  selector:
    matchExpressions:
      - {key: weft, operator: Exists}
  podMetricsEndpoints:
    - port: weft-admin
      path: /metrics
      # By this name, the alert WeftDown also knows a weft that has never answered.
      relabelings:
        - {targetLabel: job, replacement: weft}
