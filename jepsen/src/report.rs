//! The report of a run: a page that needs nothing but itself, its charts as files, and exports for other checkers.
//!
//! ```text
//!   history.jsonl, log-N.jsonl ──> Stored ──┬──> charts, tables, evidence ──> report.html, *.svg
//!   results.json, test.json                 └──> knossos/*.edn, elle-append.edn, repro.sh
//! ```
//!
//! All of it is made from what a run has stored, so that it can be made anew for any run.
//!
//! Invariants
//! * A run's verdict is what the judges said; whatever happens here does not change it.
//!
//! Never here: a judgment.

mod charts;
mod clock;
mod elle;
mod evidence;
mod faults;
mod knossos;
mod lives;
mod page;
mod series;
mod stored;
mod tables;
#[cfg(test)]
mod tests;
mod words;

use std::fmt::Write as _;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};

use crate::store::Store;
use charts::{Drawing, LeaderTerm};
use clock::Clock;
use faults::{Fault, failovers, percentile};
use page::Page;
use series::Series;
use stored::StoredRun;
#[cfg(test)]
pub(crate) use words::is_judge;

/// The page.
const PAGE: &str = "report.html";
/// The line that runs it again, as a script.
const REPRO: &str = "repro.sh";
/// What a run's folder has beside it, where it has it.
const FILES: [&str; 9] = [
    "test.json",
    "results.json",
    "history.jsonl",
    "history.edn",
    "endings.json",
    "links.json",
    "gaps.json",
    "elle-append.edn",
    REPRO,
];

/// Writes the report at the end of a run, whose verdict stands already: what goes wrong here is printed, and nothing more.
pub(crate) fn beside(store: &Store) {
    let wrote = catch_unwind(AssertUnwindSafe(|| write(store))).unwrap_or_else(|_| Err(anyhow!("it panicked")));
    if let Err(error) = wrote {
        eprintln!("there is no report: {error:#}");
    }
}

/// Writes the reports of stored runs, and says how long their faults kept the clusters from writing.
pub(crate) fn anew(runs: &[PathBuf]) -> Result<()> {
    let mut faults = Vec::new();
    for run in runs {
        let store = Store::open(run)?;
        faults.extend(write(&store).with_context(|| run.display().to_string())?);
        println!("{}", store.file(PAGE).display());
    }
    print!("{}", gaps(&faults));
    Ok(())
}

/// Writes everything; the run's faults.
fn write(store: &Store) -> Result<Vec<Fault>> {
    let stored = StoredRun::read(store)?;
    let clock = Clock::of(&stored.ops, stored.until);
    let (faults, remarks) = faults::of(&stored, &clock);
    let series = Series::of(&stored);
    let steps = series.steps.len();
    let lives = lives::of(&stored.events, &clock, series.length, steps);
    let drawing = Drawing { stored: &stored, faults: &faults, series: &series };
    let replicas = stored.test.as_ref().map_or(1, |test| test.replicas);
    let charts = [
        ("faults.svg", drawing.faults()?),
        ("rate.svg", drawing.rate()?),
        ("gaps.svg", drawing.gaps()?),
        ("latency-raw.svg", drawing.latency(false)?),
        ("latency-quantiles.svg", drawing.latency(true)?),
        ("leaders.svg", drawing.leaders(&reigns(&stored, &clock), replicas)?),
        ("workers.svg", drawing.workers(&lives)?),
    ];
    charts.iter().try_for_each(|(name, svg)| save(store, name, svg))?;
    export(store, &stored, &clock)?;
    let again = again(&stored);
    let head = "#!/bin/sh\n# Runs this run's schedule again, beside it.\ncd \"$(dirname \"$0\")/..\" || exit 2\n";
    save(store, REPRO, &format!("{head}{again}\n"))?;
    std::fs::set_permissions(store.file(REPRO), Permissions::from_mode(0o755))?;
    let evidence = evidence::of(&stored);
    let files = beside_it(store, &charts);
    let page = Page {
        drawing,
        remarks: &remarks,
        evidence: &evidence,
        lives: &lives,
        charts: &charts,
        files: &files,
        again: &again,
    };
    save(store, PAGE, &page.html())?;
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

/// The files that a reader of the page may want.
fn beside_it(store: &Store, charts: &[(&str, String)]) -> Vec<String> {
    let known = FILES.iter().map(|name| (*name).to_owned());
    let charts = charts.iter().map(|(name, _)| (*name).to_owned());
    let logs = (1..=64).map(|replica| format!("log-{replica}.jsonl"));
    let folders = ["knossos/".to_owned(), "nodes/".to_owned()];
    known.chain(charts).chain(logs).chain(folders).filter(|name| store.file(name).exists()).collect()
}

/// The line that runs it again from the folder that it is in, with the bug that was planted.
fn again(stored: &StoredRun) -> String {
    let mutant = stored.test.as_ref().and_then(|test| test.options["mutant"].as_str()).unwrap_or_default();
    let planted = if mutant.is_empty() { String::new() } else { format!("REMUDA_MUTANT={} ", quoted(mutant)) };
    format!("{planted}remuda-jepsen replay {} --store .", quoted(&stored.name))
}

/// A word that a shell takes as it is.
fn quoted(word: &str) -> String {
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "-_./:=".contains(letter);
    if word.chars().all(plain) && !word.is_empty() {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

/// Who led when. A term that began after the last call is none of the history's.
fn reigns(stored: &StoredRun, clock: &Clock) -> Vec<LeaderTerm> {
    let begins = stored.terms.iter().map(|(revision, _)| clock.by(*revision));
    let ends = begins.clone().skip(1).chain([stored.until]);
    let reign = |((from, until), (_, term)): ((u64, u64), &(u64, u64))| LeaderTerm {
        from,
        until,
        leader: stored.leaders.get(term).copied(),
    };
    begins.zip(ends).zip(&stored.terms).map(reign).filter(|reign| reign.from < reign.until).collect()
}

/// The longest write gaps by kind of fault, as a table for documents.
fn gaps(faults: &[Fault]) -> String {
    let mut text = String::from("| fault | times | no write for: p50 | p99 | longest |\n|---|---|---|---|---|\n");
    for (kind, gaps) in failovers(faults) {
        let [half, most, longest] =
            [50, 99, 100].map(|percent| percentile(&gaps, percent).map_or("–".into(), words::duration));
        let _ = writeln!(text, "| `{kind}` | {} | {half} | {most} | {longest} |", gaps.len());
    }
    text
}
