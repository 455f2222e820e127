//! The supervisor process, which runs one job and stores its input, output and exit status in a directory.
//!
//! The supervisor outlives the agent and does not depend on it. It starts a session, enters the lease's cgroup, becomes
//! a subreaper, writes `lease.json` and starts the job. It then forwards data and signals until the job and everything
//! that it started have exited. The job's daemons therefore remain its descendants, where they are found when the lease
//! ends.
//!
//! # Invariants
//!
//! * `exit.json` is written once. Its space is reserved before the job starts, and the supervisor does not exit without
//!   writing it.
//! * Either all of the job's output is in the streams before `exit.json` is written, or that record says that a process
//!   kept the output open.
//! * After a signal that asks the job to end, `exit.json` waits until the job is empty or the grace period is
//!   over. Daemons that the signal has not reached do not count.
//! * A job whose lease has already been stopped is never started.

mod signalling;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use remuda_wire::agent::v1::EnterResponse;
use remuda_wire::image::NOT_FOUND_IN_IMAGE;
use rustix::process::{Signal, WaitOptions};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};

use super::caller_connection::CallerConnection;
use super::claim::{ClaimedJob, ReservedRecords, claim_job, log_line};
use super::commands::{DETACHED_JOB_FILE, RESULTS_EXECUTION_ID};
use super::deadlines::{EXIT_TIMED_OUT, LateOutputTimer, MIN_GRACE_PERIOD, TimeoutTimer};
use super::input::JobInput;
use super::out_of_memory::OomWatch;
use super::pumps::OutputPump;
use super::spec::{ExecutionSpec, HelperWork};
use super::streams::{CLIENT_ATTACHED_BYTE, CLOSE_STDERR_BYTE, CLOSE_STDOUT_BYTE};
use super::teardown::Teardown;
use super::terminal::RESIZE_CONTROL_BYTE;
use super::usage::{SAMPLE_INTERVAL, UsageMeter};
use super::{Exit, SupervisorRecord, finished, interruption, terminal};
use crate::os::record::ReservedRecord;
use crate::os::signals::{SignalListener, catch_ignored_signals};
use crate::os::{process, subreaper};
use crate::sandbox::{
    EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND, EXIT_WORKER_FAILED, InitMessage, JobPipes, NamespaceInit, SpawnError,
    SpawnedJob,
};
use crate::{failpoint, sandbox};

mod limits {
    use std::time::Duration;

    /// How often the supervisor polls for new standard input for its job. The agent normally notifies it of new input,
    /// but may die before doing so.
    pub(super) const INPUT_POLL_INTERVAL: Duration = Duration::from_secs(1);
    /// How often the supervisor checks whether a teardown has ended. The processes need not be its own children.
    pub(super) const TEARDOWN_POLL_INTERVAL: Duration = Duration::from_millis(10);
    /// How often the supervisor checks whether a silent command has turned off its terminal's echo. The kernel does not
    /// announce that.
    pub(super) const ECHO_POLL_INTERVAL: Duration = Duration::from_millis(100);
}

/// Runs the supervisor for the job whose records are in `directory`. `lease` is the lease's directory.
pub(crate) fn supervise(directory: &Path, lease: &Path) -> ExitCode {
    let ended = claim_job(directory, lease).and_then(|claimed| match claimed {
        Some(ClaimedJob { spec, record, control, slots, subreaper: _subreaper }) => {
            let supervised = tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
                catch_ignored_signals()?;
                Supervisor::start(directory, lease, &spec, record, slots)?.run(control).await
            });
            if supervised.is_ok() || subreaper::is_current_process_childless() {
                finished::write_finished_marker(directory);
            }
            supervised
        }
        None => Ok(()),
    });
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log_line(&format!("supervisor of {}: {error}", directory.display()));
            ExitCode::FAILURE
        }
    }
}

/// A job whose main process has exited, but whose output may still be passing through a filter such as `tee`.
struct EndingJob {
    code: i32,
    signal: i32,
    took: Duration,
    timer: LateOutputTimer,
}

