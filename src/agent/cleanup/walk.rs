//! Deletes a directory tree safely, even if a hostile job prepared it and is still changing it.
//!
//! The walker refers to directories by descriptor and to entries by a single path component, so swapping an entry
//! cannot redirect it. With `openat2`, the kernel resolves each name beneath its directory and rejects symlinks, magic
//! links and mounts. Without `openat2`, the walker uses `O_NOFOLLOW` and checks the mount ID of what it opened. It
//! keeps an explicit stack. In a deep tree only the innermost directories stay open, and the others are reopened
//! through `..` and verified by their identity.
//!
//! ```text
//! pass over a directory: read and sort a batch ─> unlink or descend ─> ... ─> end
//! repeat until a pass finds nothing (done), or removes nothing while nothing is being refilled (left)
//! ```
//!
//! # Invariants
//!
//! * No symlink is followed and no mount is entered. Only entries below the top directory are unlinked.
//! * An entry that cannot be removed does not end the walk. It is counted as left, with the reason.
//! * Descriptor and memory use do not grow with the tree's depth or width, except for a name and two numbers per level.

use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Instant;

use rustix::fs::{AtFlags, FileType, IFlags, Mode, OFlags, RawDir, SeekFrom, openat};
use rustix::io::Errno;

use super::directory_stack::{DirectoryFrame, DirectoryPass, push_directory};
use crate::failpoint;
use crate::os::open::{device_and_inode, errno_keyword, mount_id, open_beneath, proc_path, reopen, reopen_parent};
use crate::processes::{StepControl, StepError, StepEvidence};

mod limits {
    use std::time::Duration;

    /// The size of the buffer for reading directory entries, in bytes. It holds about 2,000 names.
    pub(super) const READ_BUFFER_BYTES: usize = 64 << 10;
    /// The number of entries that are sorted together before they are removed. This takes at most a megabyte per open
    /// directory.
    pub(super) const SORT_BATCH_ENTRIES: usize = 10_000;
    /// The maximum number of passes over a directory that keeps gaining entries while it is being emptied.
    pub(super) const MAX_DELETION_PASSES: u32 = 1000;
    /// The delay after a pass that removed nothing because a process refilled the directory. It makes the passes last
    /// long enough for an exiting process to finish.
    pub(super) const REFILLED_DIRECTORY_RETRY_DELAY: Duration = Duration::from_millis(2);
    /// How long a throttled deletion works before it sleeps. The deletion uses a fifth of a CPU, in slices too short to
    /// delay a sync noticeably.
    pub(super) const THROTTLE_WORK_PERIOD: Duration = Duration::from_millis(5);
    pub(super) const THROTTLE_SLEEP_PERIOD: Duration = Duration::from_millis(20);
    /// How many entries, and how many bytes of files, a deletion may remove if a return waits for it although it could
    /// be left to the background. Each limit stands for a few milliseconds.
    pub(super) const BRIEF_DELETION_ENTRIES: usize = 200;
    pub(super) const BRIEF_DELETION_BYTES: u64 = 8 << 20;
    /// Disk space counts as low when less than `1 / LOW_DISK_DIVISOR` of the blocks or inodes is free. Files awaiting
    /// deletion may then take up more space than is left for the next job.
    pub(super) const LOW_DISK_DIVISOR: u64 = 5;
}

const DIRECTORY_FLAGS: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Returns `true` if the directory's file system is low on free blocks or inodes.
pub(super) fn is_disk_space_low(directory: impl AsFd) -> bool {
    // Like `df`, count the space reserved for root as neither free nor used.
    let is_below_threshold =
        |free: u64, used: u64| free.saturating_mul(limits::LOW_DISK_DIVISOR) < free.saturating_add(used);
    rustix::fs::fstatvfs(directory).is_ok_and(|disk| {
        is_below_threshold(disk.f_bavail, disk.f_blocks.saturating_sub(disk.f_bfree))
            || is_below_threshold(disk.f_favail, disk.f_files.saturating_sub(disk.f_ffree))
    })
}

