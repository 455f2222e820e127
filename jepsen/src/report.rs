//! Generates a run's report: a self-contained HTML page, its charts as SVG files, and exports for external checkers.
//!
//! ```text
//!   history.jsonl, log-N.jsonl ──> StoredRun ──┬──> charts, tables, evidence ──> report.html, *.svg
//!   results.json, test.json                    └──> knossos/*.edn, elle-append.edn, repro.sh
//! ```
//!
//! The report uses only a run's stored files, so it can be regenerated at any time.
//!
//! # Invariants
//! * Nothing that happens while generating the report changes the run's verdict.

mod charts;
mod clock;
mod elle;
mod evidence;
mod faults;
mod knossos;
mod page;
mod series;
mod stored_run;
mod tables;
#[cfg(test)]
mod tests;
mod text;
mod worker_timelines;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};

use crate::history::store::Store;
use charts::{Drawing, LeaderTerm};
use clock::Clock;
use faults::Fault;
use page::Page;
use series::Series;
use stored_run::StoredRun;

/// The file name of the report page.
const REPORT_FILE: &str = "report.html";
/// The file name of the script that replays the run.
const REPRO_SCRIPT: &str = "repro.sh";
/// The files in a run's directory that the report links to, if they exist.
const LINKED_FILES: [&str; 9] = [
    "test.json",
    "results.json",
    "history.jsonl",
    "history.edn",
    "endings.json",
    "links.json",
    "gaps.json",
    "elle-append.edn",
    REPRO_SCRIPT,
];

/// Writes the report for a finished run. Errors and panics are only printed, so that they cannot affect the verdict.
pub(crate) fn write_best_effort(store: &Store) {
    let wrote = catch_unwind(AssertUnwindSafe(|| write(store))).unwrap_or_else(|_| Err(anyhow!("it panicked")));
    if let Err(error) = wrote {
        eprintln!("cannot write the report: {error:#}");
    }
}

/// Regenerates the reports of stored runs, and prints how long each kind of fault blocked writes.
pub(crate) fn regenerate(runs: &[PathBuf]) -> Result<()> {
    let mut faults = Vec::new();
    for run in runs {
        let store = Store::open(run)?;
        faults.extend(write(&store).with_context(|| run.display().to_string())?);
        println!("{}", store.file(REPORT_FILE).display());
    }
    print!("{}", faults::gap_table(&faults));
    Ok(())
}

/// Writes the report, charts and exports, and returns the run's faults.
fn write(store: &Store) -> Result<Vec<Fault>> {
    let stored = StoredRun::read(store)?;
    let clock = Clock::of(&stored.ops, stored.until);
    let (faults, remarks) = faults::of(&stored, &clock);
    let series = Series::of(&stored);
    let steps = series.steps.len();
    let lives = worker_timelines::of(&stored.events, &clock, series.length, steps);

    let drawing = Drawing { stored: &stored, faults: &faults, series: &series };
    let replicas = stored.test.as_ref().map_or(1, |test| test.replicas);
    let charts = [
        ("faults.svg", drawing.faults()?),
        ("rate.svg", drawing.rate()?),
        ("gaps.svg", drawing.gaps()?),
        ("latency-raw.svg", drawing.latency(false)?),
        ("latency-quantiles.svg", drawing.latency(true)?),
        ("leaders.svg", drawing.leaders(&leader_terms(&stored, &clock), replicas)?),
        ("workers.svg", drawing.workers(&lives)?),
    ];
    charts.iter().try_for_each(|(name, svg)| save(store, name, svg))?;
    export(store, &stored, &clock)?;

    let again = again(&stored);
    let head = "#!/bin/sh\n# Runs this run's schedule again, beside it.\ncd \"$(dirname \"$0\")/..\" || exit 2\n";
    save(store, REPRO_SCRIPT, &format!("{head}{again}\n"))?;
    std::fs::set_permissions(store.file(REPRO_SCRIPT), Permissions::from_mode(0o755))?;

    let evidence = evidence::of(&stored);
    let files = linked_files(store, &charts);
    let page = Page {
        drawing,
        remarks: &remarks,
        evidence: &evidence,
        lives: &lives,
        charts: &charts,
        files: &files,
        again: &again,
    };
    save(store, REPORT_FILE, &page.html())?;
    Ok(faults)
}

fn save(store: &Store, name: &str, text: &str) -> Result<()> {
    let path = store.file(name);
    std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn export(store: &Store, stored: &StoredRun, clock: &Clock) -> Result<()> {
    save(store, "elle-append.edn", &elle::export(&stored.ops, &stored.events))?;
    std::fs::create_dir_all(store.file("knossos"))?;
    for (worker, history) in knossos::export(&stored.ops, &stored.events, clock) {
        let plain = |letter: char| match letter {
            '/' => '+',
            'a'..='z' | 'A'..='Z' | '0'..='9' | '-' | '_' | '.' => letter,
            _ => '-',
        };
        let name: String = worker.chars().map(plain).collect();
        save(store, &format!("knossos/mutex-{name}.edn"), &history)?;
    }
    Ok(())
}

/// Lists the run's files that the report page links to.
fn linked_files(store: &Store, charts: &[(&str, String)]) -> Vec<String> {
    let known = LINKED_FILES.iter().map(|name| (*name).to_owned());
    let charts = charts.iter().map(|(name, _)| (*name).to_owned());
    let logs = (1..=64).map(|replica| format!("log-{replica}.jsonl"));
    let directories = ["knossos/".to_owned(), "nodes/".to_owned()];
    known.chain(charts).chain(logs).chain(directories).filter(|name| store.file(name).exists()).collect()
}

/// Returns the command that replays the run from its parent directory, including any planted bug.
fn again(stored: &StoredRun) -> String {
    let mutant = stored.test.as_ref().and_then(|test| test.options["mutant"].as_str()).unwrap_or_default();
    let planted = if mutant.is_empty() { String::new() } else { format!("REMUDA_MUTANT={} ", quoted(mutant)) };
    format!("{planted}remuda-jepsen replay {} --store .", quoted(&stored.name))
}

/// Quotes an argument for the shell if necessary.
fn quoted(word: &str) -> String {
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "-_./:=".contains(letter);
    if word.chars().all(plain) && !word.is_empty() {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

/// Returns the time span and leader of each term, omitting terms that began after the last call.
fn leader_terms(stored: &StoredRun, clock: &Clock) -> Vec<LeaderTerm> {
    let begins = stored.terms.iter().map(|(revision, _)| clock.by(*revision));
    let ends = begins.clone().skip(1).chain([stored.until]);
    let reign = |((from, until), (_, term)): ((u64, u64), &(u64, u64))| LeaderTerm {
        from,
        until,
        leader: stored.leaders.get(term).copied(),
    };
    begins.zip(ends).zip(&stored.terms).map(reign).filter(|reign| reign.from < reign.until).collect()
}
