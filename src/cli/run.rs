//! The `remuda run` command, which leases a worker, runs a command on it as if it were local, and always returns the
//! worker.
//!
//! ```text
//!   acquire ──> execute ──> attach ──exit──> return ──commit──> the job's status
//!                  ▲           │  ▲ stdout, stderr               └─ --wait-clean: when the receipt is accepted
//!      stdin ──────┘           └──┴─ reattached by offset if the agent or the connection fails
//! ```
//!
//! A project is uploaded between the acquire and the command, and results are fetched before the return (see
//! `copy/project.rs`).
//!
//! The first SIGINT, SIGTERM or SIGHUP is forwarded to the job. If the job has not exited after the pool's grace
//! period, or a second signal arrives, the worker is returned with the job still running, and cleaning stops it. A
//! signal during the return ends the wait for it. If Remuda itself fails, the exit status is 125.
//!
//! Signals that do not normally terminate a program are only forwarded. When a reader closes our output, the job's
//! output is closed too.
//!
//! With `--detach`, the agent takes over the lease once the command is running, and this process exits. `logs.rs` shows
//! the output later. `exec.rs`, `shell.rs` and `copy.rs` use the same machinery for further commands under an existing
//! lease.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::pin::{Pin, pin};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use remuda_client::execution::{Execution, Output};
use remuda_client::jobs::Logs;
use remuda_client::{Client, Lease, WorkerId, WorkerReturnError};
use remuda_wire::agent::v1::ExitStatus;
use remuda_wire::v1::JobOutcome;
use tokio::sync::mpsc;

use crate::args::{Context, LeaseRequestArgs, RunArgs, TerminalArgs};
use crate::failure::Failure;
use crate::lease_file::LeaseFileGuard;
use crate::signals::Signals;
use crate::workers::user_at_host;
use crate::{leases, names, waiting};
use copy::{JobFiles, print_progress};
pub(crate) use copy::{copy, fetch_results, send_project};
pub(crate) use environment::parse_env_args;
pub(crate) use exec::exec;
pub(crate) use guard::acquire_and_run;
use input::StdinForwarder;
pub(crate) use logs::run_logs_command;
use relay::RelayedSignals;
use report::StatusReport;
use screen::{OutputError, Stream};
pub(crate) use shell::run_shell_command;
use terms::LeaseTerms;

mod copy;
mod environment;
mod exec;
mod guard;
mod harmless;
mod input;
mod keys;
mod logs;
mod reader;
mod relay;
mod report;
mod screen;
mod shell;
mod terms;

/// Timeouts of `remuda run`.
mod limits {
    use std::time::Duration;

    /// How long `--wait-clean` waits. This covers a pool's default number of cleaning attempts and the pauses between
    /// them.
    pub(super) const WAIT_CLEAN_TIMEOUT: Duration = Duration::from_secs(5 * 60);
}

/// The exit status when Remuda itself fails. This and the next two statuses follow the conventions of shells.
pub(crate) const EXIT_REMUDA_FAILED: u8 = 125;
const EXIT_NOT_EXECUTABLE: u8 = 126;
const EXIT_COMMAND_NOT_FOUND: u8 = 127;

/// The label that holds a job's key, unless the pool configures a different one.
const JOB_KEY_LABEL: &str = "job-key";

/// Shell builtins that users may mistakenly pass as the program.
const SHELL_BUILTINS: [&str; 10] = ["cd", "export", "source", ".", "set", "unset", "ulimit", "umask", "alias", "eval"];

/// How a job ended, as observed by this process.
enum JobEnd {
    /// The job exited.
    Exited(JobExit),
    /// We stopped waiting after receiving this signal. The job may already have exited, with only its output left to
    /// write.
    Signalled(i32, Option<ExitStatus>),
}

/// A job's exit status, and whether its output was delivered.
struct JobExit {
    status: ExitStatus,
    /// Whether our reader closed the output early, in which case the exit status does not reflect the job's success.
    output_closed: bool,
    /// The number of output bytes that were lost.
    missing: u64,
}

pub(crate) async fn run(context: &Context, args: RunArgs) -> ExitCode {
    let mut report = match StatusReport::create(args.status_file.as_deref()) {
        Ok(report) => report,
        Err(failure) => return into_exit_code(Err(failure)),
    };
    let ended = run_and_return(context, args, &mut report).await;
    match (report.write(&ended), ended) {
        // Failing to write the status file only determines the exit status if the job succeeded.
        (Err(write_failure), Ok(0)) => into_exit_code(Err(write_failure)),
        (written, ended) => {
            if let Err(write_failure) = written {
                write_failure.print();
            }
            into_exit_code(ended)
        }
    }
}

