# A rule stays silent where its metric does not exist, such as the certificate's without TLS.
# Several nodes report the same store, so those rules aggregate by job.
groups:
  - name: pyesdb
    rules:
      - alert: ServerDown
        expr: up{job=~"pyesdb.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer, or refuses the token of Prometheus."
      - alert: ProcessSilent
        expr: pyesdb_process_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Process {{ $labels.process }} of {{ $labels.instance }} does not answer. Restart the server."
      - alert: ClientsRejected
        expr: increase(pyesdb_rejections_total{reason!="rate"}[5m]) > 10
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not serve all clients ({{ $labels.reason }}). Check its load."
      - alert: NodesUnheard
        expr: pyesdb_nodes_unheard > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is impaired or misses a node. Run pyesdb cluster status."
      - alert: CertificateExpires
        expr: pyesdb_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} has less than 30 days left. Renew it."
      - alert: TokenExpires
        expr: min by (job) (pyesdb_token_expiry_timestamp_seconds) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "An access token has less than 14 days left. Run pyesdb access list."
      - alert: StoreFailed
        expr: pyesdb_store_failed == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot use the store {{ $labels.store }}. Read its log."
      - alert: DiskFull
        expr: pyesdb_disk_free_bytes / pyesdb_disk_size_bytes < 0.1
        labels: {severity: critical}
        annotations:
          summary: "Less than a tenth of the disk of {{ $labels.instance }} is free."
      - alert: BackupBehind
        expr: max by (job) (pyesdb_backup_lag_seconds) > 300
        labels: {severity: critical}
        annotations:
          summary: "Continuous backup is over 5 minutes behind. Run pyesdb backup status."
      - alert: BackupFailing
        expr: max by (job) (pyesdb_backup_failing) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Continuous backup has an error. Run pyesdb backup status."
      - alert: BackupTooOld
        expr: time() - max by (job, store) (pyesdb_store_backup_timestamp_seconds) > 2 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The store {{ $labels.store }} has no backup file from the last two days."
      - alert: EventsParked
        expr: max by (job, store, subscription) (pyesdb_subscription_parked) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subscription }} in {{ $labels.store }} has parked events."
      - alert: ConsumersTooSlow
        expr: >
          max by (job, store, subscription)
          (pyesdb_subscription_lag > 1000 and delta(pyesdb_subscription_lag[15m]) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The lag of {{ $labels.subscription }} in {{ $labels.store }} keeps growing."
      - alert: EventsWaiting
        expr: min by (job, store, subscription) (pyesdb_subscription_waiting_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >
            An event of {{ $labels.subscription }} in {{ $labels.store }} has waited for over 10 minutes.
            Check that its consumer runs, and read the consumer's log.
      - alert: DeferredEventsOverdue
        expr: >
          time() - max by (job, store, subscription)
          (pyesdb_subscription_next_deferred_timestamp_seconds) > 300
        labels: {severity: warning}
        annotations:
          summary: "No consumer claims due events of {{ $labels.subscription }} in {{ $labels.store }}."
      - alert: ProjectionStuck
        expr: max by (job, projection) (pyesdb_projection_stores{state="failing"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.projection }} fails in {{ $value }} stores. The console names them."
      - alert: ProjectionBehind
        expr: max by (job, projection) (pyesdb_projection_stores{state="behind"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.projection }} is behind in {{ $value }} stores. The console names them."
      - alert: RebuildNeeded
        expr: max by (job, name, loss) (pyesdb_incomplete_stores{loss=~"checkpoints|history|table"}) > 0
        labels: {severity: critical}
        annotations:
          summary: >
            {{ $labels.name }} has the loss "{{ $labels.loss }}" in {{ $value }} stores.
            Run pyesdb work MODULE:NAME --rebuild {{ $labels.name }} --outdated.
      - alert: EventsMissed
        expr: max by (job, name, loss) (pyesdb_incomplete_stores{loss!~"checkpoints|history|table"}) > 0
        labels: {severity: warning}
        annotations:
          summary: >
            {{ $labels.name }} has missed {{ $labels.loss }} events in {{ $value }} stores.
            Check pyesdb work MODULE:NAME --status, then run --accept-loss {{ $labels.name }}.
      - alert: ConsumerCannotRun
        expr: max by (job, consumer) (pyesdb_failing_consumer_stores) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.consumer }} cannot run in {{ $value }} stores. See its worker's log."
      - alert: WorkerGone
        expr: max by (job, worker) (pyesdb_unserved_stores) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No worker has taken over {{ $value }} stores of the worker {{ $labels.worker }}."
      - alert: AppendsSlow
        expr: >
          histogram_quantile(0.99,
          sum by (job, le) (rate(pyesdb_call_seconds_bucket{operation="append"}[5m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "More than 1% of the appends take over half a second."
