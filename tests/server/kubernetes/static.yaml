# Values of the chart `shop`: static shards with a rule, TLS on both sides, and every optional object that needs no CRD.
weft:
  imagePullSecrets: [{name: registry}]
  upstream:
    caSecret: {name: redis-tls}
    certificateSecret: {name: redis-tls}
  config:
    topology:
      static:
        shards:
          - {name: a, address: "redis-0:6379"}
          - {name: b, address: "redis-1:6379"}
    affinity: ["cart:{user}:*"]
    limits: {bulk_bytes_max: 67108864}
  shared:
    enabled: true
    aclSecret: {name: users}
    certificateSecret: {name: weft-tls}
    nodeSelector: {kubernetes.io/os: linux}
    tolerations: [{key: dedicated, operator: Exists}]
    podAnnotations: {team: shop}
  backup: {enabled: true, storageClassName: standard}
  networkPolicy: {enabled: true, admin: []}
  dashboard: {enabled: true}
