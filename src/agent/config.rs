//! The agent's configuration, read from a TOML file, then `REMUDA_AGENT__KEY` environment variables, then flags.
//!
//! [`SCHEMA`] defines every key with its format, default and description. `remuda_daemon::settings` validates the
//! sources against it and reports all errors at once. Rules that involve several keys are checked in this module.
//!
//! # Invariants
//!
//! * A port on a non-loopback address accepts only TLS, unless `insecure` is set.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use remuda_daemon::address::with_bracket_hint;
use remuda_daemon::settings::{Form, Unset};
use remuda_wire::selector::{is_key, is_value};
pub use remuda_wire::variables::is_reserved_variable;
use serde::{Deserialize, Serialize};

mod network;
#[cfg(test)]
mod tests;

pub use remuda_daemon::settings::{ConfigError, Sources};

/// Limits on configuration values.
pub mod limits {
    /// The maximum number of workers per agent, because all of them are registered with the cluster in one session.
    pub const WORKERS_MAX: usize = 1_000;
    /// The maximum number of labels, and of annotations, that the cluster accepts for a worker.
    pub const LABELS_MAX: usize = 64;
    /// The maximum number of concurrent cleaning runs. More would only compete for the disk.
    pub const PARALLEL_CLEANS_MAX: u64 = 256;
    /// The maximum number of endpoints. A cluster has at most nine replicas.
    pub const ENDPOINTS_MAX: usize = 9;
    /// The maximum length of a worker or pool ID, in bytes.
    pub const ID_MAX: usize = 63;
    /// The minimum of `job_output_bytes`. A smaller value would hold too little of a failing build's output.
    pub const JOB_OUTPUT_MIN: u64 = 64 << 10;
    /// The maximum of `job_output_bytes`. A larger value is almost certainly a typo.
    pub const JOB_OUTPUT_MAX: u64 = 1 << 40;
    /// The minimum of `uids_from`. Lower user IDs may belong to the host's own users.
    pub const UIDS_FROM_MIN: u64 = 65_536;
    /// The minimum of `job_processes`. With fewer processes and threads, a build could not start.
    pub const JOB_PROCESSES_MIN: u64 = 64;
    /// The maximum of `job_processes`, which is the number of process IDs that Linux supports.
    pub const JOB_PROCESSES_MAX: u64 = 1 << 22;
    /// The minimum of `job_memory_bytes`. A smaller value was probably meant in another unit.
    pub const JOB_MEMORY_MIN: u64 = 16 << 20;
    /// The maximum of `job_memory_bytes`, which exceeds the memory of any real host.
    pub const JOB_MEMORY_MAX: u64 = 1 << 50;
    /// The minimum of `image_bytes`. A smaller value was probably meant in another unit.
    pub const IMAGE_BYTES_MIN: u64 = 1 << 20;
    /// The maximum of `image_bytes`, which exceeds the disk of any real host.
    pub const IMAGE_BYTES_MAX: u64 = 1 << 50;
    /// The maximum of `job_cpus`, which is the size of the C library's CPU sets.
    pub const JOB_CPUS_MAX: u64 = 1_024;
    /// The maximum number of paths in a `devices` setting. Hiding a device takes one mount in each job of the other
    /// workers.
    pub const DEVICES_MAX: usize = 256;
    /// The maximum number of supplementary groups in a `groups` setting.
    pub const GROUPS_MAX: usize = 64;
    /// The maximum number of paths in `tools` or `shared_paths`. Each one adds a mount to every job.
    pub const TOOLS_MAX: usize = 256;
    /// The maximum of `finish_seconds`, which equals the default maximum duration of a lease.
    pub const FINISH_MAX: u64 = 24 * 3_600;
    /// The maximum of `keep_output_seconds`, which equals the time for which the cluster remembers a job.
    pub const KEEP_OUTPUT_MAX: u64 = 24 * 3_600;
    /// The maximum of `uids_from`. All 65,536 IDs must stay below 2^31, because some tools treat user IDs as signed.
    pub const UIDS_FROM_MAX: u64 = (1 << 31) - (1 << 16);
}

