//! Computes capacity statistics for `pool stats`: each team's usage, the number of missing workers and the idle hosts.
//!
//! These are signals for operators and autoscalers. The registry never starts or stops hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::id::{PoolId, WorkerId};
use crate::model::job::HOST_LABEL;
use crate::model::worker::StateKind;
use crate::scheduling::queue::{Outlook, Wanting, WorkerDemand, count_in_service};
use crate::scheduling::selector::Selector;
use crate::scheduling::sharing::Team;
use crate::scheduling::sharing::usage::Usage;
use crate::store::index::ClassSet;
use crate::store::state::State;
use crate::time::{LogTime, Millis};

/// The default of `hosts.max_wait`. A pool is large enough if all waiting jobs would start within this time.
pub(crate) const WAIT_ACCEPTED: Millis = Millis::mins(5);
/// Limits how many free workers are read to estimate when a host last ran a job. Free workers with identical labels
/// form a sorted list, and this many are read from each end of it.
const IDLE_HOST_SAMPLE_SIZE: usize = 64;
/// About how many label classes and workers a search for idle hosts reads each time that it locks the state.
const IDLE_HOST_READS_PER_STEP: usize = if cfg!(test) { 4 } else { 1_000 };

/// A team's current leases, waiting jobs and past usage in a pool.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TeamFigures {
    /// The number of workers that the team holds.
    pub has: u64,
    /// The number of the team's workers that run preemptible jobs.
    pub yielding: u64,
    /// The number of the team's waiting jobs.
    pub waiting: u64,
    /// The time at which the team's oldest waiting job was queued.
    pub waits_since: Option<LogTime>,
    /// The totals of the team's ended leases.
    pub had: Usage,
}

/// A host on which no job of the pool is running.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdleHost {
    /// The time at which the host's last job ended, or at which it joined.
    pub since: LogTime,
    /// The host's name.
    pub host: Arc<str>,
    /// The number of the host's free workers in this pool.
    pub workers: u64,
}

impl State {
    /// Returns the current and past usage of each team in a pool. Without `share_by`, there is a single team with an
    /// empty name.
    pub fn teams_of(&self, pool: &PoolId) -> BTreeMap<Team, TeamFigures> {
        let is_by_team = self.pools.get(pool).is_some_and(|pool| pool.spec.placement.sharing.share_by.is_some());
        let mut teams: BTreeMap<_, TeamFigures> = BTreeMap::new();
        for (team, had) in self.usage(pool) {
            teams.entry(if is_by_team { team.clone() } else { Team::default() }).or_default().had.add(had);
        }
        let Some(share) = self.index.shares.get(pool) else {
            let busy = self.index.pools.get(pool).map_or(0, |index| index.counts[StateKind::Busy as usize]);
            if busy > 0 {
                teams.entry(Team::default()).or_default().has = busy;
            }
            return teams;
        };
        for (party, leases) in &share.has {
            let team = teams.entry(party.team.clone()).or_default();
            let leases = leases.values().sum::<u64>();
            team.has += leases;
            team.yielding += if party.makes_way { leases } else { 0 };
        }
        teams
    }
}

/// A search for the hosts that a pool does not currently need. On such a host, every worker that is in service is free,
/// and no queued request matches any worker.
///
/// The search proceeds in steps, so that the caller can release the state's lock between them.
pub struct IdleHostSearch<'a> {
    pool: &'a PoolId,
    /// The label classes that a queued request matches.
    wanted: ClassSet,
    next_class: u32,
    /// The label classes with only free workers in service, each described as if it were a whole host.
    idle: Vec<IdleHost>,
    needed: Vec<Arc<str>>,
}

impl<'a> IdleHostSearch<'a> {
    /// Starts a search in `pool`, whose queue `outlook` describes.
    pub fn new(pool: &'a PoolId, outlook: &Outlook) -> Self {
        let unnamed = outlook.fitting.iter().filter(|((name, _), _)| name.is_none());
        let wanted = ClassSet::union(unnamed.map(|(_, fitting)| &*fitting.classes));
        Self { pool, wanted, next_class: 0, idle: Vec::new(), needed: Vec::new() }
    }

    /// Reads the next label classes. Returns `true` if more remain.
    pub fn step(&mut self, state: &State) -> bool {
        let Some(index) = state.index.pools.get(self.pool) else { return false };
        let mut reads = 0;
        for (&number, class) in index.classes.range(self.next_class..) {
            if reads >= IDLE_HOST_READS_PER_STEP {
                self.next_class = number;
                return true;
            }
            reads += 1;

            let Some(host) = class.labels.get(HOST_LABEL) else { continue };
            let workers = class.free.len() as u64;
            if count_in_service(&class.counts) > workers || self.wanted.contains(number) {
                self.needed.push(host.clone());
            } else if workers > 0 {
                let mut free = class.free.iter();
                let mut sampled: Vec<_> = free.by_ref().take(IDLE_HOST_SAMPLE_SIZE).collect();
                sampled.extend(free.rev().take(IDLE_HOST_SAMPLE_SIZE));
                reads += sampled.len();

                let id = |name: &Arc<str>| WorkerId { pool: self.pool.clone(), name: name.clone() };
                let rows = sampled.into_iter().filter_map(|(_, name)| state.worker(&id(name)));
                let since = rows.map(|worker| worker.last_used_at.max(worker.registered.at)).max().unwrap_or_default();
                self.idle.push(IdleHost { since, host: host.clone(), workers });
            }
        }
        false
    }

