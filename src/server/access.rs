//! Authentication and authorization of calls.
//!
//! ```text
//!   metadata ──token──> account ──table──> may its role make the call? ──> the call's handler
//!                                                                            │ reads:    `check` ┐ may it access
//!                                                                            └ proposes: `admit` ┘ this pool?
//! ```
//!
//! The caller is stored in a task-local variable. Every code path that reads or proposes for a call consults it, so a
//! handler cannot forget the check. A task without a caller has no permissions.
//!
//! # Invariants
//! * Accounts are looked up in the replicated state at each step and never cached. Once an account's removal has been
//!   acknowledged, no later call can read newer data with it: reads and renewals are authorized after the quorum has
//!   confirmed the read index, and the leader authorizes all other writes again (`Node::check_proposer`).
//! * A call is authorized before its resource is looked up, so a denial does not reveal whether the resource exists.
//! * Tokens never appear in logs or errors.

mod audit;
mod caller;
mod local_user;
mod quota;
mod read_turns;
mod relay_limits;
mod stored_responses;
mod table;
mod unauthenticated;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use http::HeaderValue;
use remuda_registry::account::Role;
use remuda_registry::{AccountId, Request, State};
use remuda_wire::reasons;
use remuda_wire::token::AccessToken;
use remuda_wire::v1::get_cluster_status_response::Access as AccessMode;
use tokio::sync::Semaphore;
use tonic::Code;

use crate::config::ServerConfig;
use crate::failure::Failure;
use crate::raft::Node;
use crate::raft::propose::Proposer;
use audit::{AuditRecord, RecentDenials};
use caller::Identity;
pub(crate) use caller::visible_parents;
pub(crate) use caller::{
    About, Caller, caller, check, check_agent, check_holder, check_team, pool_of, serving, serving_now,
};
use quota::Quotas;
pub(crate) use quota::Share;
pub(crate) use quota::{AccountQuota, CallClass, UNSENT_BYTES_QUOTA};
pub(crate) use read_turns::ReadTurn;
use read_turns::ReadTurns;
pub(crate) use relay_limits::RelayLimits;
use stored_responses::StoredResponses;
use table::Rule;
pub(crate) use unauthenticated::{Newcomer, Newcomers};

/// Per-replica resource limits for unauthenticated callers.
mod limits {
    use std::time::Duration;

    /// The maximum number of callers with an unknown token that may wait for this replica to catch up with the leader,
    /// in case their account was only just created.
    pub(super) const MAX_UNKNOWN_TOKEN_CALLERS: usize = 64;
    /// How long a caller with an unknown token waits for this replica to catch up with the leader, in case its account
    /// was only just created.
    pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
}

/// The listener on which a call arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The call arrived on the client port, from this address.
    Port(SocketAddr, LocalUser),
    /// The call arrived on the HTTP admin port.
    Pages(LocalUser),
    /// The replica's local socket. Its callers are local users who own the replica's data anyway.
    Socket {
        /// The caller's user id.
        uid: u32,
    },
}

/// The id of the user who made a TCP connection, or `None` if that is not a user of this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalUser(Option<u32>);

impl LocalUser {
    /// Looks up the user who has connected from `peer` to the address `local`.
    pub(crate) fn find(peer: SocketAddr, local: io::Result<SocketAddr>) -> Self {
        let found = local.and_then(|local| local_user::find(peer, local));
        Self(found.inspect_err(|error| tracing::warn!(%error, "cannot find a caller's user")).ok().flatten())
    }
}

/// A denied call.
pub struct Refused {
    /// The reason for the denial.
    pub failure: Failure,
    /// The caller, if it was identified.
    pub caller: Option<Arc<Caller>>,
}

/// A replica's access control state, including the per-account quotas.
pub struct Access {
    node: Node,
    admits_anybody: bool,
    /// The local users who need no account unless accounts are required.
    owners: Vec<u32>,
    unrecognized_callers: Semaphore,
    quotas: Quotas,
    read_turns: ReadTurns,
    stored_responses: StoredResponses,
    refusals: RecentDenials,
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Port(address, _) => address.fmt(f),
            Self::Pages(_) => f.write_str("the admin port"),
            Self::Socket { .. } => f.write_str("the local socket"),
        }
    }
}

impl Refused {
    /// Denies a caller that could not be authenticated. If its token named an account, the access log shows that name.
    fn unauthenticated(failure: Failure) -> Self {
        let caller = failure.fact("account").map(|account| {
            let mut caller = Caller::new(Identity::Anonymous, Rule::Join, None);
            caller.refused_account = Some(account.to_owned());
            Arc::new(caller)
        });
        Self { failure, caller }
    }
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Self {
        Self { failure, caller: None }
    }
}

