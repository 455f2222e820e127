//! Keeps checking the workers that are Available, and names the unhealthy ones in heartbeats.
//!
//! These checks are only a suspicion, and cost the replicas nothing while they pass. The registry takes a suspected
//! worker out of the pool and assigns it a run without steps, whose receipt decides. A probe therefore gets one attempt
//! here, and its delay and retries in that run.
//!
//! # Invariants
//!
//! * A result counts only while the worker has the assignment under which the check began.
//! * A probe's processes have ended before a job or a cleaning run starts on its worker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use remuda_wire::convert::health::meets_thresholds;
use remuda_wire::v1;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::Workers;
use crate::health::{self, Check};
use crate::host::{Host, WorkerPaths, oom};
use crate::processes::{Target, spawn_blocking_in_span};

/// How often the idle workers' hosts and file systems are measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);
/// How long measuring may take before the workers are suspected, because a file system may hang.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often an idle worker's probes run.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The number of workers that are probed at the same time.
const MAX_CONCURRENT_PROBES: usize = 32;
/// The fencing token under which probes run. It precedes every lease and cleaning run, so ending a probe's processes
/// touches none of theirs, such as a fresh root that was prepared for the next job.
const PROBE_TOKEN: u64 = 1;

/// The workers that the registry offers, with the checks of their pools.
#[derive(Default)]
pub(super) struct IdleWorkers {
    state: Mutex<State>,
    has_new_checks: Notify,
    /// Why workers would leave service if the cluster's upgrade were finished now, or `None` if none would.
    pub(super) upgrade_obstacle: watch::Sender<Option<String>>,
}

#[derive(Default)]
struct State {
    /// The checks by the pool's resource name.
    checks: BTreeMap<String, Arc<v1::IdleCheck>>,
    workers: BTreeMap<String, IdleWorker>,
    /// Whether the stream of assignments is up to date. Otherwise a worker may have been leased unnoticed.
    is_current: bool,
    /// Whether the stream has ever been up to date. Until then, nobody knows when the workers were last probed.
    has_been_current: bool,
}

struct IdleWorker {
    token: u64,
    /// A token that is cancelled when the worker gets another assignment.
    ended: CancellationToken,
    /// The time of the next probe, or `None` while one is running.
    probe_at: Option<Instant>,
    is_unhealthy: bool,
}

/// One worker's turn to be checked.
#[derive(Clone)]
struct Turn {
    paths: WorkerPaths,
    check: Arc<v1::IdleCheck>,
    ended: CancellationToken,
    is_probe_due: bool,
}

impl IdleWorkers {
    /// Follows a message of the stream of assignments, and cancels the checks of workers that are no longer idle.
    pub(super) fn observe(&self, message: &v1::WatchAssignmentsResponse) {
        let mut state = self.state.lock();
        let first_probe_delay = if state.has_been_current { PROBE_INTERVAL } else { Duration::ZERO };
        state.is_current = !message.more;
        state.has_been_current |= !message.more;
        state.checks.extend(message.idle_checks.iter().map(|check| (check.pool.clone(), Arc::new(check.clone()))));
        if !message.idle_checks.is_empty() {
            self.has_new_checks.notify_one();
        }

        for assignment in &message.assignments {
            let token = (assignment.state() == v1::worker::State::Available).then_some(assignment.token);
            if state.workers.get(&assignment.worker).map(|idle| idle.token) == token {
                continue;
            }
            if let Some(former) = state.workers.remove(&assignment.worker) {
                former.ended.cancel();
            }
            if let Some(token) = token {
                let probe_at = Some(Instant::now() + first_probe_delay);
                let idle = IdleWorker { token, ended: CancellationToken::new(), probe_at, is_unhealthy: false };
                state.workers.insert(assignment.worker.clone(), idle);
            }
        }
    }

    /// Starts no further check until the stream of assignments is up to date again.
    pub(super) fn pause(&self) {
        self.state.lock().is_current = false;
    }