/// Converts a result into the exit code: the command's status, or 125 after printing the failure.
fn into_exit_code(ended: Result<u8, Failure>) -> ExitCode {
    match ended {
        Ok(status) => ExitCode::from(status),
        Err(failure) => {
            failure.print();
            ExitCode::from(EXIT_REMUDA_FAILED)
        }
    }
}

async fn run_and_return(context: &Context, args: RunArgs, report: &mut StatusReport) -> Result<u8, Failure> {
    let pool_args: Vec<&str> = args.wanted.pool.iter().flat_map(|pool| ["--pool", pool]).collect();
    reject_tty_flag(&args.terminal, &pool_args, &args.command)?;
    let env = parse_env_args(&args.env)?;
    let mut files = JobFiles::new(args.directory.as_deref(), &args.fetch.paths)?;
    files.no_cache = args.no_cache;
    let mut signals = Signals::new()?;
    let client = context.client()?.held_by(&user_at_host());
    let mut wanted = args.wanted;
    report.job = Some(wanted.job.get_or_insert_with(|| names::generate_job_name(program_name(&args.command))).clone());
    let times = (waiting::wait_timeout(args.wait, leases::DEFAULT_WAIT_TIMEOUT), args.ttl);
    let lease = tokio::select! {
        lease = acquire_worker(&client, &wanted, &files, times) => lease?,
        signal = signals.next() => {
            tokio::time::sleep(crate::signals::CANCEL_GRACE_PERIOD).await;
            return Ok(signal_status(signal));
        }
    };
    report.worker = Some(lease.worker().to_string());
    let job = JobCommand { command: args.command, env, input: !args.no_input && !args.detach };
    // Store the lease so that `remuda exec` and `remuda shell` can find it while the job runs.
    let stored = LeaseFileGuard::new(lease.key());
    let terms = LeaseTerms::new(&client, lease.worker());
    let mut start_attempted = false;
    let running =
        upload_and_run(&client, lease.clone(), (job, &mut files, args.detach), &mut signals, &mut start_attempted);
    let end = terms.watch_job(running).await;
    let Some(end) = end.transpose() else {
        drop(stored);
        return report_detached(&lease, report).await;
    };
    let fetched = match &end {
        Ok(JobEnd::Exited(_)) => files.fetch((&client, &lease), &mut signals).await,
        Ok(JobEnd::Signalled(..)) | Err(_) => Ok(()),
    };
    drop(stored);
    let ended = match &end {
        Ok(JobEnd::Exited(JobExit { status: ended, .. }) | JobEnd::Signalled(_, Some(ended))) => Some(ended),
        Ok(JobEnd::Signalled(_, None)) | Err(_) => None,
    };
    let output_closed = matches!(&end, Ok(JobEnd::Exited(exit)) if exit.output_closed);
    let succeeded = output_closed || ended.is_some_and(|ended| shell_status(ended) == 0);
    let outcome = if succeeded { JobOutcome::Success } else { JobOutcome::Failure };
    let exit_code = ended.and_then(job_exit_code);
    report.job_status = exit_code;
    report.not_started = ended.map(|ended| ended.failure.clone()).filter(|failure| !failure.is_empty());
    let wait = if args.wait_clean { ReturnWait::Clean } else { ReturnWait::for_files(&files) };
    let result = start_attempted.then_some((outcome, exit_code));
    let returned = return_worker(&client, &lease, result, wait, &mut signals).await;
    if matches!(&returned, Err(Failure::Return(WorkerReturnError::Stale(_))))
        && let Some(stopped) = terms::stopped_failure(&client, lease.key()).await
    {
        return Err(stopped);
    }
    // Report the first failure. If the return failed too, print that as well.
    match (end, returned) {
        (Ok(_), Err(failure)) => terms.explain_expiry(Err(failure)).await,
        (Ok(JobEnd::Signalled(signal, _)), Ok(_)) | (Ok(JobEnd::Exited(_)), Ok(Some(signal))) => {
            Ok(signal_status(signal))
        }
        (Ok(JobEnd::Exited(exit)), Ok(None)) => exit.final_status(fetched, "job"),
        (Err(failure), returned) => {
            if let Err(second) = returned {
                second.print();
            }
            Err(failure)
        }
    }
}

