//! Computes the status of the acquire requests in a pool's queue: each request's position, the workers that could serve
//! it, who is ahead of it and its expected wait.
//!
//! A queue may hold many thousands of waiters, so callers copy them and a [`QueueSnapshot`], and compute the positions
//! without holding the state's lock. All results are forecasts that assume no further arrivals. The actual grants are
//! made in `apply/grants.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::id::{PoolId, WorkerId};
use crate::limits;
use crate::model::worker::{StateKind, Worker};
use crate::scheduling::sharing::index::LeasesByClass;
use crate::scheduling::sharing::{AppliedLimit, LimitCounterKey, Sharing, Team, TeamJobGroup};
use crate::scheduling::waiter::{WaitKey, Waiter};
use crate::store::index::{ClassSet, PoolIndex, WaitQueue, WorkersByState};
use crate::store::state::State;
use crate::time::{LogTime, Millis};

/// The number of other teams that are listed as being ahead of a queued request.
const MAX_LISTED_TEAMS_AHEAD: usize = 3;
/// The minimum number of measured leases needed to estimate a wait.
const MIN_LEASES_FOR_ESTIMATE: u64 = 3;

/// The workers that match the selector and the optional worker name of a wait queue.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Fitting {
    /// The label classes (groups of workers with identical labels) that the matching workers belong to.
    pub(crate) classes: Arc<ClassSet>,
    /// The number of matching workers in each state, in the order of [`StateKind::ALL`].
    pub workers: [u64; 7],
}

impl Fitting {
    /// Returns `true` if fewer than `count` matching workers are free, leased or being cleaned, so that an acquire
    /// request for that many cannot be served until something changes.
    pub fn is_stuck(&self, count: u32) -> bool {
        count_in_service(&self.workers) < u64::from(count)
    }
}

/// The states of workers that are available or will become so without intervention.
pub(crate) const IN_SERVICE_STATES: [StateKind; 3] = [StateKind::Cleaning, StateKind::Available, StateKind::Busy];

/// Returns the number of workers that are free, leased or being cleaned, given the counts by state.
pub(crate) fn count_in_service(workers: &[u64; 7]) -> u64 {
    IN_SERVICE_STATES.into_iter().map(|kind| workers[kind as usize]).sum()
}

/// A queued request and the number of workers that it wants.
pub type Wanting = (Waiter, u32);

/// A waiter's position in the queue and its expected wait.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Standing {
    /// The queued request's position in its pool by arrival and priority, starting at 1.
    pub place: u64,
    /// The number of queued requests ahead of this one that could take a worker that matches it.
    pub ahead: u64,
    /// How the request's team compares with the other waiting teams. `None` unless the pool is shared among teams with
    /// the `share_by` setting.
    pub team: Option<TeamStanding>,
    /// Whether the job is preemptible, and therefore gets only workers that no other job wants.
    pub makes_way: bool,
    /// The pool's limit on workers held at once that blocks this request, if any.
    pub held_back_by: Option<AppliedLimit>,
    /// Whether another job is being, or will be, preempted for this queued request.
    pub gets_way: bool,
    /// The estimated remaining wait, if it can be estimated.
    pub expected: Option<Millis>,
}

/// The position of a queued request's team relative to other teams.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TeamStanding {
    /// The waiting request's own team. Its `jobs` field counts the team's jobs that arrived earlier.
    pub own: Rival,
    /// The other teams with the most jobs ahead of the queued request.
    pub others: Vec<Rival>,
}

/// A team with jobs ahead of a queued request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rival {
    /// The team's name.
    pub team: Team,
    /// The number of matching workers that the team holds.
    pub has: u64,
    /// The number of the team's jobs that are ahead of the queued request.
    pub jobs: u64,
}

/// A snapshot of a pool's in-memory counts, from which the positions of its queued requests are computed.
#[derive(Debug, Clone, Default)]
pub struct Outlook {
    /// The matching workers for each selector and name that has queued requests.
    pub fitting: BTreeMap<WaitKey, Fitting>,
    pub(crate) sharing: Sharing,
    pub(crate) has: BTreeMap<TeamJobGroup, LeasesByClass>,
    pub(crate) used: BTreeMap<LimitCounterKey, u64>,
    /// The recent average lease duration of each team.
    usual: BTreeMap<Team, Millis>,
    /// The recent average lease duration over all teams, used for teams without data.
    pool_average_lease: Option<Millis>,
    pub(crate) now: LogTime,
    /// How long a job may be expected to wait before the pool counts as short of workers.
    pub(crate) max_wait: Millis,
    /// The maximum time from preempting a job until it is gone.
    preemption_notice: Millis,
}

