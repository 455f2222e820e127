//! Tests of the Raft log on a real disk.
//!
//! They share logs in temporary directories, a script of requests with a model of the expected result (`workload`), and
//! an in-memory state machine (`machine`). The crash and full-disk tests rerun this test binary as a child process
//! (`child`), which dies at a chosen point.

mod bounded;
mod child;
mod conformance;
#[cfg(debug_assertions)]
pub(in crate::raft) mod crash;
mod damage;
mod every_sync;
mod full_disk;
mod lost_tail;
mod machine;
mod power;
mod recovery;
mod workload;

use std::path::Path;

use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::{LogOptions, LogStore, OpenError};
use crate::raft::types::{Identity, StoreId};

/// Creates a single-threaded runtime for one test. The log runs its own threads.
fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

fn identity() -> Identity {
    Identity { replica: 1, store: StoreId(0xfeed) }
}

/// Creates an empty log in a temporary directory, which is deleted when the returned guard is dropped.
fn new_store() -> (TempDir, LogStore) {
    let directory = tempfile::tempdir().unwrap();
    LogStore::create(directory.path(), identity()).unwrap();
    let store = open(directory.path()).unwrap();
    (directory, store)
}

fn open(directory: &Path) -> Result<LogStore, OpenError> {
    // Use a tiny journal, so that it wraps around often and some batches do not fit.
    LogStore::open(directory, &LogOptions { journal: 8 << 10, ..LogOptions::default() })
}
