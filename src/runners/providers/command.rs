//! The provider for `remuda runners command`, which talks to no CI server. It keeps a fixed number of runners alive,
//! each of which waits for one job on its own.
//!
//! The engine never learns which job such a runner has.

mod gitlab;

use std::cell::Cell;
use std::collections::HashMap;

use rustix::process::Signal;

use super::{AnyCiSystem, Provider};
use crate::http::CiServerError;
use crate::source::{
    CiJob, CiSystem, DismissalResult, LaunchSpec, PollRequest, PolledJobs, RunnerProgram, RunnerRegistration,
    RunnerReport, env_map,
};
use gitlab::GitlabRunner;

pub(super) struct CommandProvider {
    argv: Vec<String>,
    count: usize,
    stop_signal: Option<Signal>,
    /// The settings of the command if it is GitLab's runner.
    gitlab: Option<GitlabRunner>,
    was_polled: Cell<bool>,
}

impl Provider {
    /// Creates a provider that keeps `count` runners alive. `argv` must not be empty, and `env` has their variables.
    /// Without a `stop_signal`, they are never asked to exit.
    pub fn command(
        argv: Vec<String>,
        env: &HashMap<String, String>,
        count: usize,
        stop_signal: Option<Signal>,
    ) -> Self {
        let gitlab = GitlabRunner::recognize(&argv, env);
        let provider = CommandProvider { argv, count, stop_signal, gitlab, was_polled: Cell::new(false) };
        Self(AnyCiSystem::Command(Box::new(provider)))
    }
}

impl CiSystem for CommandProvider {
    fn identity(&self) -> String {
        format!("command {}", self.argv.join("\0"))
    }

    fn program(&self) -> RunnerProgram {
        let program = RunnerProgram { installed: self.argv[..1].to_vec(), ..RunnerProgram::default() };
        match &self.gitlab {
            Some(gitlab) => gitlab.describe(program),
            None => program,
        }
    }

    fn has_ci_server(&self) -> bool {
        false
    }

    fn is_exit_status_conclusive(&self) -> bool {
        self.gitlab.is_none()
    }

    async fn connect(&self) -> Result<(), CiServerError> {
        match &self.gitlab {
            Some(gitlab) => gitlab.verify_token().await,
            None => Ok(()),
        }
    }

    fn describe_jobs(&self) -> String {
        format!("runners of {}, {} at a time,", self.argv[0], self.count)
    }

    fn parse_output_line(&self, line: &str) -> Option<RunnerReport> {
        self.gitlab.as_ref().and_then(|_| gitlab::parse_log_line(line))
    }

    async fn poll(&self, _: PollRequest<'_>) -> Result<PolledJobs, CiServerError> {
        if self.was_polled.replace(true) {
            std::future::pending::<()>().await;
        }
        Ok(PolledJobs { counted: self.count, ..PolledJobs::default() })
    }

    async fn register(&self, runner: &RunnerRegistration) -> Result<Option<LaunchSpec>, CiServerError> {
        let env = env_map([("RUNNER_NAME", &runner.name)]);
        let command = self.gitlab.as_ref().map_or_else(|| self.argv.clone(), |gitlab| gitlab.wrap_command(&self.argv));
        Ok(Some(LaunchSpec { command, env, ..LaunchSpec::default() }))
    }

    async fn dismiss(&self, _: &RunnerRegistration) -> Result<DismissalResult, CiServerError> {
        Ok(self.stop_signal.map_or(DismissalResult::Busy, DismissalResult::Signal))
    }

    async fn outcome(&self, _: &RunnerRegistration, _: Option<u8>) -> Result<Option<CiJob>, CiServerError> {
        Ok(None)
    }
}