impl JobExit {
    /// Returns the exit status of a finished command. The command's own failure takes precedence over a failure to
    /// fetch results.
    fn final_status(&self, fetched: Result<(), Failure>, what: &str) -> Result<u8, Failure> {
        explain_start_failure(&self.status);
        match (shell_status(&self.status), fetched) {
            (0, Err(failure)) => Err(failure),
            (0, Ok(())) if self.missing > 0 => {
                Err(Failure::other(format!("the {what} succeeded, but {} bytes of its output were lost", self.missing)))
            }
            (status, Ok(())) => Ok(status),
            (status, Err(failure)) => {
                failure.print();
                Ok(status)
            }
        }
    }
}

fn program_name(command: &[OsString]) -> &OsStr {
    command.first().map_or(OsStr::new(""), OsString::as_os_str)
}

/// Leases a worker whose agent responds. `wanted` must already have a job name.
async fn acquire_worker(
    client: &Client,
    wanted: &LeaseRequestArgs,
    files: &JobFiles,
    times: (Duration, Option<Duration>),
) -> Result<Lease, Failure> {
    let mut request = leases::build_acquire_request(client, wanted, OsStr::new(""), times).await?;
    if let Some(project) = files.project() {
        request.job_labels.entry(JOB_KEY_LABEL.to_owned()).or_insert_with(|| project.key.clone());
    }
    waiting::acquire_with_status(client, (&request, 1), async |asked| {
        client.acquire_in_reach(asked, report_unresponsive_agent).await
    })
    .await
}

/// Rejects the `-t` flag known from `docker run`, and suggests the equivalent `remuda shell` command.
fn reject_tty_flag(terminal: &TerminalArgs, pool_args: &[&str], command: &[OsString]) -> Result<(), Failure> {
    if !terminal.is_wanted {
        return Ok(());
    }
    let command = command.iter().map(|word| word.to_string_lossy());
    let words = pool_args.iter().copied().chain(["--"]).map(Cow::Borrowed).chain(command);
    let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    Err(Failure::usage(format!("only `remuda shell` allocates a terminal: remuda shell {}", words.join(" "))))
}

fn report_unresponsive_agent(worker: &WorkerId) {
    crate::streams::print_note(format_args!(
        "remuda: the agent of {worker} does not answer; nothing was started there, and the worker is returned"
    ));
}

/// Returns the worker to its pool. Yields the signal number if a signal ended the wait for cleaning.
///
/// Before the return is committed, it takes two signals to abort, because otherwise the worker stays leased until its
/// lease expires.
///
/// `result` is the job's outcome and exit code, or `None` if we failed before anything was started.
async fn return_worker(
    client: &Client,
    lease: &Lease,
    result: impl Into<Option<(JobOutcome, Option<u8>)>>,
    wait: ReturnWait,
    signals: &mut Signals,
) -> Result<Option<i32>, Failure> {
    let worker = lease.worker();
    let result = result.into();
    let mut begun = pin!(async {
        match result {
            Some((outcome, exit_code)) => client.begin_return_of(lease.key(), outcome, exit_code).await,
            None => client.return_unused_or(lease.key(), JobOutcome::Failure).await,
        }
    });
    let name = tokio::select! {
        name = &mut begun => name?,
        _ = signals.next() => {
            crate::streams::print_note(format_args!("remuda: returning {worker}; interrupt again to exit without returning it"));
            tokio::select! {
                name = &mut begun => name?,
                _ = signals.next() => {
                    return Err(Failure::other(format!("{worker} was not returned; it becomes free when its lease expires")));
                }
            }
        }
    };
    let waited = async {
        match wait {
            ReturnWait::No => {}
            ReturnWait::Caches => LeaseTerms::new(client, worker).wait_for_caches(&name).await,
            ReturnWait::Clean => return client.finish_return(&name, limits::WAIT_CLEAN_TIMEOUT).await.map(drop),
        }
        Ok(())
    };
    tokio::select! {
        biased;
        ended = waited => Ok(ended.map(|()| None)?),
        signal = signals.next() => {
            crate::streams::print_note(format_args!("remuda: no longer waiting for {name}; it continues"));
            Ok(Some(signal))
        }
    }
}

