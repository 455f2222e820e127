//! Removes the directories of ended leases, and verifies that they are gone or inaccessible to jobs.
//!
//! Each directory is first renamed into `aside`. The rename is atomic, so a process that still knows the old path finds
//! nothing there. The contents of `aside`, including leftovers of interrupted runs, are then deleted by `walk`.
//! Anything else in the worker's directory that the agent did not create is removed in the same way.
//!
//! The next job does not wait for many or large files to be deleted. Directories that no job can access (see
//! `directories::aside`) are left to `background_deletion`. If jobs run as the agent's user, no directory is
//! inaccessible to them, so everything is deleted here.
//!
//! ```text
//! workers/<w>/{leases/<epoch>, tmp/<epoch>, <anything else>} ──rename──> aside/<run>-<n> ──walk──> gone
//!                                              closed, for background deletion <── too much ─┘
//! ```
//!
//! # Invariants
//!
//! * The directories of a lease that is newer than the cleaning run are not touched.
//! * A directory is reported as gone or inaccessible only after its parent has been listed again.

use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_daemon::io_errors::with_context;
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags};
use rustix::io::Errno;

use super::entries::{entry_names, exists, needs_deletion_now};
use super::folder_aside;
use super::walk::{Selection, TreeDeleter, is_disk_space_low};
use crate::directories::attributes::DirectoryAttributes;
use crate::directories::{aside, attributes};
use crate::failpoint;
use crate::host::{CACHE_LINK_PREFIX, WorkerPaths};
use crate::os::mounts::Stacks;
use crate::os::{mounts, open};
use crate::processes::{StepControl, StepError, StepTally};
use crate::residue::baseline;

/// How long a cleaning run waits even for a few small files to be deleted, as on a slow disk.
const BRIEF_DELETION_TIMEOUT: Duration = Duration::from_millis(100);

/// The entries that the agent itself creates in a worker's directory.
const AGENT_CREATED_ENTRIES: [&[u8]; 5] = [b"leases", b"tmp", b"aside", b"kept", b"baseline.json"];

/// How long a cleaning run waits for the deletion of files that no job can access. If disk space is low, it always
/// waits for all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeletionWait {
    /// Wait until the step times out, because disk usage is about to be measured.
    ForAll,
    /// Wait only if the job has left a few small files.
    Briefly,
    /// Do not wait. Used for fresh root file systems, which contain dozens of files and usually thousands more from
    /// installed packages.
    ForNone,
}

/// Removes the directories of ended leases, and any unexpected entries in the worker's directory. Leases with an epoch
/// above `run_token`, the cleaning run's fencing token, are left alone.
pub(crate) fn remove_lease_directories(
    worker_paths: &WorkerPaths,
    run_token: u64,
    control: &StepControl,
    wait: DeletionWait,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    let openat2 = worker_paths.host().capabilities().openat2;
    for (directory, original) in baseline::recorded_directory_attributes(worker_paths, &[])? {
        attributes::restore_attributes(&directory, &original, openat2, &mut tally.evidence)
            .map_err(|error| with_context(directory.display(), error))?;
    }
    let mut removal = LeaseFileRemoval::begin(worker_paths, run_token, control, wait)?;
    let is_unexpected = |name: &CStr| !AGENT_CREATED_ENTRIES.contains(&name.to_bytes());
    removal.set_aside_matching_entries(None, &is_unexpected, tally)?;
    removal.remove_cache_links()?;
    removal.set_aside_ended_leases("leases", tally)?;
    failpoint::hit("agent.files.after_aside");
    removal.delete_and_count_leftovers(Some("leases"), &is_unexpected, tally)
}

/// Removes the temporary directories of ended leases, and empties the extra directories that the pool configures.
/// Leases with an epoch above `run_token`, the cleaning run's fencing token, are left alone.
pub(crate) fn remove_temporary_files(
    worker_paths: &WorkerPaths,
    run_token: u64,
    directories: &[PathBuf],
    baseline_mounts: &Stacks,
    control: &StepControl,
    wait: DeletionWait,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    let mut removal = LeaseFileRemoval::begin(worker_paths, run_token, control, wait)?;
    removal.set_aside_ended_leases("tmp", tally)?;
    removal.delete_and_count_leftovers(Some("tmp"), &|_| false, tally)?;
    let noted = baseline::recorded_directory_attributes(worker_paths, directories)?;
    for directory in directories {
        let original = noted.iter().find(|(noted, _)| noted == directory).map(|(_, original)| original);
        empty_directory(worker_paths, directory, original, baseline_mounts, control, wait, tally)?;
    }
    Ok(())
}

