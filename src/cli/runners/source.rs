//! What the engine needs of a CI system, and the words in which they speak of jobs.
//!
//! Never here: the name of any one system.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use super::http::ServerError;
use super::store::Store;
use crate::failure::Failure;
use crate::project;

/// A CI system that has jobs for runners which each do one.
pub(super) trait Source {
    /// What tells this source from others on the machine, such as its address. It has no secret.
    fn identity(&self) -> String;

    /// The system's runner.
    fn program(&self) -> Program;

    /// Tries address and token, and says what jobs will be taken.
    async fn connect(&self) -> Result<String, ServerError>;

    /// Waits for a while or for news, and says how the server's jobs stand. It is never called twice at a time.
    async fn poll(&self, asked: Asked<'_>) -> Result<Demand, ServerError>;

    /// Makes a runner known to the server, and says how it is started. None: its job is not to be had any more.
    async fn register(&self, runner: &Registration) -> Result<Option<Launch>, ServerError>;

    /// Has a runner that seems idle take no job from now on.
    async fn dismiss(&self, runner: &Registration) -> Result<Dismissal, ServerError>;

    /// Asks the server about the job that a runner is believed to have. The default suits sources whose polls report every job.
    async fn job_status(&self, _runner: &Registration) -> Result<JobStatus, ServerError> {
        Ok(JobStatus::Unknown)
    }

    /// The job of a runner that has ended with this status, or that was lost. None: it had none. One without a result may get that
    /// later, here or by a poll.
    async fn outcome(&self, runner: &Registration, status: Option<u8>) -> Result<Option<Job>, ServerError>;

    /// Removes what the server has of a runner, if anything.
    async fn unregister(&self, _runner: &Registration) -> Result<(), ServerError> {
        Ok(())
    }

    /// Tells the server that a job will get no worker, where it has a way for that.
    async fn refuse(&self, _job: &Job, _why: &str) -> Result<(), ServerError> {
        Ok(())
    }

    /// Handles a runner that was launched but never took its job. A source that can fail a job does so after a few attempts,
    /// unless other runners are working: then the worker is at fault, and the job should wait for another one.
    async fn start_failed(&self, _job: &Job, _why: &str, _others_work: bool) -> Result<(), ServerError> {
        Ok(())
    }

    /// The engine ends.
    async fn close(&self, _store: &Store) -> Result<(), ServerError> {
        Ok(())
    }
}

/// A system's runner.
#[derive(Debug, Default)]
pub(super) struct Program {
    /// Its paths in a folder of software; a version may follow. Empty where the user names the command.
    pub(super) in_folder: &'static [&'static str],
    /// Where it may be installed on a worker.
    pub(super) installed: Vec<String>,
    /// The server that it calls.
    pub(super) server: String,
    /// Programs on the worker without which most jobs fail.
    pub(super) needs: &'static [&'static str],
    /// The oldest version that has the flags that the engine passes.
    pub(super) min_version: [u32; 3],
}

/// A job of the CI system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Job {
    /// The server's id; empty for a job that is not known yet.
    pub(super) id: String,
    /// Its name there.
    pub(super) name: String,
    /// A runner that was started for one job of a group can take any of them, and no other.
    pub(super) group: String,
    /// Its labels in the cluster.
    pub(super) labels: BTreeMap<String, String>,
    /// Points above the engine's own priority.
    pub(super) priority: u32,
    /// How it has ended.
    pub(super) result: Option<JobResult>,
}

impl Job {
    /// With a label, whose value is what a label can have of this text.
    pub(super) fn label(mut self, key: &str, text: &str) -> Self {
        let value = project::label_value(text);
        self.labels.extend((!value.is_empty()).then(|| (key.to_owned(), value)));
        self
    }

    /// With the caches of a repository or pipeline. Only for a runner that can take no job of another: jobs can leave anything in them.
    pub(super) fn with_caches_of(self, server: &str, name: &str) -> Self {
        self.label("job-key", &project::key(name, &blake3::hash(format!("runners {server} {name}").as_bytes())))
    }
}

/// How a job has ended, in the words of the label `job-result`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum JobResult {
    Succeeded,
    Failed,
    Cancelled,
}

impl JobResult {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

/// What a source is told of a runner. It is also what a restarted engine knows of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Registration {
    /// Its name at the server: its worker's, and eight random digits. Empty until it has a worker.
    pub(super) name: String,
    /// The job that it was started for.
    pub(super) wanted: Job,
    /// The one that it has got.
    pub(super) job: Option<Job>,
}

/// What a poll may need.
pub(super) struct Asked<'a> {
    /// How many jobs the server may assign at a time.
    pub(super) capacity: usize,
    /// The runners that have workers.
    pub(super) runners: Vec<Registration>,
    pub(super) store: &'a Store,
}

/// How a server's jobs stand.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// Those that wait for a runner of ours, the first one first.
    pub(super) waiting: Vec<Job>,
    /// So many more are known only by their number, which includes those that run.
    pub(super) counted: usize,
    /// What a runner is started for that is for no known job.
    pub(super) any: Job,
    /// Jobs that have begun or ended, each with the name of its runner.
    pub(super) taken: Vec<(String, Job)>,
}

/// How a runner is started.
#[derive(Debug, Default)]
pub(super) struct Launch {
    /// Lines of `sh`, which find the runner's path in `$program`.
    pub(super) script: &'static str,
    /// In place of a script.
    pub(super) command: Vec<String>,
    /// Secrets go here.
    pub(super) env: HashMap<String, String>,
    /// The job, where the runner can take only that.
    pub(super) job: Option<Job>,
}

/// What came of dismissing a runner.
#[derive(Debug, Clone, Copy)]
pub(super) enum Dismissal {
    /// The server gives it no job any more.
    Removed,
    /// At this signal it exits, after a job that it may have got meanwhile.
    Signal(rustix::process::Signal),
    /// It has a job, or may have.
    Busy,
}

/// What the server currently says about a runner's job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobStatus {
    /// The server does not say, or the runner still has time to take the job.
    Unknown,
    Running,
    /// The job is over, so the runner should exit by itself.
    Ended,
    /// The runner never took the job, which is back in the server's queue.
    Requeued,
}

/// Variables of a launch.
pub(super) fn variables<const N: usize>(pairs: [(&str, &str); N]) -> HashMap<String, String> {
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// The labels of `--labels`, as people type lists.
pub(super) fn labels(typed: &[String]) -> Result<Vec<String>, Failure> {
    let labels: Vec<String> =
        typed.iter().map(|label| label.trim().to_owned()).filter(|label| !label.is_empty()).collect();
    if labels.is_empty() { Err(Failure::usage("--labels must name what `runs-on` says")) } else { Ok(labels) }
}
