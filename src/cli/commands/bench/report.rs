//! The benchmark's report, which is printed as a table or serialized for programs.

use std::collections::BTreeMap;
use std::sync::Arc;

use comfy_table::{ContentArrangement, Table, presets};
use remuda_measure::{Arrival, Load, LoadResult, ProcessorTime, Summary, Tally};
use serde::Serialize;

/// The results of a whole benchmark run.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BenchmarkReport {
    /// The build profile, `dev` or `release`. Results from a dev build are not representative.
    pub(super) build: &'static str,
    /// The number of simulated workers.
    pub(super) workers: usize,
    /// The number of simulated agents.
    pub(super) agents: usize,
    /// The number of distinct `host` labels among the simulated agents.
    pub(super) hosts: usize,
    /// The number of client connections to each replica.
    pub(super) connections: usize,
    /// Whether lease calls and cleaning reports were sent over streams.
    pub(super) streamed: bool,
    /// The results for each combination of operation and client count, in the order in which they ran.
    pub(super) legs: Vec<MeasurementReport>,
    /// The result of checking the cluster's consistency guarantees.
    pub(super) verdict: ConsistencyReport,
}

/// The results of measuring one operation with one number of clients.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MeasurementReport {
    /// The name of the measured operation.
    pub(super) operation: &'static str,
    /// The number of concurrent clients.
    pub(super) clients: usize,
    /// The requested rate in calls per second, or `None` for closed-loop load.
    pub(super) rate: Option<f64>,
    /// The number of scheduled calls that could not start because the rate was too high for the cluster or the clients.
    pub(super) not_begun: u64,
    /// The throughput and latency of each kind of call made during this measurement.
    pub(super) figures: Vec<Summary>,
    /// The average CPU time per call, if known.
    pub(super) processor: Option<ProcessorTime>,
}

/// The result of checking the cluster's consistency guarantees after a benchmark, with the counts from responses and
/// events that were compared.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ConsistencyReport {
    /// The number of leases granted to the benchmark's clients.
    pub(super) leases: u64,
    /// The number of leases that began according to the cluster's event log.
    pub(super) leases_told: u64,
    /// The number of worker returns that the cluster acknowledged.
    pub(super) returns: u64,
    /// The number of leases that ended according to the cluster's event log.
    pub(super) returns_told: u64,
    /// The number of accepted cleaning reports.
    pub(super) reports: u64,
    /// The number of successful cleanings according to the cluster's event log.
    pub(super) reports_told: u64,
    /// The number of rejected cleaning reports, by reason.
    pub(super) reports_refused: BTreeMap<String, u64>,
    /// The number of agent sessions that were opened.
    pub(super) sessions: u64,
    /// A description of each violation, starting with the name of the violated guarantee.
    pub(super) broken: Vec<String>,
}

impl MeasurementReport {
    /// Builds the report of one benchmark measurement from `tally`, which holds the latencies and failures of its
    /// calls.
    pub(super) fn from_tally(operation: &'static str, load: Load, result: LoadResult, tally: &Arc<Tally>) -> Self {
        let rate = match load.arrival {
            Arrival::Closed => None,
            Arrival::Open(rate) => Some(rate),
        };
        let mut figures = tally.summaries(result.took);
        // List the requested operation first.
        figures.sort_by_key(|summary| summary.operation != operation);
        Self { operation, clients: load.callers, rate, not_begun: result.not_begun, figures, processor: None }
    }

    /// Formats this measurement's CPU time per call as one line. Returns `None` if it is unknown.
    fn cpu_summary(&self) -> Option<String> {
        let used = self.processor?;
        let leader = used.leader_us;
        let followers = used.followers_us;
        let clients = used.clients_us;
        let parts = format!("leader {leader:.0}, other replicas {followers:.0}, clients and agents {clients:.0}");
        let operation = self.operation;
        let callers = self.clients;
        let all = used.all_us();
        Some(format!("{operation} with {callers} clients: {all:.0} us of CPU time per call: {parts}"))
    }
}

impl BenchmarkReport {
    /// Formats the report as a table followed by summary lines.
    pub(super) fn table(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
        table.set_header([
            "MEASURED",
            "CLIENTS",
            "RATE",
            "OF IT",
            "DONE",
            "PER SECOND",
            "P50",
            "P90",
            "P99",
            "P99.9",
            "MAX",
            "FAILED",
        ]);

        for measurement in &self.legs {
            for summary in &measurement.figures {
                table.add_row(format_row(measurement, summary));
            }
        }

        let mut lines: Vec<String> = table.to_string().lines().map(|line| line.trim().to_owned()).collect();
        lines.extend(self.legs.iter().filter_map(MeasurementReport::cpu_summary));
        lines.extend(self.legs.iter().filter(|measurement| measurement.not_begun > 0).map(|measurement| {
            format!(
                "{} with {} clients: {} scheduled calls could not be sent in time",
                measurement.operation, measurement.clients, measurement.not_begun
            )
        }));
        if self.build != "release" {
            lines.push(format!("a {} build: a release build is much faster", self.build));
        }
        lines.push(self.verdict.summary_line());
        lines.join("\n")
    }
}

