//! Waits for a job to produce output or exit.
//!
//! inotify reports changes to the job's record directory, so attached clients get each line immediately and a silent
//! job costs almost nothing. A supervisor that is killed changes no file, so we also poll occasionally. Without
//! inotify, we poll frequently instead.

use std::time::Duration;

use super::limits;
use super::terminal::ECHO_OFF_MARKER;
use crate::host::LeasePaths;
use crate::os::inotify;
use crate::os::inotify::DirectoryWatch;

/// The interval for checking that the supervisor is alive, when inotify reports everything else.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Watches a running command for changes to its output or state.
#[derive(Debug)]
pub(crate) struct Changes {
    watch: Option<DirectoryWatch>,
}

impl Changes {
    /// Starts watching a command for changes to its output or state.
    pub(crate) fn of(lease: &LeasePaths) -> Self {
        Self { watch: inotify::watch_directory(&lease.records(), is_output_or_exit_file).ok() }
    }

    /// Waits until the command's output and exit status files should be checked again. This method is cancel-safe.
    pub(crate) async fn next(&self) {
        match &self.watch {
            Some(watch) => drop(tokio::time::timeout(LIVENESS_CHECK_INTERVAL, watch.changed()).await),
            None => tokio::time::sleep(limits::MAX_POLL_INTERVAL).await,
        }
    }
}

/// Returns `true` if a file with this name holds output, the state of its terminal or the job's exit status.
fn is_output_or_exit_file(name: &[u8]) -> bool {
    name.starts_with(b"out.") || name.starts_with(b"err.") || name == b"exit.json" || name == ECHO_OFF_MARKER.as_bytes()
}

#[cfg(test)]
mod tests {
    use super::super::{ExecutionState, Stream, execution_state, output_len};
    use super::*;
    use crate::host::fixtures::{TEST_TIMEOUT, TestHost};

    #[tokio::test]
    async fn inotify_reports_output_and_exit() {
        let bench = TestHost::uncontained(&["cgroup"]);
        let wait = |name| format!("until [ -e {name} ]; do sleep 0.01; done");
        let lease = bench.start(7, &format!("{}; echo hello; {}", wait("go"), wait("end"))).await;
        let watch = Changes::of(&lease).watch.unwrap();
        let until = async |condition: &dyn Fn() -> bool| {
            while !condition() {
                tokio::time::timeout(TEST_TIMEOUT, watch.changed()).await.unwrap();
            }
        };
        std::fs::write(lease.work().join("go"), "").unwrap();
        until(&|| output_len(&lease, Stream::Stdout).unwrap() == 6).await;
        std::fs::write(lease.work().join("end"), "").unwrap();
        until(&|| matches!(execution_state(&lease).unwrap(), ExecutionState::Ended(_))).await;
    }
}
