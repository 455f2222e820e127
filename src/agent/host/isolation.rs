//! Decides whether this host can isolate jobs as its settings demand, and keeps the workers' private networks.
//!
//! # Invariants
//!
//! * Once a private network has worked on this host, no job gets the host's network in its place.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use remuda_wire::v1::JobIsolation;

use super::capability::{Capabilities, Switches};
use super::job_access::HOST_SHARED_DIRECTORIES;
use super::{Host, WorkerPaths, user_ids};
use crate::os::process::{self, Id};
use crate::os::{process_exit, syscalls};
use crate::sandbox::private_network::{NetworkSpec, PrivateNetwork};
use crate::sandbox::view::read_only::find_unprotected_path;

/// The user `nobody`, who stands in for the agent's own range of user IDs where it has none.
pub(crate) const NOBODY: u32 = 65_534;
/// The number of networks that are started before a job needs them. Each takes about 20 MB.
const MAX_PREPARED_NETWORKS: usize = 32;
/// How long a stopping agent waits for its unused networks to end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A setting that exists only in the machine's first network namespace, and therefore in no container's own.
const SETTING_OF_FIRST_NETWORK: &str = "/proc/sys/net/core/netdev_max_backlog";

/// Something that a host lacks for isolating jobs.
#[derive(Debug)]
pub struct Shortfall {
    /// A description of the missing isolation and its fix.
    pub problem: String,
    /// The line for the agent's settings that accepts the weaker isolation.
    pub setting: &'static str,
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. To accept this, set the agent's {}", self.problem, self.setting)
    }
}

