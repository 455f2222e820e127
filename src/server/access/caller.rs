//! Identifies the caller of the current task and authorizes its access to pools, workers and jobs.

use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Instant;

use remuda_registry::account::{Role, Scope};
use remuda_registry::lease::Renewal;
use remuda_registry::limits::{EVIDENCE_BYTES_MAX, ID_BYTES_MAX};
use remuda_registry::request::Record;
use remuda_registry::selector::Labels;
use remuda_registry::warm::TEAM_LABEL;
use remuda_registry::{AccountId, AgentId, Command, PoolId, Request, RequestId, SecretHash, State, Token, WorkerId};
use remuda_wire::name::{self, Parent};
use remuda_wire::reasons;

use super::Share;
use super::audit::command_detail;
use super::table::Rule;
use super::unknown_account_error;
use crate::failure::Failure;
use crate::raft::Node;
use crate::raft::propose::Proposer;

tokio::task_local! {
    /// The caller whose call the current task is serving.
    static CALLER: Arc<Caller>;
}

/// The resource that a call accesses.
#[derive(Debug, Clone, Copy)]
pub enum About<'a> {
    /// The call concerns no particular pool. If it lists several pools, it shows only those that the caller may access.
    None,
    /// The call accesses this pool.
    Pool(&'a PoolId),
    /// The call accesses this worker.
    Worker(&'a WorkerId),
    /// The call requires access to all pools.
    All,
}

/// The authenticated caller of one call, together with the access rule of the called method.
pub struct Caller {
    who: Identity,
    pub(super) rule: Rule,
    /// The name of the accessed resource, for the audit log.
    pub(super) about: OnceLock<String>,
    /// The job that the call concerns, for the audit log.
    pub(super) job: OnceLock<String>,
    /// The call's notable arguments, for the audit log.
    pub(super) detail: OnceLock<String>,
    /// The account that a refused token named, for the audit log.
    pub(super) refused_account: Option<String>,
    /// The bytes that this request has reserved in its account's quota. They are released when the call ends.
    pub(crate) request_bytes: OnceLock<Share>,
    _share: Option<Share>,
}

#[derive(Debug, Clone)]
pub(super) enum Identity {
    /// A caller with full access. It has no name if it is trusted only because accounts are not required.
    Trusted(Option<String>),
    /// An unauthenticated caller that needs an account.
    Anonymous,
    /// A caller that presented an account's token.
    Account(Proposer),
}

impl<'a> About<'a> {
    /// Returns the resource that a caller must have access to in order to list or watch `parent`, which is a worker, a
    /// pool or all pools. A call for all pools needs none, because its results leave out the pools that the caller may
    /// not see.
    pub(crate) fn filtered(parent: &'a Parent) -> Self {
        if *parent == Parent::All { Self::None } else { parent.into() }
    }

    /// Returns the pool that contains the resource, if there is one.
    fn pool(self) -> Option<&'a PoolId> {
        match self {
            Self::Pool(pool) => Some(pool),
            Self::Worker(worker) => Some(&worker.pool),
            Self::None | Self::All => None,
        }
    }
}

impl<'a> From<&'a Parent> for About<'a> {
    fn from(parent: &'a Parent) -> Self {
        match parent {
            Parent::All => Self::All,
            Parent::Pool(pool) => Self::Pool(pool),
            Parent::Worker(worker) => Self::Worker(worker),
        }
    }
}

/// Returns the caller that the current task is serving. Outside a call, it returns an anonymous caller with no
/// permissions.
pub(crate) fn caller() -> Arc<Caller> {
    let nobody = || Caller::new(Identity::Anonymous, Rule::Join, None);
    CALLER.try_with(Arc::clone).unwrap_or_else(|_| Arc::new(nobody()))
}

