//! Publishes the result of the agent's readiness check in its state directory, where `remuda join` waits for it.
//!
//! The file contains `ok`, or the same reason that `/readyz` gives. It can be left over from an earlier process, so a
//! reader removes it first. A running agent writes it again within a second.
//!
//! Unlike `/readyz`, the file does not wait for a worker's first checks, which can include building a root template.

use std::io::{self};
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_daemon::io_errors::ignore_not_found;
use tokio_util::sync::CancellationToken;

const FILE_NAME: &str = "readiness";
const READY: &str = "ok";
/// The file's contents while the agent is still connecting, which needs no operator. Every release writes this line.
pub const CONNECTING: &str = "session none: waiting for a replica to respond";
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Removes the agent's readiness file, so that the agent writes it again and [`read`] cannot return an outdated result.
///
/// # Errors
///
/// Fails if the file exists and cannot be removed.
pub fn request_update(state_dir: &Path) -> io::Result<()> {
    ignore_not_found(std::fs::remove_file(state_dir.join(FILE_NAME)))
}

/// Reads the latest result of the agent's readiness check from its state directory. Returns `None` if there is none
/// yet.
pub fn read(state_dir: &Path) -> Option<Result<(), String>> {
    let text = std::fs::read_to_string(state_dir.join(FILE_NAME)).ok()?;
    // The newline is written last, so a file without it is incomplete.
    let line = text.strip_suffix('\n')?;
    Some(if line == READY { Ok(()) } else { Err(line.to_owned()) })
}

/// Runs the readiness `check` periodically and keeps its result in a file in `state_dir`, until `stop` is cancelled.
pub(crate) async fn publish(state_dir: PathBuf, check: impl Fn() -> Result<(), String>, stop: CancellationToken) {
    let path = state_dir.join(FILE_NAME);
    let mut published = None;
    while stop.run_until_cancelled(tokio::time::sleep(UPDATE_INTERVAL)).await.is_some() {
        let result = check();
        if published.as_ref() == Some(&result) && tokio::fs::try_exists(&path).await.unwrap_or(false) {
            continue;
        }
        let text = format!("{}\n", result.as_ref().err().map_or(READY, String::as_str));
        // If the disk is full, the next round tries again.
        published = tokio::fs::write(&path, text).await.ok().map(|()| result);
    }
}