/// The parts of the state that an [`Outlook`] needs. Take it under the state's lock, and call [`Self::outlook`] after
/// releasing the lock.
#[derive(Debug, Default)]
pub struct QueueSnapshot {
    /// The outlook without its `fitting`.
    outlook: Outlook,
    queues: Vec<(WaitKey, Fitting)>,
    workers: WorkersByState,
}

impl QueueSnapshot {
    /// Counts the workers that match each selector.
    pub fn outlook(mut self) -> Outlook {
        for (_, fitting) in self.queues.iter_mut().filter(|((name, _), _)| name.is_none()) {
            fitting.workers = self.workers.count(&fitting.classes);
        }
        Outlook { fitting: self.queues.into_iter().collect(), ..self.outlook }
    }
}

/// Queued requests, grouped by team, preemptibility and the workers that they ask for. Each entry holds a request's
/// queue position and a running total of its group's demand. Requests that a pool limit on workers held at once blocks
/// are left out.
pub(crate) type Lines<'a> = BTreeMap<(TeamJobGroup, &'a WaitKey), Vec<(usize, WorkerDemand)>>;

/// An entry of [`Lines`], with the workers that match its requests unless those have left the queue since.
type FittedLine<'a> = (&'a (TeamJobGroup, &'a WaitKey), Option<&'a Fitting>, &'a [(usize, WorkerDemand)]);

/// The total number of workers and the worker time that a group of queued requests needs.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WorkerDemand {
    jobs: u64,
    pub(crate) workers: u64,
    /// The expected worker time in milliseconds, based on average lease durations, or 0 if those are unknown.
    pub(crate) work: u64,
}

/// A team's preemptible or non-preemptible jobs that hold or want the same workers as a queued request.
struct CompetingTeam<'a> {
    party: &'a TeamJobGroup,
    has: u64,
    /// The average lease duration of the competing team, in milliseconds.
    usual: u64,
    lines: Vec<&'a [(usize, WorkerDemand)]>,
}

