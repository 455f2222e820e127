//! The agent's configuration: one TOML file, then `REMUDA_AGENT__KEY` from the environment, then flags.
//!
//! Every key stands once in [`SCHEMA`] with its form, default and meaning; `remuda_daemon::settings` reads the sources
//! against it and reports everything wrong at once. What no single key's form can say stands in the rules here.
//!
//! Invariants
//! * A port off loopback takes TLS only, unless `insecure` says that plain text is meant.
//!
//! Never here: IO other than reading the file and the environment.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use remuda_daemon::address::with_bracket_hint;
use remuda_daemon::settings::{Form, Unset};
use remuda_wire::selector::{is_key, is_value};
use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

pub use remuda_daemon::settings::{ConfigError, Sources};

/// Bounds of the configuration.
pub mod limits {
    /// Workers of one agent: what one session may carry.
    pub const WORKERS_MAX: usize = 1_000;
    /// Labels of a worker, as the cluster takes them.
    pub const LABELS_MAX: usize = 64;
    /// Runs at work at once: more would only fight for the disk.
    pub const PARALLEL_CLEANS_MAX: u64 = 256;
    /// Endpoints: a cluster has at most nine replicas.
    pub const ENDPOINTS_MAX: usize = 9;
    /// Bytes of a worker's or a pool's id.
    pub const ID_MAX: usize = 63;
    /// The least that is kept of a job's output: less would not hold one screen of a failing build.
    pub const JOB_OUTPUT_MIN: u64 = 64 << 10;
    /// The most: a larger number is a slip of the pen.
    pub const JOB_OUTPUT_MAX: u64 = 1 << 40;
    /// The first number that a host's own users never have.
    pub const UIDS_FROM_MIN: u64 = 65_536;
    /// Processes and threads of a job at least: fewer would not start a build.
    pub const JOB_PROCESSES_MIN: u64 = 64;
    /// And at most: Linux has no more.
    pub const JOB_PROCESSES_MAX: u64 = 1 << 22;
    /// Memory of a job at least: with less the unit was left out.
    pub const JOB_MEMORY_MIN: u64 = 16 << 20;
    /// And at most: no host has more.
    pub const JOB_MEMORY_MAX: u64 = 1 << 50;
    /// Further groups of a job.
    pub const GROUPS_MAX: usize = 64;
    /// Seconds that jobs may have to finish: as long as a lease may last by default.
    pub const FINISH_MAX: u64 = 24 * 3_600;
    /// Seconds for which output is kept: as long as the cluster knows of the job.
    pub const KEEP_OUTPUT_MAX: u64 = 24 * 3_600;
    /// 65,536 numbers must fit below 2^31, past which tools that count with a sign go wrong.
    pub const UIDS_FROM_MAX: u64 = (1 << 31) - (1 << 16);
}