/// The action to take for an entry of a directory that jobs share.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    /// Remove the entry. A directory stays if something in it is kept.
    Remove,
    /// Keep this directory, but look for entries to remove in it.
    Search,
    Keep,
}

/// A function that decides about the entry with this name in this directory.
pub(super) type Selector<'a> = &'a mut dyn FnMut(BorrowedFd<'_>, &CStr) -> io::Result<Selection>;

/// Deletes directory trees and records what it removed and what it could not remove.
pub(crate) struct TreeDeleter<'a> {
    control: &'a StepControl,
    openat2: bool,
    /// The observations made while deleting, which are reported in the cleaning step's result.
    pub(crate) evidence: StepEvidence,
    /// The number of entries removed.
    pub(crate) removed: u64,
    /// The number of entries that could not be removed.
    pub(crate) left: u64,
    buffer: Vec<MaybeUninit<u8>>,
    /// The mount points to keep. Their parent directories are kept too.
    kept: Vec<PathBuf>,
    /// The time of the last sleep, or `None` if the deletion is not throttled.
    working_since: Option<Instant>,
    /// What may still be removed, or `None` if there is no limit.
    budget: Option<DeletionBudget>,
}

/// The remaining work that a brief deletion may do.
struct DeletionBudget {
    entries: usize,
    bytes: u64,
}

/// The result of trying to remove one directory entry.
enum EntryRemovalOutcome {
    Gone,
    Enter,
    Stuck(String),
}

impl<'a> TreeDeleter<'a> {
    /// Creates a deleter that works at full speed, without throttling.
    pub(crate) fn new(control: &'a StepControl, openat2: bool) -> Self {
        let buffer = vec![MaybeUninit::uninit(); limits::READ_BUFFER_BYTES];
        Self {
            control,
            openat2,
            evidence: StepEvidence::default(),
            removed: 0,
            left: 0,
            buffer,
            kept: Vec::new(),
            working_since: None,
            budget: None,
        }
    }

    /// Makes the deleter keep these mount points without counting them as leftovers.
    pub(crate) fn keeping_mounts(self, kept: Vec<PathBuf>) -> Self {
        Self { kept, ..self }
    }

    /// Makes the deleter sleep regularly to leave CPU time and disk bandwidth to jobs, unless disk space is low.
    pub(crate) fn throttled(self) -> Self {
        Self { working_since: Some(Instant::now()), ..self }
    }

    /// Makes the deleter fail with [`StepError::TimedOut`] as soon as it finds many entries or a large file.
    pub(super) fn brief(self) -> Self {
        let budget = DeletionBudget { entries: limits::BRIEF_DELETION_ENTRIES, bytes: limits::BRIEF_DELETION_BYTES };
        Self { budget: Some(budget), ..self }
    }

