//! Who calls, and what it may do.
//!
//! ```text
//!   metadata ──token──> account ──table──> may its role make the call? ──> the call's own code
//!                                                                            │ reads:    `check` ┐ may it for this
//!                                                                            └ proposes: `admit` ┘ pool?
//! ```
//! The caller goes with the task that serves its call. All that reads and proposes for calls asks for it, so no call can forget
//! to, and a task without a caller may do nothing.
//!
//! Invariants
//! * An account is looked up in the replicated state at each step, and never remembered. So once the removal of an account was
//!   answered, no call that begins afterwards reads anything newer by it: a read is judged after the quorum has confirmed how
//!   new it is, and so is a renewal. What else it writes is judged by the leader as well (`Node::vouch`).
//! * A call is judged before anything is looked for: a refusal does not show whether that exists.
//!
//! Never here: tokens in a log or an error.

mod audit;
mod caller;
mod newcomers;
mod table;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use http::HeaderValue;
use parking_lot::Mutex;
use remuda_registry::AccountId;
use remuda_registry::account::Role;
use remuda_wire::reasons;
use remuda_wire::token::AccessToken;
use tokio::sync::Semaphore;
use tonic::Code;

use crate::failure::Failure;
use crate::raft::Node;
use crate::raft::propose::Proposer;
use audit::{Record, Refusals};
use caller::Who;
pub use caller::{About, Caller, caller, check, check_agent, check_holder, check_team, pool_of, serving, serving_now};
pub use newcomers::{Newcomer, Newcomers};
use table::Rule;

/// Bounds of what accounts, and callers without one, may take up.
mod limits {
    use std::time::Duration;

    /// Calls under way of one account at this replica: all that a client library opens, twice.
    pub(super) const CALLS: usize = 16_384;
    /// Commands of one account that this replica has handed to the leader. All replicas together leave room in its queue.
    pub(super) const COMMANDS: usize = 8_192;
    /// Acquires of one account that wait here. All replicas together leave half of a pool's queue to others.
    pub(super) const WAITS: usize = 16_384;
    /// Callers that are not known here, and wait until this replica has asked the leader what is new.
    pub(super) const STRANGERS: usize = 64;
    /// For how long they do.
    pub(super) const PATIENCE: Duration = Duration::from_secs(5);
}

/// Where a call comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The client port.
    Port(SocketAddr),
    /// The admin port.
    Pages,
    /// The replica's own socket: a user of this machine who owns the replica's data anyway.
    Socket {
        /// The user's number.
        uid: u32,
    },
}

/// A call that may not be made.
pub struct Refused {
    /// Why.
    pub failure: Failure,
    /// Who makes it, where that was found out.
    pub caller: Option<Arc<Caller>>,
}

/// The accounts of a replica's callers.
pub struct Access {
    required: bool,
    strangers: Semaphore,
    calls: Arc<Shares>,
    commands: Arc<Shares>,
    waits: Arc<Shares>,
    refusals: Refusals,
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Port(address) => address.fmt(f),
            Self::Pages => f.write_str("the admin port"),
            Self::Socket { .. } => f.write_str("the local socket"),
        }
    }
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Self {
        Self { failure, caller: None }
    }
}

impl Access {
    /// Access to a replica; `required`: only by accounts.
    pub fn new(required: bool) -> Arc<Self> {
        Arc::new(Self {
            required,
            strangers: Semaphore::new(limits::STRANGERS),
            calls: Shares::new(limits::CALLS),
            commands: Shares::new(limits::COMMANDS),
            waits: Shares::new(limits::WAITS),
            refusals: Refusals::default(),
        })
    }

    /// Whether only accounts have access.
    pub fn is_required(&self) -> bool {
        self.required
    }

    /// Finds out who makes a call, and whether it may, before its message is read.
    ///
    /// # Errors
    /// TOKEN_NEEDED, TOKEN_UNKNOWN, TOKEN_EXPIRED, AGENT_NOT_ENROLLED, ROLE_MISSING, TOO_MANY_CALLS, NO_LEADER.
    pub async fn identify(
        &self,
        node: &Node,
        (method, presented): (&str, Option<HeaderValue>),
        origin: Origin,
        deadline: Instant,
    ) -> Result<Arc<Caller>, Refused> {
        let rule = table::rule(method);
        let who = match origin {
            Origin::Socket { uid } => Who::Trusted(Some(format!("local/{uid}"))),
            Origin::Port(_) | Origin::Pages => self.who(node, presented, deadline).await?,
        };
        // Who may do everything hears from the services that there is no such call.
        let unknown = || Failure::new(reasons::UNKNOWN_METHOD, reasons::UNKNOWN_METHOD.meaning);
        let rule = rule.or(matches!(who, Who::Trusted(_)).then_some(Rule::Anybody)).ok_or_else(unknown)?;
        let is_holder = matches!(who, Who::Stranger) && rule == Rule::Holder;
        if is_holder {
            // The lease may be newer than this replica's state.
            self.catch_up(node, deadline).await?;
        }
        let share = match &who {
            Who::Account(proposer) => Some(taken(self.calls.take(&proposer.account, 1))?),
            Who::Trusted(_) | Who::Stranger => None,
        };
        let caller = Arc::new(Caller::new(who, rule, share));
        if !is_holder && let Err(failure) = caller.ask(node, About::None) {
            return Err(Refused { failure, caller: Some(caller) });
        }
        Ok(caller)
    }

