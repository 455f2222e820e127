//! The archive of ended jobs, which keeps their commands and output within size and age limits.
//!
//! ```text
//! <state>/jobs/<epoch>/job.json          the job's owner and commands
//!                      out.N, err.N      output of the lease's main command, starting at byte N
//!                      executions/<id>/  output of commands that have an ID
//!                      unread            present if the job was detached and has not been read yet
//! ```
//!
//! When the archive is over its limits, the oldest jobs are deleted first. Failed jobs are kept in preference to
//! successful ones, as long as they take up at most half of the limit. Unread jobs count toward the same limits, but
//! are deleted only when no other job is left. `supervisor::commands` writes the contents of each job's directory.
//!
//! # Invariants
//!
//! * Only the agent's user can access the archive. Nothing is archived if jobs run as that user and could read it.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::os::record;

/// The name of the record file in an archived job's directory.
pub(crate) const RECORD: &str = "job.json";
const UNREAD: &str = "unread";
/// The archive's size limit, as a multiple of the limit for one output stream.
const STREAMS: u64 = 16;
/// The maximum number of archived jobs, regardless of size. The agent reads every job's record after a restart.
const JOBS: usize = 10_000;

/// The fields of a job's record that determine when it is deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Weight {
    /// The time at which the job was archived, in seconds since the Unix epoch.
    pub(crate) ended: u64,
    /// The disk space that the job uses.
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
    pub(crate) failed: bool,
}

#[derive(Debug, Clone, Copy)]
struct Kept {
    weight: Weight,
    unread: bool,
}

/// How much free space the archive's disk has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskSpace {
    /// There is enough space, so only the archive's own limits apply.
    Enough,
    /// The next job may run out of space. Jobs that are not waiting to be read are deleted.
    Low,
    /// Workers would be taken out of service. Unread jobs are deleted as well.
    Critical,
}

/// The archive of a host's ended jobs.
#[derive(Debug)]
pub(crate) struct Archive {
    folder: PathBuf,
    bytes: u64,
    age: Duration,
    /// The archived jobs by epoch, loaded from disk on first use.
    index: Mutex<Option<BTreeMap<u64, Kept>>>,
}

impl Archive {
    /// Creates the archive for a state directory. `stream_bytes` is the limit for one output stream, and `max_age` the
    /// retention time.
    pub(super) fn new(state: &Path, stream_bytes: u64, age: Duration) -> Self {
        let bytes = stream_bytes.saturating_mul(STREAMS);
        Self { folder: state.join("jobs"), bytes, age, index: Mutex::default() }
    }

    /// Returns the path of a job's directory, which may not exist.
    pub(crate) fn folder_of(&self, epoch: u64) -> PathBuf {
        self.folder.join(epoch.to_string())
    }

    /// Adds a job to the archive. `fill` receives the job's directory and writes the record there. It must be safe to
    /// repeat.
    pub(crate) fn add(
        &self,
        epoch: u64,
        unread: bool,
        fill: impl FnOnce(&Path) -> io::Result<Weight>,
    ) -> io::Result<()> {
        let (mut index, folder) = (self.index(), self.folder_of(epoch));
        let filled = make_folder(&folder).and_then(|()| {
            if unread {
                record::private(&folder.join(UNREAD))?;
            }
            fill(&folder)
        });
        // After a failure, the default weight makes this the oldest job, so the next trim deletes it.
        let weight = *filled.as_ref().unwrap_or(&Weight::default());
        index.insert(epoch, Kept { weight, unread });
        filled.map(drop)
    }

    /// Records that a client has read the output of a detached job.
    pub(crate) fn mark_read(&self, epoch: u64) {
        if let Some(kept) = self.index().get_mut(&epoch).filter(|kept| kept.unread) {
            kept.unread = fs::remove_file(self.folder_of(epoch).join(UNREAD)).is_err();
        }
    }

    /// Returns the total bytes and inodes that archived jobs use.
    pub(crate) fn usage(&self) -> (u64, u64) {
        self.index().values().fold((0, 0), |sum, kept| (sum.0 + kept.weight.bytes, sum.1 + kept.weight.inodes))
    }

