//! A replica's simulated machine: its network address, its disk and its process.
//!
//! The harness identifies a replica by its slot, which is also its node in the fabric. The cluster identifies it by a
//! replica id. For founding members the two are equal, but a replica that rejoins with an empty disk gets a new id in
//! the same slot.

use std::path::{Path, PathBuf};

use anyhow::Result;
use remuda_tests::wall::{self, WallClock};

use super::config::{ClusterConfig, Failpoints, Settings};
use super::fabric::Fabric;
use super::sandbox::scratch_directory;
use super::{Disk, Process, add_admin_link, add_namespace, node};

/// A replica or spare, together with its simulated machine.
pub(crate) struct Replica {
    /// The replica's slot, starting at 1. This is also its fabric node.
    pub(crate) id: u64,
    /// The server process.
    pub(crate) process: Process,
    /// The disk that holds the replica's data.
    pub(crate) disk: Disk,
    /// The replica's adjustable wall clock, if clock faults are available.
    pub(crate) clock: Option<WallClock>,
    /// The replica's failpoints, if the executable supports them.
    pub(crate) gates: Option<Failpoints>,
    /// The settings to use at the next start.
    pub(crate) settings: Settings,
    /// Whether a fault corrupted the replica's files, in which case it is allowed to exit at any time.
    pub(crate) damaged: bool,
    /// Whether the replica has permanently lost its data and must not be started.
    pub(crate) lost: bool,
}

impl Replica {
    /// Creates a machine with an empty disk, without starting the replica.
    pub(super) fn make(id: u64, config: &ClusterConfig, fabric: &mut Fabric) -> Result<Self> {
        let name = format!("r{id}");
        add_namespace(&name)?;
        fabric.attach(node(id), Some(&name))?;
        add_admin_link(id, &name)?;
        let disk = Disk::make(id)?;
        let settings = Settings { earlier: config.earlier.is_some(), ..Settings::default() };
        let mut process = config.process(format!("replica-{id}"), &name, "server", settings.earlier);
        let library = wall::library().filter(|_| config.full);
        let clock = library.as_ref().map(|_| WallClock::new(&scratch_directory(), &name)).transpose()?;
        if let (Some(library), Some(clock)) = (library, &clock) {
            process.environment = clock.environment(&library);
        }
        let gates = config.failpoints.then(|| Failpoints::new(&name)).transpose()?;
        process.environment.extend(gates.iter().flat_map(Failpoints::environment));
        Ok(Self { id, process, disk, clock, gates, settings, damaged: false, lost: false })
    }

    /// Returns the replica's data directory.
    pub(crate) fn data(&self) -> PathBuf {
        self.disk.mount().join("data")
    }

    /// Reads the replica id and store id from the data directory. Returns `None` if they are missing or unreadable.
    pub(crate) fn identity(&self) -> Option<(u64, String)> {
        identity(&self.data())
    }
}

/// Reads the replica id and store id from the data directory `data`.
pub(super) fn identity(data: &Path) -> Option<(u64, String)> {
    let text = std::fs::read_to_string(data.join("replica/store")).ok()?;
    let named = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Some((named("replica")?.parse().ok()?, named("store")?.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_identity_from_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(identity(directory.path()), None);
        std::fs::create_dir(directory.path().join("replica")).unwrap();
        let file = directory.path().join("replica/store");
        std::fs::write(file, "remuda store 1\nreplica 1042\nstore f67d54c5\n").unwrap();
        assert_eq!(identity(directory.path()), Some((1042, "f67d54c5".to_owned())));
    }
}
