//! Lifecycle scripts, which take workers through the decisions that the random clients never reach.
//!
//! A script plays the agent, the operator and the jobs of a pool of its own while the nemesis injects faults, and knows the state
//! that each step must lead to. Its calls are not in the history, but the guarantees are checked on its events like on any others.
//!
//! A script that a fault interrupts is abandoned and repeated later, so only a definite response can be a violation.

mod grants;
mod stage;
mod states;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use remuda_client::Client;
use serde::{Deserialize, Serialize};

use crate::client::Load;
use crate::details::Detail;
use crate::generator::value_name;
use crate::trial::pool_of;
use stage::{Failure, Stage};

/// The number of clients that run scripts. Three scripts wait for deadlines, which elections postpone by up to 15 s.
pub(crate) const CLIENTS: usize = 5;
const POOL_PREFIX: &str = "script-";
/// The pause between two scripts once each has been completed, which leaves the CPU to the other clients.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The scripts, starting with those that wait for deadlines. The function that [`Script::run`] calls for each one describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Script {
    Lost,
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
}

impl Script {
    /// Returns every script.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }

    async fn run(self, stage: &mut Stage) -> Result<(), Failure> {
        match self {
            Self::Reboot => states::reboot(stage).await,
            Self::Broken => states::broken(stage).await,
            Self::Relabel => grants::relabel(stage).await,
            Self::Selectors => grants::selectors(stage).await,
            Self::SeveralWorkers => grants::several_workers(stage, "").await,
            Self::SeveralSharedWorkers => grants::several_workers(stage, "team").await,
            Self::Cancel => grants::cancel(stage).await,
            Self::Choice => grants::choice(stage).await,
            Self::Sharing => grants::sharing(stage).await,
            Self::JobKey => grants::job_key(stage).await,
            Self::Operator => states::operator(stage).await,
            Self::FailedCleaning => states::failed_cleaning(stage).await,
            Self::Departure => states::departure(stage).await,
            Self::LastingRetirement => states::lasting_retirement(stage).await,
            Self::Reconnect => states::reconnect(stage).await,
            Self::Siblings => states::siblings(stage).await,
            Self::LeaseOnly => states::lease_only(stage).await,
            Self::OldReceipt => states::old_receipt(stage).await,
            Self::PoolChange => states::pool_change(stage).await,
            Self::Lost => states::lost(stage).await,
            Self::IdleCheck => states::idle_check(stage).await,
            Self::CleaningTimeout => states::cleaning_timeout(stage).await,
        }
    }
}

/// How one attempt at a script ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// Every step led to the expected state.
    Passed,
    /// A step led to another state.
    Violated(String),
    /// A call failed, or the script's agent lost its session.
    Abandoned(String),
}

/// The progress of the clients that run scripts.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The number of scripts that have been started or skipped.
    turns: AtomicUsize,
    /// The scripts that have passed or found a violation.
    completed: Mutex<BTreeSet<Script>>,
}

impl Progress {
    /// Returns `true` once every script has been completed.
    pub(crate) fn is_complete(&self) -> bool {
        Script::all().all(|script| self.has_completed(script))
    }

    fn has_completed(&self, script: Script) -> bool {
        self.completed.lock().unwrap_or_else(PoisonError::into_inner).contains(&script)
    }
}

/// Returns `true` if the worker belongs to the pool of a script.
pub(crate) fn is_scripted(worker: &str) -> bool {
    pool_of(worker).starts_with(POOL_PREFIX)
}

/// Returns the id of the agent that cleans a script's worker, or `None` for a worker of another pool.
pub(crate) fn agent_of(worker: &str) -> Option<String> {
    let (client, _) = pool_of(worker).strip_prefix(POOL_PREFIX)?.split_once('-')?;
    Some(stage::agent_id(client.parse().ok()?, 0))
}

/// Runs scripts as the client with this number until the load is over. Scripts that were never completed go first.
pub(crate) async fn run_scripts(load: Arc<Load>, client: Client, number: usize) -> Result<()> {
    let scripts = Script::value_variants();
    let mut stage = Stage::new(Arc::clone(&load), client, number);
    while !load.over.load(Ordering::Relaxed) {
        let turn = load.scripts.turns.fetch_add(1, Ordering::Relaxed);
        let script = scripts[turn % scripts.len()];
        if load.scripts.is_complete() {
            tokio::time::sleep(REPEAT_INTERVAL).await;
        } else if load.scripts.has_completed(script) {
            continue;
        }
        stage.begin(format!("{POOL_PREFIX}{number}-{}-{turn}", value_name(script)));
        let outcome = match script.run(&mut stage).await {
            Ok(()) => Outcome::Passed,
            Err(Failure::Unexpected(what)) if stage.has_kept_its_sessions().await => Outcome::Violated(what),
            Err(Failure::Unexpected(what) | Failure::Interrupted(what)) => Outcome::Abandoned(what),
        };
        if !matches!(outcome, Outcome::Abandoned(_)) {
            load.scripts.completed.lock().unwrap_or_else(PoisonError::into_inner).insert(script);
        }
        load.details.put(&Detail::Script { script, outcome })?;
        stage.remove_pool().await;
    }
    Ok(())
}
