//! The settings that the operator gives a host's jobs apart from containment: environment variables, tools, groups,
//! process limits and each worker's CPUs, memory and devices.
//!
//! # Invariants
//!
//! * Every group named in the settings exists when the agent starts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::thread::available_parallelism;
use std::time::Duration;
use std::{fs, io};

use remuda_wire::variables::{annotation_variable, label_variable};

use super::Shares;
use crate::config::{AgentConfig, NetworkMode, WorkerConfig};

mod limits {
    /// The default limit on processes and threads for one worker's user, which stops fork bombs. It is twice Podman's
    /// limit per container, so that a heavily threaded parallel build fits.
    pub(super) const DEFAULT_PROCESS_LIMIT: u64 = 4096;
    /// The default process limit per core on large hosts. It allows one process per core, each with one or two threads
    /// per core.
    pub(super) const PROCESSES_PER_CORE: u64 = 256;
}

/// The environment, groups and limits that the agent's settings give to jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct JobDefaults {
    processes: Option<u64>,
    /// The CPUs, memory and devices of each worker.
    pub(crate) shares: Shares,
    /// How long a job's commands and output are kept after it ends.
    pub(crate) output_kept: Duration,
    pub(crate) images: ImageSettings,
    env: BTreeMap<String, String>,
    tools: Vec<PathBuf>,
    pub(crate) shared_paths: Vec<PathBuf>,
    /// The host's loopback ports that jobs may reach from their private network, or `None` if they need no such network.
    pub(crate) host_ports: Option<Vec<u16>>,
    pub(crate) is_lease_only: bool,
    pub(crate) has_one_worker: bool,
    groups: Vec<u32>,
    /// The additional environment variables and groups of individual workers, by worker name.
    workers: BTreeMap<String, (BTreeMap<String, String>, Vec<u32>)>,
    /// Each worker's labels and annotations, by worker name.
    about: BTreeMap<String, WorkerMetadata>,
    /// Whether the workers stand for something other than this host, so that its measurements say nothing about them.
    pub(crate) workers_are_elsewhere: bool,
}

/// The labels and annotations with which a worker is registered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WorkerMetadata {
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
}

/// The agent's settings for container images.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ImageSettings {
    pub(crate) max_bytes: Option<u64>,
    pub(crate) auth_file: Option<PathBuf>,
    pub(crate) docker_hub_mirror: Option<String>,
    pub(crate) mirror_auth_file: Option<PathBuf>,
}

impl JobDefaults {
    /// Builds the defaults from the agent's settings. Fails if they name a group that the host does not have, or a
    /// path that jobs cannot be given.
    pub(crate) fn from_config(config: &AgentConfig) -> io::Result<Self> {
        let table = fs::read_to_string("/etc/group").unwrap_or_default();
        let groups = |names: &[String]| names.iter().map(|name| group_id(name, &table)).collect::<io::Result<Vec<_>>>();
        let workers = config.workers.iter().map(|worker| {
            let own = (worker.env.clone(), groups(&worker.groups)?);
            Ok((worker.name.clone(), own))
        });

        let shares = Shares::from_config(config)?;
        let about = config.workers.iter().map(|worker| {
            let WorkerConfig { name, labels, annotations, .. } = shares.annotate(worker);
            (name, WorkerMetadata { labels, annotations })
        });

        let tools = config.tools.iter().map(|tool| check_mounted_path("tools", tool, "/.", &config.state_dir));
        // A missing path keeps the workers out of service until it appears, as a daemon's socket does after a boot.
        let shared_paths = config.shared_paths.iter().map(|path| match path == "/" || !Path::new(path).exists() {
            true => Ok(path.into()),
            false => check_mounted_path("shared_paths", path, "", &config.state_dir),
        });

        Ok(Self {
            processes: config.job_processes,
            output_kept: Duration::from_secs(config.keep_output_seconds),
            images: ImageSettings {
                max_bytes: config.image_bytes,
                auth_file: config.registry_auth_file.clone(),
                docker_hub_mirror: config.docker_hub_mirror.clone(),
                mirror_auth_file: config.docker_hub_mirror_auth_file.clone(),
            },
            env: config.env.clone(),
            tools: tools.collect::<io::Result<_>>()?,
            shared_paths: shared_paths.collect::<io::Result<_>>()?,
            host_ports: (config.network == NetworkMode::Own).then(|| config.host_ports.clone()),
            is_lease_only: !config.commands,
            has_one_worker: config.workers.iter().map(WorkerConfig::worker_count).sum::<usize>() == 1,
            groups: groups(&config.groups)?,
            workers: workers.collect::<io::Result<_>>()?,
            about: about.collect(),
            workers_are_elsewhere: !config.measure_host.unwrap_or(config.commands),
            shares,
        })
    }

