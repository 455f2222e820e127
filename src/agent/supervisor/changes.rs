//! Waiting for a job's output, and for its end.
//!
//! The kernel says when a file in the records' folder has changed, so that who is attached has each line at once, and a job that
//! says nothing costs next to nothing. That a supervisor was killed changes nothing there, and is looked for now and then. Where
//! the kernel says nothing, the files are looked at again and again.
//!
//! Never here: reading output.

use std::time::Duration;

use super::limits;
use crate::host::LeasePaths;
use crate::os::notices;
use crate::os::notices::Watch;

/// How often it is looked whether the supervisor lives, where the kernel says all else.
const KILLED: Duration = Duration::from_millis(250);

/// Changes of an execution's output and state.
#[derive(Debug)]
pub struct Changes {
    watch: Option<Watch>,
}

impl Changes {
    /// Those from now on.
    pub fn of(lease: &LeasePaths) -> Self {
        Self { watch: notices::watch(&lease.records(), says_something).ok() }
    }

    /// Waits until it is time to look at the files again. May be dropped at any time.
    pub async fn next(&self) {
        match &self.watch {
            Some(watch) => drop(tokio::time::timeout(KILLED, watch.changed()).await),
            None => tokio::time::sleep(limits::LOOK_LAST).await,
        }
    }
}

/// Whether a file of this name has output in it, or says how the job has ended.
fn says_something(name: &[u8]) -> bool {
    name.starts_with(b"out.") || name.starts_with(b"err.") || name == b"exit.json"
}

#[cfg(test)]
mod tests {
    use super::super::{ExecutionState, Stream, execution_state, output_len};
    use super::*;
    use crate::host::trial::{Bench, NEVER};

    #[tokio::test]
    async fn the_kernel_tells_of_output_and_of_the_end() {
        let bench = Bench::plain(&["cgroup"]);
        let wait = |name| format!("until [ -e {name} ]; do sleep 0.01; done");
        let lease = bench.start(7, &format!("{}; echo hello; {}", wait("go"), wait("end"))).await;
        let watch = Changes::of(&lease).watch.unwrap();
        let until = async |is_so: &dyn Fn() -> bool| {
            while !is_so() {
                tokio::time::timeout(NEVER, watch.changed()).await.expect("a notice");
            }
        };
        std::fs::write(lease.work().join("go"), "").unwrap();
        until(&|| output_len(&lease, Stream::Stdout).unwrap() == 6).await;
        std::fs::write(lease.work().join("end"), "").unwrap();
        until(&|| matches!(execution_state(&lease).unwrap(), ExecutionState::Ended(_))).await;
    }
}