const ENDPOINTS: Form = Form::List {
    // Quotes are part of a variable where `docker run --env-file` sets it.
    between: &[',', '"', '\''],
    check: |list| match list.iter().find(|text| !is_endpoint(&as_url(text))) {
        Some(wrong) => Err(with_bracket_hint(
            format!("must hold endpoints of the form [http[s]://]host:port, not {wrong:?}"),
            wrong,
        )),
        None if list.is_empty() || list.len() > limits::ENDPOINTS_MAX => {
            Err(format!("must list 1 to {} endpoints", limits::ENDPOINTS_MAX))
        }
        None => Ok(()),
    },
};
const URL: Form = Form::Text(|text| {
    let form = "must be of the form [http[s]://]host:port";
    is_endpoint(&as_url(text)).then_some(()).ok_or_else(|| with_bracket_hint(format!("{form}, not {text:?}"), text))
});
const ID: Form = Form::Text(|text| {
    let form = "lower-case letters, digits and dashes, beginning with a letter and not ending with a dash";
    is_id(text).then_some(()).ok_or_else(|| format!("must be 1 to {} {form}, not {text:?}", limits::ID_MAX))
});
const CLEANS: Form = Form::Number { min: 1, max: limits::PARALLEL_CLEANS_MAX };
const OUTPUT: Form = Form::Number { min: limits::JOB_OUTPUT_MIN, max: limits::JOB_OUTPUT_MAX };
const KEPT: Form = Form::Number { min: 0, max: limits::KEEP_OUTPUT_MAX };
const CGROUP: Form = Form::Word(&["auto", "off"]);
const CONTAINMENT: Form = Form::Word(&["strongest", "own-uid", "namespaces", "off"]);
const ON_STOP: Form = Form::Word(&["leave", "finish"]);
const FINISH: Form = Form::Number { min: 1, max: limits::FINISH_MAX };
const PROCESSES: Form = Form::Number { min: limits::JOB_PROCESSES_MIN, max: limits::JOB_PROCESSES_MAX };
const MEMORY: Form = Form::Number { min: limits::JOB_MEMORY_MIN, max: limits::JOB_MEMORY_MAX };
const GROUPS: Form = Form::List {
    between: &[',', ' '],
    check: |list| match list.iter().find(|name| name.is_empty() || !name.chars().all(in_a_group)) {
        Some(wrong) => Err(format!("must hold names or numbers of groups, not {wrong:?}")),
        None if list.len() > limits::GROUPS_MAX => Err(format!("must list at most {} groups", limits::GROUPS_MAX)),
        None => Ok(()),
    },
};
const UIDS: Form = Form::Number { min: limits::UIDS_FROM_MIN, max: limits::UIDS_FROM_MAX };

