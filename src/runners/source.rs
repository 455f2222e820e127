//! The interface that each CI system implements, and the types that it exchanges with the autoscaling loop. Nothing
//! here is specific to one CI system.

use std::collections::{BTreeMap, HashMap};

use remuda_daemon::labels::to_label_value;
use reqwest::Url;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::http::{CiServerError, is_loopback};
use crate::store::StateStore;

/// A CI system that supplies jobs to single-use runners.
pub(crate) trait CiSystem {
    /// Returns a string that distinguishes this CI system's configuration from others on the machine, such as its URL.
    /// It must not contain secrets.
    fn identity(&self) -> String;

    /// Describes the CI system's runner program.
    fn program(&self) -> RunnerProgram;

    /// Returns `true` if a CI server reports the jobs and their results. Otherwise nothing is known about a runner's
    /// job beyond what the runner prints.
    fn has_ci_server(&self) -> bool {
        true
    }

    /// Returns `true` if a runner's exit status of 0 means that its work succeeded. This only matters if there is no CI
    /// server.
    fn is_exit_status_conclusive(&self) -> bool {
        false
    }

    /// Verifies the URL and token.
    async fn connect(&self) -> Result<(), CiServerError>;

    /// Describes the jobs that will be run, for the log and for `remuda runners check`.
    fn describe_jobs(&self) -> String;

    /// Interprets a line that a runner has printed. Returns `None` if the line says nothing of interest.
    fn parse_output_line(&self, _line: &str) -> Option<RunnerReport> {
        None
    }

    /// Waits for the poll interval or for an update, and returns the jobs that the CI server wants to run. Calls never
    /// overlap, and the engine saves the runners' jobs from one call before it makes the next.
    async fn poll(&self, request: PollRequest<'_>) -> Result<PolledJobs, CiServerError>;

    /// Returns the job key that selects the caches of a runner for `job`, or `None` if it gets none. Caches come with
    /// the lease, so a runner must have none if the CI server may give it a job of another branch.
    async fn job_key(&self, _job: &CiJob) -> Result<Option<String>, CiServerError> {
        Ok(None)
    }

    /// Returns `true` if every job that a runner for `job` can take has the same value of this label.
    fn is_label_certain(&self, _job: &CiJob, _label: &str) -> bool {
        true
    }

    /// Registers a runner with the CI server and returns how to launch it, or `None` if its job is no longer available.
    async fn register(&self, runner: &RunnerRegistration) -> Result<Option<LaunchSpec>, CiServerError>;

    /// Prevents an apparently idle runner from taking any further job.
    async fn dismiss(&self, runner: &RunnerRegistration) -> Result<DismissalResult, CiServerError>;

    /// Asks the CI server about the job that a runner is believed to have. The default implementation suits CI systems
    /// whose polls report every job.
    async fn job_status(&self, _runner: &RunnerRegistration) -> Result<JobStatus, CiServerError> {
        Ok(JobStatus::Unknown)
    }

    /// Returns `true` if a runner whose job was reported as over can be killed without ending a running job.
    async fn confirm_job_end(&self, _runner: &RunnerRegistration) -> Result<bool, CiServerError> {
        Ok(true)
    }

    /// Determines which job a runner had, after the runner has ended. Returns `None` if it had no job.
    ///
    /// `status` is the runner's exit status, or `None` if the runner was lost. If the job has no result yet, a later
    /// call or poll may supply it.
    async fn outcome(&self, runner: &RunnerRegistration, status: Option<u8>) -> Result<Option<CiJob>, CiServerError>;

    /// Removes a runner's registration from the CI server, if it still exists.
    async fn unregister(&self, _runner: &RunnerRegistration) -> Result<(), CiServerError> {
        Ok(())
    }

    /// Tells the CI server that a job will not get a worker, if the server supports that.
    async fn refuse(&self, _job: &CiJob, _why: &str) -> Result<(), CiServerError> {
        Ok(())
    }

    /// Reports that a runner was launched for a job but never took it.
    ///
    /// If the CI system can mark a job as failed, the implementation does so after a few attempts. It does not while
    /// other runners are working, because the worker is then at fault, and the job should wait for another one.
    async fn report_failed_start(
        &self,
        _job: &CiJob,
        _why: &str,
        _other_runners_work: bool,
    ) -> Result<(), CiServerError> {
        Ok(())
    }

    /// Releases any resources held at the CI server when `remuda runners` shuts down.
    async fn close(&self, _store: &StateStore) -> Result<(), CiServerError> {
        Ok(())
    }
}

/// The description of a CI system's runner program.
#[derive(Debug, Default)]
pub struct RunnerProgram {
    /// The program's possible paths within the `--software` directory. The actual file name may have a version suffix.
    /// Empty if the user supplies the command.
    pub(crate) relative_paths: &'static [&'static str],
    /// The hidden files in the `--software` directory that configure the runner and are uploaded with it.
    pub(crate) settings_files: &'static [&'static str],
    /// The names or paths under which the program may be installed on a worker.
    pub(crate) installed: Vec<String>,
    /// The URL of the CI server that the runner connects to, or empty if there is none.
    pub server: String,
    /// The programs that most jobs need on the worker.
    pub needs: &'static [&'static str],
    /// The oldest version of the runner program that supports the flags with which it is started.
    pub min_version: [u32; 3],
    /// Whether the runner refuses to start on a worker without a Docker daemon.
    pub needs_docker: bool,
    /// A workflow feature that does not work with the given settings, if there is one.
    pub limitation: Option<Limitation>,
}

