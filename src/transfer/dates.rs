//! Gives received files the present time, in the order that their times had on the sender's machine.
//!
//! A received file is therefore newer than anything that was built before it arrived, and `make` orders the files as
//! the sender's would. The present comes from the file system, so no two clocks are ever compared.

use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};

use crate::with_path;

/// The resolution of the kernel's file timestamps at 100 Hz.
pub(crate) const TIMESTAMP_RESOLUTION: Duration = Duration::from_millis(10);
/// The distance between two successive times.
const TIME_STEP: Duration = Duration::from_micros(1);

/// Returns a function that gives the position of a time among the distinct `times`, starting at 1.
pub(crate) fn ranks<T: Ord>(mut times: Vec<T>) -> impl Fn(&T) -> u32 {
    times.sort_unstable();
    times.dedup();
    move |time| 1 + times.partition_point(|other| other < time) as u32
}

/// The files that a transfer has to date. `P` is a file's position in their order.
pub(crate) struct Dates<P> {
    files: Vec<(P, PathBuf)>,
    /// The time until which the files must not be dated.
    not_before: SystemTime,
}

impl<P> Default for Dates<P> {
    fn default() -> Self {
        Self { files: Vec::new(), not_before: UNIX_EPOCH }
    }
}

impl<P: Ord> Dates<P> {
    pub(crate) fn add(&mut self, position: P, path: PathBuf) {
        self.files.push((position, path));
    }

    /// Records that the file `old` is replaced by one of `size` bytes. Python takes two versions for the same one if
    /// they have equal sizes and are dated in the same second, so a version that `differs` waits for the next second.
    pub(crate) fn replace(&mut self, old: &Metadata, size: u64, differs: impl FnOnce() -> bool) {
        let second = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let now = SystemTime::now();
        let Some(old_second) = old.modified().ok().filter(|time| *time <= now).map(second) else { return };
        let next_second = UNIX_EPOCH + Duration::from_secs(old_second + 1) + TIMESTAMP_RESOLUTION;
        if old.len() == size && next_second > now.max(self.not_before) && differs() {
            self.not_before = next_second;
        }
    }

    /// Sets the times. If that fails for some files, the others are still dated.
    pub(crate) fn apply(mut self) -> io::Result<()> {
        self.files.sort_unstable();
        let Some((_, newest)) = self.files.last() else { return Ok(()) };
        std::thread::sleep(self.not_before.duration_since(SystemTime::now()).unwrap_or_default());

        let mut time = touch(newest)?;
        let mut result = Ok(());
        for group in self.files.chunk_by(|first, second| first.0 == second.0) {
            time += TIME_STEP;
            result = group.iter().map(|(_, path)| set_time(path, Some(time))).fold(result, Result::and);
        }

        // The file system's clock advances in ticks. Wait for the next, so that later writes are newer than these files.
        let deadline = Instant::now() + 2 * TIMESTAMP_RESOLUTION;
        while touch(newest)? <= time && Instant::now() < deadline {
            std::thread::sleep(Duration::from_micros(500));
        }
        result.and(set_time(newest, Some(time)))
    }
}

/// Gives a file the present time of its file system, and returns that time.
fn touch(path: &Path) -> io::Result<SystemTime> {
    set_time(path, None)?;
    fs::symlink_metadata(path)?.modified()
}

/// Sets a file's modification time, without following a symlink. `None` stands for the present.
pub(crate) fn set_time(path: &Path, time: Option<SystemTime>) -> io::Result<()> {
    let exact = time.and_then(|time| Timespec::try_from(time.duration_since(UNIX_EPOCH).ok()?).ok());
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: exact.unwrap_or(Timespec { tv_sec: 0, tv_nsec: UTIME_NOW }),
    };
    rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW).map_err(|error| {
        with_path(path, &io::Error::other(format!("cannot set its time: {}", crate::error_message(&error.into()))))
    })
}
