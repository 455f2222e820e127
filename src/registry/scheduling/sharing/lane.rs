//! The waiting requests of one queue in a pool with fair sharing, arranged in one line per team, and the search for the
//! request to serve first.
//!
//! The order of the lines depends on which workers are counted, which in turn depends on who else is waiting. A lane
//! therefore caches the order for the last few selectors that it was queried with. The cache affects no decision and
//! may differ between replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::groups::GroupsByLimit;
use super::{FairShareRank, LimitCounterKeys, Team};
use crate::id::WaiterId;
use crate::scheduling::selector::{Labels, Selector};
use crate::scheduling::waiter::{Place, Waiter, rank};
use crate::time::LogTime;

/// The maximum number of rankings of the waiting teams that a queue caches. Each ranks the teams by how many of a
/// different set of workers they hold, and every new lease must update all of them.
const MAX_CACHED_TEAM_ORDERS: usize = 4;

/// Selects the workers that count when fair sharing compares how many workers each team holds. `None` counts no
/// workers, so that all teams tie.
pub(super) type WorkerScope = Option<Arc<Selector>>;

/// The waiting requests of one queue, grouped by team. They all ask for the same kind and number of workers. Each queue
/// has one of these for its preemptible jobs and one for its other jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct WaitersByTeam {
    /// The queued requests of each team, with their positions and arrival times.
    pub(super) waiters: GroupsByLimit<Team, (Place, LogTime)>,
    pub(super) lines: BTreeMap<Team, TeamLine>,
    /// The waiting teams, ordered by how long they have gone unserved.
    by_age: BTreeSet<(LogTime, Place, Team)>,
    /// The queued requests for which a job may be preempted, ordered by arrival time.
    pub(super) preemptors: GroupsByLimit<(), (LogTime, WaiterId)>,
    orders: TeamOrderCache,
}

/// One team's waiting requests in a queue, represented by the first of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TeamLine {
    pub(super) first: Place,
    /// The arrival time of the team's first waiting request.
    queued_at: LogTime,
    /// The earliest time at which the team's requests count as having arrived, which breaks ties between teams that
    /// hold equally many workers. `None` until the team is moved back in the queue, for example after it got a worker.
    pub(super) since: Option<LogTime>,
}

#[derive(Debug, Clone, Default)]
struct TeamOrderCache(Vec<SortedTeams>);

#[derive(Debug, Clone)]
struct SortedTeams {
    scope: WorkerScope,
    has: BTreeMap<Team, u64>,
    /// The waiting teams in the order in which they are served. They are sorted by the number of workers that they
    /// hold, then by adjusted arrival time and priority, and then by the queue position of their frontmost request.
    turns: BTreeSet<(u64, u64, Place, Team)>,
}

/// The parameters of a search for the queued request that fair sharing serves first.
pub(super) struct NextWaiterSearch<'a> {
    pub(super) makes_way: bool,
    pub(super) scope: &'a WorkerScope,
    /// The cutoff for starvation: teams that have gone unserved since before this time are overdue and go first.
    pub(super) late_before: LogTime,
    /// A function that returns `true` if a pool limit blocks the request at a queue position.
    pub(super) is_held: &'a dyn Fn(&LimitCounterKeys, Place) -> bool,
}

impl PartialEq for TeamOrderCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for TeamOrderCache {}

impl TeamLine {
    fn waiting_since(self) -> LogTime {
        self.since.map_or(self.queued_at, |since| since.max(self.queued_at))
    }

    fn effective_rank(self, (own, _): Place) -> u64 {
        self.since.map_or(own, |since| own.max(rank(since, 0)))
    }
}

impl SortedTeams {
    fn sort_key(workers_held: u64, team: &Team, line: TeamLine) -> (u64, u64, Place, Team) {
        (workers_held, line.effective_rank(line.first), line.first, team.clone())
    }

    fn add(&mut self, team: &Team, line: TeamLine, workers_held: u64) {
        self.has.insert(team.clone(), workers_held);
        self.turns.insert(Self::sort_key(workers_held, team, line));
    }

    fn remove(&mut self, team: &Team, line: TeamLine) -> u64 {
        let workers_held = self.has.remove(team).expect("the ordering contains every team that has a queue");
        self.turns.remove(&Self::sort_key(workers_held, team, line));
        workers_held
    }
}

impl WaitersByTeam {
    /// Adds a queued request, or removes it if `insert` is false. Returns the state of its team's requests before and
    /// after the change.
    pub(super) fn update_waiter(
        &mut self,
        team: &Team,
        counters: &LimitCounterKeys,
        waiter: &Waiter,
        insert: bool,
        workers_held: &dyn Fn(&Team, &WorkerScope) -> u64,
    ) -> (Option<TeamLine>, Option<TeamLine>) {
        let member = ((waiter.rank, waiter.id), waiter.queued_at);
        if insert {
            self.waiters.insert(team, counters, member);
        } else {
            self.waiters.remove(team, counters, member);
        }
        let before = self.lines.get(team).copied();
        let since = before.and_then(|line| line.since);
        let after = self.waiters.first_members_of(team).next().map(|((first, queued_at), _)| TeamLine {
            first,
            queued_at,
            since,
        });
        self.replace_team_line(team, before, after, workers_held);
        (before, after)
    }

