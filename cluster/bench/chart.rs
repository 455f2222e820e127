//! Renders benchmark results as an SVG bar chart, with one group per benchmark and one bar per system.
//!
//! ```text
//!   cycles per second, 64 clients
//!   remuda    ██████████████████████ 5210
//!   etcd      █ 224
//! ```
//! Each group has its own scale, which always starts at zero. Earlier releases of Remuda are not shown.

use std::fmt::Write as _;

use crate::figure::{EARLIER, Figure, LINES, OURS};
use crate::rows::Rows;

/// The width of the chart. All of the following dimensions are in pixels too.
const WIDTH: u32 = 760;
const NAMES: u32 = 90;
const BAR: f64 = 540.0;
const STEP: u32 = 24;
const THICK: u32 = 16;

/// Renders the chart as SVG, omitting groups that have no results.
pub(crate) fn of(rows: &Rows) -> String {
    let mut body = String::new();
    let mut y = 28;
    for line in LINES.iter().filter(|line| matches!(line.figure, Figure::Change | Figure::Cycle)) {
        for clients in line.clients {
            let bars: Vec<(&str, f64)> = line
                .systems
                .iter()
                .filter(|system| !EARLIER.contains(system))
                .filter_map(|system| Some((*system, rows.sum(line.figure.name(), system, *clients)?.per_second)))
                .collect();
            if !bars.is_empty() {
                y = group(&mut body, y, &title(line.figure, *clients), &bars);
            }
        }
    }
    let run = rows.run();
    let note = format!("{} build, {}", run.build, run.machine);
    let _ = writeln!(body, "<text x=\"8\" y=\"{y}\" class=\"n\">{}</text>", escaped(&note));
    let height = y + 12;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" width=\"{WIDTH}\" height=\"{height}\">\n\
         <style>text{{font:13px sans-serif;fill:#222}}.t{{font-weight:bold}}.n{{font-size:11px;fill:#777}}\
         .remuda{{fill:#2a7f62}}.other{{fill:#b0b8bf}}</style>\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n{body}</svg>\n"
    )
}

fn title(figure: Figure, clients: u32) -> String {
    let what = match figure {
        Figure::Change => "committed changes",
        Figure::Cycle => "whole cycles",
        Figure::Echo => "echoes",
        Figure::Sync => "syncs",
        Figure::Read => "reads",
        Figure::Failover => "acquires, the leader killed",
        Figure::Connection => "reads, each client on its own connection",
    };
    format!("{what} per second, {clients} client{}", if clients == 1 { "" } else { "s" })
}

/// Draws a group of bars starting at `y`, and returns the position of the next group.
fn group(body: &mut String, mut y: u32, title: &str, bars: &[(&str, f64)]) -> u32 {
    let most = bars.iter().map(|(_, rate)| *rate).fold(f64::MIN_POSITIVE, f64::max);
    let _ = writeln!(body, "<text x=\"8\" y=\"{y}\" class=\"t\">{title}</text>");
    y += 10;
    for (system, rate) in bars {
        let (length, text) = (BAR * rate / most, y + THICK - 3);
        let class = if OURS.contains(system) { "remuda" } else { "other" };
        let after = f64::from(NAMES) + length + 6.0;
        let _ = writeln!(
            body,
            "<text x=\"16\" y=\"{text}\">{system}</text><rect x=\"{NAMES}\" y=\"{y}\" width=\"{length:.1}\" \
             height=\"{THICK}\" class=\"{class}\"/><text x=\"{after:.1}\" y=\"{text}\">{rate:.0}</text>"
        );
        y += STEP;
    }
    y + 20
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::Run;
    use crate::rows::tests::{measured, run, slot};

    #[test]
    fn bars_are_as_long_as_their_numbers() {
        let folder = tempfile::tempdir().expect("a folder");
        let run = Run { machine: "a<b".to_owned(), ..run("abc") };
        let mut rows = Rows::open(&folder.path().join("rows.jsonl"), run).expect("none yet");
        for (system, rate) in [("remuda", 400.0), ("etcd", 100.0)] {
            rows.add(slot("cycle", system, 64, 1), measured(rate), 5).expect("written");
        }
        let chart = of(&rows);
        assert!(chart.contains("whole cycles per second, 64 clients") && !chart.contains("1 client<"), "{chart}");
        assert!(chart.contains("width=\"540.0\" height=\"16\" class=\"remuda\""), "{chart}");
        assert!(chart.contains("width=\"135.0\" height=\"16\" class=\"other\""), "{chart}");
        assert!(chart.contains("a&lt;b") && chart.ends_with("</svg>\n"), "{chart}");
    }
}
