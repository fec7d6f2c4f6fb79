# The values of the chart `shop` from which `make manifests` generates deploy/kubernetes.
weft:
  # The settings come from the ConfigMap of kustomization.yaml instead.
  upstream: {url: ""}
  config:
    allow_anonymous: null
    log: {format: null}
  extraEnvFrom:
    - configMapRef: {name: weft}
  extraVolumes:
    - {name: redis, secret: {secretName: redis, optional: true}}
  extraVolumeMounts:
    - {name: redis, mountPath: /secrets/redis, readOnly: true}
  shared:
    enabled: true
    # Installed Deployments have this selector, which is immutable.
    selectorLabels: {weft: shared}
  backup: {enabled: true, keep: 0}
  podMonitor:
    enabled: true
    selector:
      matchExpressions:
        - {key: weft, operator: Exists}
