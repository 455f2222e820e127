//! The client's side of a sync, which compares its files with the worker's and sends the differences.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use remuda_wire::agent::v1::project_part::Part;
use remuda_wire::agent::v1::{
    ProjectDone, ProjectFile, ProjectFileEnd, ProjectOffer, ProjectOutcome, ProjectQuery, ProjectSummary,
};

use super::files::{self, is_in_git_directory};
use super::reuse::{self, PreviousJob};
use super::snapshot::{ListedFile, Snapshot};
use super::stream::{SyncStreamReader, SyncStreamWriter};
use super::{FILES_MAX, groups, protocol_error};
use crate::{as_path, dates, pattern, shown};

/// The progress of a sync in bytes of file contents, which another thread may read.
#[derive(Debug, Default)]
pub struct Progress {
    /// The number of bytes to send, once that is known.
    pub total: AtomicU64,
    /// The number of bytes sent so far.
    pub sent: AtomicU64,
}

/// Statistics about a completed project sync. The file counts exclude the `.git` that was prepared for the job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sent {
    /// The number of files in the project.
    pub files: usize,
    /// The number of files that were missing or different on the worker.
    pub changed: usize,
    /// The number of files removed from the worker because they are no longer in the project.
    pub removed: usize,
    /// The number of content bytes sent, before compression.
    pub bytes: u64,
    /// The number of additional bytes sent for the `.git` that was prepared for the job.
    pub external_bytes: u64,
    /// The worker's report on the files that earlier jobs left.
    pub outcome: ProjectOutcome,
    /// Whether this was the lease's first sync.
    pub is_first: bool,
    /// The reason that the files of an earlier job were deleted, if they were.
    pub emptied: Option<String>,
    /// The files that name this job as the checkout's previous one.
    pub(super) records: Vec<PathBuf>,
}

impl Sent {
    /// Makes the checkout's next job start in an empty directory.
    pub fn prevent_reuse(&self) {
        self.records.iter().for_each(|record| drop(std::fs::remove_file(record)));
    }
}

/// The worker's entries for the paths at which it differs from the client. `None` means that it lacks the path.
pub(super) type Differences = HashMap<Vec<u8>, Option<ProjectFile>>;

/// Makes the worker's directory match a snapshot. `results` has the patterns that will be fetched, and `shares_key` says
/// whether other checkouts use the same directory on a worker. `planned` is called with the path and size of each file
/// that is about to be sent.
///
/// # Errors
///
/// Fails if a file no longer has its contents from the snapshot, or the exchange is interrupted.
pub fn send(
    snapshot: &Snapshot,
    (results, shares_key): (Vec<Vec<u8>>, bool),
    (from, to): (impl Read, impl Write),
    (progress, planned): (&Progress, impl FnOnce(&mut dyn Iterator<Item = (&[u8], u64)>)),
) -> io::Result<Sent> {
    let (mut from, mut to) = (SyncStreamReader::new(from)?, SyncStreamWriter::new(to)?);
    let summary = request_summary(snapshot, false, &mut from, &mut to)?;
    let previous = PreviousJob::take(&snapshot.source, shares_key, &summary);
    let mut differences = compare_file_lists(&snapshot.files, &summary.digests, &mut from, &mut to)?;

    let removal = reuse::find_removal(snapshot, &differences);
    let emptied = summary.origin.and_then(|origin| previous.check(origin).or_else(|| removal.clone()));
    let is_all_new = emptied.is_some() || summary.origin.is_some_and(|origin| origin.has_shared_caches);

    let mut changed = Vec::new();
    let mut oldest_change = is_all_new.then_some(i64::MIN);
    for file in &snapshot.files {
        let Some(theirs) = differences.remove(&file.entry.path) else { continue };
        let is_changed = theirs.is_none_or(|theirs| (theirs.mode, &theirs.hash) != (file.entry.mode, &file.entry.hash));
        changed.extend(is_changed.then_some(file));
        // Agents of release 0.6.0 do not store times, so those always differ.
        if is_changed || summary.lease != 0 {
            oldest_change = oldest_change.into_iter().chain(file.entry.sender_time).min();
        }
    }
    progress.total.store(changed.iter().map(|file| file.size()).sum(), Ordering::Relaxed);
    planned(&mut changed.iter().map(|file| (&file.entry.path[..], file.size())));

    let size_of = |is_external| changed.iter().filter(|it| it.is_external == is_external).map(|it| it.size()).sum();
    let sent = Sent {
        files: snapshot.files.iter().filter(|file| !file.is_external).count(),
        changed: changed.iter().filter(|file| !file.is_external).count(),
        removed: differences.keys().filter(|path| !is_in_git_directory(path)).count(),
        bytes: size_of(false),
        external_bytes: size_of(true),
        is_first: summary.is_first_sync || summary.lease == 0,
        ..Sent::default()
    };
    // A worker that lists nothing may have lost only its index.
    let former = snapshot.former_paths.iter().filter(|_| summary.digests.is_empty()).cloned();
    differences.into_keys().chain(former).try_for_each(|path| to.add(Part::Removed(path)))?;

    let is_dated = |file: &&ListedFile| oldest_change.is_some() && file.entry.sender_time >= oldest_change;
    let rank_of = dates::ranks(snapshot.files.iter().filter(is_dated).map(|file| file.entry.sender_time).collect());
    let mut changed = changed.into_iter().peekable();
    for file in &snapshot.files {
        let entry = || {
            let rank = if is_dated(&file) { rank_of(&file.entry.sender_time) } else { 0 };
            ProjectFile { rank, hash: Vec::new(), ..file.entry.clone() }
        };
        if changed.next_if(|next| std::ptr::eq(*next, file)).is_some() {
            to.add(Part::File(entry()))?;
            snapshot.read(file, |data| {
                progress.sent.fetch_add(data.len() as u64, Ordering::Relaxed);
                to.add(Part::Data(data))
            })?;
            to.add(Part::End(ProjectFileEnd { cut: false }))?;
        } else if is_dated(&file) {
            to.add(Part::Touched(entry()))?;
        }
    }

    // Without ignore rules, the worker keeps nothing but the project.
    let ignored = snapshot.source.ignored.clone();
    let results = if summary.origin.is_some() { results } else { Vec::new() };
    let done = match emptied {
        Some(_) => ProjectDone { repositories: ignored.repositories, ..ProjectDone::default() },
        None => ProjectDone { results, ..ignored },
    };
    to.send_now(Part::Done(done))?;
    let Part::Outcome(mut outcome) = from.next()? else { return Err(protocol_error("expected the sync's outcome")) };

    let records = previous.replace(&summary, removal.is_some());
    let unignored = Some(as_path(&outcome.unignored)).filter(|path| !path.as_os_str().is_empty()).map(shown);
    let emptied = emptied.or(unignored.map(|path| format!("the previous job left {path}, which is not ignored")));
    outcome.removed_directories.retain(|_| emptied.is_none());
    Ok(Sent { outcome, emptied, records, ..sent })
}

