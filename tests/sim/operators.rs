//! Simulated operators. They cordon, drain, hold, retire and resume workers, and they create, update and delete pools.
//! Their actions are random rather than sensible.

use remuda_registry::command::Operation;
use remuda_registry::worker::TargetState;
use remuda_registry::{Command, Millis, PoolId, Request, WorkerId};
use remuda_tests::guarantees::history::Call;

use crate::client::{JOB_KEYS, worker};
use crate::cluster::{ClusterCall, POOLS, PROBE, TRANSIENT_POOL};
use crate::guests::GUESTS;
use crate::pool_settings::draw_for_simulation;
use crate::record::Sent;
use crate::recovery::removed_by;
use crate::world::{AGENTS, Message, Origin, Phase, Timer, WORKERS_PER_AGENT, World};

/// The indexes of the workers that may be retired. There are only a few, because retirement is permanent and clients
/// need workers.
const RETIRABLE_WORKERS: [usize; 2] = [0, 2];

/// Returns `true` if this worker may be retired permanently during the simulation.
pub(crate) fn may_be_retired(id: &WorkerId) -> bool {
    RETIRABLE_WORKERS.iter().any(|number| worker(*number) == *id)
}

impl World {
    /// Performs random operator actions during the safety phase. Afterwards, only restores the workers that need an
    /// operator.
    pub(crate) fn operate(&mut self) {
        match self.phase {
            Phase::Safety => {
                let number = self.rng.index(AGENTS * WORKERS_PER_AGENT);
                if self.rng.chance(150) {
                    self.change_random_pool();
                }
                if self.rng.chance(40) {
                    let worker = worker(RETIRABLE_WORKERS[self.rng.index(RETIRABLE_WORKERS.len())]);
                    let operation = self.random_retirement();
                    self.send_operation(worker, operation);
                }
                if self.rng.chance(100) {
                    let guest = self.rng.index(GUESTS);
                    self.remove_guest(guest);
                }
                if self.rng.chance(400) {
                    let pool = self.rng.index(POOLS.len());
                    let key = self.rng.index(JOB_KEYS.len());
                    self.unblock_job_key(POOLS[pool], JOB_KEYS[key]);
                }
                if self.rng.chance(300) {
                    let pool = self.rng.index(POOLS.len());
                    self.resume_probe(POOLS[pool]);
                }
                let operation = self.random_operation();
                self.send_operation(worker(number), operation);
                let next = 500 + self.rng.below(2_500);
                self.after(self.disruption_pause(next), Timer::Operate);
            }
            Phase::Liveness => {
                for number in 0..AGENTS * WORKERS_PER_AGENT {
                    // All other workers must come back without help, which is what `recovers` checks.
                    let needs_operator = self.cluster.newest().worker(&worker(number)).and_then(removed_by).is_some();
                    if needs_operator {
                        self.send_operation(worker(number), Operation::Uncordon);
                        self.send_operation(worker(number), Operation::Resume);
                    }
                }
                for (pool, key) in POOLS.into_iter().flat_map(|pool| JOB_KEYS.map(|key| (pool, key))) {
                    self.unblock_job_key(pool, key);
                }
                for pool in POOLS {
                    self.resume_probe(pool);
                }
                self.remove_guest(0);
                self.after(10_000, Timer::Operate);
            }
            Phase::Quiet => {}
        }
    }

    fn random_operation(&mut self) -> Operation {
        let now = self.rng.chance(400);
        match self.rng.below(22) {
            0..=2 => Operation::Cordon,
            3..=9 => Operation::Uncordon,
            10 => Operation::Drain { within: Millis(self.rng.below(4_000)), then: TargetState::Ready },
            11 => Operation::Drain { within: Millis(0), then: TargetState::Maintenance },
            12 => Operation::Maintain { now },
            13 => Operation::Hold { now },
            14 => Operation::Release,
            _ => Operation::Resume,
        }
    }

    /// Returns a random operation that retires a worker permanently.
    fn random_retirement(&mut self) -> Operation {
        let now = self.rng.chance(400);
        if self.rng.chance(500) {
            Operation::Retire { now }
        } else {
            Operation::Drain { within: Millis(self.rng.below(4_000)), then: TargetState::Retired }
        }
    }

    /// Creates or deletes the pool without workers, in which acquires have to wait, or changes the settings of the
    /// first pool.
    fn change_random_pool(&mut self) {
        let actor = "operator".into();
        let command = match self.rng.below(3) {
            0 => Command::CreatePool {
                pool: PoolId::from(TRANSIENT_POOL),
                spec: Box::new(draw_for_simulation(&mut self.rng)),
                actor,
            },
            1 => Command::DeletePool { pool: PoolId::from(TRANSIENT_POOL), etag: None, actor },
            _ => {
                let mut spec = Box::new(draw_for_simulation(&mut self.rng));
                spec.placement.sharing = self.sharing();
                spec.idle_check = self.rng.chance(500).then(|| Millis::secs(5));
                spec.ready_max_age = Millis::secs(2 + self.rng.below(20));
                Command::UpdatePool { pool: PoolId::from(POOLS[0]), spec, etag: None, actor }
            }
        };
        let call = Call::Operate { worker: String::new(), verb: command.name().into() };
        self.send_command(call, command);
    }

    /// Unblocks a job key, regardless of what its jobs did.
    fn unblock_job_key(&mut self, pool: &str, key: &str) {
        let call = Call::Operate { worker: String::new(), verb: "UnfenceJobKey".into() };
        let pool = PoolId::from(pool);
        let key = key.into();
        self.send_command(
            call,
            Command::UnfenceJobKey { pool, key, actor: "operator".into(), reason: "because".into() },
        );
    }

    /// Resumes a pool's probe, regardless of why it was suspended.
    fn resume_probe(&mut self, pool: &str) {
        let call = Call::Operate { worker: String::new(), verb: "ResumeProbe".into() };
        let pool = PoolId::from(pool);
        let probe = PROBE.into();
        let actor = "operator".into();
        let reason = "because".into();
        self.send_command(call, Command::ResumeProbe { pool, probe, actor, reason });
    }

    fn send_operation(&mut self, worker: WorkerId, operation: Operation) {
        let verb = format!("{operation:?}");
        let call = Call::Operate { worker: worker.to_string(), verb };
        let actor = "operator".into();
        let reason = "because".into();
        self.send_command(call, Command::Operate { worker, operation, actor, reason, etag: None });
    }

    fn send_command(&mut self, call: Call, command: Command) {
        let op = self.record.sent(self.now, Sent { process: "operator".into(), call, request: None, attempt: 1 });
        let request = Request::unmarked(command);
        self.send(Message::ClusterCall(ClusterCall::Write { from: Origin::Operator, op, request }));
    }
}
