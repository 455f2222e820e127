//! A guard that releases a file lock (`flock`) when it is dropped.
//!
//! Closing the file is not enough. The lock belongs to all copies of the descriptor, and a child process forked by
//! another thread holds a copy until it calls `exec`. On a busy machine, the next attempt to take the lock could then
//! fail.

use std::fs::File;
use std::ops::Deref;

/// A file that this process has locked. The lock is released on drop.
#[derive(Debug)]
pub struct LockedFile(pub File);

impl Deref for LockedFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for LockedFile {
    fn drop(&mut self) {
        // If unlocking fails, the lock is still released when the last copy of the descriptor is closed.
        let _ = self.0.unlock();
    }
}
