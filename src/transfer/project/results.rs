//! The worker's side of `--fetch`, which sends the requested files with their paths relative to the working directory.
//!
//! A symlink that is requested by name, such as `bazel-bin`, is followed. One that the client sent stays a link if the
//! client has or receives its target. Symlinks inside a directory are sent as links.
//!
//! The host keeps a job's results only up to a size limit. They are sent smallest first, so that a core
//! dump does not crowd out the reports, and files that do not fit are reported as failures.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::SystemTime;

use remuda_wire::agent::v1::project_part::Part;
use remuda_wire::agent::v1::{ProjectDone, ProjectFile, ProjectFileEnd};

use super::baseline::Baseline;
use super::stream::SyncStreamWriter;
use super::{ProjectLocation, files};
use crate::{Report, dates, limits, pattern, stage};

/// The maximum number of result files that are reported by name when they exceed the size limit. The rest are only
/// counted.
const MAX_REPORTED_OVERSIZED_FILES: usize = 100;
/// The maximum number of result files that are compressed as a test and still turn out to exceed the size limit. After
/// that, files are judged by their uncompressed size alone.
const MAX_FAILED_COMPRESSION_TRIALS: usize = 8;
const OVER_LIMIT_MESSAGE: &str =
    "left out, because the results that a host keeps are limited to 8 times job_output_bytes";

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
    let mut results = ResultLister {
        top: &location.folder,
        patterns: paths,
        baseline: &baseline,
        files: Vec::new(),
        seen: HashSet::new(),
        report,
    };
    paths.iter().for_each(|path| results.add_matches(Path::new(path)));
    let mut files = results.files;
    let rank_of = dates::ranks(files.iter().map(|file| file.metadata.modified().ok()).collect());
    files.iter_mut().for_each(|file| file.entry.rank = rank_of(&file.metadata.modified().ok()));

    let mut to = SyncStreamWriter::new(to)?;
    // A job that has produced nothing must have an empty stream.
    let changes = baseline.changes(paths);
    if !files.is_empty() || changes.iter().any(|change| matches!(change, Part::Deleted(_))) {
        changes.into_iter().try_for_each(|change| to.add(change))?;
    }

    if limit.is_some() {
        // Send the smallest files first, so that as many as possible fit within the limit.
        files.sort_by_key(|file| file.metadata.len());
    }
    send_files(&files, limit.unwrap_or(u64::MAX), to, report)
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
/// skipped and reported.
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
                    report.record_failure(&file.path, format_args!("{size} bytes, {OVER_LIMIT_MESSAGE}"));
                }
            }
            Err(error) => report.record_unreadable(&file.path, &error),
            Ok(()) => {}
        }
    }

    if left_out > MAX_REPORTED_OVERSIZED_FILES {
        (report.say)(format!("{} more files: {OVER_LIMIT_MESSAGE}", left_out - MAX_REPORTED_OVERSIZED_FILES));
    }
    to.send_now(Part::Done(ProjectDone::default()))
}

/// A regular file or symlink that is to be sent.
struct ResultFile {
    /// The path relative to the working directory.
    path: PathBuf,
    /// The path from which the content is read.
    source: PathBuf,
    metadata: Metadata,
    /// The entry that announces the file in the stream.
    entry: ProjectFile,
}

