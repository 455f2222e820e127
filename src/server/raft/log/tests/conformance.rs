//! Runs openraft's storage test suite against this log, with an in-memory state machine.
//!
//! The suite covers what openraft relies on while a replica is running. It does not test crashes or corruption.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use super::machine::Machine;
use super::{new_store, runtime};
use crate::raft::log::LogStore;
use crate::raft::types::TypeConfig;

struct Fresh;

impl StoreBuilder<TypeConfig, LogStore, Machine, TempDir> for Fresh {
    async fn build(&self) -> Result<(TempDir, LogStore, Machine), StorageError<TypeConfig>> {
        let (folder, store) = new_store();
        Ok((folder, store, Machine::default()))
    }
}

#[test]
fn openrafts_storage_suite_is_green() {
    runtime().block_on(Suite::test_all(Fresh)).unwrap();
}
