//! The file in which a client keeps its cluster's replicas for later processes. The Python client uses the same format.
//!
//! The file is only a cache, so one that is missing or damaged is ignored.

use std::path::Path;
use std::{fs, io};

use serde_json::{Value, json};

/// The saved list of a cluster's replicas, which later processes read at startup. Endpoints have the form `host:port`,
/// and are sorted.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SavedReplicas {
    /// The cluster's id. A saved replica is used only after it has reported this id.
    pub(super) cluster: String,
    /// The configured endpoints of the client that wrote the file. A client with different endpoints ignores the file,
    /// because it may be meant to connect to another cluster.
    pub(super) configured: Vec<String>,
    pub(super) replicas: Vec<String>,
}

impl SavedReplicas {
    /// Reads the file. Returns `None` if it is missing or damaged.
    pub(super) fn read(path: &Path) -> Option<Self> {
        let value: Value = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        let list = |key: &str| serde_json::from_value(value[key].clone()).ok();
        let cluster = value["cluster"].as_str().filter(|id| !id.is_empty())?.to_owned();
        Some(Self { cluster, configured: list("configured")?, replicas: list("replicas")? })
    }

    /// Saves the replicas at `path` atomically, unless the file is already up to date. Does not create the file if the
    /// client's configuration already lists exactly these replicas. The file is not synced to disk, because that would
    /// delay the current call.
    pub(super) fn update(&self, path: &Path) -> io::Result<()> {
        if Self::read(path).map_or(self.replicas == self.configured, |saved| saved == *self) {
            return Ok(());
        }

        let value = json!({"cluster": self.cluster, "configured": self.configured, "replicas": self.replicas});
        let temporary = path.with_extension(format!("{:x}.tmp", rand::random::<u64>()));
        let written = fs::write(&temporary, format!("{value}\n")).and_then(|()| fs::rename(&temporary, path));
        written.inspect_err(|_| drop(fs::remove_file(&temporary)))
    }
}