    /// Returns the environment variables that hold a worker's labels and annotations.
    pub(crate) fn metadata_variables(&self, worker: &str) -> BTreeMap<String, String> {
        metadata_variables(&self.metadata(worker))
    }

    /// Returns a worker's labels and annotations.
    pub(crate) fn metadata(&self, worker: &str) -> WorkerMetadata {
        self.about.get(worker_short_name(worker)).cloned().unwrap_or_default()
    }

    /// Returns the number of configured workers whose names come before this one's.
    pub(crate) fn worker_position(&self, worker: &str) -> u32 {
        self.workers.keys().map(|name| u32::from(name.as_str() < worker_short_name(worker))).sum()
    }

    /// Returns the configured environment variables for the jobs of a worker (`pools/{pool}/workers/{worker}`).
    pub(crate) fn env(&self, worker: &str) -> BTreeMap<String, String> {
        let own = self.workers.get(worker_short_name(worker)).map(|(env, _)| env.clone()).unwrap_or_default();
        let mut all = self.env.clone();
        all.extend(own);
        all
    }

    /// Returns the configured environment variables for a worker's jobs in a container image. An image brings its own
    /// tools, so this omits `PATH` and the variables that point into the host's.
    pub(crate) fn env_in_image(&self, worker: &str) -> BTreeMap<String, String> {
        let mut env = self.env(worker);
        env.retain(|name, value| name != "PATH" && !self.tools.iter().any(|tool| Path::new(value).starts_with(tool)));
        env
    }

    /// Returns the directories that jobs see read-only. Those that have been removed since the agent started are left
    /// out, so that uninstalling one tool does not fail all jobs.
    pub(crate) fn tools(&self) -> Vec<PathBuf> {
        self.tools.iter().filter(|directory| directory.is_dir()).cloned().collect()
    }

    /// Returns the first of the shared paths that does not exist.
    pub(crate) fn missing_shared_path(&self) -> Option<&PathBuf> {
        self.shared_paths.iter().find(|path| !path.exists() && !self.is_lease_only)
    }