/// Narrows the scope of a list (`parent`) to what the current caller may see. If an account that is restricted to some
/// pools asks for all pools, returns its own pools, sorted by name. Any other scope is returned unchanged, so access to
/// it must already have been checked.
pub(crate) fn visible_parents(state: &State, parent: &Parent) -> Vec<Parent> {
    let scope = caller().scope(state);
    if *parent != Parent::All || scope.is_all() {
        return vec![parent.clone()];
    }

    state.pools().filter(|pool| scope.covers(&pool.id)).map(|pool| Parent::Pool(pool.id.clone())).collect()
}

/// Runs `work` with `caller` as the task's current caller.
pub(crate) fn serving<F: Future>(caller: Arc<Caller>, work: F) -> impl Future<Output = F::Output> {
    CALLER.scope(caller, work)
}

/// Runs the synchronous function `work` with `caller` as the current caller.
pub(crate) fn serving_now<T>(caller: &Arc<Caller>, work: impl FnOnce() -> T) -> T {
    CALLER.sync_scope(Arc::clone(caller), work)
}

/// Checks the caller's access to a resource, using this replica's state.
///
/// # Errors
/// Returns the same errors as [`Access::identify`](super::Access::identify).
pub(crate) fn check(node: &Node, about: About<'_>) -> Result<(), Failure> {
    caller().ask(node, about)
}

/// Checks that the caller may act as `agent`.
///
/// # Errors
/// Returns the same errors as [`Access::identify`](super::Access::identify).
pub(crate) fn check_agent(node: &Node, agent: &AgentId) -> Result<(), Failure> {
    let caller = caller();
    caller.authorize_unless_trusted(|| node.read(|state| caller.authorize_agent(state, node, agent)))
}

/// Checks that the caller may stop a job of the given pool and team, or open temporary access to it (a visit). A client
/// may do so for its own team, and an operator for any team.
///
/// # Errors
/// Returns the same errors as [`Access::identify`](super::Access::identify).
pub(crate) fn check_team(node: &Node, pool: &PoolId, team: Option<&str>) -> Result<(), Failure> {
    let caller = caller();
    caller.ask(node, About::Pool(pool))?;
    let Some(Proposer { account, .. }) = caller.account() else { return Ok(()) };
    node.read(|state| {
        let own = state.team(account);
        if team == Some(own) || caller.role(state).is_some_and(|role| Rule::Role(Role::Operator).allows(role)) {
            return Ok(());
        }
        let owner = team.map_or_else(|| "no team".to_owned(), |team| format!("team {team}"));
        let message =
            format!("the job belongs to {owner}, but account {account} is in team {own}; this needs role operator");
        let failure = Failure::new(reasons::ROLE_MISSING, message).with("account", account).with("role", Role::Client);
        Err(failure.with("needed_role", Role::Operator).with("pool", format!("pool {pool}")))
    })
}

/// Checks that the caller may renew the given leases. It must present each lease's secret or have the client role.
///
/// Renewals from all callers are proposed in one batch, so the leader cannot authorize them per account. The account is
/// therefore checked here, after a read barrier that covers every earlier write.
///
/// # Errors
/// Returns the same errors as [`Access::identify`](super::Access::identify).
pub(crate) async fn check_holder(node: &Node, renewals: &[Renewal], deadline: Instant) -> Result<(), Failure> {
    let caller = caller();
    if caller.account().is_some() {
        node.read_index(deadline).await?;
    }
    let held = |state: &State| {
        renewals
            .iter()
            .try_for_each(|lease| caller.authorize_lease_holder(state, node, &lease.worker, lease.epoch, &lease.secret))
    };
    caller.authorize_unless_trusted(|| node.read(held))
}

impl Caller {
    /// Creates the caller of a method with the access rule `rule`. `share` is the call's part of the account's
    /// in-flight quota.
    pub(super) fn new(who: Identity, rule: Rule, share: Option<Share>) -> Self {
        Self {
            who,
            rule,
            about: OnceLock::new(),
            job: OnceLock::new(),
            detail: OnceLock::new(),
            refused_account: None,
            request_bytes: OnceLock::new(),
            _share: share,
        }
    }

    /// Returns the caller's account, if it has one.
    pub fn account(&self) -> Option<&Proposer> {
        if let Identity::Account(proposer) = &self.who { Some(proposer) } else { None }
    }