impl State {
    /// Returns copies of a pool's queued requests in no particular order, each with the number of workers that it
    /// wants. The copies share their labels and strings with the originals.
    pub fn copy_waiters<'a>(&'a self, pool: &PoolId) -> impl Iterator<Item = Wanting> + use<'a> {
        let queues = self.index.pools.get(pool).into_iter().flat_map(|index| &index.wait_queues);
        queues.flat_map(move |((_, count), queue)| {
            queue.waiters.iter().filter_map(move |(_, id)| Some((self.waiters.get(id)?.clone(), *count)))
        })
    }

    /// Returns the ids of the requests that [`copy_waiters`](Self::copy_waiters) would copy, which is much quicker.
    pub fn waiter_ids<'a>(&'a self, pool: &PoolId) -> impl Iterator<Item = crate::WaiterId> + use<'a> {
        let queues = self.index.pools.get(pool).into_iter().flat_map(|index| index.wait_queues.values());
        queues.flat_map(|queue| queue.waiters.iter().map(|(_, id)| *id))
    }

    /// Returns a snapshot of the counts needed to compute the positions of a pool's queued requests.
    pub fn queue_snapshot(&self, pool: &PoolId) -> QueueSnapshot {
        let Some((index, row)) = self.index.pools.get(pool).zip(self.pools.get(pool)) else {
            return QueueSnapshot::default();
        };
        let queues = index.wait_queues.iter().map(|((key, _), queue)| {
            let fitting = match &key.0 {
                None => Fitting { classes: queue.classes.clone(), ..Fitting::default() },
                Some(name) => Fitting {
                    classes: Arc::new(self.requested_worker(pool, name, queue).iter().map(|it| it.class).collect()),
                    workers: self.matching_worker_counts(pool, index, key, queue),
                },
            };
            (key.clone(), fitting)
        });

        let measured: Vec<_> = self.usage(pool).filter_map(|(team, usage)| Some((team, usage.usual()?))).collect();
        let leases: u64 = measured.iter().map(|(_, (_, leases))| leases).sum();
        let time: u64 = measured.iter().map(|(_, (usual, leases))| usual.0 * leases).sum();
        let share = self.index.shares.get(pool);
        let used = share.into_iter().flat_map(|share| {
            share.limit_counters_of_waiters().filter_map(|counter| Some((counter.clone(), *share.used.get(counter)?)))
        });

        let outlook = Outlook {
            fitting: BTreeMap::new(),
            sharing: row.spec.placement.sharing.clone(),
            has: share.map(|share| share.has.clone()).unwrap_or_default(),
            used: used.collect(),
            usual: measured.iter().map(|(team, (usual, _))| (Team::clone(team), *usual)).collect(),
            pool_average_lease: (leases >= MIN_LEASES_FOR_ESTIMATE).then(|| Millis(time / leases)),
            now: self.log_time(),
            max_wait: row.spec.hosts.max_wait,
            preemption_notice: row.spec.lease.ttl,
        };
        QueueSnapshot { outlook, queues: queues.collect(), workers: index.workers.clone() }
    }

    /// Counts, by state, the workers that match what the requests in `queue` ask for. `key` holds their label selector
    /// and optional worker name.
    pub(crate) fn matching_worker_counts(
        &self,
        pool: &PoolId,
        index: &PoolIndex,
        key: &WaitKey,
        queue: &WaitQueue,
    ) -> [u64; 7] {
        let Some(name) = &key.0 else { return index.workers.count(&queue.classes) };
        let mut one = [0; 7];
        if let Some(worker) = self.requested_worker(pool, name, queue) {
            one[worker.state.kind() as usize] = 1;
        }
        one
    }

    /// Returns the worker that a queue asks for by name, if it exists and matches the queue's selector.
    pub(crate) fn requested_worker(&self, pool: &PoolId, name: &Arc<str>, queue: &WaitQueue) -> Option<&Worker> {
        let worker = self.workers.get(&WorkerId { pool: pool.clone(), name: name.clone() })?;
        queue.classes.contains(worker.class).then_some(worker)
    }
}

/// Returns `true` if two queued requests could want the same worker. Each is given as what it asks for (an optional
/// worker name and a selector) and the workers that match this.
fn compete_for_workers(one: (&WaitKey, &Fitting), other: (&WaitKey, &Fitting)) -> bool {
    match (&one.0.0, &other.0.0) {
        // Two waiters for named workers compete only if they name the same one.
        (Some(name), Some(another)) => name == another,
        _ => !one.1.classes.is_disjoint(&other.1.classes) || one.0 == other.0,
    }
}

impl Outlook {
    /// Returns the queue position and expected wait of the requests at the indexes `positions` of `queue`. `queue` must
    /// hold all of the pool's waiting requests, sorted by their `rank` (arrival and priority).
    pub fn standings(&self, queue: &[Wanting], positions: impl Iterator<Item = usize>) -> Vec<Standing> {
        let (lines, mut held) = self.group_waiters_by_party(queue);
        let lines: Vec<_> = lines.iter().map(|(id, line)| (id, self.fitting.get(id.1), line.as_slice())).collect();
        let mut known = BTreeMap::new();
        let standing = |position: usize| {
            let waiter = &queue[position].0;
            let party = self.sharing.party(&waiter.job_labels);
            let competitors = known.entry(&waiter.key).or_insert_with(|| self.competing_teams(&lines, &waiter.key));
            let mut standing = self.waiter_status(competitors, position, &queue[position], &party);
            if let Some(counter) = held.remove(&position) {
                standing.held_back_by = Some(self.sharing.applied_limit(&counter));
                (standing.expected, standing.gets_way) = (None, false);
            }
            standing
        };
        positions.map(standing).collect()
    }

