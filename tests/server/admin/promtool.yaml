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
      - {expr: 'DEAD_SHARDS', eval_time: 10m, exp_samples: []}
  - interval: 1m
    input_series:
      - {series: 'weft_problem{instance="one",problem="memory_full",severity="fatal",kind="incident",summary="Full"}', values: 0 1 1 0x9}
      - {series: 'weft_problem{instance="one",problem="memory_low",severity="warning",kind="incident",summary="Low"}', values: 1x12}
      - {series: 'weft_problem{instance="one",problem="errors",severity="warning",kind="incident"}', values: 0 1 1 1 0x8}
      - {series: 'weft_problem{instance="one",problem="no_aof",severity="warning",kind="setup"}', values: 1x12}
      - {series: 'weft_problem{instance="one",problem="unreachable",severity="fatal",kind="incident"}', values: 1x12}
      - {series: 'weft_problem{instance="one",problem="torn",severity="warning",kind="incident"}', values: 1x12}
    alert_rule_test:
      - {alertname: WeftFatalProblem, eval_time: 1m, exp_alerts: []}
      - alertname: WeftFatalProblem
        eval_time: 2m
        exp_alerts:
          - exp_labels: {instance: one, problem: memory_full, severity: critical, kind: incident, summary: Full}
            exp_annotations: {summary: Full; the console of one has the remedy}
      - {alertname: WeftFatalProblem, eval_time: 3m, exp_alerts: []}
      - {alertname: WeftProblem, eval_time: 3m, exp_alerts: []}
      - alertname: WeftProblem
        eval_time: 6m
        exp_alerts:
          - exp_labels: {instance: one, problem: memory_low, severity: warning, kind: incident, summary: Low}
            exp_annotations: {summary: Low; the console of one has the remedy}
  - interval: 1m
    input_series:
      - {series: 'weft_build_info{job="weft",instance="proxy"}', values: 1+0x10}
      - {series: 'up{job="shop",instance="dies"}', values: 1 1 0+0x8}
      - {series: 'weft_outbox_relay_waiting{job="shop",instance="dies"}', values: 0 0 stale}
      - {series: 'weft_outbox_relay_stopped{job="shop",instance="stops"}', values: 0 1+0x9}
      - {series: 'weft_outbox_oldest_row_seconds{job="shop",instance="stops"}', values: 0+60x10}
      - {series: 'weft_outbox_oldest_row_seconds{job="shop",instance="runs"}', values: 1+0x10}
      - {series: 'weft_outbox_skipped_rows{job="shop",instance="runs"}', values: 0+0x10}
      - {series: 'weft_outbox_failed_rows{job="shop",instance="runs"}', values: 0 1+0x9}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="WeftOutboxRelayFailing",instance="dies"}', value: 1}
          - {labels: '{alertname="WeftOutboxStopped",instance="stops"}', value: 1}
          - {labels: '{alertname="WeftOutboxBehind",instance="stops"}', value: 1}
          - {labels: '{alertname="WeftOutboxBadRows",instance="runs"}', value: 1}
