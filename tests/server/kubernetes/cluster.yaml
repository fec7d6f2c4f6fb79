# Values of the chart `shop`: a cluster that is named by a URL, with passwords on both sides.
weft:
  upstream:
    passwordSecret: {name: redis}
  config:
    limits: {bulk_bytes_max: 67108864}
    transactions: {allow_eviction: false}
  shared: {enabled: true}
  backup: {enabled: true, keep: 2}
