//! Renders benchmark results as an SVG bar chart, with one group per benchmark and one bar per system.
//!
//! ```text
//!   cycles per second, 64 clients
//!   remuda    ██████████████████████ 5210
//!   etcd      █ 224
//! ```
//! Each group has its own scale, which always starts at zero. Earlier releases of Remuda are not shown.

use std::fmt::Write as _;

use crate::figure::{Benchmark, COMPARISON_CASES, EARLIER_RELEASE_SYSTEMS, REMUDA_SYSTEMS};
use crate::rows::Rows;
use crate::sync_delay::SYNC_DELAY;

/// The width of the chart. All of the following dimensions are in pixels too.
const WIDTH: u32 = 760;
const LABEL_WIDTH: u32 = 130;
const MAX_BAR_LENGTH: f64 = 540.0;
const BAR_SPACING: u32 = 24;
const BAR_HEIGHT: u32 = 16;

/// The benchmarks that the chart shows.
const CHARTED: [Benchmark; 3] = [Benchmark::Change, Benchmark::Cycle, Benchmark::SlowCycle];

/// Renders the chart as SVG, omitting groups that have no results.
pub(crate) fn of(rows: &Rows) -> String {
    let mut body = String::new();
    let mut y = 28;
    for line in COMPARISON_CASES.iter().filter(|line| CHARTED.contains(&line.figure)) {
        for clients in line.clients {
            let bars: Vec<(String, f64)> = line
                .systems
                .iter()
                .filter(|system| !EARLIER_RELEASE_SYSTEMS.contains(system))
                .filter_map(|system| {
                    Some((rows.run().label(system), rows.sum(line.figure.name(), system, *clients)?.per_second))
                })
                .collect();
            if !bars.is_empty() {
                y = draw_group(&mut body, y, &title(line.figure, *clients), &bars);
            }
        }
    }
    let run = rows.run();
    let note = format!("{} build, {}", run.build, run.machine);
    let _ = writeln!(body, "<text x=\"8\" y=\"{y}\" class=\"n\">{}</text>", escape_xml(&note));
    let height = y + 12;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" width=\"{WIDTH}\" \
         height=\"{height}\">\n\
         <style>text{{font:13px sans-serif;fill:#222}}.t{{font-weight:bold}}.n{{font-size:11px;fill:#777}}\
         .remuda{{fill:#2a7f62}}.other{{fill:#b0b8bf}}</style>\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n{body}</svg>\n"
    )
}

fn title(figure: Benchmark, clients: u32) -> String {
    let what = match figure {
        Benchmark::Change => "committed changes",
        Benchmark::Cycle | Benchmark::SlowCycle => "whole cycles",
        other => other.name(),
    };
    let plural = if clients == 1 { "" } else { "s" };
    let disk = if figure.delays_syncs() { format!(", {SYNC_DELAY:?} added to every sync") } else { String::new() };
    format!("{what} per second, {clients} client{plural}{disk}")
}

/// Draws a group of bars starting at `y`, and returns the position of the next group.
fn draw_group(body: &mut String, mut y: u32, title: &str, bars: &[(String, f64)]) -> u32 {
    let most = bars.iter().map(|(_, rate)| *rate).fold(f64::MIN_POSITIVE, f64::max);
    let _ = writeln!(body, "<text x=\"8\" y=\"{y}\" class=\"t\">{title}</text>");
    y += 10;
    for (system, rate) in bars {
        let length = MAX_BAR_LENGTH * rate / most;
        let label = escape_xml(system);
        let text = y + BAR_HEIGHT - 3;
        let class = if REMUDA_SYSTEMS.contains(&system.as_str()) { "remuda" } else { "other" };
        let after = f64::from(LABEL_WIDTH) + length + 6.0;
        let _ = writeln!(
            body,
            "<text x=\"16\" y=\"{text}\">{label}</text><rect x=\"{LABEL_WIDTH}\" y=\"{y}\" width=\"{length:.1}\" \
             height=\"{BAR_HEIGHT}\" class=\"{class}\"/><text x=\"{after:.1}\" y=\"{text}\">{rate:.0}</text>"
        );
        y += BAR_SPACING;
    }
    y + 20
}

fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::Run;
    use crate::rows::tests::{measured, run, slot};

    #[test]
    fn bar_length_is_proportional_to_rate() {
        let directory = tempfile::tempdir().unwrap();
        let run = Run { machine: "a<b".to_owned(), etcd_version: Some("3.5.30".to_owned()), ..run("abc") };
        let mut rows = Rows::open(&directory.path().join("rows.jsonl"), run).unwrap();
        for (system, rate) in [("remuda", 400.0), ("etcd", 100.0)] {
            rows.add(slot("cycle", system, 64, 1), measured(rate), 5).unwrap();
        }
        let chart = of(&rows);
        assert!(chart.contains("whole cycles per second, 64 clients") && !chart.contains("1 client<"), "{chart}");
        assert!(chart.contains("width=\"540.0\" height=\"16\" class=\"remuda\""), "{chart}");
        assert!(chart.contains("width=\"135.0\" height=\"16\" class=\"other\""), "{chart}");
        assert!(chart.contains(">etcd 3.5.30</text>"), "{chart}");
        assert!(chart.contains("a&lt;b") && chart.ends_with("</svg>\n"), "{chart}");
    }
}
