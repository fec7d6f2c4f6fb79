weft:
  shared: {enabled: false}
  # Only the pod reaches its sidecar, so the application need not know the shards' password.
  config: {allow_anonymous: true}
