//! Simulated guests, which exercise `access_ends`. Each guest calls under its own account, and keeps calling after an
//! operator has removed that account.
//!
//! This module also simulates the server's authorization: a read is checked against the state that serves it, and a
//! write is checked by the leader. No other caller in the simulation needs an account.

use remuda_registry::account::{Role, Scope};
use remuda_registry::command::{NewAccount, Operation};
use remuda_registry::{AccountId, Command, Request, SecretHash};
use remuda_tests::guarantees::history::{Answer, Call, Removal};

use crate::client::worker;
use crate::cluster::{ClusterCall, REPLICAS};
use crate::record::Sent;
use crate::rules::InjectedBug;
use crate::world::{AGENTS, Message, Origin, Phase, Timer, WORKERS_PER_AGENT, World};

/// The number of guests.
pub(crate) const GUESTS: usize = 4;

/// The hash of the access token that all guests use.
const SECRET: SecretHash = SecretHash([7; 32]);

fn account(guest: usize) -> AccountId {
    AccountId::from(format!("guest-{guest}"))
}

/// Returns the commands that create the guests' accounts.
pub(crate) fn accounts() -> impl Iterator<Item = Command> {
    (0..GUESTS).map(|guest| {
        Command::CreateAccount(Box::new(NewAccount {
            account: account(guest),
            secret: SECRET,
            role: Role::Operator,
            pools: Scope::all(),
            lifetime: None,
            uses: None,
            join: None,
            actor: "sim".into(),
        }))
    })
}

impl World {
    /// Makes a guest either read or uncordon a random worker, and schedules its next call.
    pub(crate) fn guest_call(&mut self, guest: usize) {
        let next = 1_000 + self.rng.below(4_000);
        self.after(next, Timer::Guest { guest });
        if self.phase == Phase::Quiet {
            return;
        }
        let process = account(guest).to_string();
        let worker = worker(self.rng.index(AGENTS * WORKERS_PER_AGENT));
        let is_read = self.rng.chance(500);
        let call = match is_read {
            true => Call::Read { worker: worker.to_string(), stale: false },
            false => Call::Operate { worker: worker.to_string(), verb: "Uncordon".into() },
        };
        let op = self.record.sent(self.now, Sent { process, call, request: None, attempt: 1 });
        let from = Origin::Guest;
        if is_read {
            let replica = self.rng.index(REPLICAS);
            self.send(Message::ClusterCall(ClusterCall::Read { from, op, worker, replica }));
        } else {
            let actor = "guest".into();
            let reason = "because".into();
            let command = Command::Operate { worker, operation: Operation::Uncordon, actor, reason, etag: None };
            self.send(Message::ClusterCall(ClusterCall::Write { from, op, request: Request::unmarked(command) }));
        }
    }

    /// Sends an operator's request to remove a guest's account.
    pub(crate) fn remove_guest(&mut self, guest: usize) {
        let name = account(guest).to_string();
        let now = self.now;
        let removals = &mut self.record.history.removals;
        if removals.iter().all(|removal| removal.account != name) {
            removals.push(Removal { account: name, asked_at: now, answered_at: u64::MAX, revision: u64::MAX });
        }
        let call = Call::Operate { worker: String::new(), verb: "RemoveAccount".into() };
        let op = self.record.sent(self.now, Sent { process: "operator".into(), call, request: None, attempt: 1 });
        let request = Request::unmarked(Command::RemoveAccount { account: account(guest) });
        self.send(Message::ClusterCall(ClusterCall::Write { from: Origin::Remover { guest }, op, request }));
    }

    /// Records that the removal of a guest's account has been acknowledged.
    pub(crate) fn on_guest_removed(&mut self, guest: usize, answer: &Answer) {
        let Answer::Ok { revision, .. } = answer else { return };
        let name = account(guest).to_string();
        let now = self.now;
        let asked = self.record.history.removals.iter_mut().find(|removal| removal.account == name);
        let removal = asked.expect("the removal was requested");
        (removal.answered_at, removal.revision) = (now, *revision);
    }

    /// Returns `true` if the leader authorizes the caller's write. With the `BelieveFollower` bug, the replica that
    /// lags the most decides instead.
    pub(crate) fn authorizes_write(&mut self, from: Origin, op: usize, leader: usize) -> bool {
        let last = || (0..REPLICAS).min_by_key(|replica| self.cluster.replicas[*replica].applied);
        let called = last().filter(|_| self.injected_bug == Some(InjectedBug::BelieveFollower));
        self.authorizes(from, op, called.unwrap_or(leader))
    }

    /// Returns `true` if the caller needs no account, or has a valid one in the state of `replica`.
    pub(crate) fn authorizes(&mut self, from: Origin, op: usize, replica: usize) -> bool {
        let state = &self.cluster.replicas[replica].state;
        let account = AccountId::from(self.record.history.ops[op].process.as_str());
        let known = from != Origin::Guest || state.role_of(&account, &SECRET, state.log_time()).is_some();
        self.faults.guests_refused += u64::from(!known);
        known
    }
}

/// Returns the refusal for a caller whose account is unknown.
pub(crate) fn token_unknown() -> Answer {
    Answer::Refused { revision: None, reason: "TOKEN_UNKNOWN".into(), superseded_by: None }
}
