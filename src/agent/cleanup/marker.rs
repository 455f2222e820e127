//! Reads the marker file in which a job can declare its worker unfit, before the job's directory is removed.
//!
//! A job makes this declaration by writing `broken` or `do_not_reuse` to `$REMUDA_OUTCOME`, a file in its working
//! directory. The declaration is only the job's claim. The registry may take the worker out of service because of it,
//! and counts it against the job's key, so a hostile job can only affect the reuse of its own worker. Anything else at
//! that path is ignored: the agent reads only a few bytes, only from a regular file, and never follows a symlink or
//! crosses a mount to reach it.
//!
//! The claim is saved in the worker's `kept` directory before the lease is removed, so it survives an agent crash
//! before the report. It stays valid until a later lease has a directory or an operator resumes the worker.
//!
//! # Invariants
//!
//! * Anything other than a regular file is opened only with `O_PATH`. At most [`MAX_MARKER_BYTES`] bytes are
//!   read.
//! * An invalid claim never fails a step.

use std::fs;
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

use remuda_wire::v1::Declaration;
use rustix::fs::{FileType, Mode, OFlags};
use serde::{Deserialize, Serialize};

use crate::host::{JOB_OUTCOME_FILE, LeasePaths, WorkerPaths};
use crate::os::{open, record};

/// The keyword that is saved when an operator puts a worker back into service. It replaces any job's declaration that
/// the worker is broken or must not be reused.
const RESUMED_MARKER: &str = "resumed";

/// The number of bytes read from a marker file: enough for the longest keyword and a newline, and to detect extra
/// content.
const MAX_MARKER_BYTES: u64 = 32;

/// A job's declaration that its worker is broken or must not be reused, with the epoch of the job's lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UnfitDeclaration {
    epoch: u64,
    word: String,
}

impl UnfitDeclaration {
    /// Saves the job's declaration in a directory that cleaning does not remove. Returns `false` if the write fails,
    /// for example on a full disk.
    pub(super) fn save(&self, worker_paths: &WorkerPaths) -> bool {
        let written = record::write(&saved_declaration_path(worker_paths), self);
        if let Err(error) = &written {
            tracing::warn!(
                worker = worker_paths.worker(),
                %error,
                "cannot save a job's report that its worker is broken or must not be reused"
            );
        }
        written.is_ok()
    }
}

/// Saves a job's declaration that its worker is broken or must not be reused, so that it survives the removal of the
/// job's directory. If a later job has declared nothing, deletes the saved declaration instead.
///
/// Returns the claim if it could not be saved, so that the caller can retry after freeing disk space.
pub(super) fn save_declaration_before_removal(worker_paths: &WorkerPaths, run_token: u64) -> Option<UnfitDeclaration> {
    if let Some(claim) = find_newest_declaration(worker_paths, run_token) {
        return (!claim.save(worker_paths)).then_some(claim);
    }
    let has_later_lease =
        |saved: &UnfitDeclaration| worker_paths.epochs().unwrap_or_default().iter().any(|epoch| saved.epoch < *epoch);
    if read_saved_declaration(worker_paths).is_some_and(|saved| has_later_lease(&saved))
        && let Err(error) = fs::remove_file(saved_declaration_path(worker_paths))
    {
        tracing::warn!(
            worker = worker_paths.worker(),
            %error,
            "cannot remove an earlier job's report that its worker is broken or must not be reused"
        );
    }
    None
}

/// Returns the newest declaration by a job that the worker is broken or must not be reused. Ignores leases with an
/// epoch above `run_token`, and those from before an operator last put the worker back into service.
fn find_newest_declaration(worker_paths: &WorkerPaths, run_token: u64) -> Option<UnfitDeclaration> {
    let resumed_epoch = read_saved_declaration(worker_paths)
        .filter(|saved| saved.word == RESUMED_MARKER)
        .map_or(0, |saved| saved.epoch);
    let epochs = worker_paths.epochs().unwrap_or_default();
    let claims = epochs.into_iter().rev().filter(|epoch| resumed_epoch < *epoch && *epoch <= run_token);
    let mut claims = claims
        .filter_map(|epoch| Some(UnfitDeclaration { epoch, word: read_unfit_marker(&worker_paths.lease(epoch))? }));
    claims.next()
}

/// Returns whether the worker's last job declared it broken or not to be reused. The declaration comes from the job's
/// marker file, or from the copy that an earlier cleaning run saved.
pub(super) fn last_job_declaration(worker_paths: &WorkerPaths, run_token: u64) -> Declaration {
    let newest = worker_paths.epochs().unwrap_or_default().last().copied().unwrap_or(0);
    let claim = find_newest_declaration(worker_paths, run_token)
        .or_else(|| read_saved_declaration(worker_paths).filter(|saved| saved.epoch >= newest));
    claim.and_then(|claim| parse_declaration(claim.word.as_bytes())).unwrap_or(Declaration::Unspecified)
}

/// Discards all jobs' declarations that the worker is unfit, after an operator has put it back into service.
///
/// This includes marker files that still exist because the cleaning plan was reduced to its `stop` step.
pub(crate) fn discard_unfit_declarations(worker_paths: &WorkerPaths) {
    let newest = worker_paths.epochs().unwrap_or_default().last().copied().unwrap_or(0);
    let epoch = read_saved_declaration(worker_paths).map_or(newest, |saved| saved.epoch.max(newest));
    if epoch > 0 {
        UnfitDeclaration { epoch, word: RESUMED_MARKER.to_owned() }.save(worker_paths);
    }
}

fn read_saved_declaration(worker_paths: &WorkerPaths) -> Option<UnfitDeclaration> {
    record::read(&saved_declaration_path(worker_paths)).ok().flatten()
}

fn saved_declaration_path(worker_paths: &WorkerPaths) -> PathBuf {
    worker_paths.kept().join("declared.json")
}

/// Returns the contents of the marker file in which a job can declare its worker unfit, or `None` if the file is
/// missing or is not a valid declaration.
fn read_unfit_marker(lease: &LeasePaths) -> Option<String> {
    let openat2 = lease.roots().host().capabilities().openat2;
    let directory = open::open_directory(&lease.work(), openat2).ok().flatten()?;
    let file = open_unfit_marker(directory.as_fd(), openat2)?;
    let mut bytes = Vec::new();
    File::from(file).take(MAX_MARKER_BYTES).read_to_end(&mut bytes).ok()?;
    parse_declaration(&bytes)?;
    String::from_utf8(bytes).ok()
}

/// Opens the marker file for reading if it is a regular file. Opening a FIFO would block, and opening a device can have
/// side effects.
fn open_unfit_marker(directory: BorrowedFd<'_>, openat2: bool) -> Option<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let handle = if openat2 {
        open::open_beneath(directory, JOB_OUTCOME_FILE, flags)
    } else {
        rustix::fs::openat(directory, JOB_OUTCOME_FILE, flags, Mode::empty())
    };
    let handle = handle.ok()?;
    let status = rustix::fs::fstat(&handle).ok()?;
    if FileType::from_raw_mode(status.st_mode) != FileType::RegularFile {
        return None;
    }
    open::reopen(handle.as_fd(), OFlags::NONBLOCK | OFlags::NOCTTY).ok()
}

/// Parses a marker file, which must contain `broken` or `do_not_reuse` and optional surrounding whitespace.
fn parse_declaration(bytes: &[u8]) -> Option<Declaration> {
    match bytes.trim_ascii() {
        b"broken" => Some(Declaration::Broken),
        b"do_not_reuse" => Some(Declaration::DoNotReuse),
        _ => None,
    }
}
