//! Fair sharing of a pool: the settings `share_by`, `make_way` and `limits`, and the order in which they put waiting
//! jobs.
//!
//! All three settings use job labels. A free worker goes to the waiter with the lowest `FairShareRank` among those that
//! no limit holds back, which favors the team that currently holds the fewest workers. Past usage does not count, so a
//! team is not penalized for having used idle workers. Grants are made in `apply/shared_pools.rs` and preemptions in
//! `apply/preemption.rs`.
//!
//! # Invariants
//!
//! These are verified by `store/check/sharing.rs`.
//!
//! * A free worker never goes to a team while a team with fewer workers waits for it, unless some waiter is overdue.
//! * No grant exceeds a limit.
//! * Only leases that match `make_way` are preempted, and only for waiters that do not match it, so preemption cannot
//!   cycle.
//! * No worker stays free while the first waiter in turn for it wants a single worker.

mod groups;
pub(crate) mod index;
mod lane;
mod rows;
pub mod usage;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits;
use crate::scheduling::affinity::TEAM_LABEL;
use crate::scheduling::selector::{Condition, Labels, Requirement, Selector};
use crate::scheduling::waiter::Place;
use crate::violation::Violations;
pub(crate) use rows::LeaseSharingFields;

/// The actor name recorded in the drain that preempts a job.
pub const MAKE_WAY_ACTOR: &str = "make_way";

/// A team name, which is the value of the job label that the pool's `share_by` setting names. It is empty if the job
/// lacks the label or `share_by` is not set.
pub type Team = Arc<str>;

/// Identifies one counter of a pool limit on workers held at once. It holds the limit's index in the pool's settings
/// and, if the limit applies separately to each value of a job label (`each`), that value.
pub(crate) type LimitCounterKey = (u8, Arc<str>);

/// The keys of all the pool limits that a job's workers count toward.
pub(crate) type LimitCounterKeys = Arc<[LimitCounterKey]>;

/// The settings that determine how a pool is shared among teams.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sharing {
    /// The job label whose value names the job's team.
    pub share_by: Option<Arc<str>>,
    /// The selector for preemptible jobs, which run on spare workers and are stopped when other jobs wait.
    pub make_way: Option<Selector>,
    /// The limits on how many workers certain jobs may hold at once.
    pub limits: Vec<Limit>,
}

/// A limit on how many workers a set of jobs may hold at once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// The selector for the jobs that the limit applies to.
    pub jobs: Selector,
    /// A job label whose values are each limited separately. Jobs without the label count as one value.
    pub each: Option<Arc<str>>,
    /// The maximum number of workers.
    pub workers: u32,
}

/// One of a pool's limits on workers held at once, together with the label value under which one job is counted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedLimit {
    /// The limit that applies.
    pub limit: Limit,
    /// The job's value for the limit's `each` label.
    pub value: Arc<str>,
}

/// A group of jobs whose workers are counted together for fair sharing. Each team has two such groups, also called
/// parties: its preemptible jobs and its other jobs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct TeamJobGroup {
    pub(crate) makes_way: bool,
    pub(crate) team: Team,
}

/// The sort key that orders queued requests competing for the same worker. The lowest is served first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FairShareRank {
    pub(crate) makes_way: bool,
    /// Whether the team has waited no longer than the pool's maximum lease duration (`lease.max`) to be served from
    /// this queue. `false` sorts first, so an overdue team goes to the front.
    pub(crate) in_time: bool,
    /// The number of workers that the request's team already holds, or 0 if the team has waited so long that it goes
    /// first.
    ///
    /// Only workers that match the broadest selector of the competing requests are counted. Preemptible and
    /// non-preemptible jobs are counted separately.
    pub(crate) has: u64,
    /// The tiebreaker between teams that hold equally many workers, which is normally the request's rank by arrival and
    /// priority.
    ///
    /// A team is moved back in the queue when it is served or delayed, and its requests then rank no earlier than that
    /// new time. For an overdue request, this is the time since which its team has waited.
    pub(crate) standing: u64,
    pub(crate) place: Place,
}

/// The reasons why fair sharing chose a queued request, as recorded in its event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grounds {
    /// The queued request's team, or `None` if the pool has no `share_by`.
    pub team: Option<Team>,
    /// The number of workers that the chosen team already held. No other team waiting for this worker held fewer,
    /// unless this team was chosen because it had waited too long.
    pub has: u64,
    /// Whether the team was overdue, having received no worker for longer than `lease.max`.
    pub late: bool,
    /// Whether the job is preemptible, which means that no other job wanted the worker.
    pub makes_way: bool,
    /// The pool's limit on workers held at once that this lease used up, if any.
    pub filled: Option<AppliedLimit>,
}

impl Sharing {
    /// Returns `true` if any sharing setting is in use.
    pub fn is_set(&self) -> bool {
        self.share_by.is_some() || self.make_way.is_some() || !self.limits.is_empty()
    }

    /// Returns `true` if a job with these labels is preemptible.
    pub fn makes_way(&self, job_labels: &Labels) -> bool {
        self.make_way.as_ref().is_some_and(|selector| selector.matches(job_labels))
    }

    /// Returns the team of a job with these labels.
    pub fn team(&self, job_labels: &Labels) -> Team {
        label_value(self.share_by.as_ref(), job_labels)
    }

    /// Returns the team name under which a job's usage is recorded.
    pub(crate) fn usage_team(&self, job_labels: &Labels) -> Team {
        job_labels.get(self.usage_team_label()).cloned().unwrap_or_default()
    }