struct Supervisor {
    folder: PathBuf,
    lease: PathBuf,
    begun: Instant,
    /// The job's main process, while it is a live child of this process.
    main: Option<rustix::process::Pid>,
    /// The init process of the job's namespaces, if it has any. The job is then init's child.
    init: Option<NamespaceInit>,
    /// The job's main process, with its pid as seen from here. It leads the job's process group.
    main_id: Option<process::Id>,
    /// Whether none of the job's processes is left in its namespaces. Init may keep running for other commands of the
    /// lease.
    childless: bool,
    out: OutputPump,
    err: OutputPump,
    input: JobInput,
    /// The connection to the caller of an entered command, until the command has ended.
    caller: Option<CallerConnection>,
    /// The counter of the job's out-of-memory kills, once the job's sandbox is ready.
    oom_watch: Option<OomWatch>,
    usage: UsageMeter,
    slot: ReservedRecord,
    timeout: Option<TimeoutTimer>,
    /// The time that the job gets to end after a signal.
    grace: Duration,
    /// The teardown that a forwarded signal has begun, or for which the job's exit waits.
    teardown: Option<Teardown>,
    /// A live participant of that teardown. Watching it is cheaper than scanning for all of them.
    awaited: Option<process::Id>,
    skips_late_output: bool,
    ending: Option<EndingJob>,
    /// The job's exit status, until it has been written to disk.
    pending_exit: Option<Exit>,
    /// Whether the job's main process has exited or could not be started.
    exited: bool,
    /// Whether the lease had ended when the main process exited.
    was_stopped: bool,
    /// Whether this process has received SIGTERM, which only the host sends. The signal handler itself sets the flag,
    /// because the job gets the same signal and its exit may be noticed first.
    is_host_stopping: Arc<AtomicBool>,
}

impl Supervisor {
    fn start(
        directory: &Path,
        lease: &Path,
        spec: &ExecutionSpec,
        mut record: SupervisorRecord,
        mut slots: ReservedRecords,
    ) -> io::Result<Self> {
        let (out, err) = OutputPump::pair(directory, spec.output_bytes, spec.terminal.is_some())?;
        let mut this = Self {
            folder: directory.to_path_buf(),
            lease: lease.to_path_buf(),
            begun: Instant::now(),
            main: None,
            init: None,
            main_id: None,
            childless: false,
            out,
            err,
            input: JobInput::new(directory),
            caller: None,
            oom_watch: None,
            usage: UsageMeter::new(lease, spec.group.as_ref().filter(|_| record.grouped), &spec.containment),
            slot: slots.exit,
            timeout: None,
            grace: spec.stop_grace.max(MIN_GRACE_PERIOD),
            teardown: None,
            awaited: None,
            skips_late_output: spec.skips_late_output,
            ending: None,
            pending_exit: None,
            exited: false,
            was_stopped: false,
            is_host_stopping: Arc::default(),
        };
        let is_copy = matches!(spec.helper, Some(HelperWork::Copy(_)));
        this.expect_reader(is_copy && spec.execution.as_deref() != Some(RESULTS_EXECUTION_ID));
        if spec.execution.is_none() && lease.join(DETACHED_JOB_FILE).exists() {
            this.out.spool.skip_wait_for_first_reader();
            this.err.spool.skip_wait_for_first_reader();
        }

        let mut prepare = || {
            if spec.containment.caller.is_some() {
                let (connection, streams) = CallerConnection::accept()?;
                this.caller = Some(connection);
                return Ok((spec.process_spec(lease, record.grouped, None)?, (streams, None)));
            }

            let root = spec.containment.root.as_ref().map(|root| root.wait_until_ready()).transpose()?;
            let ends = match spec.terminal {
                None => open_pipes(spec.input, spec.merge_output),
                Some(size) => terminal::open_pseudo_terminal(size, spec.piped_input, root),
            };
            let (theirs, ours) = ends?;
            io::Result::Ok((spec.process_spec(lease, record.grouped, root)?, (theirs, Some(ours))))
        };
        let prepared = prepare();
        this.oom_watch = prepared.is_ok().then(|| OomWatch::start(spec));

        let started = prepared
            .map_err(SpawnError::Containment)
            .and_then(|(spec, (theirs, ours))| Ok((sandbox::start_job_process(&spec, theirs)?, ours)));
        match started {
            Ok((started, ours)) => {
                ours.map(|ours| this.take_pipe_ends(ours, spec)).transpose()?;
                this.handle_job_started(started, &mut record)?;
                this.timeout = spec.time_limit.map(|limit| TimeoutTimer::start(limit, Instant::now()));
                // If this fails, the job can still be found as a descendant of this process.
                if let Err(error) = slots.lease.fill(&record, false) {
                    log_line(&format!("cannot record the job's process in lease.json: {error}"));
                }
                failpoint::hit("agent.supervisor.after_spawn");
            }
            Err(refused) => {
                this.handle_spawn_error(spec, &refused);
                this.record_exit();
            }
        }
        Ok(this)
    }

