//! Renders `report.html`, which starts with a run's verdict and continues with violations, charts, faults, workers and
//! checkers.
//!
//! The page is self-contained. It has no scripts, and its content security policy forbids external styles and fonts.

use std::fmt::Write as _;

use super::charts::{Drawing, MAX_DRAWN_WORKERS};
use super::evidence::Evidence;
use super::faults::{Fault, Gap, Outcome, describe, failovers, percentile};
use super::stored_run::{CallEnd, Remark, call_end};
use super::tables::{calls, checkers_table, log, required};
use super::text::{self, count, counted, duration, escape_html, format_time};
use super::worker_timelines::{STATES, Timeline};
use crate::checker::verdict::Validity;

/// The maximum number of rows in the fault and worker tables. A soak run can have thousands.
const ROWS: usize = 300;

/// The contents of the report page.
pub(super) struct Page<'a> {
    pub(super) drawing: Drawing<'a>,
    pub(super) remarks: &'a [Remark],
    pub(super) evidence: &'a [Evidence<'a>],
    pub(super) lives: &'a [Timeline],
    /// The file name and SVG source of each chart, from top to bottom.
    pub(super) charts: &'a [(&'a str, String)],
    /// The names of the run's files to link to.
    pub(super) files: &'a [String],
    /// The command that replays the run.
    pub(super) again: &'a str,
}

