//! The first process of a job's namespaces: makes the view, starts the job, and reaps zombies.
//!
//! It is the supervisor's executable, begun again by the supervisor, which stays outside: records and streams are out of
//! the job's sight. When this process ends the kernel kills every process in its pid namespace, so nothing of the job outlives
//! it. Other executions of the lease may be in there, too, which are not to end with this one. So it stays for as long as they
//! do, also without its supervisor.
//!
//! ```text
//!   supervisor ──spec, signals───> init ──spawn──> job ──fork──> ... orphans come back to init
//!        ^────started, ended────────┘
//! ```
//!
//! One that enters the namespaces of an earlier execution is not the first there, and does the rest all the same.
//!
//! Invariants
//! * The first process of namespaces ends only when no other execution is in them.
//! * Nothing of a job outlives its supervisor, without which there is no record of it.
//! * The job's end is reported once.
//!
//! Never here: records, output, deciding when the job ends.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use remuda_daemon::log;
use rustix::process::{Pid, WaitOptions};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};

use super::channel::InitMessage;
use super::in_place::WaitingHelper;
use super::job_process::{JobPipes, ProcessSpec};
use super::shared::SharedNamespaces;
use super::{channel, privileges, shared, trial, view};
use crate::os::process;
use crate::os::signals::known_signal;

/// Descriptors below are standard streams.
const FIRST_FREE: i32 = 3;
/// How often it is looked whether others are still in the namespaces, and whether a job without a supervisor has ended. Who
/// leaves says so, unless it was killed.
const LOOK: Duration = Duration::from_secs(1);

/// Runs it; standard input is the line to the supervisor.
pub(crate) fn init() -> ExitCode {
    // A group of its own: a signal to this one's group must not hit the supervisor.
    let _ = rustix::process::setsid();
    match lead() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log::say(&format!("first process: {error}"));
            ExitCode::FAILURE
        }
    }
}

fn lead() -> io::Result<()> {
    let line = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), FIRST_FREE)?;
    rustix::stdio::dup2_stdin(std::fs::File::open("/dev/null")?)?;
    let (spec, pipes) = channel::receive_spec(&line)?;
    let is_first = spec.joins.is_none();
    // Opened before the view hides it.
    let shared = spec.shared.as_deref().filter(|_| is_first).map(SharedNamespaces::open).transpose()?;
    if !is_first {
        // The job's orphans are this execution's, not those of the first.
        let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if spec.containment.root.is_some() {
        // There it has the job's user, whose `kill -TERM -1` is meant for the others, and may be the first thing that it does.
        let _inside = runtime.enter();
        for kind in [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate()] {
            drop(signal(kind)?);
        }
    }
    let job = match begin(&spec, pipes) {
        Ok(job) => job,
        Err(message) => return channel::send_message(&line, &message),
    };
    // That a supervisor is gone is known by the end of the line, and then the job ends, too.
    let _ = channel::send_message(&line, &InitMessage::Started);
    runtime.block_on(async {
        let line = Some(channel::into_stream(line)?);
        Init { line, job: Some(job), shared }.serve().await
    })
}