const ENDPOINTS_VALUE_FORMAT: Form = Form::List {
    // `docker run --env-file` keeps quotes in a variable's value, so treat them as separators.
    between: &[',', '"', '\''],
    check: |list| match list.iter().find(|text| !is_endpoint(&endpoint_to_url(text))) {
        Some(invalid) => Err(with_bracket_hint(
            format!("must hold endpoints of the form [http[s]://]host:port, not {invalid:?}"),
            invalid,
        )),
        None if list.is_empty() || list.len() > limits::ENDPOINTS_MAX => {
            Err(format!("must list 1 to {} endpoints", limits::ENDPOINTS_MAX))
        }
        None => Ok(()),
    },
};
const URL_VALUE_FORMAT: Form = Form::Text(|text| {
    let form = "must be of the form [http[s]://]host:port";
    is_endpoint(&endpoint_to_url(text))
        .then_some(())
        .ok_or_else(|| with_bracket_hint(format!("{form}, not {text:?}"), text))
});
const ID_VALUE_FORMAT: Form = Form::Text(|text| {
    let form = "lower-case letters, digits and dashes, beginning with a letter and not ending with a dash";
    is_valid_resource_id(text)
        .then_some(())
        .ok_or_else(|| format!("must be 1 to {} {form}, not {text:?}", limits::ID_MAX))
});
const PARALLEL_CLEANS_RANGE: Form = Form::Number { min: 1, max: limits::PARALLEL_CLEANS_MAX };
const JOB_OUTPUT_BYTES_RANGE: Form = Form::Number { min: limits::JOB_OUTPUT_MIN, max: limits::JOB_OUTPUT_MAX };
const KEEP_OUTPUT_SECONDS_RANGE: Form = Form::Number { min: 0, max: limits::KEEP_OUTPUT_MAX };
const CGROUP_MODE_CHOICES: Form = Form::Word(&["auto", "off"]);
const CONTAINMENT_CHOICES: Form = Form::Word(&["strongest", "own-uid", "namespaces", "off"]);
const NETWORK_CHOICES: Form = Form::Word(&["own", "host"]);
const ON_STOP_CHOICES: Form = Form::Word(&["leave", "finish"]);
const FINISH_SECONDS_RANGE: Form = Form::Number { min: 1, max: limits::FINISH_MAX };
const PROCESS_LIMIT_RANGE: Form = Form::Number { min: limits::JOB_PROCESSES_MIN, max: limits::JOB_PROCESSES_MAX };
const MEMORY_LIMIT_RANGE: Form = Form::Number { min: limits::JOB_MEMORY_MIN, max: limits::JOB_MEMORY_MAX };
const CPU_COUNT_RANGE: Form = Form::Number { min: 1, max: limits::JOB_CPUS_MAX };
const DEVICES_VALUE_FORMAT: Form = Form::List {
    between: &[','],
    check: |list| match list.iter().find(|path| !is_device_path(path)) {
        Some(invalid) => Err(format!("must hold paths below /dev without `..`, commas or wildcards, not {invalid:?}")),
        None if list.len() > limits::DEVICES_MAX => Err(format!("must list at most {} devices", limits::DEVICES_MAX)),
        None => Ok(()),
    },
};
const GROUP_NAMES_VALUE_FORMAT: Form = Form::List {
    between: &[',', ' '],
    check: |list| match list.iter().find(|name| name.is_empty() || !name.chars().all(is_group_name_char)) {
        Some(invalid) => Err(format!("must hold names or numbers of groups, not {invalid:?}")),
        None if list.len() > limits::GROUPS_MAX => Err(format!("must list at most {} groups", limits::GROUPS_MAX)),
        None => Ok(()),
    },
};
const MOUNTED_PATHS_VALUE_FORMAT: Form = Form::List {
    between: &[',', ':'],
    check: |list| match list.iter().find(|path| !path.starts_with('/') || path.split('/').any(|part| part == "..")) {
        Some(invalid) => Err(format!("must hold absolute paths without `..`, not {invalid:?}")),
        None if list.len() > limits::TOOLS_MAX => Err(format!("must list at most {} paths", limits::TOOLS_MAX)),
        None => Ok(()),
    },
};
const IMAGE_BYTES_RANGE: Form = Form::Number { min: limits::IMAGE_BYTES_MIN, max: limits::IMAGE_BYTES_MAX };
const REGISTRY_VALUE_FORMAT: Form = Form::Text(|text| {
    remuda_wire::image::is_registry_with_path(text)
        .then_some(())
        .ok_or_else(|| format!("must be of the form host[:port][/path], without https://, not {text:?}"))
});
/// The maximum length of a resource's name that the cluster accepts.
const RESOURCE_BYTES_MAX: usize = 256;
const RESOURCE_VALUE_FORMAT: Form = Form::Text(|text| {
    let is_valid = text.len() <= RESOURCE_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid
        .then_some(())
        .ok_or_else(|| format!("must be at most {RESOURCE_BYTES_MAX} ASCII characters without spaces, not {text:?}"))
});
const WORKER_COUNT_RANGE: Form = Form::Number { min: 1, max: limits::WORKERS_MAX as u64 };
const FIRST_UID_RANGE: Form = Form::Number { min: limits::UIDS_FROM_MIN, max: limits::UIDS_FROM_MAX };

