//! The provider for `remuda runners command`, which talks to no CI server. It keeps a fixed number of runners alive,
//! each of which waits for one job on its own.
//!
//! The engine never learns which job such a runner has.

use std::cell::Cell;

use rustix::process::Signal;

use crate::http::ServerError;
use crate::settings::CommandSettings;
use crate::source::{
    Dismissal, Job, JobDemand, LaunchSpec, PollRequest, RunnerProgram, RunnerRegistration, Source, env_map,
};

pub(super) struct CommandSource {
    argv: Vec<String>,
    count: usize,
    stop_signal: Option<Signal>,
    was_polled: Cell<bool>,
}

impl CommandSource {
    pub(super) fn new(settings: &CommandSettings) -> Self {
        Self {
            argv: settings.command.clone(),
            count: settings.count,
            stop_signal: settings.stop_signal,
            was_polled: Cell::new(false),
        }
    }
}

impl Source for CommandSource {
    fn identity(&self) -> String {
        format!("command {}", self.argv.join("\0"))
    }

    fn program(&self) -> RunnerProgram {
        RunnerProgram { installed: self.argv[..1].to_vec(), ..RunnerProgram::default() }
    }

    async fn connect(&self) -> Result<String, ServerError> {
        Ok(format!("runners of {}, {} at a time,", self.argv[0], self.count))
    }

    async fn poll(&self, _: PollRequest<'_>) -> Result<JobDemand, ServerError> {
        if self.was_polled.replace(true) {
            std::future::pending::<()>().await;
        }
        Ok(JobDemand { counted: self.count, ..JobDemand::default() })
    }

    async fn register(&self, runner: &RunnerRegistration) -> Result<Option<LaunchSpec>, ServerError> {
        let env = env_map([("RUNNER_NAME", &runner.name)]);
        Ok(Some(LaunchSpec { command: self.argv.clone(), env, ..LaunchSpec::default() }))
    }

    async fn dismiss(&self, _: &RunnerRegistration) -> Result<Dismissal, ServerError> {
        Ok(self.stop_signal.map_or(Dismissal::Busy, Dismissal::Signal))
    }

    async fn outcome(&self, _: &RunnerRegistration, _: Option<u8>) -> Result<Option<Job>, ServerError> {
        Ok(None)
    }
}
