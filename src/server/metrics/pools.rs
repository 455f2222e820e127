//! Metrics of pools and their workers.
//!
//! The families in this file and in `statistics` are rebuilt from the replicated state for each scrape. Those in
//! `activity` and `receipts` are updated as entries are applied, which adds latency to every command.

use std::sync::atomic::Ordering;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use remuda_registry::host::HostState;
use remuda_registry::needs::{NeedKind, PoolStatus, PoolVerdict};
use remuda_registry::plan::ReceiptView;
use remuda_registry::pool::Pool;
use remuda_registry::worker::StateKind;
use remuda_registry::{Event, EventKind, Millis, PoolId, State};
use remuda_wire::convert::upper_snake_case;
use remuda_wire::state_reasons;

use super::{cluster_wide_help, saturating_i64};
use crate::raft::Node;
use crate::util::metrics::register;
use crate::verdict::pool_verdict;

mod activity;
mod bounded_family;
mod pool_family;
mod receipts;
mod statistics;
#[cfg(test)]
mod tests;

use activity::ActivityMetrics;
use receipts::ReceiptMetrics;
use statistics::{FloatGauge, StatisticsMetrics, TwoLabels};

/// The maximum number of teams per pool that get their own series. This keeps a label that differs for every job from
/// flooding Prometheus.
const MAX_TEAMS_PER_POOL: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PoolLabel {
    pool: String,
}

