# Tests for alerts.yml. Run them with `promtool test rules alerts_test.yml`.
rule_files:
  - alerts.yml
evaluation_interval: 15s
tests:
  # A healthy cluster causes no alerts, even while one of its three replicas restarts.
  - interval: 15s
    input_series:
      - series: 'remuda_raft_leader_last_contact_seconds{job="remuda", instance="r1"}'
        values: '0.1+0x500'
      - series: 'remuda_raft_leader_last_contact_seconds{job="remuda", instance="r3"}'
        values: '0.1+0x10 +Inf 0.1+0x480'
      - series: 'remuda_health{job="remuda", instance="r1", check="NO_SPARE"}'
        values: '0+0x10 2+0x2 0+0x480'
      - series: 'remuda_health{job="remuda", instance="r1", check="UPGRADE_UNFINISHED"}'
        values: '0+0x10 1+0x100 0+0x380'
      - series: 'remuda_queue_length{job="remuda", instance="r1", pool="ci"}'
        values: '3+0x500'
      - series: 'remuda_workers{job="remuda", instance="r1", pool="ci", state="MAINTENANCE"}'
        values: '0+0x500'
    alert_rule_test:
      - {alertname: RemudaNoLeader, eval_time: 3m}
      - {alertname: RemudaNotScraped, eval_time: 3m}
      - {alertname: RemudaUnhealthy, eval_time: 3m}
      - {alertname: RemudaWarning, eval_time: 28m}
      - {alertname: RemudaPoolTooSmall, eval_time: 45m}
      - {alertname: RemudaWorkersInMaintenance, eval_time: 2h}

  # The majority is lost. The remaining replica reports a growing time since its last contact with a leader.
  - interval: 15s
    input_series:
      - series: 'remuda_raft_leader_last_contact_seconds{job="remuda", instance="r1"}'
        values: '0.1+0x4 15+15x20'
      - series: 'remuda_raft_leader_last_contact_seconds{job="remuda", instance="r2"}'
        values: '0.1+0x4 stale'
    alert_rule_test:
      - {alertname: RemudaNoLeader, eval_time: 1m}
      - alertname: RemudaNoLeader
        eval_time: 75s
        exp_alerts:
          - exp_labels: {job: remuda, severity: critical}
            exp_annotations:
              summary: The cluster has no leader, so nothing can be leased or returned. Run `remuda cluster status` to see which replicas to start.

  # All replicas of one cluster are down while another cluster is healthy. Prometheus still has the targets of the first.
  - interval: 1m
    input_series:
      - series: 'remuda_raft_leader_last_contact_seconds{job="west", instance="r1"}'
        values: '0.1+0x4 stale'
      - series: 'up{job="west", instance="r1"}'
        values: '1+0x4 0+0x3000'
      - series: 'remuda_raft_leader_last_contact_seconds{job="east", instance="r1"}'
        values: '0.1+0x3000'
      - series: 'remuda_health{job="east", instance="r1", check="NO_SPARE"}'
        values: '0+0x3000'
    alert_rule_test:
      - {alertname: RemudaNotScraped, eval_time: 6m}
      - &west
        alertname: RemudaNotScraped
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: west, severity: critical}
            exp_annotations:
              summary: Prometheus cannot scrape any replica. Run `remuda cluster status --check` to see whether the cluster works.
      - {<<: *west, eval_time: 2d}
      - {alertname: RemudaHealthUnknown, eval_time: 20m}

  # The same in Kubernetes, where both clusters share a `job` label and targets disappear with their pods. The alert for a deleted
  # cluster ends after a day.
  - interval: 1m
    input_series:
      - series: 'remuda_raft_leader_last_contact_seconds{job="remuda", namespace="west", pod="remuda-0"}'
        values: '0.1+0x4 stale'
      - series: 'up{job="remuda", namespace="west", pod="remuda-0"}'
        values: '1+0x4 stale'
      - series: 'remuda_raft_leader_last_contact_seconds{job="remuda", namespace="east", pod="remuda-0"}'
        values: '0.1+0x3000'
      - series: 'up{job="remuda", namespace="east", pod="remuda-0"}'
        values: '1+0x3000'
    alert_rule_test:
      - alertname: RemudaNotScraped
        eval_time: 23h
        exp_alerts:
          - exp_labels: {job: remuda, namespace: west, severity: critical}
            exp_annotations:
              summary: Prometheus cannot scrape any replica. Run `remuda cluster status --check` to see whether the cluster works.
      - {alertname: RemudaNotScraped, eval_time: 25h}

  # The only cluster disappears, which must cause one alert rather than two.
  - interval: 1m
    input_series:
      - series: 'remuda_raft_leader_last_contact_seconds{job="remuda", instance="r1"}'
        values: '0.1+0x4 stale'
    alert_rule_test:
      - alertname: RemudaNotScraped
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: remuda, severity: critical}
            exp_annotations:
              summary: Prometheus cannot scrape any replica. Run `remuda cluster status --check` to see whether the cluster works.

  # Prometheus has never reached a replica.
  - interval: 1m
    input_series:
      - series: 'up{job="remuda", instance="r1"}'
        values: '0+0x10'
    alert_rule_test:
      - alertname: RemudaNotScraped
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus cannot scrape any replica. Run `remuda cluster status --check` to see whether the cluster works.

  # The leader's metrics are missing, including the health checks. The health checks of another cluster must not hide this.
  - interval: 1m
    input_series:
      - series: 'remuda_raft_leader_last_contact_seconds{job="west", instance="r2"}'
        values: '0.1+0x20'
      - series: 'remuda_raft_leader_last_contact_seconds{job="east", instance="r1"}'
        values: '0.1+0x20'
      - series: 'remuda_health{job="west", instance="r1", check="DISK_LOW"}'
        values: '0 0 stale'
      - series: 'remuda_health{job="east", instance="r1", check="DISK_LOW"}'
        values: '0+0x20'
    alert_rule_test:
      - {alertname: RemudaHealthUnknown, eval_time: 6m}
      - alertname: RemudaHealthUnknown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: west, severity: warning}
            exp_annotations:
              summary: Prometheus cannot scrape the leader, which is the only replica that reports health checks. Configure it to scrape every replica.

  # Hosts are lost, and their agents' metrics disappear with them.
  - interval: 1m
    input_series:
      - series: 'remuda_agent_heartbeat_age_seconds{job="remuda-agents", instance="host-11"}'
        values: '0 0 stale'
      - series: 'remuda_pool_problems{job="remuda", instance="r1", pool="ci", kind="AGENT_SILENT"}'
        values: '0 0 2+0x30'
    alert_rule_test:
      - {alertname: RemudaWorkersLost, eval_time: 16m}
      - alertname: RemudaWorkersLost
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: remuda, pool: ci, severity: warning}
            exp_annotations:
              summary: Workers of ci are Lost because their agents do not respond. List them with `remuda worker list --state lost`.

  # An agent has not reached a replica since it started, so its heartbeat age stays 0.
  - interval: 1m
    input_series:
      - series: 'remuda_agent_heartbeat_age_seconds{job="remuda-agents", instance="host-11"}'
        values: '0+0x10'
      - series: 'remuda_agent_sessions_total{job="remuda-agents", instance="host-11"}'
        values: '0+0x10'
      - series: 'remuda_agent_heartbeat_age_seconds{job="remuda-agents", instance="host-12"}'
        values: '1+0x10'
      - series: 'remuda_agent_sessions_total{job="remuda-agents", instance="host-12"}'
        values: '1+0x10'
    alert_rule_test:
      - alertname: RemudaAgentSilent
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: remuda-agents, instance: host-11, severity: warning}
            exp_annotations:
              summary: The agent cannot reach any replica. Run `journalctl -u remuda-agent` on its host to see why.

  # A disk is lost. The leader then changes, and the new leader reports the same failure.
  - interval: 15s
    input_series:
      - series: 'remuda_health{job="remuda", instance="r1", check="NO_SPARE"}'
        values: '2 2 2 stale'
      - series: 'remuda_health{job="remuda", instance="r2", check="NO_SPARE"}'
        values: '_ _ _ 2+0x20'
      - series: 'remuda_health{job="remuda", instance="r2", check="DISK_LOW"}'
        values: '0+0x24'
    alert_rule_test:
      - {alertname: RemudaUnhealthy, eval_time: 45s}
      - alertname: RemudaUnhealthy
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: remuda, check: NO_SPARE, severity: critical}
            exp_annotations:
              summary: The health check NO_SPARE is failing. Run `remuda cluster status --check` for the remedy.

  # A replica keeps crashing. A check that fails without interruption raises only RemudaUnhealthy.
  - interval: 15s
    input_series:
      - series: 'remuda_health{job="remuda", instance="r1", check="NO_SPARE"}'
        values: '2x2 0 2x2 stale 2x2 0 2x2 stale 2x2 0 2x2 stale 2x2 0 2x2 stale 2x2 0 2x2 stale 2x2 0 2x2 stale 2x2 0 2x2 stale 2'
      - series: 'remuda_health{job="remuda", instance="r1", check="DISK_LOW"}'
        values: '2x60'
    alert_rule_test:
      - {alertname: RemudaOftenUnhealthy, eval_time: 10m}
      - alertname: RemudaOftenUnhealthy
        eval_time: 14m
        exp_alerts:
          - exp_labels: {job: remuda, check: NO_SPARE, severity: warning}
            exp_annotations:
              summary: The health check NO_SPARE keeps failing briefly. Run `remuda cluster status --check` for the remedy.

  # A probed service is down for two minutes, and later for ten.
  - interval: 1m
    input_series:
      - series: 'remuda_pool_outage{job="remuda", instance="r1", pool="ci"}'
        values: '1 1 0 0 0 1+0x10 0'
    alert_rule_test:
      - {alertname: RemudaPoolOutage, eval_time: 4m}
      - alertname: RemudaPoolOutage
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: remuda, pool: ci, severity: critical}
            exp_annotations:
              summary: Most workers of ci fail the same check. Run `remuda needs` to see which.
      - {alertname: RemudaPoolOutage, eval_time: 17m}

  # A provider fails for twenty minutes.
  - interval: 1m
    input_series:
      - series: 'remuda_pool_problems{job="remuda", instance="r1", pool="ci", kind="HOSTS_FAILING"}'
        values: '1+0x20 0'
    alert_rule_test:
      - {alertname: RemudaHostsFailing, eval_time: 14m}
      - alertname: RemudaHostsFailing
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: remuda, pool: ci, severity: warning}
            exp_annotations:
              summary: The managed hosts of ci cannot be created or deleted. Run `remuda needs` to see why.
      - {alertname: RemudaHostsFailing, eval_time: 22m}

  # Warnings fire only after their delays.
  - interval: 1m
    input_series:
      - series: 'remuda_health{job="remuda", instance="r1", check="UPGRADE_UNFINISHED"}'
        values: '1+0x90'
      - series: 'remuda_pool_problems{job="remuda", instance="r1", pool="ci", kind="WORKERS_OUT_OF_SERVICE"}'
        values: '2+0x90'
      - series: 'remuda_pool_problems{job="remuda", instance="r2", pool="ci", kind="WORKERS_OUT_OF_SERVICE"}'
        values: '2+0x90'
      - series: 'remuda_pool_problems{job="remuda", instance="r1", pool="ci", kind="POOL_TOO_SMALL"}'
        values: '7+0x90'
      - series: 'remuda_agent_heartbeat_age_seconds{job="remuda-agents", instance="host-11"}'
        values: '0 0 60+60x90'
    alert_rule_test:
      - {alertname: RemudaWarning, eval_time: 59m}
      - alertname: RemudaWarning
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: remuda, check: UPGRADE_UNFINISHED, severity: warning}
            exp_annotations:
              summary: The health check UPGRADE_UNFINISHED reports a warning. Run `remuda cluster status` for the remedy.
      - alertname: RemudaWorkersInMaintenance
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: remuda, pool: ci, severity: warning}
            exp_annotations:
              summary: Workers of ci are in Maintenance and need repair. List them with `remuda worker list --state maintenance`.
      - alertname: RemudaPoolTooSmall
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: remuda, pool: ci, severity: warning}
            exp_annotations:
              summary: Jobs wait too long for workers of ci, or give up. Run `remuda needs` to see which.
      - {alertname: RemudaAgentSilent, eval_time: 2m}
      - alertname: RemudaAgentSilent
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: remuda-agents, instance: host-11, severity: warning}
            exp_annotations:
              summary: The agent cannot reach any replica. Run `journalctl -u remuda-agent` on its host to see why.

  # Backups to another disk end in the east, continue on a new replica in the west, and never existed in the north.
  - interval: 1m
    input_series:
      - series: 'remuda_backups_on_another_disk{job="east", instance="r1"}'
        values: '1+0x5 stale'
      - series: 'remuda_backups_on_another_disk{job="east", instance="r2"}'
        values: '0+0x70'
      - series: 'remuda_backups_on_another_disk{job="west", instance="r1"}'
        values: '1+0x5 stale'
      - series: 'remuda_backups_on_another_disk{job="west", instance="r2"}'
        values: '_x7 1+0x63'
      - series: 'remuda_backups_on_another_disk{job="north", instance="r1"}'
        values: '0+0x70'
    alert_rule_test:
      - {alertname: RemudaBackupsStopped, eval_time: 1h}
      - alertname: RemudaBackupsStopped
        eval_time: 70m
        exp_alerts:
          - exp_labels: {job: east, severity: warning}
            exp_annotations:
              summary: No replica writes its backups to another disk any more. Set `backup.dir` on a replica, and restart it.

  # Metrics disappear briefly during a leader change, which must not reset the delays of the warnings.
  - interval: 1m
    input_series:
      - series: 'remuda_health{job="remuda", instance="r1", check="UPGRADE_UNFINISHED"}'
        values: '1+0x30 stale'
      - series: 'remuda_health{job="remuda", instance="r2", check="UPGRADE_UNFINISHED"}'
        values: '_x33 1+0x40'
      - series: 'remuda_pool_problems{job="remuda", instance="r1", pool="ci", kind="POOL_TOO_SMALL"}'
        values: '7+0x15 stale _ 7+0x40'
      - series: 'remuda_pool_problems{job="remuda", instance="r1", pool="ci", kind="WORKERS_OUT_OF_SERVICE"}'
        values: '1+0x30 stale _ 1+0x40'
    alert_rule_test:
      - alertname: RemudaWarning
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: remuda, check: UPGRADE_UNFINISHED, severity: warning}
            exp_annotations:
              summary: The health check UPGRADE_UNFINISHED reports a warning. Run `remuda cluster status` for the remedy.
      - alertname: RemudaPoolTooSmall
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: remuda, pool: ci, severity: warning}
            exp_annotations:
              summary: Jobs wait too long for workers of ci, or give up. Run `remuda needs` to see which.
      - alertname: RemudaWorkersInMaintenance
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: remuda, pool: ci, severity: warning}
            exp_annotations:
              summary: Workers of ci are in Maintenance and need repair. List them with `remuda worker list --state maintenance`.

  # A pool cannot serve for five minutes, with an election in between.
  # One of its problems ends just before its alert would fire, and another stays.
  - interval: 1m
    input_series:
      - series: 'remuda_pool_status{job="remuda", instance="r1", pool="ci", status="UNABLE"}'
        values: '1 1 stale 1 1 0+0x70'
      - series: 'remuda_pool_problems{job="remuda", instance="r1", pool="ci", kind="AGENT_SILENT"}'
        values: '1+0x13 stale'
      - series: 'remuda_pool_problems{job="remuda", instance="r1", pool="ci", kind="PROBE_SUSPENDED"}'
        values: '1+0x70'
      - series: 'remuda_pool_problems{job="remuda", instance="r1", pool="ci", kind="ALL_JOBS_FAILING"}'
        values: '1+0x70'
    alert_rule_test:
      - {alertname: RemudaPoolUnableToServe, eval_time: 2m}
      - alertname: RemudaPoolUnableToServe
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: remuda, pool: ci, severity: critical}
            exp_annotations:
              summary: No job can start in ci. Run `remuda needs` to see why.
      - {alertname: RemudaPoolUnableToServe, eval_time: 5m}
      - {alertname: RemudaWorkersLost, eval_time: 15m}
      - alertname: RemudaPoolDegraded
        eval_time: 1h
        exp_alerts:
          - exp_labels: {job: remuda, pool: ci, kind: PROBE_SUSPENDED, severity: warning}
            exp_annotations:
              summary: ci has the problem PROBE_SUSPENDED. Run `remuda needs` for the details.