    /// Returns the sorted supplementary groups for a worker's jobs.
    pub(crate) fn groups(&self, worker: &str) -> Vec<u32> {
        let own = self.workers.get(worker_short_name(worker)).map(|(_, groups)| groups.as_slice()).unwrap_or_default();
        let mut all = [&self.groups, own].concat();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Returns the maximum number of processes and threads for a worker's user.
    pub(crate) fn process_limit(&self) -> u64 {
        // Cache the count, since computing it reads this process's cgroups and the result does not change.
        static CORES: OnceLock<u64> = OnceLock::new();
        let cores = || *CORES.get_or_init(|| available_parallelism().map_or(1, |cores| cores.get() as u64));
        self.processes.unwrap_or_else(|| process_limit_for(cores()))
    }
}

/// Checks that a path in this `setting` exists and reveals nothing in `state_dir`. The `suffix` `/.` requires a directory.
fn check_mounted_path(setting: &str, path: &str, suffix: &str, state_dir: &Path) -> io::Result<PathBuf> {
    let with_context = |error: io::Error| io::Error::new(error.kind(), format!("{setting}: {path}: {error}"));
    let real = fs::canonicalize(format!("{path}{suffix}")).map_err(with_context)?;
    let state_dir = fs::canonicalize(state_dir).or_else(|_| std::path::absolute(state_dir))?;
    if real.starts_with(&state_dir) || state_dir.starts_with(&real) {
        return Err(with_context(io::Error::other("it overlaps the agent's state_dir, which contains secrets")));
    }
    Ok(Path::new(path).components().collect())
}

fn process_limit_for(cores: u64) -> u64 {
    (cores * limits::PROCESSES_PER_CORE).max(limits::DEFAULT_PROCESS_LIMIT)
}

/// The default process limit on the smallest hosts.
pub(super) const MIN_PROCESS_LIMIT: u64 = limits::DEFAULT_PROCESS_LIMIT;

/// Converts a worker's labels and annotations to environment variables. For example, `gpu-type` becomes
/// `REMUDA_LABEL_GPU_TYPE`.
fn metadata_variables(worker: &WorkerMetadata) -> BTreeMap<String, String> {
    let labels = worker.labels.iter().map(|(key, value)| (label_variable(key), value.clone()));
    labels.chain(worker.annotations.iter().map(|(key, value)| (annotation_variable(key), value.clone()))).collect()
}

pub(super) fn worker_short_name(worker: &str) -> &str {
    worker.rsplit('/').next().unwrap_or(worker)
}

/// Resolves a group name to its ID. Numeric IDs are accepted too, because groups from a directory service are not in
/// /etc/group. `nix` could ask such a service, but is too large a dependency for one lookup.
fn group_id(name: &str, table: &str) -> io::Result<u32> {
    let mut lines = table.lines().map(|line| line.split(':'));
    let found = lines.find_map(|mut fields| (fields.next() == Some(name)).then(|| fields.nth(1)?.parse().ok()));
    found.flatten().or_else(|| name.parse().ok()).ok_or_else(|| {
        let message = format!(
            "groups: there is no group `{name}` in /etc/group; for a group from a directory service, use its numeric ID"
        );
        io::Error::new(io::ErrorKind::NotFound, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_have_names_or_numbers() {
        let table = "root:x:0:\nkvm:x:106:\nrender:x:107:joe\n";
        assert_eq!(group_id("render", table).unwrap(), 107);
        assert_eq!(group_id("5000", table).unwrap(), 5000);
        assert!(group_id("kvn", table).unwrap_err().to_string().contains("`kvn`"));
    }

    #[test]
    fn worker_settings_extend_and_override_host_settings() {
        let pairs = |pairs: &[(&str, &str)]| pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let own = (pairs(&[("PROXY", "near"), ("GPU", "1")]), vec![7, 3]);
        let job_defaults = JobDefaults {
            env: pairs(&[("PROXY", "far"), ("LANG", "de")]),
            groups: vec![7],
            workers: BTreeMap::from([("w-1".to_owned(), own)]),
            ..JobDefaults::default()
        };
        let worker = "pools/ci/workers/w-1";
        assert_eq!(job_defaults.env(worker), pairs(&[("GPU", "1"), ("LANG", "de"), ("PROXY", "near")]));
        assert_eq!(job_defaults.groups(worker), [3, 7]);
        assert_eq!(job_defaults.groups("pools/ci/workers/w-2"), [7]);
    }

    #[test]
    fn labels_and_annotations_become_environment_variables() {
        let worker = WorkerMetadata {
            labels: BTreeMap::from([("gpu-type".to_owned(), "a100".to_owned())]),
            annotations: BTreeMap::from([("example.com/serial".to_owned(), "R58 M1".to_owned())]),
        };
        let variables = metadata_variables(&worker);
        assert_eq!(variables["REMUDA_LABEL_GPU_TYPE"], "a100");
        assert_eq!(variables["REMUDA_ANNOTATION_EXAMPLE_COM_SERIAL"], "R58 M1");
    }

    #[test]
    fn process_limit_grows_with_core_count() {
        assert_eq!([2, 16, 128].map(process_limit_for), [4096, 4096, 32_768]);
    }
}
