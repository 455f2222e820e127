//! Formats benchmark results as Markdown tables: one for throughput and latency, and one for costs.
//!
//! Each table shows the median and range over all rounds, and how each system compares with Remuda.

use std::fmt::Write as _;

use crate::figure::{Benchmark, BenchmarkCase, REMUDA_SYSTEMS};
use crate::rows::{Costs, RoundsSummary, Rows};

/// The number of commits that a cycle waits for in turn: the acquire, the return and the agent's report.
const SYNCS_PER_CYCLE: f64 = 3.0;

/// Describes a cost by its label, a function that extracts it and a function that formats it.
type Column = (&'static str, fn(&Costs) -> Option<f64>, fn(f64) -> String);

/// The costs shown in the cost table.
const COSTS: [Column; 6] = [
    ("processor time", |costs| Some(costs.processor?.all_us()), micros),
    ("of it the leader", |costs| Some(costs.processor?.leader_us), micros),
    ("of it the other replicas", |costs| Some(costs.processor?.followers_us), micros),
    ("of it the clients", |costs| Some(costs.processor?.clients_us), micros),
    ("gap without writes", |costs| costs.gap_us, |gap| format!("{:.0} ms", gap / 1e3)),
    ("memory of a connection", |costs| costs.connection_bytes, |bytes| format!("{:.1} KB", bytes / 1e3)),
];

fn micros(micros: f64) -> String {
    format!("{micros:.0} us")
}

/// Formats the results as Markdown tables.
pub(crate) fn of(rows: &Rows, lines: &[BenchmarkCase]) -> String {
    let run = rows.run();
    let mut text = format!(
        "`make bench BENCH=\"--rounds {} --seconds {} --workers {}{}\"`, {} build, {}.\n\n\
         Medians of rounds in which the systems take turns; the spread is from the slowest round to the fastest.\n\n",
        rows.rounds(),
        run.seconds,
        run.workers,
        run.choice,
        run.build,
        run.machine
    );
    text.push_str("| figure | clients | system | per second | spread | p50 | p99 | failed | rounds | Remuda is |\n");
    text.push_str("|---|---|---|---|---|---|---|---|---|---|\n");
    for line in lines.iter().filter(|line| line.figure.fault().is_none()) {
        for clients in line.clients {
            let ours = REMUDA_SYSTEMS.map(|variant| (variant, rows.sum(line.figure.name(), variant, *clients)));
            for system in line.systems {
                if let Some(sum) = rows.sum(line.figure.name(), system, *clients) {
                    let compared = compared(&ours, system, &sum);
                    let _ = writeln!(text, "{}", row(line.figure, *clients, &run.label(system), &sum, &compared));
                }
            }
        }
    }
    text.push_str(&ceiling(rows));
    text.push_str(&sync_limit(rows));
    text.push_str(&costs(rows, lines));
    text
}

/// Formats the table of costs, with each cost relative to Remuda's in plain text.
fn costs(rows: &Rows, lines: &[BenchmarkCase]) -> String {
    let mut text = String::new();
    for line in lines {
        for (clients, system) in
            line.clients.iter().flat_map(|clients| line.systems.iter().map(move |it| (*clients, *it)))
        {
            let ours = if system.ends_with(REMUDA_SYSTEMS[1]) { REMUDA_SYSTEMS[1] } else { REMUDA_SYSTEMS[0] };
            for (name, of, format_cost) in COSTS {
                let cost = |system| rows.cost((line.figure.name(), system, clients), of);
                let Some(found) = cost(system) else { continue };
                let times = cost(ours)
                    .filter(|ours| system != REMUDA_SYSTEMS[0] && system != REMUDA_SYSTEMS[1] && ours.median > 0.0);
                let times = times.map_or(String::new(), |ours| format!("{:.2}", found.median / ours.median));
                let median = format_cost(found.median);
                let least = format_cost(found.spread.0);
                let most = format_cost(found.spread.1);
                let figure = line.figure.name();
                let system = rows.run().label(system);
                let _ = writeln!(
                    text,
                    "| {figure} | {clients} | {system} | {name} | {median} | {least} to {most} | {times} |"
                );
            }
        }
    }
    if !text.is_empty() {
        let header = "| figure | clients | system | each costs | median | spread | times that of Remuda |";
        text.insert_str(0, &format!("\n{header}\n|---|---|---|---|---|---|---|\n"));
    }
    text
}

fn row(figure: Benchmark, clients: u32, system: &str, sum: &RoundsSummary, compared: &str) -> String {
    let millis = |micros: u64| format!("{:.2} ms", micros as f64 / 1e3);
    format!(
        "| {} | {clients} | {system} | {:.0} | {:.0} to {:.0} | {} | {} | {} | {} | {compared} |",
        figure.name(),
        sum.per_second,
        sum.spread.0,
        sum.spread.1,
        millis(sum.p50_us),
        millis(sum.p99_us),
        sum.failed,
        sum.rounds
    )
}

/// Formats Remuda's throughput and median latency relative to another system, for unary and streaming calls. In the row
/// for unary calls, it compares streaming with them.
fn compared(ours: &[(&str, Option<RoundsSummary>)], system: &str, theirs: &RoundsSummary) -> String {
    let mut text = Vec::new();
    for (variant, ours) in ours {
        // The previous row already compares streaming with unary calls.
        let same = *variant == system || system == REMUDA_SYSTEMS[1];
        if let Some(ours) = ours.as_ref().filter(|_| !same && theirs.per_second > 0.0 && theirs.p50_us > 0) {
            let rate = ours.per_second / theirs.per_second;
            let time = ours.p50_us as f64 / theirs.p50_us as f64;
            let how = if *variant == REMUDA_SYSTEMS[0] { "" } else { "streamed " };
            text.push(format!("{how}{rate:.2} x the rate, {time:.2} x the p50"));
        }
    }
    text.join("; ")
}

/// Formats the acquire rate as a percentage of the echo rate with the same number of clients.
fn ceiling(rows: &Rows) -> String {
    let mut text = String::new();
    for clients in [1, 64, 256] {
        let ours = rows.sum("change", "remuda", clients);
        let echo = rows.sum("echo", "echo", clients);
        if let (Some(ours), Some(echo)) = (ours, echo) {
            let share = 100.0 * ours.per_second / echo.per_second;
            let _ = writeln!(text, "\nClients: {clients}; acquires reach {share:.0} % of the echo's rate.");
        }
    }
    text
}

/// Formats the most cycles per second that one client could reach if it waited for nothing but the disk.
fn sync_limit(rows: &Rows) -> String {
    let mut text = String::new();
    for (cycle, sync) in [(Benchmark::Cycle, Benchmark::Sync), (Benchmark::SlowCycle, Benchmark::SlowSync)] {
        let ours = rows.sum(cycle.name(), "remuda", 1);
        let disk = rows.sum(sync.name(), "disk", 1);
        if let (Some(ours), Some(disk)) = (ours, disk) {
            let limit = disk.per_second / SYNCS_PER_CYCLE;
            let _ = writeln!(
                text,
                "\nIn `{}`, three syncs in a row limit one client to {limit:.0} per second. Remuda reaches {:.0} % of that.",
                cycle.name(),
                100.0 * ours.per_second / limit
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use remuda_measure::ProcessorTime;

    use super::*;
    use crate::figure::{COMPARISON_CASES, SECURITY_CASES};
    use crate::rows::tests::{measured, run, slot};
    use crate::rows::{Measurement, Run};

    #[test]
    fn compares_each_system_with_remuda() {
        let directory = tempfile::tempdir().unwrap();
        let run = Run { etcd_version: Some("3.5.30".to_owned()), ..run("abc") };
        let mut rows = Rows::open(&directory.path().join("rows.jsonl"), run).unwrap();
        for (system, rate) in [("remuda", 600.0), ("etcd", 150.0)] {
            rows.add(slot("cycle", system, 64, 1), measured(rate), 5).unwrap();
        }
        rows.add(slot("change", "remuda", 64, 1), measured(400.0), 5).unwrap();
        rows.add(slot("echo", "echo", 64, 1), measured(1_000.0), 5).unwrap();
        let table = of(&rows, &COMPARISON_CASES);
        assert!(table.contains("--rounds 1 --seconds 3 --workers 10\"`, release build, a machine."), "{table}");
        assert!(
            table.contains(
                "| cycle | 64 | etcd 3.5.30 | 150 | 150 to 150 | 1.00 ms | 2.00 ms | 1 | 1 | 4.00 x the rate"
            ),
            "{table}"
        );
        assert!(table.contains("Clients: 64; acquires reach 40 % of the echo's rate."), "{table}");
        assert!(!table.contains("postgres"), "a system that was not measured must have no row: {table}");
        assert!(!table.contains("each costs"), "{table}");
    }

    #[test]
    fn compares_each_cycle_with_the_limit_of_its_own_disk() {
        let directory = tempfile::tempdir().unwrap();
        let mut rows = Rows::open(&directory.path().join("rows.jsonl"), run("abc")).unwrap();
        for (figure, system, rate) in [
            ("sync", "disk", 9_000.0),
            ("cycle", "remuda", 300.0),
            ("slow-sync", "disk", 600.0),
            ("slow-cycle", "remuda", 150.0),
        ] {
            rows.add(slot(figure, system, 1, 1), measured(rate), 5).unwrap();
        }

        let table = of(&rows, &COMPARISON_CASES);
        for line in [
            "`cycle`, three syncs in a row limit one client to 3000 per second. Remuda reaches 10 %",
            "`slow-cycle`, three syncs in a row limit one client to 200 per second. Remuda reaches 75 %",
        ] {
            assert!(table.contains(line), "{line} is not in\n{table}");
        }
    }

    #[test]
    fn compares_costs_with_remuda() {
        let directory = tempfile::tempdir().unwrap();
        let run = Run { choice: " --secure".to_owned(), ..run("abc") };
        let mut rows = Rows::open(&directory.path().join("rows.jsonl"), run).unwrap();
        let mut add = |figure, system, round, costs| {
            let measurement = Measurement { costs, ..measured(9.0) };
            rows.add(slot(figure, system, 1, round), measurement, 5).unwrap();
        };
        for (system, leader_us) in
            [("remuda", 200.0), ("secure", 250.0), ("streamed", 100.0), ("secure-streamed", 150.0)]
        {
            for (round, more) in [(1, 0.0), (2, 10.0), (3, -20.0)] {
                let processor = ProcessorTime { leader_us: leader_us + more, followers_us: 300.0, clients_us: 50.0 };
                add("cycle", system, round, Costs { processor: Some(processor), ..Costs::default() });
            }
        }
        add("failover", "secure", 1, Costs { gap_us: Some(736_400.0), ..Costs::default() });
        add("connection", "remuda", 1, Costs { connection_bytes: Some(31_250.0), ..Costs::default() });
        let table = of(&rows, &SECURITY_CASES);
        for line in [
            "--workers 10 --secure\"`",
            "| cycle | 1 | remuda | of it the leader | 200 us | 180 us to 210 us |  |",
            "| cycle | 1 | secure | of it the leader | 250 us | 230 us to 260 us | 1.25 |",
            "| cycle | 1 | secure | processor time | 600 us | 580 us to 610 us | 1.09 |",
            "| cycle | 1 | secure-streamed | of it the leader | 150 us | 130 us to 160 us | 1.50 |",
            "| failover | 1 | secure | gap without writes | 736 ms | 736 ms to 736 ms |  |",
        ] {
            assert!(table.contains(line), "{line} is not in\n{table}");
        }
    }
}