remuda_daemon::settings! {
    /// The schema of all agent settings.
    pub const SCHEMA = "REMUDA_AGENT__";

    /// The settings of an agent.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub struct AgentConfig in "" {
        /// Client endpoints of the replicas, each as `[http[s]://]host:port`.
        #[serde(default)]
        endpoints: Vec<String> = ENDPOINTS_VALUE_FORMAT, Unset::Refused;
        /// PEM file with the certificates of the CAs that sign the replicas' certificates. If set, the agent connects
        /// with TLS and reloads the file when it changes. If unset, it connects in plain text.
        #[serde(skip_serializing_if = "Option::is_none")]
        ca: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// HTTP proxy through which the agent reaches the replicas, as `http://[user:password@]host:port`. Jobs and
        /// image pulls do not use it.
        #[serde(skip_serializing_if = "Option::is_none")]
        proxy: Option<String> = network::PROXY_VALUE_FORMAT, Unset::Allowed;
        /// File containing the access token of an account with the `join` role. The agent uses it to join a cluster
        /// that requires accounts, and reads it whenever the cluster does not recognize the agent.
        #[serde(skip_serializing_if = "Option::is_none")]
        join_file: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// Directory for the agent's state and its workers' files. It must not be shared with another agent.
        #[serde(default)]
        state_dir: PathBuf = Form::Path, Unset::Refused;
        /// Whether lease holders can run commands and copy files on this host. Set it to false if you start the jobs
        /// yourself, or if the workers stand for databases or devices. Hooks and probes still run.
        commands: bool = Form::Flag, Unset::Default("true");
        /// Whether the workers are this host, so that their pools' thresholds for disk, memory and CPU apply. By
        /// default they do if `commands` is true, or if the pool has `cleaning.folders`.
        #[serde(skip_serializing_if = "Option::is_none")]
        measure_host: Option<bool> = Form::Flag, Unset::Allowed;
        /// The `ip:port` of the gRPC service through which clients start jobs on this agent and read their output.
        /// Port 0 picks a free port. With `none`, the agent opens no port and is reached only by callbacks.
        #[serde(deserialize_with = "network::deserialize_listen", serialize_with = "network::serialize_listen")]
        listen: SocketAddr = network::LISTEN_VALUE_FORMAT, Unset::Default("127.0.0.1:0");
        /// Whether the agent connects to a replica that needs to reach it, so that jobs work behind NAT or a firewall.
        /// Defaults to true with `listen = "none"`, and otherwise to false.
        #[serde(skip_serializing_if = "Option::is_none")]
        callbacks: Option<bool> = Form::Flag, Unset::Allowed;
        /// The `[http[s]://]host:port` at which clients can reach `listen`. `https` enables TLS even on a loopback
        /// address. Defaults to the address in `listen` or, if that is a wildcard such as 0.0.0.0, to the address from
        /// which this host reaches the replicas.
        #[serde(skip_serializing_if = "Option::is_none")]
        advertise: Option<String> = URL_VALUE_FORMAT, Unset::Allowed;
        /// Address on which to serve /metrics, /livez and /readyz. If unset, they are not served.
        #[serde(skip_serializing_if = "Option::is_none")]
        admin: Option<SocketAddr> = Form::Address, Unset::Allowed;
        /// Accept plain text on `listen` and `admin` at any address. By default, non-loopback addresses require TLS and
        /// use a certificate that the agent generates.
        insecure: bool = Form::Flag, Unset::Default("false");
        /// Maximum number of workers that are cleaned at the same time after their jobs. Additional workers wait their
        /// turn. One of these slots is reserved for each pool, so set this above the number of pools. A cleaning run
        /// fails if it waits for longer than its pool's `cleaning.queue_max`. One check of an idle worker can run in
        /// addition.
        max_parallel_cleans: u32 = PARALLEL_CLEANS_RANGE, Unset::Default("4");
        /// Maximum number of bytes kept of each output stream of a job. At the limit, the job waits for its reader to
        /// catch up. If there is no reader for 10 seconds, the oldest output is dropped. A detached job drops it at once.
        /// The job waits for a client that has lost its connection until the lease ends.
        job_output_bytes: u64 = JOB_OUTPUT_BYTES_RANGE, Unset::Default("67108864");
        /// How long to keep the commands and output of ended jobs for `remuda logs`; 0 keeps nothing. Their total size,
        /// including the results of detached jobs, is limited to 16 times `job_output_bytes`. At most 10,000 jobs are
        /// kept, and fewer if disk space is low. Nothing is kept if jobs have neither a dedicated user nor namespaces.
        keep_output_seconds: u64 = KEEP_OUTPUT_SECONDS_RANGE, Unset::Default("86400");
        /// Whether to use cgroups. `auto` runs each job in its own cgroup if the host allows it, and `off` disables
        /// cgroups.
        cgroup: CgroupMode = CGROUP_MODE_CHOICES, Unset::Default("auto");
        /// How jobs are isolated from the host. `own-uid` gives each worker a dedicated user, `namespaces` gives each
        /// job a private view of processes and files, `strongest` uses both if the host allows it, and `off` uses
        /// neither. Only `strongest` makes the host read-only for jobs. If the host allows neither mechanism, the
        /// workers stay out of service unless this is `off`. Drain the workers before you change it.
        containment: ContainmentMode = CONTAINMENT_CHOICES, Unset::Default("strongest");
        /// Directories, files and sockets of the host that all jobs may write to, as far as their permissions allow.
        /// Cleaning does not empty them. With `/`, the host is not read-only for jobs.
        #[serde(default)]
        shared_paths: Vec<String> = MOUNTED_PATHS_VALUE_FORMAT, Unset::Allowed;
        /// The network of jobs without a fresh root. With `own`, each job has its own ports, and reaches everything
        /// that the host does except its loopback interface. The workers stay out of service if that is impossible.
        /// Jobs share the host's network with `host`, and if `containment` is `own-uid` or `off`.
        network: NetworkMode = NETWORK_CHOICES, Unset::Default("own");
        /// TCP ports on the host's loopback interface that jobs with their own network can reach as `localhost`, such
        /// as that of a proxy. Jobs cannot listen on them.
        #[serde(default)]
        host_ports: Vec<u16> = Form::Ports, Unset::Allowed;
        /// First of the 65,536 user IDs that are assigned to jobs. If unset, the agent picks a range that the host does
        /// not use.
        #[serde(skip_serializing_if = "Option::is_none")]
        uids_from: Option<u32> = FIRST_UID_RANGE, Unset::Allowed;
        /// Supplementary groups, by name or number, for jobs that run as a dedicated user. For example, `kvm`, `render`
        /// and `dialout` give access to devices.
        #[serde(default)]
        groups: Vec<String> = GROUP_NAMES_VALUE_FORMAT, Unset::Allowed;
        /// Maximum total number of processes and threads for one worker's jobs, if they run as a dedicated user.
        /// Defaults to 256 per core, and at least 4096. The agent's own hard limit (`LimitNPROC=` in systemd) applies
        /// if it is lower.
        #[serde(skip_serializing_if = "Option::is_none")]
        job_processes: Option<u64> = PROCESS_LIMIT_RANGE, Unset::Allowed;
        /// Memory limit for one worker's job in bytes, including swap. If the job exceeds it, the kernel kills the
        /// job's largest process and other jobs are unaffected. If unset, a job can use all of the host's memory.
        #[serde(skip_serializing_if = "Option::is_none")]
        job_memory_bytes: Option<u64> = MEMORY_LIMIT_RANGE, Unset::Allowed;
        /// Number of CPUs for each worker. The agent divides its CPUs among the workers in order, and a job runs only
        /// on those of its worker. If unset, jobs run on all CPUs.
        #[serde(skip_serializing_if = "Option::is_none")]
        job_cpus: Option<u32> = CPU_COUNT_RANGE, Unset::Allowed;
        /// Environment variables for all jobs, such as HTTPS_PROXY = "http://proxy:3128". Variables set by the client
        /// that starts a job take precedence.
        #[serde(default)]
        env: BTreeMap<String, String> = Form::Table, Unset::Allowed;
        /// Directories that jobs see read-only at the same paths, even if they are inside a private directory or the
        /// job has a fresh root. Jobs keep the parts of the agent's PATH that are inside them. Jobs in a container
        /// image do not get them.
        #[serde(default)]
        tools: Vec<String> = MOUNTED_PATHS_VALUE_FORMAT, Unset::Allowed;
        /// Maximum unpacked size of a container image, in bytes. When all stored images together exceed it, those that
        /// are not in use are deleted, least recently used first. Defaults to a quarter of the disk of `state_dir`.
        #[serde(skip_serializing_if = "Option::is_none")]
        image_bytes: Option<u64> = IMAGE_BYTES_RANGE, Unset::Allowed;
        /// File with registry logins for the pools' `root.image`, in the format that `docker login` writes. It is never
        /// used for an image that a job chooses.
        #[serde(skip_serializing_if = "Option::is_none")]
        registry_auth_file: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// The `host[:port][/path]` of a registry from which to pull Docker Hub's images. It never receives a login
        /// for Docker Hub.
        #[serde(skip_serializing_if = "Option::is_none")]
        docker_hub_mirror: Option<String> = REGISTRY_VALUE_FORMAT, Unset::Allowed;
        /// File with the login for `docker_hub_mirror`, in the format that `docker login` writes. It is used for all
        /// of Docker Hub's images, including those that jobs choose.
        #[serde(skip_serializing_if = "Option::is_none")]
        docker_hub_mirror_auth_file: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// End all jobs and stop the agent when its standard input closes. This ties the agent to a parent process that
        /// holds it open.
        exit_with_parent: bool = Form::Flag, Unset::Default("false");
        /// End all jobs when the agent stops. By default, jobs keep running and the restarted agent takes them over.
        /// With `true`, the service's stop timeout must exceed the pool's `lease.stop_grace`.
        drain: bool = Form::Flag, Unset::Default("false");
        /// The action to take on the workers when the agent stops. With `leave`, they wait for the agent to restart.
        /// With `finish`, they accept no new jobs, finish their current jobs and are retired until the agent starts
        /// again.
        on_stop: OnStop = ON_STOP_CHOICES, Unset::Default("leave");
        /// How many seconds jobs have to finish when `on_stop = "finish"`. After that, their leases are ended. The
        /// agent then waits until the workers are cleaned. Under the packaged systemd unit, it extends the stop timeout
        /// by itself. Any other service manager must allow time for both.
        finish_seconds: u64 = FINISH_SECONDS_RANGE, Unset::Default("3600");
        /// Program that supervises jobs. Defaults to `remuda-supervisor` in the same directory as this executable, or
        /// to this executable if that is missing.
        #[serde(skip_serializing_if = "Option::is_none")]
        supervisor: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// The workers on this host. Each table declares one worker, or `count` identical ones. At least one is
        /// required.
        #[serde(default)]
        workers: Vec<WorkerConfig> = Form::Tables, Unset::Allowed;
    }

    /// The settings of one worker on this host, or of several identical ones.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    pub struct WorkerConfig in "workers." {
        /// ID of the worker's pool.
        pool: String = ID_VALUE_FORMAT, Unset::Refused;
        /// Name of the worker, unique among this agent's workers. If unset, the agent generates a name from the host
        /// name, its own ID and a number, so that many hosts can use the same settings.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        name: String = ID_VALUE_FORMAT, Unset::Allowed;
        /// Number of workers with these settings. If `name` is also set, they are called NAME-1, NAME-2 and so on. If
        /// unset, the table declares one worker.
        #[serde(skip_serializing_if = "Option::is_none")]
        count: Option<u32> = WORKER_COUNT_RANGE, Unset::Allowed;
        /// Labels by which clients can select this worker, such as gpu = "a100". The labels host, os and arch are set
        /// by default, as far as they fit into the limit of 64 labels.
        #[serde(default)]
        labels: BTreeMap<String, String> = Form::Table, Unset::Allowed;
        /// Descriptive information about this worker, such as a serial number. Annotations cannot be used to select
        /// workers. A worker can have 64, of up to 1,024 bytes each. The labels and annotations of all the agent's
        /// workers must fit into one message of 4 MiB.
        #[serde(default)]
        annotations: BTreeMap<String, String> = Form::Table, Unset::Allowed;
        /// Name of the database, device or other resource that a lease-only worker stands for, unique in the cluster.
        /// Remuda then protects the resource when the worker is renamed or moves to another agent.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        resource: String = RESOURCE_VALUE_FORMAT, Unset::Allowed;
        /// Additional supplementary groups for this worker's jobs.
        #[serde(default)]
        groups: Vec<String> = GROUP_NAMES_VALUE_FORMAT, Unset::Allowed;
        /// Environment variables for this worker's jobs. They take precedence over the agent's `env`.
        #[serde(default)]
        env: BTreeMap<String, String> = Form::Table, Unset::Allowed;
        /// Memory limit for this worker's jobs in bytes. Defaults to the agent's `job_memory_bytes`.
        #[serde(skip_serializing_if = "Option::is_none")]
        job_memory_bytes: Option<u64> = MEMORY_LIMIT_RANGE, Unset::Allowed;
        /// Number of CPUs for this worker. Defaults to the agent's `job_cpus`.
        #[serde(skip_serializing_if = "Option::is_none")]
        job_cpus: Option<u32> = CPU_COUNT_RANGE, Unset::Allowed;
        /// Paths of this worker's devices, such as /dev/nvidia0. The agent's other workers cannot open them, and this
        /// worker goes to Maintenance if one is missing. With `count`, each worker gets an equal part of the list.
        /// GPUs are experimental, because no real one has been tried.
        #[serde(default)]
        devices: Vec<String> = DEVICES_VALUE_FORMAT, Unset::Allowed;
    }
}

