//! Generates the configuration file and arguments for each replica and agent of `remuda dev`. The files are ordinary
//! ones, as an operator would write them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use remuda_agent::config::AgentConfig;
use remuda_daemon::settings::Sources;
use remuda_transport::REPLICA_NAME;

use super::ports::PortBlock;
use super::tokens::{JOIN_TOKEN_FILE, OWNER_TOKEN_FILE};
use super::tools::Tools;
use super::{POOL_NAME, network};
use crate::commands::cert::{self, CertFiles};
use crate::error::Failure;

/// The description of a child process to start.
#[derive(Debug, Clone)]
pub(super) struct ChildSpec {
    /// The child's role: `replica` or `agent`.
    pub(super) role: &'static str,
    /// The child's number among those with the same role.
    pub(super) id: u16,
    /// The addresses that the child listens on, by purpose.
    pub(super) endpoints: BTreeMap<&'static str, String>,
    /// The child's command-line arguments.
    pub(super) arguments: Vec<String>,
}

/// Returns the ID of the worker that agent `id` serves.
pub(super) fn worker_id(id: u16) -> String {
    format!("w-{id}")
}

/// The certificates shared by all processes of a cluster that uses TLS.
pub(super) struct Certificates {
    /// The path of the CA certificate, which clients and agents need.
    pub(super) ca: PathBuf,
    replica: CertFiles,
}

/// Creates the cluster's certificates. A restarted cluster keeps its CA, so that existing clients still trust it.
pub(super) fn create_certificates(directory: &Path) -> Result<Certificates, Failure> {
    let directory = directory.join("certs");
    let hosts = ["localhost".to_owned()];
    let ca = CertFiles::in_directory(&directory, "ca").cert;
    if !ca.exists() {
        cert::create_ca(&directory)?;
    }
    Ok(Certificates { ca, replica: cert::create_replica_cert(&directory, "replica", &hosts, REPLICA_NAME)? })
}

/// Writes the configuration file for replica `id` in a cluster of size `replicas`, and returns a description of the
/// process to start. With `secure`, the replica uses TLS and requires accounts.
pub(super) fn configure_replica(
    directory: &Path,
    ports: &PortBlock,
    id: u16,
    replicas: u16,
    secure: Option<&Certificates>,
) -> Result<ChildSpec, Failure> {
    let cluster = (1..=replicas).map(|i| format!("{i}={},{}", ports.peer_address(i), ports.client_address(i)));
    let endpoints = BTreeMap::from([
        ("client", ports.client_address(id)),
        ("peer", ports.peer_address(id)),
        ("admin", ports.admin_address(id)),
    ]);
    let listen = endpoints.iter().map(|(key, address)| ((*key).to_owned(), toml_string(address))).collect::<Table>();

    let mut table = Table::new();
    table.insert("replica_id".to_owned(), Value::Integer(i64::from(id)));
    let data_dir = directory.join(format!("replica-{id}"));
    table.insert("data_dir".to_owned(), toml_string(&data_dir.display()));
    table.insert("cluster".to_owned(), Value::Array(cluster.map(Value::String).collect()));
    table.insert("listen".to_owned(), Value::Table(listen));

    if let Some(Certificates { ca, replica }) = secure {
        let files = [("cert", &replica.cert), ("key", &replica.key), ("ca", ca)];
        let files = files.map(|(key, path)| (key.to_owned(), toml_string(&path.display())));
        table.insert("tls".to_owned(), Value::Table(files.into_iter().collect()));
        let access = Table::from_iter([("required".to_owned(), Value::Boolean(true))]);
        table.insert("access".to_owned(), Value::Table(access));
    } else {
        let owner = ("owner_token_file".to_owned(), toml_string(&directory.join(OWNER_TOKEN_FILE).display()));
        let sudo_user = std::env::var("SUDO_UID").ok().filter(|_| rustix::process::geteuid().is_root());
        let sudo_user = sudo_user.and_then(|uid| Some(("owner_uid".to_owned(), Value::Integer(uid.parse().ok()?))));
        table.insert("access".to_owned(), Value::Table([owner].into_iter().chain(sudo_user).collect()));
    }

    // A development cluster starts again from nothing if its data has been deleted.
    for file in remuda_server::history::existing_files(&data_dir) {
        std::fs::remove_file(&file).map_err(|error| Failure::other(format!("{}: {error}", file.display())))?;
    }

    // Allow changes from the console, because nobody else's jobs run on a development cluster.
    let console = Table::from_iter([("write".to_owned(), Value::Boolean(true))]);
    table.insert("console".to_owned(), Value::Table(console));

    let file = write_config_file(directory, &format!("replica-{id}.toml"), &table)?;
    Ok(ChildSpec { role: "replica", id, endpoints, arguments: daemon_args("server", &file) })
}

