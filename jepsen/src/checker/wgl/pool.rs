//! Models a whole pool that changes only through calls, for cross-checking the two checkers on small histories.
//!
//! It is deliberately independent of [`crate::checker::model`], and does not support lease expiry, sessions or cordons.

use porcupine_rs::Model;
use remuda_tests::guarantees::history::Condition;

use crate::checker::interned_history::Reply;

/// The highest token that a synthetic history issues before its first call.
const NEWEST_INITIAL_TOKEN: u64 = 1_000_000;

/// The sequential specification of a pool whose workers all start free.
#[derive(Debug, Clone)]
pub(crate) struct Pool<const WORKERS: usize>;

/// The state of one worker in the pool model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct WorkerModel {
    phase: Phase,
    token: u64,
    /// The sequence number of the worker's last return among all returns, or zero if it has had none.
    used: u32,
    /// The epoch of the worker's last ended lease, and the cleaning run that followed.
    ended: (u64, u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    Free,
    Held,
    Dirty,
}

/// The state of the whole pool.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PoolState {
    newest: u64,
    ends: u32,
    workers: Vec<WorkerModel>,
}

impl PoolState {
    fn next(&self) -> Option<usize> {
        let free = self.workers.iter().enumerate().filter(|(_, worker)| worker.phase == Phase::Free);
        free.min_by_key(|(place, worker)| (worker.used, *place)).map(|(place, _)| place)
    }

    fn holds(&self, worker: u32, epoch: u64) -> bool {
        let worker = &self.workers[worker as usize];
        worker.phase == Phase::Held && worker.token == epoch
    }

    /// Returns the state after giving a worker a new token, or `None` if the token is not the highest so far.
    fn drawn(&self, worker: u32, token: u64, phase: Phase) -> Option<Self> {
        let mut after = self.clone();
        after.newest = token;
        after.workers[worker as usize].token = token;
        after.workers[worker as usize].phase = phase;
        (token > self.newest).then_some(after)
    }

    /// Returns the state after a response, or `None` if that response is impossible in this state.
    fn after(&self, reply: Reply) -> Option<Self> {
        match reply {
            Reply::Granted { worker, epoch, .. } => {
                let chosen = self.next().filter(|next| *next == worker as usize);
                chosen.and_then(|_| self.drawn(worker, epoch, Phase::Held))
            }
            Reply::Empty { .. } => self.next().is_none().then(|| self.clone()),
            Reply::Renewed { worker, epoch } => self.holds(worker, epoch).then(|| self.clone()),
            Reply::RenewRefused { worker, epoch, newer, .. } | Reply::ReturnRefused { worker, epoch, newer } => {
                let known = newer.is_none_or(|newer| newer <= self.workers[worker as usize].token);
                (known && !self.holds(worker, epoch)).then(|| self.clone())
            }
            Reply::Returned { worker, epoch, run } => {
                let mut after = self.drawn(worker, run, Phase::Dirty)?;
                after.ends += 1;
                let ends = after.ends;
                let worker_after = &mut after.workers[worker as usize];
                (worker_after.used, worker_after.ended) = (ends, (epoch, run));
                self.holds(worker, epoch).then_some(after)
            }
            Reply::Passed { worker, run } => {
                let mut after = self.clone();
                let one = &mut after.workers[worker as usize];
                let fits = one.phase == Phase::Dirty && one.token == run;
                one.phase = Phase::Free;
                fits.then_some(after)
            }
            Reply::Seen { worker, state, token, .. } => {
                let one = &self.workers[worker as usize];
                let phase = match state {
                    Condition::Available => Some(Phase::Free),
                    Condition::Busy => Some(Phase::Held),
                    Condition::Cleaning => Some(Phase::Dirty),
                    Condition::Ready | Condition::Maintenance | Condition::Lost | Condition::Retired => None,
                };
                (phase == Some(one.phase) && token == one.token).then(|| self.clone())
            }
            Reply::Denied { .. }
            | Reply::GrantUnknown { .. }
            | Reply::GrantEnded { .. }
            | Reply::ReturnAbsent { .. }
            | Reply::ReturnUnknown { .. }
            | Reply::Missing { .. }
            | Reply::Cordoned { .. }
            | Reply::Uncordoned { .. }
            | Reply::Placed
            | Reply::Unplaced => Some(self.clone()),
        }
    }
}

impl<const WORKERS: usize> Model for Pool<WORKERS> {
    type State = PoolState;
    type Op = Reply;
    type Metadata = ();

    fn init() -> PoolState {
        let one = |place: usize| WorkerModel { phase: Phase::Free, token: place as u64 + 1, used: 0, ended: (0, 0) };
        PoolState { newest: NEWEST_INITIAL_TOKEN, ends: 0, workers: (0..WORKERS).map(one).collect() }
    }

    fn step(state: &PoolState, reply: &Reply) -> (bool, PoolState) {
        state.after(*reply).map_or_else(|| (false, state.clone()), |after| (true, after))
    }
}
