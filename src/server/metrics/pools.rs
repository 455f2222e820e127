//! Per-pool metrics for workers, transitions, returns, cleaning steps, acquires, leases and waiters.
//!
//! Every replica applies every entry and therefore counts all events. Acquires are counted only by the replica that
//! handles the call. Statistics that the replicated state keeps are read from it, so they survive a restart.
//!
//! Counting adds latency to every command, so frequently used counters are cached. Looking up a counter by its labels
//! costs several times as much as incrementing it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hashbrown::HashMap;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use remuda_registry::event::{ReturnEnded, ReturnResult, WaiterEnd, WorkerMoved};
use remuda_registry::host::HostState;
use remuda_registry::plan::ReceiptView;
use remuda_registry::worker::{Cause, StateKind, Step, Verdict};
use remuda_registry::{Event, EventKind, Millis, PoolId, State};
use remuda_wire::convert::event::verdict_out;
use remuda_wire::convert::word;
use remuda_wire::convert::worker::reason_out;

use super::{cluster_wide_help, per_replica_help, saturating_i64};
use crate::raft::Node;

/// The maximum number of teams per pool that get their own series. This keeps a label that differs for every job from
/// flooding Prometheus.
const MAX_TEAMS_PER_POOL: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PoolLabel {
    pool: String,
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

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TransitionLabels {
    pool: String,
    step: String,
    state: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PoolResultLabels {
    pool: String,
    result: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReturnLabels {
    pool: String,
    result: String,
    reason: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PoolReasonLabels {
    pool: String,
    reason: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StepLabels {
    step: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VerdictLabels {
    verdict: String,
}

/// The metric families that describe pools and their workers.
pub(super) struct PoolMetrics {
    workers: Family<PoolStateLabels, Gauge>,
    transitions: Family<TransitionLabels, Counter>,
    returns: Family<ReturnLabels, Counter>,
    return_seconds: Family<PoolLabel, Histogram, fn() -> Histogram>,
    step_seconds: Family<StepLabels, Histogram, fn() -> Histogram>,
    health: Family<VerdictLabels, Counter>,
    acquires: Family<PoolResultLabels, Counter>,
    acquire_seconds: Family<PoolLabel, Histogram, fn() -> Histogram>,
    leases: Family<PoolLabel, Counter>,
    leases_reused: Family<PoolLabel, Counter>,
    leases_expired: Family<PoolLabel, Counter>,
    waiters: Family<PoolLabel, Gauge>,
    waiters_ended: Family<PoolResultLabels, Counter>,
    maintenance: Family<PoolReasonLabels, Counter>,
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
    cache: Mutex<CounterCache>,
}

/// Cached handles to frequently used counters and histograms.
#[derive(Default)]
struct CounterCache {
    /// The counters of worker state transitions, keyed by pool, kind of transition and new state.
    transitions: HashMap<(PoolId, Option<Step>, Option<StateKind>), Counter>,
    /// For each pool, the duration histogram and counter of worker returns whose cleaning succeeded.
    clean: HashMap<PoolId, (Histogram, Counter)>,
    /// The wait histogram and counter of acquires, keyed by pool and result.
    acquires: HashMap<(PoolId, &'static str), (Histogram, Counter)>,
    steps: HashMap<Arc<str>, Histogram>,
}

impl Default for PoolMetrics {
    fn default() -> Self {
        Self {
            workers: Family::default(),
            transitions: Family::default(),
            returns: Family::default(),
            return_seconds: Family::new_with_constructor(super::agent_work_histogram),
            step_seconds: Family::new_with_constructor(super::agent_work_histogram),
            health: Family::default(),
            acquires: Family::default(),
            acquire_seconds: Family::new_with_constructor(super::agent_work_histogram),
            leases: Family::default(),
            leases_reused: Family::default(),
            leases_expired: Family::default(),
            waiters: Family::default(),
            waiters_ended: Family::default(),
            maintenance: Family::default(),
            suspended: Family::default(),
            outage: Family::default(),
            shortage: Family::default(),
            hosts: Family::default(),
            hosts_failing: Family::default(),
            team_workers: Family::default(),
            team_seconds: Family::default(),
            made_way: Family::default(),
            events: Gauge::default(),
            outcomes: Gauge::default(),
            cache: Mutex::default(),
        }
    }
}

impl PoolMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("workers", cluster_wide_help("Workers in each state"), self.workers.clone());
        let transitions = cluster_wide_help("State transitions of workers, by transition and new state");
        registry.register("transitions", transitions, self.transitions.clone());
        registry.register(
            "returns",
            cluster_wide_help("Finished returns (cleanings of a worker after a lease), by result and reason"),
            self.returns.clone(),
        );
        let help = cluster_wide_help("Time from the end of a lease to the end of the return that follows it");
        let seconds = self.return_seconds.clone();
        registry.register_with_unit("return", help, Unit::Seconds, seconds);
        let help = cluster_wide_help("Duration of cleaning steps, as measured by the agents");
        let seconds = self.step_seconds.clone();
        registry.register_with_unit("return_step", help, Unit::Seconds, seconds);
        registry.register(
            "health_checks",
            cluster_wide_help("Cleaning reports (receipts) from agents, by the verdict on the worker"),
            self.health.clone(),
        );
        registry.register(
            "acquires",
            per_replica_help("Completed acquire calls, by result: GRANTED or the error's reason code"),
            self.acquires.clone(),
        );
        let help = per_replica_help("Duration of acquire calls, including the time spent waiting for a worker");
        let seconds = self.acquire_seconds.clone();
        registry.register_with_unit("acquire_wait", help, Unit::Seconds, seconds);
        registry.register("leases", cluster_wide_help("Leases granted"), self.leases.clone());
        let reused = cluster_wide_help("Leases granted on a worker that had been leased before");
        registry.register("leases_reused", reused, self.leases_reused.clone());
        registry.register(
            "leases_expired",
            cluster_wide_help("Leases that expired because they were neither renewed nor returned in time"),
            self.leases_expired.clone(),
        );
        registry.register("queue_length", cluster_wide_help("Acquires waiting for a worker"), self.waiters.clone());
        registry.register(
            "waiters_ended",
            cluster_wide_help("Acquires that stopped waiting, by result"),
            self.waiters_ended.clone(),
        );
        registry.register(
            "maintenance",
            cluster_wide_help("Workers moved to Maintenance, by reason"),
            self.maintenance.clone(),
        );
        let suspended =
            cluster_wide_help("Suspended health probes: their results do not count until an operator resumes them");
        registry.register("probes_suspended", suspended, self.suspended.clone());
        let outage =
            cluster_wide_help("1 while more than half of the pool's workers fail their checks for the same reason");
        registry.register("pool_outage", outage, self.outage.clone());
        let shortage = cluster_wide_help(
            "Additional workers that would let the pool's first 10,000 waiting jobs start within `hosts.max_wait`",
        );
        registry.register("workers_missing", shortage, self.shortage.clone());
        let hosts = cluster_wide_help("Managed hosts in each state, in pools that have any or set `hosts.max`");
        registry.register("hosts", hosts, self.hosts.clone());
        let failing = cluster_wide_help("1 while `remuda needs` lists a problem with the pool's managed hosts");
        registry.register("hosts_failing", failing, self.hosts_failing.clone());
        let team_workers_help = cluster_wide_help(
            "Workers leased to each team, in pools with `share_by`. Covers the 100 teams with the most worker time",
        );
        registry.register("team_workers", team_workers_help, self.team_workers.clone());
        let team_seconds_help =
            cluster_wide_help("Total duration of each team's finished leases, for the teams in `remuda_team_workers`");
        registry.register_with_unit("team_worker", team_seconds_help, Unit::Seconds, self.team_seconds.clone());
        registry.register(
            "made_way",
            cluster_wide_help("Leases that were preempted by another job"),
            self.made_way.clone(),
        );
        registry.register(
            "events_kept",
            cluster_wide_help("Events stored in the replicated state"),
            self.events.clone(),
        );
        registry.register(
            "outcomes_kept",
            cluster_wide_help(
                "Results of recent requests, stored in the replicated state so that retries get the same response",
            ),
            self.outcomes.clone(),
        );
    }

    /// Creates one series with empty labels in each metric family, so that the family appears in the generated
    /// reference manual.
    pub(super) fn create_empty_series(&self) {
        self.workers.get_or_create_owned(&PoolStateLabels::default());
        self.transitions.get_or_create_owned(&TransitionLabels::default());
        self.returns.get_or_create_owned(&ReturnLabels::default());
        self.return_seconds.get_or_create_owned(&PoolLabel::default());
        self.step_seconds.get_or_create_owned(&StepLabels::default());
        self.health.get_or_create_owned(&VerdictLabels::default());
        self.acquires.get_or_create_owned(&PoolResultLabels::default());
        self.acquire_seconds.get_or_create_owned(&PoolLabel::default());
        self.leases.get_or_create_owned(&PoolLabel::default());
        self.leases_reused.get_or_create_owned(&PoolLabel::default());
        self.leases_expired.get_or_create_owned(&PoolLabel::default());
        self.waiters.get_or_create_owned(&PoolLabel::default());
        self.waiters_ended.get_or_create_owned(&PoolResultLabels::default());
        self.maintenance.get_or_create_owned(&PoolReasonLabels::default());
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
        let mut cache = self.cache.lock();
        let (seconds, count) = cache.acquires.entry((pool.clone(), result)).or_insert_with(|| {
            let pool = pool.to_string();
            let seconds = self.acquire_seconds.get_or_create_owned(&PoolLabel { pool: pool.clone() });
            (seconds, self.acquires.get_or_create_owned(&PoolResultLabels { pool, result: result.to_owned() }))
        });
        seconds.observe(duration.as_secs_f64());
        count.inc();
    }

    pub(super) fn count_receipt(&self, receipt: &ReceiptView<'_>, verdict: &Verdict) {
        self.health.get_or_create_owned(&VerdictLabels { verdict: verdict_out(verdict) }).inc();
        let mut cache = self.cache.lock();
        for step in &receipt.steps {
            let took = millis_to_seconds(step.took);
            if let Some(seconds) = cache.steps.get(step.name) {
                seconds.observe(took);
                continue;
            }
            let seconds = self.step_seconds.get_or_create_owned(&StepLabels { step: step.name.to_owned() });
            seconds.observe(took);
            cache.steps.insert(step.name.into(), seconds);
        }
    }

    pub(super) fn count_event(&self, event: &Event) {
        match &event.fact {
            EventKind::Worker(moved) => self.count_transition(moved),
            EventKind::ReturnEnded(ended) => self.count_return(ended),
            EventKind::WaiterEnded { pool, end, .. } => {
                let result = match end {
                    WaiterEnd::Granted { .. } | WaiterEnd::Served { .. } => "GRANTED",
                    WaiterEnd::Cancelled => "CANCELLED",
                    WaiterEnd::Dropped => "DROPPED",
                    WaiterEnd::Expired => "EXPIRED",
                    WaiterEnd::PoolDeleted => "POOL_DELETED",
                    WaiterEnd::JobKeyFenced => "JOB_KEY_FENCED",
                };
                let labels = PoolResultLabels { pool: pool.to_string(), result: result.to_owned() };
                self.waiters_ended.get_or_create_owned(&labels).inc();
            }
            _ => {}
        }
    }

    fn count_return(&self, ended: &ReturnEnded) {
        let pool = &ended.worker.pool;
        let (result, reason) = match &ended.result {
            ReturnResult::Failed(reason) => ("FAILED".to_owned(), reason_out(reason).0),
            ReturnResult::Diverted(then) => ("DIVERTED".to_owned(), word(&then.to_string())),
            ReturnResult::Clean => {
                let mut cache = self.cache.lock();
                let clean = cache.clean.entry(pool.clone());
                let (seconds, count) =
                    clean.or_insert_with(|| self.worker_return_metrics(pool, "CLEAN".to_owned(), String::new()));
                seconds.observe(millis_to_seconds(ended.took));
                count.inc();
                return;
            }
            ReturnResult::Spent | ReturnResult::NotReused | ReturnResult::Lost => {
                (word(&ended.result.to_string()), String::new())
            }
        };
        let (seconds, count) = self.worker_return_metrics(pool, result, reason);
        seconds.observe(millis_to_seconds(ended.took));
        count.inc();
    }

    /// Looks up the duration histogram and counter for a pool's worker returns (cleanings after a lease) that ended
    /// with this result and reason.
    fn worker_return_metrics(&self, pool: &PoolId, result: String, reason: String) -> (Histogram, Counter) {
        let pool = pool.to_string();
        let seconds = self.return_seconds.get_or_create_owned(&PoolLabel { pool: pool.clone() });
        (seconds, self.returns.get_or_create_owned(&ReturnLabels { pool, result, reason }))
    }

    fn count_transition(&self, moved: &WorkerMoved) {
        let pool = &moved.worker.pool;
        {
            let mut cache = self.cache.lock();
            let known = cache.transitions.entry((pool.clone(), moved.step, moved.to));
            known.or_insert_with(|| self.transition_counter(moved)).inc();
        }
        if moved.step == Some(Step::EndLease) && moved.cause == Some(Cause::LeaseExpired) {
            self.leases_expired.get_or_create_owned(&PoolLabel { pool: pool.to_string() }).inc();
        }
        if let Some(reason) = &moved.reason {
            let labels = PoolReasonLabels { pool: pool.to_string(), reason: reason_out(reason).0 };
            self.maintenance.get_or_create_owned(&labels).inc();
        }
    }

    /// Looks up the counter for the worker state transition that `moved` describes.
    fn transition_counter(&self, moved: &WorkerMoved) -> Counter {
        let pool = moved.worker.pool.to_string();
        let step = moved.step.map_or_else(|| word(moved.name()), |step| word(&step.to_string()));
        let state = moved.to.map(|to| word(&to.to_string())).unwrap_or_default();
        self.transitions.get_or_create_owned(&TransitionLabels { pool, step, state })
    }

    pub(super) fn refresh(&self, node: &Node) {
        // Clear the families so that the series of deleted pools disappear.
        self.workers.clear();
        self.waiters.clear();
        self.leases.clear();
        self.leases_reused.clear();
        self.suspended.clear();
        self.outage.clear();
        self.shortage.clear();
        self.hosts.clear();
        self.hosts_failing.clear();
        self.team_workers.clear();
        self.team_seconds.clear();
        self.made_way.clear();
        node.read(|state| {
            self.events.set(saturating_i64(state.events_count()));
            self.outcomes.set(i64::try_from(state.outcomes_count()).unwrap_or(i64::MAX));
            for pool in state.pools() {
                let counts = state.pool_counts(&pool.id).unwrap_or_default();
                let name = pool.id.to_string();
                for (kind, count) in StateKind::ALL.iter().zip(counts.by_state) {
                    let labels = PoolStateLabels { pool: name.clone(), state: word(&kind.to_string()) };
                    self.workers.get_or_create_owned(&labels).set(saturating_i64(count));
                }
                let pool_name = PoolLabel { pool: name };
                self.waiters.get_or_create_owned(&pool_name).set(saturating_i64(counts.waiting));
                let suspended = pool.suspended_probes().count() as u64;
                self.suspended.get_or_create_owned(&pool_name).set(saturating_i64(suspended));
                self.outage.get_or_create_owned(&pool_name).set(state.pool_outage(&pool.id).is_some().into());
                let counted = state.statistics(&pool.id).map_or((0, 0), |all| (all.leases, all.leases_reused));
                for (family, count) in [(&self.leases, counted.0), (&self.leases_reused, counted.1)] {
                    // Store the value instead of adding a difference, because scrapes may run concurrently. The state's
                    // counter never decreases.
                    family.get_or_create_owned(&pool_name).inner().store(count, Ordering::Relaxed);
                }
                self.refresh_team_gauges(state, pool, &pool_name);
                self.refresh_host_gauges(state, pool, &pool_name);
            }
        });
    }

    fn refresh_host_gauges(&self, state: &State, pool: &remuda_registry::pool::Pool, name: &PoolLabel) {
        let missing = state.shortages(&pool.id).iter().map(|(_, workers)| workers).sum();
        self.shortage.get_or_create_owned(name).set(saturating_i64(missing));
        if pool.spec.hosts.max == 0 && state.hosts_of(&pool.id).next().is_none() {
            return;
        }
        for host_state in HostState::ALL {
            let count = state.hosts_of(&pool.id).filter(|(_, host)| host.state == host_state).count();
            let labels = PoolStateLabels { pool: name.pool.clone(), state: word(host_state.into()) };
            self.hosts.get_or_create_owned(&labels).set(saturating_i64(count as u64));
        }
        self.hosts_failing.get_or_create_owned(name).set((!state.host_problems(&pool.id).is_empty()).into());
    }

    fn refresh_team_gauges(&self, state: &State, pool: &remuda_registry::pool::Pool, name: &PoolLabel) {
        let mut teams: Vec<_> = state.teams_of(&pool.id).into_iter().collect();
        let made_way = teams.iter().map(|(_, team)| team.had.made_way).sum();
        self.made_way.get_or_create_owned(name).inner().store(made_way, Ordering::Relaxed);
        teams.retain(|_| pool.spec.placement.sharing.share_by.is_some());
        teams.sort_by_key(|(_, team)| std::cmp::Reverse(team.had.worker_time));
        for (team, usage) in teams.into_iter().take(MAX_TEAMS_PER_POOL) {
            let labels = PoolTeamLabels { pool: name.pool.clone(), team: team.to_string() };
            self.team_workers.get_or_create_owned(&labels).set(saturating_i64(usage.has));
            let seconds = usage.had.worker_time.0 / 1_000;
            self.team_seconds.get_or_create_owned(&labels).inner().store(seconds, Ordering::Relaxed);
        }
    }
}

fn millis_to_seconds(millis: Millis) -> f64 {
    Duration::from_millis(millis.0).as_secs_f64()
}