    /// Takes ownership of the supervisor's ends of the job's pipes or terminal.
    fn take_pipe_ends(&mut self, supervisor_ends: JobPipes, spec: &ExecutionSpec) -> io::Result<()> {
        self.err.pipe = Some(pipe::Receiver::from_owned_fd(supervisor_ends.stderr)?);
        // A terminal is not a pipe, but can be read and written like one.
        self.out.pipe = Some(match spec.terminal {
            Some(_) => pipe::Receiver::from_owned_fd_unchecked(supervisor_ends.stdout)?,
            None => pipe::Receiver::from_owned_fd(supervisor_ends.stdout)?,
        });
        match supervisor_ends.stdin {
            Some(terminal) if spec.terminal.is_some() && !spec.piped_input => {
                self.input.attach_terminal(pipe::Sender::from_owned_fd_unchecked(terminal)?);
            }
            Some(stdin) => self.input.attach_pipe(pipe::Sender::from_owned_fd(stdin)?),
            None => {}
        }
        Ok(())
    }

    fn handle_job_started(&mut self, started: SpawnedJob, record: &mut SupervisorRecord) -> io::Result<()> {
        match started {
            SpawnedJob::Direct(child) => {
                let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
                self.main = rustix::process::Pid::from_raw(pid);
                record.main = process::read(pid)?.map(|process| process.id);
            }
            SpawnedJob::Namespaced(init) => {
                (record.init, record.main) = init.ids()?;
                self.init = Some(init.into_async()?);
            }
        }
        self.main_id = record.main;
        Ok(())
    }

