# Alert rules for Prometheus. It must scrape every replica (`listen.admin`) and the agents that have `admin`, each cluster
# under a `job` or a `namespace` of its own. `make test-deployments` tries the rules by alerts_test.yml.
groups:
  - name: remuda
    rules:
      - alert: RemudaNoLeader
        # Without a majority each replica goes on naming the last leader, so the time without contact counts.
        expr: min by (job, namespace) (remuda_raft_leader_last_contact_seconds) > 10
        labels:
          severity: critical
        annotations:
          summary: Nothing can be leased or returned. `remuda cluster status` names the replicas to start.

      # A cluster whose metrics are gone is known from those of the last day, and from then on by this alert, until Prometheus
      # has no addresses of it. `absent` alone would say nothing while another cluster is well.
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
          summary: Prometheus reaches no replica. `remuda cluster status --check` says whether the cluster works.

      # Reported by the leader. A restarted replica is missed for less than a minute.
      - alert: RemudaUnhealthy
        expr: max by (job, namespace, check) (remuda_health) == 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.check }} failed. `remuda cluster status --check` says what helps.'

      # Nobody reports for a moment when the leader changes. Here and below the last value counts, so that `for` does not begin
      # anew.
      - alert: RemudaWarning
        expr: max by (job, namespace, check) (last_over_time(remuda_health[5m])) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.check }} warns. `remuda cluster status` says what helps.'

      - alert: RemudaHealthUnknown
        expr: |
          min by (job, namespace) (remuda_raft_leader_last_contact_seconds) <= 10
          unless group by (job, namespace) (remuda_health)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The leader alone reports what is wrong, and Prometheus does not reach it. Let it scrape every replica.

      # Every replica reports all pools. The workers are retried every minute, so a short outage ends before this fires.
      - alert: RemudaPoolOutage
        expr: max by (job, namespace, pool) (remuda_pool_outage) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: 'Most workers of {{ $labels.pool }} fail the same check. `remuda needs` names it.'

      - alert: RemudaWorkersInMaintenance
        expr: max by (job, namespace, pool) (last_over_time(remuda_workers{state="MAINTENANCE"}[5m])) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'Workers of {{ $labels.pool }} wait for a repair. `remuda worker list --state maintenance` names them.'

      # The metrics of an agent end with its host.
      - alert: RemudaWorkersLost
        expr: max by (job, namespace, pool) (last_over_time(remuda_workers{state="LOST"}[5m])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Agents of workers of {{ $labels.pool }} do not answer. `remuda worker list --state lost` names them.'

      - alert: RemudaPoolTooSmall
        expr: max by (job, namespace, pool) (last_over_time(remuda_queue_length[5m])) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'For half an hour jobs have been waiting for workers of {{ $labels.pool }}.'

      # The age is 0 while no replica has been reached since the agent's start.
      - alert: RemudaAgentSilent
        expr: remuda_agent_heartbeat_age_seconds > 30 or remuda_agent_sessions_total == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The agent reaches no replica. Its log says why, `journalctl -u remuda-agent`.
