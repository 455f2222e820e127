//! The stack used to delete a directory tree. It holds the directories between the top of the tree and the current
//! position.
//!
//! # Invariants
//!
//! * The top directory and the innermost directories are open. Those in between can be reopened through `..` and
//!   verified by their device and inode numbers.

use std::collections::HashSet;
use std::ffi::CString;
use std::os::fd::OwnedFd;

use rustix::fs::FileType;

mod limits {
    /// The number of innermost directories that are kept open. This is far below the usual limit of 1024 descriptors.
    pub(super) const MAX_OPEN_DIRECTORIES: usize = 32;
    /// The maximum number of unremovable entries per directory that are named in the cleaning step's report.
    pub(super) const MAX_REPORTED_ENTRIES: usize = 8;
}

/// A directory that is being emptied, as one level of the stack used to delete a tree.
pub(super) struct DirectoryFrame {
    /// The directory's name in its parent. Empty for the top directory.
    pub(super) name: CString,
    /// The directory's descriptor, or `None` if it was closed to save descriptors.
    pub(super) directory: Option<OwnedFd>,
    pub(super) identity: (u64, u64),
    /// The entries still to process, as inode, name and file type. They are taken from the end.
    pub(super) batch: Vec<(u64, CString, FileType)>,
    pub(super) pass: DirectoryPass,
    pub(super) passes: u32,
    /// The subdirectories that later attempts to empty this directory skip. They could not be removed, and are so deep
    /// that this directory had to be closed and reopened to walk them.
    pub(super) skipped: HashSet<CString>,
    /// The number of entries that remain inside the skipped subdirectories.
    pub(super) left_in_skipped: u64,
    /// The entries that must not be deleted, or that contain such an entry. Later passes over the directory skip them.
    pub(super) kept: HashSet<CString>,
}

/// The results of the current attempt to remove all entries of a directory. Emptying a directory may take several such
/// passes.
#[derive(Default)]
pub(super) struct DirectoryPass {
    pub(super) removed: u64,
    pub(super) stuck: Vec<(CString, String)>,
    pub(super) stuck_count: u64,
    /// The number of entries that remain in the subdirectories that this pass entered. The next pass enters and counts
    /// them again.
    pub(super) left_inside: u64,
    /// Whether an emptied subdirectory gained new entries before it could be removed. This means that a process is
    /// racing with the deletion, so another pass may succeed.
    pub(super) refilled: bool,
    pub(super) ended: bool,
}

impl DirectoryFrame {
    pub(super) fn new(name: CString, directory: OwnedFd, identity: (u64, u64)) -> Self {
        Self {
            name,
            directory: Some(directory),
            identity,
            batch: Vec::new(),
            pass: DirectoryPass::default(),
            passes: 0,
            skipped: HashSet::new(),
            left_in_skipped: 0,
            kept: HashSet::new(),
        }
    }

    /// Returns the number of entries that remain in this directory and all its subdirectories.
    pub(super) fn remaining_entries(&self) -> u64 {
        self.pass.stuck_count + self.pass.left_inside + self.skipped.len() as u64 + self.left_in_skipped
    }

    pub(super) fn record_unremovable_entry(&mut self, name: CString, reason: String) {
        self.pass.stuck_count += 1;
        if self.pass.stuck.len() < limits::MAX_REPORTED_ENTRIES {
            self.pass.stuck.push((name, reason));
        }
    }

    pub(super) fn set_reopened_directory(&mut self, directory: OwnedFd) {
        self.directory = Some(directory);
        self.batch.clear();
        self.pass = DirectoryPass::default();
    }
}

/// Pushes a subdirectory onto the stack, and closes an outer directory if too many are open. The top directory stays
/// open.
pub(super) fn push_directory(stack: &mut Vec<DirectoryFrame>, frame: DirectoryFrame) {
    stack.push(frame);
    if let Some(index) = stack.len().checked_sub(limits::MAX_OPEN_DIRECTORIES + 1)
        && index > 0
    {
        stack[index].directory = None;
        stack[index].batch = Vec::new();
    }
}