    /// Forwards input, output and signals until the job and all its descendants have exited.
    async fn run(mut self, control: File) -> io::Result<()> {
        let mut children = signal(SignalKind::child())?;
        let mut control = pipe::Receiver::from_owned_fd(control.into())?;
        signal_hook::flag::register(signal_hook::consts::SIGTERM, Arc::clone(&self.is_host_stopping))?;
        let mut signals = SignalListener::listen()?;

        let mut poll_timer = tokio::time::interval(limits::INPUT_POLL_INTERVAL);
        // Do not catch up on ticks that were missed while the timer was not needed.
        poll_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut sample_timer = tokio::time::interval_at(tokio::time::Instant::now() + SAMPLE_INTERVAL, SAMPLE_INTERVAL);
        sample_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut is_echo_off = false;

        loop {
            let is_childless = self.reap()?;
            let deadline = self.enforce_timeout(is_childless).or_else(|| self.wait_for_teardown(is_childless));
            let deadline = deadline.or_else(|| self.finish_if_output_has_ended());
            if is_childless && self.ending.is_none() && self.pending_exit.is_none() {
                // A background process may have written something just before it exited.
                self.out.drain();
                self.err.drain();
                return Ok(());
            }

            let keyboard = self.out.pipe.as_ref().filter(|_| self.input.is_terminal_input());
            let has_keyboard = keyboard.is_some();
            is_echo_off = keyboard.is_some_and(|terminal| terminal::record_echo(terminal, &self.folder, is_echo_off));

            let out = self.out.available_capacity();
            let err = self.err.available_capacity();
            let is_output_blocked = (self.out.pipe.is_some() && out == 0) || (self.err.pipe.is_some() && err == 0);
            tokio::select! {
                _ = children.recv() => {}
                () = sleep_until(deadline) => {}
                () = tokio::time::sleep(limits::ECHO_POLL_INTERVAL), if has_keyboard => {}
                () = self.out.transfer_when_ready(out), if out > 0 => {}
                () = self.err.transfer_when_ready(err), if err > 0 => {}
                () = self.input.send_when_ready(), if self.input.has_pending_input() => {}
                control_byte = read_control_byte(&mut control) => match control_byte {
                    // There is new input, or a reader has made progress.
                    0 => self.input.poll(),
                    CLIENT_ATTACHED_BYTE => self.expect_reader(!self.exited || self.ending.is_some()),
                    CLOSE_STDOUT_BYTE => self.close_output(),
                    CLOSE_STDERR_BYTE => self.err.pipe = None,
                    RESIZE_CONTROL_BYTE => self.resize(),
                    number => self.forward_signal(number),
                },
                number = signals.next() => self.forward_signal(number),
                number = next_signal(self.caller.as_mut()) => self.forward_signal(number),
                message = next_message(self.init.as_ref()) => self.handle_init_message(&message),
                _ = sample_timer.tick() => self.usage.sample(),
                _ = poll_timer.tick(), if is_output_blocked || self.input.is_open() || self.pending_exit.is_some() => {
                    self.record_exit();
                    self.input.poll();
                    if is_output_blocked && self.has_lease_ended() {
                        // The job's teardown must not wait for a client that has lost its lease.
                        self.expect_reader(false);
                    }
                }
            }
        }
    }

