//! Implements fresh roots. A fresh root is a disposable root file system for one job: an overlay on a template, in
//! namespaces where the job is the root user.
//!
//! A root belongs to a lease rather than to one command. A separate process, the *maker*, creates it either before the
//! lease or on demand, and it lives as long as its first process. Each command enters it.
//!
//! ```text
//!   agent ──> maker ──> user and network namespace           `ids`
//!               │ creates mounts that need host privileges   `layers`, `devices`
//!               ├──> pasta                                   `network`
//!               └──> first process: detaches from the host's files, runs `start`, reaps          `first`
//!   supervisor: waits for the maker, mounts the lease's directories ──> init: enters ──> job     `enter`
//!
//!   leases/<token>/root/   spec.json   the root to create     lock    held by the maker until it exits
//!                          made.json   the result             disk/   everything that is written
//!   <cgroup of the token>/ root        maker and pasta        job     the limits; the job's /sys/fs/cgroup
//! ```
//!
//! Templates, and the decision to create a root, belong to `roots`.
//!
//! # Invariants
//!
//! * Nothing is mounted on the host, and every process is in the token's cgroup. Killing those and removing the
//!   directory leaves nothing behind.
//! * No path in a template is resolved with the host's privileges or from the host's `/`.
//! * Everything that a job writes is owned by IDs that nobody else has, under a directory that only root may enter.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::trial;
use crate::os::cgroup::Cgroup;
use crate::os::cpus::CpuLimit;
use crate::os::memory_limit::MemoryLimit;
use crate::os::process::Id;
use crate::os::{process, record};

mod cached_home;
mod daemon_sockets;
mod devices;
mod enter;
mod filter;
mod first_process;
mod hosts;
mod ids;
mod layers;
mod make;
mod mount_points;
pub(super) mod network;
mod resource_limits;

pub(crate) use devices::Device;
pub(crate) use enter::{LeaseRootFs, is_root_in_use};
pub(crate) use first_process::root_init_main;
pub(crate) use ids::{MAPPED_UID_COUNT, Namespaces, become_root, hold_namespaces};
pub(crate) use layers::mount_overlay;
pub(crate) use make::create_root_main;
pub(crate) use network::{NetworkConfig, find_pasta, hold_network_interface};

/// The name of the subdirectory of a lease's directory that holds its fresh root file system. The cgroup of the process
/// that creates the root has the same name within the lease's cgroup.
pub(crate) const ROOT_DIRECTORY: &str = "root";
/// The file in the directory of a fresh root file system that holds its [`RootSpec`].
pub(crate) const SPEC_FILE: &str = "spec.json";
pub(crate) const LOCK_FILE: &str = "lock";
const RESULT_FILE: &str = "made.json";
/// The symlink in the directory of a fresh root file system that points to the job's cgroup. The root's init process
/// reads it from there because the job can see that process's arguments.
const JOB_CGROUP_SYMLINK: &str = "group";
/// The overlay's upper layer, relative to the directory of a fresh root file system. It holds everything written on top
/// of the template.
pub(crate) const UPPER_LAYER: &str = "disk/upper";
/// The subdirectory of a template that holds the base system.
pub(crate) const BASE_LAYER: &str = "base";
/// The subdirectory of a template that holds the files written by the pool's `root.prepare` command.
pub(crate) const PREPARED_LAYER_DIRECTORY: &str = "prepared";
/// The subdirectory of a container image's layer that holds its files.
pub(crate) const IMAGE_LAYER_FILES: &str = "files";

/// The job's working directory in a fresh root file system.
pub(crate) const WORK_DIRECTORY: &str = "/work";
pub(crate) const HOME_DIRECTORY: &str = "/root";
/// The file in which a job may declare its worker unfit, if its working directory is on a separate disk.
pub(crate) const OUTCOME_FILE_FOR_SEPARATE_DISK: &str = "/run/remuda-outcome";