impl WorkerConfig {
    /// Returns the number of workers that this table declares.
    pub(crate) fn worker_count(&self) -> usize {
        self.count.map_or(1, |count| count as usize)
    }

    /// Returns the devices of this table's worker at `index`. The workers get equal parts of the list, in order.
    pub(crate) fn devices_of(&self, index: usize) -> Vec<String> {
        let each = self.devices.len() / self.worker_count();
        self.devices[index * each..][..each].to_vec()
    }

    /// Returns the names of this table's workers, or nothing if the agent has to generate them.
    pub(crate) fn fixed_names(&self) -> Vec<String> {
        match self.count {
            _ if self.name.is_empty() => Vec::new(),
            None => vec![self.name.clone()],
            Some(count) => (1..=count).map(|number| format!("{}-{number}", self.name)).collect(),
        }
    }
}

/// Whether jobs run in cgroups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CgroupMode {
    /// Use cgroups if the host has a usable cgroup v2 hierarchy.
    #[default]
    Auto,
    /// Never use cgroups, and track jobs by their process trees only.
    Off,
}

/// The network of jobs without a fresh root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkMode {
    /// Each job has a private network.
    Own,
    /// Jobs share the host's network.
    Host,
}

/// How jobs are isolated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ContainmentMode {
    /// Use both a dedicated user per worker and separate namespaces per job.
    #[default]
    Strongest,
    /// Use only a dedicated user. A job sees the host's /tmp and processes.
    OwnUid,
    /// Use only namespaces. A job runs as the agent's user, with its permissions.
    Namespaces,
    /// Give a job only its own session and process group.
    Off,
}

