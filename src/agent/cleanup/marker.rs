//! The marker file: what a job declares about its worker, read before its folder is removed.
//!
//! A job that finds its worker unfit writes `broken` or `do_not_reuse` into `$REMUDA_OUTCOME`, a file in its working
//! folder. It is the job's claim and nothing else: the registry lets it keep the worker from use, and counts it against the
//! job's key. So all that a hostile job gains is harm to the reuse of the worker that it has anyway, and everything else
//! that it may have put in the file's place is passed over: only a regular file is ever opened for reading, found beneath
//! the folder through no link and in no other mount, and only a few bytes of it are read.
//!
//! What was read is noted in `kept` before the folder is removed, so that an agent that dies before its report is heard
//! finds it again. The note is good until a later lease has a folder, or an operator has resumed the worker.
//!
//! Invariants
//! * Nothing that is not a regular file is opened but as a handle; no more than [`limits::BYTES`] are read.
//! * A claim never fails a step, whatever is wrong with it.
//!
//! Never here: what follows from a claim; the registry decides.

use std::fs;
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

use remuda_wire::v1::Declaration;
use rustix::fs::{FileType, Mode, OFlags};
use serde::{Deserialize, Serialize};

use crate::host::{LeasePaths, OUTCOME, Roots};
use crate::os::{open, record};

/// In a note: nothing is claimed any more.
const RESUMED: &str = "resumed";

mod limits {
    /// The longest word, a line's end, and room to see that there is more.
    pub(super) const BYTES: u64 = 32;
}

/// What a job has declared, and which lease's it was.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claim {
    epoch: u64,
    word: String,
}

impl Claim {
    /// Notes it where cleaning does not reach. False: there is no room for it now.
    pub(super) fn keep(&self, roots: &Roots) -> bool {
        let written = record::write(&note(roots), self);
        if let Err(error) = &written {
            tracing::warn!(worker = roots.worker(), %error, "cannot save what a job has declared of its worker");
        }
        written.is_ok()
    }
}

/// Reads the marker of the lease that is about to be removed, and notes what it says. A later lease that says nothing ends
/// what an earlier one said. The claim is given back where there is no room for the note: to be kept when there is.
pub(super) fn note_before_removal(roots: &Roots, run: u64) -> Option<Claim> {
    if let Some(claim) = find(roots, run) {
        return (!claim.keep(roots)).then_some(claim);
    }
    let later = |noted: &Claim| roots.epochs().unwrap_or_default().iter().any(|epoch| noted.epoch < *epoch);
    if noted(roots).is_some_and(|noted| later(&noted))
        && let Err(error) = fs::remove_file(note(roots))
    {
        tracing::warn!(worker = roots.worker(), %error, "cannot remove what an earlier job has declared");
    }
    None
}

/// The claim of the newest lease up to `run` that makes one, and that no operator has resumed the worker after.
fn find(roots: &Roots, run: u64) -> Option<Claim> {
    let over = noted(roots).filter(|noted| noted.word == RESUMED).map_or(0, |noted| noted.epoch);
    let epochs = roots.epochs().unwrap_or_default();
    let claims = epochs.into_iter().rev().filter(|epoch| over < *epoch && *epoch <= run);
    let mut claims = claims.filter_map(|epoch| Some(Claim { epoch, word: word(&roots.lease(epoch))? }));
    claims.next()
}

/// What the worker's last job has declared: in its folder, if that is still there, or noted by a run before.
pub(super) fn declared(roots: &Roots, run: u64) -> Declaration {
    let newest = roots.epochs().unwrap_or_default().last().copied().unwrap_or(0);
    let claim = find(roots, run).or_else(|| noted(roots).filter(|noted| noted.epoch >= newest));
    claim.and_then(|claim| meant(claim.word.as_bytes())).unwrap_or(Declaration::Unspecified)
}

/// An operator has resumed the worker: what was declared of it until now is over, also where the folder is still there
/// because the plan had been cut to its stop step.
pub(crate) fn forget(roots: &Roots) {
    let newest = roots.epochs().unwrap_or_default().last().copied().unwrap_or(0);
    let epoch = noted(roots).map_or(newest, |noted| noted.epoch.max(newest));
    if epoch > 0 {
        Claim { epoch, word: RESUMED.to_owned() }.keep(roots);
    }
}

fn noted(roots: &Roots) -> Option<Claim> {
    record::read(&note(roots)).ok().flatten()
}

fn note(roots: &Roots) -> PathBuf {
    roots.kept().join("declared.json")
}

/// The word in a lease's marker, if there is a marker and it holds one.
fn word(lease: &LeasePaths) -> Option<String> {
    let openat2 = lease.roots().host().capabilities().openat2;
    let folder = open::open_folder(&lease.work(), openat2).ok().flatten()?;
    let file = marker(folder.as_fd(), openat2)?;
    let mut bytes = Vec::new();
    File::from(file).take(limits::BYTES).read_to_end(&mut bytes).ok()?;
    meant(&bytes)?;
    String::from_utf8(bytes).ok()
}

/// The marker, opened for reading once it is known to be a regular file: to open a fifo would wait for a writer, to open a
/// device may do anything.
fn marker(folder: BorrowedFd<'_>, openat2: bool) -> Option<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let handle = if openat2 {
        open::open_beneath(folder, OUTCOME, flags)
    } else {
        rustix::fs::openat(folder, OUTCOME, flags, Mode::empty())
    };
    let handle = handle.ok()?;
    let status = rustix::fs::fstat(&handle).ok()?;
    if FileType::from_raw_mode(status.st_mode) != FileType::RegularFile {
        return None;
    }
    open::reopen(handle.as_fd(), OFlags::NONBLOCK | OFlags::NOCTTY).ok()
}

/// What the bytes declare: one of the two words, and nothing else but blanks around it.
fn meant(bytes: &[u8]) -> Option<Declaration> {
    match bytes.trim_ascii() {
        b"broken" => Some(Declaration::Broken),
        b"do_not_reuse" => Some(Declaration::DoNotReuse),
        _ => None,
    }
}