impl Shortfall {
    /// Finds the first thing that the host lacks, unless the settings accept it. `start_network` tries a private network
    /// from which the given ports can be reached. `state` is the agent's directory.
    pub(crate) fn find(
        switches: &Switches,
        host: &Capabilities,
        state: &Path,
        start_network: impl FnOnce(&[u16]) -> io::Result<()>,
    ) -> Option<Self> {
        let shortfall = |problem: &str, setting| Some(Self { problem: problem.to_owned(), setting });
        let settings = switches.job_defaults();
        if settings.is_lease_only || !(switches.allows("own-uid") || switches.allows("namespaces")) {
            return None;
        }
        if !host.own_uid && !host.namespaces {
            let problem = "jobs get neither their own user nor a private /tmp: run the agent as root, or let it create \
                           user namespaces, as the package's AppArmor profile does on Ubuntu";
            return shortfall(problem, r#"containment = "off""#);
        }
        if host.namespaces && switches.protects_host() && !syscalls::has_mount_setattr() {
            return shortfall("jobs can write to the host: upgrade it to Linux 5.12", r#"shared_paths = ["/"]"#);
        }
        if !host.namespaces && switches.protects_host() {
            // The search reads a container's whole image, so it runs only once.
            static UNPROTECTED: OnceLock<Option<PathBuf>> = OnceLock::new();
            let shared = settings.shared_paths.iter().map(PathBuf::as_path);
            let allowed = shared.chain(HOST_SHARED_DIRECTORIES.map(Path::new)).chain([state]);
            if let Some(path) = UNPROTECTED.get_or_init(|| find_unprotected_path(allowed).unwrap_or(Some("/".into()))) {
                let cure = "use Linux 5.19 with Landlock, or remove the permission and restart the agent";
                return shortfall(&format!("jobs can write to {}: {cure}", path.display()), r#"shared_paths = ["/"]"#);
            }
        }

        let host_ports = settings.host_ports.as_deref().filter(|_| switches.allows("namespaces"))?;
        let cause = if host.namespaces {
            start_network(host_ports).err()?.to_string()
        } else {
            "the agent cannot create namespaces, so run each worker in a container of its own".to_owned()
        };
        if settings.has_one_worker && !Path::new(SETTING_OF_FIRST_NETWORK).exists() {
            return None;
        }
        shortfall(&format!("jobs get no private network: {cause}"), r#"network = "host""#)
    }
}

/// The private networks of a host's workers.
#[derive(Debug, Default)]
pub(super) struct Networks {
    by_worker: Mutex<HashMap<Arc<str>, PrivateNetwork>>,
    has_worked: AtomicBool,
}

impl Host {
    /// Ends the networks that no job uses and waits for them, so that a stopping agent leaves no process behind.
    pub(crate) fn close_networks(self: &Arc<Self>) {
        let is_free = |worker: &str| self.roots(worker).and_then(|it| it.epochs()).is_ok_and(|it| it.is_empty());
        let networks = std::mem::take(&mut *self.networks.by_worker.lock()).into_iter();
        let keepers: Vec<_> = networks.filter(|(worker, _)| is_free(worker)).map(|(_, it)| it.keeper).collect();
        let _ = process_exit::wait_for_exits(&keepers, CLOSE_TIMEOUT);
    }
}

impl WorkerPaths {
    /// Prepares the worker's network, and explains why its next job could not be isolated as `wanted`. Returns `None`
    /// if it can be. This may block.
    pub(crate) fn isolation_problem(&self, wanted: &JobIsolation) -> Option<String> {
        let is_lease_only = self.host.job_defaults().is_lease_only;
        if wanted.has_fresh_roots && !is_lease_only {
            return None;
        }

        let can_guard = !is_lease_only && self.host.capabilities().namespaces && syscalls::has_mount_setattr();
        if !wanted.guarded.is_empty() && !can_guard {
            let problem = "this agent cannot make guarded paths read-only, because its jobs need not have namespaces. \
                Replace cleaning.baseline.guarded with a probe such as \
                exec.command = [\"sha256sum\", \"--check\", \"--quiet\", \"/etc/remuda/guarded.sha256\"]";
            return Some(problem.to_owned());
        }
        if let Some(path) = wanted.guarded.iter().find(|path| !Path::new(path).exists()) {
            return Some(format!("create this path, or correct cleaning.baseline.guarded: {path}"));
        }
        if let Some(path) = self.host.job_defaults().missing_shared_path() {
            return Some(format!("create this path, or correct the agent's shared_paths: {}", path.display()));
        }

        let is_enough = || self.host.networks.by_worker.lock().len() >= MAX_PREPARED_NETWORKS;
        let prepare = |ports: &[u16]| if is_enough() { Ok(()) } else { self.current_network(ports).map(drop) };
        Shortfall::find(&self.host.switches, self.host.capabilities(), self.host.state(), prepare)
            .map(|it| it.to_string())
    }

    /// Returns the keeper of the private network for the worker's job, or `None` if it uses the host's. This may block.
    pub(crate) fn network_for_job(&self) -> io::Result<Option<Id>> {
        let host_ports = self.host.job_defaults().host_ports.as_deref().filter(|_| self.host.capabilities().namespaces);
        match host_ports.map(|ports| self.current_network(ports)).transpose() {
            // The worker is either alone in its container, or leaves service after this lease.
            Err(_) if !self.host.networks.has_worked.load(Ordering::Relaxed) => Ok(None),
            network => network,
        }
    }

    /// Returns the keeper of the worker's network. Starts one if there is none, or if the host's network has changed.
    fn current_network(&self, host_ports: &[u16]) -> io::Result<Id> {
        let Networks { by_worker, has_worked } = &self.host.networks;
        let spec = NetworkSpec::new(self.host.users().map_or(NOBODY, user_ids::UserIds::unassigned_uid), host_ports);
        let is_usable = |network: &&PrivateNetwork| network.spec == spec && process::is_alive(network.keeper);
        if let Some(network) = by_worker.lock().get(&self.worker).filter(is_usable) {
            return Ok(network.keeper);
        }

        let started = spec.start(&self.host.launcher)?;
        has_worked.store(true, Ordering::Relaxed);
        // A job may already have been given a network that another thread started meanwhile.
        let mut by_worker = by_worker.lock();
        if by_worker.get(&self.worker).filter(is_usable).is_none() {
            by_worker.insert(Arc::clone(&self.worker), started);
        }
        Ok(by_worker[&self.worker].keeper)
    }
}
