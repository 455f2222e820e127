//! The worker's side of `--fetch`, which sends the requested files with their paths relative to the working directory.
//!
//! A symlink that is requested by name, such as `bazel-bin`, is followed. Symlinks inside a directory are sent as
//! links.
//!
//! The host keeps the results of a detached job only up to a size limit. They are sent smallest first, so that a core
//! dump does not crowd out the reports, and files that do not fit are named in warnings.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::SystemTime;

use remuda_wire::agent::v1::project_part::Part;
use remuda_wire::agent::v1::{ProjectDone, ProjectFile};

use super::baseline::Baseline;
use super::index::ContentHash;
use super::stream::SyncStreamWriter;
use super::{ProjectLocation, files};
use crate::{Report, error_message, limits, pattern, stage};

/// The maximum number of result files that are reported by name when they exceed the size limit. The rest are only
/// counted.
const MAX_REPORTED_OVERSIZED_FILES: usize = 100;
/// The maximum number of result files that are compressed as a test and still turn out to exceed the size limit. After
/// that, files are judged by their uncompressed size alone.
const MAX_FAILED_COMPRESSION_TRIALS: usize = 8;
const OVER_LIMIT_MESSAGE: &str = "left out, because a detached job's results are limited to 8 times job_output_bytes";

/// Sends the files that match these paths and patterns. A pattern that matches nothing produces a warning, not a
/// failure.
///
/// `limit` bounds the compressed size of the stream, which can exceed it by less than 1 MiB.
pub(crate) fn send_results(
    location: &ProjectLocation,
    job_start: SystemTime,
    paths: &[OsString],
    limit: Option<u64>,
    to: impl Write,
    report: &mut Report,
) -> io::Result<()> {
    let baseline = Baseline::load(location, job_start);
    let mut results =
        ResultLister { top: &location.folder, baseline: &baseline, files: Vec::new(), seen: HashSet::new(), report };
    paths.iter().for_each(|path| results.add_matches(Path::new(path)));
    let mut files = results.files;

    // Name the leftovers, so that a report from an earlier run is not mistaken for this job's.
    let leftovers = files.iter().filter(|file| file.sent_hash.is_none() && file.unchanged_since.is_some());
    let leftovers = leftovers.map(|file| file.path.clone()).collect();
    report.warn_about_each(&leftovers, "is left over from an earlier job; this job did not write it");
    report.warn_about_each(&baseline.deleted_files(paths), "was deleted by the job, but is not deleted locally");

    if limit.is_some() {
        // Send the smallest files first, so that as many as possible fit within the limit.
        files.sort_by_key(|file| file.metadata.len());
    }
    send_files(&files, limit.unwrap_or(u64::MAX), SyncStreamWriter::new(to)?, report)
}

/// Returns `true` if a stream of results with this many bytes is too short to contain a file.
pub fn is_empty_results_stream(length: u64) -> bool {
    static EMPTY_LENGTH: LazyLock<u64> = LazyLock::new(|| {
        let mut stream = Vec::new();
        let mut report = Report::new(|_| {});
        let sent = SyncStreamWriter::new(&mut stream).and_then(|to| send_files(&[], u64::MAX, to, &mut report));
        sent.map_or(0, |()| stream.len() as u64)
    });
    length <= *EMPTY_LENGTH
}

/// Sends a job's result files and ends the stream. A file that would take the compressed stream beyond `limit` bytes is
/// skipped with a warning.
fn send_files(
    files: &[ResultFile],
    limit: u64,
    mut to: SyncStreamWriter<impl Write>,
    report: &mut Report,
) -> io::Result<()> {
    let mut left_out = 0;
    for file in files {
        let size = file.metadata.len();
        if size > limits::MAX_DATA_CHUNK_BYTES as u64 {
            // Flushing makes the count of compressed bytes exact, and saves the earlier files in case this process is
            // stopped during a large one.
            to.flush()?;
        }

        let room = limit.saturating_sub(to.compressed_bytes_written());
        let fits = size.saturating_add(file.path.as_os_str().len() as u64) <= room
            || (left_out < MAX_FAILED_COMPRESSION_TRIALS && file.fits_when_compressed(room)?);
        let sent = if fits { file.send(&mut to, limit)? } else { Err(ErrorKind::FileTooLarge.into()) };

        match sent {
            Err(error) if error.kind() == ErrorKind::FileTooLarge => {
                left_out += 1;
                if left_out <= MAX_REPORTED_OVERSIZED_FILES {
                    report.warn(&file.path, format_args!("{size} bytes, {OVER_LIMIT_MESSAGE}"));
                }
            }
            Err(error) => report_error(report, &file.path, &error),
            Ok(()) => {}
        }
    }

    if left_out > MAX_REPORTED_OVERSIZED_FILES {
        (report.say)(format!("{} more files: {OVER_LIMIT_MESSAGE}", left_out - MAX_REPORTED_OVERSIZED_FILES));
    }
    to.send_now(Part::Done(ProjectDone::default()))
}

fn report_error(report: &mut Report, path: &Path, error: &io::Error) {
    match error.kind() {
        ErrorKind::NotFound => report.warn(path, "was removed during the copy"),
        _ => report.record_failure(path, error_message(error)),
    }
}

