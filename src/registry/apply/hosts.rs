//! Applies the commands that add, drain and remove managed hosts, and follows each host's agent through its life.
//!
//! How many hosts a pool should have is decided by the controller. This module only enforces the maximum and the order
//! of states.
//!
//! # Invariants
//!
//! * A host enters Deleting only when it has no worker that is not Retired, and loses its accounts in the same entry.
//! * Only an operator, or the disappearance of the machine, ends an operator's hold on a host.
//! * A restored cluster changes no host on request or by deadline until its fleet is adopted.

mod results;
mod starts;

use std::sync::Arc;

use crate::command::{NewAccount, Operation};
use crate::event::EventKind;
use crate::id::{AccountId, AgentId, PoolId, SecretHash, WorkerId};
use crate::limits;
use crate::model::account::{Account, Role, Scope};
use crate::model::host::{FleetFailure, Host, HostAction, HostChange, HostId, HostRules, HostState};
use crate::model::worker::{HostHold, MoveOrigin, Source, StateKind, TargetState, Worker};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::scheduling::selector::Labels;
use crate::time::LogTime;
use crate::violation::Violations;

use super::entry::{Entry, validate_actor_and_reason};
use super::pools::check_etag;

/// The actor name that events show when the registry itself retires the remaining workers of a draining host.
const DRAIN_ACTOR: &str = "hosts";

/// The conditions that block a drain, in addition to the running jobs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DrainWait {
    /// The workers that an operator keeps out of service, and the unread results of detached jobs.
    HoldsAndResults,
    Holds,
    Nothing,
}