impl ContainmentMode {
    /// Returns the names of the host capabilities that this mode disables.
    pub fn without(self) -> &'static [&'static str] {
        match self {
            ContainmentMode::Strongest => &[],
            ContainmentMode::OwnUid => &["namespaces"],
            ContainmentMode::Namespaces => &["own-uid"],
            ContainmentMode::Off => &["namespaces", "own-uid"],
        }
    }
}

/// The action to take on the workers when the agent stops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnStop {
    /// The workers wait for the agent to restart.
    #[default]
    Leave,
    /// The workers finish their jobs and are retired until the agent starts again.
    Finish,
}

/// The default settings, with the required ones left empty. Useful for building a configuration in code.
impl Default for AgentConfig {
    fn default() -> Self {
        SCHEMA.defaults().build().expect("the defaults fill all fields that have no default of their own")
    }
}

impl AgentConfig {
    /// Loads and validates the settings.
    ///
    /// # Errors
    ///
    /// Returns all problems found, each with its key and the file and line, variable or flag that set it.
    pub fn load(sources: &Sources) -> Result<AgentConfig, ConfigError> {
        let settings = SCHEMA.read(sources)?;
        let mut config: AgentConfig = settings.build()?;
        config.endpoints = config.endpoints.iter().map(|endpoint| endpoint_to_url(endpoint)).collect();

        let mut violations = config.rule_violations();
        if sources.file.as_ref().is_some_and(|path| config.exposes_proxy_password(path)) {
            let problem = "has a password that jobs could read: run `chmod 600` on this file";
            violations.push(("proxy".to_owned(), problem.to_owned()));
        }
        settings.judge(violations)?;
        Ok(config)
    }

