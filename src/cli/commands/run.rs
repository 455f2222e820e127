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
//! `copy/project.rs`). `remote/forward.rs` connects the running command to this process, `remote/worker_return.rs`
//! returns the worker, and `conclusion.rs` decides which result to report.
//!
//! The first SIGINT, SIGTERM or SIGHUP is forwarded to the job. If the job has not exited after the pool's grace
//! period, or a second signal arrives, the worker is returned with the job still running, and cleaning stops it. A
//! signal during the return ends the wait for it. If Remuda itself fails, the exit status is 125.
//!
//! Signals that do not normally terminate a program are only forwarded. When a reader closes our output, the job's
//! output is closed too.
//!
//! With `--detach`, the agent takes over the lease once the command is running, and this process exits.

use std::ffi::OsStr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use remuda_client::execution::RootOptions;
use remuda_client::{Acquire, Client, Error, JobReport, Lease, Outcome, WorkerReturnError};
use remuda_wire::reasons;
use tonic::Code;

use crate::args::{Context, LeaseRequestArgs, RunArgs};
use crate::commands::copy::{JobFiles, LeaseOrigin, print_progress};
use crate::commands::exec::new_execution_id;
use crate::commands::leases;
use crate::commands::remote::environment::parse_env_args;
use crate::commands::remote::exit_status::{
    exit_status_for_signal, explain_exit, into_exit_code, job_exit_code, shell_status,
};
use crate::commands::remote::forward::{JobCommand, JobEnd, merge_output_if_shared};
use crate::commands::remote::lease_terms::{self, LeaseTerms};
use crate::commands::remote::terminal::{self, pass_on_ctrl_c, start_and_forward_command};
use crate::commands::remote::worker_return::{CleaningWaitMode, return_worker, warn_of_failed_return};
use crate::commands::remote::{JOB_KEY_LABEL, program_name};
use crate::commands::root::prepare_roots_or_return;
use crate::commands::traces::context::{JobTrace, TraceParent};
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::names;
use crate::output::waiting;
use crate::project::Project;
use crate::signals::TerminationSignals;
use crate::state::lease_file::LeaseFileGuard;
use crate::state::shell_leases;
use conclusion::{Conclusion, conclude, job_result};
use status_file::StatusReport;

mod caches;
mod conclusion;
mod status_file;

pub(crate) async fn run(context: &Context, args: RunArgs) -> ExitCode {
    let mut report = match StatusReport::create(args.status_file.as_deref()) {
        Ok(report) => report,
        Err(failure) => return into_exit_code(Err(failure)),
    };
    let ended = run_and_return(context, args, &mut report).await;
    let code = match (report.write(&ended), ended) {
        // Failing to write the status file only determines the exit status if the job succeeded.
        (Err(write_failure), Ok(0)) => into_exit_code(Err(write_failure)),
        (written, ended) => {
            if let Err(write_failure) = written {
                write_failure.print();
            }
            into_exit_code(ended)
        }
    };
    pass_on_ctrl_c();
    code
}

