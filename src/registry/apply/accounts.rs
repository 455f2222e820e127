//! Applies the commands that create and remove accounts, including the accounts of joining agents.
//!
//! Expired accounts are kept so that a caller can be told why its token is refused. They are deleted when a limit is
//! reached. The server authorizes these commands before it proposes them.
//!
//! # Invariants
//!
//! * An agent's account is tied to the agent's known key, so nobody can join under the ID of an existing agent.
//! * A removed agent cannot rejoin with the join token that its host may still have. It needs a join account created
//!   after the removal.
//! * For any other account, a token that was revoked or has expired never becomes valid again.

use std::sync::Arc;

use crate::command::NewAccount;
use crate::id::{AccountId, AgentId, SecretHash};
use crate::limits;
use crate::model::account::{Account, Role};
use crate::model::job::LiveJob;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::violation::Violations;

use super::entry::{Entry, validate_actor_and_reason};

impl Entry<'_> {
    pub(super) fn create_account(
        &mut self,
        new_account: &NewAccount,
        team: Option<&Arc<str>>,
    ) -> Result<Outcome, Refusal> {
        self.require_feature_level(if team.is_some() { limits::CACHES_LEVEL } else { limits::ACCOUNTS_LEVEL })?;
        if new_account.role == Role::Hosts {
            self.require_feature_level(limits::HOSTS_LEVEL)?;
        }
        validate_account(new_account, team)?;

        // Repeating a request with the same secret succeeds, so that clients can retry it.
        let id = &new_account.account;
        let now = self.now();
        let known = self.state.accounts.get(id).filter(|known| !known.is_removed());
        if known.is_some_and(|known| known.secret != new_account.secret) {
            return Err(Refusal::AccountExists { account: id.clone() });
        }
        if self.remembers_tokens_of(id) {
            self.check_repeated_creation(new_account, team)?;
        }
        if known.is_some_and(|known| !known.has_expired(now)) {
            return Ok(Outcome::AccountMade { account: id.clone() });
        }

        if team.is_none() {
            self.check_team_name_is_free(new_account)?;
        }
        self.check_agent_key(new_account)?;
        self.check_join_account(new_account)?;
        let invited_host = self.invited_host(new_account)?;
        self.make_room_for_account(new_account.role)?;

        if let Some(host) = invited_host {
            self.state.change_host(&host, |host| host.agent = id.agent());
        }
        let mut expires_at = new_account.lifetime.map(|lifetime| now + lifetime);
        if let Some(agent) = id.agent() {
            expires_at = Some(now + limits::AGENT_ACCOUNT_KEPT);
            if let Some(row) = self.state.agents.edit(&agent) {
                row.key = new_account.secret;
                expires_at = None;
            }
        }

        let join = new_account.join.as_ref().and_then(|join| self.state.accounts.edit(join));
        if let Some(uses) = join.and_then(|join| join.uses.as_mut()) {
            *uses -= 1;
            self.record_revocation();
        }

        let account = Account {
            secret: new_account.secret,
            role: new_account.role,
            pools: new_account.pools.clone(),
            expires_at,
            uses: new_account.uses,
            actor: new_account.actor.clone(),
            made: self.moment,
            extensions: Default::default(),
        };
        self.state.put_account(id, account);
        if let Some(team) = team {
            self.state.teams.put(id.clone(), team.clone());
        }
        Ok(Outcome::AccountMade { account: id.clone() })
    }

    pub(super) fn remove_account(&mut self, id: &AccountId) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::ACCOUNTS_LEVEL)?;
        let known = self.state.accounts.get(id).is_some_and(|known| !known.is_removed());
        let agent = id.agent();
        // An agent that joined before accounts existed has no account, but its key is still trusted.
        let has_trusted_key =
            |agent: &AgentId| self.state.agents.get(agent).is_some_and(|row| row.key != SecretHash::default());
        if !known && !agent.as_ref().is_some_and(has_trusted_key) {
            return Err(Refusal::AccountNotFound { account: id.clone() });
        }
        self.delete_account(id);
        if let Some(agent) = agent {
            self.revoke_agent(id, &agent);
        }
        self.record_revocation();
        Ok(Outcome::AccountRemoved { account: id.clone() })
    }

    pub(super) fn revoke_account(
        &mut self,
        id: &AccountId,
        stops_jobs: bool,
        actor: &Arc<str>,
    ) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::REVOCATIONS_LEVEL)?;
        validate_actor_and_reason(actor, "")?;
        let jobs = self.state.jobs_of_account(id);
        let removed = match jobs.len() as u64 {
            0 => self.remove_account(id)?,
            jobs if !stops_jobs => return Err(Refusal::AccountHasJobs { account: id.clone(), jobs }),
            // The account may have been removed earlier, while its jobs were kept.
            _ => self.remove_account(id).unwrap_or_else(|_| Outcome::AccountRemoved { account: id.clone() }),
        };

        // A removed agent receives no more assignments, so its free workers must leave the pool.
        if let Some(session) = id.agent().and_then(|agent| self.state.agents.get(&agent)?.session) {
            self.end_session(session).expect("the session is live");
        }

        // Ending a wait can free a worker for another wait of this account, which is then a running job.
        let reason = Arc::from(limits::ACCOUNT_REMOVED_REASON);
        for job in jobs.iter().filter(|job| matches!(job, LiveJob::Waiting(_))) {
            drop(self.stop_job(job, actor, &reason));
        }
        for job in self.state.jobs_of_account(id) {
            self.stop_job(&job, actor, &reason).expect("the job is running");
        }
        Ok(removed)
    }

    fn record_revocation(&mut self) {
        if self.has_feature_level(limits::REVOCATIONS_LEVEL) {
            self.state.last_revocation.put((), self.moment.revision);
        }
    }

    /// Refuses an account that names no team if other accounts are in the team that it would get from its name.
    fn check_team_name_is_free(&self, new_account: &NewAccount) -> Result<(), Refusal> {
        let name = new_account.account.as_str();
        let mut violations = Violations::default();
        if self.has_feature_level(limits::REVOCATIONS_LEVEL)
            && new_account.role <= Role::Admin
            && self.state.teams.iter().any(|(member, team)| **team == *name && *member != new_account.account)
        {
            let why = format!("must be set, because there is a team named {name}; to join it, set the team to {name}");
            violations.add("team", why);
        }
        violations.into_result()
    }

    /// Returns `true` if the registry remembers this account's revoked access tokens, so that they cannot be used
    /// again. It does not do so for agents, because an agent's token is its key, which it keeps when it joins again.
    fn remembers_tokens_of(&self, id: &AccountId) -> bool {
        self.state.feature_level() >= limits::REVOKED_TOKENS_LEVEL && id.agent().is_none()
    }

    /// Deletes an account, and remembers its token so that the token cannot create the account again.
    fn delete_account(&mut self, id: &AccountId) {
        if let Some(account) = self.state.accounts.get(id).filter(|_| self.remembers_tokens_of(id)) {
            let mut revoked = self.state.revoked_tokens.get(id).cloned().unwrap_or_default();
            revoked.push(account.secret);
            self.state.revoked_tokens.put(id.clone(), revoked);
        }
        self.state.remove_account(id);
    }

    /// Refuses to create an account if its access token was revoked earlier, or if the account already exists with
    /// different settings.
    fn check_repeated_creation(&self, new_account: &NewAccount, team: Option<&Arc<str>>) -> Result<(), Refusal> {
        let id = &new_account.account;
        let known = self.state.accounts.get(id);
        let was_revoked = self.state.revoked_tokens.get(id).is_some_and(|hashes| hashes.contains(&new_account.secret));
        if was_revoked || known.is_some_and(|known| known.has_expired(self.now())) {
            return Err(Refusal::TokenRevoked { account: id.clone() });
        }
        let Some(known) = known else { return Ok(()) };
        // The account stores only the uses that remain, which may be fewer than were requested.
        let has_same_uses = known.uses.is_some() == new_account.uses.is_some() && known.uses <= new_account.uses;
        let has_same_access = known.role == new_account.role && known.pools == new_account.pools;
        let has_same_lifetime = known.expires_at == new_account.lifetime.map(|lifetime| known.made.at + lifetime);
        let has_same_team = self.state.team(id) == team.map_or(id.as_str(), |team| &**team);
        let is_same = has_same_access && has_same_team && has_same_lifetime && has_same_uses;
        if is_same { Ok(()) } else { Err(Refusal::AccountExists { account: id.clone() }) }
    }

    /// Clears an agent's key and stores a tombstone for its account, so that the agent cannot rejoin on its own. If the
    /// account table is full, the removal succeeds without a tombstone.
    fn revoke_agent(&mut self, id: &AccountId, agent: &AgentId) {
        let mut expires_at = Some(self.now() + limits::AGENT_ACCOUNT_KEPT);
        if let Some(row) = self.state.agents.edit(agent) {
            row.key = SecretHash::default();
            expires_at = None;
        }
        if self.make_room_for_account(Role::Agent).is_ok() {
            self.state.put_account(id, Account::removed(self.moment, expires_at));
        }
    }

    /// Refuses a key that differs from the agent's known key. An agent without a key may register a new one.
    fn check_agent_key(&self, new_account: &NewAccount) -> Result<(), Refusal> {
        let Some(agent) = new_account.account.agent() else { return Ok(()) };
        let known = self.state.agents.get(&agent).map(|row| row.key);
        let is_mismatch = known.is_some_and(|key| key != new_account.secret && key != SecretHash::default());
        if is_mismatch { Err(Refusal::AgentKeyMismatch { agent }) } else { Ok(()) }
    }

    /// Refuses a joining agent if the join account (the credential with which agents enroll) is missing, has no uses
    /// left, or was created before the agent was removed.
    fn check_join_account(&self, new_account: &NewAccount) -> Result<(), Refusal> {
        let Some(join) = &new_account.join else { return Ok(()) };
        let removed = self.state.accounts.get(&new_account.account).filter(|account| account.is_removed());
        let is_older = |account: &Account| removed.is_some_and(|removed| account.made.revision < removed.made.revision);
        match self.state.accounts.get(join) {
            Some(account) if account.uses == Some(0) || is_older(account) => {
                Err(Refusal::JoinSpent { account: join.clone() })
            }
            Some(_) => Ok(()),
            None => Err(Refusal::AccountNotFound { account: join.clone() }),
        }
    }

    /// Makes room for a new account by deleting expired ones if its limit is reached, and fails if too few have
    /// expired. This changes the state, so the caller must not refuse the command afterward.
    pub(super) fn make_room_for_account(&mut self, role: Role) -> Result<(), Refusal> {
        let has_own_limit = self.has_feature_level(limits::EXACT_LIMITS_LEVEL);
        let (all, others) = (self.state.accounts.len(), self.state.index.other_accounts);
        // A cluster can have too many other accounts from before their limit. Those keep taking the room of agents.
        let of_hosts = all - others.min(limits::ACCOUNTS_RESERVED);
        let (count, limit) = match (has_own_limit, role.is_per_host()) {
            (true, true) => (of_hosts, limits::ACCOUNTS_MAX),
            // Earlier invites may have taken some of the reserve.
            (true, false) => (others.max(all.saturating_sub(limits::ACCOUNTS_MAX)), limits::ACCOUNTS_RESERVED),
            (false, _) if role == Role::Agent => (all, limits::ACCOUNTS_MAX),
            (false, _) => (all, limits::ACCOUNTS_MAX + limits::ACCOUNTS_RESERVED),
        };
        if count < limit {
            return Ok(());
        }

        let needed = if has_own_limit { count + 1 - limit } else { 1 };
        let makes_room = |id: &&AccountId| {
            let is_same_kind = |account: &Account| account.role.is_per_host() == role.is_per_host();
            !has_own_limit || self.state.accounts.get(id).is_some_and(is_same_kind)
        };
        let now = self.now();
        let expired = self.state.index.account_ends.iter().take_while(|(at, _)| *at <= now).map(|(_, id)| id);
        let expired: Vec<_> = expired.filter(makes_room).take(needed.max(limits::TRIM_ROWS_MAX)).cloned().collect();
        if expired.len() < needed {
            return Err(Refusal::TooManyAccounts { limit: limit as u64 });
        }

        for id in expired {
            self.delete_account(&id);
        }
        Ok(())
    }
}

/// Validates the fields of a new account.
fn validate_account(new_account: &NewAccount, team: Option<&Arc<str>>) -> Result<(), Refusal> {
    let mut violations = Violations::default();
    team.into_iter().for_each(|team| violations.check_name("team", team, limits::NAME_BYTES_MAX));
    violations.check_name("name", new_account.account.as_str(), limits::ID_BYTES_MAX);
    if (new_account.role == Role::Agent) != new_account.account.agent().is_some() {
        violations.add("name", "must begin with agents/ for an agent, and for no other account");
    }
    if new_account.pools.0.is_empty() {
        violations.add("pools", "must not be empty");
    }
    violations.check_at_most("pools", new_account.pools.0.len(), limits::ACCOUNT_POOLS_MAX);
    new_account.pools.0.iter().for_each(|pattern| violations.check_name("pools", pattern, limits::NAME_BYTES_MAX + 1));
    violations.check_at_most("actor", new_account.actor.len(), limits::ID_BYTES_MAX);
    violations.into_result()
}
