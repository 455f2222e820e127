//! Arguments of the `remuda account` commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use crate::args::value_parsers;

const CREATE_HELP_FOOTER: &str = "\
An invite contains the cluster's endpoints, its CA certificate and the access token, \
so it is as secret as the token. Pass it to
`remuda login`, or to `remuda join` if its role is `join`.

Create the first account on a replica's host. If no cluster is selected, --invite uses that replica's admin socket:
  sudo remuda account create admin --role admin --invite
  sudo remuda --endpoints unix:/var/lib/remuda/replica/admin.sock account create admin --role admin --out admin.token

Examples:
  remuda account create alice --role client --invite --out alice.invite
  remuda account create hosts --role join --pools ci --invite --out hosts.invite
  remuda account create ci-bot --role client --pools ci,gpu-* --expires 90days --out ci-bot.token";

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum AccountCommand {
    /// Create an account and print its access token or invite, which cannot be shown again
    #[command(after_help = CREATE_HELP_FOOTER)]
    Create(AccountCreateArgs),
    /// List accounts with their roles and pools
    #[command(alias = "ls")]
    List,
    /// Show the account that your access token belongs to
    Whoami,
    /// Print the access token of the selected login, for example to sign in to the console
    Token,
    /// Remove an account and revoke its access token on all replicas
    #[command(alias = "rm")]
    Remove(AccountRemoveArgs),
}

#[derive(Debug, Args)]
pub(crate) struct AccountRemoveArgs {
    /// Name of the account. For an agent's account, use `agents/AGENT`
    pub(crate) name: String,
    /// Also stop the account's running and waiting jobs, or the jobs on an agent's host. An account that has jobs is
    /// only removed with this flag or --keep-jobs
    #[arg(long)]
    pub(crate) stop: bool,
    /// Let the account's jobs continue, because you are only replacing its token
    #[arg(long, conflicts_with = "stop")]
    pub(crate) keep_jobs: bool,
}

#[derive(Debug, Args)]
pub(crate) struct AccountCreateArgs {
    /// Name of the account, such as ci-bot
    pub(crate) name: String,
    /// Role that determines what the account may do
    #[arg(long)]
    pub(crate) role: RoleArg,
    /// Pools that the account may use, separated by commas. `gpu-*` matches every pool whose name starts with `gpu-`
    #[arg(long, value_name = "POOL", value_delimiter = ',', default_value = "*")]
    pub(crate) pools: Vec<String>,
    /// Team that the account belongs to. Jobs of the same team share caches. By default each account is its own team
    #[arg(long)]
    pub(crate) team: Option<String>,
    /// Time until the access token expires. By default it never expires, except that an invite with the role
    /// `join` expires after a day
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_duration)]
    pub(crate) expires: Option<Duration>,
    /// Number of agents that may join with the token (role `join` only). Unlimited by default
    #[arg(long, value_name = "NUMBER", value_parser = value_parsers::integer_parser::<u32>(1, u32::MAX.into()))]
    pub(crate) uses: Option<u32>,
    /// Print an invite for `remuda login` or `remuda join` instead of the bare access token
    #[arg(long)]
    pub(crate) invite: bool,
    /// Endpoints to put in the invite, such as a load balancer's. Defaults to the replicas' client endpoints. If you
    /// connect through a load balancer, invites for people default to its address
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', requires = "invite")]
    #[arg(value_parser = value_parsers::parse_endpoint)]
    pub(crate) advertise: Vec<String>,
    /// Write the access token or invite to this file instead of printing it. Only you can read the file
    #[arg(long, value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) out: Option<PathBuf>,
    /// Succeed if the account exists already with these settings. No token or invite is then printed or written
    #[arg(long)]
    pub(crate) if_missing: bool,
    /// Revoke the token of an existing account and issue a new one, unless the --out file still holds a valid one (role
    /// `join` only). Hosts that have joined are not affected
    #[arg(long, conflicts_with = "if_missing")]
    pub(crate) replace: bool,
}

/// The roles that can be assigned with `--role`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RoleArg {
    /// Can view pools, workers and jobs, but not change anything
    Viewer,
    /// Can do everything that a viewer can, and lease workers
    Client,
    /// Can do everything that a client can, and take workers out of service and put them back
    Operator,
    /// Can do everything that an operator can, and manage pools. With access to all pools, can also manage replicas and
    /// accounts
    Admin,
    /// Only allows new agents to join the cluster
    Join,
    /// Only allows `remuda hosts serve` to add and remove the hosts of the account's pools
    Hosts,
}
