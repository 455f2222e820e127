//! A project on its way to a worker before a command, and results on their way back after it.
//!
//! Both are copies under the lease, with the exchange of `remuda_agent::transfer::project`.
//!
//! Never here: which files a project has, see `project.rs`.

use std::collections::HashMap;
use std::convert::Infallible;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use remuda_agent::transfer::project::{self, Progress, Sent, Source, Wanted};
use remuda_agent::transfer::shown;
use remuda_client::execution::Execution;
use remuda_client::{Client, Error, Lease, LeaseKey, Outcome, Patience, reason};
use remuda_wire::agent::v1::file_copy::Direction;
use remuda_wire::agent::v1::{FileCopy, ReceivedProject, SentResults};
use remuda_wire::v1::GetPoolRequest;
use tokio::sync::mpsc;

use super::pieces::{Pieces, Taker};
use super::words::Words;
use super::{Attempt, CALLS, delivered, end_of, failure, feed, follow, in_thread, new_id};
use crate::cells::{self, size};
use crate::failure::Failure;
use crate::project::{Project, result_path};
use crate::signals::Signals;
use crate::streams::note;
use crate::terminal::{self, StatusLine};

mod limits {
    use std::time::Duration;

    /// From so many bytes on, somebody is told which folders they are in: mostly they were not meant.
    pub(super) const LARGE: u64 = 500_000_000;
    /// Folders or files that a line names.
    pub(super) const NAMED: usize = 4;
    /// A list of files that is older is made anew: people go on working while their job waits.
    pub(super) const FRESH: Duration = Duration::from_secs(1);
    /// Between two looks at how far a project is.
    pub(super) const LOOK: Duration = Duration::from_millis(500);
}

/// The files around a command: the project that goes along, and the results that come back.
#[derive(Debug)]
pub(in crate::run) struct Files {
    project: Option<Project>,
    /// The project's files, and when they were listed.
    listed: Option<(Source, Instant)>,
    results: Vec<PathBuf>,
    began: SystemTime,
    /// The job begins without caches.
    pub(in crate::run) no_cache: bool,
}

impl Files {
    /// Finds all that can be wrong here, before a worker is asked for.
    pub(in crate::run) fn new(folder: Option<&Path>, fetch: &[PathBuf]) -> Result<Self, Failure> {
        let began = SystemTime::now();
        let project = folder.map(Project::find).transpose()?;
        let within = project.as_ref().map_or("", |project| &project.folder);
        let results = fetch.iter().map(|typed| result_path(within, typed)).collect::<Result<_, _>>()?;
        let listed = project.as_ref().map(Project::source).transpose()?.map(|source| (source, Instant::now()));
        Ok(Self { project, listed, results, began, no_cache: false })
    }

    pub(in crate::run) fn project(&self) -> Option<&Project> {
        self.project.as_ref()
    }

    /// Where the command begins, from the working folder on.
    pub(in crate::run) fn folder(&self) -> &str {
        self.project.as_ref().map_or("", |project| &project.folder)
    }

    /// The paths that are to come back.
    pub(in crate::run) fn results(&self) -> Vec<Vec<u8>> {
        self.results.iter().map(|path| path.as_os_str().as_bytes().to_vec()).collect()
    }

    /// Sends the project, and says in some words what that came to; none without a project.
    pub(in crate::run) async fn send(
        &mut self,
        (client, lease): (&Client, &Lease),
        signals: &mut Signals,
    ) -> Result<Option<String>, Failure> {
        let (Some(project), Some((mut source, listed))) = (&self.project, self.listed.take()) else { return Ok(None) };
        if listed.elapsed() > limits::FRESH {
            self.began = SystemTime::now();
            source = tokio::task::block_in_place(|| project.source())?;
        }
        let (began, progress) = (Instant::now(), Arc::new(Progress::default()));
        let mut copy = Attempt { client, lease: &mut lease.clone(), signals, no_cache: self.no_cache };
        let sent = tokio::select! {
            sent = copy.run(async |execution, _| send(execution, source, (Arc::clone(&progress), warn_if_large)).await) => sent?,
            never = show(lease, &progress) => match never {},
        };
        let (sent, took) = (sent.ok_or_else(|| too_old(lease))?, began.elapsed());
        let is_slow = sent.changed == sent.files && took > limits::FRESH && terminal::shows_notes();
        if is_slow && keeps_nothing(client, lease).await {
            note("remuda: all files go to each new lease, since the pool has no cache_bytes");
        }
        Ok(Some(summary(sent, took)))
    }

    /// Brings the results here. One that must not replace a file gets the job's name behind its own.
    pub(in crate::run) async fn fetch(
        &self,
        (client, lease): (&Client, &Lease),
        signals: &mut Signals,
    ) -> Result<(), Failure> {
        if self.results.is_empty() {
            return Ok(());
        }
        let top = self.project.as_ref().map_or_else(|| PathBuf::from("."), |project| project.top.clone());
        let wanted = Wanted { top, paths: self.results.clone(), since: self.began, suffix: suffix_of(lease.key()) };
        let mut copy = Attempt { client, lease: &mut lease.clone(), signals, no_cache: false };
        let fetched = copy.run(async |execution, busy| fetch(execution, wanted, busy).await).await?;
        let fetched = fetched.ok_or_else(|| too_old(lease))?;
        let names = fetched.iter().map(|path| shown(path.strip_prefix(self.folder()).unwrap_or(path)));
        if !fetched.is_empty() {
            tell(lease, &format!("{} fetched", cells::join_limited(names, limits::NAMED)));
        }
        Ok(())
    }
}