impl Page<'_> {
    /// Renders the whole page.
    pub(super) fn html(&self) -> String {
        let name = escape_html(&self.drawing.stored.name);
        let sections = [
            self.verdict(),
            self.violations_section(),
            self.time(),
            self.failovers(),
            self.faults(),
            self.workers(),
            self.checkers_section(),
            self.repeat(),
        ];
        format!(
            "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n<meta name=\"viewport\" \
             content=\"width=device-width,initial-scale=1\">\n<meta http-equiv=\"Content-Security-Policy\" \
             content=\"default-src 'none';style-src 'unsafe-inline'\">\n<title>{name} · {}</title>\n\
             <style>\n{}</style>\n</head>\n<body>\n<main>\n{}</main>\n</body>\n</html>\n",
            self.headline().1,
            include_str!("page.css"),
            sections.concat(),
        )
    }

    fn validity(&self) -> Validity {
        self.drawing.stored.results.as_ref().map_or(Validity::Unknown, |results| results.validity)
    }

    /// Returns the verdict's CSS class and headline.
    fn headline(&self) -> (&'static str, &'static str) {
        match (self.validity(), &self.drawing.stored.results) {
            (_, None) => ("unknown", "This run was never checked"),
            (Validity::Valid, _) => ("valid", "All guarantees held"),
            (Validity::Invalid, _) => ("invalid", "A guarantee was violated"),
            (Validity::Unknown, _) => ("unknown", "Nothing wrong was found, but too little was seen"),
        }
    }

    fn verdict(&self) -> String {
        let stored = self.drawing.stored;
        let (class, headline) = self.headline();
        let mark = match class {
            "valid" => "M5 12.5l4.5 4.5L19 7.5",
            "invalid" => "M6.5 6.5l11 11M17.5 6.5l-11 11",
            _ => "M12 6v8M12 17.5v.5",
        };
        let mut text = format!(
            "<header class=\"{class}\">\n<p class=\"run\">{}</p>\n<h1><svg width=\"34\" height=\"34\" viewBox=\"0 0 24 \
             24\" aria-hidden=\"true\"><circle cx=\"12\" cy=\"12\" r=\"12\"/><path \
             d=\"{mark}\"/></svg>{headline}</h1>\n<p class=\"lead\">{}</p>\n",
            escape_html(&stored.name),
            self.summary()
        );
        text.push_str(&self.reasons());
        text.push_str("<dl class=\"figures\">");
        for (figure, what) in self.figures() {
            let _ = write!(text, "<div><dt>{what}</dt><dd>{figure}</dd></div>");
        }
        text + "</dl>\n</header>\n"
    }

    fn summary(&self) -> String {
        let Drawing { stored, faults, .. } = &self.drawing;
        let replicas = stored.test.as_ref().map_or(0, |test| test.replicas);
        let effective = faults.iter().filter(|fault| fault.outcome == Outcome::Effective).count() as u64;
        let calls = counted(stored.ops.len() as u64, "call");
        let seed = stored.test.as_ref().map_or(0, |test| test.seed);
        let mutant = stored.test.as_ref().and_then(|test| test.options["mutant"].as_str()).unwrap_or_default();
        let planted = match mutant {
            "" => String::new(),
            name => format!(" The bug <code>{}</code> had been planted on purpose.", escape_html(name)),
        };
        format!(
            "{} took {calls} in {} while {} took effect, in the order that seed {seed} gives.{planted}",
            counted(replicas, "replica"),
            duration(stored.until),
            counted(effective, "fault"),
        )
    }

    /// Renders the list of violations or missing coverage.
    fn reasons(&self) -> String {
        let mut items = Vec::new();
        for finding in self.drawing.stored.findings(self.validity()) {
            match finding.validity {
                Validity::Valid => {}
                Validity::Unknown => {
                    items.extend(finding.missing.iter().map(|missing| format!("Missing: {}", escape_html(missing))))
                }
                Validity::Invalid => {
                    let times = finding.violations.len() as u64 + finding.more;
                    let promise = escape_html(text::promise(&finding.checker));
                    items.push(format!(
                        "<b>Broken:</b> {promise} <span class=\"dim\">{}</span>",
                        counted(times, "violation")
                    ));
                }
            }
        }
        items.extend(self.drawing.stored.unread.iter().map(|what| format!("Could not be read: {}", escape_html(what))));

        if items.is_empty() {
            String::new()
        } else {
            format!("<ul class=\"reasons\"><li>{}</li></ul>\n", items.join("</li><li>"))
        }
    }

    fn figures(&self) -> Vec<(String, &'static str)> {
        let Drawing { stored, faults, series, .. } = &self.drawing;
        let changes = stored.ops.iter().filter(|op| call_end(op) == CallEnd::Changed).count() as u64;
        let longest = faults.iter().filter_map(|fault| fault.gap).map(Gap::length).max();
        let effective = faults.iter().filter(|fault| fault.outcome == Outcome::Effective).count();
        let time = |percent| percentile(&series.times, percent).map_or("–".into(), duration);
        vec![
            (count(changes), "acknowledged changes"),
            (format!("{effective}<small> of {}</small>", faults.len()), "faults with a measured effect"),
            (count(stored.terms.len().saturating_sub(1) as u64), "changes of leader"),
            (longest.map_or("–".into(), duration), "longest time without a write"),
            (time(50), "median latency"),
            (time(99), "99th percentile latency"),
        ]
    }

    fn violations_section(&self) -> String {
        if self.evidence.is_empty() {
            return String::new();
        }

        let mut text = String::from(
            "<section id=\"wrong\">\n<h2>What went wrong</h2>\n<p class=\"dim\">For each broken promise the fewest \
             calls that show it, and what the committed log says around them.</p>\n",
        );
        for evidence in self.evidence {
            let title = if evidence.judge.is_empty() {
                "Clients contradict each other"
            } else {
                text::promise(&evidence.judge)
            };
            let _ = writeln!(
                text,
                "<article><p class=\"dim\">Broken promise</p><h3>{}</h3><p class=\"says\">{}</p>{}{}</article>",
                escape_html(title),
                escape_html(&evidence.says),
                calls(self.drawing.stored, evidence),
                log(evidence)
            );
        }
        text + "</section>\n"
    }

    fn time(&self) -> String {
        // The XML namespace is needed only in standalone SVG files.
        let charts = self.charts.iter().map(|(_, svg)| svg.replacen(" xmlns=\"http://www.w3.org/2000/svg\"", "", 1));
        let left_out = match self.lives.len() {
            0..=MAX_DRAWN_WORKERS => String::new(),
            all => format!(" Of {all} workers the {MAX_DRAWN_WORKERS} are drawn that were out of use for longest."),
        };
        format!(
            "<section id=\"time\">\n<h2>The run over time</h2>\n<p class=\"dim\">Grey bands are faults, from their \
             begin until they were undone. Calls that would cover each other are one dot.{left_out}</p>\n\
             <div class=\"charts scroll\" tabindex=\"0\">{}</div>\n</section>\n",
            charts.collect::<String>()
        )
    }

    fn failovers(&self) -> String {
        let kinds = failovers(self.drawing.faults);
        if kinds.is_empty() {
            return String::new();
        }

        let most = kinds.values().flatten().max().copied().unwrap_or(1).max(1);
        let mut rows = String::new();
        for (name, gaps) in &kinds {
            let [half, most_of_them, longest] =
                [50, 99, 100].map(|percent| percentile(gaps, percent).map_or("–".into(), duration));
            let bar = 100.0 * gaps.last().copied().unwrap_or(0) as f64 / most as f64;
            let _ = write!(
                rows,
                "<tr><th scope=\"row\">{}</th><td>{}</td><td>{half}</td><td>{most_of_them}</td><td>{longest}</td><td \
                 class=\"bar\" aria-hidden=\"true\"><i style=\"width:{bar:.1}%\"></i></td></tr>",
                escape_html(name),
                gaps.len(),
            );
        }

        format!(
            "<section id=\"failovers\">\n<h2>Failovers</h2>\n<p class=\"dim\">Faults after which another term began, \
             and the longest time after each in which no client heard of an acknowledged change.</p>\n<div \
             class=\"scroll\" tabindex=\"0\"><table><thead><tr><th>fault</th><th>times</th><th>no write for: \
             p50</th><th>p99</th><th>longest</th><th></th></tr></thead><tbody>{rows}</tbody></table></div>\n\
             </section>\n"
        )
    }

    fn faults(&self) -> String {
        let faults = self.drawing.faults;
        if faults.is_empty() && self.remarks.is_empty() {
            return String::new();
        }

        let rows: String = faults.iter().take(ROWS).enumerate().map(|(place, fault)| row(place + 1, fault)).collect();
        let more = match faults.len().saturating_sub(ROWS) as u64 {
            0 => String::new(),
            more => format!("<p class=\"dim\">{} more are in history.jsonl.</p>", counted(more, "fault")),
        };

        let mut others = String::new();
        for remark in self.remarks.iter().take(ROWS) {
            let _ = write!(
                others,
                "<li><b>{}</b> at {}: {}</li>",
                escape_html(&remark.f),
                format_time(remark.time),
                escape_html(&describe(&remark.value, &[]))
            );
        }
        let others = if others.is_empty() { others } else { format!("<h3>Other events</h3><ul>{others}</ul>") };

        format!(
            "<section id=\"faults\">\n<h2>Faults</h2>\n<p class=\"dim\">A fault counts only where its effect was \
             measured.</p>\n<div class=\"scroll\" tabindex=\"0\"><table class=\"faults\"><thead><tr><th>#</th>\
             <th>fault</th><th>target</th><th>when</th><th>outcome</th><th>measured</th><th>no write \
             for</th></tr></thead><tbody>{rows}</tbody></table></div>{more}{others}\n</section>\n"
        )
    }

    fn workers(&self) -> String {
        if self.lives.is_empty() {
            return String::new();
        }

        let known: Vec<usize> = (0..STATES.len())
            .filter(|place| self.lives.iter().any(|life| life.steps.iter().any(|step| step[*place] > 0)))
            .collect();
        let heads: String = known.iter().map(|place| format!("<th>{}</th>", text::state(STATES[*place]))).collect();

        let mut rows = String::new();
        for life in self.lives.iter().take(ROWS) {
            let whole: u64 = life.steps.iter().flatten().sum::<u64>().max(1);
            let share = |place: &usize| {
                let time: u64 = life.steps.iter().map(|step| step[*place]).sum();
                format!(
                    "<td>{}</td>",
                    if time == 0 { "–".into() } else { format!("{:.1} %", 100.0 * time as f64 / whole as f64) }
                )
            };
            let _ = write!(
                rows,
                "<tr><th scope=\"row\">{}</th><td>{}</td>{}<td>{}</td></tr>",
                escape_html(&life.worker),
                count(life.leases),
                known.iter().map(share).collect::<String>(),
                life.last.map_or("gone", text::state)
            );
        }

        let more = match self.lives.len().saturating_sub(ROWS) as u64 {
            0 => String::new(),
            more => format!("<p class=\"dim\">{} more are in the log.</p>", counted(more, "worker")),
        };
        format!(
            "<section id=\"workers\">\n<h2>Workers</h2>\n<details><summary>{}: leases, shares of the time in each \
             state, and the last state</summary><div class=\"scroll\" tabindex=\"0\"><table><thead><tr><th>worker</th>\
             <th>leases</th>{heads}<th>at the end</th></tr></thead>\
             <tbody>{rows}</tbody></table></div>{more}</details>\n</section>\n",
            counted(self.lives.len() as u64, "worker")
        )
    }

    fn checkers_section(&self) -> String {
        let stored = self.drawing.stored;
        format!(
            "<section id=\"judges\">\n<h2>What was judged</h2>\n{}<h3>What the run had to show</h3>\n{}</section>\n",
            checkers_table(stored),
            required(stored, self.drawing.faults)
        )
    }

    fn repeat(&self) -> String {
        let files = self.files.iter().map(|file| format!("<li><a href=\"{0}\">{0}</a></li>", escape_html(file)));
        format!(
            "<section id=\"again\">\n<h2>Run it again</h2>\n<p class=\"dim\">The same schedule of faults and the same \
             wishes of clients; what the machine makes of them differs. In the folder that \
             this run's folder is in:</p>\n<pre><code>{}</code></pre>\n<details><summary>Files beside this \
             page</summary><ul class=\"files\">{}</ul></details>\n</section>\n",
            escape_html(self.again),
            files.collect::<String>()
        )
    }
}

