//! Uploads a project to a worker before a command, and downloads the results afterward.
//!
//! Both transfers run under the lease and use the protocol in `remuda_transfer::project`. The top-level
//! `project.rs` decides which files belong to a project.

use std::collections::HashMap;
use std::convert::Infallible;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use remuda_client::execution::Execution;
use remuda_client::{CallOptions, Client, Lease, LeaseKey};
use remuda_transfer::project::{self, Destination, Fetched, Progress, Sent, Snapshot};
use remuda_transfer::{as_path, shown};
use remuda_wire::agent::v1::file_copy::Direction;
use remuda_wire::agent::v1::{ExitStatus, FileCopy, ReceivedProject, SentResults};
use remuda_wire::v1::GetPoolRequest;
use tokio::sync::mpsc;

use super::chunks::ChunkReader;
use super::destination::ResultDirectory;
use super::errors::CopyErrors;
use super::upload::{Exchange, Upload, exchange_project};
use super::{CopyContext, MAX_CHUNKS_IN_FLIGHT, copy_failure, join_copy_thread, read_remote_output, spawn_copy_thread};
use crate::args::GitArgs;
use crate::commands::exec::remove_remote_output;
use crate::commands::remote::exit_status::{shell_status, was_cut_short};
use crate::commands::remote::terminal::has_typed_ctrl_c;
use crate::error::Failure;
use crate::output::formatting::{self, format_size};
use crate::output::streams::print_note;
use crate::output::terminal::{self, StatusLine};
use crate::project::{Listing, Project, resolve_fetch_path};
use crate::signals::TerminationSignals;

mod limits {
    use std::time::Duration;

    /// The upload size in bytes at which the user is shown the largest directories, since such uploads are usually
    /// unintended.
    pub(super) const LARGE_UPLOAD_BYTES: u64 = 500_000_000;
    /// The maximum number of files or directories listed in one message.
    pub(super) const MAX_LISTED_PATHS: usize = 4;
    /// The duration of a complete upload above which the user is told that the pool has no caches.
    pub(super) const SLOW_UPLOAD_TIME: Duration = Duration::from_secs(1);
    /// The interval at which upload progress is refreshed.
    pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
}

/// The file transfers of a command: the project to upload before it, and the results to download after it.
#[derive(Debug)]
pub(crate) struct JobFiles {
    project: Option<Project>,
    /// The project's files, until they have been uploaded.
    listing: Option<Listing>,
    /// The completed upload, or `None` if there was none.
    uploaded: Option<(Arc<Snapshot>, Sent)>,
    results: Vec<PathBuf>,
    began: SystemTime,
    /// Whether the job starts without caches.
    pub(crate) no_cache: bool,
    pub(crate) lease_origin: LeaseOrigin,
}

/// Describes which command has acquired a lease, and how it chose the job key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseOrigin {
    /// This command, with a key from the project. The build products then belong to its checkout.
    DerivedKey,
    /// This command, with the user's key. All jobs with that key share their build products.
    ChosenKey,
    /// Another command, which may have uploaded the project already.
    Held,
}

impl JobFiles {
    /// Takes a snapshot of the project and validates the `--fetch` paths, so that local errors surface before a worker
    /// is leased.
    pub(crate) fn new(directory: Option<&Path>, git: &GitArgs, fetch: &[PathBuf]) -> Result<Self, Failure> {
        let began = SystemTime::now();
        let mut project = directory.map(Project::find).transpose()?;
        if git.is_wanted(directory)? {
            project = project.map(Project::with_git);
        }
        let within = project.as_ref().map_or("", |project| &project.work_dir);
        let results = fetch.iter().map(|typed| resolve_fetch_path(within, typed)).collect::<Result<_, _>>()?;
        let mut listing = project.as_ref().map(Project::list_files).transpose()?;
        listing.iter_mut().for_each(Listing::start_copying);
        Ok(Self { project, listing, uploaded: None, results, began, no_cache: false, lease_origin: LeaseOrigin::Held })
    }

    pub(crate) fn project(&self) -> Option<&Project> {
        self.project.as_ref()
    }

