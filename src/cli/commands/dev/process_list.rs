//! Writes `dev.json`, which lists the cluster's processes for programs that want to stop or kill some of them.
//!
//! # Invariants
//!
//! * The file is replaced atomically, so readers never see a partial list.

use std::collections::BTreeMap;
use std::path::Path;

use remuda_daemon::atomic_file::Durability;
use serde::Serialize;

use crate::error::Failure;
use crate::state::atomic_file;

/// A running child process, as listed in `dev.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct ProcessEntry {
    /// The child's role: `replica` or `agent`.
    pub(super) role: &'static str,
    /// The child's number among those with the same role.
    pub(super) id: String,
    /// The child's process ID.
    pub(super) pid: u32,
    /// The `host:port` addresses that the child listens on, by purpose.
    pub(super) endpoints: BTreeMap<&'static str, String>,
}

#[derive(Serialize)]
struct ProcessList<'a> {
    children: &'a [ProcessEntry],
}

/// Atomically replaces `dev.json` with the given list of children.
pub(super) fn write_process_list(directory: &Path, children: &[ProcessEntry]) -> Result<(), Failure> {
    let path = directory.join("dev.json");
    let text = serde_json::to_string_pretty(&ProcessList { children });
    let text = text.map_err(|error| Failure::other(format!("cannot write {}: {error}", path.display())))?;
    atomic_file::write(&path, &format!("{text}\n"), 0o600, Durability::Nothing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_the_documented_shape_and_no_leftovers() {
        let directory = tempfile::tempdir().unwrap();
        let endpoints = BTreeMap::from([("client", "127.0.0.1:7400".to_owned())]);
        let entry = ProcessEntry { role: "replica", id: "1".into(), pid: 7, endpoints };
        write_process_list(directory.path(), &[]).unwrap();
        write_process_list(directory.path(), &[entry]).unwrap();
        let text = std::fs::read_to_string(directory.path().join("dev.json")).unwrap();
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        let child = serde_json::json!(
            {"role": "replica", "id": "1", "pid": 7, "endpoints": {"client": "127.0.0.1:7400"}}
        );
        assert_eq!(value, serde_json::json!({"children": [child]}));
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