    /// Returns the idle hosts, longest idle first.
    pub fn finish(self) -> Vec<IdleHost> {
        let needed = BTreeSet::from_iter(self.needed);
        let mut hosts = BTreeMap::<_, IdleHost>::new();
        for class in self.idle.into_iter().filter(|class| !needed.contains(&class.host)) {
            let known = hosts.entry(class.host.clone()).or_insert(IdleHost { workers: 0, ..class });
            (known.since, known.workers) = (known.since.max(class.since), known.workers + class.workers);
        }

        let mut hosts: Vec<_> = hosts.into_values().collect();
        hosts.sort();
        hosts
    }
}

/// The demand of some waiting jobs, and the number of workers that are to be added for them.
#[derive(Clone, Copy, Default)]
struct Claim {
    wanted: WorkerDemand,
    added: u64,
}

impl Claim {
    const fn plus(self, more: Self) -> Self {
        Self { wanted: self.wanted.plus(more.wanted), added: self.added + more.added }
    }
}

/// The waiting jobs whose selectors match exactly the same workers.
struct SelectorGroup<'a> {
    classes: &'a ClassSet,
    /// The claim of the group's selectors that have been estimated so far.
    own: Claim,
    /// The claim of the groups that match only some of these workers.
    narrower: Claim,
    /// The number of these workers that run preemptible jobs.
    preemptible: u64,
}

impl Outlook {
    /// Adds the waiting jobs in `queue` to the statistics of their teams.
    pub fn count_waiting(&self, queue: &[Wanting], teams: &mut BTreeMap<Team, TeamFigures>) {
        for (waiter, _) in queue {
            let team = teams.entry(self.sharing.team(&waiter.job_labels)).or_default();
            team.waiting += 1;
            team.waits_since = team.waits_since.into_iter().chain([waiter.queued_at]).min();
        }
    }

    /// Estimates, for each label selector, how many more workers would let all jobs in `queue` start within the pool's
    /// `hosts.max_wait` setting. The result lists the most specific selector first.
    ///
    /// Jobs that are preemptible, held back by a limit or waiting for a named worker are not counted. Pass the queue
    /// through [`Self::within_limits`] first.
    pub fn short(&self, queue: &[Wanting]) -> Vec<(Arc<Selector>, u64)> {
        let mut demand: BTreeMap<_, WorkerDemand> = BTreeMap::new();
        // For each selector, the workers that overdue jobs want, and the most that any one job wants.
        let mut urgent: BTreeMap<_, (u64, u64)> = BTreeMap::new();
        for ((party, key), line) in self.group_waiters_by_party(queue).0 {
            let is_counted = !party.makes_way && key.0.is_none() && self.fitting.contains_key(key);
            if is_counted && let Some((_, all)) = line.last() {
                demand.entry(key).and_modify(|known| *known = known.plus(*all)).or_insert(*all);
                let (overdue, largest) = urgent.entry(key).or_default();
                for (waiter, count) in line.iter().map(|(position, _)| &queue[*position]) {
                    *overdue += if waiter.queued_at + self.max_wait <= self.now { u64::from(*count) } else { 0 };
                    *largest = u64::from(*count).max(*largest);
                }
            }
        }

        let mut demand: Vec<_> = demand.into_iter().map(|(key, wanted)| (&self.fitting[key], key, wanted)).collect();
        demand.sort_by_key(|(fitting, key, _)| (fitting.classes.len(), std::cmp::Reverse(key.1.requirements.len())));
        let mut groups: Vec<SelectorGroup<'_>> = Vec::new();
        let mut group_positions = BTreeMap::new();
        let mut shortages = Vec::new();
        for (fitting, key, own) in demand {
            let classes = &*fitting.classes;
            let position = *group_positions.entry(classes).or_insert_with(|| {
                let smaller = groups.iter().take_while(|other| other.classes.len() < classes.len());
                let subsets = smaller.filter(|other| other.classes.is_subset(classes));
                let narrower = subsets.fold(Claim::default(), |all, other| all.plus(other.own));
                let preemptible = self.preemptible_workers(fitting);
                groups.push(SelectorGroup { classes, own: Claim::default(), narrower, preemptible });
                groups.len() - 1
            });
            let group = &mut groups[position];

            // Jobs with narrower selectors take some of these workers, and the workers added for them serve this
            // selector too.
            let Claim { wanted, added } = group.narrower.plus(group.own).plus(Claim { wanted: own, added: 0 });

            // Until job durations are known, assume that each job needs its own worker.
            let usual = if wanted.work == 0 { Millis::hours(24 * 365).0 } else { wanted.work / wanted.workers };
            let free = fitting.workers[StateKind::Available as usize] + fitting.workers[StateKind::Cleaning as usize];
            let at_once = group.preemptible + free + added;
            let waiting = wanted.workers.saturating_sub(at_once);
            let workers = count_in_service(&fitting.workers) + added;
            let max_wait = self.max_wait.0;
            let estimate = (waiting * usual).saturating_sub(workers * max_wait).div_ceil(usual + max_wait);

            // The estimate is too low if the running jobs take unusually long, or if one job needs more workers than
            // there are.
            let (overdue, largest) = urgent[key];
            let short = estimate.max(overdue.saturating_sub(at_once)).max(largest.saturating_sub(workers));

            // Selectors that match no worker have nothing in common.
            if !classes.is_empty() {
                group.own = group.own.plus(Claim { wanted: own, added: short });
            }
            shortages.extend((short > 0).then(|| (key.1.clone(), short)));
        }
        shortages
    }
}
