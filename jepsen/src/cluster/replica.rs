//! One replica: its machine with an address and a disk of its own, and the process on it.
//!
//! The harness knows a replica by its place, which is also its node on the fabric. The cluster knows it by an id, which is the
//! same number for those who founded it. One that comes back with an empty disk has another id at the same place.
//!
//! Never here: what is done to it.

use std::path::{Path, PathBuf};

use anyhow::Result;
use remuda_tests::wall::{self, WallClock};

use super::shape::{Gates, Settings, Shape};
use super::{Disk, Process, add_namespace, add_admin_link, node};
use crate::fabric::Fabric;
use crate::sandbox::room;

/// One replica.
pub(crate) struct Replica {
    /// Its place, from 1 on; also its node.
    pub(crate) id: u64,
    /// Its process.
    pub(crate) process: Process,
    /// Its disk.
    pub(crate) disk: Disk,
    /// Its wall clock, where it can be moved.
    pub(crate) clock: Option<WallClock>,
    /// Its failpoints, where it has some.
    pub(crate) gates: Option<Gates>,
    /// What it is started with.
    pub(crate) settings: Settings,
    /// Something on its disk is not what it wrote: it may end by itself, now or later.
    pub(crate) damaged: bool,
    /// It has lost its data for good, and must not run.
    pub(crate) lost: bool,
}

impl Replica {
    /// A machine with an empty disk; nothing runs there yet.
    pub(super) fn make(id: u64, shape: &Shape, fabric: &mut Fabric) -> Result<Self> {
        let name = format!("r{id}");
        add_namespace(&name)?;
        fabric.attach(node(id), Some(&name))?;
        add_admin_link(id, &name)?;
        let disk = Disk::make(id)?;
        let settings = Settings { earlier: shape.earlier.is_some(), ..Settings::default() };
        let mut process = shape.process(format!("replica-{id}"), &name, "server", settings.earlier);
        let library = wall::library().filter(|_| shape.full);
        let clock = library.as_ref().map(|_| WallClock::new(&room(), &name)).transpose()?;
        if let (Some(library), Some(clock)) = (library, &clock) {
            process.environment = clock.environment(&library);
        }
        let gates = shape.failpoints.then(|| Gates::new(&name)).transpose()?;
        process.environment.extend(gates.iter().flat_map(Gates::environment));
        Ok(Self { id, process, disk, clock, gates, settings, damaged: false, lost: false })
    }

    /// Where its data is.
    pub(crate) fn data(&self) -> PathBuf {
        self.disk.mount().join("data")
    }

    /// Its id and its store, as its data folder says; `None` where there is none, or where it cannot be read.
    pub(crate) fn identity(&self) -> Option<(u64, String)> {
        identity(&self.data())
    }
}

/// Whose a data folder is.
pub(super) fn identity(data: &Path) -> Option<(u64, String)> {
    let text = std::fs::read_to_string(data.join("replica/store")).ok()?;
    let named = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Some((named("replica")?.parse().ok()?, named("store")?.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_folder_says_whose_it_is() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(identity(folder.path()), None);
        std::fs::create_dir(folder.path().join("replica")).unwrap();
        let file = folder.path().join("replica/store");
        std::fs::write(file, "remuda store 1\nreplica 1042\nstore f67d54c5\n").unwrap();
        assert_eq!(identity(folder.path()), Some((1042, "f67d54c5".to_owned())));
    }
}
