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

struct FreshStoreBuilder;

impl StoreBuilder<TypeConfig, LogStore, Machine, TempDir> for FreshStoreBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, Machine), StorageError<TypeConfig>> {
        let (directory, store) = new_store();
        Ok((directory, store, Machine::default()))
    }
}

#[test]
fn passes_openraft_storage_suite() {
    runtime().block_on(Suite::test_all(FreshStoreBuilder)).unwrap();
}