/// Returns the settings that all agents share: what their jobs get, and which of the `ports` they can reach.
pub(super) fn job_settings(tools: &Tools, ports: impl Iterator<Item = String>) -> Table {
    let directories = tools.directories.iter().map(|directory| toml_string(&directory.display()));
    let variables = tools.variables.iter().map(|(name, value)| (name.clone(), toml_string(value)));
    let own_ports = ports.filter_map(|address| address.rsplit_once(':')?.1.parse::<u16>().ok());
    let host_ports = own_ports.chain(network::loopback_ports(&tools.variables)).map(|port| Value::Integer(port.into()));
    Table::from_iter([
        ("tools".to_owned(), Value::Array(directories.collect())),
        ("env".to_owned(), Value::Table(variables.collect())),
        ("host_ports".to_owned(), Value::Array(host_ports.collect())),
    ])
}

/// Adds the settings with which `workers` agents accept what this machine lacks for isolating jobs, and returns a line
/// about each. An agent reports any other problem itself when it starts.
pub(super) fn accept_shortfalls(directory: &Path, workers: u16, settings: &mut Table) -> Result<Vec<String>, Failure> {
    let mut lines = Vec::new();
    loop {
        let mut trial = settings.clone();
        let count = i64::from(workers);
        let state_dir = directory.join("agent-1").display().to_string();
        trial.extend(toml::toml! { endpoints = ["127.0.0.1:1"] state_dir = state_dir workers = [{ pool = POOL_NAME, count = count }] });
        let file = write_config_file(directory, "trial.toml", &trial)?;
        let config = AgentConfig::load(&Sources::of_process(Some(&file), Vec::new()));
        let _ = std::fs::remove_file(file);

        let Some(shortfall) = config.ok().and_then(|config| remuda_agent::check(&config).ok()?) else {
            return Ok(lines);
        };
        let accepted: Table = shortfall.setting.parse().expect("the setting is a line of TOML");
        // A variable overrides the setting.
        if accepted.keys().all(|key| settings.contains_key(key)) {
            return Ok(lines);
        }
        settings.extend(accepted);
        lines.push(format!("On this machine, {}.", shortfall.problem));
    }
}

/// Writes the configuration file for an agent with one worker, and returns how to start it.
pub(super) fn configure_agent(
    directory: &Path,
    ports: &PortBlock,
    id: u16,
    replicas: &[String],
    job_settings: &Table,
    secure: Option<&Certificates>,
) -> Result<ChildSpec, Failure> {
    let endpoints = BTreeMap::from([("execution", ports.execution_address(id))]);
    let mut served = Table::new();
    served.insert("pool".to_owned(), toml_string(&POOL_NAME));
    served.insert("name".to_owned(), toml_string(&worker_id(id)));

    let mut table = job_settings.clone();
    let urls = replicas.iter().map(|endpoint| toml_string(&format!("http://{endpoint}")));
    table.insert("endpoints".to_owned(), Value::Array(urls.collect()));
    table.insert("state_dir".to_owned(), toml_string(&directory.join(format!("agent-{id}")).display()));
    table.insert("listen".to_owned(), toml_string(&ports.execution_address(id)));
    table.insert("workers".to_owned(), Value::Array(vec![Value::Table(served)]));

    if let Some(Certificates { ca, .. }) = secure {
        table.insert("ca".to_owned(), toml_string(&ca.display()));
        table.insert("join_file".to_owned(), toml_string(&directory.join(JOIN_TOKEN_FILE).display()));
        // On loopback, TLS is only used if the advertised URL asks for it.
        table.insert("advertise".to_owned(), toml_string(&format!("https://{}", ports.execution_address(id))));
    }

    let file = write_config_file(directory, &format!("agent-{id}.toml"), &table)?;
    let mut arguments = daemon_args("agent", &file);
    arguments.push("--drain".to_owned());
    Ok(ChildSpec { role: "agent", id, endpoints, arguments })
}