    /// Groups the queued requests by team, preemptibility and the workers that they ask for. Leaves out any request
    /// that would exceed a pool limit on workers held at once once the earlier ones are running. The second result maps
    /// the index of each such request to that limit.
    pub(crate) fn group_waiters_by_party<'a>(
        &self,
        queue: &'a [Wanting],
    ) -> (Lines<'a>, BTreeMap<usize, LimitCounterKey>) {
        let mut lines = Lines::new();
        let mut held = BTreeMap::new();
        let mut used = self.used.clone();
        // Preemptible jobs get only the capacity that the others leave.
        for makes_way in [false, true] {
            let is_due = |(_, (waiter, _)): &(_, &Wanting)| self.sharing.makes_way(&waiter.job_labels) == makes_way;
            for (position, (waiter, count)) in queue.iter().enumerate().filter(is_due) {
                let counters = self.sharing.counters(&waiter.job_labels);
                let wanted = u64::from(*count);
                let is_full = |counter: &&LimitCounterKey| {
                    used.get(counter).unwrap_or(&0) + wanted > self.sharing.worker_limit(counter)
                };
                if let Some(full) = counters.iter().find(is_full) {
                    held.insert(position, full.clone());
                    continue;
                }

                if self.fitting.get(&waiter.key).is_some_and(|fitting| !fitting.is_stuck(*count)) {
                    counters.iter().for_each(|counter| *used.entry(counter.clone()).or_default() += wanted);
                }
                let own = self.demand_of_waiter(waiter, *count);
                let line = lines.entry((self.sharing.party(&waiter.job_labels), &waiter.key)).or_default();
                line.push((position, line.last().map_or(own, |(_, before)| before.plus(own))));
            }
        }
        (lines, held)
    }

    /// Returns how many of the workers in `fitting` are leased to `party`, which is either the preemptible or the
    /// non-preemptible jobs of one team.
    pub(crate) fn workers_held(&self, party: &TeamJobGroup, fitting: &Fitting) -> u64 {
        self.has.get(party).map_or(0, |leases| fitting.classes.sum_of(leases))
    }

    /// Returns how many of the workers in `fitting` (those that match a queued request) are running preemptible jobs.
    pub(crate) fn preemptible_workers(&self, fitting: &Fitting) -> u64 {
        let parties = self.has.range(TeamJobGroup { makes_way: true, team: Team::default() }..);
        parties.map(|(party, _)| self.workers_held(party, fitting)).sum()
    }

    /// Returns a team's average lease duration in milliseconds, or 0 if it is unknown.
    fn average_lease_ms(&self, team: &Team) -> u64 {
        self.pool_average_lease.map_or(0, |of_all| self.usual.get(team).unwrap_or(&of_all).0.max(1))
    }

    fn demand_of_waiter(&self, waiter: &Waiter, count: u32) -> WorkerDemand {
        let workers = u64::from(count);
        WorkerDemand {
            jobs: 1,
            workers,
            work: workers * self.average_lease_ms(&self.sharing.usage_team(&waiter.job_labels)),
        }
    }

    fn competing_teams<'a>(&'a self, lines: &[FittedLine<'a>], key: &WaitKey) -> Vec<CompetingTeam<'a>> {
        let none = Fitting::default();
        let own = (key, self.fitting.get(key).unwrap_or(&none));
        let mut parties: BTreeMap<_, Vec<_>> = self.has.keys().map(|party| (party, Vec::new())).collect();
        for &((party, other), fitting, line) in lines {
            if fitting.map_or_else(|| *other == key, |fitting| compete_for_workers(own, (*other, fitting))) {
                parties.entry(party).or_default().push(line);
            }
        }
        let competitor = |(party, lines): (&'a TeamJobGroup, _)| CompetingTeam {
            party,
            has: self.workers_held(party, own.1),
            usual: self.average_lease_ms(&party.team),
            lines,
        };
        parties.into_iter().map(competitor).collect()
    }

    fn waiter_status(
        &self,
        competitors: &[CompetingTeam<'_>],
        position: usize,
        wanting: &Wanting,
        party: &TeamJobGroup,
    ) -> Standing {
        let (waiter, count) = wanting;
        let none = Fitting::default();
        let fitting = self.fitting.get(&waiter.key).unwrap_or(&none);
        let earlier = competitors
            .iter()
            .find(|it| it.party == party)
            .map(|own| own.demand_ahead_of(position))
            .unwrap_or_default();
        let own = Rival { team: party.team.clone(), has: self.workers_held(party, fitting), jobs: earlier.jobs };

        let others = || competitors.iter().filter(|other| other.party != party);
        let mut first: Vec<_> =
            others().filter_map(|other| other.jobs_served_before(party, own.has + earlier.workers, position)).collect();
        let ahead = earlier.jobs + first.iter().map(|(rival, _)| rival.jobs).sum::<u64>();

        let wanted = earlier.plus(self.demand_of_waiter(waiter, *count));
        let is_served = !party.makes_way && !fitting.is_stuck(*count);
        let all_wanted = wanted.workers + first.iter().map(|(_, workers)| workers).sum::<u64>();
        let gets_way = is_served && waiter.key.0.is_none() && all_wanted <= self.preemptible_workers(fitting);
        let wait_with_preemption =
            (waiter.queued_at + limits::MAKE_WAY_AFTER).since(self.now).plus(self.preemption_notice);
        let rivals = others().filter(|other| !other.party.makes_way);
        let in_turn = (is_served && wanted.work > 0)
            .then(|| estimate_wait(own.has, wanted, rivals, count_in_service(&fitting.workers)));
        let expected = in_turn.into_iter().chain(gets_way.then_some(wait_with_preemption)).min();

        first.sort_by_key(|(rival, _)| std::cmp::Reverse(rival.jobs));
        let others = first.into_iter().take(MAX_LISTED_TEAMS_AHEAD).map(|(rival, _)| rival).collect();
        let team = self.sharing.share_by.as_ref().map(|_| TeamStanding { own, others });
        let place = position as u64 + 1;
        Standing { place, ahead, team, makes_way: party.makes_way, held_back_by: None, gets_way, expected }
    }
}

/// Estimates how long a team that holds `has` workers must wait until its demand `wanted` is served. Adds up the work
/// that this team and the competing teams (`rivals`) do until then, and divides it by `workers`, the number of matching
/// workers.
fn estimate_wait<'a>(
    has: u64,
    wanted: WorkerDemand,
    rivals: impl Iterator<Item = &'a CompetingTeam<'a>> + Clone,
    workers: u64,
) -> Millis {
    let usual = wanted.work / wanted.workers;
    // Each other team gets as much worker time as this one, minus its current lead, for as long as it has jobs.
    let share = |rival: &CompetingTeam<'_>| (has + wanted.workers).saturating_sub(rival.has) * usual;
    let work =
        wanted.work + rivals.clone().map(|rival| rival.demand_ahead_of(usize::MAX).work.min(share(rival))).sum::<u64>();
    // Running jobs of teams with longer leases hold their workers beyond that.
    let held = |rival: &CompetingTeam<'_>| {
        let longer = u128::from(rival.usual.saturating_sub(usual)) * u128::from(rival.usual.min(work / workers));
        rival.has * u64::try_from(longer / u128::from(rival.usual.max(1))).unwrap_or(0)
    };
    Millis((work + rivals.map(held).sum::<u64>()) / workers)
}

