//! Computes how long each worker spent in each state during every step of a chart.
//!
//! A worker changes state several times a second, so each step is drawn as stacked shares rather than a single color.

use std::collections::BTreeMap;

use remuda_tests::guarantees::history::{Condition, Event};

use super::clock::Clock;
use super::text::order;

/// The worker states, in the order in which they are stacked from the bottom.
pub(super) const STATES: [Condition; 7] = [
    Condition::Busy,
    Condition::Cleaning,
    Condition::Ready,
    Condition::Available,
    Condition::Maintenance,
    Condition::Lost,
    Condition::Retired,
];

/// The states of one worker over time.
#[derive(Debug, Clone)]
pub(super) struct Timeline {
    /// The worker's name.
    pub(super) worker: String,
    /// The nanoseconds spent in each of [`STATES`], for each step.
    pub(super) steps: Vec<[u64; 7]>,
    /// The number of times that the worker was leased.
    pub(super) leases: u64,
    /// The worker's final state.
    pub(super) last: Option<Condition>,
    /// The nanoseconds spent out of service, in Maintenance, Lost or Retired.
    pub(super) away: u64,
}

/// Returns the timelines of all workers in name order, divided into `steps` steps of `length` nanoseconds.
pub(super) fn of(events: &[Event], clock: &Clock, length: u64, steps: usize) -> Vec<Timeline> {
    let mut lives: BTreeMap<&str, (Timeline, u64)> = BTreeMap::new();
    let end = length * steps as u64;
    for event in events.iter().filter(|event| event.moves()) {
        let now = clock.by(event.revision).min(end);
        let (life, since) = lives.entry(&event.worker).or_insert_with(|| (Timeline::new(&event.worker, steps), now));
        life.stay(*since, now, length);
        *since = now;
        life.leases += u64::from(event.to == Some(Condition::Busy) && event.from != event.to);
        life.last = event.to;
    }
    let finish = |(mut life, since): (Timeline, u64)| {
        life.stay(since, end, length);
        life
    };
    let mut lives: Vec<Timeline> = lives.into_values().map(finish).collect();
    lives.sort_by_cached_key(|life| order(&life.worker));
    lives
}

impl Timeline {
    fn new(worker: &str, steps: usize) -> Self {
        Self { worker: worker.to_owned(), steps: vec![[0; 7]; steps], leases: 0, last: None, away: 0 }
    }

    /// Attributes the interval from `from` to `until` to the worker's current state.
    fn stay(&mut self, from: u64, until: u64, length: u64) {
        let Some(place) = self.last.and_then(|state| STATES.iter().position(|known| *known == state)) else { return };
        if matches!(STATES[place], Condition::Maintenance | Condition::Lost | Condition::Retired) {
            self.away += until - from;
        }
        let mut at = from;
        while at < until {
            let step = at / length;
            let next = ((step + 1) * length).min(until);
            self.steps[usize::try_from(step).expect("a step's index fits in a usize")][place] += next - at;
            at = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use remuda_tests::guarantees::history::{Answer, Call, Effect, Op};

    use super::*;

    #[test]
    fn splits_state_durations_across_steps() {
        let heard = |(revision, returned): (u64, u64)| Op {
            id: revision,
            process: "1".into(),
            invoked_at: returned,
            returned_at: Some(returned),
            request_id: None,
            attempt: 1,
            not_after: None,
            served_by: 1,
            call: Call::Renew { worker: "p/w".into(), epoch: 1 },
            answer: Answer::Ok { revision, effect: Effect::Done },
        };
        let clock = Clock::of(&[(2, 20), (3, 130), (4, 150)].map(heard), 200);

        let moved = |revision, from, to| Event { revision, worker: "p/w".into(), from, to, ..Event::default() };
        let events = [
            moved(2, None, Some(Condition::Cleaning)),
            moved(3, Some(Condition::Available), Some(Condition::Busy)),
            moved(4, Some(Condition::Busy), Some(Condition::Lost)),
        ];

        let lives = of(&events, &clock, 100, 2);
        let life = &lives[0];
        assert_eq!((lives.len(), life.leases, life.last, life.away), (1, 1, Some(Condition::Lost), 50));
        assert_eq!(life.steps, [[0, 80, 0, 0, 0, 0, 0], [20, 30, 0, 0, 0, 50, 0]]);
    }
}