    /// Subtracts an entry from the budget. Fails if that does not cover it and the `following` ones in its directory.
    fn charge_budget(&mut self, directory: BorrowedFd<'_>, name: &CStr, following: usize) -> Result<(), StepError> {
        let Some(budget) = &mut self.budget else { return Ok(()) };
        let status = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW);
        let bytes = status.map_or(0, |status| u64::try_from(status.st_blocks).unwrap_or(0).saturating_mul(512));
        if following >= budget.entries || bytes > budget.bytes {
            return Err(StepError::TimedOut);
        }
        budget.entries -= 1;
        budget.bytes -= bytes;
        Ok(())
    }

    fn throttle(&mut self, directory: BorrowedFd<'_>) -> Result<(), StepError> {
        if self.working_since.is_some_and(|since| since.elapsed() >= limits::THROTTLE_WORK_PERIOD) {
            if !is_disk_space_low(directory) {
                self.control.pause(limits::THROTTLE_SLEEP_PERIOD)?;
            }
            self.working_since = Some(Instant::now());
        }
        Ok(())
    }

    /// Returns `true` if the entry is a mount point that must be kept.
    fn is_kept_mount(&self, directory: BorrowedFd<'_>, name: &CStr) -> bool {
        !self.kept.is_empty()
            && std::fs::read_link(proc_path(directory))
                .is_ok_and(|directory| self.kept.contains(&directory.join(OsStr::from_bytes(name.to_bytes()))))
    }

    /// Removes all entries of `top`, but not `top` itself.
    ///
    /// Entries that cannot be removed are counted in `left`. Returns an error on timeout or cancellation, or if a
    /// directory cannot be read.
    pub(crate) fn empty_directory(&mut self, top: OwnedFd) -> Result<(), StepError> {
        self.remove_selected(top, &mut |_, _| Ok(Selection::Remove))
    }

    /// Works like [`Self::empty_directory`], but lets `select` keep entries. Those are not counted in `left`.
    pub(super) fn remove_selected(&mut self, top: OwnedFd, select: Selector<'_>) -> Result<(), StepError> {
        let identity = device_and_inode(top.as_fd())?;
        let mount = if self.openat2 { 0 } else { mount_id(top.as_fd())? };
        let mut stack = vec![DirectoryFrame::new(CString::default(), top, identity)];

        while let Some(frame) = stack.last_mut() {
            self.control.check()?;
            match self.next_entry(frame)? {
                Some((name, kind)) => {
                    failpoint::hit("agent.files.unlink");
                    let directory = frame.directory.as_ref().expect("the innermost directory must be open");
                    self.throttle(directory.as_fd())?;

                    let selection = select(directory.as_fd(), &name)?;
                    if selection != Selection::Remove {
                        frame.kept.insert(name.clone());
                        if selection == Selection::Search
                            && let Ok(inner) = self.open(directory.as_fd(), &name, DIRECTORY_FLAGS)
                            && (self.openat2 || mount_id(inner.as_fd())? == mount)
                        {
                            let identity = device_and_inode(inner.as_fd())?;
                            push_directory(&mut stack, DirectoryFrame::new(name, inner, identity));
                        }
                        continue;
                    }

                    self.charge_budget(directory.as_fd(), &name, frame.batch.len())?;
                    match self.remove(directory.as_fd(), &name, kind) {
                        EntryRemovalOutcome::Gone => {
                            frame.pass.removed += 1;
                            self.removed += 1;
                        }
                        EntryRemovalOutcome::Stuck(_) if self.is_kept_mount(directory.as_fd(), &name) => {
                            frame.kept.insert(name);
                        }
                        EntryRemovalOutcome::Stuck(reason) => frame.record_unremovable_entry(name, reason),
                        EntryRemovalOutcome::Enter if self.is_kept_mount(directory.as_fd(), &name) => {
                            frame.kept.insert(name);
                        }
                        EntryRemovalOutcome::Enter => match self.enter_directory(directory.as_fd(), &name, mount) {
                            Ok((directory, identity)) => {
                                push_directory(&mut stack, DirectoryFrame::new(name, directory, identity))
                            }
                            Err(reason) => frame.record_unremovable_entry(name, reason),
                        },
                    }
                }
                None if stack.len() == 1 => {
                    if let Some(top) = stack.pop() {
                        self.left += top.remaining_entries();
                        self.report_unremovable_entries(top);
                    }
                }
                None => self.leave_directory(&mut stack)?,
            }
        }
        Ok(())
    }

    /// Returns the next entry of a directory, starting new passes as needed. Returns `None` when the directory is empty
    /// or nothing more can be removed.
    fn next_entry(&mut self, frame: &mut DirectoryFrame) -> Result<Option<(CString, FileType)>, StepError> {
        loop {
            if let Some((_, name, kind)) = frame.batch.pop() {
                if frame.skipped.contains(&name) || frame.kept.contains(&name) {
                    continue;
                }
                return Ok(Some((name, kind)));
            }

            let directory = frame.directory.as_ref().expect("the innermost directory must be open").as_fd();
            if !frame.pass.ended {
                let wanted = self.budget.as_ref().map_or(limits::SORT_BATCH_ENTRIES, |budget| budget.entries + 1);
                while !frame.pass.ended && frame.batch.len() < wanted {
                    frame.pass.ended = !self.read_entry_batch(directory, &mut frame.batch)?;
                }
                // Directories list their entries in hash order. Sort by inode so that entries that are adjacent on disk
                // are removed together.
                frame.batch.sort_unstable_by_key(|(inode, ..)| std::cmp::Reverse(*inode));
                continue;
            }

            if (frame.pass.removed == 0 && !frame.pass.refilled) || frame.passes >= limits::MAX_DELETION_PASSES {
                return Ok(None);
            }
            if frame.pass.removed == 0 {
                self.control.pause(limits::REFILLED_DIRECTORY_RETRY_DELAY)?;
            }

            self.control.check()?;
            rustix::fs::seek(directory, SeekFrom::Start(0)).map_err(io::Error::from)?;
            frame.pass = DirectoryPass::default();
            frame.passes += 1;
        }
    }

    /// Appends one buffer of entries to `batch`. Returns `false` at the end of the directory.
    fn read_entry_batch(
        &mut self,
        directory: BorrowedFd<'_>,
        batch: &mut Vec<(u64, CString, FileType)>,
    ) -> Result<bool, StepError> {
        let mut entries = RawDir::new(directory, &mut self.buffer);
        while let Some(entry) = entries.next() {
            match entry {
                Ok(entry) if matches!(entry.file_name().to_bytes(), b"." | b"..") => {}
                Ok(entry) => batch.push((entry.ino(), entry.file_name().to_owned(), entry.file_type())),
                // The directory was removed concurrently, so it has no more entries.
                Err(Errno::NOENT) => return Ok(false),
                Err(error) => return Err(io::Error::from(error).into()),
            }
            if entries.is_buffer_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Tries to remove one entry. Returns [`EntryRemovalOutcome::Enter`] if it is a non-empty directory.
    fn remove(&mut self, directory: BorrowedFd<'_>, name: &CStr, kind: FileType) -> EntryRemovalOutcome {
        let mut as_directory = kind == FileType::Directory;
        let mut fixed_permissions = false;
        // Retry if the entry had an unexpected type, if permissions were in the way, or if a race caused both.
        for _ in 0..4 {
            let flags = if as_directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
            match rustix::fs::unlinkat(directory, name, flags) {
                Ok(()) | Err(Errno::NOENT) => return EntryRemovalOutcome::Gone,
                Err(Errno::NOTEMPTY | Errno::EXIST) if as_directory => return EntryRemovalOutcome::Enter,
                Err(Errno::ISDIR) => as_directory = true,
                Err(Errno::NOTDIR) => as_directory = false,
                Err(Errno::BUSY) => return EntryRemovalOutcome::Stuck("mount".to_owned()),
                Err(error @ (Errno::PERM | Errno::ACCESS)) if !fixed_permissions => {
                    fixed_permissions = true;
                    if !self.make_removable(directory, name) {
                        return EntryRemovalOutcome::Stuck(errno_keyword(error));
                    }
                }
                Err(error) => return EntryRemovalOutcome::Stuck(errno_keyword(error)),
            }
        }
        EntryRemovalOutcome::Stuck("changes".to_owned())
    }

    /// Clears the immutable and append-only flags of an entry and its directory, and gives the owner full access to the
    /// directory. Returns `true` if anything changed.
    pub(crate) fn make_removable(&mut self, directory: BorrowedFd<'_>, name: &CStr) -> bool {
        let mut changed = self.clear_write_protection_flags(directory);
        if let Ok(entry) = self.open_path_handle(directory, name)
            && let Ok(status) = rustix::fs::fstat(&entry)
            // Never open devices, which can have side effects, or symlinks.
            && matches!(FileType::from_raw_mode(status.st_mode), FileType::RegularFile | FileType::Directory)
            && let Ok(file) = reopen(entry.as_fd(), OFlags::NONBLOCK)
        {
            changed |= self.clear_write_protection_flags(file.as_fd());
        }
        changed | self.grant_owner_access(directory)
    }

    /// Gives the owner full access to a subdirectory, so that it can be moved or opened.
    pub(crate) fn make_subdirectory_accessible(&mut self, parent: BorrowedFd<'_>, name: &CStr) {
        if let Ok(handle) = self.open_directory_handle(parent, name)
            && rustix::fs::chmod(proc_path(handle.as_fd()), Mode::RWXU).is_ok()
        {
            self.evidence.count("opened", 1);
        }
    }

    /// Gives the owner full access to a directory. Returns `true` if the mode changed.
    fn grant_owner_access(&mut self, directory: BorrowedFd<'_>) -> bool {
        let Ok(status) = rustix::fs::fstat(directory) else { return false };
        let mode = Mode::from_raw_mode(status.st_mode);
        let opened = !mode.contains(Mode::RWXU) && rustix::fs::fchmod(directory, mode | Mode::RWXU).is_ok();
        self.evidence.count("opened", u64::from(opened));
        opened
    }

    /// Clears the immutable and append-only flags. Returns `true` if one of them was set and has been cleared.
    fn clear_write_protection_flags(&mut self, file: BorrowedFd<'_>) -> bool {
        let blocking_flags = IFlags::IMMUTABLE | IFlags::APPEND;
        let Ok(flags) = rustix::fs::ioctl_getflags(file) else { return false };
        let cleared =
            flags.intersects(blocking_flags) && rustix::fs::ioctl_setflags(file, flags - blocking_flags).is_ok();
        self.evidence.count("flags-cleared", u64::from(cleared));
        cleared
    }

    /// Opens a subdirectory to descend into. The error is the reason why it cannot be removed.
    fn enter_directory(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &CStr,
        mount: u64,
    ) -> Result<(OwnedFd, (u64, u64)), String> {
        let mut opened = self.open(parent, name, DIRECTORY_FLAGS);
        if matches!(opened, Err(Errno::ACCESS)) {
            let handle = self.open_directory_handle(parent, name).map_err(errno_keyword)?;
            rustix::fs::chmod(proc_path(handle.as_fd()), Mode::RWXU).map_err(errno_keyword)?;
            self.evidence.count("opened", 1);
            opened = self.open(parent, name, DIRECTORY_FLAGS);
        }
        let directory =
            opened.map_err(|error| if error == Errno::XDEV { "mount".to_owned() } else { errno_keyword(error) })?;
        if !self.openat2 && mount_id(directory.as_fd()).map_err(|error| error.to_string())? != mount {
            return Err("mount".to_owned());
        }
        let identity = device_and_inode(directory.as_fd()).map_err(|error| error.to_string())?;
        Ok((directory, identity))
    }

    /// Returns an `O_PATH` descriptor, which refers to the entry without opening it.
    fn open_path_handle(&self, directory: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd, Errno> {
        self.open(directory, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC)
    }

    /// Works like [`Self::open_path_handle`], but fails unless the entry is a directory. A directory can be replaced at
    /// any moment by a hard link to a file outside the tree, whose mode must not change.
    fn open_directory_handle(&self, parent: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd, Errno> {
        self.open(parent, name, OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC)
    }

    fn open(&self, directory: BorrowedFd<'_>, name: &CStr, flags: OFlags) -> Result<OwnedFd, Errno> {
        if self.openat2 { open_beneath(directory, name, flags) } else { openat(directory, name, flags, Mode::empty()) }
    }

    /// Removes one entry of `directory`, recursively.
    pub(crate) fn remove_entry(&mut self, directory: BorrowedFd<'_>, name: &CStr) -> Result<(), StepError> {
        let mut reason = match self.remove(directory, name, FileType::Unknown) {
            EntryRemovalOutcome::Gone => {
                self.removed += 1;
                return Ok(());
            }
            EntryRemovalOutcome::Stuck(reason) => reason,
            EntryRemovalOutcome::Enter => String::new(),
        };

        if reason.is_empty() {
            let mount = if self.openat2 { 0 } else { mount_id(directory)? };
            match self.enter_directory(directory, name, mount) {
                Ok((inner, _)) => {
                    self.empty_directory(inner)?;
                    match self.remove(directory, name, FileType::Directory) {
                        EntryRemovalOutcome::Gone => {
                            self.removed += 1;
                            return Ok(());
                        }
                        EntryRemovalOutcome::Stuck(why) => reason = why,
                        EntryRemovalOutcome::Enter => reason = "not-empty".to_owned(),
                    }
                }
                Err(why) => reason = why,
            }
        }

        self.left += 1;
        self.evidence.note(&reason, name.to_bytes().escape_ascii().to_string());
        Ok(())
    }

    /// Pops a finished directory from the stack and removes it from its parent.
    fn leave_directory(&mut self, stack: &mut Vec<DirectoryFrame>) -> Result<(), StepError> {
        let Some(mut done) = stack.pop() else { return Ok(()) };
        let parent = stack.last_mut().expect("the top directory must stay on the stack");
        let must_reopen = parent.directory.is_none();
        if must_reopen {
            let inner = done.directory.as_ref().expect("the innermost directory must be open").as_fd();
            match reopen_parent(inner, parent.identity) {
                // A new descriptor reads from the beginning, so the pass restarts.
                Ok(directory) => parent.set_reopened_directory(directory),
                Err(reason) => {
                    self.unwind_to_top(stack, &reason);
                    return Ok(());
                }
            }
        }

        let name = std::mem::take(&mut done.name);
        let left_inside = done.remaining_entries();
        let keeps = !done.kept.is_empty();
        self.report_unremovable_entries(done);

        let parent = stack.last_mut().expect("the top directory must stay on the stack");
        let directory = parent.directory.as_ref().expect("the parent directory was reopened above").as_fd();
        // The kept entries may have disappeared since they were seen.
        if parent.kept.contains(&name) || (keeps && rustix::fs::unlinkat(directory, &name, AtFlags::REMOVEDIR).is_err())
        {
            parent.kept.insert(name);
            parent.left_in_skipped += left_inside;
            return Ok(());
        }

        let reason = match self.remove(directory, &name, FileType::Directory) {
            EntryRemovalOutcome::Gone => {
                parent.pass.removed += 1;
                self.removed += 1;
                return Ok(());
            }
            // The remaining contents have already been counted.
            EntryRemovalOutcome::Enter if left_inside > 0 => "not-empty".to_owned(),
            EntryRemovalOutcome::Enter => {
                parent.pass.refilled = true;
                "filled-again".to_owned()
            }
            EntryRemovalOutcome::Stuck(reason) => reason,
        };

        if must_reopen {
            self.evidence.note(&reason, name.to_bytes().escape_ascii().to_string());
            parent.skipped.insert(name);
            parent.left_in_skipped += left_inside;
        } else {
            parent.record_unremovable_entry(name, reason);
            parent.pass.left_inside += left_inside;
        }
        Ok(())
    }

    /// Continues a deletion from the top of the tree, after another process has moved a directory that was being
    /// emptied. The directories that are popped from `stack` count as not removed, and are left for the next attempt.
    fn unwind_to_top(&mut self, stack: &mut Vec<DirectoryFrame>, reason: &str) {
        self.evidence.note("moved-away", reason);
        while stack.len() > 1 {
            stack.pop();
            self.left += 1;
        }
        if let Some(top) = stack.last_mut()
            && top.directory.is_none()
        {
            // The top directory is held open for the whole walk; see `push_directory`.
            self.left += 1;
            stack.clear();
        }
    }

    /// Adds the entries that could not be removed from a directory to the cleaning step's report, with the reasons.
    fn report_unremovable_entries(&mut self, frame: DirectoryFrame) {
        for (name, reason) in frame.pass.stuck {
            self.evidence.note(&reason, name.to_bytes().escape_ascii().to_string());
        }
    }
}
