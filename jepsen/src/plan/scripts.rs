//! The names of the lifecycle scripts, and of their pools and agents.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::pools::pool_of;

/// The prefix of the id of a script's pool. The number of its client follows.
pub(crate) const POOL_PREFIX: &str = "script-";

/// The scripts, starting with those that wait for deadlines. Their functions in `workload/lifecycle` describe them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Script {
    Lost,
    LongAbsence,
    IdleCheck,
    CleaningTimeout,
    Reboot,
    Broken,
    Relabel,
    Selectors,
    SeveralWorkers,
    SeveralSharedWorkers,
    Cancel,
    Choice,
    Sharing,
    JobKey,
    Operator,
    FailedCleaning,
    Departure,
    LastingRetirement,
    Reconnect,
    Siblings,
    LeaseOnly,
    OldReceipt,
    PoolChange,
    ReusedJobId,
    WrongSecret,
    Confirmations,
    LateDeclarations,
    TwoOperators,
}

impl Script {
    /// Returns every script.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }
}

/// Returns `true` if the worker belongs to the pool of a script.
pub(crate) fn is_scripted(worker: &str) -> bool {
    pool_of(worker).starts_with(POOL_PREFIX)
}

/// Returns the id of the agent that cleans a script's worker, or `None` for a worker of another pool.
pub(crate) fn agent_of(worker: &str) -> Option<String> {
    let (client, _) = pool_of(worker).strip_prefix(POOL_PREFIX)?.split_once('-')?;
    Some(agent_id(client.parse().ok()?, 0))
}

/// Returns the id of one of the two agents of the client with this number.
pub(crate) fn agent_id(client: usize, index: usize) -> String {
    format!("script-agent-{client}-{index}")
}
