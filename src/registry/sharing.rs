//! Fair sharing of a pool: the settings `share_by`, `make_way` and `limits`, and the order in which they put waiting jobs.
//!
//! All three go by the labels of jobs. A free worker goes to the waiter with the least `Turn` among those that no limit holds back:
//! to the team that has the fewest workers now. Past use does not count, so a team that used idle workers owes nothing.
//!
//! Invariants (judged by `check/sharing.rs`)
//! * A free worker goes to no team while one with fewer waits for it, unless somebody is late.
//! * No grant exceeds a limit.
//! * Only leases that match `make_way` are asked to end, and only for waiters that do not. So there is no cycle.
//! * No worker is free while the first in turn for it wants one worker.
//!
//! Never here: granting and asking, see `apply/turns.rs` and `apply/make_way.rs`.

mod groups;
pub(crate) mod index;
mod lane;
mod rows;
pub mod usage;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits;
use crate::selector::{Condition, Labels, Requirement, Selector};
use crate::violation::Violations;
use crate::waiter::Place;
use crate::warm::TEAM_LABEL;
pub(crate) use rows::Counted;

/// The actor of the drain by which a job is asked to make way.
pub const MAKE_WAY_ACTOR: &str = "make_way";

/// The value of the label that `share_by` names; empty for jobs without it, and where it is not set.
pub type Team = Arc<str>;

/// One count of leases: a limit by its position, and the value of its label `each`.
pub(crate) type Counter = (u8, Arc<str>);

/// All in which a job counts.
pub(crate) type Counters = Arc<[Counter]>;

/// How a pool is shared.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sharing {
    /// The job label that says whose job it is.
    pub share_by: Option<Arc<str>>,
    /// The jobs that run on what is left, and are stopped when others wait.
    pub make_way: Option<Selector>,
    /// Caps on the workers that jobs have at once.
    pub limits: Vec<Limit>,
}

/// A cap on the workers that some jobs have at once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// Which jobs, by their labels.
    pub jobs: Selector,
    /// A job label of which each value counts by itself. Jobs without it count as one value.
    pub each: Option<Arc<str>>,
    /// How many workers.
    pub workers: u32,
}

/// A limit as it applies to one job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedLimit {
    /// The limit.
    pub limit: Limit,
    /// The job's value of its label `each`.
    pub value: Arc<str>,
}

/// Jobs whose workers are counted together: a team's, and apart from them those of the team that make way.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Party {
    pub(crate) makes_way: bool,
    pub(crate) team: Team,
}

/// Where the first waiter of a line stands among those that want the same worker. The least goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Turn {
    pub(crate) makes_way: bool,
    /// False once its line has stood for longer than `lease.max`.
    pub(crate) in_time: bool,
    /// How many workers its party has, of those that would do for the least picky waiter. 0 for who is late.
    pub(crate) has: u64,
    /// Its rank, but not before its line's `since`. For who is late: since when the line has stood.
    pub(crate) standing: u64,
    pub(crate) place: Place,
}

/// Why it was a waiter's turn, for its event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grounds {
    /// Its team; `None` where the pool has no `share_by`.
    pub team: Option<Team>,
    /// How many workers the team had. No other team that waited for this worker had fewer, unless it was late.
    pub has: u64,
    /// Its team had got no worker for longer than `lease.max`.
    pub late: bool,
    /// It makes way, so nobody else wanted the worker.
    pub makes_way: bool,
    /// A limit of which it took the last room.
    pub filled: Option<AppliedLimit>,
}

impl Sharing {
    /// Whether any of the settings is set.
    pub fn is_set(&self) -> bool {
        self.share_by.is_some() || self.make_way.is_some() || !self.limits.is_empty()
    }

    /// Whether a job with these labels makes way.
    pub fn makes_way(&self, job_labels: &Labels) -> bool {
        self.make_way.as_ref().is_some_and(|selector| selector.matches(job_labels))
    }

    /// The team of a job.
    pub fn team(&self, job_labels: &Labels) -> Team {
        value(self.share_by.as_ref(), job_labels)
    }

    /// Under which name a job's use is counted.
    pub(crate) fn account(&self, job_labels: &Labels) -> Team {
        job_labels.get(self.account_label()).cloned().unwrap_or_default()
    }

