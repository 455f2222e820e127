//! Arguments of `remuda backup` and `remuda recover`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::args::value_parsers;

const RESTORE_HELP_FOOTER: &str = "\
Stop all replicas first. Then run this command on the first replica's machine, as the user that the replica runs as.

Example:
  sudo -u remuda remuda backup restore --config /etc/remuda/server.toml - < backup.tar";

const CHECK_HELP_FOOTER: &str = "\
File names and timestamps do not reliably show which backup has the newest state. Given a directory, \
this command shows the newest
backup of each cluster.

Example:
  sudo remuda backup check /srv/backups";

pub(super) const RECOVER_HELP_FOOTER: &str = "\
Stop all replicas first, and run this command as the user that the replica runs as. If several replicas survive, \
inspect each of
them and recover the one with the highest Raft term. If the terms are equal, choose the highest log index.

Example:
  sudo -u remuda remuda recover --config /etc/remuda/server.toml --inspect";

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum BackupCommand {
    /// Save the cluster's state to a file, including every change acknowledged so far
    Save(BackupSaveArgs),
    /// Verify that a backup can be restored, or find the newest backup in a directory. Needs no running cluster
    #[command(after_help = CHECK_HELP_FOOTER)]
    Check(BackupCheckArgs),
    /// Start a new single-replica cluster from a backup, after all replicas have lost their data
    #[command(after_help = RESTORE_HELP_FOOTER)]
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
pub(crate) struct BackupSaveArgs {
    /// File to write, or `-` for standard output. Only its owner can read the file
    #[arg(value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) file: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct BackupCheckArgs {
    /// Backup file, directory of backups, or `-` for standard input. A temporary copy is unpacked next to the file, or
    /// in the temporary directory for standard input
    #[arg(value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) file: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Backup file, or `-` for standard input. Given a directory, restores the newest backup in it
    #[arg(value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) settings: ReplicaSettingsArgs,
}

// Options shared by `backup restore` and `recover`, which operate on a stopped replica.
#[derive(Debug, Args)]
pub(crate) struct ReplicaSettingsArgs {
    /// The replica's configuration file (TOML). Without it, settings come from the environment and --set
    #[arg(long, value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) config: Option<PathBuf>,
    /// Set one replica setting, overriding the file and REMUDA_SERVER__* variables. Can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Maximum time that can have passed since the last change in the saved data, such as 2h. Only needed if the old
    /// cluster's clock was wrong. Tokens and invites lose this much of their lifetime
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_duration)]
    pub(crate) lost: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    #[command(flatten)]
    pub(crate) settings: ReplicaSettingsArgs,
    /// Show how up to date this replica's data is, without recovering it
    #[arg(long, conflicts_with = "confirm")]
    pub(crate) inspect: bool,
    /// ID of the cluster that is being replaced, to confirm the recovery. If omitted, the command prompts for it
    #[arg(long, value_name = "CLUSTER")]
    pub(crate) confirm: Option<String>,
}
