//! Generates valid histories from an in-memory registry, for testing the checkers.
//!
//! Each call takes effect at one instant between its invocation and its response, and the log is written in that order.
//! The histories are therefore linearizable by construction.
//!
//! ```text
//!   time ──>   invoke ───────── effect (a log entry) ───────── response
//! ```
//!
//! # Invariants
//! * The same seed and shape give the same history.

mod registry;

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use remuda_tests::guarantees::history::{Answer, Call, Effect, Event, Op};

use crate::plan::seed::{RandomStream, Seed};
use registry::Registry;

/// The size and concurrency of a synthetic history.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shape {
    /// The number of workers in the pool.
    pub(crate) workers: usize,
    /// The number of concurrent clients.
    pub(crate) clients: usize,
    /// The number of calls, including those of the agents.
    pub(crate) calls: usize,
    /// The probability that a client presents an ended lease, in parts per thousand.
    pub(crate) stale: u32,
    /// The probability that a response is lost, in parts per thousand.
    pub(crate) lost: u32,
}

/// A generated history and its log.
#[derive(Debug)]
pub(crate) struct SyntheticHistory {
    /// The events of the committed log.
    pub(crate) events: Vec<Event>,
    /// The calls of the clients and agents.
    pub(crate) ops: Vec<Op>,
}

/// The next phase of a caller's current call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Invoke,
    Effect,
    Answer,
}

/// The state of a simulated client or agent.
#[derive(Debug, Default)]
struct Caller {
    /// The worker, job and epoch of the caller's recent leases, oldest first.
    leases: Vec<(String, String, u64)>,
    holds: bool,
    /// The index in `ops` of the caller's call in flight.
    open: usize,
    /// The caller's process number, which changes after each lost response.
    process: u64,
    /// A worker that the caller may have held before losing a response. Its lease is left to expire.
    left: Option<String>,
}

/// Generates a history from a seed.
pub(crate) fn make(seed: u64, shape: Shape) -> SyntheticHistory {
    let mut generator = Generator::new(seed, shape);
    while let Some(Reverse((now, caller, step))) = generator.due.pop() {
        match step {
            Step::Invoke => generator.invoke(now, caller),
            Step::Effect => generator.effect(now, caller),
            Step::Answer => generator.answer(now, caller),
        }
    }
    SyntheticHistory { events: generator.registry.events, ops: generator.ops }
}

struct Generator {
    shape: Shape,
    stream: RandomStream,
    registry: Registry,
    callers: Vec<Caller>,
    due: BinaryHeap<Reverse<(u64, usize, Step)>>,
    ops: Vec<Op>,
    processes: u64,
    jobs: u64,
}

impl Generator {
    fn new(seed: u64, shape: Shape) -> Self {
        // Use one agent for every three clients, so that cleaning keeps up.
        let agents = shape.clients.div_ceil(3);
        let callers = (0..shape.clients + agents).map(|n| Caller { process: n as u64, ..Caller::default() });
        let mut generator = Self {
            shape,
            stream: Seed(seed).stream("synthetic"),
            registry: Registry::new(shape.workers),
            callers: callers.collect(),
            due: BinaryHeap::new(),
            ops: Vec::with_capacity(shape.calls),
            processes: (shape.clients + agents) as u64,
            jobs: 0,
        };
        for caller in 0..generator.callers.len() {
            let at = generator.stream.between(1, 1_000);
            generator.due.push(Reverse((at, caller, Step::Invoke)));
        }
        generator
    }

    fn later(&mut self, now: u64, caller: usize, step: Step, most: u64) {
        let at = now + self.stream.between(1, most);
        self.due.push(Reverse((at, caller, step)));
    }

    fn invoke(&mut self, now: u64, caller: usize) {
        if self.ops.len() >= self.shape.calls {
            return;
        }
        if let Some(worker) = self.callers[caller].left.take() {
            self.registry.expire(&worker);
        }

        let call = if caller < self.shape.clients { Some(self.client_call(caller)) } else { self.agent_call() };
        let Some(call) = call else { return self.later(now, caller, Step::Invoke, 2_000) };

        let id = self.ops.len() as u64;
        self.callers[caller].open = self.ops.len();
        self.ops.push(Op {
            id,
            process: self.callers[caller].process.to_string(),
            invoked_at: now,
            returned_at: None,
            request_id: call_has_id(&call).then(|| format!("c/{id}")),
            attempt: 1,
            not_after: None,
            served_by: 1,
            call,
            answer: Answer::Unknown { reason: "NONE".into() },
        });

        self.later(now, caller, Step::Effect, 1_000);
    }

    fn client_call(&mut self, caller: usize) -> Call {
        let stale = self.stream.chance(self.shape.stale);
        let Caller { leases, holds, .. } = &self.callers[caller];
        let presented = if stale { leases.first() } else { leases.last() };
        match presented {
            Some((worker, job, epoch)) if *holds || stale => {
                let worker = worker.clone();
                let job = job.clone();
                let epoch = *epoch;
                match self.stream.below(10) {
                    0..=3 => Call::Return { worker, job, epoch, declared: false },
                    4..=7 => Call::Renew { worker, epoch },
                    _ => Call::Read { worker, stale: false },
                }
            }
            _ if self.stream.chance(150) => {
                Call::Read { worker: self.registry.name(self.stream.index(self.shape.workers)), stale: false }
            }
            _ => {
                self.jobs += 1;
                Call::Acquire { pool: "p".into(), job: format!("j{}", self.jobs), wait_ms: 0, any: true }
            }
        }
    }

    fn agent_call(&mut self) -> Option<Call> {
        let (worker, run) = self.registry.dirty(&mut self.stream)?;
        Some(Call::Report { worker, run, session: 1, clean: true, declared: false })
    }

    /// Applies a call to the registry, and schedules its response unless that is lost.
    fn effect(&mut self, now: u64, caller: usize) {
        let lost = self.stream.chance(self.shape.lost);
        let op = &mut self.ops[self.callers[caller].open];
        op.answer = self.registry.serve(&op.call);
        if lost {
            let granted = match op.success() {
                Some((_, Effect::Granted { worker, .. })) => Some(worker.clone()),
                _ => self.callers[caller].leases.last().map(|(worker, ..)| worker.clone()),
            };
            op.answer = Answer::Unknown { reason: "TIMEOUT".into() };
            self.processes += 1;
            self.callers[caller] = Caller { process: self.processes, left: granted, ..Caller::default() };
            self.later(now, caller, Step::Invoke, 1_000);
        } else {
            self.later(now, caller, Step::Answer, 1_000);
        }
    }

    fn answer(&mut self, now: u64, caller: usize) {
        let op = &mut self.ops[self.callers[caller].open];
        op.returned_at = Some(now);
        let leases = &mut self.callers[caller].leases;
        match (&op.call, &op.answer) {
            (Call::Acquire { job, .. }, Answer::Ok { effect: Effect::Granted { worker, epoch }, .. }) => {
                leases.push((worker.clone(), job.clone(), *epoch));
                if leases.len() > 4 {
                    leases.remove(0);
                }
                self.callers[caller].holds = true;
            }
            (Call::Return { epoch, .. }, _) if leases.last().is_some_and(|(_, _, last)| last == epoch) => {
                self.callers[caller].holds = false;
            }
            _ => {}
        }
        self.later(now, caller, Step::Invoke, 500);
    }
}

fn call_has_id(call: &Call) -> bool {
    matches!(call, Call::Acquire { .. } | Call::Return { .. })
}