    /// Makes a team's requests in this queue count as having arrived no earlier than `since`. Returns the one nearest
    /// the front, or `None` if the team has no request here.
    pub(super) fn set_waiting_since(&mut self, team: &Team, since: LogTime) -> Option<WaiterId> {
        let line = *self.lines.get(team)?;
        let workers_held = |_: &Team, _: &WorkerScope| unreachable!("the line is in every order");
        self.replace_team_line(team, Some(line), Some(TeamLine { since: Some(since), ..line }), &workers_held);
        Some(line.first.1)
    }

    fn replace_team_line(
        &mut self,
        team: &Team,
        before: Option<TeamLine>,
        after: Option<TeamLine>,
        workers_held: &dyn Fn(&Team, &WorkerScope) -> u64,
    ) {
        if before == after {
            return;
        }

        if let Some(line) = before {
            self.lines.remove(team);
            self.by_age.remove(&(line.waiting_since(), line.first, team.clone()));
        }
        if let Some(line) = after {
            self.lines.insert(team.clone(), line);
            self.by_age.insert((line.waiting_since(), line.first, team.clone()));
        }

        for order in &mut self.orders.0 {
            let known = before.map(|line| order.remove(team, line));
            if let Some(line) = after {
                order.add(team, line, known.unwrap_or_else(|| workers_held(team, &order.scope)));
            }
        }
    }

    /// Updates the cached rankings of the waiting teams by workers held, after `team` has gained (`delta` = 1) or lost
    /// (`delta` = -1) a worker. `worker` holds that worker's labels.
    pub(super) fn adjust_lease_count(&mut self, team: &Team, worker: &Labels, delta: i64) {
        let line = *self.lines.get(team).expect("the caller has found the team's queue");
        for order in &mut self.orders.0 {
            if order.scope.as_ref().is_some_and(|selector| selector.matches(worker)) {
                let workers_held = order.remove(team, line);
                order.add(team, line, workers_held.strict_add_signed(delta));
            }
        }
    }

    /// Sorts the waiting teams by how many workers they hold and caches the order, unless it is already cached. Only
    /// workers that match the selector `scope` count, and `workers_held` returns their number for a team.
    pub(super) fn ensure_sorted(&mut self, scope: &WorkerScope, workers_held: &dyn Fn(&Team, &WorkerScope) -> u64) {
        let orders = &mut self.orders.0;
        let order = match orders.iter().position(|order| order.scope == *scope) {
            Some(at) => orders.remove(at),
            None => {
                let workers_held: BTreeMap<_, _> =
                    self.lines.keys().map(|team| (team.clone(), workers_held(team, scope))).collect();
                let lines = self.lines.iter().zip(workers_held.values());
                let turns = lines
                    .map(|((team, line), workers_held)| SortedTeams::sort_key(*workers_held, team, *line))
                    .collect();
                SortedTeams { scope: scope.clone(), has: workers_held, turns }
            }
        };
        orders.truncate(MAX_CACHED_TEAM_ORDERS - 1);
        orders.insert(0, order);
    }

    /// Returns the sort key of the request that fair sharing serves next from this queue, or `None` if none is
    /// eligible. Call `ensure_sorted` with `search.scope` first.
    pub(super) fn next_waiter(&self, search: &NextWaiterSearch<'_>) -> Option<FairShareRank> {
        let NextWaiterSearch { makes_way, late_before, .. } = *search;
        let open = |team: &Team| {
            let mut fronts = self.waiters.first_members_of(team);
            fronts.find(|((place, _), counters)| !(search.is_held)(counters, *place)).map(|((place, _), _)| place)
        };

        // Overdue teams are served first, however many workers they hold.
        let late = self.by_age.iter().take_while(|(waiting_since, ..)| *waiting_since < late_before);
        let late = late.map(|(waiting_since, place, team)| {
            (FairShareRank { makes_way, in_time: false, has: 0, standing: waiting_since.0, place: *place }, team)
        });
        if let Some(turn) =
            lowest_fair_share_rank(late, |turn, team| Some(FairShareRank { place: open(team)?, ..turn }))
        {
            return Some(turn);
        }

        let order = self
            .orders
            .0
            .iter()
            .find(|order| order.scope == *search.scope)
            .expect("the caller has built the ordering for this scope");
        let in_time = order.turns.iter().map(|(workers_held, standing, place, team)| {
            (FairShareRank { makes_way, in_time: true, has: *workers_held, standing: *standing, place: *place }, team)
        });
        lowest_fair_share_rank(in_time, |turn, team| {
            let place = open(team)?;
            Some(FairShareRank { standing: self.lines[team].effective_rank(place), place, ..turn })
        })
    }
}

/// Returns the lowest sort key among the teams' eligible requests. `sorted` lists the teams in ascending order, each
/// with the key of its frontmost request. A pool limit may block that request, so `actual` returns the key of the
/// team's best unblocked request, if any.
fn lowest_fair_share_rank<'a>(
    sorted: impl Iterator<Item = (FairShareRank, &'a Team)>,
    actual: impl Fn(FairShareRank, &Team) -> Option<FairShareRank>,
) -> Option<FairShareRank> {
    let mut best = None;
    for (at_best, team) in sorted {
        if best.is_some_and(|best| best <= at_best) {
            break;
        }
        best = best.into_iter().chain(actual(at_best, team)).min();
    }
    best
}
