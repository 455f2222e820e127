//! What may be typed about accounts.
//!
//! Never here: what the words do.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use crate::values;

const AFTER_CREATE: &str = "\
The first account is made on the host of a replica, by root or the replica's user:
  remuda --endpoints unix:/var/lib/remuda/replica/admin.sock account create admin --role admin --out admin.token

Example:
  remuda account create ci-bot --role client --pools ci,gpu-* --expires 90days --out ci-bot.token";

#[derive(Debug, Subcommand)]
pub(crate) enum AccountCommand {
    /// Create an account, and print its access token, which cannot be shown again
    #[command(after_help = AFTER_CREATE)]
    Create(AccountCreateArgs),
    /// List accounts with their roles and pools
    #[command(alias = "ls")]
    List,
    /// Show whose access token this is
    Whoami,
    /// Remove an account; no replica accepts its access token any more
    #[command(alias = "rm")]
    Remove(AccountArgs),
}

#[derive(Debug, Args)]
pub(crate) struct AccountArgs {
    /// Name of the account; `agents/AGENT` for that of an agent
    pub(crate) name: String,
    /// Stop its jobs, too: one that was detached needs no account to go on
    #[arg(long)]
    pub(crate) stop: bool,
}

#[derive(Debug, Args)]
pub(crate) struct AccountCreateArgs {
    /// Name of the account, such as ci-bot
    pub(crate) name: String,
    /// What the account may do
    #[arg(long)]
    pub(crate) role: RoleWord,
    /// Its pools, separated by commas; `gpu-*` stands for all whose names begin so
    #[arg(long, value_name = "POOL", value_delimiter = ',', default_value = "*")]
    pub(crate) pools: Vec<String>,
    /// Its team: the jobs of a team share their caches. By default the account is a team of its own
    #[arg(long)]
    pub(crate) team: Option<String>,
    /// Time until the access token expires; by default it does not
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) expires: Option<Duration>,
    /// Number of agents that may join with the token; only for role join, any number by default
    #[arg(long, value_name = "NUMBER", value_parser = values::whole::<u32>(1, u32::MAX.into()))]
    pub(crate) uses: Option<u32>,
    /// Write the access token to this file, which only you can read, instead of printing it
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) out: Option<PathBuf>,
}

/// A role that people give.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RoleWord {
    /// Read
    Viewer,
    /// Also lease workers
    Client,
    /// Also take workers out of service and put them back
    Operator,
    /// Also manage pools and, with all pools, replicas and accounts
    Admin,
    /// Only let new agents join
    Join,
}
