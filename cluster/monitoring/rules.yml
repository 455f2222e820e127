# Recording rules and alerts for each pool's return success, health pass rate, return latency and reuse. The dashboard
# needs them. They assume a scrape interval of at most a minute, and rules_test.yml tests them.
groups:
  # The rules build on each other, and only the rules of one group are evaluated in order.
  - name: remuda-returns
    rules:
      # Every replica reports the whole cluster, so the total is the highest value. Looking back keeps it from falling
      # when the replica that was furthest ahead stops.
      - record: remuda:returns:total
        expr: max by (job, namespace, pool, result) (max_over_time(remuda_pool_returns_total[2m]))
      - record: remuda:health_checks:total
        expr: max by (job, namespace, pool, result) (max_over_time(remuda_pool_health_checks_total[2m]))
      - record: remuda:return_seconds_bucket:total
        expr: max by (job, namespace, pool, le) (max_over_time(remuda_pool_return_seconds_bucket[2m]))
      - record: remuda:leases:total
        expr: max by (job, namespace, pool) (max_over_time(remuda_leases_total[2m]))
      - record: remuda:leases_reused:total
        expr: max by (job, namespace, pool) (max_over_time(remuda_leases_reused_total[2m]))

      # These cover the pool's whole life, like `remuda pool stats`. They have no value until something was counted.
      - record: remuda:return_success:ratio
        expr: |
          sum without (result) (remuda:returns:total{result="SUCCEEDED"})
          / (sum without (result) (remuda:returns:total) > 0)
      - record: remuda:health_pass:ratio
        expr: |
          sum without (result) (remuda:health_checks:total{result="PASSED"})
          / (sum without (result) (remuda:health_checks:total) > 0)
      - record: remuda:reuse:ratio
        expr: remuda:leases_reused:total / (remuda:leases:total > 0)
      # Latency can fall, so it is taken from the replica that has applied the most entries, among those that report it.
      - record: remuda:return_latency_seconds:p99
        expr: |
          max by (job, namespace, pool) (
            remuda_pool_return_latency_seconds{statistic="p99"}
            and on (job, namespace, instance) topk by (job, namespace) (
              1, remuda_raft_applied_index and on (job, namespace, instance) remuda_pool_return_latency_seconds
            )
          )

      # A total falls a little when a backup is restored. `increase` would take that for a restart from zero, and count
      # the pool's whole history again.
      - record: remuda:returns:increase1h
        expr: remuda:returns:total - min_over_time(remuda:returns:total[1h])
      - record: remuda:health_checks:increase1h
        expr: remuda:health_checks:total - min_over_time(remuda:health_checks:total[1h])
      - record: remuda:leases:increase1h
        expr: remuda:leases:total - min_over_time(remuda:leases:total[1h])

      # These cover the last hour. They have no value if the pool was idle.
      - record: remuda:return_success:ratio1h
        expr: |
          sum without (result) (remuda:returns:increase1h{result="SUCCEEDED"})
          / (sum without (result) (remuda:returns:increase1h) > 0)
      - record: remuda:health_pass:ratio1h
        expr: |
          sum without (result) (remuda:health_checks:increase1h{result="PASSED"})
          / (sum without (result) (remuda:health_checks:increase1h) > 0)
      - record: remuda:reuse:ratio1h
        expr: |
          (remuda:leases_reused:total - min_over_time(remuda:leases_reused:total[1h]))
          / (remuda:leases:increase1h > 0)
      - record: remuda:return_latency_seconds:p99_1h
        expr: |
          histogram_quantile(
            0.99, remuda:return_seconds_bucket:total - min_over_time(remuda:return_seconds_bucket:total[1h])
          ) >= 0

      # The target is 100 %, but a large fleet always has a few failures, and its workers recover by themselves.
      - alert: RemudaReturnsFailing
        expr: remuda:return_success:ratio1h < 0.99
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'Over 1 % of the returns in {{ $labels.pool }} failed. Run `remuda returns list` to see why.'

      # The remaining alerts need 20 samples, so that a pool's first few jobs do not trigger them.
      - alert: RemudaHealthChecksFailing
        expr: remuda:health_pass:ratio1h < 0.95 and sum without (result) (remuda:health_checks:increase1h) >= 20
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'Over 5 % of the health checks in {{ $labels.pool }} failed. Run `remuda returns list` to see why.'

      - alert: RemudaReturnsSlow
        expr: remuda:return_latency_seconds:p99_1h > 2 and sum without (result) (remuda:returns:increase1h) >= 20
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'Over 1 % of the returns in {{ $labels.pool }} took more than 2 s. See `remuda returns list`.'

      # A worker's first lease is never a reuse, so this alert gives a pool that has just grown an hour.
      - alert: RemudaReuseLow
        expr: remuda:reuse:ratio1h < 0.8 and remuda:leases:increase1h >= 20
        for: 1h
        labels:
          severity: info
        annotations:
          summary: 'Over 20 % of the leases in {{ $labels.pool }} needed a new worker. Check why its workers retire.'