async fn run_and_return(context: &Context, args: RunArgs, report: &mut StatusReport) -> Result<u8, Failure> {
    let mut env = parse_env_args(&args.env)?;
    let mut files = JobFiles::new(args.directory.as_deref(), &args.git, &args.fetch.paths)?;
    files.no_cache = args.no_cache;
    let root = args.wanted.root.options()?;

    let mut signals = TerminationSignals::new()?;
    let client = context.client()?.held_by(&user_at_host());
    let mut wanted = args.wanted;
    let trace_parent = TraceParent::inherit(&mut wanted.job_label)?;
    wanted.is_job_generated = wanted.job.is_none();
    wanted.is_for_one_command = true;
    report.job = Some(wanted.job.get_or_insert_with(|| names::generate_job_name(program_name(&args.command))).clone());

    let wait_timeout = waiting::wait_timeout(args.wait, leases::DEFAULT_WAIT_TIMEOUT);
    let lease = tokio::select! {
        lease = acquire_worker(&client, &wanted, &root, (&mut files, args.detach), wait_timeout, args.ttl) => lease?,
        signal = signals.next() => {
            signals.finish_cancellation().await;
            return Ok(exit_status_for_signal(signal));
        }
    };
    report.job = Some(lease.key().job.to_string());
    report.worker = Some(lease.worker().to_string());

    let cluster = client.endpoints().cluster_id();
    JobTrace::new(&cluster, &lease.worker().to_string(), lease.epoch(), trace_parent).pass_to_job(&mut env);
    let job = JobCommand {
        command: args.command,
        env,
        input: !args.no_input && !args.detach,
        terminal: args.terminal.is_wanted,
    };

    // Store the lease so that `remuda exec` and `remuda shell` can find it while the job runs.
    let stored = LeaseFileGuard::new(lease.key());
    let mut terms = LeaseTerms::new(&client, lease.worker());
    terms.unfetched_job = (!args.detach && !files.results().is_empty()).then(|| lease.key().clone());

    let mut start_attempted = false;
    let running = upload_and_run(
        &client,
        lease.clone(),
        (job, &mut files, args.detach),
        args.timeout,
        &mut signals,
        &mut start_attempted,
    );
    let end = terms.run_with_expiry_warning(running).await;
    let Some(end) = end.transpose() else {
        drop(stored);
        return report_detached(&client, &lease, report).await;
    };

    let fetched = match &end {
        Ok(JobEnd::Exited(exit)) => {
            if !exit.output_closed && job_exit_code(&exit.status).is_some_and(|code| code != 0) {
                files.print_cache_hint(&lease);
            }
            terms.explain_expiry(files.fetch(&client, &lease, &exit.status, &mut signals).await).await
        }
        Ok(JobEnd::Signalled(..)) | Err(_) => Ok(()),
    };
    drop(stored);
    // The host keeps the results of a job that was cut off, but not of one that the user has interrupted.
    if fetched.is_ok() && end.is_ok() {
        terms.unfetched_job = None;
        files.release_results(&client, &lease).await;
    }

    report.exit = end.as_ref().ok().and_then(JobEnd::status).cloned();
    let wait = if args.wait_clean { CleaningWaitMode::Clean } else { CleaningWaitMode::for_job_files(&files) };
    let result = start_attempted.then(|| job_result(end.as_ref().ok()));
    let returned = return_worker(&client, &lease, result, wait, &mut signals).await;
    if matches!(&returned, Err(Failure::Return(WorkerReturnError::Stale(_))))
        && let Some(stopped) = lease_terms::failure_if_job_stopped(&client, lease.key()).await
    {
        return Err(stopped);
    }

    match conclude(end, returned, args.wait_clean) {
        Conclusion::Exited(exit) => exit.final_status(fetched, "job"),
        Conclusion::ExitedUnreturned(exit, failure) => {
            warn_of_failed_return(&lease, &failure);
            exit.final_status(fetched, "job")
        }
        Conclusion::Signalled(signal) => Ok(exit_status_for_signal(signal)),
        Conclusion::ReturnFailed(failure) => terms.explain_expiry(Err(failure)).await,
        Conclusion::RunFailed { failure, return_failure } => {
            if let Some(return_failure) = return_failure {
                return_failure.print();
            }
            Err(failure)
        }
    }
}

/// Leases a worker whose agent responds, according to the command-line options in `wanted`, and prepares its root. The
/// caller must already have set the job's name in them.
pub(super) async fn acquire_worker(
    client: &Client,
    wanted: &LeaseRequestArgs,
    root: &RootOptions,
    (files, detach): (&mut JobFiles, bool),
    wait: Duration,
    ttl: Option<Duration>,
) -> Result<Lease, Failure> {
    let mut request = leases::build_acquire_request(client, wanted, OsStr::new(""), wait, ttl).await?;
    let has_labels = !request.job_labels.is_empty();
    let has_job_key = request.job_labels.contains_key(JOB_KEY_LABEL);
    if let Some(project) = files.project() {
        request.job_labels.entry(JOB_KEY_LABEL.to_owned()).or_insert_with(|| project.key.clone());
    }
    if files.no_cache {
        caches::request_reset(&mut request);
    }
    if wanted.is_for_one_command && request.job_labels.len() < caches::MAX_CLIENT_LABELS {
        request.job_labels.insert(remuda_wire::REMOTE_COMMAND_LABEL.to_owned(), "true".to_owned());
    }
    if let Some(worker) = files.project().and_then(Project::previous_worker)
        && request.job_labels.len() < caches::MAX_CLIENT_LABELS
    {
        request.job_labels.insert(remuda_wire::PREVIOUS_WORKER_LABEL.to_owned(), worker);
    }

    let acquire = async |asked: &_| client.acquire_reachable(asked, |_| ()).await;
    let mut lease = leases::acquire_under_free_name(client, &request, 1, wanted, acquire).await?;
    if detach && !files.results().is_empty() {
        lease = move_to_host_that_keeps_results(client, &request, lease).await?;
    }
    // A pull can take minutes, in which the user's other commands must be able to find the lease.
    let _stored = (*root != RootOptions::default()).then(|| LeaseFileGuard::new(lease.key()));
    let (lease, _) = prepare_roots_or_return(client, &request, vec![(lease, remuda_wire::v1::Lease::default())], root)
        .await?
        .remove(0);
    shell_leases::record_leases([lease.key()]);

    let may_use_other_label = has_labels && files.project().is_some();
    let has_chosen_key = has_job_key || (may_use_other_label && caches::uses_other_key_label(client, &lease).await);
    files.lease_origin = if has_chosen_key { LeaseOrigin::ChosenKey } else { LeaseOrigin::DerivedKey };
    Ok(lease)
}