    /// Returns the directory in which the command starts, relative to the job's working directory.
    pub(crate) fn work_dir(&self) -> &str {
        self.project.as_ref().map_or("", |project| &project.work_dir)
    }

    /// Returns the paths to download after the command.
    pub(crate) fn results(&self) -> Vec<Vec<u8>> {
        self.results.iter().map(|path| path.as_os_str().as_bytes().to_vec()).collect()
    }

    /// Returns `true` if no other command has uploaded a project under the lease.
    fn is_first(&self) -> bool {
        self.lease_origin != LeaseOrigin::Held || self.uploaded.as_ref().is_some_and(|(_, sent)| sent.is_first)
    }

    /// Records where a lease's results belong, and when its project was first read.
    fn save_destination(&self, key: &LeaseKey) {
        if self.is_first()
            && (self.project.is_some() || !self.results.is_empty())
            && let Err(failure) = ResultDirectory::of_command(self.project(), self.began).save(key)
            && !self.results.is_empty()
        {
            print_note(format_args!("warning: cannot record where the results belong: {}", failure.message()));
        }
    }

    /// Uploads the project and returns a short summary of the transfer, or `None` if there is no project.
    pub(crate) async fn send(
        &mut self,
        client: &Client,
        lease: &Lease,
        signals: &mut TerminationSignals,
    ) -> Result<Option<String>, Failure> {
        let (Some(project), Some(listing)) = (&self.project, self.listing.take()) else {
            self.save_destination(lease.key());
            return Ok(None);
        };
        listing.stop_copying();
        project.set_previous_worker(lease.worker().bare());

        let began = Instant::now();
        let progress = Arc::new(Progress::default());
        let mut copy = CopyContext { client, lease: &mut lease.clone(), signals, no_cache: self.no_cache };
        let checkout = if self.lease_origin == LeaseOrigin::DerivedKey { project.checkout_id() } else { 0 };
        let mut upload = Upload::new(&listing, checkout, self.results());
        let sent = loop {
            let attempt = async |execution: &Execution, _| {
                upload.attempt(execution, Arc::clone(&progress), warn_if_upload_is_large).await
            };
            let attempt = tokio::select! {
                attempt = copy.run(attempt) => attempt?,
                never = show_progress(lease, &progress) => match never {},
            };
            if let Some(sent) = upload.conclude(attempt, lease)? {
                break sent;
            }
        };
        let took = began.elapsed();

        let is_slow = sent.changed == sent.files && took > limits::SLOW_UPLOAD_TIME && terminal::stderr_is_terminal();
        if is_slow && caching_is_disabled(client, lease).await {
            print_note("remuda: all files are uploaded for every lease, because the pool's cache_bytes is not set");
        }

        if let Some(reason) = &sent.emptied {
            print_note(format_args!("remuda: the job starts in an empty directory, because {reason}"));
        }

        let mut summary = format_upload_summary(&sent, took);
        if project.sends_git {
            summary += &format!(", with .git ({} sent)", format_size(sent.external_bytes));
        } else if project.is_repository && !listing.snapshot.has_git() {
            summary += ", without .git (see --git)";
        }
        if !sent.outcome.removed_directories.is_empty() {
            summary += &format!("; deleted {} (not ignored)", format_paths(&sent.outcome.removed_directories, "/"));
        }

        self.uploaded = Some((Arc::clone(&listing.snapshot), sent));
        self.save_destination(lease.key());
        Ok(Some(summary))
    }

    /// Lists the cached files that a failed job reused from earlier jobs, and suggests `--no-cache`. Prints nothing if
    /// there are none or stderr is not a terminal.
    pub(crate) fn print_cache_hint(&self, lease: &Lease) {
        if let Some((_, sent)) = self.uploaded.as_ref().filter(|(_, sent)| !sent.outcome.kept.is_empty()) {
            let kept = format_paths(&sent.outcome.kept, "");
            print_progress(lease, &format!("the job reused {kept} from an earlier job; --no-cache starts afresh"));
        }
    }