/// The specification of a fresh root, which is a disposable root file system for one job. A root created in advance is
/// only given to a job if the specifications are equal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootSpec {
    /// The directory of the template from which the root file system is created. It is empty for a job's own image.
    pub(crate) template: PathBuf,
    /// The container image that takes the place of the template's base layer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) image: Option<Image>,
    /// Whether the lease's holder requested this root file system instead of the pool's default.
    #[serde(default)]
    pub(crate) is_requested: bool,
    /// The first user ID of the range that owns the files written by the pool's `root.prepare` command, if the template
    /// has such files.
    pub(crate) prepared_by: Option<u32>,
    /// The first host user ID of the range that is mapped into the job's user namespace.
    pub(crate) ids: u32,
    pub(crate) host_name: String,
    pub(crate) network: NetworkConfig,
    /// The host directories to mount read-only.
    pub(crate) show: Vec<PathBuf>,
    /// The host directories to mount read-write.
    pub(crate) further: Vec<PathBuf>,
    pub(crate) devices: Vec<Device>,
    /// The size in bytes of the root file system's separate writable disk, or zero if it has none.
    pub(crate) size_bytes: u64,
    pub(crate) processes: u64,
    pub(crate) memory: Option<MemoryLimit>,
    pub(crate) cpus: Option<CpuLimit>,
    pub(crate) start: Vec<String>,
    /// The initial environment of the pool's `root.start` command and of every job.
    pub(crate) env: BTreeMap<String, String>,
    /// Whether this root file system is for running the pool's `root.prepare` command, whose directories in /run must
    /// be kept.
    pub(crate) is_to_prepare: bool,
}

impl RootSpec {
    /// Returns the directories of the read-only layers that provide the root file system's initial contents.
    pub(crate) fn layer_directories(&self) -> Vec<PathBuf> {
        let mut directories = match &self.image {
            Some(image) => image.layers.iter().map(|layer| layer.join(IMAGE_LAYER_FILES)).collect(),
            None => vec![self.template.join(BASE_LAYER)],
        };
        directories.extend(self.prepared_by.map(|_| self.template.join(PREPARED_LAYER_DIRECTORY)));
        directories
    }
}

/// A container image whose layers are on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Image {
    /// The normalized name by which the image was pulled.
    pub(crate) name: String,
    pub(crate) digest: String,
    pub(crate) env: BTreeMap<String, String>,
    /// The directories of the layers, from the bottom up.
    pub(crate) layers: Vec<PathBuf>,
    /// The first user ID of the range that owns the layers' files.
    pub(crate) owner: u32,
}

impl Image {
    /// Returns the name with the digest, which refers to exactly this image even after its tag has moved.
    pub(crate) fn pinned_name(&self) -> String {
        format!("{}@{}", self.name.split('@').next().unwrap_or_default(), self.digest)
    }
}

/// The result of creating a fresh root file system, as stored in `made.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RootCreationResult {
    /// The root file system is ready, and stays usable while its init process `first` is alive.
    Ready { boot_id: String, first: Id },
    /// Creating the root failed with this error message.
    Failed(String),
}

impl RootCreationResult {
    /// Reads the result of creating the root file system in this directory. Returns `None` if the creating process is
    /// still running or was killed.
    pub(crate) fn read(directory: &Path) -> Option<Self> {
        record::read(&directory.join(RESULT_FILE)).ok().flatten()
    }

    /// Returns the init process of the root file system, if that process is still alive.
    pub(crate) fn live_init_process(&self) -> Option<Id> {
        let Self::Ready { boot_id, first } = self else { return None };
        (process::boot_id().is_ok_and(|now| now == *boot_id) && process::is_alive(*first)).then_some(*first)
    }
}

/// Checks that the network and the files of the fresh root file system in this directory still work. It must be ready
/// and not yet in use.
pub(crate) fn check_network_and_files(directory: &Path, root_init: Id) -> io::Result<()> {
    let spec: RootSpec = record::read(&directory.join(SPEC_FILE))?.ok_or(io::ErrorKind::NotFound)?;
    // Once the maker has exited, pasta is alone in its cgroup.
    let pasta = Cgroup::at(fs::read_link(directory.join(JOB_CGROUP_SYMLINK))?.with_file_name(ROOT_DIRECTORY));
    if spec.network.needs_pasta() && !pasta.populated()? {
        return Err(io::Error::other("pasta, which connects the fresh root to the network, has exited"));
    }
    // A volatile overlay writes nothing for this call. It fails for good after any write error on the disk beneath it.
    let top = fs::File::open(format!("/proc/{}/root", root_init.pid))?;
    top.sync_all().context("the disk of state_dir has had a write error")
}

/// Adds the attempted operation to an error's message.
trait ErrorContext<T> {
    fn context(self, what: impl Display) -> io::Result<T>;
}

impl<T, E: Into<io::Error>> ErrorContext<T> for Result<T, E> {
    fn context(self, what: impl Display) -> io::Result<T> {
        self.map_err(|error| trial::with_context(what, &error.into()))
    }
}
