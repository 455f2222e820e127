//! Divides the host's CPUs, memory and devices among the workers, as the agent's settings specify.
//!
//! Shares are fixed while the agent runs. Devices are looked up again for every job, because their nodes and numbers
//! can change when a driver is reloaded.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use remuda_wire::share;

use super::job_defaults::worker_short_name;
use super::root::Device;
use crate::config::{AgentConfig, WorkerConfig};
use crate::os::cpus::{Cpu, CpuAllocator, format_cpu_list};

/// The CPUs, memory and devices of the host that are assigned to one worker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Share {
    /// The sorted CPUs of the worker's jobs, or nothing if they may use all.
    pub(crate) cpus: Vec<usize>,
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) devices: Vec<String>,
}

impl Share {
    /// Checks that all of the worker's devices exist.
    pub(crate) fn check_devices(&self) -> io::Result<()> {
        for path in &self.devices {
            if let Err(error) = device_number(path) {
                return Err(io::Error::other(format!("the worker's device {path} is missing: {error}")));
            }
        }
        Ok(())
    }
}

/// The CPUs, memory and devices that are assigned to each worker on the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Shares {
    /// The resources assigned to each worker, by worker name.
    workers: BTreeMap<String, Share>,
    /// The resources of internal workers, such as the one that builds root file system templates. Only the agent's
    /// memory limit for jobs applies to them.
    internal: Share,
}

impl Shares {
    /// Computes each worker's CPUs, memory and devices from the agent's settings and the CPUs on which the agent may
    /// run.
    pub(super) fn from_config(config: &AgentConfig) -> io::Result<Self> {
        let cpu_count = |worker: &WorkerConfig| worker.job_cpus.or(config.job_cpus).unwrap_or(0) as usize;
        let wanted: usize = config.workers.iter().map(cpu_count).sum();
        let allowed = if wanted > 0 { Cpu::list_allowed()? } else { Vec::new() };
        if wanted > allowed.len() {
            let available = allowed.len();
            tracing::warn!(
                wanted,
                available,
                "job_cpus adds up to more CPUs than the agent has, so workers share some"
            );
        }
        let mut allocator = CpuAllocator::new(allowed);
        let workers = config.workers.iter().map(|worker| {
            let share = Share {
                cpus: allocator.allocate(cpu_count(worker)),
                memory_bytes: worker.job_memory_bytes.or(config.job_memory_bytes),
                devices: worker.devices.clone(),
            };
            (worker.name.clone(), share)
        });
        let internal = Share { memory_bytes: config.job_memory_bytes, ..Share::default() };
        Ok(Self { workers: workers.collect(), internal })
    }

    /// Returns the CPUs, memory and devices of a worker, given by its short or full name.
    pub(crate) fn of(&self, worker: &str) -> &Share {
        self.workers.get(worker_short_name(worker)).unwrap_or(&self.internal)
    }

    /// Returns `true` if the resources assigned to any worker match the predicate.
    pub(crate) fn any(&self, predicate: impl Fn(&Share) -> bool) -> bool {
        self.workers.values().chain([&self.internal]).any(predicate)
    }

    /// Returns the worker's settings with additional annotations that describe the host resources assigned to it.
    pub(crate) fn annotate(&self, worker: &WorkerConfig) -> WorkerConfig {
        let Share { cpus, memory_bytes, devices } = self.of(&worker.name);
        let annotations = [
            (share::CPUS, format_cpu_list(cpus)),
            (share::MEMORY_BYTES, memory_bytes.map(|bytes| bytes.to_string()).unwrap_or_default()),
            (share::DEVICES, devices.join(",")),
        ];
        let mut worker = worker.clone();
        for (key, value) in annotations {
            // The cluster would refuse the whole session for annotations that exceed its limits.
            let fits = value.len() <= remuda_wire::convert::limits::ANNOTATION_BYTES_MAX
                && worker.annotations.len() < remuda_wire::convert::limits::LABELS_MAX;
            if fits && !value.is_empty() {
                worker.annotations.insert(key.to_owned(), value);
            }
        }
        worker
    }

    /// Returns the real paths of the device nodes that a worker's jobs, which have these `groups`, must not open.
    ///
    /// These are the devices that only other workers name, and every other node in /dev for the same devices.
    pub(crate) fn hidden_devices(&self, worker: &str, groups: &[u32]) -> BTreeSet<PathBuf> {
        let own: Vec<_> = self.of(worker).devices.iter().filter_map(|path| device_number(path).ok()).collect();
        let mut numbers = BTreeSet::new();
        let mut hidden = BTreeSet::new();
        for path in self.workers.values().flat_map(|share| &share.devices) {
            if let Some(number) = device_number(path).ok().filter(|number| !own.contains(number)) {
                numbers.insert(number);
                hidden.extend(fs::canonicalize(path));
            }
        }
        if !numbers.is_empty() {
            let nodes = Device::list_accessible(Path::new("/dev"), groups).into_iter().map(|node| node.host_path());
            hidden.extend(nodes.filter(|node| device_number(node).is_ok_and(|number| numbers.contains(&number))));
        }
        hidden
    }
}

/// Returns whether the node at `path` is a block device, and its device number. Follows symlinks.
fn device_number(path: impl AsRef<Path>) -> io::Result<(bool, u64)> {
    let node = fs::metadata(path)?;
    let kind = node.file_type();
    if !kind.is_block_device() && !kind.is_char_device() {
        return Err(io::Error::other("the file is not a device node"));
    }
    Ok((kind.is_block_device(), node.rdev()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(name: &str, devices: &[&str]) -> WorkerConfig {
        let devices = devices.iter().map(|path| (*path).to_owned()).collect();
        WorkerConfig { name: name.to_owned(), devices, ..WorkerConfig::default() }
    }

    fn shares(workers: &[WorkerConfig]) -> Shares {
        let config = AgentConfig { workers: workers.to_vec(), job_memory_bytes: Some(100), ..AgentConfig::default() };
        Shares::from_config(&config).unwrap()
    }

    #[test]
    fn worker_overrides_the_agents_limit_and_publishes_its_share() {
        let large = WorkerConfig { job_memory_bytes: Some(200), ..worker("large", &["/dev/a", "/dev/b"]) };
        let shares = shares(&[worker("small", &[]), large.clone()]);
        let limits = ["pools/ci/workers/small", "large", "_root"].map(|name| shares.of(name).memory_bytes);
        assert_eq!(limits, [Some(100), Some(200), Some(100)]);
        let published: Vec<_> = shares.annotate(&large).annotations.into_iter().map(|(k, v)| k + "=" + &v).collect();
        assert_eq!(published, ["share/devices=/dev/a,/dev/b", "share/memory-bytes=200"]);
        let full = WorkerConfig { annotations: (0..64).map(|key| (key.to_string(), String::new())).collect(), ..large };
        assert_eq!(shares.annotate(&full), full);
    }

    #[test]
    fn device_is_hidden_from_all_workers_that_do_not_name_it() {
        let links = tempfile::tempdir().unwrap();
        let link = links.path().join("by-id");
        std::os::unix::fs::symlink("/dev/full", &link).unwrap();
        let link = link.to_str().unwrap();
        let shares = shares(&[worker("a", &["/dev/full"]), worker("b", &[link]), worker("c", &["/dev/absent"])]);
        let hides = |name| shares.hidden_devices(name, &[]).contains(Path::new("/dev/full"));
        assert_eq!(["a", "b", "c", "_root"].map(hides), [false, false, true, true]);
        assert_eq!(["a", "b", "c"].map(|name| shares.of(name).check_devices().is_ok()), [true, true, false]);
    }
}