/// A regular file or symlink that is to be sent.
struct ResultFile {
    /// The path relative to the working directory.
    path: PathBuf,
    /// The path from which the content is read.
    source: PathBuf,
    mode: u32,
    metadata: Metadata,
    /// The hash of the version that the client sent, if this is a project file.
    sent_hash: Option<ContentHash>,
    /// The time of the last change, unless the command wrote the file.
    unchanged_since: Option<SystemTime>,
}

impl ResultFile {
    /// Sends the file. The outer error concerns the stream, and the inner one only this file.
    fn send(&self, to: &mut SyncStreamWriter<impl Write>, limit: u64) -> io::Result<io::Result<()>> {
        let file = ProjectFile {
            path: self.path.as_os_str().as_bytes().to_vec(),
            mode: self.mode,
            hash: self.sent_hash.map(Vec::from).unwrap_or_default(),
            unchanged_since: self.unchanged_since.map(Into::into),
            ..ProjectFile::default()
        };
        files::send_with_limit(to, file, &self.source, &self.metadata, limit)
    }

    /// Returns `true` if this file takes at most `max_bytes` bytes when compressed. A read error is ignored here, and
    /// is reported when the file is sent.
    fn fits_when_compressed(&self, max_bytes: u64) -> io::Result<bool> {
        let mut trial = SyncStreamWriter::new(io::sink())?;
        let _ = self.send(&mut trial, max_bytes)?;
        trial.flush()?;
        Ok(trial.compressed_bytes_written() <= max_bytes)
    }
}

/// Builds the list of files to send.
struct ResultLister<'a> {
    top: &'a Path,
    baseline: &'a Baseline<'a>,
    files: Vec<ResultFile>,
    /// The paths listed so far, since two patterns may match the same file.
    seen: HashSet<PathBuf>,
    report: &'a mut Report,
}

impl ResultLister<'_> {
    /// Adds the files that a requested path or pattern matches. Warns if there are none, or if all of them are project
    /// files that the command did not write.
    fn add_matches(&mut self, path: &Path) {
        let requested = self.top.join(path);
        let mut found =
            if requested.symlink_metadata().is_ok() { vec![requested] } else { pattern::expand_glob(&requested) };
        found.retain(|path| path.exists());

        let first_new = self.files.len();
        found.iter().for_each(|found| self.list(found));
        let added = &self.files[first_new..];

        let is_untouched = |file: &ResultFile| {
            let has_hash = |sent| files::hash_file(&file.source, &file.metadata).is_ok_and(|hash| hash == sent);
            file.unchanged_since.is_some() && file.sent_hash.is_some_and(has_hash)
        };
        let matches = |file: &&ResultFile| pattern::matches_path_or_parent(path, &file.path);
        let name = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        if found.is_empty() {
            self.report.warn(name, "no such file on the worker, so it is not fetched");
        } else if !added.is_empty() && self.files.iter().rev().filter(matches).all(is_untouched) {
            self.report.warn(name, "is as you sent it; the job wrote nothing there");
        }
    }

    /// Returns the metadata of a requested path. A symlink is followed unless it is a project file whose target has not
    /// changed, because the client would then replace its own link with a copy for no reason.
    fn requested_metadata(&self, requested_path: &Path) -> io::Result<Metadata> {
        let target = fs::metadata(requested_path)?;
        let path = requested_path.strip_prefix(self.top).unwrap_or(requested_path);
        let is_unchanged_project_file = target.is_file()
            && self.baseline.sent_hash(path).is_some()
            && self.baseline.unchanged_since(path, requested_path, &target).is_some();
        if is_unchanged_project_file { fs::symlink_metadata(requested_path) } else { Ok(target) }
    }

    /// Adds the file at `requested_path`, or all files below it, to the list of results to send.
    fn list(&mut self, requested_path: &Path) {
        let mut pending = vec![(requested_path.to_owned(), self.requested_metadata(requested_path))];
        while let Some((place, found)) = pending.pop() {
            let path = place.strip_prefix(self.top).unwrap_or(&place).to_owned();
            if path.file_name().is_some_and(|name| name == ".git" || stage::is_staging_name(name)) {
                continue;
            }
            let listed = match found {
                Ok(found) if found.is_dir() => fs::read_dir(&place).map(|entries| {
                    pending.extend(entries.flatten().map(|entry| (entry.path(), entry.metadata())));
                }),
                Ok(found) => self.add(&path, place, found),
                Err(error) => Err(error),
            };
            if let Err(error) = listed {
                report_error(self.report, &path, &error);
            }
        }
    }

    fn add(&mut self, path: &Path, place: PathBuf, metadata: Metadata) -> io::Result<()> {
        let Some(mode) = files::portable_file_mode(&metadata).filter(|_| self.seen.insert(path.to_owned())) else {
            return Ok(());
        };
        // Resolve a symlink that was requested by name.
        let is_resolved = metadata.is_file() && place.is_symlink();
        let source = if is_resolved { fs::canonicalize(place)? } else { place };

        let sent_hash = self.baseline.sent_hash(path);
        let unchanged_since = self.baseline.unchanged_since(path, &source, &metadata);
        self.files.push(ResultFile { path: path.to_owned(), source, mode, metadata, sent_hash, unchanged_since });
        Ok(())
    }
}