    pub(crate) fn usage_team_label(&self) -> &str {
        self.share_by.as_deref().unwrap_or(TEAM_LABEL)
    }

    /// Returns the limits that apply to a job with these labels.
    pub fn limits_of(&self, job_labels: &Labels) -> Vec<AppliedLimit> {
        self.counters(job_labels).iter().map(|counter| self.applied_limit(counter)).collect()
    }

    /// Returns `true` if changing a job's labels from `before` to `after` would evade the pool's sharing rules. The job
    /// would stop being preemptible, leave its team, or stop counting toward a limit on workers held at once.
    ///
    /// A job that has no value yet for `share_by` or for a limit's `each` label may get one, because a CI runner may
    /// learn its repository only after it has started.
    pub(crate) fn is_escaped_by(&self, before: &Labels, after: &Labels) -> bool {
        let leaves_group = |label: Option<&Arc<str>>| {
            let value = label_value(label, before);
            !value.is_empty() && value != label_value(label, after)
        };
        let leaves_limit = |limit: &Limit| {
            limit.jobs.matches(before) && (!limit.jobs.matches(after) || leaves_group(limit.each.as_ref()))
        };
        let escapes_preemption = self.makes_way(before) && !self.makes_way(after);
        escapes_preemption || leaves_group(self.share_by.as_ref()) || self.limits.iter().any(leaves_limit)
    }

    pub(crate) fn party(&self, job_labels: &Labels) -> TeamJobGroup {
        TeamJobGroup { makes_way: self.makes_way(job_labels), team: self.team(job_labels) }
    }

    pub(crate) fn counters(&self, job_labels: &Labels) -> LimitCounterKeys {
        let applying = (0..).zip(&self.limits).filter(|(_, limit)| limit.jobs.matches(job_labels));
        let counters: Vec<_> = applying.map(|(at, limit)| (at, label_value(limit.each.as_ref(), job_labels))).collect();
        // The empty list needs no allocation.
        if counters.is_empty() { LimitCounterKeys::default() } else { counters.into() }
    }

    /// Looks up the pool limit that `counter` belongs to, and returns how many workers it lets its jobs hold at once.
    pub(crate) fn worker_limit(&self, counter: &LimitCounterKey) -> u64 {
        u64::from(self.limits[usize::from(counter.0)].workers)
    }

    pub(crate) fn applied_limit(&self, (at, value): &LimitCounterKey) -> AppliedLimit {
        AppliedLimit { limit: self.limits[usize::from(*at)].clone(), value: value.clone() }
    }

    pub(crate) fn validate(&self, violations: &mut Violations) {
        if let Some(label) = &self.share_by {
            violations.check_name("share_by", label, limits::LABEL_KEY_BYTES_MAX);
        }
        if let Some(selector) = &self.make_way {
            violations.check_at_most("make_way", selector.requirements.len(), limits::SELECTOR_REQUIREMENTS_MAX);
            if selector.requirements.is_empty() {
                violations.add("make_way", "must not match all jobs");
            }
        }
        violations.check_at_most("limits", self.limits.len(), limits::LIMITS_PER_POOL_MAX);
        for (at, limit) in self.limits.iter().enumerate().take(limits::LIMITS_PER_POOL_MAX) {
            let terms = limit.jobs.requirements.len();
            violations.check_at_most(&format!("limits[{at}].jobs"), terms, limits::SELECTOR_REQUIREMENTS_MAX);
            if let Some(label) = &limit.each {
                violations.check_name(&format!("limits[{at}].each"), label, limits::LABEL_KEY_BYTES_MAX);
            }
            if limit.workers == 0 {
                violations.add(&format!("limits[{at}].workers"), "must be at least 1");
            }
        }
    }
}

fn label_value(label: Option<&Arc<str>>, job_labels: &Labels) -> Arc<str> {
    label.and_then(|label| job_labels.get(label)).cloned().unwrap_or_default()
}

impl AppliedLimit {
    /// Returns a selector for the jobs that share this allowance of workers. If the limit applies separately to each
    /// value of a job label, the selector matches only jobs with this `value`.
    pub fn jobs(&self) -> Selector {
        let each = self.limit.each.iter().map(|label| {
            let values = [self.value.clone()].into();
            let condition = if self.value.is_empty() { Condition::DoesNotExist } else { Condition::In(values) };
            Requirement { key: label.clone(), condition }
        });
        Selector::new(self.other_requirements().chain(each).collect())
    }

    /// Returns the terms of the selector that chooses this limit's jobs. Leaves out the terms about the label whose
    /// values are limited separately (the limit's `each` setting).
    fn other_requirements(&self) -> impl Iterator<Item = Requirement> {
        self.limit.jobs.requirements.iter().filter(|term| Some(&term.key) != self.limit.each.as_ref()).cloned()
    }
}

/// Formats the limit, for example as `at most 5 workers for uses-db=yes`.
impl fmt::Display for AppliedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Limit { each, workers, .. } = &self.limit;
        write!(f, "at most {workers} worker{} for ", if *workers == 1 { "" } else { "s" })?;
        let each = each.iter().map(|label| match &*self.value {
            "" => format!("jobs without {label}"),
            value => format!("{label}={value}"),
        });
        let jobs = Some(Selector::new(self.other_requirements().collect()).typed()).filter(|jobs| !jobs.is_empty());
        let terms: Vec<_> = each.chain(jobs).collect();
        f.write_str(&if terms.is_empty() { "all jobs".to_owned() } else { terms.join(" and ") })
    }
}