remuda_daemon::settings! {
    /// All settings.
    pub const SCHEMA = "REMUDA_AGENT__";

    /// All settings of one agent.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub struct AgentConfig in "" {
        /// Client endpoints of the replicas, each as `[http[s]://]host:port`.
        #[serde(default)]
        endpoints: Vec<String> = ENDPOINTS, Unset::Refused;
        /// Certificates of the CAs that sign replicas, as PEM. The agent then speaks TLS with them, and reads the file
        /// again when it changes. Unset: plain text.
        #[serde(skip_serializing_if = "Option::is_none")]
        ca: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// File with the access token of an account with role `join`, by which the agent joins a cluster that requires
        /// accounts. It is read when the cluster does not know the agent.
        #[serde(skip_serializing_if = "Option::is_none")]
        join_file: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// Folder for the agent's records and its workers' files. No other agent may use it.
        #[serde(default)]
        state_dir: PathBuf = Form::Path, Unset::Refused;
        /// Address on which clients start jobs on this agent's workers and read their output (gRPC). Port 0 takes a
        /// free one.
        listen: SocketAddr = Form::Address, Unset::Default("127.0.0.1:0");
        /// The `[http[s]://]host:port` at which clients reach `listen`. `https` turns on TLS there also on loopback.
        /// Unset: the address in `listen`.
        #[serde(skip_serializing_if = "Option::is_none")]
        advertise: Option<String> = URL, Unset::Allowed;
        /// Address of /metrics, /livez and /readyz. Unset: they are not served.
        #[serde(skip_serializing_if = "Option::is_none")]
        admin: Option<SocketAddr> = Form::Address, Unset::Allowed;
        /// Has `listen` and `admin` take plain text on any address. Otherwise they take TLS on those other than
        /// loopback, with a certificate that the agent makes for itself.
        insecure: bool = Form::Flag, Unset::Default("false");
        /// Cleaning runs that may work at the same time. Further ones wait their turn.
        max_parallel_cleans: u32 = CLEANS, Unset::Default("4");
        /// Bytes kept of each output stream of a job. Beyond that the job waits for its reader; without one the oldest
        /// is dropped.
        job_output_bytes: u64 = OUTPUT, Unset::Default("67108864");
        /// How long commands and output of ended jobs are kept for `remuda logs`; 0 keeps none. Together they take at
        /// most 16 times `job_output_bytes`, including the results of detached jobs.
        keep_output_seconds: u64 = KEPT, Unset::Default("86400");
        /// `auto` runs each job in a cgroup of its own where the host allows it, `off` never does.
        cgroup: CgroupMode = CGROUP, Unset::Default("auto");
        /// How jobs are kept apart from the host: `own-uid` gives each worker's jobs a user of their own, `namespaces`
        /// each job its own view of processes and files, `strongest` both where the host allows it, `off` neither.
        containment: ContainmentMode = CONTAINMENT, Unset::Default("strongest");
        /// First of the 65,536 user ids from which jobs get their users. Unset: the agent picks a range that the host
        /// does not use.
        #[serde(skip_serializing_if = "Option::is_none")]
        uids_from: Option<u32> = UIDS, Unset::Allowed;
        /// Groups of the host that jobs with a user of their own are in, by name or number, such as `kvm`, `render` and
        /// `dialout` for devices.
        #[serde(default)]
        groups: Vec<String> = GROUPS, Unset::Allowed;
        /// Processes and threads that one worker's jobs may have together, where they have a user of their own. Unset:
        /// 256 for each core, and at least 4096.
        #[serde(skip_serializing_if = "Option::is_none")]
        job_processes: Option<u64> = PROCESSES, Unset::Allowed;
        /// Bytes of memory that one worker's job may have, swap included. Above that the kernel kills its largest
        /// process, and no other job's. Unset: the host's.
        #[serde(skip_serializing_if = "Option::is_none")]
        job_memory_bytes: Option<u64> = MEMORY, Unset::Allowed;
        /// Variables for all jobs, such as HTTPS_PROXY = "http://proxy:3128". What the caller of a job sets wins over
        /// them.
        #[serde(default)]
        env: BTreeMap<String, String> = Form::Table, Unset::Allowed;
        /// Ends all jobs and stops the agent when its standard input closes, for parents that hold it open.
        exit_with_parent: bool = Form::Flag, Unset::Default("false");
        /// Ends all jobs when the agent stops. Otherwise they go on, and the next agent takes them over.
        drain: bool = Form::Flag, Unset::Default("false");
        /// What becomes of the workers when the agent stops: with `leave` they wait for the next agent, with `finish`
        /// they get no new jobs, finish those that they have, and are retired.
        on_stop: OnStop = ON_STOP, Unset::Default("leave");
        /// Seconds that jobs have to finish with `on_stop = "finish"`. Then their leases are ended.
        finish_seconds: u64 = FINISH, Unset::Default("3600");
        /// Program that supervises jobs. Unset: `remuda-supervisor` beside this executable, or else this executable.
        #[serde(skip_serializing_if = "Option::is_none")]
        supervisor: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// Workers of this host, one table each. There must be at least one.
        #[serde(default)]
        workers: Vec<WorkerConfig> = Form::Tables, Unset::Allowed;
    }

    /// One worker of this host.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    pub struct WorkerConfig in "workers." {
        /// Id of the worker's pool.
        pool: String = ID, Unset::Refused;
        /// Name of the worker, unique among this agent's workers.
        name: String = ID, Unset::Refused;
        /// Labels by which acquires select workers, such as gpu = "a100". host, os and arch are set by default.
        #[serde(default)]
        labels: BTreeMap<String, String> = Form::Table, Unset::Allowed;
        /// Information about this worker, such as a serial number. Acquires cannot select by it.
        #[serde(default)]
        annotations: BTreeMap<String, String> = Form::Table, Unset::Allowed;
        /// Further groups for this worker's jobs.
        #[serde(default)]
        groups: Vec<String> = GROUPS, Unset::Allowed;
        /// Variables for this worker's jobs. They win over those in `env`.
        #[serde(default)]
        env: BTreeMap<String, String> = Form::Table, Unset::Allowed;
    }
}

