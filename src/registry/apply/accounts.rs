//! Accounts: operators make and remove them, and agents join by one.
//!
//! Expired accounts stay, so that whoever presents their token is told why it is refused. They go when there is no room.
//!
//! Invariants
//! * An agent's account belongs to the key by which the agent is known: nobody joins as an agent that exists.
//! * An agent that was removed stays out: its host may still have the token by which it joined. It is admitted again by a join
//!   account that was made since.
//!
//! Never here: whether the caller may; the server decides that.

use std::sync::Arc;

use crate::account::{Account, Role};
use crate::command::NewAccount;
use crate::id::{AccountId, AgentId, SecretHash};
use crate::limits;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::violation::Violations;

use super::entry::Entry;

impl Entry<'_> {
    pub(super) fn create_account(&mut self, new: &NewAccount, team: Option<&Arc<str>>) -> Result<Outcome, Refusal> {
        self.judge_level(if team.is_some() { limits::CACHES_LEVEL } else { limits::ACCOUNTS_LEVEL })?;
        judge(new, team)?;
        let (id, now) = (&new.account, self.now());
        let known = self.state.accounts.get(id).filter(|known| !known.is_removed());
        if known.is_some_and(|known| known.secret != new.secret) {
            return Err(Refusal::AccountExists { account: id.clone() });
        }
        if known.is_some_and(|known| !known.has_expired(now)) {
            return Ok(Outcome::AccountMade { account: id.clone() });
        }
        self.judge_agent_key(new)?;
        self.judge_join(new)?;
        self.make_room_for_account(new.role)?;
        let mut expires_at = new.lifetime.map(|lifetime| now + lifetime);
        if let Some(agent) = id.agent() {
            expires_at = Some(now + limits::AGENT_ACCOUNT_KEPT);
            if let Some(row) = self.state.agents.edit(&agent) {
                row.key = new.secret;
                expires_at = None;
            }
        }
        let join = new.join.as_ref().and_then(|join| self.state.accounts.edit(join));
        if let Some(uses) = join.and_then(|join| join.uses.as_mut()) {
            *uses -= 1;
        }
        let (secret, role, pools, uses) = (new.secret, new.role, new.pools.clone(), new.uses);
        let account = Account { secret, role, pools, expires_at, uses, actor: new.actor.clone(), made: self.moment };
        self.state.put_account(id, account);
        if let Some(team) = team {
            self.state.teams.put(id.clone(), team.clone());
        }
        Ok(Outcome::AccountMade { account: id.clone() })
    }

    pub(super) fn remove_account(&mut self, id: &AccountId) -> Result<Outcome, Refusal> {
        self.judge_level(limits::ACCOUNTS_LEVEL)?;
        let (known, agent) = (self.state.accounts.get(id).is_some_and(|known| !known.is_removed()), id.agent());
        // The key of an agent is believed without an account too, where the agent was there before accounts were.
        let believed =
            |agent: &AgentId| self.state.agents.get(agent).is_some_and(|row| row.key != SecretHash::default());
        if !known && !agent.as_ref().is_some_and(believed) {
            return Err(Refusal::AccountNotFound { account: id.clone() });
        }
        self.state.remove_account(id);
        if let Some(agent) = agent {
            self.keep_out(id, &agent);
        }
        Ok(Outcome::AccountRemoved { account: id.clone() })
    }

    /// Forgets the key of an agent, and remembers that it was removed. Without room for that the removal still counts.
    fn keep_out(&mut self, id: &AccountId, agent: &AgentId) {
        let mut expires_at = Some(self.now() + limits::AGENT_ACCOUNT_KEPT);
        if let Some(row) = self.state.agents.edit(agent) {
            row.key = SecretHash::default();
            expires_at = None;
        }
        if self.make_room_for_account(Role::Agent).is_ok() {
            self.state.put_account(id, Account::removed(self.moment, expires_at));
        }
    }

    /// Refuses a key that is not the one of an agent that is known; one without a key may have a new one.
    fn judge_agent_key(&self, new: &NewAccount) -> Result<(), Refusal> {
        let Some(agent) = new.account.agent() else { return Ok(()) };
        let known = self.state.agents.get(&agent).map(|row| row.key);
        let strange = known.is_some_and(|key| key != new.secret && key != SecretHash::default());
        if strange { Err(Refusal::AgentKeyMismatch { agent }) } else { Ok(()) }
    }

    /// Refuses an agent whose join account is gone or used up, or older than the agent's removal.
    fn judge_join(&self, new: &NewAccount) -> Result<(), Refusal> {
        let Some(join) = &new.join else { return Ok(()) };
        let removed = self.state.accounts.get(&new.account).filter(|account| account.is_removed());
        let is_older = |account: &Account| removed.is_some_and(|removed| account.made.revision < removed.made.revision);
        match self.state.accounts.get(join) {
            Some(account) if account.uses == Some(0) || is_older(account) => {
                Err(Refusal::JoinSpent { account: join.clone() })
            }
            Some(_) => Ok(()),
            None => Err(Refusal::AccountNotFound { account: join.clone() }),
        }
    }

    /// Removes expired accounts where there are too many. Nothing may be refused after it.
    fn make_room_for_account(&mut self, role: Role) -> Result<(), Refusal> {
        let limit = limits::ACCOUNTS_MAX + if role == Role::Agent { 0 } else { limits::ACCOUNTS_RESERVED };
        if self.state.accounts.len() < limit {
            return Ok(());
        }
        let now = self.now();
        let expired = self.state.index.account_ends.iter().take_while(|(at, _)| *at <= now);
        let expired: Vec<_> = expired.map(|(_, id)| id.clone()).take(limits::TRIM_ROWS_MAX).collect();
        if expired.is_empty() {
            return Err(Refusal::TooManyAccounts { limit: limit as u64 });
        }
        for id in expired {
            self.state.remove_account(&id);
        }
        Ok(())
    }
}

/// Refuses an account whose fields break their bounds.
fn judge(new: &NewAccount, team: Option<&Arc<str>>) -> Result<(), Refusal> {
    let mut violations = Violations::default();
    team.into_iter().for_each(|team| violations.name("team", team, limits::NAME_BYTES_MAX));
    violations.name("name", new.account.as_str(), limits::ID_BYTES_MAX);
    if (new.role == Role::Agent) != new.account.agent().is_some() {
        violations.add("name", "must begin with agents/ for an agent, and for no other account");
    }
    if new.pools.0.is_empty() {
        violations.add("pools", "must not be empty");
    }
    violations.at_most("pools", new.pools.0.len(), limits::ACCOUNT_POOLS_MAX);
    new.pools.0.iter().for_each(|pattern| violations.name("pools", pattern, limits::NAME_BYTES_MAX + 1));
    violations.at_most("actor", new.actor.len(), limits::ID_BYTES_MAX);
    violations.refuse()
}
