# Tests for rules.yml. Run them with `promtool test rules rules_test.yml`.
rule_files:
  - rules.yml

tests:
  - name: a total neither triples nor falls when the replica that is ahead crashes and restarts behind
    interval: 1m
    input_series:
      - series: 'remuda_leases_total{job="a",instance="1"}'
        values: 1000 1010 1020 stale 900 1020
      - series: 'remuda_leases_total{job="a",instance="2"}'
        values: 1000 1008 1018 1018 1020 1020
      - series: 'remuda_leases_total{job="a",instance="3"}'
        values: 1000x5
      - series: 'remuda_leases_total{job="b",instance="1"}'
        values: 7x5
    promql_expr_test:
      - expr: sum by (job) (remuda:leases:total)
        eval_time: 3m
        exp_samples:
          - { labels: '{job="a"}', value: 1020 }
          - { labels: '{job="b"}', value: 7 }
      - expr: sum(remuda:leases:increase1h)
        eval_time: 5m
        exp_samples:
          - { labels: '{}', value: 20 }

  - name: restoring a backup does not count the history again
    interval: 1m
    input_series:
      - series: 'remuda_leases_total{pool="ci"}'
        values: 1000x5 990x5 995
    promql_expr_test:
      - expr: sum(remuda:leases:increase1h)
        eval_time: 12m
        exp_samples:
          - { labels: '{}', value: 5 }

  - name: latency ignores a replica that is behind
    interval: 1m
    input_series:
      - series: 'remuda_raft_applied_index{instance="1"}'
        values: '50'
      - series: 'remuda_pool_return_latency_seconds{instance="1",statistic="p99"}'
        values: '0.1'
      - series: 'remuda_raft_applied_index{instance="2"}'
        values: '40'
      - series: 'remuda_pool_return_latency_seconds{instance="2",statistic="p99"}'
        values: '5'
    promql_expr_test:
      - expr: sum(remuda:return_latency_seconds:p99)
        eval_time: 0m
        exp_samples:
          - { labels: '{}', value: 0.1 }

  - name: only the pool that misses the threshold for return success alerts
    interval: 1m
    input_series:
      - series: 'remuda_pool_returns_total{pool="bad",result="SUCCEEDED"}'
        values: 0+98x65
      - series: 'remuda_pool_returns_total{pool="good",result="SUCCEEDED"}'
        values: 0+199x65
      - series: 'remuda_pool_returns_total{pool="idle",result="SUCCEEDED"}'
        values: 5x65
      - series: 'remuda_pool_returns_total{pool="bad",result="FAILED"}'
        values: 0+2x65
      - series: 'remuda_pool_returns_total{pool="good",result="FAILED"}'
        values: 0+1x65
      - series: 'remuda_pool_returns_total{pool="idle",result="FAILED"}'
        values: 5x65
    promql_expr_test:
      - expr: sum by (alertname, alertstate, pool) (ALERTS)
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="RemudaReturnsFailing",alertstate="firing",pool="bad"}', value: 1 }

  - name: only the pool that misses the threshold for the health pass rate alerts
    interval: 1m
    input_series:
      - series: 'remuda_pool_health_checks_total{pool="bad",result="PASSED"}'
        values: 0+94x65
      - series: 'remuda_pool_health_checks_total{pool="good",result="PASSED"}'
        values: 0+96x65
      - series: 'remuda_pool_health_checks_total{pool="quiet",result="PASSED"}'
        values: 0x30 1x35
      - series: 'remuda_pool_health_checks_total{pool="bad",result="FAILED"}'
        values: 0+6x65
      - series: 'remuda_pool_health_checks_total{pool="good",result="FAILED"}'
        values: 0+4x65
      - series: 'remuda_pool_health_checks_total{pool="quiet",result="FAILED"}'
        values: 0x30 1x35
    promql_expr_test:
      - expr: sum by (alertname, alertstate, pool) (ALERTS)
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="RemudaHealthChecksFailing",alertstate="firing",pool="bad"}', value: 1 }

  - name: only the pool that misses the threshold for return latency alerts
    interval: 1m
    input_series:
      - series: 'remuda_pool_return_seconds_bucket{pool="bad",le="2.0"}'
        values: 0+98x65
      - series: 'remuda_pool_return_seconds_bucket{pool="good",le="2.0"}'
        values: 0+199x65
      - series: 'remuda_pool_return_seconds_bucket{pool="quiet",le="2.0"}'
        values: 0x30 1x35
      - series: 'remuda_pool_return_seconds_bucket{pool="bad",le="3.0"}'
        values: 0+100x65
      - series: 'remuda_pool_return_seconds_bucket{pool="good",le="3.0"}'
        values: 0+200x65
      - series: 'remuda_pool_return_seconds_bucket{pool="quiet",le="3.0"}'
        values: 0x30 2x35
      - series: 'remuda_pool_return_seconds_bucket{pool="bad",le="+Inf"}'
        values: 0+100x65
      - series: 'remuda_pool_return_seconds_bucket{pool="good",le="+Inf"}'
        values: 0+200x65
      - series: 'remuda_pool_return_seconds_bucket{pool="quiet",le="+Inf"}'
        values: 0x30 2x35
      - series: 'remuda_pool_returns_total{pool="bad",result="SUCCEEDED"}'
        values: 0+100x65
      - series: 'remuda_pool_returns_total{pool="good",result="SUCCEEDED"}'
        values: 0+200x65
      - series: 'remuda_pool_returns_total{pool="quiet",result="SUCCEEDED"}'
        values: 0x30 2x35
    promql_expr_test:
      - expr: sum by (alertname, alertstate, pool) (ALERTS)
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="RemudaReturnsSlow",alertstate="firing",pool="bad"}', value: 1 }

  - name: only the pool that misses the threshold for reuse alerts
    interval: 1m
    input_series:
      - series: 'remuda_leases_total{pool="bad"}'
        values: 0+100x65
      - series: 'remuda_leases_total{pool="good"}'
        values: 0+100x65
      - series: 'remuda_leases_total{pool="quiet"}'
        values: 0x30 2x35
      - series: 'remuda_leases_reused_total{pool="bad"}'
        values: 0+79x65
      - series: 'remuda_leases_reused_total{pool="good"}'
        values: 0+81x65
      - series: 'remuda_leases_reused_total{pool="quiet"}'
        values: 0x30 1x35
    promql_expr_test:
      - expr: sum by (alertname, alertstate, pool) (ALERTS)
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="RemudaReuseLow",alertstate="firing",pool="bad"}', value: 1 }
