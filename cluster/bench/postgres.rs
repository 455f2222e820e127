//! Benchmarks a worker pool stored in a table of a single PostgreSQL server with fsync enabled.
//!
//! ```text
//!   change   one conditional UPDATE; each client has its own row
//!   cycle    UPDATE .. WHERE id = (SELECT .. FOR UPDATE SKIP LOCKED LIMIT 1),
//!            then three more: cleaning, ready, available
//! ```
//! The setup favors PostgreSQL. The load comes from pgbench, with prepared statements over a Unix socket. An acquire is
//! one statement instead of a four-statement transaction, no checkpoint occurs during a measurement, and pages have
//! room for in-place updates. Unlike the other systems it is not replicated, so acknowledged writes do not survive the
//! loss of its disk.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_measure::Tally;

use crate::figure::{Benchmark, ROW_BYTES, System};
use crate::process::{Process, run_checked, run_with_stderr_callback, until};
use crate::processor::{CpuMeter, MeasuredProcesses};
use crate::rows::{Costs, Measurement};

/// How long to wait for the server to accept connections.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The directory in which Debian installs each PostgreSQL version.
const DEBIAN_INSTALL_DIR: &str = "/usr/lib/postgresql";
/// The system user that Debian creates for PostgreSQL.
const USER: &str = "postgres";

/// A pgbench script that conditionally updates the client's own row.
const CHANGE_SCRIPT: &str = "\\set id :client_id + 1\n\
UPDATE workers SET state = 'changed', epoch = epoch + 1 WHERE id = :id AND state <> 'retired';\n";
/// A pgbench script that takes a worker through a full cycle.
const CYCLE_SCRIPT: &str = "\
UPDATE workers SET state = 'busy', epoch = epoch + 1 WHERE id = \
(SELECT id FROM workers WHERE state = 'available' LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id AS worker \\gset\n\
UPDATE workers SET state = 'cleaning' WHERE id = :worker AND state = 'busy';\n\
UPDATE workers SET state = 'ready' WHERE id = :worker AND state = 'cleaning';\n\
UPDATE workers SET state = 'available' WHERE id = :worker AND state = 'ready';\n";

/// A running PostgreSQL server and the location of its executables.
pub(crate) struct Postgres {
    server: Process,
    programs: PathBuf,
    directory: PathBuf,
    workers: u32,
}

/// Returns the `bin` directory of the newest installed PostgreSQL version.
pub(crate) fn programs() -> Option<PathBuf> {
    let versions = std::fs::read_dir(DEBIAN_INSTALL_DIR).ok()?.flatten().map(|entry| entry.path().join("bin"));
    let mut found: Vec<PathBuf> = versions.filter(|bin| bin.join("pgbench").exists()).collect();
    found.sort();
    found.pop()
}

impl Postgres {
    /// Starts a server in `directory`. When run as root, the server runs as the `postgres` user.
    pub(crate) fn start(programs: &Path, directory: &Path, workers: u32) -> Result<Self> {
        let directory = directory.join("postgres");
        std::fs::create_dir_all(&directory)?;
        let owner = owner(&directory)?;
        let as_owner = |program: &str| {
            let mut command = Command::new(programs.join(program));
            command.current_dir(&directory);
            if let Some((user, group)) = owner {
                command.uid(user).gid(group);
            }
            command
        };
        let data = directory.join("data");
        let mut initdb = as_owner("initdb");
        run_checked(initdb.args(["--auth", "trust", "--username", USER, "--no-instructions", "-D"]).arg(&data))?;
        let mut command = as_owner("postgres");
        command.arg("-D").arg(&data).arg("-k").arg(&directory);
        let settings = [
            "listen_addresses=",
            "fsync=on",
            "synchronous_commit=on",
            "full_page_writes=on",
            "shared_buffers=256MB",
            "max_connections=300",
            "max_wal_size=8GB",
            "checkpoint_timeout=1h",
        ];
        settings.iter().for_each(|setting| {
            command.args(["-c", setting]);
        });
        let server = Process::start("postgres", &mut command, &directory.with_extension("log"))?;
        let mut postgres = Self { server, programs: programs.to_owned(), directory, workers };
        until("PostgreSQL", STARTUP_TIMEOUT, || {
            postgres.server.ensure_running()?;
            run_checked(postgres.program("psql").args(["-c", "SELECT 1", USER])).map(drop)
        })?;
        let row = ROW_BYTES - 64;
        let schema = format!(
            "CREATE TABLE workers (id integer PRIMARY KEY, state text NOT NULL, epoch bigint NOT NULL, \
             row text NOT NULL) WITH (fillfactor = 50); \
             INSERT INTO workers SELECT id, 'available', 0, repeat('.', {row}) \
             FROM generate_series(1, {workers}) AS id; \
             CREATE INDEX free ON workers (id) WHERE state = 'available'; ANALYZE workers;"
        );
        run_checked(postgres.program("psql").args(["-v", "ON_ERROR_STOP=1", "-c", &schema, USER]))?;
        Ok(postgres)
    }

