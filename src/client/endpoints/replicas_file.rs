//! The file in which a client keeps its cluster's replicas for later processes. The Python client uses the same format.
//!
//! The file is only a cache, so one that is missing or damaged is ignored.

use std::path::Path;
use std::{fs, io};

use serde_json::{Value, json};

/// The contents of the file. Endpoints have the form `host:port`, and are sorted.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SavedReplicas {
    /// The id that the replicas must report before they are used.
    pub(super) cluster: String,
    /// The endpoints that the client was configured with. A client with others may be meant for another cluster.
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

    /// Replaces the file atomically if it is outdated. Creates none for a client that is configured with all replicas.
    /// The file is not synced, because a call is waiting.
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
