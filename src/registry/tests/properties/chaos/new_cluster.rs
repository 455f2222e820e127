//! Simulates restoring a cluster from a state that is older than what its agents have seen.

use remuda_registry::worker::WorkerState;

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
