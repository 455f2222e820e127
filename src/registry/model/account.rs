//! Accounts, which define who may call the cluster, in which role and for which pools. Only the SHA-256 hash of an
//! access token is stored.
//!
//! The server decides which calls each role may make. The registry does not authorize commands.
//!
//! # Invariants
//!
//! * An agent's account is named `agents/{id}`, and no other account has such a name.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{AccountId, AgentId, PoolId, SecretHash};
use crate::store::extensions::{Extensions, extension_fields};
use crate::time::{LogTime, Moment};

/// The role of an account. Each of the first four roles includes the permissions of the roles before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// May read the cluster's state.
    Viewer,
    /// May acquire and hold workers.
    Client,
    /// May take workers out of service and put them back.
    Operator,
    /// May manage pools, cluster members and accounts.
    Admin,
    /// May act as one agent, the daemon that serves the workers on a host.
    Agent,
    /// May only create accounts for joining agents.
    Join,
    /// May only add and remove the managed hosts of its pools. Requires [`HOSTS_LEVEL`](crate::limits::HOSTS_LEVEL).
    Hosts,
}

impl Role {
    /// Returns `true` for the roles of agents and their invites, whose number grows with the fleet.
    pub(crate) const fn is_per_host(self) -> bool {
        matches!(self, Self::Agent | Self::Join)
    }
}

/// An account that can authenticate to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// The SHA-256 hash of the account's access token.
    pub secret: SecretHash,
    /// The role that determines the account's permissions.
    pub role: Role,
    /// The pools that the account may access.
    pub pools: Scope,
    /// The log time from which the account's token is refused, if it expires. Log time pauses during an outage, so
    /// [`Self::expires_wall_ms`] can come first.
    pub expires_at: Option<LogTime>,
    /// The number of agents that may still use this account to enroll in the cluster, or `None` if unlimited.
    pub uses: Option<u32>,
    /// The name of the caller that created the account.
    pub actor: Arc<str>,
    /// The moment at which the account was created.
    pub made: Moment,
    /// The fields that were added after release 0.4.0.
    #[serde(default)]
    pub extensions: Extensions<AccountExtensions>,
}

extension_fields! {
    /// The fields that [`Account`] has gained.
    AccountExtensions {}
}

impl Account {
    /// Creates the tombstone of a removed agent account, which stops the agent from rejoining on its own. No token
    /// matches the tombstone's hash.
    pub fn removed(made: Moment, expires_at: Option<LogTime>) -> Self {
        Self {
            secret: SecretHash::default(),
            role: Role::Agent,
            pools: Scope::default(),
            expires_at,
            uses: None,
            actor: Arc::default(),
            made,
            extensions: Extensions::default(),
        }
    }

    /// Returns `true` if this is the tombstone of a removed account.
    pub fn is_removed(&self) -> bool {
        self.secret == SecretHash::default()
    }

    /// Returns the time at which the account expires, in milliseconds since the Unix epoch. Returns `None` for an
    /// agent's account, which expires only because the agent is absent, so that an outage must not count against it.
    pub fn expires_wall_ms(&self) -> Option<u64> {
        let lifetime = self.expires_at.filter(|_| self.role != Role::Agent)?.since(self.made.at);
        Some(self.made.wall_ms.saturating_add(lifetime.0))
    }

    /// Returns `true` if the account has expired at `now`.
    pub(crate) fn has_expired(&self, now: LogTime) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

/// A set of pools, given as names or name prefixes, such as `ci`, `gpu-*` or `*`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Scope(pub Vec<Arc<str>>);

impl Scope {
    /// Returns the scope that covers every pool, including those created later.
    pub fn all() -> Self {
        Self(vec![Arc::from("*")])
    }

    /// Returns `true` if the scope covers every pool.
    pub fn is_all(&self) -> bool {
        self.0.iter().any(|pattern| &**pattern == "*")
    }

    /// Returns `true` if the scope includes `pool`.
    pub fn covers(&self, pool: &PoolId) -> bool {
        let fits = |pattern: &Arc<str>| match pattern.strip_suffix('*') {
            Some(start) => pool.as_str().starts_with(start),
            None => **pattern == *pool.as_str(),
        };
        self.0.iter().any(fits)
    }
}

/// The name prefix of agent accounts.
const AGENT_ACCOUNT_PREFIX: &str = "agents/";

impl AccountId {
    /// Returns the ID of the account that belongs to `agent`.
    pub fn of_agent(agent: &AgentId) -> Self {
        Self(format!("{AGENT_ACCOUNT_PREFIX}{agent}").into())
    }

    /// Returns the name under which the account appears in logs and events, and with which its leases' holders begin.
    pub fn actor(&self) -> String {
        if self.agent().is_some() { self.to_string() } else { format!("accounts/{self}") }
    }

    /// Returns the name of the account that acquired a lease with this `holder`, if an account did.
    pub(crate) fn name_in_holder(holder: &str) -> Option<&str> {
        holder.split(' ').next()?.strip_prefix("accounts/")
    }

    /// Returns the agent that owns this account, or `None` if it is not an agent account.
    pub fn agent(&self) -> Option<AgentId> {
        self.as_str().strip_prefix(AGENT_ACCOUNT_PREFIX).map(AgentId::from)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Viewer => "viewer",
            Self::Client => "client",
            Self::Operator => "operator",
            Self::Admin => "admin",
            Self::Agent => "agent",
            Self::Join => "join",
            Self::Hosts => "hosts",
        })
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_matches_names_and_prefixes() {
        let scope = Scope(vec!["ci".into(), "gpu-*".into()]);
        let covers = |pool: &str| scope.covers(&PoolId::from(pool));
        assert!(covers("ci") && covers("gpu-a100") && covers("gpu-"));
        assert!(!covers("ci2") && !covers("c") && !covers("gpu") && !covers("") && !scope.is_all());
        assert!(Scope::all().covers(&PoolId::from("any")) && Scope::all().is_all());
        assert!(!Scope::default().covers(&PoolId::from("any")), "an empty scope must not cover any pool");
    }

    #[test]
    fn agent_account_id_round_trips() {
        let agent = AgentId::from("agent-1");
        assert_eq!(AccountId::of_agent(&agent).agent(), Some(agent));
        assert_eq!(AccountId::from("agent-1").agent(), None);
    }
}
