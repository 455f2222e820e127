//! Arguments of the commands that start daemons: `dev`, `server` and `agent`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::args::value_parsers;

#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Number of replicas. A cluster of 3 tolerates the failure of one
    #[arg(long, value_name = "NUMBER", default_value_t = 3, value_parser = value_parsers::integer_parser::<u16>(1, 9))]
    pub(crate) replicas: u16,
    /// Number of workers in the `default` pool. Each gets its own agent
    #[arg(long, value_name = "NUMBER", default_value_t = 4, value_parser = value_parsers::integer_parser::<u16>(0, 64))]
    pub(crate) workers: u16,
    /// Directory for data and logs, which is kept when the cluster stops. By default a temporary directory is used and
    /// then deleted
    #[arg(long, value_name = "DIR", value_parser = value_parsers::path_parser())]
    pub(crate) data_dir: Option<PathBuf>,
    /// First port to use, or 0 to pick free ports. Replica I serves clients on PORT + 10 * (I - 1), peers on the next
    /// port and admin requests on the one after that. Agent J listens on PORT + 100 + J
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 7400,
        value_parser = value_parsers::integer_parser::<u16>(0, 65_535)
    )]
    pub(crate) base_port: u16,
    /// Use TLS everywhere and require accounts. Certificates and access tokens are created in the data directory
    #[arg(long)]
    pub(crate) secure: bool,
    /// Source of the throwaway root file system that each job gets: `host`, a directory, an image, or `off`. Defaults
    /// to `host` when run as root in a terminal on a machine that supports it
    #[arg(long, value_name = "FROM")]
    pub(crate) root: Option<String>,
    /// Whether jobs get the toolchains in your home directory, read-only, and your proxy, mirror and certificate
    /// variables. Defaults to `auto` in a terminal, unless --root names another system
    #[arg(long, value_name = "MODE")]
    pub(crate) tools: Option<ToolsMode>,
    /// Do not restart a replica or agent that exits
    #[arg(long)]
    pub(crate) no_restart: bool,
}

/// The values of `remuda dev --tools`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ToolsMode {
    Auto,
    Off,
}

#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    /// Configuration file (TOML), or `-` for standard input. Without it, settings come from the environment and --set
    #[arg(long, value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) config: Option<PathBuf>,
    /// Set one setting, such as raft.heartbeat_ms=50, overriding the file and REMUDA_SERVER__* variables. Can be
    /// repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Allow unencrypted connections on non-loopback addresses
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Check the settings and the files that they name, and exit with status 2 if they are invalid. This starts and
    /// changes nothing
    #[arg(long)]
    pub(crate) check: bool,
    /// Exit when standard input is closed
    #[arg(long, hide = true)]
    pub(crate) exit_with_parent: bool,
}

#[derive(Debug, Args)]
pub(crate) struct AgentArgs {
    /// Configuration file (TOML), or `-` for standard input. Without it, settings come from the environment and --set
    #[arg(long, value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) config: Option<PathBuf>,
    /// Set one setting, such as listen=127.0.0.1:7501, overriding the file and REMUDA_AGENT__* variables. Can be
    /// repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Allow unencrypted connections on non-loopback addresses
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Stop running jobs when the agent exits. By default they keep running, and the agent takes them over when it
    /// restarts
    #[arg(long)]
    pub(crate) drain: bool,
    /// Check the settings and the files that they name, and exit with status 2 if they are invalid. This starts and
    /// changes nothing
    #[arg(long)]
    pub(crate) check: bool,
    /// Stop all jobs and exit when standard input is closed
    #[arg(long, hide = true)]
    pub(crate) exit_with_parent: bool,
}