/// A workflow feature that the runner does not provide, and that the user should be told about.
#[derive(Debug)]
pub struct Limitation {
    /// The feature's name, such as `services`.
    pub name: &'static str,
    /// A description of the effect on jobs that use the feature.
    pub detail: String,
    /// How to get the feature.
    pub remedy: &'static str,
}

impl RunnerProgram {
    /// Returns `true` if the CI server's URL refers to the local machine.
    pub fn has_loopback_server(&self) -> bool {
        self.server.parse().is_ok_and(|url| is_loopback(&url))
    }

    /// Returns the CI server's host, without brackets, and its port. They are empty and zero if there is no server.
    pub fn server_address(&self) -> (String, u16) {
        let url = Url::parse(&self.server).ok();
        let host = url.as_ref().and_then(Url::host_str).unwrap_or_default().trim_matches(['[', ']']);
        (host.to_owned(), url.as_ref().and_then(Url::port_or_known_default).unwrap_or_default())
    }
}

/// A job in the CI system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CiJob {
    /// The job's ID at the CI server, or empty if the job is not known yet.
    pub(crate) id: String,
    /// The job's name at the CI server.
    pub(crate) name: String,
    /// The name of the group of interchangeable jobs that this job belongs to. A runner started for one job can take
    /// any job in the same group, but no others.
    pub(crate) group: String,
    /// The exact name of the job's branch, if its integration needs it.
    pub(crate) branch: String,
    /// The labels that the job gets in the Remuda cluster.
    pub(crate) labels: BTreeMap<String, String>,
    /// The amount added to the `--priority` value when a worker is leased for this job.
    pub(crate) priority: u32,
    /// The job's result, once it has finished.
    pub(crate) result: Option<JobResult>,
}

impl CiJob {
    /// Adds a label, converting `text` into a valid label value. An empty value is skipped.
    pub(crate) fn with_label(mut self, key: &str, text: &str) -> Self {
        let value = to_label_value(text);
        self.labels.extend((!value.is_empty()).then(|| (key.to_owned(), value)));
        self
    }
}

/// Returns the repository or pipeline of a CI job. The job's name alone says little, because most are called `build` or
/// `test`.
pub fn ci_origin(labels: &HashMap<String, String>) -> Option<&str> {
    labels.get("repository").or_else(|| labels.get("pipeline")).map(String::as_str)
}

/// The result of a CI job, as shown in the `job-result` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum JobResult {
    Succeeded,
    Failed,
    Cancelled,
    /// Neither the CI server nor the runner reported a result.
    Unknown,
}

/// An event that was recognized in a runner's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunnerReport {
    /// The runner's job ended with this result.
    JobEnded(JobResult),
    /// The CI server rejected the runner's credential, so the runner cannot get a job although it keeps running.
    Rejected,
}

