//! Restores a backup for `remuda join --restore`, by running `remuda backup restore` as the replica's user.

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use remuda_daemon::files;
use remuda_wire::convert::timestamp;

use super::files::User;
use crate::args::JoinArgs;
use crate::commands::backup::{choose_backup, verify_backup};
use crate::error::{EXIT_OTHER, Failure};
use crate::output::formatting::format_time;
use crate::output::streams::print_note;

/// A backup that has been verified, and is restored once the replica's settings are in place.
pub(super) struct Restore {
    file: PathBuf,
    /// The time of the backup's last change, in milliseconds since 1970.
    newest_ms: u64,
    /// The maximum time that can have passed since the backup's last change, if the user gave it with `--lost`.
    lost: Option<Duration>,
}

impl Restore {
    /// Checks that the backup in `args` can be restored into `data_dir`. Returns `None` if there is no `--restore`.
    pub(super) async fn plan(args: &JoinArgs, data_dir: &Path) -> Result<Option<Self>, Failure> {
        let Some(path) = &args.restore else { return Ok(None) };
        if files::is_stream(path) {
            return Err(Failure::usage("--restore needs a file or a directory, because the backup is checked first"));
        }
        if data_dir.join("replica").exists() {
            return Err(Failure::File(format!(
                "{0}/replica holds a replica's data, which a restore never overwrites. If it is the restored data, \
                 omit --restore. Otherwise stop the replica, and set the data aside: mv {0}/replica {0}/aside",
                data_dir.display()
            )));
        }
        let file = choose_backup(path)?;
        let newest_ms = verify_backup(&file).await?.newest_ms;
        Ok(Some(Self { file, newest_ms, lost: args.lost }))
    }

    /// Restores the backup for the replica with the settings at `settings_path`.
    pub(super) fn run(&self, settings_path: &Path, user: Option<User>) -> Result<(), Failure> {
        let failed = |error: std::io::Error| Failure::other(format!("cannot restore {}: {error}", self.file.display()));
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.args(["backup", "restore", "-", "--config"]).arg(settings_path);
        command.args(self.lost.map(|lost| format!("--lost={}s", lost.as_secs())));
        // The replica's user may not be allowed to open the file. The service will not see this process's variables
        // either.
        command.stdin(File::open(&self.file).map_err(failed)?).stdout(Stdio::null()).env_clear().current_dir("/");
        if let Some(user) = user {
            command.uid(user.uid).gid(user.gid);
        }
        let status = command.status().map_err(failed)?;
        if !status.success() {
            let message =
                "the files are in place, but the backup was not restored; fix the cause and repeat this command";
            let status = status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(EXIT_OTHER);
            return Err(Failure::NewCluster { message: message.to_owned(), status, reason: None });
        }
        let newest = format_time(timestamp(self.newest_ms));
        print_note(format_args!("restored {}; all changes after {newest} are lost", self.file.display()));
        Ok(())
    }
}
