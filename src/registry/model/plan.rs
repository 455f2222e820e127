//! The cleaning plan, which lists what the agent must do, and the receipt, which reports what it observed.
//!
//! A plan's steps run in order. A step counts as done when its post-condition was observed, not when its action
//! returned. Values unknown to this version are kept as strings, so that a newer agent's steps are preserved. The agent
//! executes plans, and `apply/evaluate_receipt.rs` evaluates receipts.
//!
//! # Invariants
//!
//! * Stored evidence never exceeds [`EVIDENCE_BYTES_MAX`](crate::limits::EVIDENCE_BYTES_MAX).

mod encoded;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits;
use crate::model::lease::Declaration;
use crate::model::worker::Cause;
use crate::time::Millis;

pub use crate::model::health::{Measures, Thresholds};
pub use encoded::{CheckView, EncodedReceipt, ReceiptView, StepView};

/// The name under which a receipt reports the processes that started during the lease and still use the pool's
/// directories. The agent adds this step to every plan with such directories, and counts the processes as left.
pub const OUTSIDE_PROCESSES_STEP: &str = "outside-processes";

/// The name of the failed health check that an agent adds to its receipts while it cannot call back.
pub const CALLBACK_CHECK: &str = "remuda-callback";
/// The name of the check that an agent adds to a receipt if one of the pool's `cleaning.folders` cannot be used.
pub const FOLDERS_CHECK: &str = "remuda-folders";
/// The name of the check that an agent adds to a receipt if it could not isolate the worker's next job.
pub const ISOLATION_CHECK: &str = "remuda-isolation";

/// The explanation for a cleaning that fails because its receipt lacks [`OUTSIDE_PROCESSES_STEP`].
pub const OUTSIDE_PROCESSES_UNSUPPORTED: &str = "cleaning.wait_for_processes needs an agent of release 0.6.0 or later";

/// A pool's cleaning steps and the health probes that follow them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleaningPlan {
    /// The steps, in execution order.
    pub steps: Vec<PlanStep>,
    /// The probes that run after the last step.
    pub probes: Vec<Probe>,
    /// The directories to empty in addition to the lease's own.
    pub folders: Vec<String>,
    /// The timeout for all probes and measurements together.
    pub check_timeout: Millis,
}

/// One step of a cleaning plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanStep {
    /// The step's name, which is unique within the plan and identifies the step in receipts.
    pub name: Arc<str>,
    /// The action that the step performs.
    pub kind: StepKind,
    /// The timeout for one try of the step.
    pub timeout: Millis,
    /// The number of times that the agent may retry this step within one execution of the cleaning plan.
    pub retries: u32,
    /// The number of the first cleaning attempt that includes this step; 0 and 1 both mean every attempt. The step is
    /// always included when a worker in Maintenance is cleaned again to see whether it has recovered.
    pub from_attempt: u32,
    /// The condition that must be observed after the step.
    pub post_condition: PostCondition,
    /// Settings specific to the step's kind, such as `path` or `command`.
    pub parameters: BTreeMap<String, String>,
}

impl PlanStep {
    /// Returns the step's list of guarded paths in JSON, or `None` if it guards nothing.
    fn guarded_paths(&self) -> Option<&String> {
        self.parameters.get("guarded").filter(|list| *list != "[]")
    }
}

/// The action of a cleaning step.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StepKind {
    /// Stops the lease's processes with SIGTERM, and with SIGKILL after a grace period.
    Stop,
    /// Finds and stops processes that escaped the lease's process tree.
    Strays,
    /// Unmounts everything below the worker's directories.
    Mounts,
    /// Removes the lease's directory and the pool's directories.
    Files,
    /// Removes temporary files and empties the pool's additional directories.
    Temp,
    /// Runs a custom command that the pool defines.
    Hook,
    /// Compares the host with the worker's clean baseline.
    Baseline,
    /// A step kind from a newer version.
    Other(String),
    /// Removes System V IPC objects and message queues. Variants are stored by index, so new ones must be added at the
    /// end.
    Ipc,
    /// Kills the processes that hold listening sockets.
    Sockets,
    /// Has the worker's environment recreated instead of wiping it.
    Reset,
    /// Verifies that the host can build the pool's fresh root (the root file system for each job), whose settings are
    /// the step's parameters. Requires [`ROOTS_LEVEL`](limits::ROOTS_LEVEL).
    Root,
}