/// Deletes a directory's contents, restores its `original` attributes, and counts the entries that remain in `tally`.
/// The mounts in `baseline_mounts`, which the host's operator made, are kept.
fn empty_directory(
    worker_paths: &WorkerPaths,
    directory: &Path,
    original: Option<&DirectoryAttributes>,
    baseline_mounts: &Stacks,
    control: &StepControl,
    wait: DeletionWait,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    if directory.parent().is_some_and(|parent| !parent.is_dir()) {
        // The path comes last, because long evidence is truncated at the end.
        let message = format!("the parent of a directory in cleaning.folders is missing: {}", directory.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, message).into());
    }

    let openat2 = worker_paths.host().capabilities().openat2;
    let mounted = mounts::at_or_below(&[directory.to_path_buf()])?;
    let covering_mounts: Vec<_> =
        mounts::beyond(mounted.clone(), baseline_mounts).into_iter().filter(|mount| mount.point == directory).collect();
    if !covering_mounts.is_empty() {
        // Something is mounted over the directory, so its visible contents do not belong to the worker.
        tally.left += covering_mounts.len() as u64;
        tally.evidence.note("mount-over", mounts::shown(directory));
        return Ok(());
    }

    let restore = |tally: &mut StepTally| match original {
        Some(original) => attributes::restore_attributes(directory, original, openat2, &mut tally.evidence)
            .map_err(|error| with_context(directory.display(), error)),
        None => Ok(()),
    };
    restore(tally)?;

    let open_top =
        || open::open_directory(directory, openat2).map_err(|error| with_context(directory.display(), error));
    let Some(top) = open_top()? else { return Ok(()) };
    let mut kept: Vec<_> = mounted.into_iter().map(|mount| mount.point).filter(|point| point != directory).collect();
    let may_defer = wait != DeletionWait::ForAll && kept.is_empty() && !is_disk_space_low(&top);
    kept.retain(|point| baseline_mounts.contains_key(&mounts::shown(point)));
    folder_aside::delete_sibling(worker_paths, directory, may_defer, control, tally)?;
    if may_defer && worker_paths.host().capabilities().own_uid {
        let briefly = StepControl::new(BRIEF_DELETION_TIMEOUT.min(control.time_left()), control.token());
        let mut walker = TreeDeleter::new(&briefly, openat2).brief();
        let is_large = matches!(walker.empty_directory(top), Err(StepError::TimedOut));
        add_deletions_to_tally(walker, tally);
        // Whatever cannot be moved is deleted below.
        if is_large && folder_aside::set_contents_aside(worker_paths, directory, control).is_ok() {
            tally.evidence.count("deleted-later", 1);
        }
    }

    let Some(top) = open_top()? else { return Ok(()) };
    let mut walker = TreeDeleter::new(control, openat2).keeping_mounts(kept.clone());
    let walked = walker.empty_directory(top);
    let left_inside = walker.left;
    add_deletions_to_tally(walker, tally);
    walked?;

    // Some attributes can be restored only when the directory is empty.
    restore(tally)?;
    if let Some(top) = open_top()? {
        let contains_kept_mount = |name: &CStr| {
            kept.iter().any(|point| point.starts_with(directory.join(OsStr::from_bytes(name.to_bytes()))))
        };
        let left = entry_names(top.as_fd())?.iter().filter(|name| !contains_kept_mount(name)).count() as u64;
        tally.left += if left == 0 { left_inside } else { left };
    }
    Ok(())
}

fn add_deletions_to_tally(walker: TreeDeleter<'_>, tally: &mut StepTally) {
    tally.evidence.merge(walker.evidence);
    tally.removed += walker.removed;
}

/// The state of one cleaning step that removes ended leases' files from a worker's directory. All access goes through
/// file descriptors.
struct LeaseFileRemoval<'a> {
    roots: &'a WorkerPaths,
    worker: OwnedFd,
    aside: OwnedFd,
    run: u64,
    control: &'a StepControl,
    wait: DeletionWait,
    openat2: bool,
    /// The number in the name that was last tried in `aside`.
    last_number: u32,
    /// The entries that this step has moved to `aside`.
    moved: Vec<CString>,
}

