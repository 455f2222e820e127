//! Exports one history per worker for Knossos, modeling the worker as a mutex.
//!
//! Unlike a mutex, a lease can expire, and its holder may never learn of the grant. Operations that only the log knows
//! about are therefore added under extra processes, spanning the [bounds](super::clock) of their commit time. A worker
//! with two simultaneous holders then yields a history that is invalid for a mutex.
//!
//! ```text
//!   {:process 3, :type :invoke, :f :acquire, :value nil, :time 17, :epoch 9}
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use remuda_tests::guarantees::history::{Answer, Call, Condition, Effect, Event, Op};

use super::clock::Clock;

/// One `acquire` or `release` of the mutex.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Step {
    invoked: u64,
    returned: u64,
    /// The client process, or `None` if only the log knows about the operation.
    process: Option<u64>,
    acquires: bool,
    epoch: u64,
}

/// Returns each worker's history as EDN, by worker name.
pub(super) fn export<'a>(ops: &'a [Op], events: &'a [Event], clock: &Clock) -> BTreeMap<&'a str, String> {
    let own = ops.iter().filter_map(|op| op.process.parse::<u64>().ok()).max().map_or(0, |most| most + 1);
    steps(ops, events, clock).into_iter().map(|(worker, steps)| (worker, written(&steps, own))).collect()
}

fn steps<'a>(ops: &'a [Op], events: &'a [Event], clock: &Clock) -> BTreeMap<&'a str, Vec<Step>> {
    let mut workers: BTreeMap<&str, Vec<Step>> = BTreeMap::new();
    let mut heard: BTreeSet<(&str, u64, bool)> = BTreeSet::new();
    for op in ops {
        let (worker, epoch, acquires) = match (&op.call, &op.answer) {
            (Call::Acquire { .. }, Answer::Ok { effect: Effect::Granted { worker, epoch }, .. }) => {
                (worker, *epoch, true)
            }
            (Call::Return { worker, epoch, .. }, Answer::Ok { .. }) => (worker, *epoch, false),
            _ => continue,
        };
        let Some(returned) = op.returned_at else { continue };

        // A retried return has two responses, but counts as one release.
        if heard.insert((worker, epoch, acquires)) || acquires {
            let process = Some(op.process.parse().unwrap_or(0));
            workers.entry(worker).or_default().push(Step {
                invoked: op.invoked_at,
                returned,
                process,
                acquires,
                epoch,
            });
        }
    }

    // Clients do not see every grant and release, such as an expiry, so take the others from the log.
    let leases = events.iter().filter(|event| event.moves() && event.epoch > 0);
    for event in leases {
        let acquires = event.to == Some(Condition::Busy);
        if (acquires || event.from == Some(Condition::Busy)) && heard.insert((&event.worker, event.epoch, acquires)) {
            let invoked = clock.after(event.revision);
            let returned = clock.by(event.revision);
            let step = Step { invoked, returned, process: None, acquires, epoch: event.epoch };
            workers.entry(&event.worker).or_default().push(step);
        }
    }
    workers
}

/// Formats the steps as EDN lines in time order, with invocations first at the same instant. Steps without a process
/// get numbers starting at `own`.
fn written(steps: &[Step], own: u64) -> String {
    let mut lines: Vec<(u64, bool, u64, &Step)> = Vec::with_capacity(steps.len() * 2);
    for (step, free) in steps.iter().zip(own..) {
        let process = step.process.unwrap_or(free);
        lines.push((step.invoked, false, process, step));
        lines.push((step.returned, true, process, step));
    }
    lines.sort_by_key(|(time, ends, process, _)| (*time, *ends, *process));
    let mut text = String::new();
    for (time, ends, process, step) in lines {
        let kind = if ends { "ok" } else { "invoke" };
        let f = if step.acquires { "acquire" } else { "release" };
        let _ = writeln!(
            text,
            "{{:process {process}, :type :{kind}, :f :{f}, :value nil, :time {time}, :epoch {}}}",
            step.epoch
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use porcupine_rs::Model;

    use super::*;
    use crate::checker::synthetic::{Shape, make};
    use crate::checker::wgl::operation;

    /// The same mutex model that Knossos uses.
    #[derive(Debug, Clone)]
    struct Mutex;

    impl Model for Mutex {
        type State = bool;
        type Op = bool;
        type Metadata = ();

        fn init() -> bool {
            false
        }

        fn step(locked: &bool, acquires: &bool) -> (bool, bool) {
            (locked != acquires, *acquires)
        }
    }

    fn is_linearizable(steps: &[Step]) -> bool {
        let history = steps.iter().map(|step| operation::<Mutex>(step.invoked, step.returned, step.acquires));
        porcupine_rs::check_operations(&history.collect::<Vec<_>>())
    }

    #[test]
    fn export_is_a_valid_mutex_history_unless_a_worker_has_two_holders() {
        let shape = Shape { workers: 3, clients: 4, calls: 600, stale: 50, lost: 20 };
        for seed in 0..20 {
            let mut made = make(seed, shape);
            let clock = Clock::of(&made.ops, u64::MAX);
            for (worker, steps) in steps(&made.ops, &made.events, &clock) {
                assert!(is_linearizable(&steps), "seed {seed}, {worker}");
                assert!(written(&steps, 1_000).contains(":type :invoke, :f :acquire"));
            }
            // Grant a second client the worker that the first one holds.
            let granted = |op: &&Op| matches!(op.answer, Answer::Ok { effect: Effect::Granted { .. }, .. });
            let mut second = made.ops.iter().find(granted).expect("the history contains a granted lease").clone();
            if let Answer::Ok { effect: Effect::Granted { epoch, .. }, .. } = &mut second.answer {
                *epoch += 1_000_000;
            }
            made.ops.push(second);
            let broken = steps(&made.ops, &made.events, &clock).into_values().any(|steps| !is_linearizable(&steps));
            assert!(broken, "seed {seed}");
        }
    }
}
