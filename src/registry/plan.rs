//! The cleaning plan and the receipt: what must be done, and what was observed.
//!
//! Both are data. A plan's steps are done in order; a step is done when its post-condition was observed, not when its
//! action returned. What this version does not know is kept as text, so that a newer agent's steps survive.
//!
//! Invariants
//! * Evidence never exceeds [`EVIDENCE_BYTES_MAX`](crate::limits::EVIDENCE_BYTES_MAX) once it is in the state.
//!
//! Never here: how a step is carried out; the agent knows. Judging a receipt is `apply/judge`.

mod encoded;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::lease::Declaration;
use crate::limits;
use crate::time::Millis;
use crate::worker::Cause;

pub use crate::health::{Measures, Thresholds};
pub use encoded::{CheckView, EncodedReceipt, ReceiptView, StepView};

/// Ordered steps and the probes that follow them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleaningPlan {
    /// In the order in which they are done.
    pub steps: Vec<PlanStep>,
    /// Asked after the last step.
    pub probes: Vec<Probe>,
    /// Further folders that are emptied, beside the lease's own.
    pub folders: Vec<String>,
    /// For all probes and measures together.
    pub check_timeout: Millis,
}

/// One step of a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanStep {
    /// Unique within the plan; the receipt answers by it.
    pub name: Arc<str>,
    /// What is done.
    pub kind: StepKind,
    /// How long one try may take.
    pub timeout: Millis,
    /// Further tries within the same run.
    pub retries: u32,
    /// Runs before this attempt of a Cleaning do without it, unless it is a retry out of Maintenance; 0 and 1: none does.
    pub from_attempt: u32,
    /// What must be observed afterwards.
    pub post_condition: PostCondition,
    /// Kind-specific settings, for example `path` or `command`.
    pub parameters: BTreeMap<String, String>,
}

/// What a step does.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StepKind {
    /// TERM, grace, KILL for the lease's processes.
    Stop,
    /// Find and stop processes that left the lease's tree.
    Strays,
    /// Unmount below the roots.
    Mounts,
    /// Remove the lease's folder and the pool's folders.
    Files,
    /// Remove temporary files, and empty the pool's further folders.
    Temp,
    /// Run the pool's own command.
    Hook,
    /// Compare with the worker's baseline.
    Baseline,
    /// A kind of a newer version.
    Other(String),
    /// Remove System V objects and message queues. Stored by its place, like all that follow: new ones come last.
    Ipc,
    /// End who holds listening sockets.
    Sockets,
    /// In place of wiping, have the worker's surroundings made anew.
    Reset,
    /// See that the host can make the pool's fresh root, whose settings are the parameters. From
    /// [`ROOTS_LEVEL`](limits::ROOTS_LEVEL) on.
    Root,
}

/// What must be observed after a step.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PostCondition {
    /// No process of the lease is left.
    NoProcesses,
    /// No mount is left below the roots.
    NoMounts,
    /// No file is left.
    NoFiles,
    /// The command ended with status 0.
    ExitZero,
    /// Nothing differs from the baseline.
    MatchesBaseline,
    /// A condition of a newer version.
    Other(String),
    /// No System V object and no message queue is left. Stored by its place, like [`StepKind`].
    NoObjects,
    /// No socket is left.
    NoListeners,
    /// The webhook answered with 2xx.
    Accepted,
    /// A fresh root was made as a trial.
    RootMade,
}

/// A health probe with the fields that Kubernetes gives its probes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// Unique within the plan.
    pub name: Arc<str>,
    /// What is asked.
    pub action: ProbeAction,
    /// Wait before the first try.
    pub initial_delay: Millis,
    /// Between tries.
    pub period: Millis,
    /// For one try.
    pub timeout: Millis,
    /// Consecutive successes that pass.
    pub success_threshold: u32,
    /// Consecutive failures that fail.
    pub failure_threshold: u32,
}

/// What a probe asks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeAction {
    /// The address accepts a connection.
    Tcp {
        /// `host:port`.
        address: String,
    },
    /// The URL answers 200 to 399.
    Http {
        /// The URL.
        url: String,
    },
    /// The command ends with status 0.
    Exec {
        /// The command and its arguments.
        command: Vec<String>,
        /// It has node-problem-detector's exit codes: 0 is well, 1 is not, all else knows nothing.
        plugin: bool,
    },
    /// grpc.health.v1 answers SERVING.
    Grpc {
        /// `host:port`.
        address: String,
        /// The service asked about; empty is the whole server.
        service: String,
    },
}