    /// Returns the workers that have failed a check, each with the token of its assignment.
    pub(super) fn unhealthy(&self) -> impl Iterator<Item = (String, u64)> {
        let state = self.state.lock();
        let unhealthy = state.workers.iter().filter(|(_, idle)| idle.is_unhealthy);
        unhealthy.map(|(name, idle)| (name.clone(), idle.token)).collect::<Vec<_>>().into_iter()
    }

    /// Returns the workers to check now. The caller must run the probes that are due.
    fn take_turns(&self, host: &Arc<Host>) -> Vec<Turn> {
        let State { checks, workers, is_current, .. } = &mut *self.state.lock();
        let healthy = workers.iter_mut().filter(|(_, idle)| *is_current && !idle.is_unhealthy);
        let turn = |(name, idle): (&String, &mut IdleWorker)| {
            let check = Arc::clone(checks.get(name.rsplit_once("/workers/")?.0)?);
            let paths = host.paths_for_worker(name.as_str().into()).ok()?;
            let is_probe_due = !check.probes.is_empty() && idle.probe_at.take_if(|at| *at <= Instant::now()).is_some();
            Some(Turn { paths, check, ended: idle.ended.clone(), is_probe_due })
        };
        healthy.filter_map(turn).collect()
    }

    /// Applies `change` to the worker, unless it has got another assignment since its turn began.
    fn update(&self, turn: &Turn, change: impl FnOnce(&mut IdleWorker)) {
        if let Some(idle) =
            self.state.lock().workers.get_mut(turn.paths.worker()).filter(|_| !turn.ended.is_cancelled())
        {
            change(idle);
        }
    }
}

/// Checks the idle workers until the agent stops.
pub(crate) async fn keep_checking(workers: Arc<Workers>, host: Arc<Host>) {
    let context = workers.context();
    let probe_slots = Arc::new(Semaphore::new(MAX_CONCURRENT_PROBES));
    let check_forever = async {
        loop {
            tokio::time::sleep(MEASURE_INTERVAL).await;
            let mut turns = workers.idle.take_turns(&host);
            for turn in turns.iter().filter(|turn| turn.is_probe_due) {
                context.tasks.spawn(probe(Arc::clone(&workers), turn.clone(), Arc::clone(&probe_slots)));
            }

            turns.retain(|turn| turn.check.thresholds.is_some());
            if turns.is_empty() {
                continue;
            }
            let measured = turns.clone();
            let measuring = spawn_blocking_in_span(move || find_missed_thresholds(measured));
            let missed = tokio::time::timeout(MEASURE_TIMEOUT, measuring).await.ok().and_then(Result::ok);
            missed.unwrap_or(turns).iter().for_each(|turn| suspect(&workers, turn));
        }
    };
    context.stop.run_until_cancelled(futures_util::future::join(check_forever, check_isolation(&workers, &host))).await;
}

/// Keeps the workers' networks ready, and suspects the idle workers whose next jobs could not be isolated.
async fn check_isolation(workers: &Arc<Workers>, host: &Arc<Host>) {
    loop {
        let _ = tokio::time::timeout(MEASURE_INTERVAL, workers.idle.has_new_checks.notified()).await;
        let (workers, host) = (Arc::clone(workers), Arc::clone(host));
        let check_all = move || {
            let mut obstacle = None;
            for handle in workers.handles().filter(|handle| handle.status().borrow().facts.retired.is_none()) {
                let pool = handle.name.rsplit_once("/workers/").unwrap_or_default().0;
                let (check, ended) = {
                    let state = workers.idle.state.lock();
                    (state.checks.get(pool).cloned(), state.workers.get(&handle.name).map(|idle| idle.ended.clone()))
                };
                let (Some(check), Ok(paths)) = (check, host.paths_for_worker(handle.name.as_str().into())) else {
                    continue;
                };
                match (&check.isolation, ended) {
                    (Some(wanted), _) if !wanted.enforced => {
                        obstacle = obstacle.or_else(|| paths.isolation_problem(wanted))
                    }
                    (Some(wanted), Some(ended)) if paths.isolation_problem(wanted).is_some() => {
                        suspect(&workers, &Turn { paths, check, ended, is_probe_due: false });
                    }
                    _ => {}
                }
            }
            workers.idle.upgrade_obstacle.send_if_modified(|known| std::mem::replace(known, obstacle) != *known);
        };
        let _ = spawn_blocking_in_span(check_all).await;
    }
}