impl Access {
    /// Creates the access control state of a replica with these settings.
    pub fn new(node: Node, settings: &ServerConfig) -> Arc<Self> {
        Arc::new(Self {
            node,
            admits_anybody: settings.admits_anybody(),
            owners: [0, rustix::process::geteuid().as_raw()].into_iter().chain(settings.access.owner_uid).collect(),
            unrecognized_callers: Semaphore::new(limits::MAX_UNKNOWN_TOKEN_CALLERS),
            quotas: Quotas::new(),
            read_turns: ReadTurns::default(),
            stored_responses: StoredResponses::default(),
            refusals: RecentDenials::default(),
        })
    }

    /// Returns `true` if all callers need an account, except on the local socket.
    pub fn is_required(&self) -> bool {
        self.node.requires_accounts()
    }

    /// Returns who may call this replica without a token.
    pub(crate) fn mode(&self) -> AccessMode {
        match (self.is_required(), self.admits_anybody) {
            (true, _) => AccessMode::Accounts,
            (false, true) => AccessMode::Anybody,
            (false, false) => AccessMode::Owner,
        }
    }

    /// Returns `true` if callers from `origin` have full access without an account.
    pub(crate) fn trusts(&self, origin: Origin) -> bool {
        let (Origin::Port(_, LocalUser(user)) | Origin::Pages(LocalUser(user))) = origin else { return true };
        !self.is_required() && (self.admits_anybody || user.is_some_and(|user| self.owners.contains(&user)))
    }

    /// Authenticates a caller and checks that its role may call the method. This runs before the request body is read.
    ///
    /// # Errors
    /// Fails with TOKEN_NEEDED, TOKEN_UNKNOWN, TOKEN_EXPIRED, AGENT_NOT_ENROLLED, ROLE_MISSING, TOO_MANY_CALLS or
    /// NO_LEADER.
    pub async fn identify(
        &self,
        node: &Node,
        (method, presented): (&str, Option<HeaderValue>),
        origin: Origin,
        deadline: Instant,
    ) -> Result<Arc<Caller>, Refused> {
        let rule = table::rule_for_method(method);
        let who = match origin {
            Origin::Socket { uid } => Identity::Trusted(Some(format!("local/{uid}"))),
            Origin::Port(..) | Origin::Pages(_) => {
                self.authenticate(node, presented, origin, deadline).await.map_err(Refused::unauthenticated)?
            }
        };

        // Trusted callers pass through, so that the services report an unknown method themselves.
        let unknown = || Failure::new(reasons::UNKNOWN_METHOD, reasons::UNKNOWN_METHOD.meaning);
        let rule = rule.or(matches!(who, Identity::Trusted(_)).then_some(Rule::Anybody)).ok_or_else(unknown)?;
        let is_holder = matches!(who, Identity::Anonymous) && rule == Rule::Holder;
        if is_holder {
            // The lease may be newer than this replica's state.
            self.catch_up_with_leader(node, deadline).await?;
        }

        let share = match &who {
            Identity::Account(proposer) => Some(self.quotas.take_call(&proposer.account, CallClass::of(method))?),
            Identity::Trusted(_) | Identity::Anonymous => None,
        };
        let caller = Arc::new(Caller::new(who, rule, share));
        if !is_holder && let Err(mut failure) = caller.ask(node, About::None) {
            if failure.reason == reasons::TOKEN_NEEDED && !self.is_required() {
                failure.message =
                    "only root and the user who started this cluster may use it without an access token".into();
            }
            return Err(Refused { failure, caller: Some(caller) });
        }
        Ok(caller)
    }

    async fn authenticate(
        &self,
        node: &Node,
        presented: Option<HeaderValue>,
        origin: Origin,
        deadline: Instant,
    ) -> Result<Identity, Failure> {
        let is_trusted = self.trusts(origin);
        let anonymous = if is_trusted { Identity::Trusted(None) } else { Identity::Anonymous };
        let token = presented.map(|value| AccessToken::from_header(value.as_bytes())).transpose();
        let token = token.map_err(|malformed| Failure::new(reasons::TOKEN_UNKNOWN, malformed.to_string()))?;
        let Some(token) = token.flatten() else { return Ok(anonymous) };

        let account = token.account().clone();
        let secret = token.hash();
        let is_known = || node.read(|state| state.role_of(&account, &secret, state.log_time()).is_some());
        if account.agent().is_some() && is_trusted {
            // Agents always send their keys, but enroll only if accounts are required.
            return Ok(if is_known() { Identity::Trusted(Some(account.to_string())) } else { anonymous });
        }

        if !is_known() {
            // The account may be newer than this replica's state.
            self.catch_up_with_leader(node, deadline).await?;
            if !is_known() {
                return Err(node.read(|state| mark_if_removed(unknown_account_error(&account), state, &account)));
            }
        }
        Ok(Identity::Account(Proposer { account, secret }))
    }

    /// Waits until this replica has applied every write that preceded the call. Concurrent callers share one request to
    /// the leader.
    async fn catch_up_with_leader(&self, node: &Node, deadline: Instant) -> Result<(), Failure> {
        let waits = self.unrecognized_callers.try_acquire();
        let _waits = waits.map_err(|_| {
            Failure::new(
                reasons::TOO_MANY_CALLS,
                "too many callers with unknown access tokens are waiting for this replica to check them; \
                 try again later",
            )
        })?;
        node.read_index(deadline.min(Instant::now() + limits::CATCH_UP_TIMEOUT)).await?;
        Ok(())
    }