impl ResultFile {
    /// Sends the file. The outer error concerns the stream, and the inner one only this file. Once the stream is longer
    /// than `limit` bytes, the file is marked as incomplete and the inner error is `FileTooLarge`.
    fn send(&self, to: &mut SyncStreamWriter<impl Write>, limit: u64) -> io::Result<io::Result<()>> {
        to.add(Part::File(self.entry.clone()))?;
        let mut is_over_limit = false;
        let read = files::read(&self.source, &self.metadata, |data| {
            is_over_limit = to.compressed_bytes_written() > limit;
            if is_over_limit { Err(ErrorKind::FileTooLarge.into()) } else { to.add(Part::Data(data)) }
        });
        let read = if is_over_limit { read.flatten() } else { read? };
        to.add(Part::End(ProjectFileEnd { cut: read.is_err() }))?;
        Ok(read)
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
    patterns: &'a [OsString],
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
        let mut found = pattern::expand_glob(&self.top.join(path));
        found.retain(|path| path.exists());

        let first_new = self.files.len();
        let mut may_have_linked_results = false;
        for found in &found {
            let name = found.strip_prefix(self.top).unwrap_or(found);
            if let Some(target) = self.requested_target(name) {
                // The client would refuse to write through its link, so the files are sent under their real paths.
                may_have_linked_results |= !self.has_sent_contents(&target);
                let target = self.top.join(target);
                self.list(&target, fs::metadata(&target));
                if self.baseline.is_sent_link(name) {
                    self.list(found, fs::symlink_metadata(found));
                }
            } else if self.is_link_to_unchanged_file(name) {
                self.list(found, fs::symlink_metadata(found));
            } else {
                self.list(found, fs::metadata(found));
            }
        }
        let added = &self.files[first_new..];

        let is_untouched = |file: &ResultFile| {
            file.entry.unchanged_since.is_some() && self.baseline.is_as_sent(&file.path, &file.source, &file.metadata)
        };
        let matches = |file: &&ResultFile| pattern::matches_path_or_parent(path, &file.path);
        let name = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        if found.is_empty() {
            self.report.warn(name, "no such file on the worker, so it is not fetched");
        } else if !added.is_empty()
            && !may_have_linked_results
            && self.files.iter().rev().filter(matches).all(is_untouched)
        {
            self.report.warn(name, "is as you sent it; the job wrote nothing there");
        }
    }

    /// Resolves a path that ends at or passes through a symlink that the client sent. Returns `None` for other paths.
    /// Also returns `None` if no requested pattern covers the target, because the client would reject it.
    fn requested_target(&self, path: &Path) -> Option<PathBuf> {
        let link = path.ancestors().find(|part| self.baseline.is_sent_link(part))?;

        // The client may lack a second link on the way to the target.
        let next = link.parent()?.join(fs::read_link(self.top.join(link)).ok()?);
        if next.is_absolute() || next.ancestors().any(|part| self.top.join(part).is_symlink()) {
            return None;
        }

        let target =
            self.baseline.resolve(path).filter(|target| !files::is_in_git_directory(target.as_os_str().as_bytes()))?;
        self.patterns.iter().any(|asked| pattern::matches_path_or_parent(Path::new(asked), &target)).then_some(target)
    }

    /// Returns `true` if a path in the project is a link to a file that the client already has.
    fn is_link_to_unchanged_file(&self, path: &Path) -> bool {
        self.baseline.sent_hash(path).is_some()
            && self.top.join(path).is_symlink()
            && self.baseline.resolve(path).is_some_and(|target| self.has_sent_contents(&target))
    }

    /// Returns `true` if a path is a regular file with the contents that the client sent.
    fn has_sent_contents(&self, path: &Path) -> bool {
        let source = self.top.join(path);
        fs::metadata(&source).is_ok_and(|found| found.is_file() && self.baseline.is_as_sent(path, &source, &found))
    }

    /// Adds the file at `requested_path`, or all files below it, to the list of results to send.
    fn list(&mut self, requested_path: &Path, metadata: io::Result<Metadata>) {
        let mut pending = vec![(requested_path.to_owned(), metadata)];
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
                self.report.record_unreadable(&path, &error);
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

        let entry = ProjectFile {
            path: path.as_os_str().as_bytes().to_vec(),
            mode,
            hash: self.baseline.sent_hash(path).map(Vec::from).unwrap_or_default(),
            unchanged_since: self.baseline.unchanged_since(path, &metadata).map(Into::into),
            ..ProjectFile::default()
        };
        self.files.push(ResultFile { path: path.to_owned(), source, metadata, entry });
        Ok(())
    }
}