impl Entry<'_> {
    pub(super) fn manage_hosts(
        &mut self,
        pool: &PoolId,
        action: &HostAction,
        actor: &Arc<str>,
    ) -> Result<Outcome, Refusal> {
        self.require_feature_level(action.feature_level())?;
        self.pool(pool)?;
        validate_action(action, actor)?;
        if self.state.fleet(pool).awaits_adoption && *action != HostAction::Adopt {
            return Err(Refusal::HostsNotAdopted { pool: pool.clone() });
        }

        let id = |host: &Arc<str>| (pool.clone(), host.clone());
        let mut host = Arc::default();
        match action {
            HostAction::Add { etag, invite, workers, labels } => {
                let known = self.state.hosts_of(pool).find(|(_, host)| host.invite == *invite);
                host = match known {
                    Some((name, _)) => name.clone(),
                    None => {
                        check_etag(Some(*etag), self.state.fleet(pool).etag)?;
                        self.add_host(pool, *invite, *workers, labels, actor)?
                    }
                };
            }
            HostAction::Drain { host, etag, reason } => {
                self.drain_host(&id(host), *etag, DrainWait::Holds, actor, reason)?
            }
            HostAction::DrainKeepingResults { host, etag, reason } => {
                self.drain_host(&id(host), *etag, DrainWait::HoldsAndResults, actor, reason)?
            }
            HostAction::DrainGone { host, etag, reason } => {
                // A connected agent proves that the machine exists.
                let is_silent = self.host(&id(host))?.silent_since.is_some();
                let wait = if is_silent { DrainWait::Nothing } else { DrainWait::Holds };
                self.drain_host(&id(host), *etag, wait, actor, reason)?
            }
            HostAction::ReportResults { host, unread } => self.record_unread_results(&id(host), unread)?,
            HostAction::CheckIn => {
                self.state.controllers_seen.put(pool.clone(), self.moment.at);
            }
            HostAction::Remove { host } => self.remove_host(&id(host), actor)?,
            HostAction::FailCreation { host, error } => self.fail_creation(&id(host), error, actor)?,
            HostAction::ReportProvider { error } => self.report_provider(pool, error.as_ref(), actor),
            HostAction::Adopt => self.adopt_fleet(pool, actor),
        }

        Ok(Outcome::HostsChanged { host, etag: self.state.fleet(pool).etag })
    }

    /// Handles an autoscaled host whose deadline has passed. If the host is draining, retires its remaining workers.
    /// Otherwise it has failed to join the cluster in time, and its deletion begins.
    pub(super) fn advance_host(&mut self, pool: &PoolId, name: &Arc<str>) -> Result<Outcome, Refusal> {
        let id = &(pool.clone(), name.clone());
        let host = self.host(id)?;
        self.check_deadline_passed(host.deadline.ok_or(Refusal::NothingOwed)?)?;
        if host.state == HostState::Draining {
            self.retire_workers_of_host(id, DrainWait::Holds, &DRAIN_ACTOR.into());
        } else {
            if host.is_expected() {
                let error = format!("it did not join within {}", self.host_rules(pool).boot_timeout);
                self.record_start_failure(id, &error.into(), &Arc::default());
            }
            self.begin_deletion(id, &Arc::default());
        }
        Ok(Outcome::HostsChanged { host: name.clone(), etag: self.state.fleet(pool).etag })
    }

    fn host(&self, id: &HostId) -> Result<&Host, Refusal> {
        self.state.hosts.get(id).ok_or_else(|| Refusal::HostNotFound { pool: id.0.clone(), host: id.1.clone() })
    }

    fn host_rules(&self, pool: &PoolId) -> HostRules {
        self.state.pools.get(pool).expect("every host has a pool").spec.hosts
    }

    fn add_host(
        &mut self,
        pool: &PoolId,
        invite: SecretHash,
        workers: u32,
        labels: &Labels,
        actor: &Arc<str>,
    ) -> Result<Arc<str>, Refusal> {
        let rules = self.host_rules(pool);
        if self.state.host_count(pool) >= rules.max {
            return Err(Refusal::TooManyHosts { pool: pool.clone(), limit: rules.max });
        }

        let prefix = self.state.fleet(pool).name_prefix(pool);
        let name: Arc<str> = format!("{prefix}{:016x}", self.state.group().next_token).into();
        let account = AccountId(name.clone());
        if self.state.accounts.get(&account).is_some() {
            return Err(Refusal::AccountExists { account });
        }

        // Like the accounts of agents, invites leave room for the accounts of people.
        self.make_room_for_account(Role::Agent)?;
        self.renew_fleet_etag(pool);
        let pools = Scope(vec![pool.0.clone()]);
        let (role, made) = (Role::Join, self.moment);
        let row = Account {
            secret: invite,
            role,
            pools,
            expires_at: None,
            uses: Some(1),
            actor: actor.clone(),
            made,
            extensions: Default::default(),
        };
        self.state.put_account(&account, row);

        let host = Host {
            state: HostState::Starting,
            since: self.now(),
            added_at: self.now(),
            deadline: Some(self.now() + rules.boot_timeout),
            invite,
            workers,
            labels: labels.clone(),
            agent: None,
            silent_since: None,
            reason: Arc::default(),
        };
        let id = (pool.clone(), name.clone());
        self.state.add_host(id.clone(), host);
        self.emit_host_event(&id, HostChange::Entered(HostState::Starting), actor, &Arc::default());
        Ok(name)
    }

    /// Sets the etag of a pool's managed hosts to the next value of the fencing token counter. Host names contain that
    /// counter, so this also ensures that no name is used twice.
    fn renew_fleet_etag(&mut self, pool: &PoolId) {
        let etag = self.state.issue_fencing_token().0;
        self.state.change_fleet(pool, |fleet| fleet.etag = etag);
    }

    fn drain_host(
        &mut self,
        id: &HostId,
        etag: Option<u64>,
        wait: DrainWait,
        actor: &Arc<str>,
        reason: &Arc<str>,
    ) -> Result<(), Refusal> {
        let state = self.host(id)?.state;
        let stops_keeping_results = wait != DrainWait::HoldsAndResults
            && self.state.host_statuses.get(id).is_some_and(|status| status.drain_keeps_results);
        let ends_holds = wait == DrainWait::Nothing && state == HostState::Draining;
        if state >= HostState::Draining && !stops_keeping_results && !ends_holds {
            return Ok(());
        }
        check_etag(etag, self.state.fleet(&id.0).etag)?;
        self.renew_fleet_etag(&id.0);

        self.fail_unchecked_start(id, actor);
        self.state.change_host(id, |host| host.reason = reason.clone());
        if state == HostState::Starting {
            self.begin_deletion(id, actor);
            return Ok(());
        }

        self.state.change_host_status(id, |status| status.drain_keeps_results = wait == DrainWait::HoldsAndResults);
        if state == HostState::Running {
            self.enter_host_state(id, HostState::Draining, actor);
            // A request with an etag comes from a controller, which may have chosen this host before a worker was
            // cordoned. Such a request must not override the cordon.
            if etag.is_none() {
                self.override_cordons(id, actor, reason);
            }
        }
        self.retire_workers_of_host(id, wait, actor);
        Ok(())
    }

    /// Retires the workers that block their host's deletion only because they are cordoned.
    fn override_cordons(&mut self, id: &HostId, actor: &Arc<str>, reason: &Arc<str>) {
        let host = self.state.hosts.get(id).expect("the caller has found the host");
        let workers = host.agent.iter().flat_map(|agent| self.state.workers_of(agent));
        let cordoned =
            workers.filter(|worker| self.state.holds_host(worker) && worker.host_hold() == Some(HostHold::Cordon));

        for worker in cordoned.map(|worker| worker.id.clone()).collect::<Vec<_>>() {
            self.retire_for_host(&worker, actor, reason);
        }
    }

    /// Retires a worker after its lease, because its host is being drained.
    fn retire_for_host(&mut self, id: &WorkerId, actor: &Arc<str>, reason: &Arc<str>) {
        let retire =
            Operation::WithSource { source: Source::System, operation: Box::new(Operation::Retire { now: false }) };
        self.operate(id, &retire, actor, reason, None)
            .expect("a worker that holds its host or is not Retired can be retired");
    }

    /// Retires the workers of a Draining host, each after its lease. `wait` decides whether to skip the workers that an
    /// operator holds.
    ///
    /// Moves the host to Deleting once all its workers are Retired. An operator's hold, a former holder or unread
    /// results can delay that.
    fn retire_workers_of_host(&mut self, id: &HostId, wait: DrainWait, actor: &Arc<str>) {
        let host = self.state.hosts.get(id).expect("the caller has found the host");
        let agent = host.agent.clone().expect("a Draining host has an agent");
        let reason = host.reason.clone();
        let is_retired = |worker: &Worker| worker.state.kind() == StateKind::Retired;
        let will_retire = |worker: &Worker| {
            let is_working = matches!(worker.state.kind(), StateKind::Busy | StateKind::Cleaning);
            let next = worker.pending_move.as_ref();
            is_working && next.is_some_and(|next| next.then == TargetState::Retired && next.by == MoveOrigin::Operator)
        };
        let workers = self.state.workers_of(&agent).filter(|worker| {
            if self.state.holds_host(worker) {
                wait == DrainWait::Nothing
            } else {
                !is_retired(worker) && !will_retire(worker)
            }
        });
        let workers: Vec<WorkerId> = workers.map(|worker| worker.id.clone()).collect();
        for worker in workers {
            self.retire_for_host(&worker, actor, &reason);
        }

        let mut deadline = self.now() + self.host_rules(&id.0).boot_timeout;
        if self.state.workers_of(&agent).all(|worker| is_retired(worker) && !self.state.holds_host(worker)) {
            let holders_stop_by = self.end_of_handovers(&agent).filter(|_| wait != DrainWait::Nothing);
            match self.end_of_wait_for_results(id, &agent).max(holders_stop_by) {
                Some(end) => deadline = deadline.min(end),
                None => return self.begin_deletion(id, actor),
            }
        }
        self.state.change_host(id, |host| host.deadline = Some(deadline));
    }

    /// Returns the time until which a former holder may still be using one of the agent's workers.
    fn end_of_handovers(&self, agent: &AgentId) -> Option<LogTime> {
        let deadlines = self.state.workers_of(agent).filter_map(|worker| self.state.handover_deadline(&worker.id));
        deadlines.max().filter(|_| self.has_feature_level(limits::ORDER_SOURCES_LEVEL))
    }

    fn begin_deletion(&mut self, id: &HostId, actor: &Arc<str>) {
        self.discard_results(id);
        if let Some(agent) = self.state.hosts.get(id).and_then(|host| host.agent.clone()) {
            if let Some(session) = self.state.agents.get(&agent).and_then(|row| row.session) {
                self.end_session(session).expect("the session of an agent's row is live");
            }
            // An administrator may have removed the account already.
            drop(self.remove_account(&AccountId::of_agent(&agent)));
        }
        self.enter_host_state(id, HostState::Deleting, actor);
    }

    /// Moves a managed host to Running, Draining or Deleting, and revokes the one-use credential (invite) with which it
    /// could join the cluster.
    fn enter_host_state(&mut self, id: &HostId, state: HostState, actor: &Arc<str>) {
        let host = self.state.hosts.get(id).expect("the caller has found the host");
        let reason = host.reason.clone();
        let invite = AccountId(id.1.clone());
        // The name never returns, so the token need not be remembered as revoked.
        if self.state.accounts.get(&invite).is_some_and(|account| account.secret == host.invite) {
            self.state.remove_account(&invite);
        }
        let now = self.now();
        self.state.change_host(id, |host| {
            host.state = state;
            host.since = now;
            host.deadline = None;
            host.labels.clear();
        });
        self.emit_host_event(id, HostChange::Entered(state), actor, &reason);
    }

    fn remove_host(&mut self, id: &HostId, actor: &Arc<str>) -> Result<(), Refusal> {
        let host = self.host(id)?;
        if host.state != HostState::Deleting {
            return Err(Refusal::HostInUse { pool: id.0.clone(), host: id.1.clone() });
        }
        if let Some(agent) = host.agent.clone() {
            let workers: Vec<WorkerId> = self.state.workers_of(&agent).map(|worker| worker.id.clone()).collect();
            workers.iter().for_each(|worker| self.remove_retired_worker(worker));
            // The tombstone would keep the agent from using an older invite, but its only invite is gone.
            let account = AccountId::of_agent(&agent);
            if self.state.accounts.get(&account).is_some_and(Account::is_removed) {
                self.state.remove_account(&account);
            }
        }
        self.state.remove_host(id);
        self.emit_host_event(id, HostChange::Removed, actor, &Arc::default());
        Ok(())
    }

    fn report_provider(&mut self, pool: &PoolId, error: Option<&Arc<str>>, actor: &Arc<str>) {
        let previous = self.state.fleet(pool).provider_failure;
        let at = previous.as_ref().map_or(self.now(), |previous| previous.at);
        let failure = error.map(|error| FleetFailure { at, error: error.clone() });
        self.state.change_fleet(pool, |fleet| fleet.provider_failure = failure);
        if let Some(error) = error.filter(|_| previous.is_none()) {
            self.emit_host_event(&(pool.clone(), Arc::default()), HostChange::Failed, actor, error);
        }
    }

    fn adopt_fleet(&mut self, pool: &PoolId, actor: &Arc<str>) {
        if !self.state.fleet(pool).awaits_adoption {
            return;
        }
        self.state.change_fleet(pool, |fleet| fleet.awaits_adoption = false);
        let now = self.now();
        let boot_timeout = self.host_rules(pool).boot_timeout;
        self.change_hosts_of(pool, |host| match host.state {
            HostState::Starting => host.deadline = Some(now + boot_timeout),
            HostState::Draining => host.deadline = Some(now),
            // The agents may have been told of the new cluster only now.
            HostState::Running => host.silent_since = host.silent_since.map(|_| now),
            HostState::Deleting => host.since = now,
        });
        self.emit_host_event(&(pool.clone(), Arc::default()), HostChange::Adopted, actor, &Arc::default());
    }

    /// Suspends host management after a restore from backup, until an administrator confirms that this cluster owns
    /// each pool's machines. The restore may be a drill, in which case they still belong to the original cluster.
    pub(super) fn suspend_fleets(&mut self) {
        let pools = self.state.pools().filter(|pool| pool.closed.is_none());
        let pools = pools.filter(|pool| pool.spec.hosts.max > 0 || self.state.fleets.get(&pool.id).is_some());
        let pools: Vec<PoolId> = pools.map(|pool| pool.id.clone()).collect();
        for pool in pools {
            self.state.change_fleet(&pool, |fleet| fleet.awaits_adoption = true);
            self.change_hosts_of(&pool, |host| host.deadline = None);
        }
    }

    fn change_hosts_of(&mut self, pool: &PoolId, change: impl Fn(&mut Host)) {
        let names: Vec<Arc<str>> = self.state.hosts_of(pool).map(|(name, _)| name.clone()).collect();
        for name in names {
            self.state.change_host(&(pool.clone(), name), &change);
        }
    }

    /// Returns the managed host for which a joining agent's credential was issued, or `None` if the credential belongs
    /// to no managed host.
    ///
    /// # Errors
    /// Refuses an agent that the cluster already knows, because a Starting host must have no workers.
    pub(super) fn invited_host(&self, new_account: &NewAccount) -> Result<Option<HostId>, Refusal> {
        let find_host = || {
            let name = new_account.join.as_ref()?;
            let invite = self.state.accounts.get(name)?;
            let id = (PoolId(invite.pools.0.first()?.clone()), name.0.clone());
            self.state.hosts.get(&id).is_some_and(|host| host.invite == invite.secret).then_some(id)
        };
        let Some((id, agent)) = find_host().zip(new_account.account.agent()) else { return Ok(None) };
        if self.state.agents.get(&agent).is_some() || self.state.host_of_agent(&agent).is_some() {
            return Err(Refusal::JoinSpent { account: AccountId(id.1) });
        }
        Ok(Some(id))
    }

    /// Returns `true` if the agent runs on an autoscaled host that is being drained or deleted, and so may not register
    /// further workers.
    pub(super) fn is_host_leaving(&self, agent: &AgentId) -> bool {
        self.state.host_of_agent(agent).is_some_and(|(_, host)| host.state >= HostState::Draining)
    }

    /// Records that the agent of a managed host has opened a session, and moves the host to Running if it has a worker.
    pub(super) fn host_connected(&mut self, agent: &AgentId) {
        let Some((id, host)) = self.state.host_of_agent(agent) else { return };
        let has_joined = host.state == HostState::Starting && self.state.workers_of(agent).next().is_some();
        let id = id.clone();
        self.state.change_host(&id, |host| host.silent_since = None);
        if !has_joined {
            return;
        }
        self.state.change_host(&id, |host| host.reason = Arc::default());
        self.enter_host_state(&id, HostState::Running, &Arc::default());
        self.record_join(&id);
    }

    /// Records that the session of an agent has ended, if it runs on a managed host.
    pub(super) fn host_disconnected(&mut self, agent: &AgentId) {
        let now = self.now();
        if let Some(id) = self.state.index.hosts.by_agent.get(agent).cloned() {
            self.state.change_host(&id, |host| host.silent_since = Some(now));
        }
    }

    /// Moves the deadline of the agent's host to now if the host is Draining, so that the leader checks again whether
    /// it can be deleted.
    pub(super) fn wake_draining_host(&mut self, agent: &AgentId) {
        let now = self.now();
        let is_waiting = |host: &Host| host.state == HostState::Draining && host.deadline.is_some_and(|at| at > now);
        if let Some(id) = self.state.host_of_agent(agent).filter(|(_, host)| is_waiting(host)).map(|(id, _)| id.clone())
        {
            self.state.change_host(&id, |host| host.deadline = Some(now));
        }
    }

    fn emit_host_event(&mut self, id: &HostId, change: HostChange, actor: &Arc<str>, because: &Arc<str>) {
        let (pool, host) = id.clone();
        self.emit_event(EventKind::Host { pool, host, change, actor: actor.clone(), because: because.clone() });
    }
}

