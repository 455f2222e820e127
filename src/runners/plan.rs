//! The autoscaling logic, as a pure function from the waiting jobs and existing runners to the missing and surplus
//! runners.
//!
//! It counts per group, because the server decides which job in a group a runner gets. Each plan is computed from
//! scratch, so a lost message causes no lasting error. The engine decides when a surplus runner is dismissed.

use std::collections::{BTreeMap, HashSet};

use crate::source::CiJob;

/// The maximum number of runners that may wait for a worker at the same time. Each one keeps a call to the cluster
/// open.
const MAX_PENDING_ACQUIRES: usize = 128;

/// The part of a runner's state that is needed to decide which runners to start or shut down.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunnerSummary<'a> {
    /// The job that the runner was started for.
    pub(crate) wanted: &'a CiJob,
    pub(crate) state: RunnerState<'a>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum RunnerState<'a> {
    /// The runner is waiting for a worker.
    Leasing,
    /// The runner has a worker and is ready to take a job.
    Idle,
    /// The runner is running the job with this ID.
    Busy(&'a str),
    /// The runner has a worker but is shutting down, and will not take a job.
    Leaving,
}

#[derive(Debug, Default)]
pub(crate) struct ScalingPlan<'a> {
    /// The jobs that need a new runner, in the order in which to start them.
    pub(crate) missing: Vec<&'a CiJob>,
    /// The indices of the runners that no job needs, or whose place in the queue goes to another group.
    pub(crate) surplus: Vec<usize>,
}

#[derive(Default)]
struct RunnerGroup<'a> {
    /// The waiting jobs that this group's runners can take, each with its position in the CI server's queue.
    jobs: Vec<(usize, &'a CiJob)>,
    /// The indices of this group's runners that have no job, because they are waiting for a worker or idle.
    free: Vec<usize>,
    busy: usize,
}

/// A runner's claim to one of the limited places in the pool's queue. Lower ranks go first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether another runner of the group is already waiting for a worker.
    is_group_queued: bool,
    /// The number of the group's runners that come before this one.
    runners_before: usize,
}

/// Computes which runners to start and which are surplus.
///
/// No runner is started for a group for which `is_paused` returns `true`. If `max` does not leave room for all missing
/// runners, those with the lowest [`Rank`] are started.
///
/// A group without a pending acquire can also displace a pending acquire of a higher rank. This is needed because the
/// pool's limits may block the acquires of other groups while workers are free.
pub(crate) fn plan_scaling<'a>(
    waiting: &[&'a CiJob],
    runners: &[RunnerSummary<'a>],
    max: usize,
    is_paused: impl Fn(&str) -> bool,
) -> ScalingPlan<'a> {
    let mut groups = BTreeMap::<&str, RunnerGroup>::new();
    let mut taken = HashSet::new();
    for (position, runner) in runners.iter().enumerate() {
        let group = groups.entry(&runner.wanted.group).or_default();
        match runner.state {
            RunnerState::Leasing | RunnerState::Idle => group.free.push(position),
            RunnerState::Busy(id) => {
                group.busy += 1;
                taken.insert(id);
            }
            RunnerState::Leaving => {}
        }
    }

    // Skip jobs that a runner has already taken, because the server's list may be slightly stale.
    for (position, job) in waiting.iter().enumerate().filter(|(_, job)| job.id.is_empty() || !taken.contains(&*job.id))
    {
        groups.entry(&job.group).or_default().jobs.push((position, job));
    }

    let mut missing = Vec::new();
    let mut surplus: Vec<usize> = Vec::new();
    let mut pending = Vec::new();
    for (name, RunnerGroup { jobs, mut free, busy }) in groups {
        let waits: HashSet<&str> = jobs.iter().map(|(_, job)| &*job.id).collect();
        // The runners that sort last become surplus, so keep those that already have a worker first.
        free.sort_by_key(|at| (runners[*at].state == RunnerState::Leasing, !waits.contains(&*runners[*at].wanted.id)));
        surplus.extend(free.iter().skip(jobs.len()));

        let idle = free.iter().filter(|at| runners[**at].state == RunnerState::Idle).count();
        let rank = |index: usize| Rank { is_group_queued: index > idle, runners_before: busy + index };
        pending.extend(free.iter().enumerate().skip(idle).map(|(index, at)| (rank(index), *at)));

        let named: HashSet<&str> = free.iter().map(|at| &*runners[*at].wanted.id).filter(|id| !id.is_empty()).collect();
        let unnamed: Vec<_> = jobs.iter().filter(|(_, job)| !named.contains(&*job.id)).collect();
        // The existing free runners will take the first jobs in the queue.
        let covered = unnamed.len().saturating_sub(jobs.len().saturating_sub(free.len()));
        if !is_paused(name) {
            let turns = (free.len()..).zip(&unnamed[covered..]);
            missing.extend(turns.map(|(index, (position, job))| (rank(index), *position, *job)));
        }
    }

    missing.sort_by_key(|(rank, position, _)| (*rank, *position));
    let room = max.saturating_sub(runners.len()).min(MAX_PENDING_ACQUIRES.saturating_sub(pending.len()));

    // A surplus acquire is about to make room anyway. The next plan fills the places that become free.
    if !surplus.iter().any(|at| runners[*at].state == RunnerState::Leasing) {
        pending.sort_unstable();
        let unqueued = missing.iter().skip(room).map(|(rank, ..)| rank).filter(|rank| !rank.is_group_queued);
        let displaced = unqueued.zip(pending.iter().rev()).filter(|(rank, (other, _))| *rank < other);
        surplus.extend(displaced.map(|(_, (_, at))| *at));
    }
    missing.truncate(room);

    // Start runners in the server's order, so that they queue for workers in that order too.
    missing.sort_by_key(|(_, position, _)| *position);
    ScalingPlan { missing: missing.into_iter().map(|(.., job)| job).collect(), surplus }
}

