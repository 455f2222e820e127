//! Waits until the replica or agent that `remuda join` has started is working, and reports the reason if it is not.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use remuda_agent::worker::readiness_file;
use remuda_daemon::escape;
use remuda_wire::reasons;
use tokio::net::TcpStream;

use super::Plan;
use super::membership::Membership;
use crate::error::Failure;
use crate::output::streams::print_note;

/// How long to wait for a starting daemon that makes no progress before giving up.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the cluster must keep refusing a starting daemon before `remuda join` gives up. Some refusals are
/// temporary: an agent whose state directory was moved is refused for about ten seconds.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait before telling the user what the command is waiting for.
const QUIET_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A way to tell that a daemon has started successfully.
pub(super) enum StartupCheck {
    /// The replica's peer port accepts connections. A replica of a new cluster cannot get any further until the other
    /// replicas have joined.
    Listening(SocketAddr),
    /// The replica is a voter, and the cluster has no members other than the bundle's.
    Voting(Box<Membership>),
    /// The agent with this state directory serves a worker.
    Serving(PathBuf),
}

/// The state of a starting replica or agent. The string in a variant tells the user why it is not ready yet.
pub(super) enum Progress {
    Done,
    /// The daemon is making progress, and may take any amount of time.
    Advancing(String),
    /// The daemon is not ready and shows no progress, for example because no leader responds yet.
    Waiting(String),
    /// The cluster refuses the daemon, which an operator probably has to fix.
    Refused(String),
}

impl StartupCheck {
    /// Waits until the daemon has started successfully. Fails if it stops making progress or the cluster keeps refusing
    /// it. `check_running` is called after each poll, and must return an error if the daemon has exited.
    pub(super) async fn wait(&self, check_running: impl Fn() -> Result<(), String>) -> Result<(), String> {
        if let Self::Serving(state_dir) = self {
            readiness_file::request_update(state_dir).map_err(|error| format!("{}: {error}", state_dir.display()))?;
        }

        let began = Instant::now();
        let mut advanced_at = began;
        let mut refused_since = None;
        let mut reported = String::new();
        loop {
            let progress = self.poll().await;
            check_running()?;

            let now = Instant::now();
            let refused_at = refused_since.take().unwrap_or(now);
            let (problem, deadline) = match progress {
                Progress::Done => return Ok(()),
                Progress::Advancing(problem) => {
                    advanced_at = now;
                    (problem, now + PROGRESS_TIMEOUT)
                }
                Progress::Waiting(problem) => (problem, advanced_at + PROGRESS_TIMEOUT),
                Progress::Refused(problem) => {
                    refused_since = Some(refused_at);
                    (problem, (refused_at + REFUSAL_TIMEOUT).min(advanced_at + PROGRESS_TIMEOUT))
                }
            };

            let problem = escape::line(&problem).to_string();
            if now >= deadline {
                return Err(with_remedy(problem));
            }
            if problem != reported && began.elapsed() >= QUIET_TIME {
                print_note(format_args!("waiting: {problem}"));
                reported = problem;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Adds a replica that the user runs without systemd to the cluster, and waits until it can vote. If the
    /// replica must first be started with the files that `plan` has written, only tells the user to repeat the command
    /// afterward. For an agent, only warns if it was last seen to be refused.
    pub(super) async fn finish_without_service(&self, plan: &Plan) -> Result<(), Failure> {
        if let Self::Serving(state_dir) = self
            && let Progress::Refused(problem) = agent_progress(readiness_file::read(state_dir))
        {
            let problem = with_remedy(escape::line(&problem).to_string());
            print_note(format_args!("warning: the agent last reported a problem: {problem}"));
        }

        let Self::Voting(membership) = self else { return Ok(()) };
        let has_changed = !plan.files.is_empty() || plan.restore.is_some();
        if plan.needs_restart || (has_changed && !membership.is_running().await) {
            print_note(
                "once the replica runs with these settings, repeat this command to complete the cluster's membership",
            );
            return Ok(());
        }
        let completed = self.wait(|| Ok(())).await;
        completed.map_err(|problem| Failure::other(format!("the replica {}: {problem}", self.failure())))
    }

    /// Returns the phrase that follows the service's name in the error message if this check does not pass.
    pub(super) fn failure(&self) -> &'static str {
        match self {
            Self::Listening(_) => "did not start",
            Self::Voting(_) => "has not completed the change to the cluster",
            Self::Serving(_) => "serves no worker",
        }
    }

    async fn poll(&self) -> Progress {
        match self {
            Self::Listening(address) => match TcpStream::connect(address).await {
                Ok(_) => Progress::Done,
                Err(_) => Progress::Waiting(format!("it is not listening on {address}")),
            },
            Self::Voting(membership) => membership.advance().await,
            Self::Serving(state_dir) => agent_progress(readiness_file::read(state_dir)),
        }
    }
}

/// Converts the result of an agent's readiness check to its startup progress. The agent reports a failure as
/// `CHECK: REASON`.
fn agent_progress(readiness: Option<Result<(), String>>) -> Progress {
    let Some(readiness) = readiness else {
        return Progress::Waiting(
            "the agent has not reported its state; if it runs an earlier release, restart it".to_owned(),
        );
    };
    let Err(problem) = readiness else { return Progress::Done };
    let reason = problem.split_once(": ").map_or(problem.as_str(), |(_, reason)| reason).to_owned();
    if problem == readiness_file::CONNECTING { Progress::Waiting(reason) } else { Progress::Refused(reason) }
}

/// Appends the explanation and the remedy of the first reason code in `problem`.
fn with_remedy(problem: String) -> String {
    let mut words = problem.split(|character: char| !character.is_ascii_uppercase() && character != '_');
    match words.find_map(reasons::find) {
        Some(reason) => format!("{problem}\n{} {}", reason.meaning, reason.remedy),
        None => problem,
    }
}
