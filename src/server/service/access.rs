//! Implements the gRPC `AccessService`, which manages accounts. Authorization of calls is in `crate::access`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_registry::account::{Account, Role, Scope};
use remuda_registry::command::NewAccount;
use remuda_registry::limits::{ACCOUNT_REMOVED_REASON, REVOCATIONS_LEVEL};
use remuda_registry::refusal::Refusal;
use remuda_registry::row::{self, Table};
use remuda_registry::{AccountId, Command, Outcome, Request as Proposal, Revision};
use remuda_wire::convert::Violations;
use remuda_wire::convert::account::{account_to_proto, create_account_from_proto, enrol_agent_from_proto};
use remuda_wire::{name, reasons, v1};
use tonic::{Code, Response};

use super::call::calls;
use super::middleware::Deadline;
use super::validate_read_options;
use crate::access::{self, About};
use crate::failure::Failure;
use crate::lists::pagination::query_hash;
use crate::raft::wall_ms;
use crate::replica::Replica;
use crate::util::method::method;

/// The number of rows read from storage at a time.
const ROWS_PER_SCAN: usize = 500;

/// The gRPC service that creates, lists and removes accounts.
pub(crate) struct AccessService {
    replica: Arc<Replica>,
}

impl AccessService {
    /// Creates the service for `replica`.
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        Self { replica }
    }

    fn describe_caller(&self) -> v1::WhoAmIResponse {
        let caller = access::caller();
        let node = &self.replica.node;
        let (account, revision) = node.read(|state| {
            let shown = |id: &AccountId, account: &Account| {
                account_to_proto(id, (account, state.team(id)), node.log_time(state), wall_ms())
            };

            let account = match caller.account().map(|proposer| &proposer.account) {
                Some(id) => match state.account(id) {
                    Some(account) => Some(shown(id, account)),
                    // The caller is an agent that predates accounts.
                    None => {
                        Some(v1::Account { name: id.to_string(), role: v1::Role::Agent.into(), ..Default::default() })
                    }
                },
                // The caller uses the local admin socket or is anonymous.
                None => Some(caller.name()).filter(|name| !name.is_empty()).map(|name| v1::Account {
                    name,
                    role: v1::Role::Admin.into(),
                    pools: Scope::all().0.iter().map(ToString::to_string).collect(),
                    ..Default::default()
                }),
            };
            (account, state.revision())
        });

        v1::WhoAmIResponse { header: Some(self.replica.header(revision, true)), account }
    }

    /// Proposes a command that creates or removes an account, and returns its revision.
    async fn propose_account_change(&self, command: Command, deadline: Instant) -> Result<Revision, Failure> {
        let done = self.replica.propose(Proposal::unmarked(command), deadline).await?;
        match done.outcome {
            Outcome::AccountMade { .. } | Outcome::AccountRemoved { .. } => Ok(done.revision),
            other => Err(Failure::unexpected(&other)),
        }
    }

    async fn create_account(
        &self,
        new: NewAccount,
        team: &str,
        deadline: Instant,
    ) -> Result<v1::ResponseHeader, Failure> {
        let command = match team {
            "" => Command::CreateAccount(Box::new(new)),
            team => Command::CreateTeamAccount { account: Box::new(new), team: team.into() },
        };
        let revision = self.propose_account_change(command, deadline).await?;
        Ok(self.replica.header(revision, false))
    }

    async fn enroll_agent(
        &self,
        request: &v1::EnrolAgentRequest,
        deadline: Instant,
    ) -> Result<v1::EnrolAgentResponse, Failure> {
        let mut new = enrol_agent_from_proto(request)?;
        let caller = access::caller();
        let join = caller.account().map(|proposer| &proposer.account);
        let pools = join.and_then(|join| self.replica.node.read(|state| Some(state.account(join)?.pools.clone())));
        let needed = || {
            Failure::new(reasons::ROLE_MISSING, "enrolling an agent requires a join token")
                .with("needed_role", Role::Join)
        };
        let (join, pools) = join.zip(pools).ok_or_else(needed)?;
        (new.join, new.pools, new.actor) = (Some(join.clone()), pools, join.as_str().into());
        Ok(v1::EnrolAgentResponse { header: Some(self.create_account(new, "", deadline).await?) })
    }

    async fn list_accounts(
        &self,
        request: v1::ListAccountsRequest,
        deadline: Instant,
    ) -> Result<v1::ListAccountsResponse, Failure> {
        let mut violations = Violations::default();
        let size = violations.page_size("page_size", request.page_size);
        let query = query_hash(&["accounts"]);
        let token = self.replica.pages.token_in(&mut violations, &request.page_token, query);
        validate_read_options(&mut violations, request.read.as_ref());
        let size = violations.finish(Some(size))?;
        let page = self.replica.page(About::None, token, query, request.read.as_ref(), deadline).await?;
        let now = self.replica.node.read(|state| self.replica.node.log_time(state));
        let message = |key: &[u8], value: &[u8]| {
            let id = row::account_name(key).ok_or_else(|| Failure::unreadable("an account has no name"))?;
            let account = row::decode_account(value).map_err(Failure::unreadable)?;
            let team = self.replica.node.read(|state| state.team(&id).to_owned());
            Ok((!account.is_removed()).then(|| account_to_proto(&id, (&account, &team), now, wall_ms())))
        };
        let (accounts, last) = page.collect(Table::Account, None, size, ROWS_PER_SCAN, message).await?;
        let header = Some(self.replica.page_header(&page, request.read.as_ref()));
        Ok(v1::ListAccountsResponse { header, accounts, next_page_token: self.replica.pages.next_token(&page, last) })
    }

    async fn remove_account(
        &self,
        request: v1::RemoveAccountRequest,
        deadline: Instant,
    ) -> Result<v1::RemoveAccountResponse, Failure> {
        let mut violations = Violations::default();
        let account = violations.take("name", name::account(&request.name));
        let is_agent = account.as_ref().is_some_and(|account| account.agent().is_some());
        violations.require(!(request.keep_jobs && request.stop_jobs), "keep_jobs", "must not be set with stop_jobs");
        violations.require(!(request.keep_jobs && is_agent), "keep_jobs", "must not be set for an agent");
        let account = violations.finish(account)?;
        // Only an admin of all pools can remove accounts, so forbidding self-removal ensures that one such admin
        // remains.
        if access::caller().account().is_some_and(|own| own.account == account) {
            let message = format!("account {account} cannot remove itself");
            return Err(Failure::new(reasons::OWN_ACCOUNT, message).with("account", account));
        }

        self.replica.prepare_read(About::None, None, deadline).await?;
        let (jobs, level) =
            self.replica.node.read(|state| (state.jobs_of_account(&account).len() as u64, state.feature_level()));
        let revision = if request.keep_jobs {
            self.propose_account_change(Command::RemoveAccount { account }, deadline).await?
        } else if level >= REVOCATIONS_LEVEL {
            let command = Command::RevokeAccount { account, stops_jobs: request.stop_jobs, actor: Arc::default() };
            self.propose_account_change(command, deadline).await?
        } else if jobs > 0 && !request.stop_jobs {
            return Err(Refusal::AccountHasJobs { account, jobs }.into());
        } else {
            self.remove_and_stop_jobs(&account, deadline).await?
        };
        Ok(v1::RemoveAccountResponse { header: Some(self.replica.header(revision, false)), jobs: Some(jobs) })
    }

    /// Removes an account and then stops its jobs, in a cluster whose feature level cannot do both in one command.
    async fn remove_and_stop_jobs(&self, account: &AccountId, deadline: Instant) -> Result<Revision, Failure> {
        let removed = self.propose_account_change(Command::RemoveAccount { account: account.clone() }, deadline).await;
        self.replica.prepare_read(About::None, None, deadline).await?;
        let jobs = self.replica.node.read(|state| state.jobs_of_account(account));
        // An earlier attempt may have removed the account, and left its jobs.
        let mut revision = match removed {
            Err(failure) if failure.reason == reasons::ACCOUNT_NOT_FOUND && !jobs.is_empty() => Revision::default(),
            removed => removed?,
        };

        for job in jobs {
            let stop = Command::StopJob { job, actor: Arc::default(), reason: ACCOUNT_REMOVED_REASON.into() };
            match self.replica.propose(Proposal::unmarked(stop), deadline).await {
                Ok(done) => revision = done.revision,
                // The job has ended meanwhile.
                Err(failure) if matches!(failure.reason.code, Code::FailedPrecondition | Code::NotFound) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(revision)
    }
}

impl v1::access_service_server::AccessService for AccessService {
    method!(AccessService, who_am_i, v1::WhoAmIRequest, v1::WhoAmIResponse, |service, _request| {
        Ok(Response::new(service.describe_caller()))
    });
    method!(AccessService, create_account, v1::CreateAccountRequest, v1::CreateAccountResponse, |service, request| {
        let deadline = Deadline::of(&request, Duration::ZERO);
        let answer = async {
            let new = create_account_from_proto(request.get_ref(), &access::caller().name())?;
            Ok(v1::CreateAccountResponse {
                header: Some(service.create_account(new, &request.get_ref().team, deadline).await?),
            })
        };
        service.replica.respond(answer.await)
    });
    calls!(AccessService, |service, request, deadline| {
        list_accounts(ListAccountsRequest) -> ListAccountsResponse = service.list_accounts(request, deadline);
        enrol_agent(EnrolAgentRequest) -> EnrolAgentResponse = service.enroll_agent(&request, deadline);
        remove_account(RemoveAccountRequest) -> RemoveAccountResponse = service.remove_account(request, deadline);
    });
}