    /// Adds the default labels `host`, `os` and `arch` to each worker, unless they are already set or the label limit
    /// is reached.
    pub(crate) fn add_default_worker_labels(&mut self, host: &str) {
        // On some clouds the full host name is too long for a label, so fall back to its first component.
        let host =
            [host, host.split('.').next().unwrap_or_default()].into_iter().find(|it| it.len() <= 63 && is_value(it));
        let defaults = [("host", host), ("os", Some(std::env::consts::OS)), ("arch", Some(std::env::consts::ARCH))];
        for worker in &mut self.workers {
            for (key, value) in defaults {
                if let Some(value) = value.filter(|_| worker.labels.len() < limits::LABELS_MAX) {
                    worker.labels.entry(key.to_owned()).or_insert_with(|| value.to_owned());
                }
            }
        }
    }

    /// Checks the rules that the schema cannot express. Returns each violation as the offending key and a reason.
    fn rule_violations(&self) -> Vec<(String, String)> {
        let mut found = Vec::new();
        let mut refuse = |key: &str, reason: String| found.push((key.to_owned(), reason));
        if self.commands && self.measure_host == Some(false) {
            refuse("measure_host", "can only be false with `commands = false`, because commands run here".to_owned());
        }

        if let Some((key, problem)) = self.find_callback_conflict() {
            refuse(key, problem.to_owned());
        }

        for (key, address) in [("listen", self.listen_address()), ("admin", self.admin)] {
            // Without a CA, the replicas would send the jobs' secrets in plain text, which would defeat TLS on this
            // port.
            if let Some(address) = address.filter(|address| self.requires_tls(*address) && self.ca.is_none()) {
                refuse(key, format!("{address} is not a loopback address: set `ca`, or `insecure = true`"));
            }
        }
        if self.ca.is_none() && self.endpoints.iter().any(|endpoint| endpoint.starts_with("https://")) {
            refuse("ca", "must be set when `endpoints` has https".into());
        }
        if self.listen.port() != 0 && self.admin == Some(self.listen) {
            refuse("admin", format!("{} is already used by `listen`", self.listen));
        }
        let total: usize = self.workers.iter().map(WorkerConfig::worker_count).sum();
        if total == 0 || total > limits::WORKERS_MAX {
            refuse("workers", format!("must list 1 to {} workers, not {total}", limits::WORKERS_MAX));
        }
        if let Some(reason) = find_env_error(&self.env) {
            refuse("env", reason);
        }
        let mut resources = std::collections::BTreeSet::new();
        let mut names = std::collections::BTreeSet::<String>::new();
        for (i, worker) in self.workers.iter().enumerate() {
            for (field, map, max_len) in [("labels", &worker.labels, 63), ("annotations", &worker.annotations, 1_024)] {
                if map.len() > limits::LABELS_MAX {
                    let reason = format!("must have at most {} entries, not {}", limits::LABELS_MAX, map.len());
                    refuse(&format!("workers[{i}].{field}"), reason);
                }

                let is_valid_value = |value: &str| field == "annotations" || is_value(value);
                let invalid =
                    map.iter().find(|(key, value)| !is_key(key) || value.len() > max_len || !is_valid_value(value));
                if let Some((key, value)) = invalid {
                    refuse(
                        &format!("workers[{i}].{field}"),
                        format!("must hold pairs of the form [prefix/]name = value, not {key:?} = {value:?}"),
                    );
                }
            }
            if !worker.devices.len().is_multiple_of(worker.worker_count()) {
                let reason =
                    format!("must list the same number of devices for each of the {} workers", worker.worker_count());
                refuse(&format!("workers[{i}].devices"), reason);
            }
            if let Some(reason) = find_env_error(&worker.env) {
                refuse(&format!("workers[{i}].env"), reason);
            }
            let resource = &worker.resource;
            if !resource.is_empty() {
                let field = format!("workers[{i}].resource");
                if self.commands {
                    refuse(&field, "needs `commands = false`, because only a lease-only worker has one".to_owned());
                } else if worker.worker_count() > 1 || !resources.insert(resource) {
                    refuse(&field, format!("must be unique, but several workers would stand for `{resource}`"));
                }
            }
            let own = worker.fixed_names();
            if let Some(name) = own.last().filter(|name| name.len() > limits::ID_MAX) {
                let reason = format!("must leave room for a number: `{name}` has over {} characters", limits::ID_MAX);
                refuse(&format!("workers[{i}].name"), reason);
            }
            if let Some(name) = own.iter().find(|name| names.contains(*name)) {
                refuse(&format!("workers[{i}].name"), format!("must be unique, but `{name}` is listed twice"));
            }
            names.extend(own);
        }
        found
    }
}