impl WorkerDemand {
    pub(crate) const fn plus(self, more: Self) -> Self {
        Self { jobs: self.jobs + more.jobs, workers: self.workers + more.workers, work: self.work + more.work }
    }
}

impl CompetingTeam<'_> {
    /// Adds up the jobs, workers and expected worker time of this team's requests that come before index `position` in
    /// the pool's queue.
    fn demand_ahead_of(&self, position: usize) -> WorkerDemand {
        let before = self.lines.iter().filter_map(|line| line[..line.partition_point(|(at, _)| *at < position)].last());
        before.fold(WorkerDemand::default(), |all, (_, demand)| all.plus(*demand))
    }

    /// Estimates how many of this team's jobs are served before a competing request, and how many workers they take.
    /// Returns `None` if there are none. The competing request belongs to the group of jobs `party`, and is at index
    /// `position` in the pool's queue.
    ///
    /// This team is served until it holds `level` workers, which is what the request's own team will hold by then.
    fn jobs_served_before(&self, party: &TeamJobGroup, level: u64, position: usize) -> Option<(Rival, u64)> {
        let all = self.demand_ahead_of(usize::MAX);
        let wins_ties = self.demand_ahead_of(position).jobs > 0;
        let got = match (self.party.makes_way, party.makes_way) {
            (true, false) => 0,
            (false, true) => all.workers,
            _ => all.workers.min((level + u64::from(wins_ties)).saturating_sub(self.has)),
        };
        let rival =
            || Rival { team: self.party.team.clone(), has: self.has, jobs: (all.jobs * got).div_ceil(all.workers) };
        (got > 0).then(|| (rival(), got))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{SecretHash, WaiterId};
    use crate::scheduling::selector::{Condition, Requirement, Selector};
    use crate::scheduling::waiter::rank;

    fn standings(queue: &[Waiter], fitting: &BTreeMap<WaitKey, Fitting>, skip: usize, take: usize) -> Vec<Standing> {
        let queue: Vec<_> = queue.iter().map(|waiter| (waiter.clone(), 1)).collect();
        Outlook { fitting: fitting.clone(), ..Outlook::default() }.standings(&queue, (skip..queue.len()).take(take))
    }

    fn key(label: &str) -> WaitKey {
        let requirement = Requirement { key: label.into(), condition: Condition::Exists };
        (None, Arc::new(Selector::new(if label.is_empty() { Vec::new() } else { vec![requirement] })))
    }

    fn waiter(number: u64, label: &str, priority: u32) -> Waiter {
        Waiter {
            id: WaiterId(number),
            pool: PoolId::from("ci"),
            key: key(label),
            job: format!("j{number}").into(),
            job_labels: Arc::default(),
            holder: "bob".into(),
            secret: SecretHash::default(),
            ttl: Millis::secs(30),
            rank: rank(LogTime(number), priority),
            queued_at: LogTime(number),
            expires_at: LogTime(60_000),
            request: None,
            extensions: Default::default(),
        }
    }

    #[test]
    fn only_competing_waiters_count_as_ahead() {
        let fits = |classes: &[u32], busy| {
            let mut workers = [0; 7];
            workers[StateKind::Busy as usize] = busy;
            Fitting { classes: Arc::new(classes.iter().copied().collect()), workers }
        };
        let fitting: BTreeMap<_, _> =
            [(key("arm"), fits(&[1], 1)), (key("gpu"), fits(&[2], 1)), (key(""), fits(&[1, 2], 2))].into();
        let queue: Vec<_> = [(1, "arm"), (2, "gpu"), (3, "arm"), (4, ""), (5, "gpu"), (6, "moon"), (7, "moon")]
            .map(|(number, label)| waiter(number, label, 0))
            .into();
        let ahead = |skip, take| standings(&queue, &fitting, skip, take).iter().map(|at| at.ahead).collect::<Vec<_>>();
        assert_eq!(
            ahead(0, 10),
            [0, 0, 1, 3, 2, 0, 1],
            "a waiter that matches no worker is ahead only of those with its selector"
        );
        assert_eq!(ahead(3, 2), [3, 2], "a page begins where the one before ended");
        assert_eq!(standings(&queue, &fitting, 3, 1)[0].place, 4);
    }

    #[test]
    fn waiter_for_named_worker_is_behind_all_that_match_it() {
        let named = |name: &str| (Some(Arc::from(name)), Arc::new(Selector::default()));
        let fits = || Fitting { classes: Arc::new(ClassSet::from_iter([1])), ..Fitting::default() };
        let keys = [named("w1"), named("w2"), key(""), named("w1")];
        let fitting: BTreeMap<_, _> = keys.iter().map(|key| (key.clone(), fits())).collect();
        let queue: Vec<_> = (1..).zip(keys).map(|(number, key)| Waiter { key, ..waiter(number, "", 0) }).collect();
        let ahead: Vec<_> = standings(&queue, &fitting, 0, 4).iter().map(|at| at.ahead).collect();
        assert_eq!(ahead, [0, 0, 2, 2]);
    }

    #[test]
    fn waiter_is_stuck_if_too_few_workers_are_in_service() {
        let of = |kind: StateKind| {
            let mut fitting = Fitting::default();
            fitting.workers[kind as usize] = 2;
            fitting
        };
        assert!(Fitting::default().is_stuck(1));
        let stuck: Vec<_> = StateKind::ALL.into_iter().filter(|kind| of(*kind).is_stuck(2)).collect();
        assert_eq!(stuck, [StateKind::Ready, StateKind::Maintenance, StateKind::Lost, StateKind::Retired]);
        assert!(of(StateKind::Busy).is_stuck(3));
    }

    #[test]
    fn priority_is_recoverable_from_rank() {
        for priority in [0, 1, 5, 1_000] {
            assert_eq!(waiter(70_000, "", priority).priority(), priority);
        }
    }
}
