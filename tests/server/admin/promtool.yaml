# Cases for `promtool test rules`, with a sample each minute. alerts.rs puts in the dashboard's expression.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="shop",instance="dies"}', values: 1 1 0+0x20}
      - {series: 'weft_build_info{job="shop",instance="dies"}', values: 1 1 stale}
      - {series: 'up{job="weft",instance="never-starts"}', values: 0+0x22}
      - {series: 'up{job="weft",instance="deleted"}', values: 1+0x10 stale}
      - {series: 'weft_build_info{job="weft",instance="deleted"}', values: 1+0x10 stale}
      - {series: 'up{job="shop",instance="no-weft"}', values: 0+0x22}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="WeftDown",instance="dies"}', value: 1}
          - {labels: '{alertname="WeftDown",instance="never-starts"}', value: 1}
      - expr: count(ALERTS{alertname="WeftAbsent",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'weft_upstream_up{instance="one",shard="a"}', values: 1 0}
      - {series: 'weft_upstream_up{instance="two",shard="a"}', values: 1 0}
      - {series: 'weft_upstream_up{instance="one",shard="b"}', values: 1 1}
    promql_expr_test:
      - {expr: 'DEAD_SHARDS', eval_time: 0m, exp_samples: [{labels: '{}', value: 0}]}
      - {expr: 'DEAD_SHARDS', eval_time: 1m, exp_samples: [{labels: '{}', value: 1}]}
