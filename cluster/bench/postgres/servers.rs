//! Starts a PostgreSQL primary, optionally with standbys that must confirm each commit.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::process::{Process, run_checked, until};
use crate::processor::MeasuredProcesses;
use crate::sync_delay::SyncDelay;

/// How long to wait for the primary to accept connections, or for the standbys to catch up.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The directory in which Debian installs each PostgreSQL version.
const DEBIAN_INSTALL_DIR: &str = "/usr/lib/postgresql";
/// The system user that Debian creates for PostgreSQL. The database and its superuser have the same name.
const USER: &str = "postgres";
/// The settings of every server. They make commits durable, and keep checkpoints out of the measurements.
const SETTINGS: [&str; 8] = [
    "listen_addresses=",
    "fsync=on",
    "synchronous_commit=on",
    "full_page_writes=on",
    "shared_buffers=256MB",
    "max_connections=300",
    "max_wal_size=8GB",
    "checkpoint_timeout=1h",
];

/// Returns the `bin` directory of the newest installed PostgreSQL version.
pub(crate) fn programs() -> Option<PathBuf> {
    let versions = std::fs::read_dir(DEBIAN_INSTALL_DIR).ok()?.flatten().map(|entry| entry.path().join("bin"));
    versions.filter(|bin| bin.join("pgbench").exists()).max()
}

/// A running primary and its standbys, which are stopped on drop.
pub(super) struct Servers {
    standbys: Vec<Process>,
    primary: Process,
    primary_directory: ServerDirectory,
}

impl Servers {
    /// Starts a primary and `standby_count` standbys in `directory`. As in Raft, a commit waits until a majority of
    /// all servers has synced it.
    pub(super) fn start(
        programs: &Path,
        directory: &Path,
        standby_count: usize,
        sync_delay: Option<&SyncDelay>,
    ) -> Result<Self> {
        let primary_directory = ServerDirectory::create(programs, directory.join("primary"))?;
        run_checked(primary_directory.command("initdb").args(["--auth", "trust", "--username", USER]))?;

        // Each base backup runs a checkpoint, which would delete the log that an earlier standby still has to fetch.
        let quorum = format!("synchronous_standby_names=ANY {} (*)", standby_count.div_ceil(2));
        let replication_settings: &[&str] = if standby_count > 0 { &[&quorum, "wal_keep_size=1GB"] } else { &[] };
        let primary = primary_directory.start_server(replication_settings, sync_delay)?;
        let mut servers = Self { standbys: Vec::new(), primary, primary_directory };
        servers.wait_until_ready()?;

        for number in 1..=standby_count {
            let standby = ServerDirectory::create(programs, directory.join(format!("standby{number}")))?;
            let mut backup = standby.command("pg_basebackup");
            backup.args(["--pgdata=data", "--write-recovery-conf", "--checkpoint=fast", "--username", USER]);
            run_checked(backup.arg("--host").arg(&servers.primary_directory.path))?;
            servers.standbys.push(standby.start_server(&[], sync_delay)?);
        }

        servers.wait_until_ready()?;
        if let Some(sync_delay) = sync_delay {
            let mut all = servers.standbys.iter().chain([&servers.primary]);
            all.try_for_each(|server| sync_delay.ensure_loaded(server.id()))?;
        }
        Ok(servers)
    }

    /// Waits until the primary responds, and every standby takes part in quorum commit and has replayed the whole log.
    pub(super) fn wait_until_ready(&mut self) -> Result<()> {
        until("PostgreSQL", READY_TIMEOUT, || {
            self.primary.ensure_running()?;
            self.standbys.iter_mut().try_for_each(Process::ensure_running)?;

            let ready = self.query(
                "SELECT count(*) FROM pg_stat_replication \
                 WHERE sync_state = 'quorum' AND replay_lsn >= pg_current_wal_flush_lsn()",
            )?;
            ensure!(ready.parse() == Ok(self.standbys.len()), "only {ready} standbys have caught up");
            Ok(())
        })
    }

