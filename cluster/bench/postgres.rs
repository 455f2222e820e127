//! Benchmarks a worker pool stored in a PostgreSQL table, on a single server or with standbys and quorum commit.
//!
//! ```text
//!   change   one conditional UPDATE; each client has its own row
//!   cycle    UPDATE .. WHERE id = (SELECT .. FOR UPDATE SKIP LOCKED LIMIT 1),
//!            then three more: cleaning, ready, available
//! ```
//! The setup favors PostgreSQL. The load comes from pgbench, with prepared statements over a Unix socket. An acquire is
//! one statement instead of a four-statement transaction, no checkpoint occurs during a measurement, and pages have
//! room for in-place updates. Standbys also connect over a Unix socket, and no program watches the primary in order to
//! replace it.

mod servers;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_measure::Tally;

use crate::figure::{Benchmark, ROW_BYTES, System};
use crate::process::run_with_stderr_callback;
use crate::processor::CpuMeter;
use crate::rows::{Costs, Measurement};
use crate::sync_delay::SyncDelay;
use servers::Servers;
pub(crate) use servers::programs;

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

/// A table of workers on running PostgreSQL servers.
pub(crate) struct Postgres {
    servers: Servers,
    workers: u32,
}

impl Postgres {
    /// Starts a primary and `standby_count` standbys in `directory`, and creates the table.
    pub(crate) fn start(
        programs: &Path,
        directory: &Path,
        standby_count: usize,
        workers: u32,
        sync_delay: Option<&SyncDelay>,
    ) -> Result<Self> {
        let servers = Servers::start(programs, directory, standby_count, sync_delay)?;

        let row = ROW_BYTES - 64;
        let schema = format!(
            "CREATE TABLE workers (id integer PRIMARY KEY, state text NOT NULL, epoch bigint NOT NULL, \
             row text NOT NULL) WITH (fillfactor = 50); \
             INSERT INTO workers SELECT id, 'available', 0, repeat('.', {row}) \
             FROM generate_series(1, {workers}) AS id; \
             CREATE INDEX free ON workers (id) WHERE state = 'available'; ANALYZE workers;"
        );
        servers.query(&schema)?;

        Ok(Self { servers, workers })
    }
}

impl System for Postgres {
    fn measure(&mut self, figure: Benchmark, clients: u32, time: Duration) -> Result<Measurement> {
        self.servers.wait_until_ready()?;

        let script = match figure {
            Benchmark::Change => CHANGE_SCRIPT,
            Benchmark::Cycle | Benchmark::SlowCycle => CYCLE_SCRIPT,
            _ => anyhow::bail!("PostgreSQL does not support the {figure:?} benchmark"),
        };
        ensure!(clients <= self.workers, "{clients} clients need one worker each; increase --workers");

        // Reset the rows and vacuum the table, as routine maintenance would, so that earlier rounds do not affect this
        // one.
        self.servers.query("UPDATE workers SET state = 'available'")?;
        self.servers.query("VACUUM ANALYZE workers")?;

        let logs = tempfile::tempdir()?;
        let file = logs.path().join("script.sql");
        std::fs::write(&file, script)?;
        let threads = clients.min(2).to_string();
        let seconds = time.as_secs().max(1).to_string();
        let mut command = self.servers.client("pgbench");
        command.current_dir(logs.path()).args(["--no-vacuum", "-M", "prepared", "-l", "--log-prefix", "times"]);
        command.args(["-c", &clients.to_string(), "-j", &threads, "-T", &seconds, "-f"]).arg(&file);

        let mut meter = None;
        let output = run_with_stderr_callback(&mut command, |clients, _| {
            meter.get_or_insert_with(|| CpuMeter::begin(self.servers.measured_processes(clients), time));
        })?;

        // A standby that is still replaying would take CPU time from the next system's measurement.
        self.servers.wait_until_ready()?;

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