fn daemon_args(subcommand: &str, file: &Path) -> Vec<String> {
    [subcommand, "--config", &file.display().to_string(), "--exit-with-parent"].map(str::to_owned).to_vec()
}

fn toml_string(value: &dyn std::fmt::Display) -> Value {
    Value::String(value.to_string())
}

fn write_config_file(directory: &Path, name: &str, table: &Table) -> Result<PathBuf, Failure> {
    let path = directory.join("config").join(name);
    let to_failure = |e: &dyn std::fmt::Display| Failure::other(format!("cannot write {}: {e}", path.display()));
    std::fs::create_dir_all(directory.join("config")).map_err(|e| to_failure(&e))?;
    let text = toml::to_string(table).map_err(|e| to_failure(&e))?;
    std::fs::write(&path, text).map_err(|e| to_failure(&e))?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sources(file: PathBuf) -> Sources {
        Sources { file: Some(file), ..Sources::default() }
    }

    #[test]
    fn generated_server_and_agent_configs_load() {
        let directory = tempfile::tempdir().unwrap();
        let ports = PortBlock::from_base_port(7400).expect("the base port is valid");
        let certificates = create_certificates(directory.path()).unwrap();
        let secure = Some(&certificates);
        let spec = configure_replica(directory.path(), &ports, 2, 3, secure).unwrap();
        let file = directory.path().join("config/replica-2.toml");
        assert_eq!(spec.arguments[..3], ["server".to_owned(), "--config".to_owned(), file.display().to_string()]);
        let config = remuda_server::config::ServerConfig::load(&sources(file)).expect("the settings are valid");
        assert_eq!((config.replica_id, config.cluster.len()), (Some(2), 3));
        assert_eq!(config.client_endpoint(), "127.0.0.1:7410");
        assert!(config.requires_accounts());
        assert!(remuda_server::transport::Transport::open(&config).is_ok_and(|transport| transport.dialer.is_some()));
        assert!(config.console.write);

        let proxies = [
            ("https_proxy", "localhost:3128"),
            ("GOPROXY", "http://[::1]/go,https://proxy.example:9"),
            ("NO_PROXY", "localhost"),
        ];
        let tools = Tools {
            variables: proxies.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            ..Tools::default()
        };
        let settings = job_settings(&tools, ports.addresses(1, 1));
        configure_agent(directory.path(), &ports, 1, &["127.0.0.1:7400".to_owned()], &settings, secure).unwrap();
        let file = directory.path().join("config/agent-1.toml");
        let config = remuda_agent::config::AgentConfig::load(&sources(file)).expect("the settings are valid");
        assert_eq!((config.workers[0].pool.as_str(), config.workers[0].name.as_str()), ("default", "w-1"));
        assert_eq!(config.host_ports, [7400, 7401, 7402, 7501, 80, 3128]);
        assert_eq!((config.listen.port(), config.ca.as_ref()), (7501, Some(&certificates.ca)));
        assert_eq!(
            super::create_certificates(directory.path()).unwrap().ca,
            certificates.ca,
            "the CA must be reused, since clients trust it"
        );
    }
}