    /// Returns the account whose quotas the caller uses. All callers without an account share a placeholder, whose name
    /// no real account can have.
    pub(crate) fn quota_account(&self) -> &AccountId {
        static SHARED: LazyLock<AccountId> = LazyLock::new(|| AccountId::from("(none)"));
        self.account().map_or(&*SHARED, |proposer| &proposer.account)
    }

    /// Returns `true` if the caller has full access without an account.
    pub(crate) fn is_trusted(&self) -> bool {
        matches!(self.who, Identity::Trusted(_))
    }

    /// Returns `true` unless the caller is anonymous.
    pub(crate) fn has_name(&self) -> bool {
        matches!(self.who, Identity::Account(_) | Identity::Trusted(Some(_)))
    }

    /// Returns `true` if this call counts as authenticating its connection, which then cannot be evicted to make room
    /// for new connections.
    ///
    /// Public calls such as health checks do not count. A caller without an account qualifies by presenting a valid
    /// lease secret, which is the case if the call `succeeded`.
    pub(crate) fn may_stay(&self, succeeded: bool) -> bool {
        match self.who {
            Identity::Trusted(_) | Identity::Account(_) => true,
            Identity::Anonymous => succeeded && self.rule == Rule::Holder,
        }
    }

    /// Returns the caller's name for logs and events. It is empty for an anonymous caller when accounts are not
    /// required.
    pub fn name(&self) -> String {
        match &self.who {
            Identity::Trusted(name) => name.clone().unwrap_or_default(),
            Identity::Anonymous => "nobody".to_owned(),
            Identity::Account(proposer) => proposer.account.actor(),
        }
    }

    /// Runs the access check `authorize`, unless the caller has full access.
    fn authorize_unless_trusted(&self, authorize: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
        if self.is_trusted() { Ok(()) } else { authorize() }
    }

    /// Checks this caller's access to a resource, using the replica's current state.
    ///
    /// # Errors
    /// Returns the same errors as [`Access::identify`](super::Access::identify).
    pub fn ask(&self, node: &Node, about: About<'_>) -> Result<(), Failure> {
        self.record_resource(about);
        self.authorize_unless_trusted(|| node.read(|state| self.authorize(state, node, self.rule, about)))
    }

    /// Returns `true` if the caller may access `pool`.
    pub fn covers(&self, state: &State, pool: &PoolId) -> bool {
        match &self.who {
            Identity::Trusted(_) => true,
            Identity::Anonymous => false,
            Identity::Account(proposer) => state.covers(&proposer.account, pool),
        }
    }

    /// Returns the pools that the caller may access.
    pub fn scope(&self, state: &State) -> Scope {
        match &self.who {
            Identity::Trusted(_) => Scope::all(),
            Identity::Anonymous => Scope::default(),
            Identity::Account(proposer) => {
                state.account(&proposer.account).map_or_else(Scope::default, |account| account.pools.clone())
            }
        }
    }

    /// Returns the role of the caller's account, if it has one.
    pub fn role(&self, state: &State) -> Option<Role> {
        Some(state.account(&self.account()?.account)?.role)
    }

    fn record_resource(&self, about: About<'_>) {
        let text = match about {
            About::None | About::All => return,
            About::Pool(pool) => name::pool_name(pool),
            About::Worker(worker) => name::worker_name(worker),
        };
        // The audit log only needs the first resource.
        let _ = self.about.set(text);
    }

    /// Records the job that the call concerns in the audit log and in the request's span.
    pub(crate) fn record_job(&self, job: &str) {
        if self.job.set(job.to_owned()).is_ok() {
            tracing::Span::current().record("job", job);
        }
    }

    /// Records the call's notable arguments in the audit log. They may not have been validated, so they are shortened.
    pub(crate) fn record_detail(&self, mut detail: String) {
        detail.truncate(detail.floor_char_boundary(EVIDENCE_BYTES_MAX));
        let _ = self.detail.set(detail);
    }

