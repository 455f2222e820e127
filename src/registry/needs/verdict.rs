//! Decides whether a pool can run a job. `remuda needs`, the console, the metrics and the alerts all show this verdict,
//! and have no rules of their own.
//!
//! The status follows from the pool's workers and from its [missed jobs](crate::model::activity). A job that has waited
//! for `hosts.max_wait` counts as missed too. The list of problems only explains the status.
//!
//! | a worker in service | unretired workers, and no host can be added | a recent miss | status |
//! |---|---|---|---|
//! | no | yes | any | `Unable` |
//! | no | no | yes | `Unable` |
//! | no | no | no | `ScaledToZero`, or `Busy` while a job waits |
//! | yes | any | yes | `Degraded` |
//! | yes | any | no | `Serving`, or `Busy` if a job would have to wait |
//!
//! # Invariants
//!
//! * A verdict with the status `Degraded` or `Unable` lists a problem.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Detail, Impediment, MAX_LISTED_PROBLEMS, Need, NeedKind};
use crate::id::{PoolId, WaiterId};
use crate::model::activity::{PoolActivity, TurnedAway};
use crate::model::pool::Pool;
use crate::model::worker::StateKind;
use crate::scheduling::queue::count_in_service;
use crate::store::index::PoolIndex;
use crate::store::state::State;
use crate::time::{LogTime, Millis};

/// Whether a pool can run a job. Later variants are worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PoolStatus {
    /// A worker is free.
    Serving,
    /// The pool has no workers, and no job has wanted one recently.
    ScaledToZero,
    /// A job has to wait for a worker, but none has waited too long.
    Busy,
    /// The pool has workers in service, but a job has recently failed to start or has waited too long.
    Degraded,
    /// No job can start.
    Unable,
}

impl PoolStatus {
    /// Every status.
    pub const ALL: [Self; 5] = [Self::Serving, Self::ScaledToZero, Self::Busy, Self::Degraded, Self::Unable];

    /// Returns the name that the protocol and the metrics use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Serving => "SERVING",
            Self::ScaledToZero => "SCALED_TO_ZERO",
            Self::Busy => "BUSY",
            Self::Degraded => "DEGRADED",
            Self::Unable => "UNABLE",
        }
    }
}

/// A pool's status, with the problems that explain it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolVerdict {
    /// Whether the pool can run a job.
    pub status: PoolStatus,
    /// The problems that need an operator's attention.
    pub needs: Vec<Need>,
    /// How long the oldest queued request has waited, or `None` if the queue is empty.
    pub oldest_wait: Option<Millis>,
}

impl PoolVerdict {
    /// Returns the kind of the most harmful problem, or `None` unless the status is `Degraded` or `Unable`.
    pub fn reason(&self) -> Option<NeedKind> {
        let worst = self.needs.iter().max_by_key(|need| need.harm());
        worst.filter(|_| self.status >= PoolStatus::Degraded).map(|need| need.kind)
    }

    /// Returns `true` if the pool has a problem of this kind.
    pub fn has(&self, kind: NeedKind) -> bool {
        self.needs.iter().any(|need| need.kind == kind)
    }
}

impl State {
    /// Returns a pool's verdict at the time `now`, or `None` if the pool does not exist.
    pub fn pool_verdict(&self, pool: &PoolId, now: LogTime) -> Option<PoolVerdict> {
        let assessment = Assessment {
            state: self,
            pool: self.pool(pool)?,
            index: self.index.pools.get(pool)?,
            activity: self.activity.get(pool).cloned().unwrap_or_default(),
            now,
        };
        Some(assessment.into_verdict())
    }
}

/// The inputs of one pool's verdict.
struct Assessment<'a> {
    state: &'a State,
    pool: &'a Pool,
    index: &'a PoolIndex,
    activity: PoolActivity,
    now: LogTime,
}