/// The name and job of a runner. It is passed to the CI system's integration, and saved so that `remuda runners` can
/// take the runner over after a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunnerRegistration {
    /// The runner's name at the CI server: its worker's ID plus eight random hex digits. Empty until it has a worker.
    pub(crate) name: String,
    /// The runner's ID at the CI server, if its integration needs one.
    pub(crate) id: Option<u64>,
    /// The job that the runner was started for.
    pub(crate) wanted: CiJob,
    /// The job that the runner actually took, if any.
    pub(crate) job: Option<CiJob>,
    /// Whether the runner has been sent its stop signal. Many runners abort their job on a second one.
    #[serde(default)]
    pub(crate) is_signalled: bool,
    /// The version of the pool's settings when the runner got its worker.
    #[serde(default)]
    pub(crate) pool_generation: u64,
    /// The [`CiSystem::identity`] for which the runner was started, if that has a CI server.
    pub(crate) source: Option<String>,
    /// Whether the engine now has another identity. Its server then neither counts the runner nor has to know it.
    #[serde(skip)]
    pub(crate) is_foreign: bool,
}

/// The information about the current runners that is needed to poll a CI server for jobs.
pub(crate) struct PollRequest<'a> {
    /// The maximum number of jobs that the CI server may assign at a time.
    pub(crate) capacity: usize,
    /// The runners that have been started on workers.
    pub(crate) runners: Vec<RunnerRegistration>,
    pub(crate) store: &'a StateStore,
}

/// The jobs that a CI server currently wants to run.
#[derive(Debug, Default)]
pub(crate) struct PolledJobs {
    /// The known jobs that are waiting for one of our runners, in queue order.
    pub(crate) waiting: Vec<CiJob>,
    /// The number of further jobs that the CI server reports only as a count, without details. It includes running
    /// jobs.
    pub(crate) counted: usize,
    /// The placeholder job for a runner that is not started for a specific job.
    pub(crate) any: CiJob,
    /// The jobs that have started or finished, each with the name of its runner.
    pub(crate) taken: Vec<(String, CiJob)>,
}

/// The instructions for starting a runner on a worker.
#[derive(Debug, Default)]
pub(crate) struct LaunchSpec {
    /// A shell script that starts the runner, whose path is in `$program`.
    pub(crate) script: &'static str,
    /// A command to run instead of the script, if not empty.
    pub(crate) command: Vec<String>,
    /// The runner's environment variables. Secrets must be passed here.
    pub(crate) env: HashMap<String, String>,
    /// The credential in `env`, which must be redacted when the runner's output is logged. Empty if there is none.
    pub(crate) secret: String,
    /// The runner's job, if it can only take that one.
    pub(crate) job: Option<CiJob>,
    /// The value for [`RunnerRegistration::id`].
    pub(crate) id: Option<u64>,
}

/// The result of trying to stop an idle runner from taking jobs, so that it can be shut down.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DismissalResult {
    /// The CI server removed the runner and will not give it a job.
    Removed,
    /// The runner exits on this signal, after finishing any job that it has received in the meantime.
    Signal(rustix::process::Signal),
    /// The runner has a job, or may have one.
    Busy,
}

/// The status of a runner's job according to the CI server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobStatus {
    /// The CI server does not say, or the runner still has time to take the job.
    Unknown,
    Running,
    /// The job is over, so the runner should exit by itself.
    Ended,
    /// The runner never took the job, which is back in the CI server's queue.
    Requeued,
}

/// Builds the environment map for a launch from name and value pairs.
pub(crate) fn env_map<const N: usize>(pairs: [(&str, &str); N]) -> HashMap<String, String> {
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Trims the values of `--labels` and drops empty ones. Fails if none are left.
pub(crate) fn parse_runner_labels(typed: &[String]) -> Result<Vec<String>, Error> {
    let labels: Vec<String> =
        typed.iter().map(|label| label.trim().to_owned()).filter(|label| !label.is_empty()).collect();
    if labels.is_empty() {
        Err(Error::usage("--labels must contain at least one label for workflows to use in `runs-on`"))
    } else {
        Ok(labels)
    }
}
