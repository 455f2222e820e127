//! Lifecycle scripts, which take workers through the decisions that the random clients never reach.
//!
//! A script plays the agent, the operator and the jobs of a pool of its own while the nemesis injects faults, and knows
//! the state that each step must lead to. Its calls are not in the history, but the guarantees are checked on its
//! events like on any others.
//!
//! A script that a fault interrupts is abandoned and repeated later, so only a definite response can be a violation.

mod grants;
mod obligations;
mod returns;
mod sessions;
mod stage;
mod states;
mod two_operators;

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum as _;
use remuda_client::Client;

use super::load::Load;
use crate::history::observations::{Detail, Outcome};
use crate::plan::scripts::{POOL_PREFIX, Script};
use crate::plan::value_name;
use stage::{Failure, Stage};

/// The number of clients that run scripts. Four scripts wait for deadlines, which elections postpone by up to 15 s.
pub(crate) const CLIENTS: usize = 6;
/// The groups of scripts that have a client of their own, so that many faults meet them and they delay no other script.
pub(crate) const REPEATED: [&[Script]; 2] =
    [&[Script::Confirmations, Script::WrongSecret, Script::ReusedJobId], &[Script::LateDeclarations]];
/// The pause between two scripts once each has been completed, which leaves the CPU to the other clients.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Runs scripts as the client with this number until the load is over. Scripts that were never completed go first.
pub(crate) async fn run_scripts(load: Arc<Load>, client: Client, number: usize) -> Result<()> {
    let scripts = Script::value_variants();
    let mut stage = Stage::new(Arc::clone(&load), client, number);
    while !load.over.load(Ordering::Relaxed) {
        let turn = load.scripts.turns.fetch_add(1, Ordering::Relaxed);
        let script = scripts[turn % scripts.len()];
        if load.scripts.is_complete() {
            let end_of_run = async { while stage.pause().await.is_ok() {} };
            if tokio::time::timeout(REPEAT_INTERVAL, end_of_run).await.is_ok() {
                break;
            }
        } else if load.scripts.has_completed(script) {
            continue;
        }
        attempt(script, format!("{POOL_PREFIX}{number}-{}-{turn}", value_name(script)), &mut stage, &load).await?;
    }
    Ok(())
}

/// Repeats `scripts` as the client with this number until the load is over.
pub(crate) async fn repeat_scripts(load: Arc<Load>, client: Client, number: usize, scripts: &[Script]) -> Result<()> {
    let scripts = scripts.iter().copied().cycle();
    let mut stage = Stage::new(Arc::clone(&load), client, number);
    for (turn, script) in scripts.enumerate().take_while(|_| !load.over.load(Ordering::Relaxed)) {
        attempt(script, format!("{POOL_PREFIX}{number}-{}-{turn}", value_name(script)), &mut stage, &load).await?;
        load.pause_if_throttled().await;
    }
    Ok(())
}

/// Runs a script in a new pool, records its outcome and removes the pool.
async fn attempt(script: Script, pool_id: String, stage: &mut Stage, load: &Load) -> Result<()> {
    stage.begin(pool_id);
    let outcome = match run_script(script, stage).await {
        Ok(()) => Outcome::Passed,
        Err(Failure::Unexpected(what)) if stage.has_kept_its_sessions().await => Outcome::Violated(what),
        Err(Failure::Unexpected(what) | Failure::Interrupted(what)) => Outcome::Abandoned(what),
    };

    if !matches!(outcome, Outcome::Abandoned(_)) {
        load.scripts.completed.lock().unwrap_or_else(PoisonError::into_inner).insert(script);
    }
    load.details.put(&Detail::Script { script, outcome })?;
    stage.remove_pool().await;
    Ok(())
}

async fn run_script(script: Script, stage: &mut Stage) -> Result<(), Failure> {
    match script {
        Script::Reboot => states::reboot(stage).await,
        Script::Broken => states::broken(stage).await,
        Script::Relabel => grants::relabel(stage).await,
        Script::Selectors => grants::selectors(stage).await,
        Script::SeveralWorkers => grants::several_workers(stage, "").await,
        Script::SeveralSharedWorkers => grants::several_workers(stage, "team").await,
        Script::Cancel => grants::cancel(stage).await,
        Script::Choice => grants::choice(stage).await,
        Script::Sharing => grants::sharing(stage).await,
        Script::JobKey => grants::job_key(stage).await,
        Script::Operator => states::operator(stage).await,
        Script::FailedCleaning => states::failed_cleaning(stage).await,
        Script::Departure => states::departure(stage).await,
        Script::LastingRetirement => states::lasting_retirement(stage).await,
        Script::Reconnect => states::reconnect(stage).await,
        Script::Siblings => states::siblings(stage).await,
        Script::LeaseOnly => states::lease_only(stage).await,
        Script::OldReceipt => states::old_receipt(stage).await,
        Script::PoolChange => states::pool_change(stage).await,
        Script::ReusedJobId => returns::reused_job_id(stage).await,
        Script::WrongSecret => returns::wrong_secret(stage).await,
        Script::Confirmations => returns::confirmations(stage).await,
        Script::LateDeclarations => obligations::late_declarations(stage).await,
        Script::LongAbsence => obligations::long_absence(stage).await,
        Script::TwoOperators => two_operators::two_operators(stage).await,
        Script::Lost => states::lost(stage).await,
        Script::IdleCheck => states::idle_check(stage).await,
        Script::CleaningTimeout => states::cleaning_timeout(stage).await,
    }
}
