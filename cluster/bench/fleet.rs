//! Measures a pool of up to ten thousand hosts, optionally next to an earlier release.
//!
//! Each scenario starts three fresh replicas for each release in turn. The hosts are the simulated agents of this
//! build's `remuda bench`, because those of earlier releases share their connections and labels. The exceptions are the
//! scenarios in `clients`, whose results depend on the release's own client.

mod clients;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};
use remuda_testbed::Fault;
use serde_json::Value;

use crate::replicas::{Replicas, number};
use crate::{machine, process};

/// The `--clients` argument that measures each operation four times. The first measurement is a warm-up.
const CLIENTS: &str = "64,64,64,64";
/// How long the agents run after the leader has failed. A new leader ends no session in its first 30 seconds.
const TIME_AFTER_FAULT: Duration = Duration::from_secs(40);

/// Arguments of the `fleet` subcommand.
#[derive(Debug, Args)]
pub(crate) struct FleetArgs {
    /// Measure only these scenarios
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Scenario>,
    /// Number of hosts in the largest fleet
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(10_000..=20_000))]
    hosts: u32,
}

/// A group of measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// The cost and the throughput of a hundredth, a tenth and all of the hosts
    Sizes,
    /// A follower's CPU time per acquire, with one label set and with one for each host
    Labels,
    /// The sessions that end when the leader is killed or frozen
    Failover,
    /// The busiest replica's share of the agents after a rolling restart
    Restart,
    /// The connections to replicas that a running job keeps
    Connections,
}

/// The description of each figure that a scenario measured, with its formatted value.
pub(crate) type Figures = Vec<(String, String)>;

/// One release under test.
struct Setup<'a> {
    program: &'a Path,
    /// This build's executable, which simulates the agents.
    simulator: &'a Path,
    directory: &'a Path,
    seconds: u64,
}

/// Measures each release and prints a table. The first release must be this build.
pub(crate) fn measure(
    args: &FleetArgs,
    releases: &[(String, PathBuf)],
    data: &Path,
    out: &Path,
    seconds: u64,
) -> Result<()> {
    let directory = tempfile::Builder::new().prefix("remuda-fleet-").tempdir_in(data)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    process::install_signal_handlers(&runtime, directory.path())?;
    let run = machine::run(seconds, args.hosts);
    let names: Vec<&str> = releases.iter().map(|(name, _)| name.as_str()).collect();
    let mut table = format!(
        "`remuda-bench fleet --seconds {seconds}`, {} build, {}.\n\nRanges are those of three measurements.\n\n\
         | | {} |\n|---|{}\n",
        run.build,
        run.machine,
        names.join(" | "),
        "---|".repeat(names.len())
    );
    for scenario in Scenario::value_variants().iter().filter(|it| args.only.is_empty() || args.only.contains(it)) {
        add_rows(&mut table, releases, |program| {
            let setup = Setup { program, simulator: &releases[0].1, directory: directory.path(), seconds };
            setup.run(*scenario, args.hosts).with_context(|| format!("{scenario:?}"))
        })?;
    }

    std::fs::write(out.join("fleet.md"), &table)?;
    println!("{table}\nkept in {}: fleet.md", out.display());
    Ok(())
}

/// Calls `measure` with the executable of each release, and adds one row to `table` for each figure.
pub(crate) fn add_rows(
    table: &mut String,
    releases: &[(String, PathBuf)],
    measure: impl Fn(&Path) -> Result<Figures>,
) -> Result<()> {
    let mut columns = Vec::new();
    for (name, program) in releases {
        let figures = measure(program).with_context(|| name.clone())?;
        figures.iter().for_each(|(figure, value)| eprintln!("{name}: {figure}: {value}"));
        columns.push(figures);
    }

    for (row, (figure, _)) in columns[0].iter().enumerate() {
        let values: Vec<&str> = columns.iter().map(|figures| figures[row].1.as_str()).collect();
        writeln!(table, "| {figure} | {} |", values.join(" | "))?;
    }
    Ok(())
}