/// Returns the workers that miss a threshold or cannot be measured.
fn find_missed_thresholds(mut turns: Vec<Turn>) -> Vec<Turn> {
    let mut measurer = health::Measurer::default();
    turns.retain(|Turn { paths, check, .. }| {
        let Some(thresholds) = &check.thresholds else { return false };
        let Ok(mut measures) = measurer.measure_worker(paths, &check.folders) else { return true };
        if thresholds.oom_kills_host.or(thresholds.oom_kills_worker).is_some() {
            let kills = oom::kills(paths).unwrap_or_default();
            (measures.oom_kills_host, measures.oom_kills_worker) = (kills.host, kills.worker);
        }
        !meets_thresholds(thresholds, &paths.host().distance().measured(measures))
            || health::check_folders(paths, &check.folders).is_some()
    });
    turns
}

/// Tries each of a worker's probes once.
async fn probe(workers: Arc<Workers>, turn: Turn, slots: Arc<Semaphore>) {
    let Some(handle) = workers.handle(turn.paths.worker()) else { return };
    let cancel = workers.context().stop.child_token();
    let once = |probe: &v1::Probe| v1::Probe {
        initial_delay: None,
        success_threshold: 1,
        failure_threshold: 1,
        ..probe.clone()
    };
    let probes: Vec<_> = turn.check.probes.iter().map(once).collect();
    let target = Target { roots: turn.paths.clone(), run: PROBE_TOKEN, job: String::new(), epoch: 0 };

    let run_probes = async {
        let waiting = async { (slots.acquire().await, handle.gate().await) };
        let Some(_guards) = cancel.run_until_cancelled(waiting).await else { return true };
        Check::passes_probes(&probes, &target, &cancel).await
    };
    tokio::pin!(run_probes);
    let has_passed = tokio::select! {
        biased;
        () = turn.ended.cancelled() => {
            cancel.cancel();
            run_probes.await
        }
        has_passed = &mut run_probes => has_passed,
    };

    workers.idle.update(&turn, |idle| idle.probe_at = Some(Instant::now() + PROBE_INTERVAL));
    if !has_passed && !cancel.is_cancelled() {
        suspect(&workers, &turn);
    }
}

/// Asks the registry to take a worker out of the pool and check it.
fn suspect(workers: &Workers, turn: &Turn) {
    workers.idle.update(turn, |idle| {
        tracing::info!(worker = turn.paths.worker(), "an idle worker has failed a health check");
        idle.is_unhealthy = true;
        workers.context().link.heartbeat_wanted.notify_one();
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(state: v1::worker::State, token: u64) -> v1::WatchAssignmentsResponse {
        let assignment = v1::Assignment { worker: "w".into(), state: state.into(), token, ..Default::default() };
        v1::WatchAssignmentsResponse { assignments: vec![assignment], ..Default::default() }
    }

    #[test]
    fn a_worker_is_probed_at_once_only_if_it_was_idle_when_the_agent_started() {
        let idle = IdleWorkers::default();
        let is_due = || idle.state.lock().workers["w"].probe_at.is_some_and(|at| at <= Instant::now());
        idle.observe(&message(v1::worker::State::Available, 5));
        assert!(is_due());

        idle.observe(&message(v1::worker::State::Available, 7));
        assert!(!is_due());
    }

    #[test]
    fn another_assignment_cancels_the_check_and_discards_its_result() {
        for next in [message(v1::worker::State::Busy, 6), message(v1::worker::State::Available, 7)] {
            let idle = IdleWorkers::default();
            idle.observe(&message(v1::worker::State::Available, 5));
            idle.state.lock().workers.get_mut("w").unwrap().is_unhealthy = true;
            let ended = idle.state.lock().workers["w"].ended.clone();

            idle.observe(&message(v1::worker::State::Available, 5));
            assert_eq!((ended.is_cancelled(), idle.unhealthy().count()), (false, 1));
            idle.observe(&next);
            assert_eq!((ended.is_cancelled(), idle.unhealthy().count()), (true, 0));
        }
    }
}