/// A condition that must be observed after a cleaning step.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PostCondition {
    /// No process of the lease is left.
    NoProcesses,
    /// No mount is left below the worker's directories.
    NoMounts,
    /// No file is left.
    NoFiles,
    /// The command exited with status 0.
    ExitZero,
    /// The host does not differ from the baseline that was recorded when the worker was clean.
    MatchesBaseline,
    /// A condition from a newer version.
    Other(String),
    /// No System V IPC object or message queue is left. Variants are stored by index, as in [`StepKind`].
    NoObjects,
    /// No listening socket is left.
    NoListeners,
    /// The webhook responded with a 2xx status.
    Accepted,
    /// A trial root file system for jobs was built successfully.
    RootMade,
}

/// A health probe, with the same fields as a Kubernetes probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The probe's name, which is unique within the plan.
    pub name: Arc<str>,
    /// The test that the probe performs.
    pub action: ProbeAction,
    /// The delay before the first try.
    pub initial_delay: Millis,
    /// The interval between tries.
    pub period: Millis,
    /// The timeout for one try.
    pub timeout: Millis,
    /// The number of consecutive successes needed to pass.
    pub success_threshold: u32,
    /// The number of consecutive failures after which the probe fails.
    pub failure_threshold: u32,
}

/// The test that a probe performs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeAction {
    /// Passes if the address accepts a TCP connection.
    Tcp {
        /// The address to connect to, as `host:port`.
        address: String,
    },
    /// Passes if the URL responds with a status from 200 to 399.
    Http {
        /// The URL to request.
        url: String,
    },
    /// Passes if the command exits with status 0.
    Exec {
        /// The command and its arguments.
        command: Vec<String>,
        /// Whether the command uses node-problem-detector's exit codes: 0 is healthy, 1 is unhealthy and anything else
        /// is unknown.
        plugin: bool,
    },
    /// Passes if `grpc.health.v1` responds with `SERVING`.
    Grpc {
        /// The address to connect to, as `host:port`.
        address: String,
        /// The service to check, or empty for the whole server.
        service: String,
    },
}

/// The agent's report of what it observed in one cleaning run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The version of the pool settings whose cleaning plan was executed.
    pub generation: u64,
    /// The result of each step, in plan order. Results of additional steps are preserved.
    pub steps: Vec<StepReceipt>,
    /// The health measurements of the host.
    pub measures: Measures,
    /// The result of each probe.
    pub checks: Vec<CheckReceipt>,
    /// Whether leftovers were found that may also affect the agent's other workers, so that they must be cleaned too.
    pub shared_residue: bool,
    /// The names of the capabilities that the host lacks.
    pub missing_capabilities: Vec<String>,
    /// The job's declaration that the worker is broken or not reusable, if it left one in its directory.
    pub declared: Option<Declaration>,
    /// The time from the start of the first step to the end of the last probe.
    pub took: Millis,
}

/// The result of one cleaning step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepReceipt {
    /// The step's name in the plan.
    #[serde(deserialize_with = "crate::id::deserialize_arc_str")]
    pub name: Arc<str>,
    /// The way in which the step's action ended.
    pub outcome: StepOutcome,
    /// Whether the post-condition was observed to hold.
    pub observed: bool,
    /// The number of tries made.
    pub tries: u32,
    /// The duration of the step.
    pub took: Millis,
    /// The number of processes, files, mounts or other items removed.
    pub removed: u64,
    /// The number of items that were still present afterward.
    pub left: u64,
    /// A human-readable description of what the step found.
    pub evidence: Evidence,
}