impl PoolLabel {
    /// Returns this label together with one other.
    fn and(&self, name: &'static str, value: &str) -> TwoLabels {
        [("pool", self.pool.clone()), (name, value.to_owned())]
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PoolStateLabels {
    pool: String,
    state: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PoolTeamLabels {
    pool: String,
    team: String,
}

/// The metric families that describe pools and their workers.
#[derive(Default)]
pub(super) struct PoolMetrics {
    statistics: StatisticsMetrics,
    activity: ActivityMetrics,
    receipts: ReceiptMetrics,
    status: Family<TwoLabels, Gauge>,
    problems: Family<TwoLabels, Gauge>,
    oldest_wait: Family<PoolLabel, FloatGauge>,
    workers: Family<PoolStateLabels, Gauge>,
    waiters: Family<PoolLabel, Gauge>,
    suspended: Family<PoolLabel, Gauge>,
    outage: Family<PoolLabel, Gauge>,
    shortage: Family<PoolLabel, Gauge>,
    hosts: Family<PoolStateLabels, Gauge>,
    hosts_failing: Family<PoolLabel, Gauge>,
    team_workers: Family<PoolTeamLabels, Gauge>,
    team_seconds: Family<PoolTeamLabels, Counter>,
    made_way: Family<PoolLabel, Counter>,
    events: Gauge,
    outcomes: Gauge,
}

impl PoolMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        self.statistics.register(registry);
        self.activity.register(registry);
        self.receipts.register(registry);
        register!(registry, cluster_wide_help, {
            "pool_status" = self.status,
                "1 for the pool's status, and 0 for the others: SERVING, SCALED_TO_ZERO, BUSY, DEGRADED or UNABLE";
            "pool_problems" = self.problems, "Problems of the pool, by their kind in `remuda needs`";
            "oldest_wait" in Seconds = self.oldest_wait,
                "How long the oldest waiting acquire has waited, or 0 if none is waiting";
            "workers" = self.workers, "Workers in each state";
            "queue_length" = self.waiters, "Acquires waiting for a worker";
            "probes_suspended" = self.suspended,
                "Suspended health probes: their results do not count until an operator resumes them";
            "pool_outage" = self.outage,
                "1 while more than half of the pool's workers fail their checks for the same reason";
            "workers_missing" = self.shortage,
                "Additional workers that would let the pool's first 10,000 waiting jobs start within `hosts.max_wait`";
            "hosts" = self.hosts, "Managed hosts in each state, in pools that have any or set `hosts.max`";
            "hosts_failing" = self.hosts_failing,
                "1 while `remuda needs` lists a problem with the pool's managed hosts";
            "team_workers" = self.team_workers,
                "Workers leased to each team, in pools with `share_by`. Covers the 100 teams with the most worker time";
            "team_worker" in Seconds = self.team_seconds,
                "Total duration of each team's finished leases, for the teams in `remuda_team_workers`";
            "made_way" = self.made_way, "Leases that were preempted by another job";
            "events_kept" = self.events, "Events stored in the replicated state";
            "outcomes_kept" = self.outcomes,
                "Results of recent requests, stored in the replicated state so that retries get the same response";
        });
    }

    /// Creates one series with empty labels in each metric family, so that the family appears in the generated
    /// reference manual.
    pub(super) fn create_empty_series(&self) {
        self.statistics.create_empty_series();
        self.activity.create_empty_series();
        self.receipts.create_empty_series();

        self.status.get_or_create_owned(&PoolLabel::default().and("status", ""));
        self.problems.get_or_create_owned(&PoolLabel::default().and("kind", ""));
        self.oldest_wait.get_or_create_owned(&PoolLabel::default());
        self.workers.get_or_create_owned(&PoolStateLabels::default());
        self.waiters.get_or_create_owned(&PoolLabel::default());
        self.suspended.get_or_create_owned(&PoolLabel::default());
        self.outage.get_or_create_owned(&PoolLabel::default());
        self.shortage.get_or_create_owned(&PoolLabel::default());
        self.hosts.get_or_create_owned(&PoolStateLabels::default());
        self.hosts_failing.get_or_create_owned(&PoolLabel::default());
        self.team_workers.get_or_create_owned(&PoolTeamLabels::default());
        self.team_seconds.get_or_create_owned(&PoolTeamLabels::default());
        self.made_way.get_or_create_owned(&PoolLabel::default());
    }

    pub(super) fn count_acquire(&self, pool: &PoolId, result: &'static str, duration: Duration) {
        self.activity.count_acquire(pool, result, duration);
    }

    pub(super) fn count_receipt(&self, receipt: &ReceiptView<'_>) {
        for step in &receipt.steps {
            self.receipts.count_step(step.name, step.took);
        }
    }

    pub(super) fn count_event(&self, event: &Event) {
        self.activity.count_event(&event.fact);
        if let EventKind::Worker(moved) = &event.fact {
            self.receipts.count_verdict(moved);
        }
    }

    /// Records which pools exist, and removes the series that belong to none of them.
    pub(super) fn track_pools(&self, state: &State) {
        self.activity.set_pools(state.pools().map(|pool| pool.id.clone()).collect());
        self.receipts.remove_unused_names(state.pools().map(|pool| &pool.spec.plan));
    }

    /// Recomputes the pool metrics that are read from the replicated state. Must not run concurrently with itself or
    /// with the encoding of those metrics. Pools get only their counters unless the state `is_current`.
    pub(super) fn refresh(&self, node: &Node, is_current: bool, accepts_leases: bool) {
        // Clear the families so that the series of deleted pools disappear.
        self.status.clear();
        self.problems.clear();
        self.oldest_wait.clear();
        self.workers.clear();
        self.waiters.clear();
        self.statistics.clear();
        self.suspended.clear();
        self.outage.clear();
        self.shortage.clear();
        self.hosts.clear();
        self.hosts_failing.clear();
        self.team_workers.clear();
        self.team_seconds.clear();
        self.made_way.clear();

        let pools: Vec<_> = node.read(|state| {
            self.track_pools(state);
            self.events.set(saturating_i64(state.events_count()));
            self.outcomes.set(i64::try_from(state.outcomes_count()).unwrap_or(i64::MAX));
            state.pools().map(|pool| pool.id.clone()).collect()
        });

        // Lock the state separately for each pool, so that entries can be applied in between.
        for id in pools {
            let name = PoolLabel { pool: id.to_string() };
            let demand = node.read(|state| {
                let pool = state.pool(&id)?;
                self.refresh_statistics(state, pool, &name, is_current);
                self.refresh_teams(state, pool, &name, is_current);
                if !is_current {
                    return None;
                }

                let verdict = pool_verdict(state, &id, node.log_time(state), accepts_leases)?;
                self.refresh_verdict_gauges(&verdict, &name);
                self.refresh_worker_gauges(state, pool, &name);
                self.refresh_host_gauges(state, pool, &name, &verdict);
                Some(state.demand_snapshot(&id, None))
            });
            if let Some(demand) = demand {
                let missing = demand.estimate().missing_workers();
                self.shortage.get_or_create_owned(&name).set(saturating_i64(missing));
            }
        }
    }

    fn refresh_statistics(&self, state: &State, pool: &Pool, name: &PoolLabel, with_gauges: bool) {
        let Some((statistics, counts)) = state.statistics(&pool.id).zip(state.pool_counts(&pool.id)) else { return };
        let has_workers = counts.by_state.iter().any(|count| *count > 0);
        self.statistics.add_pool(name, statistics, has_workers);
        self.statistics.add_jobs(name, state.job_totals(&pool.id));
        if with_gauges {
            self.statistics.add_latency(name, statistics);
        }
    }

    fn refresh_verdict_gauges(&self, verdict: &PoolVerdict, name: &PoolLabel) {
        for status in PoolStatus::ALL {
            self.status.get_or_create(&name.and("status", status.name())).set((status == verdict.status).into());
        }
        for need in &verdict.needs {
            self.problems.get_or_create(&name.and("kind", state_reasons::need(&need.kind))).inc();
        }
        self.oldest_wait.get_or_create(name).set(verdict.oldest_wait.map_or(0.0, millis_to_seconds));
        self.outage.get_or_create(name).set(verdict.has(NeedKind::PoolOutage).into());
    }

    fn refresh_worker_gauges(&self, state: &State, pool: &Pool, name: &PoolLabel) {
        let counts = state.pool_counts(&pool.id).unwrap_or_default();
        for (kind, count) in StateKind::ALL.iter().zip(counts.by_state) {
            let labels = PoolStateLabels { pool: name.pool.clone(), state: upper_snake_case(&kind.to_string()) };
            self.workers.get_or_create_owned(&labels).set(saturating_i64(count));
        }
        self.waiters.get_or_create_owned(name).set(saturating_i64(counts.waiting));
        self.suspended.get_or_create_owned(name).set(saturating_i64(pool.suspended_probes().count() as u64));
    }

    fn refresh_host_gauges(&self, state: &State, pool: &Pool, name: &PoolLabel, verdict: &PoolVerdict) {
        if pool.spec.hosts.max == 0 && state.hosts_of(&pool.id).next().is_none() {
            return;
        }
        for host_state in HostState::ALL {
            let count = state.hosts_of(&pool.id).filter(|(_, host)| host.state == host_state).count();
            let labels = PoolStateLabels { pool: name.pool.clone(), state: upper_snake_case(host_state.into()) };
            self.hosts.get_or_create_owned(&labels).set(saturating_i64(count as u64));
        }
        let is_failing = verdict.has(NeedKind::HostsFailing) || verdict.has(NeedKind::HostsAwaitAdoption);
        self.hosts_failing.get_or_create_owned(name).set(is_failing.into());
    }

    fn refresh_teams(&self, state: &State, pool: &Pool, name: &PoolLabel, with_gauges: bool) {
        let mut teams: Vec<_> = state.teams_of(&pool.id).into_iter().collect();
        let made_way = teams.iter().map(|(_, team)| team.had.made_way).sum();
        self.made_way.get_or_create_owned(name).inner().store(made_way, Ordering::Relaxed);
        teams.retain(|_| pool.spec.placement.sharing.share_by.is_some());
        teams.sort_by_key(|(_, team)| std::cmp::Reverse(team.had.worker_time));
        for (team, usage) in teams.into_iter().take(MAX_TEAMS_PER_POOL) {
            let labels = PoolTeamLabels { pool: name.pool.clone(), team: team.to_string() };
            if with_gauges {
                self.team_workers.get_or_create_owned(&labels).set(saturating_i64(usage.has));
            }
            let seconds = usage.had.worker_time.0 / 1_000;
            self.team_seconds.get_or_create_owned(&labels).inner().store(seconds, Ordering::Relaxed);
        }
    }
}

fn millis_to_seconds(millis: Millis) -> f64 {
    Duration::from_millis(millis.0).as_secs_f64()
}