    /// Builds a command that runs the client program `name` against this server.
    fn program(&self, name: &str) -> Command {
        let mut command = Command::new(self.programs.join(name));
        command.arg("-h").arg(&self.directory).args(["-U", USER]).env("LC_ALL", "C");
        command
    }
}

/// When run as root, gives `directory` to the `postgres` user and returns its user and group ids. PostgreSQL refuses to
/// run as root.
fn owner(directory: &Path) -> Result<Option<(u32, u32)>> {
    if !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    let passwd = std::fs::read_to_string("/etc/passwd")?;
    let line = passwd.lines().find(|line| line.split(':').next() == Some(USER));
    let fields: Vec<&str> = line.with_context(|| format!("there is no user {USER}"))?.split(':').collect();
    let user = fields[2].parse()?;
    let group = fields[3].parse()?;
    std::os::unix::fs::chown(directory, Some(user), Some(group))?;
    Ok(Some((user, group)))
}

impl System for Postgres {
    fn measure(&mut self, figure: Benchmark, clients: u32, time: Duration) -> Result<Measurement> {
        self.server.ensure_running()?;
        let script = match figure {
            Benchmark::Change => CHANGE_SCRIPT,
            Benchmark::Cycle => CYCLE_SCRIPT,
            _ => anyhow::bail!("PostgreSQL does not support the {figure:?} benchmark"),
        };
        ensure!(clients <= self.workers, "{clients} clients need one worker each; increase --workers");
        // Reset the rows and vacuum the table, as routine maintenance would, so that earlier rounds do not affect this
        // one.
        run_checked(self.program("psql").args(["-c", "UPDATE workers SET state = 'available'", USER]))?;
        run_checked(self.program("psql").args(["-c", "VACUUM ANALYZE workers", USER]))?;
        let logs = tempfile::tempdir()?;
        let file = logs.path().join("script.sql");
        std::fs::write(&file, script)?;
        let threads = clients.min(2).to_string();
        let seconds = time.as_secs().max(1).to_string();
        let mut command = self.program("pgbench");
        command.current_dir(logs.path()).args(["--no-vacuum", "-M", "prepared", "-l", "--log-prefix", "times"]);
        command.args(["-c", &clients.to_string(), "-j", &threads, "-T", &seconds, "-f"]).arg(&file).arg(USER);
        let mut meter = None;
        let output = run_with_stderr_callback(&mut command, |clients, _| {
            let parties = MeasuredProcesses { leader: self.server.id(), followers: Vec::new(), clients };
            meter.get_or_insert_with(|| CpuMeter::begin(parties, time));
        })?;
        let tally = Tally::default();
        for entry in std::fs::read_dir(logs.path())? {
            let path = entry?.path();
            if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("times")) {
                read_times(&std::fs::read_to_string(path)?, &tally)?;
            }
        }
        let latency =
            tally.summaries(time).first().and_then(|summary| summary.latency).context("pgbench logged no latencies")?;
        let (per_second, failed) = parse(&output)?;
        let processor = meter.map(|meter| meter.end(per_second)).transpose()?;
        let costs = Costs { processor, ..Costs::default() };
        Ok(Measurement { per_second, p50_us: latency.p50_us, p99_us: latency.p99_us, failed, costs })
    }
}

/// Parses pgbench's output into transactions per second and the number of failures.
fn parse(output: &str) -> Result<(f64, u64)> {
    let after =
        |start: &str| output.lines().find_map(|line| line.strip_prefix(start)).and_then(|l| l.split(' ').next());
    let rate = after("tps = ").with_context(|| format!("pgbench did not report a rate: {output}"))?.parse()?;
    let failed = after("number of failed transactions: ")
        .with_context(|| format!("pgbench did not report a failure count: {output}"))?
        .parse()?;
    Ok((rate, failed))
}

/// Records the latencies from pgbench's log, where the third field of each line is in microseconds.
fn read_times(log: &str, tally: &Tally) -> Result<()> {
    for line in log.lines() {
        let micros = line.split(' ').nth(2).and_then(|micros| micros.parse().ok());
        tally.succeeded(
            "call",
            Duration::from_micros(micros.with_context(|| format!("unexpected line in the pgbench log: {line}"))?),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_pgbench_output() {
        let output = "number of transactions actually processed: 3724\nnumber of failed transactions: 2 (0.054%)\n\
                    latency average = 1.073 ms\ntps = 931.760155 (without initial connection time)\n";
        assert_eq!(parse(output).unwrap(), (931.760155, 2));
        assert!(parse("tps = \n").is_err());
        let tally = Tally::default();
        read_times("0 199 2241 0 1175850568 995598\n1 200 2200 0 1175850568 998079\n", &tally).unwrap();
        assert_eq!(tally.count("call"), 2);
        assert!(read_times("x\n", &tally).is_err());
    }
}