    fn authorize(&self, state: &State, node: &Node, rule: Rule, about: About<'_>) -> Result<(), Failure> {
        let Proposer { account, secret } = match &self.who {
            Identity::Trusted(_) => return Ok(()),
            Identity::Anonymous if rule == Rule::Anybody => return Ok(()),
            Identity::Anonymous => {
                return Err(Failure::new(reasons::TOKEN_NEEDED, "this cluster requires an access token"));
            }
            Identity::Account(proposer) => proposer,
        };

        let (role, expired) =
            state.role_of(account, secret, node.log_time(state)).ok_or_else(|| unknown_account_error(account))?;
        let unconfirmed =
            || Failure::new(reasons::NO_LEADER, "this replica cannot tell yet whether the token has expired");
        if expired || state.account(account).map_or(Some(false), |row| node.has_expired(row)).ok_or_else(unconfirmed)? {
            let message = format!("the access token of account {account} has expired");
            return Err(Failure::new(reasons::TOKEN_EXPIRED, message).with("account", account));
        }

        let covers_all = || state.account(account).is_some_and(|account| account.pools.is_all());
        let covered = match about {
            About::None => !matches!(rule, Rule::Cluster(_)) || covers_all(),
            About::All => covers_all(),
            About::Worker(worker) if role == Role::Agent => {
                state.worker(worker).is_some_and(|worker| account.agent().as_ref() == Some(&worker.agent))
            }
            About::Worker(_) | About::Pool(_) => about.pool().is_some_and(|pool| state.covers(account, pool)),
        };
        if rule.allows(role) && covered {
            return Ok(());
        }

        let pools = match about.pool() {
            Some(pool) => format!("pool {pool}"),
            None if matches!(about, About::None) && !matches!(rule, Rule::Cluster(_)) => "its pools".to_owned(),
            None => "all pools; specify one of your pools if the call accepts one".to_owned(),
        };
        let needed = rule.required_role();
        let message = format!("account {account} has role {role}; this needs role {needed} for {pools}");
        let failure = Failure::new(reasons::ROLE_MISSING, message).with("account", account).with("role", role);
        Err(failure.with("needed_role", needed).with("pool", pools))
    }

    /// Checks that the caller is `agent` or a cluster admin. An admin is allowed because it could create any agent's
    /// account anyway.
    fn authorize_agent(&self, state: &State, node: &Node, agent: &AgentId) -> Result<(), Failure> {
        self.authorize(state, node, Rule::Agent, About::None)?;
        match self.account().and_then(|proposer| proposer.account.agent()) {
            Some(own) if own == *agent => Ok(()),
            Some(own) => {
                let message = format!("agent {own} cannot act as agent {agent}");
                Err(Failure::new(reasons::ROLE_MISSING, message).with("agent", own))
            }
            None => self.authorize(state, node, Rule::Cluster(Role::Admin), About::None),
        }
    }

    /// Checks that the caller may act on a lease, because it presents the lease's secret or has the client role.
    ///
    /// For a caller with the client role, the state machine checks the secret later. A removed or expired account is
    /// rejected, even on a stream that it opened earlier.
    fn authorize_lease_holder(
        &self,
        state: &State,
        node: &Node,
        worker: &WorkerId,
        epoch: Token,
        secret: &SecretHash,
    ) -> Result<(), Failure> {
        self.authorize(state, node, Rule::Anybody, About::None)?;
        let has_secret = state.worker(worker).is_some_and(|row| {
            let live = row.lease().is_some_and(|lease| lease.epoch == epoch && lease.secret == *secret);
            let ended = row.last_lease.as_ref();
            live || ended.is_some_and(|lease| lease.epoch == epoch && lease.secret == *secret)
        });
        if has_secret {
            return Ok(());
        }

        let worker = About::Worker(worker);
        self.authorize(state, node, Rule::Role(Role::Client), worker).inspect_err(|_| self.record_resource(worker))
    }