/// Whether jobs run in cgroups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CgroupMode {
    /// Where the host has a usable cgroup v2.
    #[default]
    Auto,
    /// Never: process trees only.
    Off,
}

/// What jobs are kept in. What the host lacks of it is reported, and done without.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ContainmentMode {
    /// A user of the worker's own, and namespaces of the job's own.
    #[default]
    Strongest,
    /// The user only: a job sees the host's /tmp and processes.
    OwnUid,
    /// The namespaces only: a job has the agent's user and its rights.
    Namespaces,
    /// Nothing but a session and a group.
    Off,
}

impl ContainmentMode {
    /// The capabilities that are taken as absent.
    pub fn without(self) -> &'static [&'static str] {
        match self {
            ContainmentMode::Strongest => &[],
            ContainmentMode::OwnUid => &["namespaces"],
            ContainmentMode::Namespaces => &["own-uid"],
            ContainmentMode::Off => &["namespaces", "own-uid"],
        }
    }
}

/// What becomes of the workers when the agent stops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnStop {
    /// They wait for the next agent.
    #[default]
    Leave,
    /// They finish their jobs and are retired.
    Finish,
}

/// The defaults, without what must be set: a start for those who make one in code.
impl Default for AgentConfig {
    fn default() -> Self {
        SCHEMA.defaults().build().expect("the defaults fill all fields that have no default of their own")
    }
}

impl AgentConfig {
    /// Reads the settings.
    ///
    /// # Errors
    /// Everything that is wrong, each with file and line, variable or flag, and key.
    pub fn load(sources: &Sources) -> Result<AgentConfig, ConfigError> {
        let settings = SCHEMA.read(sources)?;
        let mut config: AgentConfig = settings.build()?;
        config.endpoints = config.endpoints.iter().map(|endpoint| as_url(endpoint)).collect();
        settings.judge(config.rules())?;
        Ok(config)
    }

    /// Gives each worker the labels `host`, `os` and `arch`, unless it has them, or has no room for more.
    pub(crate) fn label_workers(&mut self, host: &str) {
        // The whole name is too long for a label on some clouds.
        let host =
            [host, host.split('.').next().unwrap_or_default()].into_iter().find(|it| it.len() <= 63 && is_value(it));
        let own = [("host", host), ("os", Some(std::env::consts::OS)), ("arch", Some(std::env::consts::ARCH))];
        for worker in &mut self.workers {
            for (key, value) in own {
                if let Some(value) = value.filter(|_| worker.labels.len() < limits::LABELS_MAX) {
                    worker.labels.entry(key.to_owned()).or_insert_with(|| value.to_owned());
                }
            }
        }
    }

    /// Whether a port at this address takes TLS only.
    pub(crate) fn protects(&self, address: SocketAddr) -> bool {
        !address.ip().is_loopback() && !self.insecure
    }

    /// Whether the port for jobs does.
    pub(crate) fn protects_jobs(&self) -> bool {
        self.protects(self.listen) || self.advertise.as_ref().is_some_and(|url| url.starts_with("https://"))
    }

    /// The `host:port` at which lease holders reach the port for jobs, which listens at `bound`.
    pub(crate) fn execution_address(&self, bound: SocketAddr) -> String {
        let advertised = self.advertise.as_deref().map(|url| url.split_once("://").map_or(url, |(_, address)| address));
        advertised.map_or_else(|| bound.to_string(), |address| address.trim_end_matches('/').to_owned())
    }