    /// Deletes jobs that exceed the retention limits, and keeps deleting while disk space is low.
    pub(crate) fn trim(&self, disk_space: impl Fn() -> io::Result<DiskSpace>) -> io::Result<()> {
        let oldest = now().saturating_sub(self.age.as_secs());
        loop {
            let space = disk_space()?;
            let mut index = self.index();
            let Some(epoch) = next_to_go(&index, oldest, (self.bytes, JOBS), space) else { return Ok(()) };
            let removed = index.remove(&epoch);
            drop(index);
            if removed.is_some_and(|kept| kept.unread && kept.weight.ended > oldest) {
                tracing::warn!(epoch, ?space, "deleting the unread output and results of a detached job to make room");
            }
            match fs::remove_dir_all(self.folder_of(epoch)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(epoch, %error, "cannot delete the output of a job; will try again after a restart");
                }
                _ => {}
            }
        }
    }

    fn index(&self) -> MappedMutexGuard<'_, BTreeMap<u64, Kept>> {
        let one = |entry: fs::DirEntry| {
            let weight = record::read(&entry.path().join(RECORD)).ok().flatten().unwrap_or_default();
            let kept = Kept { weight, unread: entry.path().join(UNREAD).exists() };
            Some((entry.file_name().to_str()?.parse().ok()?, kept))
        };
        let load = || fs::read_dir(&self.folder).into_iter().flatten().flatten().filter_map(one).collect();
        MutexGuard::map(self.index.lock(), |index| index.get_or_insert_with(load))
    }
}

/// Creates a directory and its parents, accessible only to the agent's user.
pub(crate) fn make_folder(folder: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Returns the current time in seconds since the Unix epoch.
pub(crate) fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

/// Returns the epoch of the next job to delete, or `None` if no job needs to be deleted.
///
/// Jobs that ended at or before `oldest` come first. Others are deleted if the archive exceeds `bytes` or `jobs`, or if
/// disk space is low.
fn next_to_go(index: &BTreeMap<u64, Kept>, oldest: u64, (bytes, jobs): (u64, usize), space: DiskSpace) -> Option<u64> {
    if let Some((epoch, _)) = index.iter().find(|(_, kept)| kept.weight.ended <= oldest) {
        return Some(*epoch);
    }
    let too_large = index.values().map(|kept| kept.weight.bytes).sum::<u64>() > bytes;
    let too_many = index.len() > jobs;
    if !too_large && !too_many && space == DiskSpace::Enough {
        return None;
    }
    let failed = || index.values().filter(|kept| !kept.unread && kept.weight.failed);
    let failed_first = (too_large && failed().map(|kept| kept.weight.bytes).sum::<u64>() > bytes / 2)
        || (too_many && failed().count() > jobs / 2);
    let may_delete_unread = too_large || too_many || space == DiskSpace::Critical;
    let candidates = index.iter().filter(|(_, kept)| !kept.unread || may_delete_unread);
    let rank = |kept: &Kept| (kept.unread, !kept.unread && kept.weight.failed != failed_first, kept.weight.ended);
    candidates.min_by_key(|(_, kept)| rank(kept)).map(|(epoch, _)| *epoch)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Trims an archive and returns the remaining jobs. Each character is a ten-byte job, oldest first: `u` is unread,
    /// and an uppercase letter is a failed job.
    fn left(jobs: &str, oldest: u64, bounds: (u64, usize), space: DiskSpace) -> String {
        let kept = |(ended, letter): (u64, char)| {
            let weight = Weight { ended, bytes: 10, inodes: 1, failed: letter.is_uppercase() };
            (ended, Kept { weight, unread: letter == 'u' })
        };
        let mut index: BTreeMap<_, _> = (1..).zip(jobs.chars()).map(kept).collect();
        while let Some(epoch) = next_to_go(&index, oldest, bounds, space) {
            index.remove(&epoch);
        }
        (1..).zip(jobs.chars()).filter(|(epoch, _)| index.contains_key(epoch)).map(|(_, letter)| letter).collect()
    }

    #[test]
    fn trimming_continues_after_a_job_that_cannot_be_deleted() {
        let state = tempfile::tempdir().unwrap();
        let archive = Archive::new(state.path(), 1, Duration::ZERO);
        make_folder(&archive.folder_of(2)).unwrap();
        // `remove_dir_all` fails on a regular file.
        fs::write(archive.folder_of(1), "").unwrap();
        let result = archive.trim(|| Ok(DiskSpace::Enough));
        assert!(!archive.folder_of(2).exists(), "{result:?}");
    }

    #[test]
    fn failed_jobs_outlast_successful_ones_in_half_of_the_room_and_unread_ones_go_last() {
        for bounds in [(40, 99), (999, 4)] {
            assert_eq!(left("abcd", 0, bounds, DiskSpace::Enough), "abcd");
            assert_eq!(left("AabBcd", 0, bounds, DiskSpace::Enough), "ABcd");
            assert_eq!(left("ABCDEab", 0, bounds, DiskSpace::Enough), "DEab");
            assert_eq!(left("uuAbcde", 0, bounds, DiskSpace::Enough), "uuAe");
            assert_eq!(left("uuuuuAbcde", 0, bounds, DiskSpace::Enough), "uuuu");
            assert_eq!(left("uAau", 0, bounds, DiskSpace::Low), "uu");
            assert_eq!(left("uAau", 0, bounds, DiskSpace::Critical), "");
            assert_eq!(left("uAau", 2, bounds, DiskSpace::Enough), "au");
        }
    }
}