/// How much of a return to wait for after it is committed.
#[derive(Debug, Clone, Copy)]
enum ReturnWait {
    No,
    /// Wait briefly, so that the next job can find this job's caches.
    Caches,
    Clean,
}

impl ReturnWait {
    fn for_files(files: &JobFiles) -> Self {
        if files.project().is_some() { Self::Caches } else { Self::No }
    }
}

/// The command to run.
struct JobCommand {
    command: Vec<OsString>,
    env: HashMap<String, String>,
    /// Whether our standard input is forwarded to the command.
    input: bool,
}

/// Uploads the project and runs the command. Returns `None` if the job was detached and the agent has taken it over.
///
/// Sets `start_attempted` before it asks the agent to start the command.
async fn upload_and_run(
    client: &Client,
    lease: Lease,
    (job, files, detach): (JobCommand, &mut JobFiles, bool),
    signals: &mut Signals,
    start_attempted: &mut bool,
) -> Result<Option<JobEnd>, Failure> {
    let sent = match files.send((client, &lease), signals).await {
        Err(Failure::Interrupted) => return Ok(Some(JobEnd::Signalled(signals.first(), None))),
        sent => sent?.map(|sent| format!(", {sent}")),
    };
    print_progress(&lease, &format!("{}{}", lease.key().job, sent.unwrap_or_default()));
    let execution = client.execution(lease.key())?.in_folder(files.work_dir()).without_cache(files.no_cache);
    let execution = Arc::new(merge_output_if_shared(execution));
    *start_attempted = true;
    if detach {
        let started = tokio::select! {
            started = execution.detach(job.command.clone(), job.env.clone(), files.results()) => started?,
            signal = signals.next() => return Ok(Some(JobEnd::Signalled(signal, None))),
        };
        if started.detached {
            print_detach_notice(&lease, files, started.keeps_output);
            return Ok(None);
        }
        let worker = lease.worker();
        crate::streams::print_note(format_args!(
            "remuda: the agent of {worker} runs an earlier release, so the job stays attached"
        ));
    }
    start_and_forward(&execution, (client, lease), job, signals).await.map(Some)
}

/// Prints the name of a detached job. Returns status 0 unless its command could not be started.
async fn report_detached(lease: &Lease, report: &mut StatusReport) -> Result<u8, Failure> {
    crate::streams::print_line(lease.job().as_str())?;
    let commands = Logs::new(lease.key())?.commands().await.unwrap_or_default().commands;
    let exit = commands.into_iter().find(|command| command.id.is_empty()).and_then(|own| own.exit);
    let Some(exit) = exit.filter(|exit| !exit.failure.is_empty()) else { return Ok(0) };
    explain_start_failure(&exit);
    report.not_started = Some(exit.failure.clone());
    Ok(shell_status(&exit))
}

/// Tells the user right away what a detached job will keep, so that they do not find out after waiting for it.
fn print_detach_notice(lease: &Lease, files: &JobFiles, keeps_output: bool) {
    let job = lease.job();
    match (keeps_output, files.results().is_empty()) {
        (false, _) => crate::streams::print_note(format_args!(
            "warning: the host of {} does not keep the output or files of finished jobs; only the exit status will be available",
            lease.worker()
        )),
        (true, true) => print_progress(
            lease,
            &format!("follow it with `remuda logs -f {job}`. No files are kept unless you use --fetch"),
        ),
        (true, false) => print_progress(
            lease,
            &format!("follow it with `remuda logs -f {job}`, and get its files with `remuda fetch`"),
        ),
    }
}

/// Merges the command's stdout and stderr if ours go to the same destination.
fn merge_output_if_shared(execution: Execution) -> Execution {
    if screen::stdout_is_stderr() { execution.merging_output() } else { execution }
}

/// Starts a command and forwards its input, output and signals until it exits or we stop waiting.
async fn start_and_forward(
    execution: &Arc<Execution>,
    (client, lease): (&Client, Lease),
    job: JobCommand,
    signals: &mut Signals,
) -> Result<JobEnd, Failure> {
    let mut relayed = RelayedSignals::listen()?;
    tokio::select! {
        started = execution.start_os(job.command, job.env, job.input) => started?,
        signal = signals.next() => return Ok(JobEnd::Signalled(signal, None)),
    };
    forward_io(execution, (client, lease), job.input, (Some(signals), &mut relayed)).await
}

