//! Decides how long `remuda dev` waits for its workers to become available.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use remuda_daemon::log;

use super::root;

/// The time allowed for a step of the startup, sized for a heavily loaded machine.
pub(super) const STARTUP_TIMEOUT: Duration = Duration::from_secs(180);
/// The interval at which the user is told that the jobs' root file systems are still being prepared.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// The deadline for the workers' startup.
///
/// It is postponed for as long as an agent is building the template for fresh roots. The agent gives up by itself after
/// the pool's `root.timeout`.
pub(super) struct WorkerDeadline {
    data_directory: PathBuf,
    started_at: Instant,
    deadline: Instant,
    next_report: Instant,
}

impl WorkerDeadline {
    pub(super) fn new(data_directory: &Path, now: Instant) -> Self {
        Self {
            data_directory: data_directory.to_owned(),
            started_at: now,
            deadline: now + STARTUP_TIMEOUT,
            next_report: now + PROGRESS_INTERVAL,
        }
    }

    /// Returns the deadline for the workers' startup. While the jobs' root file systems are still being prepared,
    /// postpones the deadline and periodically tells the user.
    pub(super) fn update(&mut self, now: Instant) -> Instant {
        if root::is_template_being_built(&self.data_directory) {
            self.deadline = now + STARTUP_TIMEOUT;
            if now >= self.next_report {
                self.next_report = now + PROGRESS_INTERVAL;
                let elapsed = (now - self.started_at).as_secs();
                log::say(&format!("still preparing the jobs' root file systems after {elapsed} s"));
            }
        }
        self.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_is_postponed_only_while_a_template_is_being_built() {
        let directory = tempfile::tempdir().unwrap();
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut deadline = WorkerDeadline::new(directory.path(), start);
        assert_eq!(deadline.update(after(10)), start + STARTUP_TIMEOUT);

        let building = directory.path().join("templates/0a1b-new");
        std::fs::create_dir_all(&building).unwrap();
        assert_eq!(deadline.update(after(20)), after(20) + STARTUP_TIMEOUT);

        std::fs::rename(&building, building.with_file_name("0a1b-1700000000000")).unwrap();
        assert_eq!(deadline.update(after(900)), after(20) + STARTUP_TIMEOUT);
    }
}