/// Validates environment variables for jobs. Returns the first problem, or `None` if they are all valid.
fn find_env_error(env: &BTreeMap<String, String>) -> Option<String> {
    env.iter().find_map(|(name, value)| match name {
        name if is_reserved_variable(name) => Some(format!("cannot set {name}: it is reserved for the agent")),
        name if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') => {
            Some(format!("must hold pairs of the form NAME = \"value\", not {name:?} = {value:?}"))
        }
        _ => None,
    })
}

/// Returns `true` if the character is allowed in a group name.
fn is_group_name_char(character: char) -> bool {
    !(character == ':' || character.is_whitespace() || character.is_control())
}

/// Returns `true` if the text is allowed as a path in `devices`.
fn is_device_path(path: &str) -> bool {
    let is_below_dev = |rest: &str| rest.split('/').all(|part| !matches!(part, "" | ".."));
    path.strip_prefix("/dev/").is_some_and(is_below_dev) && !path.contains([',', '*', '?', '\0'])
}

/// Converts an endpoint to a URL, adding `http://` if it has no scheme.
fn endpoint_to_url(endpoint: &str) -> String {
    if endpoint.contains("://") { endpoint.to_owned() } else { format!("http://{endpoint}") }
}

fn is_endpoint(text: &str) -> bool {
    let uri = text.parse::<http::Uri>();
    let has_http_scheme = |uri: &http::Uri| matches!(uri.scheme_str(), Some("http" | "https"));
    // Reject a `#fingerprint` suffix like the one shown in leases. Only the agent may add it.
    uri.is_ok_and(|uri| has_http_scheme(&uri) && uri.port_u16().is_some() && uri.path() == "/" && !text.contains('#'))
}

fn is_valid_resource_id(text: &str) -> bool {
    let plain = text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
    plain && text.len() <= limits::ID_MAX && text.starts_with(|c: char| c.is_ascii_lowercase()) && !text.ends_with('-')
}
