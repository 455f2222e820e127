//! The stored record of an agent, including its current session.
//!
//! # Invariants
//!
//! * `incarnation` only grows, and a session belongs to the incarnation that opened it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{AgentId, SecretHash, SessionId};
use crate::limits;
use crate::model::pool::PoolSpec;
use crate::time::Moment;

/// The name of the capability to run commands. An agent with `commands = false` reports it as missing, so its workers
/// can be leased but run no commands.
pub const COMMANDS_CAPABILITY: &str = "commands";
/// The name of the capability that a lease-only agent reports if its workers are its own host. It reports it as
/// missing if its settings say that they are not.
pub const MEASURE_HOST_CAPABILITY: &str = "measure-host";
/// The name of the capability that an agent reports as missing if finishing the upgrade would take its workers out of
/// service, because it could not isolate their jobs.
pub const ISOLATION_CAPABILITY: &str = "isolation";

/// An agent, the daemon that serves the workers on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agent {
    /// The agent's ID, which persists across restarts.
    pub id: AgentId,
    /// The SHA-256 hash of the secret key that the agent presented in its first session. Removing the agent's account
    /// sets it to zero until the agent joins again.
    pub key: SecretHash,
    /// The highest incarnation number accepted from the agent, which increments it before each attempt to open a
    /// session.
    pub incarnation: u64,
    /// The hash of the last accepted request to open a session, so that a retry gets the same response.
    pub opening: [u8; 16],
    /// The ID of the machine that the agent runs on.
    pub machine: Arc<str>,
    /// The boot ID of the agent's machine.
    pub boot: Arc<str>,
    /// The address at which clients connect to the agent to run commands.
    pub endpoint: Arc<str>,
    /// The capabilities that the agent's host supports.
    pub capabilities: Vec<Arc<str>>,
    /// The capabilities that the agent's host lacks.
    pub missing_capabilities: Vec<Arc<str>>,
    /// The agent's version, for display only.
    pub version: Arc<str>,
    /// The agent's live session, if any.
    pub session: Option<SessionId>,
    /// The moment at which the latest session was opened.
    pub opened: Moment,
}

impl Agent {
    /// Returns `true` if the agent's workers can be leased but run no commands.
    pub fn is_lease_only(&self) -> bool {
        lacks_commands(&self.missing_capabilities)
    }

    /// Returns `true` if the thresholds of a pool with these settings apply to this agent's workers at the given
    /// feature level. A lease-only worker is the agent's host if the agent says so, or if the pool has directories
    /// there.
    pub fn is_host_measured(&self, spec: &PoolSpec, level: u32) -> bool {
        let lists_it = |names: &[Arc<str>]| names.iter().any(|name| &**name == MEASURE_HOST_CAPABILITY);
        let has_folders = level >= limits::IDLE_HEALTH_LEVEL && !spec.plan.folders.is_empty();
        let is_the_host = || lists_it(&self.capabilities) || (has_folders && !lists_it(&self.missing_capabilities));
        let is_exempt = level >= limits::SCHEDULERS_LEVEL && self.is_lease_only();
        let may_opt_in = level >= limits::MEASURED_HOST_LEVEL && !self.is_custom();
        !is_exempt || (may_opt_in && is_the_host())
    }

    /// Returns `true` if this is a user-written agent that runs no commands and performs none of the built-in cleaning
    /// steps.
    pub fn is_custom(&self) -> bool {
        self.endpoint.is_empty() && self.is_lease_only()
    }
}

/// Returns `true` if an agent with these missing capabilities is lease-only, which means that it runs no commands.
pub(crate) fn lacks_commands(missing_capabilities: &[Arc<str>]) -> bool {
    missing_capabilities.iter().any(|name| &**name == COMMANDS_CAPABILITY)
}
