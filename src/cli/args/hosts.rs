//! Arguments of the `remuda hosts` commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use remuda_wire::convert::limits::SESSION_WORKERS_MAX;

use crate::args::value_parsers;

const SERVE_HELP_FOOTER: &str = "\
Managed hosts are experimental: they have not been tested with a real cloud. See docs/maturity.md.

The provider is a program that creates, lists and deletes machines. \
It speaks the external provider protocol of GARM, version 0.1.0,
and gets its credentials from its configuration file or from this command's environment. \
Each machine runs `remuda join` when it
boots, so its image must contain Remuda.

The pool's `hosts` settings determine how many hosts there are. The command keeps no state, \
so you can restart it at any time and run
several copies with the same options.

Examples:
  remuda pool update ci --set hosts.max=20 --set hosts.min_idle=2
  remuda hosts serve --pool ci --provider /usr/share/remuda/providers/podman --image docker.io/library/debian:13
  remuda hosts serve --pool ci --provider garm-provider-aws --provider-config aws.toml \\
    --image ami-0123456789 --flavor m7i.xlarge --workers 4";

const ADOPT_HELP_FOOTER: &str = "\
A restored cluster leaves managed hosts alone, because the original cluster may still be using them. \
After this command, it deletes
every machine that was created after the backup, and replaces those whose agents do not connect to it. \
Never run it in a drill.";

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum HostsCommand {
    /// Create hosts when the pool lacks workers, and delete those that are idle or worn out
    #[command(after_help = SERVE_HELP_FOOTER)]
    Serve(Box<HostsServeArgs>),
    /// List the pool's managed hosts
    #[command(alias = "ls")]
    List(HostsPoolArgs),
    /// Let a managed host finish its jobs, and then have it deleted. It is replaced if the pool needs it
    Drain {
        /// Name of the host
        host: String,
        #[command(flatten)]
        pool: HostsPoolArgs,
        /// Reason to show to other operators
        #[arg(long, default_value = "drained by an operator")]
        reason: String,
        /// Delete the host even if nobody has read the results of its detached jobs
        #[arg(long)]
        discard_results: bool,
    },
    /// Let a restored cluster manage the hosts of the cluster that it replaces
    #[command(after_help = ADOPT_HELP_FOOTER)]
    Adopt {
        /// Pool of the hosts
        #[arg(long)]
        pool: String,
    },
}

// This is not a doc comment, because clap would use it as the command's description.
#[derive(Debug, Args)]
pub(crate) struct HostsPoolArgs {
    /// Pool of the hosts. Defaults to REMUDA_POOL, the pool `default` or the only pool
    #[arg(long)]
    pub(crate) pool: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct HostsServeArgs {
    /// Pool to manage
    #[arg(long)]
    pub(crate) pool: String,
    /// Program that creates, lists and deletes machines
    #[arg(long, value_name = "PROGRAM", value_parser = value_parsers::path_parser())]
    pub(crate) provider: PathBuf,
    /// Configuration file of the provider
    #[arg(long, value_name = "FILE", default_value = "/dev/null", value_parser = value_parsers::path_parser())]
    pub(crate) provider_config: PathBuf,
    /// Time after which a call to the provider counts as failed
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = value_parsers::parse_duration)]
    pub(crate) provider_timeout: Duration,
    /// Image of the machines, as the provider names it
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) image: String,
    /// Size or type of the machines, as the provider names it
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) flavor: String,
    /// Architecture of the machines
    #[arg(long, default_value = "amd64")]
    pub(crate) arch: ArchArg,
    /// File with a JSON object of further options for the provider, which GARM calls extra specs
    #[arg(long, value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) extra_specs: Option<PathBuf>,
    /// Number of jobs that each host can run at once
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    #[arg(value_parser = value_parsers::integer_parser::<u32>(1, SESSION_WORKERS_MAX as u64))]
    pub(crate) workers: u32,
    /// Label of the hosts' workers, in addition to host, os and arch. Can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) label: Vec<String>,
    /// Endpoints at which the hosts reach the cluster. Defaults to those that this command uses
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = value_parsers::parse_endpoint)]
    pub(crate) advertise: Vec<String>,
    /// Interval at which the pool is checked. Machines are listed every 30 intervals, and more often while hosts
    /// are silent or being deleted
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = value_parsers::parse_duration)]
    pub(crate) interval: Duration,
}

/// The architectures that `--arch` accepts, by the names that providers use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ArchArg {
    /// Workers get the label arch=x86_64
    Amd64,
    /// Workers get the label arch=aarch64
    Arm64,
}