impl ConsistencyReport {
    /// Formats the result of the consistency checks as one line.
    fn summary_line(&self) -> String {
        let counts = format!(
            "{} leases, {} returns, {} reports; {}, {}, {} in the events",
            self.leases, self.returns, self.reports, self.leases_told, self.returns_told, self.reports_told
        );
        match self.broken.len() {
            0 => format!("every guarantee held: {counts}"),
            broken => format!("{broken} BROKEN: {counts}"),
        }
    }
}

fn format_row(measurement: &MeasurementReport, summary: &Summary) -> Vec<String> {
    let time = |micros: u64| match micros {
        0..1_000 => format!("{micros} us"),
        1_000..10_000_000 => format!("{:.2} ms", micros as f64 / 1e3),
        _ => format!("{:.1} s", micros as f64 / 1e6),
    };
    let latency = summary.latency;
    let at = |of: fn(&remuda_measure::Latency) -> u64| latency.as_ref().map_or(String::new(), |l| time(of(l)));
    let failed: Vec<String> = summary.failed.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    vec![
        measurement.operation.to_owned(),
        measurement.clients.to_string(),
        measurement.rate.map_or("closed".to_owned(), |rate| format!("{rate}/s")),
        summary.operation.clone(),
        summary.succeeded.to_string(),
        format!("{:.1}", summary.per_second),
        at(|l| l.p50_us),
        at(|l| l.p90_us),
        at(|l| l.p99_us),
        at(|l| l.p999_us),
        at(|l| l.max_us),
        failed.join(", "),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn report(broken: Vec<String>) -> BenchmarkReport {
        let tally = Arc::new(Tally::default());
        tally.succeeded("acquire", Duration::from_micros(900));
        tally.succeeded("cycle", Duration::from_millis(3));
        tally.failed("cycle", "NO_AVAILABLE_WORKER");
        let load = Load { callers: 8, arrival: Arrival::Open(50.0), time: Duration::from_secs(1), count: None };
        let result = LoadResult { took: Duration::from_secs(2), made: 2, not_begun: 3 };
        let processor = Some(ProcessorTime { leader_us: 207.4, followers_us: 251.0, clients_us: 87.0 });
        let legs =
            vec![MeasurementReport { processor, ..MeasurementReport::from_tally("cycle", load, result, &tally) }];
        let verdict = ConsistencyReport { leases: 1, broken, ..Default::default() };
        BenchmarkReport {
            build: "dev",
            workers: 4,
            agents: 1,
            hosts: 1,
            connections: 2,
            streamed: false,
            legs,
            verdict,
        }
    }

    #[test]
    fn table_shows_measurements_failures_and_verdict() {
        let table = report(Vec::new()).table();
        let lines: Vec<&str> = table.lines().collect();
        assert!(
            lines[1].contains("50/s") && lines[1].contains("3.00 ms") && lines[1].contains("1 NO_AVAILABLE"),
            "{table}"
        );
        assert!(lines[2].contains("acquire") && lines[2].contains("900 us") && lines[2].contains("0.5"), "{table}");
        assert!(
            table.contains("3 scheduled calls could not be sent in time") && table.contains("a dev build"),
            "{table}"
        );
        assert!(table.contains("cycle with 8 clients: 545 us of CPU time per call: leader 207, other"), "{table}");
        assert!(table.ends_with("0, 0, 0 in the events") && table.contains("every guarantee held"), "{table}");
        assert!(report(vec!["x".into()]).table().contains("1 BROKEN"));
    }

    #[test]
    fn json_contains_the_same_results() {
        let json = serde_json::to_value(report(vec!["single_holder: x".into()])).unwrap();
        assert_eq!(json["legs"][0]["figures"][0]["operation"], "cycle");
        assert_eq!(json["legs"][0]["figures"][0]["failed"]["NO_AVAILABLE_WORKER"], 1);
        assert_eq!(json["legs"][0]["figures"][1]["latency"]["p50Us"], 900);
        assert_eq!((&json["legs"][0]["notBegun"], &json["legs"][0]["rate"]), (&3.into(), &50.0.into()));
        assert_eq!(json["legs"][0]["processor"]["followersUs"], 251.0);
        assert_eq!(json["verdict"]["broken"][0], "single_holder: x");
    }
}