fn row(place: usize, fault: &Fault) -> String {
    let (class, outcome) = match &fault.outcome {
        Outcome::Effective => ("yes", "took effect".to_owned()),
        Outcome::NotShown => ("no", "no effect was measured".to_owned()),
        Outcome::Skipped(why) => ("no", format!("skipped: {}", escape_html(why))),
        Outcome::Unfinished => ("no", "the run ended before it did".to_owned()),
    };
    let lasts = if fault.lasts > 0 { format!(", for {}", duration(fault.lasts)) } else { String::new() };

    let next = match (fault.leader, fault.next) {
        (Some(before), Some(next)) if before != next => format!("replica {next} leads"),
        (_, Some(next)) if fault.terms > 0 => format!("replica {next} leads again"),
        _ => String::new(),
    };
    let effect: Vec<&str> = [next.as_str(), &fault.effect].into_iter().filter(|part| !part.is_empty()).collect();
    let effect = if effect.is_empty() { "–".to_owned() } else { effect.join("; ") };

    format!(
        "<tr><td>{place}</td><th scope=\"row\">{}<small>{}{lasts}</small></th><td>{}</td><td>{} – {}</td><td \
         class=\"{class}\">{outcome}</td><td>{}</td><td>{}</td></tr>",
        escape_html(&fault.name),
        escape_html(text::fault(&fault.name)),
        escape_html(&fault.target),
        format_time(fault.begun),
        format_time(fault.ended),
        escape_html(&effect),
        fault.gap.map_or("–".into(), |gap| duration(gap.length()))
    )
}