    /// Lists the project files that the command changed on the worker and that `--fetch` does not download, if stderr
    /// is a terminal. Fails only if a signal interrupts it.
    async fn print_dropped_changes(
        &self,
        client: &Client,
        lease: &Lease,
        signals: &mut TerminationSignals,
    ) -> Result<(), Failure> {
        let Some((snapshot, _)) = self.uploaded.as_ref().filter(|_| terminal::stderr_is_terminal()) else {
            return Ok(());
        };
        let mut copy = CopyContext { client, lease: &mut lease.clone(), signals, no_cache: false };
        let (snapshot, fetched) = (Arc::clone(snapshot), self.results.clone());
        let listed = copy.run(async |execution, _| {
            let list = move |streams| project::list_modified(&snapshot, &fetched, streams);
            exchange_project(execution, ReceivedProject::default(), list).await
        });
        match listed.await {
            Ok(Exchange::Done(paths)) if !paths.is_empty() => {
                let paths = format_paths(&paths, "");
                print_progress(lease, &format!("{paths} changed only on the worker; --fetch copies files back"));
            }
            Err(Failure::Interrupted) => return Err(Failure::Interrupted),
            _ => {}
        }
        Ok(())
    }

    /// Downloads the files requested with `--fetch`, after a command that ended with `exit`.
    pub(crate) async fn fetch(
        &self,
        client: &Client,
        lease: &Lease,
        exit: &ExitStatus,
        signals: &mut TerminationSignals,
    ) -> Result<(), Failure> {
        // The agent cannot tell a typed Ctrl-C that the command has handled from any other failure.
        let is_cut_short = was_cut_short(exit) || (has_typed_ctrl_c() && shell_status(exit) != 0);
        if let Some((_, sent)) = self.uploaded.as_ref().filter(|_| is_cut_short && has_typed_ctrl_c()) {
            sent.prevent_reuse();
        }

        self.print_dropped_changes(client, lease, signals).await?;
        if self.results.is_empty() {
            return Ok(());
        }
        // A command that reports success has handled the interrupt and finished its work.
        if signals.was_interrupted() && shell_status(exit) != 0 {
            print_note("remuda: nothing was fetched, because the interrupted command may have left partial files");
            return Ok(());
        }

        let is_first = self.is_first();
        let directory = ResultDirectory::of_command(self.project(), self.began);
        let directory = if is_first { directory } else { directory.after_earlier_upload(lease.key()) };
        let directory = directory.distrusting_if(is_cut_short);
        let destination =
            Destination { may_have_leftovers: !is_first, ..directory.prepare_fetch(lease.key(), self.results.clone()) };
        let mut copy = CopyContext { client, lease: &mut lease.clone(), signals, no_cache: false };
        let fetched = copy.run(async |execution, busy| download_results(execution, destination, busy).await).await?;

        if !fetched.written.is_empty() {
            let names = fetched.written.iter().map(|path| shown(path.strip_prefix(self.work_dir()).unwrap_or(path)));
            let names = formatting::join_names_with_limit(names, limits::MAX_LISTED_PATHS);
            print_progress(lease, &format!("{names} fetched"));
        }
        Ok(())
    }

    /// Tells the agent that it need not keep the job's results. If that fails, they only take up space.
    pub(crate) async fn release_results(&self, client: &Client, lease: &Lease) {
        if let (false, Ok(results)) = (self.results.is_empty(), client.execution_with_id(lease.key(), "remuda-results"))
        {
            remove_remote_output(&results).await;
        }
    }
}

/// Prints a progress message prefixed with the worker's name, if stderr is a terminal.
pub(crate) fn print_progress(lease: &Lease, what: &str) {
    if terminal::stderr_is_terminal() {
        print_note(format_args!("{}: {what}", formatting::short_name(lease.worker().as_str())));
    }
}

