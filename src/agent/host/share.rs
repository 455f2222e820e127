//! Prepares the host to restrict each worker to its assigned CPUs, memory and devices, and derives a job's limits from
//! that assignment.

use std::io;
use std::path::{Path, PathBuf};

use super::WorkerPaths;
use super::capability::Capabilities;
use crate::os::cpus::CpuLimit;
use crate::os::memory_limit::MemoryLimit;
use crate::os::{cgroup, memory_limit};
use crate::sandbox::root::Device;
use crate::sandbox::{Share, Shares};

/// The mechanisms with which this host restricts each worker to its assigned CPUs and memory.
#[derive(Debug, Default)]
pub(super) struct Enforcement {
    /// The directory of the workers' cgroup v1 groups, if those are used to limit memory.
    pub(super) memory_groups: Option<PathBuf>,
    /// Whether some worker has its own CPUs, but the host lacks the `cpuset` controller that would enforce them.
    pub(super) lacks_cpuset: bool,
}

impl Enforcement {
    /// Enables the cgroup controllers for the workers' CPU and memory limits in `groups`, the directory of the agent's
    /// cgroups. Fails if the settings ask to limit memory or hide devices, and the host cannot.
    pub(super) fn prepare(
        shares: &Shares,
        capabilities: &Capabilities,
        groups: Option<&Path>,
        instance: &str,
    ) -> io::Result<Self> {
        let unsupported = |message| io::Error::new(io::ErrorKind::Unsupported, message);
        let has_controller = |name| groups.is_some_and(|groups| cgroup::has_controller(groups, name));
        let mut enforcement = Self::default();

        if shares.any(|share| !share.devices.is_empty()) && !(capabilities.own_uid && capabilities.namespaces) {
            return Err(unsupported(
                "`devices` needs an agent that runs as root with containment = \"strongest\", because jobs without \
                 their own user and namespaces could open the devices of other workers",
            ));
        }

        if shares.any(|share| share.memory_bytes.is_some()) && !has_controller("memory") {
            let own = memory_limit::own_v1_memory_cgroup().filter(|_| capabilities.root);
            let message =
                "job_memory_bytes needs cgroups with the memory controller, which requires systemd 254 or later";
            enforcement.memory_groups =
                Some(own.ok_or_else(|| unsupported(message))?.join(format!("remuda-{instance}")));
        }

        if shares.any(|share| !share.cpus.is_empty()) {
            if let Some(groups) = groups {
                // With `cpu`, jobs that share a CPU get equal time, however many threads they run.
                ["+cpuset", "+cpu"].into_iter().for_each(|name| cgroup::enable_controller_below(groups, name));
            }
            enforcement.lacks_cpuset = !has_controller("cpuset");
        }
        Ok(enforcement)
    }
}

impl WorkerPaths {
    /// Returns the CPUs, memory and devices that are assigned to the worker.
    pub(crate) fn share(&self) -> &Share {
        self.host.job_defaults().shares.of(&self.worker)
    }

    /// Returns the memory limit of the worker's job, or `None` if there is none.
    pub(crate) fn memory_limit(&self) -> Option<MemoryLimit> {
        let v1 = self.host.enforcement.memory_groups.as_ref().map(|groups| groups.join(&*self.name));
        self.share().memory_bytes.map(|bytes| MemoryLimit { bytes, v1 })
    }

    /// Returns the CPUs of the worker's job, or `None` if it may use all.
    pub(crate) fn cpu_limit(&self) -> Option<CpuLimit> {
        let cpus = &self.share().cpus;
        (!cpus.is_empty()).then(|| CpuLimit { cpus: cpus.clone(), has_cpuset: !self.host.lacks_cpuset() })
    }

    /// Returns the device nodes that belong to other workers.
    pub(crate) fn hidden_devices(&self) -> Vec<PathBuf> {
        let defaults = self.host.job_defaults();
        defaults.shares.hidden_devices(&self.worker, &defaults.groups(&self.worker)).into_iter().collect()
    }

    /// Returns the device nodes for the worker's fresh root file system.
    pub(crate) fn visible_devices(&self) -> Vec<Device> {
        let mut devices = Device::list_accessible(Path::new("/dev"), &self.host.job_defaults().groups(&self.worker));
        // Look these up second, so that a device that has just appeared cannot slip through.
        let hidden = self.hidden_devices();
        devices.retain(|device| hidden.is_empty() || !hidden.contains(&device.host_path()));
        devices
    }
}
