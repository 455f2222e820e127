//! The record that `remuda cluster init` keeps next to a cluster's CA, so that later runs know the replicas and the
//! names in their certificates.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, SystemTime};

use remuda_daemon::atomic_file::Durability;
use remuda_transport::make::Validity;
use serde::{Deserialize, Serialize};

use crate::error::Failure;
use crate::invite::ReplicaAddress;
use crate::state::atomic_file;

const RECORD_FILE: &str = "cluster.json";
/// The file in which release 0.2.0 listed the founding replicas, one per line.
const FOUNDERS_FILE: &str = "replicas";

/// The description of a cluster that `remuda cluster init` saves for its later runs.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ClusterRecord {
    pub(super) replicas: Vec<ReplicaAddress>,
    /// The addresses of replicas that have been removed from the cluster's list.
    pub(super) former_replicas: Vec<ReplicaAddress>,
    /// The additional names in every replica's certificate.
    pub(super) tls_names: Vec<String>,
    pub(super) removed_tls_names: Vec<String>,
    /// Whether the cluster is known to have run.
    pub(super) has_run: bool,
    /// The start of the validity period of the newest certificates, in seconds since 1970.
    certificates_from: u64,
}

impl ClusterRecord {
    /// Creates the record of a cluster that has not run yet.
    pub(super) fn for_founders(replicas: &[ReplicaAddress]) -> Self {
        Self { replicas: replicas.to_vec(), ..Self::default() }
    }

    /// Reads the record in a CA's directory. It is empty if the directory has none.
    pub(super) fn load(directory: &Path) -> Result<Self, Failure> {
        let path = directory.join(RECORD_FILE);
        let unreadable = |problem: String| Failure::File(format!("cannot read {}: {problem}", path.display()));
        match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| unreadable(error.to_string())),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let founders = std::fs::read_to_string(directory.join(FOUNDERS_FILE)).unwrap_or_default();
                let replicas = founders.lines().filter_map(|line| ReplicaAddress::parse(line).ok()).collect();
                Ok(Self { replicas, ..Self::default() })
            }
            Err(error) => Err(unreadable(error.to_string())),
        }
    }

    pub(super) fn save(&self, directory: &Path) -> Result<(), Failure> {
        let text = format!("{:#}\n", serde_json::json!(self));
        atomic_file::write(&directory.join(RECORD_FILE), &text, 0o644, Durability::ContentAndName)
    }

    /// Returns `true` if `replicas` are the recorded ones, in any order.
    pub(super) fn has_replicas(&self, replicas: &[ReplicaAddress]) -> bool {
        replicas.len() == self.replicas.len() && replicas.iter().all(|replica| self.replicas.contains(replica))
    }

    /// Replaces the list of replicas, and remembers those that were dropped from it.
    pub(super) fn set_replicas(&mut self, replicas: &[ReplicaAddress]) {
        self.former_replicas.append(&mut self.replicas);
        self.former_replicas.retain(|former| !replicas.contains(former));
        self.replicas = replicas.to_vec();
    }

    /// Updates the extra host names that go into every replica's certificate, and remembers which ones were removed.
    pub(super) fn update_tls_names(&mut self, added: &[String], removed: &[String]) {
        let is_unchanged = |name: &String| !added.iter().chain(removed).any(|other| other.eq_ignore_ascii_case(name));
        for (names, new) in [(&mut self.tls_names, added), (&mut self.removed_tls_names, removed)] {
            names.retain(is_unchanged);
            names.extend_from_slice(new);
        }
    }

    /// Returns the validity period for the next certificates. `remuda join` compares start times to tell which
    /// certificate is newer, so each period starts later than all earlier ones, even if they are issued within one
    /// second.
    pub(super) fn next_validity(&mut self, days: u32) -> Validity {
        let validity = Validity::days(days);
        let from = validity.from.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        // A recorded time far in the future comes from a wrong clock, and would make the certificates unusable.
        let is_recent = (from..from + 3_600).contains(&self.certificates_from);
        self.certificates_from = if is_recent { self.certificates_from + 1 } else { from };
        Validity { from: SystemTime::UNIX_EPOCH + Duration::from_secs(self.certificates_from), ..validity }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(hosts: &str) -> Vec<ReplicaAddress> {
        hosts.split_whitespace().map(|host| ReplicaAddress::parse(host).unwrap()).collect()
    }

    #[test]
    fn founders_of_release_0_2_0_are_read_and_dropped_replicas_are_remembered() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(FOUNDERS_FILE), "a:7400\nb:7400\n").unwrap();
        let mut record = ClusterRecord::load(directory.path()).unwrap();
        assert!(record.has_replicas(&addresses("b a")));
        record.set_replicas(&addresses("c"));
        record.set_replicas(&addresses("a d"));
        record.save(directory.path()).unwrap();
        let record = ClusterRecord::load(directory.path()).unwrap();
        assert_eq!((record.replicas, record.former_replicas), (addresses("a d"), addresses("b c")));
    }

    #[test]
    fn later_certificates_start_later() {
        let mut record = ClusterRecord::default();
        let first = record.next_validity(1);
        assert!(record.next_validity(1).from >= first.from + Duration::from_secs(1));
    }
}