/// Exchanges a lease until its host keeps the results of ended jobs. Returns the worker and fails if no host does.
async fn move_to_host_that_keeps_results(
    client: &Client,
    request: &Acquire,
    mut lease: Lease,
) -> Result<Lease, Failure> {
    let mut failed = Vec::new();
    // If this call fails, the agent still refuses to start the job.
    while client.logs(lease.key())?.commands().await.is_ok_and(|listed| listed.discards_output) {
        let message = format!("the host of {} does not keep the files of finished jobs", lease.worker());
        let error = Error::local(reasons::OUTPUT_NOT_KEPT.name, Code::NotFound, Outcome::Absent, message);
        let Some((key, _)) = Box::pin(client.move_after_failed_pull(request, lease.key(), &error, &mut failed)).await
        else {
            // If this fails, the worker is freed when its lease expires.
            drop(client.begin_return(lease.key(), JobReport::NotStarted).await);
            return Err(error.into());
        };
        lease = client.hold(key);
    }
    Ok(lease)
}

/// Uploads the project and runs the command. Returns `None` if the job was detached and the agent has taken it
/// over.
///
/// Sets `start_attempted` before it asks the agent to start the command.
async fn upload_and_run(
    client: &Client,
    lease: Lease,
    (job, files, detach): (JobCommand, &mut JobFiles, bool),
    timeout: Option<Duration>,
    signals: &mut TerminationSignals,
    start_attempted: &mut bool,
) -> Result<Option<JobEnd>, Failure> {
    let sent = match files.send(client, &lease, signals).await {
        Err(Failure::Interrupted) => return Ok(Some(JobEnd::Signalled(signals.first(), None))),
        sent => sent?.map(|sent| format!(", {sent}")),
    };
    print_progress(&lease, &format!("{}{}", lease.key().job, sent.unwrap_or_default()));

    let execution = if job.terminal {
        // Agents only give a terminal to a command that has an ID.
        client.execution_with_id(lease.key(), new_execution_id("run"))?
    } else {
        client.execution(lease.key())?
    };
    let execution = execution.in_folder(files.work_dir()).without_cache(files.no_cache);
    // A detached job's output is read elsewhere, so this process's streams say nothing about it.
    let execution = if detach { execution } else { merge_output_if_shared(execution).keeping_results(files.results()) };
    let execution = match timeout {
        Some(timeout) => execution.with_timeout(timeout).await?,
        None => execution,
    };
    let execution = Arc::new(terminal::with_terminal_if(job.terminal, execution));

    *start_attempted = true;
    if detach {
        let started = tokio::select! {
            started = execution.detach(job.command.clone(), job.env.clone(), files.results()) => started?,
            signal = signals.next() => return Ok(Some(JobEnd::Signalled(signal, None))),
        };
        print_detach_notice(&lease, files, started.keeps_output);
        return Ok(None);
    }

    start_and_forward_command(&execution, client, lease, job, signals).await.map(Some)
}

/// Prints the name of a detached job. Returns status 0 unless its command could not be started.
async fn report_detached(client: &Client, lease: &Lease, report: &mut StatusReport) -> Result<u8, Failure> {
    crate::output::streams::print_line(lease.job().as_str())?;
    let commands = client.logs(lease.key())?.commands().await.unwrap_or_default().commands;
    let exit = commands.into_iter().find(|command| command.id.is_empty()).and_then(|own| own.exit);
    let Some(exit) = exit.filter(|exit| !exit.failure.is_empty()) else { return Ok(0) };
    explain_exit(&exit);
    report.exit = Some(exit.clone());
    Ok(shell_status(&exit))
}

/// Tells the user whether a detached job's output and files will be kept, so that they do not find out only after
/// waiting for it.
fn print_detach_notice(lease: &Lease, files: &JobFiles, keeps_output: bool) {
    let job = lease.job();
    match (keeps_output, files.results().is_empty()) {
        (false, _) => crate::output::streams::print_note(format_args!(
            "warning: the host of {} does not keep the output of finished jobs; only the exit status will be \
             available",
            lease.worker()
        )),
        (true, true) => print_progress(
            lease,
            &format!("follow it with `remuda logs -f {job}`. No files are kept unless you use --fetch"),
        ),
        (true, false) => print_progress(
            lease,
            &format!("follow it with `remuda logs -f {job}`, and get its files with `remuda fetch {job}`"),
        ),
    }
}