/// What the agent observed in one run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The generation of the plan that was carried out.
    pub generation: u64,
    /// One per step of the plan, in its order; further ones are kept.
    pub steps: Vec<StepReceipt>,
    /// What was measured.
    pub measures: Measures,
    /// One per probe.
    pub checks: Vec<CheckReceipt>,
    /// Something was found that other workers of this agent share, so they must be cleaned too.
    pub shared_residue: bool,
    /// What this host cannot do, by name.
    pub missing_capabilities: Vec<String>,
    /// What the job said of its worker in its folder, where it did.
    pub declared: Option<Declaration>,
    /// From the first step to the last probe.
    pub took: Millis,
}

/// What was observed of one step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepReceipt {
    /// The step's name in the plan.
    #[serde(deserialize_with = "crate::id::shared")]
    pub name: Arc<str>,
    /// How the action ended.
    pub outcome: StepOutcome,
    /// The post-condition was observed to hold.
    pub observed: bool,
    /// Tries made.
    pub tries: u32,
    /// How long it took.
    pub took: Millis,
    /// Things removed: processes, files, mounts.
    pub removed: u64,
    /// Things observed to be left.
    pub left: u64,
    /// What was seen, for people.
    pub evidence: Evidence,
}

/// How a step's action ended.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StepOutcome {
    /// It came to its end.
    Done,
    /// It failed.
    Failed,
    /// It ran out of time.
    TimedOut,
    /// The host lacks what it needs.
    Unsupported,
    /// Not reached.
    Skipped,
    /// An outcome of a newer version.
    Other(String),
}

/// What one probe said.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckReceipt {
    /// The probe's name in the plan.
    #[serde(deserialize_with = "crate::id::shared")]
    pub name: Arc<str>,
    /// How it ended.
    pub outcome: CheckOutcome,
    /// How long it took.
    pub took: Millis,
    /// What was seen, for people.
    pub evidence: Evidence,
}

/// How a probe ended. Only [`Passed`](Self::Passed) is healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckOutcome {
    /// Its success threshold was reached.
    Passed,
    /// Its failure threshold was reached.
    Failed,
    /// It is not known: a plugin that said so, or that did not run to an end of its own.
    Unknown,
    /// It was running when the time of the whole check was over, or it hung.
    TimedOut,
    /// Not reached.
    Skipped,
}

/// Bounded text for people.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Evidence(pub String);

impl CheckReceipt {
    /// Whether it passed.
    pub const fn passed(&self) -> bool {
        matches!(self.outcome, CheckOutcome::Passed)
    }
}

impl Evidence {
    /// Keeps the first [`EVIDENCE_BYTES_MAX`](limits::EVIDENCE_BYTES_MAX) bytes, cut at a character.
    pub fn new(text: impl Into<String>) -> Self {
        let mut text = text.into();
        text.truncate(text.floor_char_boundary(limits::EVIDENCE_BYTES_MAX));
        Self(text)
    }
}

impl PlanStep {
    /// Whether a run does it. What is stronger may wait until the gentler has failed; for a worker that is out of use
    /// already everything is done.
    pub fn is_for(&self, attempt: u32, cause: Cause) -> bool {
        self.from_attempt <= attempt || cause == Cause::Retry
    }
}

impl CleaningPlan {
    /// What a run of this attempt does.
    #[must_use]
    pub fn for_attempt(&self, attempt: u32, cause: Cause) -> Self {
        let mut plan = self.clone();
        plan.steps.retain(|step| step.is_for(attempt, cause));
        plan
    }

    /// Only the stop steps: what a broken or held worker goes through.
    #[must_use]
    pub fn stop_only(&self) -> Self {
        let steps = self.steps.iter().filter(|step| step.kind == StepKind::Stop).cloned().collect();
        Self { steps, probes: Vec::new(), folders: Vec::new(), check_timeout: self.check_timeout }
    }

    /// The settings of the pool's fresh root, if it has one.
    pub fn root(&self) -> Option<&BTreeMap<String, String>> {
        self.steps.iter().find(|step| step.kind == StepKind::Root).map(|step| &step.parameters)
    }

    /// The longest that all steps may take with their retries.
    pub fn budget(&self) -> Millis {
        let tries = |step: &PlanStep| step.timeout.0.saturating_mul(u64::from(step.retries) + 1);
        Millis(self.steps.iter().map(tries).fold(0, u64::saturating_add))
    }

    /// The time for the check where none is named: two thirds of what the steps leave of the run's `timeout`, at most ten
    /// seconds. A check in a return should take milliseconds; a pool that needs longer sets it.
    pub fn default_check_timeout(&self, timeout: Millis) -> Millis {
        let left = timeout.0.saturating_sub(self.budget().0);
        Millis((left - left / 3).clamp(1, Millis::secs(10).0))
    }
}

impl Default for CleaningPlan {
    /// Ends and removes what a job can leave, and compares the host with what it was: 45 s in all and 10 s for the check, which
    /// fit into the default `cleaning.timeout` of 60 s.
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
