# A section or value that you leave empty keeps its default. Switches, counts, names, `resources`, lists of peers and the entries of a map
# are exceptions, where Helm treats a dependency differently, so write false, 0, "" or [] for none.
# The chart also accepts `enabled`, for the `condition` by which a parent chart switches it off.

# `make image` builds the image. Push it to your registry, and name it here.
image:
  repository: weft
  # The chart's appVersion if empty.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The name of the Service, and the prefix of other names. By default it is derived from the release's name.
fullnameOverride: ""

# How weft reaches the shards. The chart creates no Secret, and does not use one whose name is empty.
upstream:
  # One server, or nodes of a cluster. Write rediss://user@host:6379 for TLS and a user. `config.topology` replaces this.
  url: redis://redis-cluster:6379
  passwordSecret: {name: "", key: password}
  # The CAs that sign the shards' certificates. Without it, weft trusts the public CAs of the image.
  caSecret: {name: "", key: ca.crt}
  # A Secret of type kubernetes.io/tls, for shards that ask for a client certificate.
  certificateSecret: {name: ""}

# Settings in the form of proxy.yaml, for the shared tier, the sidecars and the backups. A change restarts the pods.
# Lists and nested maps, such as `affinity`, need `topology` too.
config:
  log: {format: json}

# "::" accepts both IPv4 and IPv6. Use 0.0.0.0 on nodes whose kernel has no IPv6.
bindAddress: "::"

# The shared tier: a Deployment, its Service and its disruption budget.
shared:
  enabled: true
  replicas: 3
  # One for each core that the container requests.
  workers: 2
  resources:
    requests: {cpu: "2", memory: 256Mi}
    limits: {memory: 1Gi}
  # How long weft keeps serving after SIGTERM, because the Service still sends it new clients for a moment.
  shutdownDelaySeconds: 5
  # Clients must log in, so at least one of these two is required: the default user's password, and an ACL file.
  passwordSecret: {name: weft, key: password}
  aclSecret: {name: "", key: users.acl}
  # A Secret of type kubernetes.io/tls. With it, clients must use TLS.
  certificateSecret: {name: ""}
  # With this, clients also need a certificate from one of these CAs.
  caSecret: {name: "", key: ca.crt}
  service:
    type: ClusterIP
    port: 6380
    annotations: {}
  # Replaces the standard selector, which cannot change in an existing Deployment.
  selectorLabels: {}
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

# The container of the template "weft.sidecar".
sidecar:
  workers: 1
  resources:
    requests: {cpu: 100m, memory: 32Mi}
    limits: {memory: 256Mi}
  # The probe counts for the whole pod. Turn it off if the application can serve without Redis.
  readinessProbe: true

# A CronJob that writes each backup to a folder with the name of its pod.
backup:
  enabled: false
  schedule: "17 3 * * *"
  # After a successful backup, the job deletes the folders that are older than this many complete backups. 0 keeps all.
  keep: 7
  # Options of `weft backup`, such as [--read, replicas].
  extraArgs: []
  # A job that hangs would keep all later ones from starting.
  activeDeadlineSeconds: 21600
  resources:
    requests: {cpu: 500m, memory: 256Mi}
  # Without this, the chart creates a claim, which `helm uninstall` keeps, and a Job that binds it.
  # The claim needs room for one more backup than `keep`.
  existingClaim: ""
  size: 20Gi
  storageClassName: ""
  # The group that may write to the volume. Set it to null where the platform assigns one.
  fsGroup: 10001
  nodeSelector: {}
  tolerations: []

# Limits which pods reach the shared tier. Both lists hold NetworkPolicy peers; an empty list closes the port.
networkPolicy:
  enabled: false
  clients:
    - podSelector: {}
  # For metrics and the console. Add the namespace of Prometheus.
  admin:
    - podSelector: {}

# These two need the Prometheus Operator. Add the labels by which your Prometheus selects them.
podMonitor:
  enabled: false
  labels: {}
  # By default, the shared tier and the sidecars of this release.
  selector: {}
prometheusRule:
  enabled: false
  labels: {}

# A ConfigMap for the dashboard sidecar of Grafana.
dashboard:
  enabled: false
  labels: {grafana_dashboard: "1"}

# The rest applies to every container that runs weft.
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  runAsNonRoot: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