/// The way in which a step's action ended.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StepOutcome {
    /// The action completed.
    Done,
    /// The action failed.
    Failed,
    /// The action timed out.
    TimedOut,
    /// The host lacks a capability that the action needs.
    Unsupported,
    /// The cleaning run ended before it reached the step.
    Skipped,
    /// An outcome from a newer version.
    Other(String),
    /// The `root` step completed, and says whether the root is up to date. Requires feature level 8.
    DoneWithRoot(RootStatus),
}

/// Whether the root file system that a host gives to jobs matches the pool's settings and its source.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RootStatus {
    /// The root is up to date.
    Current,
    /// The root is outdated, and its replacement is being built.
    Building,
    /// The root is outdated, and building its replacement has failed with this message.
    BuildFailed(String),
    /// The root may be outdated, because checking the image's tag has failed with this message.
    TagUnchecked(String),
}

/// The result of one probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckReceipt {
    /// The probe's name in the plan.
    #[serde(deserialize_with = "crate::id::deserialize_arc_str")]
    pub name: Arc<str>,
    /// The way in which the probe ended.
    pub outcome: CheckOutcome,
    /// The duration of the probe.
    pub took: Millis,
    /// A human-readable description of what the probe found.
    pub evidence: Evidence,
}

/// The way in which a probe ended. Only [`Passed`](Self::Passed) counts as healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckOutcome {
    /// The probe reached its success threshold.
    Passed,
    /// The probe reached its failure threshold.
    Failed,
    /// The probe's command, a node-problem-detector plugin, reported an unknown result or did not exit normally.
    Unknown,
    /// The probe hung, or was still running when the check timeout expired.
    TimedOut,
    /// The cleaning run ended before it reached the probe.
    Skipped,
}

/// Human-readable diagnostic text of limited size.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Evidence(pub String);

impl Probe {
    /// The default interval between tries. It is short because the worker is out of service until the probe passes.
    pub const DEFAULT_PERIOD: Millis = Millis(100);
    /// The interval between a probe's tries that releases before 0.4.0 stored if none was set. Their agents actually
    /// waited for [`Self::DEFAULT_PERIOD`] between tries.
    pub const LEGACY_DEFAULT_PERIOD: Millis = Millis::secs(10);

    /// Returns the default timeout of a try, which matches node-problem-detector for its plugins and Kubernetes for
    /// other probes.
    pub const fn default_timeout(is_plugin: bool) -> Millis {
        Millis::secs(if is_plugin { 5 } else { 1 })
    }
}

impl CheckReceipt {
    /// Returns `true` if the probe passed.
    pub const fn passed(&self) -> bool {
        matches!(self.outcome, CheckOutcome::Passed)
    }
}

impl Evidence {
    /// Creates evidence from `text`, truncated at a character boundary to at most
    /// [`EVIDENCE_BYTES_MAX`](limits::EVIDENCE_BYTES_MAX) bytes.
    pub fn new(text: impl Into<String>) -> Self {
        let mut text = text.into();
        text.truncate(text.floor_char_boundary(limits::EVIDENCE_BYTES_MAX));
        Self(text)
    }
}

impl PlanStep {
    /// Returns `true` if this step runs in cleaning attempt number `attempt`. Drastic steps can be reserved for later
    /// attempts. If `cause` says that a worker in Maintenance is being retried, every step runs.
    pub(crate) fn is_for(&self, attempt: u32, cause: Cause) -> bool {
        self.from_attempt <= attempt || cause == Cause::Retry
    }
}

impl CleaningPlan {
    /// Returns a copy of the cleaning plan without the steps that are reserved for attempts after number `attempt`. If
    /// `cause` says that a worker in Maintenance is being retried, all steps are kept.
    #[must_use]
    pub fn for_attempt(&self, attempt: u32, cause: Cause) -> Self {
        let mut plan = self.clone();
        plan.steps.retain(|step| step.is_for(attempt, cause));
        plan
    }

    /// Returns the cleaning plan with only the steps that stop the job, which is used for workers that are broken or
    /// held for inspection.
    #[must_use]
    pub fn stop_only(&self) -> Self {
        let steps = self.steps.iter().filter(|step| step.kind == StepKind::Stop).cloned().collect();
        Self { steps, probes: Vec::new(), folders: Vec::new(), check_timeout: self.check_timeout }
    }