/// Forwards the input, output and signals of a command that is already running.
///
/// Standard input is only forwarded if `input` is set. If `signals` is `None`, the caller handles termination signals.
async fn forward_io(
    execution: &Arc<Execution>,
    (client, mut lease): (&Client, Lease),
    input: bool,
    (mut signals, relayed): (Option<&mut Signals>, &mut RelayedSignals),
) -> Result<JobEnd, Failure> {
    let input = input.then(|| StdinForwarder::forward_to(Arc::clone(execution)));
    let mut attachment = execution.attach();
    let (outputs, mut errors) = screen::start_output_writer();
    let mut outputs = Some(outputs);
    let (mut received, mut grace_period) = (0, None);
    let (mut waiting, mut exited) = (None, None);
    let (mut output_closed, mut missing) = (false, 0);
    loop {
        tokio::select! {
            output = attachment.next(), if waiting.is_none() && exited.is_none() => match output {
                Some(Ok(Output::Exit(status))) => {
                    if let Some(input) = &input {
                        input.finish(status.stdin_bytes).await;
                    }
                    (exited, outputs) = (Some(status), None);
                }
                Some(Ok(output)) => {
                    if let Output::Dropped(bytes) = &output && !output_closed {
                        missing += bytes;
                    }
                    waiting = Some(output);
                }
                Some(Err(error)) => return Err(error.into()),
                None => return Err(Failure::other("the job's output ended without an exit status")),
            },
            reserve_output = reserve_output(outputs.clone()), if waiting.is_some() => {
                if let (Some(reserve_output), Some(output)) = (reserve_output, waiting.take()) {
                    // `send` returns its sender, which is only a clone and can be dropped.
                    drop(reserve_output.send(output));
                }
            }
            error = errors.recv() => match (error, exited.take()) {
                (Some(OutputError::Closed(stream)), exit) => {
                    (output_closed, exited) = (true, exit);
                    let execution = Arc::clone(execution);
                    let stdout = stream == Stream::Stdout;
                    tokio::spawn(async move { execution.close_output(stdout, !stdout).await });
                }
                (Some(OutputError::Failed(error)), _) => {
                    return Err(Failure::other(format!("cannot write the job's output: {}", std::io::Error::from(error))));
                }
                (None, Some(status)) => return Ok(JobEnd::Exited(JobExit { status, output_closed, missing })),
                (None, None) => return Err(Failure::other("the job's output cannot be written any more")),
            },
            signal = next_signal(&mut signals) => {
                if received != 0 {
                    return Ok(JobEnd::Signalled(received, exited));
                }
                received = signal;
                grace_period = Some(Box::pin(LeaseTerms::new(client, lease.worker()).sleep_for_grace_period()));
                let execution = Arc::clone(execution);
                tokio::spawn(async move { execution.signal(signal).await });
            }
            signal = relayed.next() => {
                let execution = Arc::clone(execution);
                tokio::spawn(async move { execution.signal(signal).await });
            }
            () = grace_period_end(&mut grace_period) => return Ok(JobEnd::Signalled(received, exited)),
            failure = wait_until_lost(&mut lease), if exited.is_none() => return Err(failure),
        }
    }
}

async fn next_signal(signals: &mut Option<&mut Signals>) -> i32 {
    match signals {
        Some(signals) => signals.next().await,
        None => std::future::pending().await,
    }
}

async fn grace_period_end(grace_period: &mut Option<Pin<Box<impl Future<Output = ()>>>>) {
    match grace_period {
        Some(grace_period) => grace_period.await,
        None => std::future::pending().await,
    }
}

/// Waits until the lease ends or the job is known to be gone, and returns the failure to report.
pub(crate) async fn wait_until_lost(lease: &mut Lease) -> Failure {
    loop {
        let standing = lease.standing();
        if let Some(ended) = standing.ended {
            let why = remuda_wire::state_reasons::with(&ended.reason, &ended.detail);
            let message = format!("the lease of {} ended before the job: {why}", lease.worker());
            return Failure::JobLost { message, reason: ended.reason };
        }
        if standing.interrupted {
            let message = format!("the job on {} was interrupted: INTERRUPTED", lease.worker());
            return Failure::JobLost { message, reason: "INTERRUPTED".to_owned() };
        }
        lease.changed().await;
    }
}

/// Reserves space for one chunk in the output channel. Returns `None` if the channel is closed.
async fn reserve_output(outputs: Option<mpsc::Sender<Output>>) -> Option<mpsc::OwnedPermit<Output>> {
    outputs?.reserve_owned().await.ok()
}