impl<'a> LeaseFileRemoval<'a> {
    fn begin(
        worker_paths: &'a WorkerPaths,
        run_token: u64,
        control: &'a StepControl,
        wait: DeletionWait,
    ) -> Result<Self, StepError> {
        let openat2 = worker_paths.host().capabilities().openat2;
        let missing = || io::Error::new(io::ErrorKind::NotFound, "the worker's directory does not exist");
        let worker = open::open_directory(&worker_paths.folder(), openat2)?.ok_or_else(missing)?;
        let aside = open_subdirectory(worker.as_fd(), "aside", control, openat2)?;
        Ok(Self {
            roots: worker_paths,
            worker,
            aside,
            run: run_token,
            control,
            wait,
            openat2,
            last_number: 0,
            moved: Vec::new(),
        })
    }

    /// Removes the symlinks through which successive jobs see their cached directories at the same path. The agent
    /// created these links, so they do not count as a job's leftovers.
    fn remove_cache_links(&self) -> Result<(), StepError> {
        let leases = open_subdirectory(self.worker.as_fd(), "leases", self.control, self.openat2)?;
        for name in entry_names(leases.as_fd())? {
            if name.to_bytes().starts_with(CACHE_LINK_PREFIX.as_bytes()) {
                // An entry that cannot be unlinked is removed like any other unexpected one.
                let _ = rustix::fs::unlinkat(&leases, &name, AtFlags::empty());
            }
        }
        Ok(())
    }

    /// Moves the directories of ended leases out of the worker's subdirectory `name` (`leases` or `tmp`) and into its
    /// `aside` directory, to be deleted.
    fn set_aside_ended_leases(&mut self, name: &str, tally: &mut StepTally) -> Result<(), StepError> {
        let directory = open_subdirectory(self.worker.as_fd(), name, self.control, self.openat2)?;
        let run = self.run;
        self.set_aside_matching_entries(Some(directory.as_fd()), &|name| should_remove_lease_entry(name, run), tally)
    }

    fn set_aside_matching_entries(
        &mut self,
        directory: Option<BorrowedFd<'_>>,
        should_remove_lease_entry: &dyn Fn(&CStr) -> bool,
        tally: &mut StepTally,
    ) -> Result<(), StepError> {
        let directory =
            directory.map_or_else(|| rustix::io::dup(&self.worker), rustix::io::dup).map_err(io::Error::from)?;
        for name in entry_names(directory.as_fd())?.iter().filter(|name| should_remove_lease_entry(name)) {
            self.control.check()?;
            if let Err(error) = self.set_aside(directory.as_fd(), name, tally) {
                tally.evidence.note("not-moved-aside", format!("{} ({error})", name.to_bytes().escape_ascii()));
                let mut walker = TreeDeleter::new(self.control, self.openat2);
                let removed = walker.remove_entry(directory.as_fd(), name);
                add_deletions_to_tally(walker, tally);
                removed?;
            }
        }
        Ok(())
    }