    /// Returns the settings of the root file system that is built for each job, or `None` if the pool does not use
    /// fresh roots.
    pub fn root(&self) -> Option<&BTreeMap<String, String>> {
        self.steps.iter().find(|step| step.kind == StepKind::Root).map(|step| &step.parameters)
    }

    /// Returns `true` if both plans empty the same additional directories and guard the same paths.
    pub(crate) fn has_same_paths(&self, other: &Self) -> bool {
        let [mine, theirs] = [self, other].map(|plan| plan.steps.iter().filter_map(PlanStep::guarded_paths));
        self.folders == other.folders && mine.eq(theirs)
    }

    /// Returns `true` if the step with this name compares guarded paths.
    pub(crate) fn guards_paths_in(&self, step: &str) -> bool {
        self.steps.iter().any(|planned| &*planned.name == step && planned.guarded_paths().is_some())
    }

    /// Returns `true` if jobs may choose their own container images.
    pub fn allows_job_images(&self) -> bool {
        self.root().is_some_and(|root| root.contains_key("allowed_images"))
    }

    /// Returns `true` if the root file system for jobs has settings that were introduced at
    /// [`IMAGES_LEVEL`](crate::limits::IMAGES_LEVEL), which earlier releases would ignore.
    pub(crate) fn needs_images_level(&self) -> bool {
        let has_no_network = |root: &BTreeMap<String, String>| root.get("network").is_some_and(|mode| mode == "none");
        self.allows_job_images() || self.root().is_some_and(|root| root.contains_key("image") || has_no_network(root))
    }

    /// Returns the maximum total duration of all steps, including their retries.
    pub fn budget(&self) -> Millis {
        let tries = |step: &PlanStep| step.timeout.0.saturating_mul(u64::from(step.retries) + 1);
        Millis(self.steps.iter().map(tries).fold(0, u64::saturating_add))
    }

    /// Returns the default timeout for the health checks that follow the cleaning steps, assuming quick probes.
    /// `timeout` is the limit for steps and checks together. The checks get two thirds of what the steps leave, up to
    /// ten seconds.
    pub fn default_check_timeout(&self, timeout: Millis) -> Millis {
        let left = timeout.0.saturating_sub(self.budget().0);
        Millis((left - left / 3).clamp(1, Millis::secs(10).0))
    }
}

impl Default for CleaningPlan {
    /// Returns the default plan, which removes everything that a job can leave behind and compares the host with its
    /// baseline. Its 45 s of steps and 10 s of checks fit into the default `cleaning.timeout` of 60 s.
    fn default() -> Self {
        let step = |name: &str, kind: StepKind, seconds: u64, post_condition: PostCondition| PlanStep {
            name: name.into(),
            kind,
            timeout: Millis::secs(seconds),
            retries: 0,
            from_attempt: 0,
            post_condition,
            parameters: BTreeMap::new(),
        };
        let steps = vec![
            step("stop", StepKind::Stop, 12, PostCondition::NoProcesses),
            step("strays", StepKind::Strays, 5, PostCondition::NoProcesses),
            step("mounts", StepKind::Mounts, 3, PostCondition::NoMounts),
            step("files", StepKind::Files, 12, PostCondition::NoFiles),
            step("temp", StepKind::Temp, 4, PostCondition::NoFiles),
            step("ipc", StepKind::Ipc, 3, PostCondition::NoObjects),
            step("sockets", StepKind::Sockets, 3, PostCondition::NoListeners),
            step("baseline", StepKind::Baseline, 3, PostCondition::MatchesBaseline),
        ];
        Self { steps, probes: Vec::new(), folders: Vec::new(), check_timeout: Millis::secs(10) }
    }
}

impl fmt::Display for StepKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Other(name) => f.write_str(name),
            Self::Stop
            | Self::Strays
            | Self::Mounts
            | Self::Files
            | Self::Temp
            | Self::Hook
            | Self::Baseline
            | Self::Ipc
            | Self::Sockets
            | Self::Root
            | Self::Reset => fmt::Debug::fmt(self, f),
        }
    }
}