/// Makes everything that the job is to have, and starts it.
fn begin(spec: &ProcessSpec, pipes: JobPipes) -> Result<Pid, InitMessage> {
    let uncontained =
        |error: io::Error| InitMessage::Uncontained { words: error.to_string(), passes: trial::may_pass(&error) };
    let containment = &spec.containment;
    let groups = spec.groups();
    containment.root.iter().try_for_each(|root| root.enter_group()).map_err(uncontained)?;
    // A fresh root may lack the libraries of the helper, which begins a session at a terminal.
    let needs_helper = if spec.terminal { containment.root.is_some() } else { spec.is_own };
    let helper = needs_helper.then(|| WaitingHelper::start(spec)).transpose().map_err(uncontained)?;
    match (&containment.root, &containment.view, spec.joins) {
        (Some(root), ..) => root.enter(),
        (None, Some(_), Some(first)) => shared::enter_view(first).and_then(|()| privileges::give_up(containment)),
        (None, Some(view), None) => view::enter(view, containment.uid).and_then(|()| privileges::give_up(containment)),
        (None, None, _) => privileges::give_up(containment),
    }
    .map_err(uncontained)?;
    if let Some((job, _)) = &groups {
        job.enter().map_err(uncontained)?;
    }
    let child = match helper {
        Some(helper) => helper.begin(spec, &pipes),
        None => spec.spawn(pipes),
    };
    if let Some((_, own)) = &groups {
        // The job runs or does not, whichever group this process is in.
        let _ = own.enter();
    }
    let child = child.map_err(|error| match error.raw_os_error() {
        Some(errno) => match spec.explain_missing_interpreter(&error) {
            Some(explanation) => InitMessage::MissingInterpreter { explanation },
            None => InitMessage::Refused { errno },
        },
        None => uncontained(error),
    })?;
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    pid.ok_or_else(|| uncontained(io::Error::other("a child without a number")))
}

/// This process, once the job runs.
struct Init {
    /// The line to the supervisor, until that is gone.
    line: Option<UnixStream>,
    /// The job's own process, until it has ended.
    job: Option<Pid>,
    /// Says whether others are in the namespaces, where this is their first process.
    shared: Option<SharedNamespaces>,
}

impl Init {
    async fn serve(mut self) -> io::Result<()> {
        let mut children = signal(SignalKind::child())?;
        let mut is_told = false;
        loop {
            let childless = self.reap()?;
            if self.may_end(childless) {
                return Ok(());
            }
            if childless && !is_told {
                // The supervisor need not wait for the others.
                is_told = true;
                self.tell(&InitMessage::Childless);
            }
            if !childless && self.line.is_none() {
                end_job();
            }
            tokio::select! {
                _ = children.recv() => {}
                () = tokio::time::sleep(LOOK), if childless || self.line.is_none() => {}
                number = next_signal(self.line.as_ref()) => match number {
                    Some(number) => self.pass_on(number),
                    None => self.line = None,
                },
            }
        }
    }

    /// Whether nobody needs this process any more. With the first of its namespaces the kernel ends whatever is left in them.
    fn may_end(&self, childless: bool) -> bool {
        match &self.shared {
            Some(shared) => (childless || self.line.is_none()) && shared.may_end(),
            None => childless,
        }
    }

    /// Collects ended children; true once none is left.
    fn reap(&mut self) -> io::Result<bool> {
        loop {
            match rustix::process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if Some(pid) == self.job => {
                    self.job = None;
                    let (code, signal) = (status.exit_status().unwrap_or(0), status.terminating_signal().unwrap_or(0));
                    self.tell(&InitMessage::Ended { code, signal });
                }
                Ok(Some(_)) => {}
                Ok(None) => return Ok(false),
                Err(rustix::io::Errno::CHILD) => return Ok(true),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Tells the supervisor. One that cannot be told is gone.
    fn tell(&mut self, message: &InitMessage) {
        if self.line.as_ref().is_some_and(|line| channel::send_message(line, message).is_err()) {
            self.line = None;
        }
    }

    /// Sends a signal to the job's process group.
    fn pass_on(&self, number: u8) {
        if let (Some(job), Some(signal)) = (self.job, known_signal(number)) {
            process::signal_group_of(job, signal);
        }
    }
}

/// Ends the job with all that it started, and whatever else has come to this process.
fn end_job() {
    if let Err(error) = process::own().and_then(process::kill_tree) {
        log::say(&format!("the job goes on without a supervisor: {error}"));
    }
}

/// The number of the next signal; none once the supervisor is gone. Waits for ever where that is known.
async fn next_signal(line: Option<&UnixStream>) -> Option<u8> {
    let Some(line) = line else { return std::future::pending().await };
    loop {
        if line.readable().await.is_err() {
            return None;
        }
        match line.try_io(Interest::READABLE, || channel::receive_signal(line)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            received => return received.ok().flatten(),
        }
    }
}