    /// Authorizes a batch of requests, which must also pass `check`, and records the caller as the issuer of those that
    /// are allowed. Returns the allowed requests, and one authorization result for each original request.
    pub(super) fn admit_if(
        &self,
        node: &Node,
        mut requests: Vec<Request>,
        check: impl Fn(&State, &Request) -> Result<(), Failure>,
    ) -> (Vec<Request>, Vec<Result<(), Failure>>) {
        if matches!(self.who, Identity::Trusted(None)) {
            let results = vec![Ok(()); requests.len()];
            return (requests, results);
        }
        let results: Vec<_> = node.read(|state| {
            let admit = |request: &mut Request| {
                self.authorize_command(state, node, &mut request.command)?;
                check(state, request)
            };
            requests.iter_mut().map(admit).collect()
        });
        let admitted = requests.into_iter().zip(&results).filter(|(_, result)| result.is_ok());
        (admitted.map(|(request, _)| request).collect(), results)
    }

    /// Authorizes a command against the resource that it affects, and records in the command that the caller issued it.
    fn authorize_command(&self, state: &State, node: &Node, command: &mut Command) -> Result<(), Failure> {
        if let Some(detail) = command_detail(command) {
            self.record_detail(detail);
        }

        let client = Rule::Role(Role::Client);
        match command {
            Command::CreatePool { pool, actor, .. }
            | Command::UpdatePool { pool, actor, .. }
            | Command::DeletePool { pool, actor, .. }
            | Command::UnfenceJobKey { pool, actor, .. }
            | Command::ManageHosts { pool, actor, .. }
            | Command::ResumeProbe { pool, actor, .. } => {
                self.record_resource(About::Pool(pool));
                *actor = self.signed(actor);
                self.authorize(state, node, self.rule, About::Pool(pool))
            }
            Command::Operate { worker, actor, .. } => {
                self.record_resource(About::Worker(worker));
                *actor = self.signed(actor);
                self.authorize(state, node, self.rule, About::Worker(worker))
            }
            // For these three, the service has already checked the job's team.
            Command::StopJob { actor, .. } => {
                *actor = self.signed(actor);
                self.authorize(state, node, Rule::Team, About::None)
            }
            Command::ReturnJob(request) => {
                request.actor = self.signed(&request.actor);
                self.authorize(state, node, Rule::Team, About::Worker(&request.worker))
            }
            Command::VisitJob { worker, visitor, .. } => {
                visitor.actor = self.signed(&visitor.actor);
                self.authorize(state, node, Rule::Team, About::Worker(worker))
            }
            Command::AcquireWorker(acquire) | Command::AcquireWorkers { acquire, .. } => {
                acquire.holder = self.signed(&acquire.holder);
                self.set_team(state, &mut acquire.job_labels);
                let pool = About::Pool(&acquire.pool);
                self.authorize(state, node, client, pool).inspect_err(|_| self.record_resource(pool))
            }
            Command::ClaimGrants { leases } => {
                self.authorize(state, node, client, leases.first().map_or(About::None, |(it, _)| About::Pool(&it.pool)))
            }
            Command::CancelAcquire { request, .. } => {
                let pool = pool_of(state, request);
                self.authorize(state, node, client, pool.as_ref().map_or(About::None, About::Pool))
            }
            Command::BeginReturn { worker, epoch, secret, .. }
            | Command::ReturnAfterExit { worker, epoch, secret, .. }
            | Command::DescribeJob { worker, epoch, secret, .. } => {
                self.authorize_lease_holder(state, node, worker, *epoch, secret)
            }
            Command::OpenSession(open) | Command::OpenSessionWithDetails(open, _) => {
                self.authorize_agent(state, node, &open.agent)
            }
            Command::ReportEnteredJob { worker, .. } => match state.worker(worker) {
                Some(row) => self.authorize_agent(state, node, &row.agent),
                None => self.authorize(state, node, Rule::Cluster(Role::Admin), About::None),
            },
            Command::CompleteCleaning { session, .. } | Command::RestoreObligations { session, .. } => {
                match state.session(*session) {
                    Some(agent) => self.authorize_agent(state, node, agent),
                    // The session is unknown, so the registry will refuse the command.
                    None => self.authorize(state, node, Rule::Agent, About::None),
                }
            }
            Command::CreateAccount(new) | Command::CreateTeamAccount { account: new, .. } => {
                let _ = self.about.set(new.account.actor());
                self.authorize(state, node, self.rule, About::None)
            }
            Command::RemoveAccount { account } => {
                let _ = self.about.set(account.actor());
                self.authorize(state, node, self.rule, About::None)
            }
            Command::RevokeAccount { account, actor, .. } => {
                let _ = self.about.set(account.actor());
                *actor = self.signed(actor);
                self.authorize(state, node, self.rule, About::None)
            }
            Command::RaiseFeatureLevel { .. } => self.authorize(state, node, self.rule, About::None),
            other => {
                tracing::error!(command = other.name(), "bug: a call tried to propose an internal command");
                Err(Failure::new(reasons::INTERNAL, "this command cannot be proposed by a client"))
            }
        }
    }