    async fn who(&self, node: &Node, presented: Option<HeaderValue>, deadline: Instant) -> Result<Who, Failure> {
        let nobody = if self.required { Who::Stranger } else { Who::Trusted(None) };
        let token = presented.map(|value| AccessToken::from_header(value.as_bytes())).transpose();
        let token = token.map_err(|malformed| Failure::new(reasons::TOKEN_UNKNOWN, malformed.to_string()))?;
        let Some(token) = token.flatten() else { return Ok(nobody) };
        let (account, secret) = (token.account().clone(), token.hash());
        let is_known = || node.read(|state| state.role_of(&account, &secret, state.log_time()).is_some());
        if account.agent().is_some() && !self.required {
            // Agents present their keys everywhere, and join only where they must.
            return Ok(if is_known() { Who::Trusted(Some(account.to_string())) } else { nobody });
        }
        if !is_known() {
            // The account may be newer than this replica's state.
            self.catch_up(node, deadline).await?;
            if !is_known() {
                return Err(unknown(&account));
            }
        }
        Ok(Who::Account(Proposer { account, secret }))
    }

    /// Has this replica learn what was written before the call. One question to the leader serves all that wait.
    async fn catch_up(&self, node: &Node, deadline: Instant) -> Result<(), Failure> {
        let waits = self.strangers.try_acquire();
        let _waits = waits.map_err(|_| Failure::new(reasons::TOO_MANY_CALLS, "too many callers are not known here"))?;
        node.read_index(deadline.min(Instant::now() + limits::PATIENCE)).await?;
        Ok(())
    }

    /// Takes room for commands of the present caller.
    ///
    /// # Errors
    /// TOO_MANY_CALLS.
    pub fn take_commands(&self, count: usize) -> Result<Option<Share>, Failure> {
        self.take(&self.commands, count)
    }

    /// Takes room for an acquire of the present caller that waits.
    ///
    /// # Errors
    /// TOO_MANY_CALLS.
    pub fn take_wait(&self) -> Result<Option<Share>, Failure> {
        self.take(&self.waits, 1)
    }

    fn take(&self, of: &Arc<Shares>, count: usize) -> Result<Option<Share>, Failure> {
        let caller = caller();
        let account = caller.account().map(|proposer| &proposer.account);
        account.map(|account| taken(of.take(account, count))).transpose()
    }

    /// Writes a call into the log where it is of those that are written there.
    pub fn record(&self, caller: Option<&Caller>, method: &str, origin: Origin, code: Code) {
        let is_refused = matches!(code, Code::Unauthenticated | Code::PermissionDenied);
        let notable = |caller: &Caller| {
            caller.rule == Rule::Team || matches!(caller.rule.needs(), Role::Operator | Role::Admin | Role::Join)
        };
        if is_refused || caller.is_some_and(|caller| caller.has_name() && notable(caller)) {
            let (actor, from) = (caller.map_or_else(|| "nobody".to_owned(), Caller::name), origin.to_string());
            let about = caller.and_then(|caller| caller.about.get()).map_or("", String::as_str);
            self.refusals.record(&Record { actor: &actor, from: &from, method, about, code });
        }
    }
}

/// A quota for each account, so that one leaves room at this replica for others.
struct Shares {
    /// The most that one account may have.
    most: usize,
    taken: Mutex<HashMap<AccountId, usize>>,
}

/// A part of it, until it is dropped.
pub struct Share {
    of: Arc<Shares>,
    account: AccountId,
    count: usize,
}

impl Shares {
    /// Nothing is taken.
    fn new(most: usize) -> Arc<Self> {
        Arc::new(Self { most, taken: Mutex::default() })
    }

    /// Takes `count` for an account; `None` where it has too much already. One that has nothing gets anything.
    fn take(self: &Arc<Self>, account: &AccountId, count: usize) -> Option<Share> {
        let mut taken = self.taken.lock();
        let has = taken.get(account).copied().unwrap_or(0);
        if has > 0 && has + count > self.most {
            return None;
        }
        taken.insert(account.clone(), has + count);
        Some(Share { of: Arc::clone(self), account: account.clone(), count })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut taken = self.of.taken.lock();
        if let Some(has) = taken.get_mut(&self.account) {
            *has -= self.count;
            if *has == 0 {
                taken.remove(&self.account);
            }
        }
    }
}

/// Room that was taken, or that there is none.
fn taken(share: Option<Share>) -> Result<Share, Failure> {
    share.ok_or_else(|| Failure::new(reasons::TOO_MANY_CALLS, "this account has too many calls under way here"))
}

fn unknown(account: &AccountId) -> Failure {
    if account.agent().is_some() {
        return Failure::new(reasons::AGENT_NOT_ENROLLED, format!("{account} has no account")).with("account", account);
    }
    let message = format!("there is no account {account} with this access token");
    Failure::new(reasons::TOKEN_UNKNOWN, message).with("account", account)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_account_cannot_take_what_is_left_to_others() {
        let shares = Shares::new(3);
        let (one, other) = (AccountId::from("one"), AccountId::from("other"));
        let first = shares.take(&one, 2);
        assert!(first.is_some() && shares.take(&one, 2).is_none());
        let second = shares.take(&one, 1);
        assert!(second.is_some() && shares.take(&one, 1).is_none());
        assert!(shares.take(&other, 9).is_some(), "a single large call is no crowd");
        drop((first, second));
        assert!(shares.taken.lock().is_empty());
    }
}
