//! A fresh root: an overlay over a template, in namespaces in which the job is root.
//!
//! A root belongs to a lease, not to one command. It is made by a process of its own, ahead of the lease or when that needs it, and
//! lives as long as its first process. Each command enters it.
//!
//! ```text
//!   agent ──> maker ──> user and network namespace     `ids`
//!               │ mounts what needs the host's rights  `layers`, `devices`
//!               ├──> pasta                             `network`
//!               └──> first process: leaves the host's files, runs `start`, reaps          `first`
//!   supervisor: waits for the maker, gives the root the lease's folders ──> init: enters ──> job     `enter`
//!
//!   leases/<token>/root/  spec.json   what is to be made         lock    held by the maker until it ends
//!                         made.json   what came of it            disk/   all that is written
//!   <group of the token>/ root        maker and pasta            job     the limits; what the job sees as /sys/fs/cgroup
//! ```
//!
//! Invariants
//! * Nothing is mounted on the host, and every process is in the token's group: to end these and remove the folder leaves nothing.
//! * No path of a template is followed with the host's rights or from the host's `/`.
//! * All that a job writes belongs to ids that nobody else has, below a folder that only root may enter.
//!
//! Never here: templates, and when a root is made; see `roots`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::trial;
use crate::os::memory_limit::MemoryLimit;
use crate::os::process::Id;
use crate::os::{process, record};

mod devices;
mod enter;
mod filter;
mod first;
mod ids;
mod layers;
mod make;
mod network;

pub(crate) use devices::Device;
pub(crate) use enter::RootPlace;
pub(crate) use first::first_process;
pub(crate) use ids::{IDS, hold_namespaces};
pub(crate) use make::make;
pub(crate) use network::Network;

/// In a lease's folder, that of a root; and in the lease's group, that of its maker.
pub(crate) const ROOT: &str = "root";
/// In a root's folder.
pub(crate) const SPEC: &str = "spec.json";
pub(crate) const LOCK: &str = "lock";
const MADE: &str = "made.json";
/// In a root's folder: a link to the job's group, for the first process, whose arguments the job can read.
const GROUP: &str = "group";
/// In a root's folder: what was written over the template.
pub(crate) const UPPER: &str = "disk/upper";
/// In a template's folder: the system, and what `prepare` has written over it.
pub(crate) const BASE: &str = "base";
pub(crate) const PREPARED: &str = "prepared";

/// The job's working folder and HOME.
pub(crate) const WORK: &str = "/work";
pub(crate) const HOME: &str = "/root";
/// Where a job whose working folder is on a disk of its own may declare its worker unfit.
pub(crate) const OUTCOME_APART: &str = "/run/remuda-outcome";

/// What a root is made of. One that was made ahead serves a job only if this is the same.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootSpec {
    /// The template's folder.
    pub(crate) template: PathBuf,
    /// The first of the ids that own its prepared layer, if it has one.
    pub(crate) prepared_by: Option<u32>,
    /// The first of the root's own ids.
    pub(crate) ids: u32,
    pub(crate) host_name: String,
    pub(crate) network: Network,
    /// Folders of the host that can be read, and those that can be written.
    pub(crate) show: Vec<PathBuf>,
    pub(crate) further: Vec<PathBuf>,
    pub(crate) devices: Vec<Device>,
    /// The size of a disk of its own; zero for none.
    pub(crate) size_bytes: u64,
    pub(crate) processes: u64,
    pub(crate) memory: Option<MemoryLimit>,
    pub(crate) start: Vec<String>,
    /// What `start` and all jobs begin with.
    pub(crate) env: BTreeMap<String, String>,
    /// It is made for `prepare`, whose folders in /run are to stay.
    pub(crate) is_to_prepare: bool,
}

/// `made.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Made {
    /// It is ready, for as long as this process lives.
    Ready { boot_id: String, first: Id },
    /// Why there is none.
    Failed(String),
}

impl Made {
    /// What came of the root in this folder; none while its maker is at work, or if that was killed.
    pub(crate) fn read(folder: &Path) -> Option<Self> {
        record::read(&folder.join(MADE)).ok().flatten()
    }

    /// The first process of a root that lives.
    pub(crate) fn living(&self) -> Option<Id> {
        let Self::Ready { boot_id, first } = self else { return None };
        (process::boot_id().is_ok_and(|now| now == *boot_id) && process::is_alive(*first)).then_some(*first)
    }
}

/// Names in an error what was tried.
trait Tried<T> {
    fn tried(self, what: impl Display) -> io::Result<T>;
}

impl<T, E: Into<io::Error>> Tried<T> for Result<T, E> {
    fn tried(self, what: impl Display) -> io::Result<T> {
        self.map_err(|error| trial::explained(what, &error.into()))
    }
}