/// What follows the name of a result that must not replace a file.
pub(super) fn suffix_of(key: &LeaseKey) -> String {
    let is_odd = |letter: char| !letter.is_alphanumeric() && !"-_.".contains(letter);
    format!(".{}", key.job.as_str().replace(is_odd, "-"))
}

/// Tells a person what happens on a worker.
pub(in crate::run) fn tell(lease: &Lease, what: &str) {
    if terminal::shows_notes() {
        note(format_args!("{}: {what}", cells::short_name(lease.worker().as_str())));
    }
}

async fn keeps_nothing(client: &Client, lease: &Lease) -> bool {
    let request = GetPoolRequest { name: lease.worker().pool().to_owned(), read: None };
    let pool = client.ask_with(Patience::once(limits::LOOK), request).await.ok().and_then(|said| said.answer.pool);
    pool.and_then(|pool| pool.spec).is_some_and(|spec| spec.cache_bytes == 0)
}

fn too_old(lease: &Lease) -> Failure {
    let message =
        format!("the agent of {} runs an earlier release, which takes no project and has no --fetch", lease.worker());
    Error::own(reason::AGENT_TOO_OLD, tonic::Code::Unimplemented, Outcome::Absent, message).into()
}

fn summary(Sent { files, changed, removed, bytes }: Sent, took: Duration) -> String {
    let removed = if removed == 0 { String::new() } else { format!(", {removed} removed") };
    if changed == files {
        format!("{} sent ({}, {}){removed}", cells::count(files, "file"), size(bytes), cells::seconds(took))
    } else {
        format!("{changed} of {} changed{removed}", cells::count(files, "file"))
    }
}

async fn show(lease: &Lease, progress: &Progress) -> Infallible {
    let (mut line, worker) = (StatusLine::default(), cells::short_name(lease.worker().as_str()));
    loop {
        tokio::time::sleep(limits::LOOK).await;
        match [&progress.sent, &progress.total].map(|bytes| bytes.load(Ordering::Relaxed)) {
            [_, 0] => line.show(&format!("{worker}: comparing files")),
            [sent, total] => line.show(&format!("{worker}: sending {} of {}", size(sent), size(total))),
        }
    }
}

/// Names the largest folders and files of a project that is large.
fn warn_if_large(files: &mut dyn Iterator<Item = (&[u8], u64)>) {
    let mut sizes: HashMap<&[u8], u64> = HashMap::new();
    for (path, size) in files {
        *sizes.entry(path.split_inclusive(|byte| *byte == b'/').next().unwrap_or(path)).or_default() += size;
    }
    let total = sizes.values().sum();
    if total >= limits::LARGE {
        let mut sizes = Vec::from_iter(sizes);
        sizes.sort_by_key(|(name, size)| (std::cmp::Reverse(*size), *name));
        let named = |(name, bytes): &(&[u8], u64)| format!("{} ({})", String::from_utf8_lossy(name), size(*bytes));
        let largest = sizes.iter().take(limits::NAMED).map(named).collect::<Vec<_>>().join(", ");
        let largest = remuda_daemon::escape::line(&largest);
        note(format_args!("remuda: sending {}, most of it {largest}; .remudaignore leaves files out", size(total)));
    }
}

/// Sends files as a project for a caller that nobody watches, and that minds signals and the lease's end itself.
pub(crate) async fn send_project(client: &Client, lease: &Lease, source: Source) -> Result<(), Failure> {
    let execution = client.execution_with_id(lease.key(), new_id("cp"))?;
    send(&execution, source, (Arc::default(), |_| ())).await?.map(drop).ok_or_else(|| too_old(lease))
}

/// Learns the path and size of each file that is about to be sent.
type Planned = fn(&mut dyn Iterator<Item = (&[u8], u64)>);

/// None: the agent takes no project.
async fn send(
    execution: &Execution,
    source: Source,
    (progress, planned): (Arc<Progress>, Planned),
) -> Result<Option<Sent>, Failure> {
    if !execution.copy(FileCopy { direction: Some(Direction::Project(ReceivedProject {})) }).await? {
        return Ok(None);
    }
    let (words, (pieces, read), (answers, answered)) = (Words::default(), mpsc::channel(1), mpsc::channel(CALLS));
    let sending = in_thread(None, &words, move |report| {
        project::send(source, (Taker::new(answered), Pieces(pieces)), (&progress, planned), report)
    });
    let received = follow(execution, &words, async move |data| {
        // A thread that takes nothing more has said all, or fails.
        let _ = answers.send(data).await;
        true
    });
    let sent = delivered(feed(execution, read, sending), received).await?.map(|(sent, _)| sent);
    words.end(sent.is_none()).map(|()| sent)
}

/// The files that are new here. None: the agent sends no results.
async fn fetch(execution: &Execution, wanted: Wanted, busy: mpsc::Sender<()>) -> Result<Option<Vec<PathBuf>>, Failure> {
    let paths = wanted.paths.iter().map(|path| path.as_os_str().as_bytes().to_vec()).collect();
    if !execution.copy(FileCopy { direction: Some(Direction::Results(SentResults { paths })) }).await? {
        return Ok(None);
    }
    let (words, (pieces, arrived)) = (Words::default(), mpsc::channel(CALLS));
    let writing = in_thread(Some(busy), &words, move |report| project::fetch(&wanted, Taker::new(arrived), report));
    let is_sent = follow(execution, &words, async move |data| pieces.send(data).await.is_ok()).await;
    let (written, is_sent) = (end_of(writing).await, is_sent?);
    match written {
        Ok((fetched, missing)) => words.end(missing > 0 || !is_sent).map(|()| Some(fetched)),
        // The worker has said why.
        Err(_) if !is_sent && !words.is_silent() => words.end(true).map(|()| None),
        Err(error) => Err(failure(&error)),
    }
}