    pub(crate) fn account_label(&self) -> &str {
        self.share_by.as_deref().unwrap_or(TEAM_LABEL)
    }

    /// The limits that apply to a job.
    pub fn limits_of(&self, job_labels: &Labels) -> Vec<AppliedLimit> {
        self.counters(job_labels).iter().map(|counter| self.applied(counter)).collect()
    }

    pub(crate) fn party(&self, job_labels: &Labels) -> Party {
        Party { makes_way: self.makes_way(job_labels), team: self.team(job_labels) }
    }

    pub(crate) fn counters(&self, job_labels: &Labels) -> Counters {
        let applying = (0..).zip(&self.limits).filter(|(_, limit)| limit.jobs.matches(job_labels));
        let counters: Vec<_> = applying.map(|(at, limit)| (at, value(limit.each.as_ref(), job_labels))).collect();
        // The empty one is shared.
        if counters.is_empty() { Counters::default() } else { counters.into() }
    }

    /// How many workers the jobs of a counter may have.
    pub(crate) fn bound(&self, counter: &Counter) -> u64 {
        u64::from(self.limits[usize::from(counter.0)].workers)
    }

    pub(crate) fn applied(&self, (at, value): &Counter) -> AppliedLimit {
        AppliedLimit { limit: self.limits[usize::from(*at)].clone(), value: value.clone() }
    }

    pub(crate) fn judge(&self, found: &mut Violations) {
        if let Some(label) = &self.share_by {
            found.name("share_by", label, limits::LABEL_KEY_BYTES_MAX);
        }
        if let Some(selector) = &self.make_way {
            found.at_most("make_way", selector.requirements.len(), limits::SELECTOR_REQUIREMENTS_MAX);
            if selector.requirements.is_empty() {
                found.add("make_way", "must not match all jobs");
            }
        }
        found.at_most("limits", self.limits.len(), limits::LIMITS_PER_POOL_MAX);
        for (at, limit) in self.limits.iter().enumerate().take(limits::LIMITS_PER_POOL_MAX) {
            let terms = limit.jobs.requirements.len();
            found.at_most(&format!("limits[{at}].jobs"), terms, limits::SELECTOR_REQUIREMENTS_MAX);
            if let Some(label) = &limit.each {
                found.name(&format!("limits[{at}].each"), label, limits::LABEL_KEY_BYTES_MAX);
            }
            if limit.workers == 0 {
                found.add(&format!("limits[{at}].workers"), "must be at least 1");
            }
        }
    }
}

fn value(label: Option<&Arc<str>>, job_labels: &Labels) -> Arc<str> {
    label.and_then(|label| job_labels.get(label)).cloned().unwrap_or_default()
}

impl AppliedLimit {
    /// The jobs that count with this one.
    pub fn jobs(&self) -> Selector {
        let each = self.limit.each.iter().map(|label| {
            let values = [self.value.clone()].into();
            let condition = if self.value.is_empty() { Condition::DoesNotExist } else { Condition::In(values) };
            Requirement { key: label.clone(), condition }
        });
        Selector::new(self.other_terms().chain(each).collect())
    }

    /// The terms of `jobs` that the value of `each` does not settle.
    fn other_terms(&self) -> impl Iterator<Item = Requirement> {
        self.limit.jobs.requirements.iter().filter(|term| Some(&term.key) != self.limit.each.as_ref()).cloned()
    }
}

/// Such as `at most 5 workers for uses-db=yes`.
impl fmt::Display for AppliedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Limit { each, workers, .. } = &self.limit;
        write!(f, "at most {workers} worker{} for ", if *workers == 1 { "" } else { "s" })?;
        let each = each.iter().map(|label| match &*self.value {
            "" => format!("jobs without {label}"),
            value => format!("{label}={value}"),
        });
        let jobs = Some(Selector::new(self.other_terms().collect()).typed()).filter(|jobs| !jobs.is_empty());
        let terms: Vec<_> = each.chain(jobs).collect();
        f.write_str(&if terms.is_empty() { "all jobs".to_owned() } else { terms.join(" and ") })
    }
}