/// A summary of a pool's queued requests.
#[derive(Default)]
struct QueueSummary {
    /// The arrival of the oldest request.
    oldest: Option<LogTime>,
    /// The number of requests that wait only because the workers are in use.
    eligible: u64,
    /// The arrival of the oldest eligible request.
    oldest_eligible: Option<LogTime>,
    /// The arrival of the oldest request that too few workers match.
    oldest_unsatisfiable: Option<LogTime>,
    /// One problem for each group of identical requests that too few workers match.
    unsatisfiable: Vec<Need>,
}

impl Assessment<'_> {
    fn into_verdict(self) -> PoolVerdict {
        let queue = self.summarize_queue();
        let status = self.status(&queue);
        let host_problems = self.state.host_problems(&self.pool.id);

        let shortage = if status == PoolStatus::Unable {
            // An outage or a problem with the hosts already says why there are no workers.
            let is_explained = !host_problems.is_empty() || self.state.pool_outage(&self.pool.id).is_some();
            (!is_explained).then(|| self.no_workers_problem())
        } else {
            self.small_pool_problem(&queue)
        };

        let mut needs = queue.unsatisfiable;
        needs.extend(shortage);
        needs.extend(self.unreachable_agent_problem());
        needs.extend(host_problems);
        needs.extend(self.state.worker_problems(&self.pool.id));
        PoolVerdict { status, needs, oldest_wait: queue.oldest.map(|arrival| self.now.since(arrival)) }
    }

    fn status(&self, queue: &QueueSummary) -> PoolStatus {
        let has_missed = self.activity.recently_turned_away(self.now).is_some()
            || self.activity.recently_unreachable(self.now).is_some()
            || queue.oldest_eligible.into_iter().chain(queue.oldest_unsatisfiable).any(|at| self.is_overdue(at));
        // After a miss, new workers count only once they pass, so that the pool does not seem to recover each time that
        // a broken host is replaced.
        let has_workers =
            self.index.working_count() > 0 || (self.index.impeded_count(Impediment::Unchecked) > 0 && !has_missed);

        match (has_workers, has_missed) {
            (false, false) if self.may_scale_out() && queue.oldest.is_none() => PoolStatus::ScaledToZero,
            (false, false) if self.may_scale_out() => PoolStatus::Busy,
            (false, _) => PoolStatus::Unable,
            (true, true) => PoolStatus::Degraded,
            (true, false) if self.count(StateKind::Available) > 0 && queue.eligible == 0 => PoolStatus::Serving,
            (true, false) => PoolStatus::Busy,
        }
    }

    /// Returns `true` if the pool is empty, so that an autoscaler may fill it, or can get another managed host.
    fn may_scale_out(&self) -> bool {
        self.index.non_retired_count() == 0 || self.state.host_count(&self.pool.id) < self.pool.spec.hosts.max
    }

    fn summarize_queue(&self) -> QueueSummary {
        let Self { state, index, pool: Pool { id: pool, .. }, .. } = self;
        let waiter = |id: Option<WaiterId>| state.waiters.get(&id?);
        let expects_autoscaler = index.working_count() == 0 && self.may_scale_out();
        // Most starting hosts have the same labels.
        let starting: BTreeSet<_> = state.labels_of_starting_hosts(pool).collect();
        let mut summary = QueueSummary::default();

        for (queue_key @ (key, wanted), queue) in &index.wait_queues {
            // A queue is ordered by priority, whereas IDs are issued in the order of arrival.
            let Some(oldest) = waiter(queue.waiters.iter().map(|(_, id)| *id).min()) else { continue };
            summary.oldest = summary.oldest.into_iter().chain([oldest.queued_at]).min();

            let (name, selector) = key;
            let awaits_autoscaler = expects_autoscaler && !self.is_overdue(oldest.queued_at);
            if name.is_none() && (awaits_autoscaler || starting.iter().any(|labels| selector.matches(labels))) {
                continue;
            }

            let count = queue.waiters.len() as u64;
            let wanted = u64::from(*wanted);
            if count_in_service(&state.matching_worker_counts(pool, index, key, queue)) < wanted {
                summary.oldest_unsatisfiable = summary.oldest_unsatisfiable.into_iter().chain([oldest.queued_at]).min();
                if summary.unsatisfiable.len() < MAX_LISTED_PROBLEMS {
                    let detail = Detail::Wanted(key.clone(), wanted);
                    let need = self.need(NeedKind::WaitsInVain, detail, count, Some(oldest.queued_at));
                    summary.unsatisfiable.push(Need { subject: oldest.job.0.clone(), ..need });
                }
            } else if name.is_none() {
                // More workers would not help jobs that are preemptible or are held back by a limit.
                let (count, first) = match state.index.shares.get(pool) {
                    Some(share) => share.eligible_waiters(index, queue_key),
                    None => (count, Some(oldest.id)),
                };
                let arrival = waiter(first).map(|first| first.queued_at);
                summary.eligible += count;
                summary.oldest_eligible = summary.oldest_eligible.into_iter().chain(arrival).min();
            }
        }
        summary
    }

    /// Reports that jobs wait too long, or have recently given up.
    fn small_pool_problem(&self, queue: &QueueSummary) -> Option<Need> {
        if queue.oldest_eligible.is_some_and(|arrival| self.is_overdue(arrival)) {
            return Some(self.need(NeedKind::PoolTooSmall, Detail::Nothing, queue.eligible, queue.oldest_eligible));
        }
        let series = self.activity.recently_turned_away(self.now)?;
        let was_idle = self.activity.extensions.turned_away_while_idle.is_some();
        let cause = if was_idle { "; no worker was in use, but too few were in service" } else { "" };
        let detail = Detail::Text((describe_turned_away(series) + cause).into());
        Some(self.need(NeedKind::PoolTooSmall, detail, series.jobs, Some(series.first)))
    }

    /// Reports the jobs that have recently failed to reach their agents.
    fn unreachable_agent_problem(&self) -> Option<Need> {
        let series = self.activity.recently_unreachable(self.now)?;
        let detail = Detail::Text("a job did not start there, because the agent did not respond".into());
        let need = self.need(NeedKind::AgentUnreachable, detail, series.jobs, Some(series.first));
        Some(Need { subject: series.host.clone(), ..need })
    }

    /// Reports that no worker is in service, and what has become of the workers.
    fn no_workers_problem(&self) -> Need {
        let turned_away = self.activity.recently_turned_away(self.now);
        let impeded = |impediment| self.index.impeded_count(impediment);
        let absent = [
            (self.count(StateKind::Lost) + impeded(Impediment::Silent), "lost"),
            (self.count(StateKind::Maintenance) + impeded(Impediment::Retrying), "in Maintenance"),
            (self.count(StateKind::Ready) + impeded(Impediment::Cordoned), "cordoned"),
            (impeded(Impediment::Unchecked), "not checked yet"),
        ];

        let absent = absent.iter().filter(|(count, _)| *count > 0);
        let mut parts: Vec<_> = absent.map(|(count, state)| format!("{count} {state}")).collect();
        if parts.is_empty() {
            let has_retired = self.count(StateKind::Retired) > 0;
            parts.push(if has_retired { "all workers are retired" } else { "no agent offers a worker" }.to_owned());
        }
        parts.extend(turned_away.map(describe_turned_away));

        let since = turned_away.map(|series| series.first);
        let workers = self.index.counts.iter().sum();
        self.need(NeedKind::NoWorkers, Detail::Text(parts.join("; ").into()), workers, since)
    }

    fn is_overdue(&self, arrival: LogTime) -> bool {
        arrival + self.pool.spec.hosts.max_wait <= self.now
    }

    fn count(&self, state: StateKind) -> u64 {
        self.index.counts[state as usize]
    }

    fn need(&self, kind: NeedKind, detail: Detail, count: u64, since: Option<LogTime>) -> Need {
        Need { kind, pool: self.pool.id.clone(), subject: Arc::default(), detail, worker: None, count, since }
    }
}

fn describe_turned_away(series: &TurnedAway) -> String {
    let text = format!("{} {} gave up waiting", series.jobs, if series.jobs == 1 { "job" } else { "jobs" });
    if series.selector.requirements.is_empty() { text } else { format!("{text}, last for {}", series.selector.typed()) }
}