    /// Rules that concern more than one value, each with the key to blame.
    fn rules(&self) -> Vec<(String, String)> {
        let mut found = Vec::new();
        let mut refuse = |key: &str, reason: String| found.push((key.to_owned(), reason));
        for (key, address) in [("listen", Some(self.listen)), ("admin", self.admin)] {
            // Its jobs' secrets would come from the replicas in plain text.
            if let Some(address) = address.filter(|address| self.protects(*address) && self.ca.is_none()) {
                refuse(key, format!("{address} is not a loopback address: set `ca`, or `insecure = true`"));
            }
        }
        if self.ca.is_none() && self.endpoints.iter().any(|endpoint| endpoint.starts_with("https://")) {
            refuse("ca", "must be set when `endpoints` has https".into());
        }
        if self.listen.port() != 0 && self.admin == Some(self.listen) {
            refuse("admin", format!("{} is already used by `listen`", self.listen));
        }
        if self.advertise.is_none() && self.listen.ip().is_unspecified() {
            refuse("advertise", "must be set when `listen` is a wildcard address".into());
        }
        if self.workers.is_empty() || self.workers.len() > limits::WORKERS_MAX {
            refuse("workers", format!("must list 1 to {} workers", limits::WORKERS_MAX));
        }
        if let Some(reason) = wrong_variable(&self.env) {
            refuse("env", reason);
        }
        let mut names = std::collections::BTreeSet::new();
        for (i, worker) in self.workers.iter().enumerate() {
            for (field, map, most) in [("labels", &worker.labels, 63), ("annotations", &worker.annotations, 1_024)] {
                let word = |value: &str| field == "annotations" || is_value(value);
                let wrong = map.iter().find(|(key, value)| !is_key(key) || value.len() > most || !word(value));
                if let Some((key, value)) = wrong {
                    refuse(
                        &format!("workers[{i}].{field}"),
                        format!("must hold pairs of the form [prefix/]name = value, not {key:?} = {value:?}"),
                    );
                }
            }
            if let Some(reason) = wrong_variable(&worker.env) {
                refuse(&format!("workers[{i}].env"), reason);
            }
            if !names.insert(&worker.name) {
                refuse(&format!("workers[{i}].name"), format!("must be unique, but `{}` is listed twice", worker.name));
            }
        }
        found
    }
}

/// What is wrong with variables for jobs.
fn wrong_variable(env: &BTreeMap<String, String>) -> Option<String> {
    env.iter().find_map(|(name, value)| match name {
        name if is_reserved_variable(name) => Some(format!("cannot set {name}: the agent does")),
        name if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') => {
            Some(format!("must hold pairs of the form NAME = \"value\", not {name:?} = {value:?}"))
        }
        _ => None,
    })
}

/// Variables that say to `remuda` where the cluster is and what to print. Jobs use the cluster, too, such as one that runs others.
const OF_COMMANDS: [&str; 5] =
    ["REMUDA_ENDPOINTS", "REMUDA_CACERT", "REMUDA_OUTPUT", "REMUDA_LOG", "REMUDA_LOG_FORMAT"];

/// Whether the agent alone sets this variable of a job.
pub fn is_reserved_variable(name: &str) -> bool {
    name == "TMPDIR" || (name.starts_with("REMUDA_") && !OF_COMMANDS.contains(&name))
}

/// Whether a letter can be in a group's name.
fn in_a_group(letter: char) -> bool {
    !(letter == ':' || letter.is_whitespace() || letter.is_control())
}

/// An endpoint as a URL; in the settings the scheme may be left out.
fn as_url(endpoint: &str) -> String {
    if endpoint.contains("://") { endpoint.to_owned() } else { format!("http://{endpoint}") }
}

fn is_endpoint(text: &str) -> bool {
    let uri = text.parse::<http::Uri>();
    let speaks = |uri: &http::Uri| matches!(uri.scheme_str(), Some("http" | "https"));
    // A fingerprint, as leases show it, is the agent's to say.
    uri.is_ok_and(|uri| speaks(&uri) && uri.port_u16().is_some() && uri.path() == "/" && !text.contains('#'))
}

fn is_id(text: &str) -> bool {
    let plain = text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
    plain && text.len() <= limits::ID_MAX && text.starts_with(|c: char| c.is_ascii_lowercase()) && !text.ends_with('-')
}