async fn caching_is_disabled(client: &Client, lease: &Lease) -> bool {
    let request = GetPoolRequest { name: lease.worker().pool().to_owned(), read: None };
    let pool = client
        .request_with(CallOptions::once(limits::PROGRESS_INTERVAL), request)
        .await
        .ok()
        .and_then(|response| response.answer.pool);
    pool.and_then(|pool| pool.spec).is_some_and(|spec| spec.cache_bytes == 0)
}

/// Formats the first few of the paths that a worker has reported, each followed by `suffix`.
fn format_paths(paths: &[Vec<u8>], suffix: &str) -> String {
    let names = paths.iter().map(|path| shown(as_path(path)) + suffix);
    formatting::join_names_with_limit(names, limits::MAX_LISTED_PATHS)
}

fn format_upload_summary(&Sent { files, changed, removed, bytes, .. }: &Sent, took: Duration) -> String {
    let removed = if removed == 0 { String::new() } else { format!(", {removed} removed") };
    if changed == files {
        format!(
            "{} sent ({}, {}){removed}",
            formatting::format_count(files, "file"),
            format_size(bytes),
            formatting::format_seconds(took)
        )
    } else {
        format!("{changed} of {} changed{removed}", formatting::format_count(files, "file"))
    }
}

async fn show_progress(lease: &Lease, progress: &Progress) -> Infallible {
    let mut line = StatusLine::default();
    let worker = formatting::short_name(lease.worker().as_str());
    loop {
        tokio::time::sleep(limits::PROGRESS_INTERVAL).await;
        match [&progress.sent, &progress.total].map(|bytes| bytes.load(Ordering::Relaxed)) {
            [_, 0] => line.show(&format!("{worker}: comparing files")),
            [sent, total] => line.show(&format!("{worker}: sending {} of {}", format_size(sent), format_size(total))),
        }
    }
}

/// Warns about a large upload, listing its largest top-level files and directories.
fn warn_if_upload_is_large(files: &mut dyn Iterator<Item = (&[u8], u64)>) {
    let mut sizes: HashMap<&[u8], u64> = HashMap::new();
    for (path, size) in files {
        *sizes.entry(path.split_inclusive(|byte| *byte == b'/').next().unwrap_or(path)).or_default() += size;
    }
    let total = sizes.values().sum();
    if total >= limits::LARGE_UPLOAD_BYTES {
        let mut sizes = Vec::from_iter(sizes);
        sizes.sort_by_key(|(name, size)| (std::cmp::Reverse(*size), *name));
        let named =
            |(name, bytes): &(&[u8], u64)| format!("{} ({})", String::from_utf8_lossy(name), format_size(*bytes));
        let largest = sizes.iter().take(limits::MAX_LISTED_PATHS).map(named).collect::<Vec<_>>().join(", ");
        let largest = remuda_daemon::escape::line(&largest);
        print_note(format_args!(
            "remuda: sending {}, most of it {largest}; use .remudaignore to exclude files",
            format_size(total)
        ));
    }
}

/// Downloads the files requested with `--fetch` and returns the local changes.
async fn download_results(
    execution: &Execution,
    destination: Destination,
    busy: mpsc::Sender<()>,
) -> Result<Fetched, Failure> {
    let paths = destination.paths.iter().map(|path| path.as_os_str().as_bytes().to_vec()).collect();
    execution.copy(FileCopy { direction: Some(Direction::Results(SentResults { paths })) }).await?;
    let errors = CopyErrors::default();
    let (chunks, arrived) = mpsc::channel(MAX_CHUNKS_IN_FLIGHT);
    let writing = spawn_copy_thread(Some(busy), &errors, move |report| {
        project::fetch(&destination, ChunkReader::new(arrived), report)
    });
    let is_sent = read_remote_output(execution, &errors, async move |data| chunks.send(data).await.is_ok()).await;
    let written = join_copy_thread(writing).await;
    let is_sent = is_sent?;
    match written {
        Ok((fetched, missing)) => errors.finish(missing > 0 || !is_sent).map(|()| fetched),
        // The worker has already reported the cause.
        Err(_) if !is_sent && !errors.is_empty() => Err(errors.failure()),
        Err(error) => errors.finish(false).and(Err(copy_failure(&error))),
    }
}
