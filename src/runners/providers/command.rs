//! The provider for `remuda runners command`, which talks to no CI server. It keeps a fixed number of runners alive,
//! each of which waits for one job on its own.
//!
//! The engine never learns which job such a runner has.

use std::cell::Cell;

use rustix::process::Signal;

use crate::http::CiServerError;
use crate::settings::CommandSettings;
use crate::source::{
    CiJob, CiSystem, DismissalResult, LaunchSpec, PollRequest, PolledJobs, RunnerProgram, RunnerRegistration, env_map,
};

pub(super) struct CommandProvider {
    argv: Vec<String>,
    count: usize,
    stop_signal: Option<Signal>,
    was_polled: Cell<bool>,
}

impl CommandProvider {
    pub(super) fn new(settings: &CommandSettings) -> Self {
        Self {
            argv: settings.command.clone(),
            count: settings.count,
            stop_signal: settings.stop_signal,
            was_polled: Cell::new(false),
        }
    }
}

impl CiSystem for CommandProvider {
    fn identity(&self) -> String {
        format!("command {}", self.argv.join("\0"))
    }

    fn program(&self) -> RunnerProgram {
        RunnerProgram { installed: self.argv[..1].to_vec(), ..RunnerProgram::default() }
    }

    async fn connect(&self) -> Result<String, CiServerError> {
        Ok(format!("runners of {}, {} at a time,", self.argv[0], self.count))
    }

    async fn poll(&self, _: PollRequest<'_>) -> Result<PolledJobs, CiServerError> {
        if self.was_polled.replace(true) {
            std::future::pending::<()>().await;
        }
        Ok(PolledJobs { counted: self.count, ..PolledJobs::default() })
    }

    async fn register(&self, runner: &RunnerRegistration) -> Result<Option<LaunchSpec>, CiServerError> {
        let env = env_map([("RUNNER_NAME", &runner.name)]);
        Ok(Some(LaunchSpec { command: self.argv.clone(), env, ..LaunchSpec::default() }))
    }

    async fn dismiss(&self, _: &RunnerRegistration) -> Result<DismissalResult, CiServerError> {
        Ok(self.stop_signal.map_or(DismissalResult::Busy, DismissalResult::Signal))
    }

    async fn outcome(&self, _: &RunnerRegistration, _: Option<u8>) -> Result<Option<CiJob>, CiServerError> {
        Ok(None)
    }
}
