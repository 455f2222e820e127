//! Simulates restoring a cluster from a state that is older than what its agents have seen.

use remuda_registry::worker::WorkerState;
use remuda_registry::{Frame, LogTime, NewCluster, ReplicaId, State, apply};

use super::*;

impl Chaos {
    /// Restores a new cluster from the current state, and returns its first token.
    pub(crate) fn restore(&mut self) -> Token {
        let before = self.newest_token();
        let since = Millis(self.rng.below(7_200_000));
        self.bench.renew(since);
        (self.sessions, self.waiters, self.marks) = (BTreeMap::new(), Vec::new(), Vec::new());
        let first = Token(self.bench.state.group().next_token);
        assert!(first > before, "a token could be issued twice");
        assert_eq!(self.bench.state.waiters().count(), 0);
        for worker in self.bench.workers().values() {
            let kind = worker.state.kind();
            assert!(worker.session.is_none(), "{} still has a session of the previous cluster", worker.id);
            let uncleaned = [StateKind::Cleaning, StateKind::Ready, StateKind::Available].contains(&kind);
            assert!(!uncleaned, "{} is {kind:?} and could be leased without cleaning", worker.id);
        }
        first
    }

    /// Reconnects the agents. Some report a different epoch than the state has, as if they had since cleaned a worker
    /// or leased it again.
    pub(crate) fn reconnect_agents(&mut self, first: Token) {
        for _ in 0..3 * AGENTS {
            let Command::OpenSession(mut open) = self.open() else { unreachable!("it opens a session") };
            for presence in &mut open.workers {
                presence.epoch = match self.rng.below(3) {
                    0 => None,
                    1 => presence.epoch.map(|epoch| Token(epoch.0 + 1)),
                    _ => presence.epoch,
                };
            }
            let named: BTreeMap<_, _> = open.workers.iter().map(|seen| (seen.worker.clone(), seen.epoch)).collect();
            let agent = open.agent.clone();
            if self.entry(vec![Request::unmarked(Command::OpenSession(open))]).results[0].is_err() {
                continue;
            }
            for worker in self.bench.workers().into_values().filter(|worker| worker.agent == agent) {
                let WorkerState::Busy(lease) = &worker.state else { continue };
                let known = named.get(&worker.id).copied().flatten() == Some(lease.epoch);
                assert!(known || lease.epoch >= first, "{} is leased, and its agent knows nothing of it", worker.id);
            }
        }
    }

    /// Returns the highest token of any worker.
    fn newest_token(&self) -> Token {
        self.bench.workers().values().map(|worker| worker.token).max().unwrap_or(Token(0))
    }
}

#[test]
fn counters_grow_whichever_backups_are_restored_in_whichever_order() {
    let counters = |state: &State| [state.group().next_token, state.revision().0, state.group().term];
    for seed in 0..10 {
        let mut chaos = Chaos::new(seed);
        let mut backups = vec![chaos.bench.state.clone()];
        let mut highest = counters(&backups[0]);
        let mut clock_ms = backups[0].group().wall_ms;

        for round in 0..30 {
            let chosen = usize::try_from(chaos.rng.below(backups.len() as u64)).unwrap();
            let mut state = backups[chosen].clone();
            clock_ms += 10 << chaos.rng.below(20);
            let has_estimate = chaos.rng.below(3) == 0;
            let new = NewCluster {
                replaces: Vec::new(),
                id: format!("restore-{round}").into(),
                replica: ReplicaId(1),
                revision: state.revision(),
                term: state.group().term,
                wall_ms: if has_estimate { state.group().wall_ms + Millis::hours(48).0 } else { clock_ms },
            };
            new.renew_at(&mut state, clock_ms).unwrap();
            let first = counters(&state);
            assert!(first.iter().zip(highest).all(|(new, old)| *new > old), "seed {seed}: {first:?} after {highest:?}");

            // The new cluster holds elections, issues tokens and saves backups.
            for _ in 0..3 {
                clock_ms += 10 << chaos.rng.below(20);
                let revision = Revision(state.revision().0 + 1);
                let term = state.group().term + 1;
                let stamp = LogTime(state.log_time().0 + 1);
                let requests = vec![Request::unmarked(chaos.open())];
                apply(&mut state, revision, term, &Frame { term, stamp, wall_ms: clock_ms, gap: false, requests });
                backups.push(state.clone());
            }
            highest = counters(&state);
        }
    }
}