/// Asks the worker which project files were changed or removed there since the last sync, and returns those that match
/// none of the patterns in `except`.
///
/// # Errors
///
/// Fails if the exchange is interrupted.
pub fn list_modified(
    snapshot: &Snapshot,
    except: &[PathBuf],
    (from, to): (impl Read, impl Write),
) -> io::Result<Vec<Vec<u8>>> {
    let summary = request_summary(snapshot, true, &mut SyncStreamReader::new(from)?, &mut SyncStreamWriter::new(to)?)?;
    let mut modified = summary.modified;
    modified.retain(|path| !except.iter().any(|except| pattern::matches_path_or_parent(except, as_path(path))));
    Ok(modified)
}

fn request_summary(
    Snapshot { source, .. }: &Snapshot,
    summary_only: bool,
    from: &mut SyncStreamReader<impl Read>,
    to: &mut SyncStreamWriter<impl Write>,
) -> io::Result<ProjectSummary> {
    let offer = ProjectOffer { id: source.id.clone(), key: source.key.to_vec(), summary_only, ..Default::default() };
    to.send_now(Part::Offer(offer))?;
    match from.next()? {
        Part::Summary(summary) if summary.sends_outcome => Ok(summary),
        Part::Summary(_) => Err(io::Error::other("the worker's agent runs a release before 0.6.0: upgrade it")),
        _ => Err(protocol_error("expected a summary of the worker's files")),
    }
}

/// Compares the client's files (`listed`) with the worker's. `theirs` holds one digest per hash bucket of the worker's
/// files, and the worker is asked to list only the buckets that differ.
fn compare_file_lists(
    listed: &[ListedFile],
    theirs: &[u8],
    from: &mut SyncStreamReader<impl Read>,
    to: &mut SyncStreamWriter<impl Write>,
) -> io::Result<Differences> {
    let entries = || listed.iter().map(|file| &file.entry);
    let count = theirs.len() / groups::GROUP_DIGEST_BYTES;
    if count == 0 {
        return Ok(entries().map(|file| (file.path.clone(), None)).collect());
    }

    let ours = groups::group_digests(entries(), count);
    let pairs = ours.chunks(groups::GROUP_DIGEST_BYTES).zip(theirs.chunks(groups::GROUP_DIGEST_BYTES));
    let differs: Vec<bool> = pairs.map(|(ours, theirs)| ours != theirs).collect();
    let groups: Vec<u32> = (0..).zip(&differs).filter(|(_, differs)| **differs).map(|(group, _)| group).collect();
    let mut differences = Differences::new();
    if groups.is_empty() {
        return Ok(differences);
    }

    to.send_now(Part::Query(ProjectQuery { groups }))?;
    loop {
        match from.next()? {
            Part::File(file) if differences.len() < FILES_MAX => {
                files::validated_file_type(&file)?;
                differences.insert(file.path.clone(), Some(file));
            }
            Part::Done(_) => break,
            _ => return Err(protocol_error("expected a list of files")),
        }
    }

    for file in entries().filter(|file| differs[groups::group_index_for_path(&file.path, count)]) {
        if differences.entry(file.path.clone()).or_default().as_ref() == Some(file) {
            differences.remove(&file.path);
        }
    }
    Ok(differences)
}