impl Setup<'_> {
    fn run(&self, scenario: Scenario, hosts: u32) -> Result<Figures> {
        match scenario {
            Scenario::Sizes => {
                let sizes: Result<Vec<_>> =
                    [hosts / 100, hosts / 10, hosts].into_iter().map(|hosts| self.measure_size(hosts)).collect();
                Ok(sizes?.concat())
            }
            Scenario::Labels => [1, hosts].into_iter().map(|labels| self.measure_acquires(hosts, labels)).collect(),
            Scenario::Failover => [("killed", Fault::Crash), ("frozen", Fault::Freeze)]
                .into_iter()
                .map(|(name, fault)| {
                    let ended = self.count_ended_sessions(hosts, fault)?;
                    Ok((format!("Sessions of {hosts} hosts that end when the leader is {name}"), ended.to_string()))
                })
                .collect(),
            Scenario::Restart => self.with_replicas(clients::busiest_share_after_restart),
            Scenario::Connections => self.with_replicas(clients::connections_per_job),
        }
    }

    /// Runs `measure` on fresh replicas of the release.
    fn with_replicas<T>(&self, measure: impl FnOnce(&mut Replicas) -> Result<T>) -> Result<T> {
        let directory = tempfile::tempdir_in(self.directory)?;
        let mut replicas = Replicas::start(self.program, directory.path(), false)?;
        measure(&mut replicas)
    }

    /// Runs `remuda bench` with one worker on each of `hosts` simulated agents, and returns its report. Calls
    /// `on_stderr` with each line of its progress.
    fn simulate(&self, replicas: &mut Replicas, hosts: u32, args: &[&str], on_stderr: impl Fn(&str)) -> Result<Value> {
        replicas.use_client(self.simulator);
        let hosts = hosts.to_string();
        let args = [&["bench"], args, &["--workers", &hosts, "--agents", &hosts, "--keep"]].concat();
        replicas.run_cli_with_stderr(&args, |_, line| on_stderr(line))
    }

    fn measure_size(&self, hosts: u32) -> Result<Figures> {
        self.with_replicas(|replicas| {
            let duration = format!("{}s", self.seconds);
            let args = ["idle", "cycle", "--clients", CLIENTS, "--duration", &duration];
            let report = self.simulate(replicas, hosts, &args, |_| {})?;
            let cores = samples(&report, "idle", |leg| Some(replica_cpu_us(leg)? / 1e6))?;
            let rates = samples(&report, "cycle", |leg| {
                let figures = leg["figures"].as_array()?;
                figures.iter().find(|figure| figure["operation"] == "cycle")?["perSecond"].as_f64()
            })?;
            let label_sets = &report["hosts"];
            Ok(vec![
                (format!("{hosts} hosts: distinct `host` labels"), label_sets.to_string()),
                (format!("{hosts} hosts: cores of all replicas while idle"), median_and_range(cores, 3)),
                (format!("{hosts} hosts: cycles per second"), median_and_range(rates, 0)),
                (
                    format!("{hosts} hosts: CPU of all replicas per cycle, µs"),
                    median_and_range(samples(&report, "cycle", replica_cpu_us)?, 0),
                ),
                (format!("{hosts} hosts: peak memory of a replica, MiB"), (replicas.memory()?.1 >> 20).to_string()),
            ])
        })
    }

    fn measure_acquires(&self, hosts: u32, labels: u32) -> Result<(String, String)> {
        self.with_replicas(|replicas| {
            let (labels, count) = (labels.to_string(), (hosts / 2).to_string());
            let args = ["acquire", "--clients", CLIENTS, "--count", &count, "--duration", "60s", "--hosts", &labels];
            let report = self.simulate(replicas, hosts, &args, |_| {})?;
            let used = samples(&report, "acquire", |leg| Some(leg["processor"]["followersUs"].as_f64()? / 2.0))?;
            let figure = format!("A follower's CPU per acquire with up to {labels} label sets, µs");
            Ok((figure, median_and_range(used, 0)))
        })
    }

    /// Injects `fault` into the leader of an idle fleet, and returns how many agents have had to open another session.
    fn count_ended_sessions(&self, hosts: u32, fault: Fault) -> Result<u64> {
        self.with_replicas(|replicas| {
            let leader = replicas.wait_for_leader()?;
            let leader = replicas.processes()[leader];
            let duration = format!("{}s", TIME_AFTER_FAULT.as_secs());
            let report = self.simulate(replicas, hosts, &["idle", "--duration", &duration], |line| {
                if line.starts_with("idle with ") {
                    fault.inject(leader).expect("the leader is a child of this process");
                }
            })?;
            let sessions = number(&report["verdict"]["sessions"]).context("the report has no count of sessions")?;
            Ok(sessions - u64::from(hosts))
        })
    }
}

/// Returns the CPU time of all replicas per call of a measurement, in microseconds.
fn replica_cpu_us(leg: &Value) -> Option<f64> {
    Some(leg["processor"]["leaderUs"].as_f64()? + leg["processor"]["followersUs"].as_f64()?)
}

/// Reads one value from each measurement of `operation`, except the warm-up.
pub(crate) fn samples(report: &Value, operation: &str, read: impl Fn(&Value) -> Option<f64>) -> Result<Vec<f64>> {
    let legs = report["legs"].as_array().into_iter().flatten().filter(|leg| leg["operation"] == operation);
    let values: Option<Vec<f64>> = legs.skip(1).map(read).collect();
    values.filter(|values| !values.is_empty()).with_context(|| format!("a figure of {operation} is missing: {report}"))
}

/// Formats the median of `values`, followed by their range.
pub(crate) fn median_and_range(mut values: Vec<f64>, decimals: usize) -> String {
    values.sort_by(f64::total_cmp);
    let (least, median, most) = (values[0], values[values.len() / 2], values[values.len() - 1]);
    format!("{median:.decimals$} ({least:.decimals$} to {most:.decimals$})")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn figures_omit_the_warm_up_and_other_operations() {
        let leg = |operation, used| json!({"operation": operation, "processor": {"leaderUs": used, "followersUs": 1}});
        let legs = [leg("idle", 90), leg("idle", 4), leg("idle", 1), leg("idle", 2), leg("cycle", 70)];
        let report = json!({ "legs": legs });
        assert_eq!(median_and_range(samples(&report, "idle", replica_cpu_us).unwrap(), 1), "3.0 (2.0 to 5.0)");
        assert!(samples(&report, "cycle", replica_cpu_us).is_err());
    }
}
