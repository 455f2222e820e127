//! Per-pool counters of events and acquire calls, which start at zero in each process.
//!
//! Every replica applies every entry and therefore counts all events. Acquires are counted only by the replica that
//! handles the call.
//!
//! # Invariants
//! * Only existing pools have series. Calls for other pools share one series, whose `pool` label is empty.
//! * All other label values are fixed strings.

use std::time::Duration;

use hashbrown::HashSet;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use remuda_registry::event::{ReturnEnded, ReturnResult, WaiterEnd, WorkerMoved};
use remuda_registry::worker::{Cause, StateKind, Step, TargetState};
use remuda_registry::{EventKind, PoolId};
use remuda_wire::convert::upper_snake_case;
use remuda_wire::state_reasons;

use super::millis_to_seconds;
use super::pool_family::{Labels, PoolFamily};
use crate::metrics::{agent_work_histogram, cluster_wide_help, job_histogram, per_replica_help, wait_histogram};

/// The `result` label of an acquire that got a worker.
const GRANTED: &str = "GRANTED";

/// The kind of a worker's state transition.
#[derive(Debug, Clone, Default, PartialEq)]
struct Transition {
    step: Option<Step>,
    to: Option<StateKind>,
    /// The event's name if the worker was created or removed, since `step` is `None` in those cases. Otherwise it is
    /// empty.
    event: &'static str,
}

impl Transition {
    fn of(moved: &WorkerMoved) -> Self {
        Self { step: moved.step, to: moved.to, event: if moved.step.is_none() { moved.name() } else { "" } }
    }

    fn labels(&self) -> Labels {
        let step = self.step.map_or_else(|| upper_snake_case(self.event), |step| upper_snake_case(&step.to_string()));
        let state = self.to.map(|to| upper_snake_case(&to.to_string())).unwrap_or_default();
        vec![("step", step), ("state", state)]
    }
}

