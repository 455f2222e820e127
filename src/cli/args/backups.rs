//! What may be typed to save a cluster's state, and to begin a new cluster with what is left of one.
//!
//! Never here: what the words do.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::values;

const AFTER_RESTORE: &str = "\
Stop all replicas first. Then run this command on the first replica's machine, as the user that the replica runs as.

Example:
  sudo -u remuda remuda backup restore --config /etc/remuda/server.toml - < backup.tar";

const AFTER_CHECK: &str = "\
File names and timestamps do not reliably show which backup has the newest state. Given a directory, this command shows the newest
backup of each cluster.

Example:
  sudo remuda backup check /srv/backups";

pub(super) const AFTER_RECOVER: &str = "\
Stop all replicas first, and run this command as the user that the replica runs as. If several replicas survive, inspect each of
them and recover the one with the highest term. If the terms are equal, choose the highest index.

Example:
  sudo -u remuda remuda recover --config /etc/remuda/server.toml --inspect";

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Save the state of the cluster to a file; it contains every change that was acknowledged before
    Save(SaveArgs),
    /// Check that a backup is undamaged and can be restored, or find the newest in a folder; nothing else is needed
    #[command(after_help = AFTER_CHECK)]
    Check(CheckArgs),
    /// Begin a new cluster of one replica with the state of a backup, after all replicas have lost their data
    #[command(after_help = AFTER_RESTORE)]
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    /// File to write, which only its owner can read; `-` is standard output
    #[arg(value_name = "FILE", value_parser = values::path())]
    pub(crate) file: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Backup, or a folder of them; it is unpacked beside its file, or of standard input (`-`) in the folder for temporary files
    #[arg(value_name = "FILE", value_parser = values::path())]
    pub(crate) file: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Backup, or a folder of them, of which the newest is taken; `-` is standard input
    #[arg(value_name = "FILE", value_parser = values::path())]
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) settings: SettingsArgs,
}

/// Settings of a replica that is stopped, and what only a person knows.
#[derive(Debug, Args)]
pub(crate) struct SettingsArgs {
    /// Configuration file of the replica (TOML); without one, settings come from the environment and --set
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) config: Option<PathBuf>,
    /// Set one setting of the replica; overrides the file and REMUDA_SERVER__* variables; repeatable
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// How long ago the last change was at most; only needed where the clock that it was noted by was wrong
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) lost: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    #[command(flatten)]
    pub(crate) settings: SettingsArgs,
    /// Show how much this replica has, and change nothing
    #[arg(long, conflicts_with = "confirm")]
    pub(crate) inspect: bool,
    /// Id of the cluster that is lost; without it the command asks for it
    #[arg(long, value_name = "CLUSTER")]
    pub(crate) confirm: Option<String>,
}
