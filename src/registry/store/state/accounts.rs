//! Changes accounts, and keeps the index of their expiry times in sync.

use super::State;
use crate::id::{AccountId, AgentId};
use crate::model::account::Account;
use crate::time::LogTime;

impl State {
    /// Sets the expiry time of an agent's account, or does nothing if the agent has no account. `expires_at` must be
    /// `None` while the registry has a record of the agent.
    pub(crate) fn set_agent_account_expiry(&mut self, id: &AgentId, expires_at: Option<LogTime>) {
        // Most clusters have no accounts.
        if self.accounts.len() > 0 {
            self.set_account_expiry(&AccountId::of_agent(id), expires_at);
        }
    }

    /// Sets the expiry time of an account, if it exists.
    pub(crate) fn set_account_expiry(&mut self, id: &AccountId, expires_at: Option<LogTime>) {
        let Some(account) = self.accounts.edit(id) else { return };
        if let Some(at) = std::mem::replace(&mut account.expires_at, expires_at) {
            self.index.account_ends.remove(&(at, id.clone()));
        }
        self.index.account_ends.extend(expires_at.map(|at| (at, id.clone())));
    }

    /// Inserts or replaces an account.
    pub(crate) fn put_account(&mut self, id: &AccountId, account: Account) {
        self.remove_account(id);
        self.index.account_ends.extend(account.expires_at.map(|at| (at, id.clone())));
        self.index.other_accounts += usize::from(!account.role.is_per_host());
        self.accounts.put(id.clone(), account);
    }

    pub(crate) fn remove_account(&mut self, id: &AccountId) {
        self.teams.remove(id);
        let Some(account) = self.accounts.remove(id) else { return };
        self.index.other_accounts -= usize::from(!account.role.is_per_host());
        if let Some(at) = account.expires_at {
            self.index.account_ends.remove(&(at, id.clone()));
        }
    }
}