/// The result of a cleaning, without the name of the step or probe that failed.
#[derive(Debug, Clone, PartialEq)]
enum CleaningResult {
    WithoutReason(&'static str),
    Diverted(TargetState),
    Failed(&'static str),
}

impl CleaningResult {
    fn of(result: &ReturnResult) -> Self {
        match result {
            ReturnResult::Clean => Self::WithoutReason("CLEAN"),
            ReturnResult::Spent => Self::WithoutReason("SPENT"),
            ReturnResult::NotReused => Self::WithoutReason("NOT_REUSED"),
            ReturnResult::Lost => Self::WithoutReason("LOST"),
            ReturnResult::Diverted(target) => Self::Diverted(*target),
            ReturnResult::Failed(reason) => Self::Failed(state_reasons::maintenance(reason)),
        }
    }

    fn labels(&self) -> Labels {
        let (result, reason) = match *self {
            Self::WithoutReason(result) => (result, String::new()),
            Self::Diverted(target) => ("DIVERTED", upper_snake_case(&target.to_string())),
            Self::Failed(reason) => ("FAILED", reason.to_owned()),
        };
        vec![("result", result.to_owned()), ("reason", reason)]
    }
}

/// The metric families that count a pool's events and acquire calls.
pub(super) struct ActivityMetrics {
    /// The pools that existed at the last scrape, updated with the events since.
    pools: Mutex<HashSet<PoolId>>,
    /// An empty pool name, under which calls for pools that do not exist are counted.
    no_pool: PoolId,
    transitions: PoolFamily<Transition, Counter>,
    returns: PoolFamily<CleaningResult, Counter>,
    return_seconds: PoolFamily<(), Histogram>,
    other_cleanings: PoolFamily<(Cause, CleaningResult), Counter>,
    acquires: PoolFamily<&'static str, Counter>,
    acquire_seconds: PoolFamily<(), Histogram>,
    job_seconds: PoolFamily<(), Histogram>,
    leases_expired: PoolFamily<(), Counter>,
    waiters_ended: PoolFamily<&'static str, Counter>,
    maintenance: PoolFamily<&'static str, Counter>,
}

/// Calls the same method on every metric family in `ActivityMetrics`. It destructures the struct, so leaving out a new
/// family is a compile error.
macro_rules! for_each_family {
    ($metrics:expr, $method:ident($argument:expr)) => {
        for_each_family!(
            $metrics, $method($argument), transitions returns return_seconds other_cleanings acquires acquire_seconds
            job_seconds leases_expired waiters_ended maintenance
        )
    };
    ($metrics:expr, $method:ident($argument:expr), $($family:ident)+) => {{
        let ActivityMetrics { pools: _, no_pool: _, $($family),+ } = $metrics;
        $($family.$method($argument);)+
    }};
}

impl Default for ActivityMetrics {
    fn default() -> Self {
        let no_labels = |(): &()| Vec::new();
        let result_label = |result: &&'static str| vec![("result", (*result).to_owned())];
        let reason_label = |reason: &&'static str| vec![("reason", (*reason).to_owned())];
        let cleaning_labels = |(cause, result): &(Cause, CleaningResult)| {
            [vec![("cause", upper_snake_case(&cause.to_string()))], result.labels()].concat()
        };

        Self {
            pools: Mutex::default(),
            no_pool: PoolId::from(""),
            transitions: PoolFamily::new(Counter::default, Transition::labels),
            returns: PoolFamily::new(Counter::default, CleaningResult::labels),
            return_seconds: PoolFamily::new(agent_work_histogram, no_labels),
            other_cleanings: PoolFamily::new(Counter::default, cleaning_labels),
            acquires: PoolFamily::new(Counter::default, result_label),
            acquire_seconds: PoolFamily::new(wait_histogram, no_labels),
            job_seconds: PoolFamily::new(job_histogram, no_labels),
            leases_expired: PoolFamily::new(Counter::default, no_labels),
            waiters_ended: PoolFamily::new(Counter::default, result_label),
            maintenance: PoolFamily::new(Counter::default, reason_label),
        }
    }
}

impl ActivityMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = cluster_wide_help("State transitions of workers, by transition and new state");
        registry.register("transitions", help, self.transitions.clone());
        let help = cluster_wide_help("Workers moved to Maintenance, by reason");
        registry.register("maintenance", help, self.maintenance.clone());

        let help = cluster_wide_help("Finished returns (cleanings of a worker after a lease), by result and reason");
        registry.register("returns", help, self.returns.clone());
        let help = cluster_wide_help("Time from the end of a lease to the end of the return that follows it");
        registry.register_with_unit("return", help, Unit::Seconds, self.return_seconds.clone());
        let help = cluster_wide_help("Finished cleanings that did not follow a lease, such as idle checks and joins");
        registry.register("other_cleanings", help, self.other_cleanings.clone());

        let help = per_replica_help(
            "Completed acquire calls, by result: GRANTED or the error's reason code. The pool is empty if it does not \
             exist",
        );
        registry.register("acquires", help, self.acquires.clone());
        let help = per_replica_help("Duration of acquire calls, including the time spent waiting for a worker");
        registry.register_with_unit("acquire_wait", help, Unit::Seconds, self.acquire_seconds.clone());
        let help = cluster_wide_help("Acquires that stopped waiting, by result. The pool is empty if it was deleted");
        registry.register("waiters_ended", help, self.waiters_ended.clone());
        let help = cluster_wide_help("Duration of jobs, from the grant of the lease to its end");
        registry.register_with_unit("job", help, Unit::Seconds, self.job_seconds.clone());
        let help = cluster_wide_help("Leases that expired because they were neither renewed nor returned in time");
        registry.register("leases_expired", help, self.leases_expired.clone());
    }