fn explain_start_failure(exit: &ExitStatus) {
    if exit.failure.is_empty() {
        return;
    }
    crate::streams::print_note(format_args!("remuda: the job could not be started: {}", exit.failure));
    if let Some(hint) = not_found_hint(&exit.failure) {
        crate::streams::print_note(format_args!("hint: {hint}"));
    }
}

/// Returns a hint for a command that was not found, based on common mistakes such as passing a shell line or a local
/// file.
fn not_found_hint(failure: &str) -> Option<&'static str> {
    let (program, _) = failure.strip_prefix("NOT_FOUND: ")?.rsplit_once(": ")?;
    if program.contains(|character: char| character.is_whitespace() || ";&|<>".contains(character)) {
        return Some(
            "the whole argument was taken as a program name; to run a command line, use a shell: -- sh -c '..'",
        );
    }
    if SHELL_BUILTINS.contains(&program) {
        return Some("that is a shell builtin, not a program; use a shell: -- sh -c 'cd build && make'");
    }
    if program.split_once('=').is_some_and(|(name, _)| !name.is_empty() && !name.contains('/')) {
        return Some("set the command's environment variables before the `--`: --env NAME=VALUE");
    }
    let exists_locally = program.contains('/') && Path::new(program).exists();
    exists_locally.then_some(
        "that file exists only on this machine: upload its directory with `remuda run . -- ..`, or copy it with `remuda cp`",
    )
}

pub(crate) fn shell_status(exit: &ExitStatus) -> u8 {
    if exit.failure.starts_with("NOT_FOUND") {
        return EXIT_COMMAND_NOT_FOUND;
    }
    if exit.failure.starts_with("NOT_EXECUTABLE") {
        return EXIT_NOT_EXECUTABLE;
    }
    if !exit.failure.is_empty() {
        return EXIT_REMUDA_FAILED;
    }
    if exit.signal != 0 {
        signal_status(exit.signal)
    } else {
        u8::try_from(exit.code & 0xff).unwrap_or(EXIT_REMUDA_FAILED)
    }
}

/// Returns the job's own exit code, or `None` if it never started.
fn job_exit_code(exit: &ExitStatus) -> Option<u8> {
    exit.failure.is_empty().then(|| shell_status(exit))
}

fn signal_status(signal: i32) -> u8 {
    u8::try_from(128 + (signal & 0x7f)).unwrap_or(EXIT_REMUDA_FAILED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_statuses_follow_shell_conventions() {
        let exit =
            |code, signal, failure: &str| ExitStatus { code, signal, failure: failure.into(), ..Default::default() };
        assert_eq!(shell_status(&exit(0, 0, "")), 0);
        assert_eq!(shell_status(&exit(3, 0, "")), 3);
        assert_eq!(shell_status(&exit(255, 0, "")), 255);
        assert_eq!(shell_status(&exit(0, 9, "")), 137);
        assert_eq!(shell_status(&exit(0, 15, "")), 143);
        assert_eq!(shell_status(&exit(127, 0, "NOT_FOUND: nosuch")), 127);
        assert_eq!(shell_status(&exit(126, 0, "NOT_EXECUTABLE: /etc/passwd")), 126);
        assert_eq!(shell_status(&exit(0, 0, "no space left")), 125);
        assert_eq!(signal_status(2), 130);
    }

    #[test]
    fn hints_at_shell_lines_and_local_files_when_not_found() {
        let missing =
            |program: &str| not_found_hint(&format!("NOT_FOUND: {program}: No such file or directory (os error 2)"));
        for line in ["make test", "ls;pwd", "cd"] {
            assert!(missing(line).is_some_and(|hint| hint.contains("sh -c")), "{line}");
        }
        assert!(missing("CC=gcc").is_some_and(|hint| hint.contains("--env")));
        assert!(missing("/dev/null").is_some_and(|hint| hint.contains("remuda cp")));
        for other in ["nosuch", "./nosuch"] {
            assert_eq!(missing(other), None);
        }
        assert_eq!(not_found_hint("NOT_EXECUTABLE: a b: Permission denied (os error 13)"), None);
        // Older agents do not include the program's name.
        assert_eq!(not_found_hint("NOT_FOUND: No such file or directory (os error 2)"), None);
    }
}