    /// Runs `sql` on the primary, and returns the rows without a header.
    pub(super) fn query(&self, sql: &str) -> Result<String> {
        let rows = run_checked(self.client("psql").args(["--no-psqlrc", "--no-align", "--tuples-only", "-c", sql]))?;
        Ok(rows.trim().to_owned())
    }

    /// Builds a command that runs the client program `name` against the primary.
    pub(super) fn client(&self, name: &str) -> Command {
        let mut command = Command::new(self.primary_directory.programs.join(name));
        command.arg("-h").arg(&self.primary_directory.path).args(["-U", USER]);
        command.env("PGDATABASE", USER).env("LC_ALL", "C");
        command
    }

    /// Returns the process ids of the servers, together with that of the process that runs the `clients`.
    pub(super) fn measured_processes(&self, clients: u32) -> MeasuredProcesses {
        let followers = self.standbys.iter().map(Process::id).collect();
        MeasuredProcesses { leader: self.primary.id(), followers, clients }
    }
}

/// The directory that holds one server's socket and data.
struct ServerDirectory {
    path: PathBuf,
    programs: PathBuf,
    /// The user and group that run the server, or `None` for those of this process.
    owner: Option<(u32, u32)>,
}

impl ServerDirectory {
    /// Creates the directory. PostgreSQL refuses to run as root, so root gives the directory to the `postgres` user.
    fn create(programs: &Path, path: PathBuf) -> Result<Self> {
        std::fs::create_dir_all(&path)?;

        let owner = rustix::process::geteuid().is_root().then(postgres_user_and_group).transpose()?;
        if let Some((user, group)) = owner {
            std::os::unix::fs::chown(&path, Some(user), Some(group))?;
        }

        Ok(Self { path, programs: programs.to_owned(), owner })
    }

    /// Builds a command that runs the program `name` in this directory, as the directory's owner.
    fn command(&self, name: &str) -> Command {
        let mut command = Command::new(self.programs.join(name));
        command.current_dir(&self.path).env("PGDATA", "data");
        if let Some((user, group)) = self.owner {
            command.uid(user).gid(group);
        }
        command
    }

    fn start_server(&self, extra_settings: &[&str], sync_delay: Option<&SyncDelay>) -> Result<Process> {
        let mut command = self.command("postgres");
        command.arg("-k").arg(&self.path).envs(sync_delay.map(SyncDelay::variable));
        for setting in SETTINGS.iter().chain(extra_settings) {
            command.args(["-c", setting]);
        }

        Process::start("postgres", &mut command, &self.path.with_extension("log"))
    }
}

fn postgres_user_and_group() -> Result<(u32, u32)> {
    let passwd = std::fs::read_to_string("/etc/passwd")?;
    let line = passwd.lines().find(|line| line.split(':').next() == Some(USER));
    let fields: Vec<&str> = line.with_context(|| format!("there is no user {USER}"))?.split(':').collect();
    Ok((fields[2].parse()?, fields[3].parse()?))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn commit_needs_one_of_two_standbys() -> Result<()> {
        let Some(programs) = programs() else {
            ensure!(std::env::var_os("CI").is_none(), "PostgreSQL is not installed");
            println!("skipped: PostgreSQL is not installed");
            return Ok(());
        };
        let directory = tempfile::Builder::new().permissions(std::fs::Permissions::from_mode(0o755)).tempdir()?;
        let mut servers = Servers::start(&programs, directory.path(), 2, None)?;
        let start_commit = |servers: &Servers, table: &str| {
            let sql = format!("CREATE TABLE {table} ()");
            Process::start("psql", servers.client("psql").args(["-c", &sql]), &directory.path().join(table))
        };

        servers.standbys.pop();
        let _client = start_commit(&servers, "one_standby")?;
        until("the commit to become visible", READY_TIMEOUT, || servers.query("SELECT FROM one_standby"))?;

        servers.standbys.pop();
        let _client = start_commit(&servers, "no_standby")?;
        until("the commit to wait for a standby", READY_TIMEOUT, || {
            ensure!(servers.query("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")? == "1");
            Ok(())
        })
    }
}
