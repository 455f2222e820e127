//! Repeatedly runs an earlier release's `remuda run` while replicas and agents are being upgraded.
//!
//! Each command is recorded as an acquire with an unknown outcome, because only the command sees the response. Its exit
//! status shows whether it succeeded.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result};
use remuda_tests::guarantees::history::{Answer, Call};
use tokio::process::Command;

use crate::history::RequestInfo;
use crate::plan::pools::POOL;
use crate::workload::load::Load;

/// The pause between two commands.
const PAUSE: Duration = Duration::from_millis(500);
/// How long each command waits for a free worker, in seconds.
const ACQUIRE_WAIT_SECS: u64 = 10;

/// Runs jobs with the executable at `remuda` until the load is over.
pub(crate) async fn run_cli_client(load: Arc<Load>, remuda: PathBuf, endpoints: String) -> Result<()> {
    while !load.over.load(Ordering::Relaxed) {
        let process = load.processes.fetch_add(1, Ordering::Relaxed);
        let job = format!("earlier-{process}");
        let call = Call::Acquire { pool: POOL.into(), job: job.clone(), wait_ms: ACQUIRE_WAIT_SECS * 1_000, any: true };
        load.recorder.invoke(process, &call, &RequestInfo::default())?;
        let mut command = Command::new(&remuda);
        command.args(["run", "--pool", POOL, "--job", &job, "--wait", &format!("{ACQUIRE_WAIT_SECS}s"), "--", "true"]);
        command.env("REMUDA_ENDPOINTS", &endpoints).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.with_context(|| format!("cannot run {}", remuda.display()))?;
        load.recorder.complete(process, &call, 0, &Answer::Unknown { reason: "NOT_JUDGED".into() }, 1)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        // The workload's operators drain workers on purpose, which stops their jobs.
        if !output.status.success() && !stderr.contains("cause Drained") {
            load.record_failure("run", stderr.trim())?;
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}