    /// Creates one series in each family, so that the family appears in the generated reference manual.
    pub(super) fn create_empty_series(&self) {
        let pool = &self.no_pool;
        self.transitions.update(pool, Transition::default(), |_| ());
        self.returns.update(pool, CleaningResult::WithoutReason(""), |_| ());
        self.return_seconds.update(pool, (), |_| ());
        self.other_cleanings.update(pool, (Cause::Joined, CleaningResult::WithoutReason("")), |_| ());
        self.acquires.update(pool, "", |_| ());
        self.acquire_seconds.update(pool, (), |_| ());
        self.job_seconds.update(pool, (), |_| ());
        self.leases_expired.update(pool, (), |_| ());
        self.waiters_ended.update(pool, "", |_| ());
        self.maintenance.update(pool, "", |_| ());
    }

    /// Replaces the set of existing pools, and removes the series of all others. Events alone are not enough, because
    /// a replica that installs a snapshot skips some.
    pub(super) fn set_pools(&self, existing: HashSet<PoolId>) {
        let mut pools = self.pools.lock();
        *pools = existing;
        for_each_family!(self, retain(|pool| *pool == self.no_pool || pools.contains(pool)));
    }

    pub(super) fn count_acquire(&self, pool: &PoolId, result: &'static str, duration: Duration) {
        let exists = result == GRANTED || self.pools.lock().contains(pool);
        let pool = if exists { pool } else { &self.no_pool };

        self.acquires.update(pool, result, Counter::inc);
        self.acquire_seconds.update(pool, (), |seconds| seconds.observe(duration.as_secs_f64()));
    }

    pub(super) fn count_event(&self, event: &EventKind) {
        match event {
            EventKind::Worker(moved) => self.count_transition(moved),
            EventKind::ReturnEnded(ended) => self.count_cleaning(ended),
            EventKind::WaiterEnded { pool, end, .. } => self.count_waiter(pool, end),
            EventKind::PoolCreated { pool, .. } => {
                self.pools.lock().insert(pool.clone());
            }
            EventKind::PoolDeleted { pool, .. } => {
                self.pools.lock().remove(pool);
                for_each_family!(self, remove(pool));
            }
            _ => {}
        }
    }

    fn count_transition(&self, moved: &WorkerMoved) {
        let pool = &moved.worker.pool;
        self.transitions.update(pool, Transition::of(moved), Counter::inc);

        if moved.step == Some(Step::EndLease) {
            self.job_seconds.update(pool, (), |seconds| seconds.observe(millis_to_seconds(moved.elapsed)));
        }
        if moved.step == Some(Step::EndLease) && moved.cause == Some(Cause::LeaseExpired) {
            self.leases_expired.update(pool, (), Counter::inc);
        }
        if let Some(reason) = &moved.reason {
            self.maintenance.update(pool, state_reasons::maintenance(reason), Counter::inc);
        }
    }

    fn count_cleaning(&self, ended: &ReturnEnded) {
        let pool = &ended.worker.pool;
        let result = CleaningResult::of(&ended.result);
        if ended.epoch.is_some() {
            self.returns.update(pool, result, Counter::inc);
            self.return_seconds.update(pool, (), |seconds| seconds.observe(millis_to_seconds(ended.took)));
        } else {
            self.other_cleanings.update(pool, (ended.cause, result), Counter::inc);
        }
    }

    fn count_waiter(&self, pool: &PoolId, end: &WaiterEnd) {
        let (pool, result) = match end {
            WaiterEnd::Granted { .. } | WaiterEnd::Served { .. } => (pool, GRANTED),
            WaiterEnd::Cancelled => (pool, "CANCELLED"),
            WaiterEnd::Dropped => (pool, "DROPPED"),
            WaiterEnd::Expired => (pool, "EXPIRED"),
            WaiterEnd::JobKeyFenced => (pool, "JOB_KEY_FENCED"),
            // The pool's own series would be removed before anyone could scrape it.
            WaiterEnd::PoolDeleted => (&self.no_pool, "POOL_DELETED"),
        };
        self.waiters_ended.update(pool, result, Counter::inc);
    }
}