    /// Charges `count` commands to the calling account's quota of writes in flight, until the returned guard is
    /// dropped. Returns `None` if the caller has no account.
    ///
    /// # Errors
    /// Fails with TOO_MANY_CALLS if the quota is exhausted.
    pub(crate) fn take_commands(&self, count: usize) -> Result<Option<Share>, Failure> {
        caller().account().map(|proposer| self.quotas.take_commands(&proposer.account, count)).transpose()
    }

    /// Charges an acquire request of size `bytes` to the calling account's quota of calls that wait for a worker.
    /// It counts as one more call for every 4 KiB.
    pub(crate) fn take_wait(&self, bytes: usize) -> Result<Option<Share>, Failure> {
        let count = 1 + bytes / quota::SMALL_REQUEST_BYTES;
        caller().account().map(|proposer| self.quotas.take_waiting_acquires(&proposer.account, count)).transpose()
    }

    /// Reserves `bytes` in the caller's quota for the total size of requests in flight. Returns `None` if the quota
    /// does not apply to this request.
    pub(crate) fn take_bytes(&self, caller: &Caller, class: CallClass, bytes: usize) -> Result<Option<Share>, Failure> {
        if caller.is_trusted() { Ok(None) } else { self.quotas.take_bytes(caller.quota_account(), class, bytes) }
    }

    /// Charges one connection to the quota of the caller's account. That quota is a share of `port_limit`, the total
    /// number of connections that the client port accepts.
    pub(crate) fn take_connection(&self, caller: &Caller, port_limit: usize) -> Result<Share, Failure> {
        self.quotas.take_connection(caller.quota_account(), port_limit)
    }

    /// Charges `bytes` to the current caller's quota of unsent bytes, until the returned guard is dropped.
    pub(crate) fn charge_unsent_bytes(&self, bytes: usize) -> Share {
        self.quotas.charge_unsent_bytes(caller().quota_account(), bytes)
    }

    /// Returns `true` if the current caller's watches have used up its quota of unsent bytes.
    pub(crate) fn has_too_many_unsent_bytes(&self) -> bool {
        self.quotas.has_too_many_unsent_bytes(caller().quota_account())
    }

    /// Waits until the current caller may run an expensive read.
    pub(crate) async fn read_turn(&self) -> ReadTurn {
        self.read_turns.wait(caller().quota_account()).await
    }

    /// Authorizes requests like [`Caller::admit_if`]. Also refuses a request if the caller's account has used up its
    /// quota of responses that the cluster stores for retries.
    pub(crate) fn admit_all(
        &self,
        caller: &Caller,
        node: &Node,
        requests: Vec<Request>,
    ) -> (Vec<Request>, Vec<Result<(), Failure>>) {
        caller.admit_if(node, requests, |state, request| {
            caller.account().map_or(Ok(()), |proposer| self.stored_responses.admit(state, &proposer.account, request))
        })
    }

    /// Writes a call to the audit log if it was denied, or if an identified caller used a privileged method. Other
    /// calls are not logged.
    pub fn record(&self, caller: Option<&Caller>, method: &str, origin: Origin, code: Code) {
        let is_refused = matches!(code, Code::Unauthenticated | Code::PermissionDenied);
        let notable = |caller: &Caller| {
            // Renewals are routine, and would bury the other records.
            (caller.rule == Rule::Team && !method.ends_with("RenewJob"))
                || matches!(caller.rule.required_role(), Role::Operator | Role::Admin | Role::Join | Role::Hosts)
        };
        if is_refused || caller.is_some_and(|caller| caller.has_name() && notable(caller)) {
            let actor = caller.map_or_else(|| "nobody".to_owned(), Caller::name);
            let from = origin.to_string();
            let about = caller.and_then(|caller| caller.about.get()).map_or("", String::as_str);
            let job = caller.and_then(|caller| caller.job.get()).map(String::as_str);
            let detail = caller.and_then(|caller| caller.detail.get()).map(String::as_str);
            let refused_account = caller.and_then(|caller| caller.refused_account.as_deref());

            let record = AuditRecord { actor: &actor, refused_account, from: &from, method, about, job, detail, code };
            self.refusals.record(&record);
        }
    }
}

fn unknown_account_error(account: &AccountId) -> Failure {
    if account.agent().is_some() {
        return Failure::new(reasons::AGENT_NOT_ENROLLED, format!("{account} has no account")).with("account", account);
    }
    let message = format!("there is no account {account} with this access token");
    Failure::new(reasons::TOKEN_UNKNOWN, message).with("account", account)
}

/// Adds to the refusal of an agent that the cluster has removed it, if it has. The agent then stops its jobs.
pub(crate) fn mark_if_removed(failure: Failure, state: &State, account: &AccountId) -> Failure {
    if state.has_removed_agent(account) { failure.with("removed", true) } else { failure }
}
