//! A job source without a CI server. It keeps a fixed number of runners alive, each of which waits for one job on its
//! own.
//!
//! The engine never learns which job such a runner has.

use std::cell::Cell;

use rustix::process::Signal;

use super::http::ServerError;
use super::source::{Demand, Dismissal, Job, Launch, PollRequest, Program, Registration, Source, variables};
use crate::args::{CommandArgs, SignalArg};

pub(super) struct Command {
    argv: Vec<String>,
    count: usize,
    stop_signal: Option<Signal>,
    was_polled: Cell<bool>,
}

impl Command {
    pub(super) fn new(args: &CommandArgs) -> Self {
        let stop_signal = args.stop_signal.map(|signal| match signal {
            SignalArg::Hup => Signal::HUP,
            SignalArg::Int => Signal::INT,
            SignalArg::Quit => Signal::QUIT,
            SignalArg::Term => Signal::TERM,
            SignalArg::Usr1 => Signal::USR1,
        });
        Self { argv: args.command.clone(), count: args.count, stop_signal, was_polled: Cell::new(false) }
    }
}

impl Source for Command {
    fn identity(&self) -> String {
        format!("command {}", self.argv.join("\0"))
    }

    fn program(&self) -> Program {
        Program { installed: self.argv[..1].to_vec(), ..Program::default() }
    }

    async fn connect(&self) -> Result<String, ServerError> {
        Ok(format!("runners of {}, {} at a time,", self.argv[0], self.count))
    }

    async fn poll(&self, _: PollRequest<'_>) -> Result<Demand, ServerError> {
        if self.was_polled.replace(true) {
            std::future::pending::<()>().await;
        }
        Ok(Demand { counted: self.count, ..Demand::default() })
    }

    async fn register(&self, runner: &Registration) -> Result<Option<Launch>, ServerError> {
        let env = variables([("RUNNER_NAME", &runner.name)]);
        Ok(Some(Launch { command: self.argv.clone(), env, ..Launch::default() }))
    }

    async fn dismiss(&self, _: &Registration) -> Result<Dismissal, ServerError> {
        Ok(self.stop_signal.map_or(Dismissal::Busy, Dismissal::Signal))
    }

    async fn outcome(&self, _: &Registration, _: Option<u8>) -> Result<Option<Job>, ServerError> {
        Ok(None)
    }
}
