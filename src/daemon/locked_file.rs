//! A file lock (`flock`) that ends when its holder drops it.
//!
//! Closing the file is not enough. The lock belongs to all copies of the descriptor, and a child that another thread starts has one
//! until its `exec`: on a busy machine, whoever asks next is told that the lock is taken.
//!
//! Never here: taking the lock, or waiting for it.

use std::fs::File;
use std::ops::Deref;

/// A file that this process has locked, and unlocks when this is dropped.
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
        // Where this fails, the lock ends with the last copy.
        let _ = self.0.unlock();
    }
}
