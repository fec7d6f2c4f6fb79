# Alert rules for Prometheus. They expect that it scrapes the admin port of each weft.
groups:
  - name: weft
    rules:
      - alert: WeftDown
        # In a job of another name, a target counts as a weft for a day after its last answer.
        expr: up{job="weft"} == 0 or (up == 0 and on (job, instance) max_over_time(weft_build_info[1d]))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is down or still waits for its shards, so its other alerts cannot fire"
      - alert: WeftAbsent
        # A deleted pod is no target any more, and so has no `up`.
        expr: absent(weft_build_info)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No weft reports metrics"
      # These two report the problems of the console and `weft doctor`, except for those that have a more specific rule below.
      - alert: WeftFatalProblem
        expr: weft_problem{severity="fatal",problem!~"unreachable|uncovered_slots"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.summary }}; the console of {{ $labels.instance }} has the remedy"
      - alert: WeftProblem
        expr: weft_problem{severity="warning",kind="incident",problem!~"torn|unvouched|in_doubt|unprotected|assertion|many_clients|certificate_.*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.summary }}; the console of {{ $labels.instance }} has the remedy"
      - alert: WeftShardDown
        expr: weft_upstream_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} gets no answer from shard {{ $labels.shard }} at {{ $labels.address }}"
      - alert: WeftSlotsUncovered
        expr: weft_slots_covered < 16384
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} of 16384 hash slots have a shard"
      - alert: WeftTransactionTorn
        expr: increase(weft_txn_torn_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A shard has lost its part of a committed transaction; WEFT TXN LIST TORN has its keys"
      - alert: WeftTransactionsUnvouched
        expr: increase(weft_txn_unvouched_spans_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A shard may have lost parts of transactions that weft cannot list; WEFT TXN LIST TORN has the span of time"
      - alert: WeftShardUnprotected
        expr: weft_shard_unprotected == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No replica of shard {{ $labels.shard }} is in step, so a failover may tear transactions"
      - alert: WeftShardCannotCommit
        expr: weft_shard_health{state="unable"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} answers, but transactions over it wait or are refused"
      - alert: WeftAssertionFailed
        expr: increase(weft_assertions_failed_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A fault in {{ $labels.instance }} has ended a transaction or a connection; its log says where"
      - alert: WeftTransactionsInDoubt
        # With the defaults of `sweep`, weft resolves within 150 s whatever it can resolve.
        expr: weft_txn_in_doubt_oldest_seconds > 180
        labels: {severity: warning}
        annotations:
          summary: "A transaction has locked its keys for {{ $value | humanizeDuration }}; WEFT TXN LIST PREPARED names it"
      - alert: WeftLockTimeouts
        expr: rate(weft_lock_timeouts_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Clients wait in vain for locks, {{ $value }} times a second"
      - alert: WeftClientsNearLimit
        expr: weft_client_connections > 0.9 * weft_client_connections_max
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} clients are connected"
      - alert: WeftCertificateExpires
        expr: weft_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} for {{ $labels.side }} expires in {{ $value | humanizeDuration }}"
      - alert: WeftCertificateUnusable
        expr: weft_tls_files_broken == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its new TLS files for {{ $labels.side }}; its log says why"
  # For the admin port of each `weft outbox run`. Without relays, none of these fires.
  - name: weft-outbox
    rules:
      - alert: WeftOutboxBehind
        expr: weft_outbox_oldest_row_seconds > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A row of the outbox has waited for {{ $value | humanizeDuration }}; /readyz of {{ $labels.instance }} says why"
      - alert: WeftOutboxStopped
        expr: weft_outbox_relay_stopped == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Redis or the database has lost data, and {{ $labels.instance }} waits for a decision; `weft outbox status` has the choices"
      - alert: WeftOutboxRelayFailing
        # Such a relay may not be able to report the age of the rows.
        expr: weft_outbox_relay_waiting == 1 or (up == 0 and on (job, instance) max_over_time(weft_outbox_relay_waiting[1d]))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The relay {{ $labels.instance }} is down, or cannot use Redis or the database"
      - alert: WeftOutboxBadRows
        expr: weft_outbox_skipped_rows + weft_outbox_failed_rows > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} rows of the outbox were skipped or have a failed command; `weft outbox status` lists them"
      - alert: WeftOutboxReplayed
        expr: increase(weft_outbox_replays_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Redis has lost writes, and {{ $labels.instance }} has applied their rows again"