fn validate_action(action: &HostAction, actor: &str) -> Result<(), Refusal> {
    let mut violations = Violations::default();
    let reason: &str = match action {
        HostAction::Add { invite, workers, labels, .. } => {
            if *workers == 0 {
                violations.add("workers", "must be at least 1");
            }
            if *invite == SecretHash::default() {
                violations.add("invite", "must not be all zeros");
            }
            violations.check_at_most("workers", *workers as usize, limits::WORKERS_PER_AGENT_MAX);
            violations.check_at_most("labels", labels.len(), limits::LABELS_MAX);
            ""
        }
        HostAction::Drain { reason, .. }
        | HostAction::DrainKeepingResults { reason, .. }
        | HostAction::DrainGone { reason, .. } => reason,
        HostAction::ReportResults { unread, .. } => {
            violations.check_at_most("unread", unread.len(), limits::UNREAD_RESULTS_MAX);
            ""
        }
        HostAction::FailCreation { error, .. } | HostAction::ReportProvider { error: Some(error) } => {
            if error.is_empty() {
                violations.add("error", "must not be empty");
            }
            error
        }
        HostAction::Remove { .. }
        | HostAction::ReportProvider { error: None }
        | HostAction::Adopt
        | HostAction::CheckIn => "",
    };

    violations.into_result()?;
    validate_actor_and_reason(actor, reason)
}
