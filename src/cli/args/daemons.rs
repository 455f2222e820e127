//! What may be typed to start processes: dev, server, agent.
//!
//! Never here: what the words do.

use std::path::PathBuf;

use clap::Args;

use crate::values;

#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Number of replicas; 3 keep working when one fails
    #[arg(long, value_name = "NUMBER", default_value_t = 3, value_parser = values::whole::<u16>(1, 9))]
    pub(crate) replicas: u16,
    /// Number of workers in pool `default`, each with an agent of its own
    #[arg(long, value_name = "NUMBER", default_value_t = 4, value_parser = values::whole::<u16>(0, 64))]
    pub(crate) workers: u16,
    /// Folder for data and logs, kept when the cluster stops; by default a temporary folder that is deleted then
    #[arg(long, value_name = "DIR", value_parser = values::path())]
    pub(crate) data_dir: Option<PathBuf>,
    /// First port. Replica I serves clients on PORT + 10 * (I - 1), other replicas on the next port and operators on the
    /// one after it; agent J listens on PORT + 100 + J. 0 chooses free ports
    #[arg(long, value_name = "PORT", default_value_t = 7400, value_parser = values::whole::<u16>(0, 65_535))]
    pub(crate) base_port: u16,
    /// Use TLS everywhere and require accounts; certificates and access tokens are made in the folder with the data
    #[arg(long)]
    pub(crate) secure: bool,
    /// What each job's fresh root is made from: `host`, a folder or an image; or `off`. By default `host` where this is typed
    /// as root at a terminal and the machine can do it
    #[arg(long, value_name = "FROM")]
    pub(crate) root: Option<String>,
    /// Do not restart a replica or agent that exits
    #[arg(long)]
    pub(crate) no_restart: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    /// Configuration file (TOML), `-` for standard input; without one, settings come from the environment and --set
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) config: Option<PathBuf>,
    /// Set one setting, such as raft.heartbeat_ms=50; overrides the file and REMUDA_SERVER__* variables; repeatable
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Allow plain text on addresses other than loopback
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Stop at the end of standard input
    #[arg(long, hide = true)]
    pub(crate) exit_with_parent: bool,
}

#[derive(Debug, Args)]
pub(crate) struct AgentArgs {
    /// Configuration file (TOML), `-` for standard input; without one, settings come from the environment and --set
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) config: Option<PathBuf>,
    /// Set one setting, such as listen=127.0.0.1:7501; overrides the file and REMUDA_AGENT__* variables; repeatable
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Allow plain text on addresses other than loopback
    #[arg(long)]
    pub(crate) insecure: bool,
    /// End running jobs when the agent stops; by default they keep running, and the next agent takes them over
    #[arg(long)]
    pub(crate) drain: bool,
    /// Stop at the end of standard input, jobs included
    #[arg(long, hide = true)]
    pub(crate) exit_with_parent: bool,
}
