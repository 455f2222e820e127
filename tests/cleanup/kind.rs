//! Describes a kind of dirty job: its script, the leftovers that the observer should see, and the expected result of
//! its return.
//!
//! The script runs as the job, under `sh`. It reports `dirty` once the leftovers exist, `lacks <what>` if the host is
//! missing a prerequisite, and `refused <what>` if the job is not permitted to create them. See [`PRELUDE`] for these
//! helpers, and `zoo` for the kinds themselves.

use remuda_wire::v1;

/// The agent configuration on which a kind of dirty job is tested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentSetup {
    /// The agent runs as root and uses all the containment that the host supports.
    Strong,
    /// The agent runs as root, with cgroups and containment disabled.
    Bare,
    /// The agent runs as an unprivileged user and uses whatever containment the host allows it.
    User,
    /// The agent runs as an unprivileged user, with cgroups and containment disabled.
    BareUser,
    /// The agent runs as root, and each job is root in a fresh root file system. Every kind is tested on this setup.
    Fresh,
}

impl AgentSetup {
    pub(crate) const ALL: [AgentSetup; 5] =
        [AgentSetup::Strong, AgentSetup::Bare, AgentSetup::User, AgentSetup::BareUser, AgentSetup::Fresh];
    /// The setups whose agent runs as root, without fresh roots.
    pub(crate) const ROOT: [AgentSetup; 2] = [AgentSetup::Strong, AgentSetup::Bare];
    /// The setups whose agent runs as an unprivileged user.
    pub(crate) const USERS: [AgentSetup; 2] = [AgentSetup::User, AgentSetup::BareUser];

    /// Returns the setup's name, which is also used for its pool and its directory.
    pub(crate) fn name(self) -> &'static str {
        match self {
            AgentSetup::Strong => "strong",
            AgentSetup::Bare => "bare",
            AgentSetup::User => "user",
            AgentSetup::BareUser => "bare-user",
            AgentSetup::Fresh => "fresh",
        }
    }

    /// Returns `true` if the setup's agent has cgroups and containment disabled.
    pub(crate) fn is_bare(self) -> bool {
        matches!(self, AgentSetup::Bare | AgentSetup::BareUser)
    }
}

/// The expected result of returning the worker after a dirty job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expected {
    /// The worker becomes Available, and the observer finds no leftovers.
    Cleaned,
    /// The worker becomes Available although the leftovers remain, and its receipt contains this text.
    Reported(&'static str),
    /// The worker goes to Maintenance.
    Maintenance {
        /// The expected Maintenance reason code.
        reason: &'static str,
        /// Text that must appear in the Maintenance evidence or in the receipt.
        evidence_text: &'static str,
        /// An explanation of why no agent could clean this up.
        why: &'static str,
    },
}

/// The prerequisite for testing a kind of job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Needs {
    /// The kind can be tested on any agent.
    Nothing,
    /// Jobs must have their own uid and their own mount, pid and IPC namespaces. Otherwise the leftovers cannot be
    /// attributed to the job.
    Containment,
}

/// One kind of dirty job, and the expected result of cleaning up after it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Kind {
    /// The unique name of this kind.
    pub(crate) name: &'static str,
    /// The shell script that runs as the job.
    pub(crate) script: &'static str,
    /// Text that must appear in the observer's output while the leftovers exist. This proves that the observer can
    /// detect this kind.
    pub(crate) observed_as: &'static str,
    /// The reason why the leftovers of a contained job are not visible on the host, or empty if they must be visible.
    pub(crate) hidden_because: &'static str,
    /// The expected result of the return.
    pub(crate) expected: Expected,
    /// The expected result when jobs share the agent's user and namespaces, if it is different.
    pub(crate) expected_uncontained: Option<Expected>,
    /// The prerequisite for testing this kind.
    pub(crate) needs: Needs,
    /// The agent setups on which this kind is tested. Setups on which it would show nothing new are left out.
    pub(crate) setups: &'static [AgentSetup],
    /// A function that adjusts the pool's settings for this kind.
    pub(crate) configure_pool: fn(&mut v1::PoolSpec),
    /// Whether to run a no-op job first, so that the agent records a clean baseline under this kind's cleaning plan.
    pub(crate) needs_warmup: bool,
    /// The shell script that repairs the host, as an operator would, if the leftovers remain.
    pub(crate) repair_script: &'static str,
    /// Whether a thread outside the job keeps swapping a symlink to the guarded directory into the work directory while
    /// the agent deletes it.
    pub(crate) symlink_race: bool,
    /// Whether the agent needs a fake clock that the job can set.
    pub(crate) fake_clock: bool,
    /// Whether this kind is part of the sample that `make test-integration` runs.
    pub(crate) in_sample: bool,
}

impl Kind {
    /// Returns `true` if this kind is tested on the given agent setup.
    pub(crate) fn runs_on(&self, setup: AgentSetup) -> bool {
        setup == AgentSetup::Fresh || self.setups.contains(&setup)
    }

    /// Returns `true` if this kind tests a pool's hooks and health checks rather than a job's leftovers.
    pub(crate) fn tests_checks(&self) -> bool {
        crate::catalog::checks::KINDS.iter().any(|kind| kind.name == self.name)
    }
}

/// The reason why the host does not see the sockets of a contained job.
pub(crate) const OWN_NETWORK: &str = "the job has its own network";

/// The default values for a kind: it runs on every setup, and the agent is expected to clean up after it.
pub(crate) const CLEANED: Kind = Kind {
    name: "",
    script: "",
    observed_as: "",
    hidden_because: "",
    expected: Expected::Cleaned,
    expected_uncontained: None,
    needs: Needs::Nothing,
    setups: &AgentSetup::ALL,
    configure_pool: |_| {},
    needs_warmup: false,
    repair_script: "",
    symlink_race: false,
    fake_clock: false,
    in_sample: false,
};

/// The shell helpers that are prepended to every job script.
///
/// `named NAME PROGRAM` creates `$HOME/NAME` as a link to the program, so that the observer can recognize the process
/// by that name.
pub(crate) const PRELUDE: &str = r#"
set -u
say() { echo "$*" > "$SAID/new"; mv "$SAID/new" "$SAID/word"; }
dirty() { say dirty; }
lacks() { say "lacks $*"; exit 0; }
refused() { say "refused $*"; exit 0; }
needs() { command -v "$1" > /dev/null || lacks "$1"; }
named() { ln -sf "$(command -v "$2")" "$HOME/$1"; }
until_runs() { until grep -qs "$2" "/proc/$1/comm"; do sleep 0.01; done; }
until_there() { while [ ! -e "$1" ]; do sleep 0.01; done; }
work=$PWD
worker=${PWD%/work}
worker=${worker%/leases/*}
"#;