    /// Sets the job's `team` label to the team of the caller's account. Any value from the client is overridden,
    /// because the label decides which team's caches the job uses.
    pub(crate) fn set_team(&self, state: &State, job_labels: &mut Labels) {
        if let Some(proposer) = self.account() {
            job_labels.insert(TEAM_LABEL.into(), state.team(&proposer.account).into());
        }
    }

    /// Returns the name to record as the issuer of a command: the authenticated name, followed by the self-reported
    /// `actor` in parentheses, truncated to the length limit.
    pub fn signed(&self, actor: &Arc<str>) -> Arc<str> {
        let name = self.name();
        if name.is_empty() {
            return Arc::clone(actor);
        }
        let room = ID_BYTES_MAX.saturating_sub(name.len() + " ()".len());
        let claimed = &actor[..actor.floor_char_boundary(room)];
        if claimed.is_empty() || name.rsplit('/').next() == Some(claimed) {
            return name.into();
        }
        format!("{name} ({claimed})").into()
    }
}

/// Returns the pool that an earlier request concerned, if the replicated state still records that request.
pub(crate) fn pool_of(state: &State, request: &RequestId) -> Option<PoolId> {
    match &state.outcome(request)?.record {
        Record::Waiting { waiter } => state.waiter(*waiter).map(|waiter| waiter.pool.clone()),
        Record::Granted { worker, .. }
        | Record::Returned { worker, .. }
        | Record::Operated { worker, .. }
        | Record::Revoked { worker, .. } => Some(worker.pool.clone()),
        Record::GrantedAll { leases } => leases.first().map(|(worker, _)| worker.pool.clone()),
        Record::PoolGone { pool }
        | Record::PoolSaved { pool, .. }
        | Record::PoolDeleted { pool }
        | Record::JobKeyUnblocked { pool, .. }
        | Record::ProbeResumed { pool, .. } => Some(pool.clone()),
        Record::Cancelled
        | Record::Dropped
        | Record::Expired
        | Record::JobKeyBlocked { .. }
        | Record::Cancellation { .. }
        | Record::Refused { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::table;

    #[test]
    fn a_connection_stays_for_an_account_or_a_lease_and_not_for_a_health_check() {
        let stays = |who, method| {
            let rule = table::rule_for_method(method).unwrap();
            let caller = Caller::new(who, rule, None);
            [false, true].map(|succeeded| caller.may_stay(succeeded))
        };
        let account = Proposer { account: "ci".into(), secret: SecretHash::default() };
        assert_eq!(stays(Identity::Account(account), "/remuda.v1.EventService/WatchEvents"), [true, true]);
        assert_eq!(stays(Identity::Anonymous, "/remuda.v1.LeaseService/RenewLeases"), [false, true]);
        for open in ["/grpc.health.v1.Health/Check", "/remuda.v1.ClusterService/GetTime"] {
            assert_eq!(stays(Identity::Anonymous, open), [false, false], "{open}");
        }
    }
}
