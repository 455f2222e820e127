# Alerting rules for Prometheus. Prometheus must scrape every replica (`listen.admin`) and every agent that sets `admin`. Give each
# cluster its own `job` or `namespace` label. `make test-deployments` tests these rules with alerts_test.yml.
groups:
  - name: remuda
    rules:
      - alert: RemudaNoLeader
        # Replicas keep reporting the last leader after the majority is lost, so this rule uses the time since contact with a leader.
        expr: min by (job, namespace) (remuda_raft_leader_last_contact_seconds) > 10
        labels:
          severity: critical
        annotations:
          summary: The cluster has no leader, so nothing can be leased or returned. Run `remuda cluster status` to see which replicas to start.

      # Fires for a cluster that had metrics during the last day and has none now. After that day, the alert keeps itself firing for
      # as long as Prometheus still has targets for the cluster. `absent` alone would not fire while another cluster has metrics.
      - alert: RemudaNotScraped
        expr: |
          (
            group by (job, namespace) (last_over_time(remuda_raft_leader_last_contact_seconds[1d]))
            or
            group by (job, namespace) (up) and group by (job, namespace) (ALERTS{alertname="RemudaNotScraped"})
          )
          unless group by (job, namespace) (remuda_raft_leader_last_contact_seconds)
          or absent_over_time(remuda_raft_leader_last_contact_seconds[1d])
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape any replica. Run `remuda cluster status --check` to see whether the cluster works.

      # Only the leader reports this metric. The delay allows for a replica restart, which takes less than a minute.
      - alert: RemudaUnhealthy
        expr: max by (job, namespace, check) (remuda_health) == 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'The health check {{ $labels.check }} is failing. Run `remuda cluster status --check` for the remedy.'

      # Catches a check that fails for ten minutes in half an hour, but never for a whole minute, as in a crash loop.
      - alert: RemudaOftenUnhealthy
        expr: |
          count_over_time((max by (job, namespace, check) (remuda_health) == 2)[30m:15s]) >= 40
          unless on (job, namespace, check) last_over_time(ALERTS{alertname="RemudaUnhealthy", alertstate="firing"}[30m])
        labels:
          severity: warning
        annotations:
          summary: 'The health check {{ $labels.check }} keeps failing briefly. Run `remuda cluster status --check` for the remedy.'

      # The metric disappears briefly when the leader changes. This rule uses the last value, so that such a gap does
      # not reset the `for` timer.
      - alert: RemudaWarning
        expr: max by (job, namespace, check) (last_over_time(remuda_health[5m])) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'The health check {{ $labels.check }} reports a warning. Run `remuda cluster status` for the remedy.'

      # The check BACKUP_LATE exists only while a replica takes backups. Clusters that never scheduled any cause no alert.
      - alert: RemudaBackupsStopped
        expr: |
          max by (job, namespace) (max_over_time(remuda_backups_on_another_disk[7d])) == 1
          and max by (job, namespace) (remuda_backups_on_another_disk) == 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: No replica writes its backups to another disk any more. Set `backup.dir` on a replica, and restart it.

      - alert: RemudaHealthUnknown
        expr: |
          min by (job, namespace) (remuda_raft_leader_last_contact_seconds) <= 10
          unless group by (job, namespace) (remuda_health)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Prometheus cannot scrape the leader, which is the only replica that reports health checks. Configure it to scrape every replica.

      # The alerts about pools only add a delay to the verdict that `remuda needs` and the console show. No replica reports it during
      # an election, so the rules then keep the recent values, and the gap does not reset the `for` timers.
      - record: remuda:pool_problems:max
        expr: |
          max by (job, namespace, pool, kind) (
            remuda_pool_problems
            or (last_over_time(remuda_pool_problems[5m]) unless on (job, namespace) remuda_pool_status)
          )

      # The delay allows for a host that reboots, or a pod that replaces its worker.
      - alert: RemudaPoolUnableToServe
        expr: |
          max by (job, namespace, pool) (
            remuda_pool_status{status="UNABLE"}
            or (last_over_time(remuda_pool_status{status="UNABLE"}[5m]) unless on (job, namespace) remuda_pool_status)
          ) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: 'No job can start in {{ $labels.pool }}. Run `remuda needs` to see why.'

      # The workers are retried every minute, so a short outage ends before this fires.
      - alert: RemudaPoolOutage
        expr: |
          max by (job, namespace, pool) (
            remuda_pool_outage or (last_over_time(remuda_pool_outage[5m]) unless on (job, namespace) remuda_pool_outage)
          ) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: 'Most workers of {{ $labels.pool }} fail the same check. Run `remuda needs` to see which.'

      - alert: RemudaHostsFailing
        expr: max by (job, namespace, pool) (remuda:pool_problems:max{kind=~"HOSTS_.*"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The managed hosts of {{ $labels.pool }} cannot be created or deleted. Run `remuda needs` to see why.'

      - alert: RemudaWorkersInMaintenance
        expr: max by (job, namespace, pool) (remuda:pool_problems:max{kind="WORKERS_OUT_OF_SERVICE"}) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'Workers of {{ $labels.pool }} are in Maintenance and need repair. List them with `remuda worker list --state maintenance`.'

      # This rule uses the replicas' metrics, because an agent's own metrics disappear with its host.
      - alert: RemudaWorkersLost
        expr: max by (job, namespace, pool) (remuda:pool_problems:max{kind="AGENT_SILENT"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Workers of {{ $labels.pool }} are Lost because their agents do not respond. List them with `remuda worker list --state lost`.'

      - alert: RemudaPoolTooSmall
        expr: max by (job, namespace, pool) (remuda:pool_problems:max{kind=~"POOL_TOO_SMALL|WAITS_IN_VAIN"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Jobs wait too long for workers of {{ $labels.pool }}, or give up. Run `remuda needs` to see which.'

      # This covers every problem that has no alert of its own, except for jobs that fail by themselves.
      - alert: RemudaPoolDegraded
        expr: |
          remuda:pool_problems:max{
            kind!~"NO_WORKERS|POOL_OUTAGE|HOSTS_.*|WORKERS_OUT_OF_SERVICE|AGENT_SILENT|POOL_TOO_SMALL|WAITS_IN_VAIN",
            kind!~"REPLICAS_FULL|ALL_JOBS_FAILING"
          } > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.pool }} has the problem {{ $labels.kind }}. Run `remuda needs` for the details.'

      # The heartbeat age stays 0 until the agent first reaches a replica, so this rule also checks the session count.
      - alert: RemudaAgentSilent
        expr: remuda_agent_heartbeat_age_seconds > 30 or remuda_agent_sessions_total == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The agent cannot reach any replica. Run `journalctl -u remuda-agent` on its host to see why.