    /// Reaps exited children. Returns `true` once the job has ended and none of its processes is left.
    fn reap(&mut self) -> io::Result<bool> {
        loop {
            match rustix::process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if Some(pid) == self.main => {
                    self.handle_job_exit(status.exit_status().unwrap_or(0), status.terminating_signal().unwrap_or(0));
                }
                Ok(Some((pid, _))) if self.init.as_ref().is_some_and(|init| init.pid == pid) => self.handle_init_exit(),
                Ok(Some(_)) => {}
                Ok(None) => return Ok(self.childless),
                Err(rustix::io::Errno::CHILD) => return Ok(self.exited),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn handle_job_exit(&mut self, code: i32, signal: i32) {
        assert!(!self.exited, "a job ends once");
        self.exited = true;
        self.was_stopped = self.has_lease_ended();
        self.main = None;
        self.teardown = self.teardown_at_exit(signal);
        self.input.close();
        self.out.drain();
        self.err.drain();
        let mut timer = LateOutputTimer::start(self.output_bytes(), Instant::now());
        if self.skips_late_output {
            timer.expire(Instant::now());
        }
        self.ending = Some(EndingJob { code, signal, took: self.begun.elapsed(), timer });

        if self.is_host_stopping.load(Ordering::SeqCst)
            && let Err(error) = interruption::mark_interrupted(&self.folder)
        {
            log_line(&format!("cannot record that the host interrupted the job: {error}"));
        }
    }

    /// Records the exit status once the job's output is closed, or has been open for too long. Until then, returns the
    /// time at which the wait ends.
    fn finish_if_output_has_ended(&mut self) -> Option<Instant> {
        let mut ending = self.ending.take()?;
        let now = Instant::now();
        if now >= ending.timer.deadline() {
            // The output may only seem silent because a slow reader has blocked it.
            self.out.drain();
            self.err.drain();
        }

        ending.timer.observe(self.output_bytes(), now);
        let deadline = ending.timer.deadline();
        if self.is_output_open() && now < deadline {
            self.ending = Some(ending);
            // The filters of an entered command need not be children of this process, so their exit is not announced.
            return Some(if self.caller.is_some() { now + limits::TEARDOWN_POLL_INTERVAL } else { deadline });
        }

        // Clients stop reading at the exit status, so background processes must not wait for them.
        self.expect_reader(false);
        self.set_exit(ending.code, ending.signal, ending.took, String::new());
        self.record_exit();
        None
    }

    fn has_lease_ended(&self) -> bool {
        ["stop", super::close_lease::ENDED_MARKER].iter().any(|marker| self.lease.join(marker).exists())
    }

    fn expect_reader(&mut self, is_expected: bool) {
        self.out.expect_reader(is_expected);
        self.err.expect_reader(is_expected);
    }

    fn is_output_open(&self) -> bool {
        let has_filter = |caller: &CallerConnection| {
            self.job_processes().is_ok_and(|all| all.iter().any(|process| caller.is_filter(process)))
        };
        self.out.pipe.is_some() || self.err.pipe.is_some() || self.caller.as_ref().is_some_and(has_filter)
    }

    fn output_bytes(&self) -> u64 {
        self.out.spool.end() + self.err.spool.end()
    }

    /// Handles a message from the init process.
    fn handle_init_message(&mut self, message: &InitMessage) {
        match message {
            InitMessage::Ended { code, signal } => self.handle_job_exit(*code, *signal),
            InitMessage::Childless => self.childless = self.exited,
            InitMessage::Started
            | InitMessage::Refused { .. }
            | InitMessage::MissingInterpreter { .. }
            | InitMessage::Uncontained { .. } => {}
        }
    }

    /// Handles the exit of the init process. If it had not reported the job's exit, the job counts as killed.
    fn handle_init_exit(&mut self) {
        if let Some(message) = self.init.take().and_then(|init| init.pending_message()) {
            self.handle_init_message(&message);
        }
        if !self.exited {
            // If init was the first process of its namespaces, the kernel has already killed the job.
            if let Some(Err(error)) = self.main_id.map(process::kill_process_tree) {
                log_line(&format!("cannot kill the job, which may still be running: {error}"));
            }
            self.handle_job_exit(0, Signal::KILL.as_raw());
        }
    }

    fn handle_spawn_error(&mut self, spec: &ExecutionSpec, refused: &SpawnError) {
        let program = spec.program();
        let reason = if spec.containment.root.is_some() { "no root" } else { "not contained" };
        let (code, failure) = match refused {
            SpawnError::Command(error) if error.kind() == io::ErrorKind::NotFound => {
                let has_image = spec.containment.root.as_ref().is_some_and(|root| root.spec.image.is_some());
                let place = if has_image { NOT_FOUND_IN_IMAGE } else { "" };
                (EXIT_NOT_FOUND, format!("NOT_FOUND: {program}: {error}{place}"))
            }
            SpawnError::MissingInterpreter(explanation) => {
                (EXIT_NOT_FOUND, format!("NOT_FOUND: {program} {explanation}"))
            }
            SpawnError::Command(error) => (EXIT_NOT_EXECUTABLE, format!("NOT_EXECUTABLE: {program}: {error}")),
            SpawnError::Containment(error) => (EXIT_WORKER_FAILED, format!("{reason}: {error}")),
        };
        self.exited = true;
        self.set_exit(i32::from(code), 0, self.begun.elapsed(), failure);
    }

    fn set_exit(&mut self, code: i32, signal: i32, took: Duration, failure: String) {
        failpoint::hit("agent.supervisor.before_exit_record");

        // A job that handles SIGTERM may exit with 0, although its work is unfinished.
        let exceeded_timeout = self.timeout.as_ref().and_then(TimeoutTimer::exceeded_timeout);
        let (code, signal) = if exceeded_timeout.is_some() { (EXIT_TIMED_OUT, 0) } else { (code, signal) };

        let stdout_bytes = self.out.spool.end();
        let stderr_bytes = self.err.spool.end();
        let stdin_bytes = Some(self.input.bytes_read());
        let out_of_memory = self.oom_watch.as_ref().and_then(OomWatch::kills);
        let cpu_time = self.usage.cpu_time();
        self.pending_exit = Some(Exit {
            code,
            signal,
            failure,
            took,
            stdout_bytes,
            stderr_bytes,
            stdin_bytes,
            out_of_memory,
            cpu_time,
            output_left_open: self.is_output_open(),
            exceeded_timeout,
            stopped: Some(self.was_stopped),
        });
    }

    /// Writes the exit status to disk. A failed write is retried later, and the supervisor keeps reaping in the
    /// meantime.
    fn record_exit(&mut self) {
        let Some(exit) = &self.pending_exit else { return };
        // Look before the record is written, because the agent then ends the lease.
        let response = self.caller.is_some().then(|| self.response_for_caller(exit));

        match self.slot.fill(exit, true) {
            Ok(()) => self.pending_exit = None,
            Err(error) => log_line(&format!("exit.json cannot be written yet: {error}")),
        }
        if let Some((caller, response)) = self.caller.take().zip(response) {
            caller.respond(&response);
        }
    }

    /// Describes the end of an entered command. One that was asked to stop may exit with 0, although it is unfinished.
    fn response_for_caller(&self, exit: &Exit) -> EnterResponse {
        let error = if interruption::was_interrupted(&self.folder) {
            "the command was interrupted, because its host or agent was shut down"
        } else if self.has_lease_ended() {
            "the command was stopped, because its lease has ended"
        } else {
            return EnterResponse { exit: Some(exit.to_proto()), error: String::new() };
        };
        EnterResponse { exit: None, error: error.to_owned() }
    }

    /// Closes the job's standard output. Writers get SIGPIPE, or SIGHUP on a terminal.
    fn close_output(&mut self) {
        self.out.pipe = None;
        if self.input.is_terminal_input() {
            // Close the input too, since a terminal that stays open without a reader would block the command forever.
            self.input.close();
        }
    }

    fn resize(&self) {
        if let Some(terminal) = &self.out.pipe
            && let Err(error) = terminal::apply_requested_size(terminal, &self.folder)
        {
            log_line(&format!("cannot resize the terminal: {error}"));
        }
    }
}

/// Creates the job's pipes. Returns the job's ends and the supervisor's.
fn open_pipes(input: bool, merge_output: bool) -> io::Result<(JobPipes, JobPipes)> {
    let (their_input, our_input) = if input { Some(io::pipe()?) } else { None }.unzip();
    let (our_output, their_output) = io::pipe()?;
    let (our_errors, mut their_errors) = io::pipe()?;
    if merge_output {
        their_errors = their_output.try_clone()?;
    }
    let theirs =
        JobPipes { stdin: their_input.map(Into::into), stdout: their_output.into(), stderr: their_errors.into() };
    Ok((theirs, JobPipes { stdin: our_input.map(Into::into), stdout: our_output.into(), stderr: our_errors.into() }))
}

/// Waits until `deadline`. Never returns if there is none.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

/// Waits for the next message from init. Never returns if there is no init process.
async fn next_message(init: Option<&NamespaceInit>) -> InitMessage {
    let message = match init {
        Some(init) => init.next_message().await,
        None => None,
    };
    match message {
        Some(message) => message,
        None => std::future::pending().await,
    }
}

/// Waits for the next signal from the caller of an entered command. Never returns if there is no caller.
async fn next_signal(caller: Option<&mut CallerConnection>) -> u8 {
    match caller {
        Some(caller) => caller.next_signal().await,
        None => std::future::pending().await,
    }
}

/// Reads the next byte from the control FIFO. It never reaches EOF, because we also hold it open for writing.
async fn read_control_byte(control: &mut pipe::Receiver) -> u8 {
    let mut byte = [0; 1];
    loop {
        let _ = control.readable().await;
        if let Ok(1) = control.try_read(&mut byte) {
            return byte[0];
        }
    }
}