/// Returns how many CI jobs to accept at a time for a pool, which is normally its number of workers in service. A pool
/// that adds hosts on demand gets more jobs than that, because it grows only when jobs wait in its queue.
pub(crate) fn capacity(pool: &remuda_wire::v1::Pool) -> usize {
    let workers = pool.workers.unwrap_or_default();
    let in_service = (workers.available + workers.ready + workers.busy + workers.cleaning) as usize;
    let can_grow = pool.spec.as_ref().and_then(|spec| spec.hosts).is_some_and(|hosts| hosts.max > 0);
    if can_grow { in_service + MAX_PENDING_ACQUIRES } else { in_service.max(1) }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn job(group: &str, id: usize) -> CiJob {
        CiJob { group: group.to_owned(), id: id.to_string(), ..CiJob::default() }
    }

    fn ids<'a>(plan: &ScalingPlan<'a>) -> Vec<&'a str> {
        plan.missing.iter().map(|job| &*job.id).collect()
    }

    #[test]
    fn a_pool_with_managed_hosts_takes_more_jobs_than_it_has_workers() {
        let mut pool = remuda_wire::v1::Pool::default();
        assert_eq!(capacity(&pool), 1);
        pool.workers.get_or_insert_default().busy = 2;
        assert_eq!(capacity(&pool), 2);
        pool.spec.get_or_insert_default().hosts.get_or_insert_default().max = 5;
        assert_eq!(capacity(&pool), 130);
    }

    #[test]
    fn shares_capacity_between_groups_and_skips_paused_ones() {
        let jobs: Vec<CiJob> = (0..500).map(|id| job(if id < 499 { "flood" } else { "small" }, id)).collect();
        let waiting: Vec<&CiJob> = jobs.iter().collect();
        assert_eq!(ids(&plan_scaling(&waiting, &[], 3, |_| false)), ["0", "1", "499"]);
        assert_eq!(ids(&plan_scaling(&waiting, &[], 3, |group| group == "flood")), ["499"]);
        assert_eq!(plan_scaling(&waiting, &[], usize::MAX, |_| false).missing.len(), MAX_PENDING_ACQUIRES);
    }

    #[test]
    fn blocked_acquires_make_room_for_other_groups_and_the_plan_settles() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        for _ in 0..200 {
            let jobs: Vec<CiJob> = (0..450).map(|id| job(["a", "b", "c"][id / 150], id)).collect();
            let busy = rng.random_range(0..5);
            let max = busy + [3, 4, 9, 1_000][rng.random_range(0..4)];
            let running = (0..busy).map(|_| &jobs[rng.random_range(0..450)]);
            let mut runners: Vec<_> =
                running.map(|wanted| RunnerSummary { wanted, state: RunnerState::Busy("") }).collect();

            let mut waiting = Vec::new();
            for group in jobs.chunks(150) {
                waiting.extend(&group[..rng.random_range(1..=150)]);
                for round in 0..3 {
                    let ScalingPlan { missing, mut surplus } = plan_scaling(&waiting, &runners, max, |_| false);
                    assert!(round < 2 || (missing.is_empty() && surplus.is_empty()));
                    surplus.sort_unstable();
                    for at in surplus.into_iter().rev() {
                        assert_eq!(runners.remove(at).state, RunnerState::Leasing);
                    }
                    runners.extend(missing.iter().map(|wanted| RunnerSummary { wanted, state: RunnerState::Leasing }));
                    assert!(runners.len() <= max.min(busy + MAX_PENDING_ACQUIRES));
                }
            }

            let queued: HashSet<_> = runners[busy..].iter().map(|runner| &runner.wanted.group).collect();
            assert_eq!(queued.len(), 3);
        }
    }

    #[test]
    fn drops_pending_acquires_before_started_runners() {
        let jobs = [job("a", 0), job("a", 1), job("a", 2)];
        let seen = |at: usize, state| RunnerSummary { wanted: &jobs[at], state };
        let runners = [seen(1, RunnerState::Leasing), seen(2, RunnerState::Leasing), seen(0, RunnerState::Idle)];
        assert_eq!(plan_scaling(&[&jobs[0], &jobs[2]], &runners, 9, |_| false).surplus, [0]);
        assert_eq!(plan_scaling(&[&jobs[2]], &runners, 9, |_| false).surplus, [1, 0]);
    }

    #[test]
    fn plan_gives_each_waiting_job_one_runner_in_its_group() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        for _ in 0..2_000 {
            let mut jobs: Vec<CiJob> = (0..12).map(|id| job(["a", "b", "c"][rng.random_range(0..3)], id)).collect();
            jobs.extend([CiJob::default(), CiJob::default()]);
            let waiting: Vec<&CiJob> = jobs.iter().filter(|_| rng.random()).collect();
            let mut runners = Vec::new();
            for wanted in &jobs {
                let states =
                    [RunnerState::Leasing, RunnerState::Idle, RunnerState::Busy(&wanted.id), RunnerState::Leaving];
                runners.extend(states.get(rng.random_range(0..9)).map(|state| RunnerSummary { wanted, state: *state }));
            }

            let ScalingPlan { missing, surplus } = plan_scaling(&waiting, &runners, usize::MAX, |_| false);
            assert!(surplus.iter().all(|at| matches!(runners[*at].state, RunnerState::Leasing | RunnerState::Idle)));
            surplus.iter().for_each(|at| runners[*at].state = RunnerState::Leaving);
            runners.extend(missing.iter().map(|wanted| RunnerSummary { wanted, state: RunnerState::Leasing }));

            for group in ["a", "b", "c", ""] {
                let runs = |job: &CiJob| {
                    !job.id.is_empty() && runners.iter().any(|one| one.state == RunnerState::Busy(&job.id))
                };
                let free =
                    runners.iter().filter(|runner| matches!(runner.state, RunnerState::Leasing | RunnerState::Idle));
                let jobs = waiting.iter().filter(|job| job.group == group && !runs(job));
                assert_eq!(free.filter(|runner| runner.wanted.group == group).count(), jobs.count());
            }
        }
    }
}
