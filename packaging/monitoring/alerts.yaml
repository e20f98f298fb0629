# Alert rules for Prometheus: `rule_files: [alerts.yaml]`. The steps for each alert are in docs/operate/monitoring.md.
# Each range has at least two samples with the default scrape interval, one minute.
groups:
  - name: shkv
    rules:
      - alert: ShkvNoMetrics
        expr: absent(shkv_balancer_controls)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'no member of shkv can be scraped'
          description: 'All members are down or unreachable, or refuse Prometheus: its page Targets shows the error. No other alert can fire.'
      - alert: ShkvMemberNotScraped
        expr: up{job="shkv"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot be scraped'
          description: 'It is down or unreachable, or refuses Prometheus: its page Targets shows the error.'
      - alert: ShkvShardsWithoutLeader
        expr: min(shkv_balancer_shards_without_leader) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} shards answer nothing'
          description: 'Too few of their replicas are on nodes that answer. `shkv status` names the nodes; bring them back with their disks.'
      - alert: ShkvNobodyControls
        expr: sum(shkv_balancer_controls) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: 'no balancer controls the cluster'
          description: 'Lost nodes are not replaced. Start a balancer, or look at why the shard 0 has no leader.'
      - alert: ShkvNodeDown
        expr: max by (name) (shkv_node_up) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'node {{ $labels.name }} does not answer'
          description: 'Restart its machine. If it is lost for good and nobody replaces it, start another node.'
      - alert: ShkvNodeRestarts
        expr: max by (name) (changes(shkv_node_start_time_seconds[1h])) >= 3
        labels: {severity: warning}
        annotations:
          summary: 'node {{ $labels.name }} has restarted {{ $value }} times within an hour'
          description: 'Read the end of its log before each start. If it names no error, check whether it ran out of memory.'
      - alert: ShkvDiskFull
        expr: max by (name) (shkv_node_disk_full) == 1
        labels: {severity: critical}
        annotations:
          summary: 'the disk of {{ $labels.name }} is full'
          description: 'Puts are refused. Delete rows, add space, or add nodes and drain the full ones; it recovers by itself.'
      - alert: ShkvDiskFillsUp
        expr: predict_linear(shkv_node_disk_free_bytes[6h], 86400) < 0 and shkv_node_disk_free_bytes < 20e9
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: 'the disk of {{ $labels.name }} is full within a day'
          description: 'Add space or nodes before that: shards move to new nodes by themselves.'
      - alert: ShkvReplicaBehind
        expr: max(shkv_balancer_problems{kind="behind"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'a replica does not keep up'
          description: '`shkv status` names its node and the reason. Until it has caught up, losing another node may stop its shard.'
      - alert: ShkvNotWell
        expr: max by (kind) (shkv_balancer_problems{kind!="behind"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'the cluster has a problem of kind {{ $labels.kind }}'
          description: '`shkv status` says what to do. Until then, stop no member.'
      - alert: ShkvSlowWrites
        expr: histogram_quantile(0.99, sum by (le) (rate(shkv_node_request_seconds_bucket{kind=~"put|delete|batch|change"}[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'one write of a hundred takes longer than {{ $value | humanizeDuration }}'
          description: 'Mostly a disk that syncs slowly, or nodes without a processor to spare.'
      - alert: ShkvBackupOld
        expr: >-
          min(shkv_balancer_backup_age_seconds)
          > (2 * (max(shkv_balancer_backup_interval_seconds) > 0) + 1800 or vector(36 * 3600))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'the last moment of a backup is {{ $value | humanizeDuration }} old'
          description: 'Look at the output of `shkv backup`, and start it again if it has ended.'
      - alert: ShkvRedisErrors
        expr: sum by (code) (rate(shkv_balancer_redis_errors_total{code=~"OOM|TRYAGAIN|UNKNOWN"}[3m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'Redis clients keep getting {{ $labels.code }}'
          description: '`shkv status` names the cause. OOM is a full disk or a quota.'
      - alert: ShkvOverloaded
        expr: avg_over_time(shkv_balancer_overloaded[10m]) > 0.5
        labels: {severity: warning}
        annotations:
          summary: 'clients of {{ $labels.instance }} wait, because it is overloaded'
          description: 'Give it more processor time, or spread the clients.'