    fn set_aside(&mut self, directory: BorrowedFd<'_>, name: &CStr, tally: &mut StepTally) -> Result<(), Errno> {
        let mut fixed_permissions = false;
        loop {
            self.last_number += 1;
            let new_name = CString::new(format!("{}-{}", self.run, self.last_number)).map_err(|_| Errno::INVAL)?;
            match rustix::fs::renameat_with(directory, name, &self.aside, &new_name, RenameFlags::NOREPLACE) {
                Ok(()) => {
                    self.moved.push(new_name);
                    return Ok(());
                }
                Err(Errno::NOENT) => return Ok(()),
                // An interrupted run has used this name. Try the next number.
                Err(Errno::EXIST) => {}
                Err(Errno::PERM | Errno::ACCESS) if !fixed_permissions => {
                    fixed_permissions = true;
                    let mut walker = TreeDeleter::new(self.control, self.openat2);
                    walker.make_removable(directory, name);
                    // Moving a directory updates its `..` entry, so the directory itself must be writable too.
                    walker.make_subdirectory_accessible(directory, name);
                    tally.evidence.merge(walker.evidence);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Deletes the files that were moved to the worker's `aside` directory, and counts the entries that should be gone
    /// but remain.
    ///
    /// Directories that no job can access are left for background deletion if they are large or an earlier step has
    /// left them, and are not counted as leftovers.
    fn delete_and_count_leftovers(
        &mut self,
        name: Option<&str>,
        is_unexpected: &dyn Fn(&CStr) -> bool,
        tally: &mut StepTally,
    ) -> Result<(), StepError> {
        let host = self.roots.host();
        let top = open_subdirectory(self.worker.as_fd(), "aside", self.control, self.openat2)?;
        let found = entry_names(top.as_fd())?;
        aside::make_inaccessible(host, &self.roots.aside(), top.as_fd(), &found)?;
        let can_defer =
            host.capabilities().own_uid && !found.iter().any(|name| needs_deletion_now(host, top.as_fd(), name));
        let wait = if can_defer && !is_disk_space_low(&top) { self.wait } else { DeletionWait::ForAll };
        let awaited = if wait == DeletionWait::ForAll { &found } else { &self.moved };

        let time = match wait {
            DeletionWait::ForAll => self.control.time_left(),
            DeletionWait::Briefly => BRIEF_DELETION_TIMEOUT.min(self.control.time_left()),
            DeletionWait::ForNone => Duration::ZERO,
        };
        let control = StepControl::new(time, self.control.token());
        let mut walker = TreeDeleter::new(&control, self.openat2);
        let walked = if wait == DeletionWait::ForAll {
            walker.empty_directory(top)
        } else {
            walker = walker.brief();
            let top_number = top.as_raw_fd();
            walker.remove_selected(top, &mut |directory, name| {
                let is_awaited = directory.as_raw_fd() != top_number || awaited.iter().any(|it| **it == *name);
                Ok(if is_awaited { Selection::Remove } else { Selection::Keep })
            })
        };
        add_deletions_to_tally(walker, tally);
        let is_deferred = can_defer && matches!(walked, Err(StepError::TimedOut));
        if !is_deferred {
            walked?;
        }

        // Background tasks delete entries concurrently, and add unused templates. Neither makes an entry a leftover.
        let fresh = open_subdirectory(self.worker.as_fd(), "aside", self.control, self.openat2)?;
        let (left, later): (Vec<_>, Vec<_>) = entry_names(fresh.as_fd())?.into_iter().partition(|name| {
            needs_deletion_now(host, fresh.as_fd(), name)
                || (!is_deferred && awaited.contains(name) && exists(fresh.as_fd(), name))
        });
        tally.evidence.count("deleted-later", later.iter().filter(|name| awaited.contains(name)).count() as u64);

        let mut left = left.len();
        left += entry_names(self.worker.as_fd())?.iter().filter(|name| is_unexpected(name)).count();
        if let Some(name) = name {
            let fresh = open_subdirectory(self.worker.as_fd(), name, self.control, self.openat2)?;
            left += entry_names(fresh.as_fd())?.iter().filter(|name| should_remove_lease_entry(name, self.run)).count();
        }
        tally.left += left as u64;
        Ok(())
    }
}

/// Returns `true` if cleaning must remove this entry of a worker's `leases` or `tmp` directory. Entries are named by
/// lease epoch, and only those above `run_token`, the cleaning run's fencing token, are kept.
fn should_remove_lease_entry(name: &CStr, run_token: u64) -> bool {
    let epoch = name.to_str().ok().and_then(|name| name.parse::<u64>().ok());
    epoch.is_none_or(|epoch| epoch <= run_token)
}

/// Opens one of the agent's subdirectories in the worker's directory. Creates it if it is missing, replacing any other
/// file of that name.
fn open_subdirectory(
    worker: BorrowedFd<'_>,
    name: &str,
    control: &StepControl,
    openat2: bool,
) -> Result<OwnedFd, StepError> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    for _ in 0..3 {
        match rustix::fs::openat(worker, name, flags, Mode::empty()) {
            Ok(directory) => return Ok(directory),
            Err(Errno::NOENT) => match rustix::fs::mkdirat(worker, name, Mode::RWXU) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(io::Error::from(error).into()),
            },
            Err(Errno::NOTDIR | Errno::LOOP) => match rustix::fs::unlinkat(worker, name, AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(error) => return Err(io::Error::from(error).into()),
            },
            Err(Errno::ACCESS) => {
                let name = CString::new(name).map_err(io::Error::other)?;
                TreeDeleter::new(control, openat2).make_subdirectory_accessible(worker, &name);
            }
            Err(error) => return Err(io::Error::from(error).into()),
        }
    }
    Err(io::Error::other(format!("cannot create directory {name}: another process keeps replacing it")).into())
}
