//! The `remuda explain` command, which describes a reason code and what to do about it. It works without a cluster.
//!
//! Each reason is defined next to the code that reports it: API errors in `remuda_wire::reasons`, worker state reasons
//! in `remuda_wire::state_reasons`, cluster health checks in `remuda_wire::health_checks`, and the CLI's own reasons
//! here and in `error.rs`.

use std::collections::BTreeMap;

use remuda_wire::{health_checks, reasons, state_reasons};

use crate::args::ExplainArgs;
use crate::error::{
    CLIENT_ERROR_REASONS, CLUSTER_REPLACED, Failure, REPLICA_DUPLICATED, REPLICA_REMOVED, RESTORE_REFUSAL_REASONS,
};
use crate::output::{self, terminal};

/// The error codes that the CLI itself reports for jobs and benchmarks, each as name, meaning and remedy.
const JOB_ERROR_REASONS: [(&str, &str, &str); 5] = [
    (
        "JOB_TIMED_OUT",
        "The job was stopped because it ran for longer than its `--timeout`.",
        "Read its output with `remuda logs` to see how far it got, or raise the timeout.",
    ),
    (
        "NOT_FOUND",
        "The job could not be started: the worker has no such command.",
        "Check the command's spelling. It is looked up on the worker, using the job's PATH.",
    ),
    (
        "NOT_EXECUTABLE",
        "The job could not be started: the file cannot be executed on the worker.",
        "Check the file's permissions and its `#!` line. A script's interpreter must be installed on the worker.",
    ),
    ("LET_GO", "The program that had leased the worker stopped renewing the lease.", "Acquire a worker again."),
    (
        "NOT_BACK_IN_TIME",
        "During `remuda bench`, a returned worker did not become available again in time.",
        "Run `remuda returns list` to see what happened to the worker.",
    ),
];

/// The error codes that the Python client reports, each as name, meaning and remedy.
const PYTHON_CLIENT_REASONS: [(&str, &str, &str); 3] = [
    (
        "CLIENT_CLOSED",
        "The client was closed before or during the call.",
        "Close a client only when nothing uses it any more.",
    ),
    (
        "LEASE_UNCONFIRMED",
        "A `with` block ended when its lease may already have expired, and the worker could not be returned.",
        "Repeat the work, because another job may have used the worker meanwhile.",
    ),
    (
        "OUTPUT_LOST",
        "The command finished, but part of its output was lost because it went unread for too long or the worker's \
         disk was full.",
        "Read the output while the command runs, or have the command write it into a file.",
    ),
];

/// The explanation of one error code that `remuda explain` prints.
struct ReasonEntry {
    name: &'static str,
    /// The category of the error code, such as `reported by the client`, which is shown as a heading.
    of: &'static str,
    meaning: &'static str,
    remedy: &'static str,
}

fn all_reasons() -> impl Iterator<Item = ReasonEntry> {
    type ReasonRow = (&'static str, &'static str, &'static str);
    let entry = |of: &'static str| move |(name, meaning, remedy): ReasonRow| ReasonEntry { name, of, meaning, remedy };
    let reasons = state_reasons::all().map(|row| ReasonEntry {
        name: row.name,
        of: row.of,
        meaning: row.meaning,
        remedy: row.remedy,
    });
    let own = CLIENT_ERROR_REASONS.into_iter().map(entry("reported by the client"));
    let replica_reasons =
        [CLUSTER_REPLACED, REPLICA_DUPLICATED, REPLICA_REMOVED].into_iter().chain(RESTORE_REFUSAL_REASONS);
    let replica_reasons = replica_reasons.map(entry("reported by a replica"));
    let checks =
        health_checks::ALL.iter().map(|kind| (kind.name, kind.meaning, kind.remedy)).map(entry("cluster health check"));
    let clients = JOB_ERROR_REASONS.into_iter().chain(PYTHON_CLIENT_REASONS).map(entry("reported by the client"));
    own.chain(replica_reasons).chain(clients).chain(checks).chain(reasons)
}

/// Prints the explanation of an error code. Some codes have several, such as `DISK_LOW`, which applies to both replicas
/// and workers.
pub(crate) fn explain_reason(args: &ExplainArgs) -> Result<(), Failure> {
    let Some(name) = &args.reason else { return list_reasons() };
    match format_explanation(name) {
        Some(text) => output::print_line(&text),
        None => Err(Failure::NotFound(format!("unknown reason {name}; `remuda explain` lists all reasons"))),
    }
}

fn format_explanation(name: &str) -> Option<String> {
    let name = name.trim_end_matches(':').to_uppercase();
    let call = reasons::find(&name).map(|reason| reasons::explain(reason).trim_end().to_owned());
    let others = all_reasons().filter(|entry| entry.name == name).map(|ReasonEntry { name, of, meaning, remedy }| {
        let todo = if remedy.is_empty() { "No action is needed." } else { remedy };
        format!("{name} ({of})\n\n{meaning}\n\nWhat to do: {todo}")
    });
    let found: Vec<String> = call.into_iter().chain(others).collect();
    (!found.is_empty()).then(|| found.join("\n\n"))
}

/// Prints all error codes for a terminal, grouped by what they apply to and sorted by name.
fn print_reasons_by_subject() -> Result<(), Failure> {
    let calls = reasons::ALL.iter().map(|reason| ("API error", reason.name, reason.meaning));
    let mut subjects: BTreeMap<&str, BTreeMap<&str, &str>> = BTreeMap::new();
    for (of, name, meaning) in calls.chain(all_reasons().map(|entry| (entry.of, entry.name, entry.meaning))) {
        subjects.entry(of).or_default().insert(name, meaning);
    }
    let lines = |words: BTreeMap<&str, &str>| {
        words.iter().map(|(name, meaning)| format!("\n  {name:24} {meaning}")).collect::<String>()
    };
    let groups: Vec<String> = subjects.into_iter().map(|(of, words)| format!("{of}:{}", lines(words))).collect();
    output::print_line(&terminal::fit_to_terminal_width(&groups.join("\n\n")))
}

fn list_reasons() -> Result<(), Failure> {
    if terminal::stdout_is_terminal() {
        return print_reasons_by_subject();
    }
    let calls = reasons::ALL.iter().map(|reason| (reason.name, reason.meaning));
    let others = all_reasons().map(|entry| (entry.name, entry.meaning));
    calls.chain(others).try_for_each(|(name, meaning)| output::print_line(&format!("{name:24} {meaning}")))
}

#[cfg(test)]
mod tests {
    use remuda_client::reason;

    use super::*;

    /// Finds the upper-case reason codes that appear in `source` between `before` and `after`.
    fn reason_codes_between<'a>(source: &'a str, before: &'a str, after: &'a str) -> impl Iterator<Item = &'a str> {
        let words = source.split(before).skip(1).filter_map(move |rest| Some(rest.split_once(after)?.0));
        let is_name = |word: &str| word.bytes().all(|letter| letter.is_ascii_uppercase() || letter == b'_');
        words.filter(move |word| !word.is_empty() && is_name(word))
    }

    #[test]
    fn every_reported_reason_has_an_explanation() {
        // The reason tables are matched exhaustively against the replicas' types where they are defined.
        let cluster = reasons::ALL.iter().map(|reason| reason.name).chain(state_reasons::all().map(|row| row.name));
        let known = cluster.chain(remuda_server::health::cluster::names()).chain(reason::ALL.iter().copied());

        // These reasons have no table, so extract them from the source code that reports them.
        let jobs: Vec<_> =
            reason_codes_between(include_str!("../../agent/supervisor/serve.rs"), "format!(\"", ": ").collect();
        let commands: Vec<_> = reason_codes_between(include_str!("../error.rs"), "    \"", "\",").collect();
        let python: Vec<_> = [
            include_str!("../../clients/python/remuda/_acquire.py"),
            include_str!("../../clients/python/remuda/_connections.py"),
            include_str!("../../clients/python/remuda/_execution.py"),
            include_str!("../../clients/python/remuda/_lease.py"),
            include_str!("../../clients/python/remuda/_process.py"),
        ]
        .into_iter()
        .flat_map(|source| reason_codes_between(source, "rror(\"", "\", "))
        .collect();

        for (found, word) in [(&jobs, "NOT_FOUND"), (&commands, "CLUSTER_ALIVE"), (&python, "OUTPUT_LOST")] {
            assert!(found.contains(&word), "{word} was not found in the source: {found:?}");
        }
        for name in known.chain(jobs).chain(commands).chain(python) {
            assert!(format_explanation(name).is_some_and(|text| text.contains("What to do: ")), "{name}");
        }
    }

    #[test]
    fn ignores_case_and_trailing_colon() {
        assert_eq!(format_explanation("NO_SUCH_REASON"), None);
        assert_eq!(format_explanation("flapping"), format_explanation("FLAPPING"));
        assert!(format_explanation("REPLICA_REMOVED:").is_some());
        // `DISK_LOW` is an API error, a health check and a worker state reason.
        assert!(format_explanation("DISK_LOW").is_some_and(|text| text.matches("What to do: ").count() == 3));
        let unknown = ExplainArgs { reason: Some("NO_SUCH_REASON".into()) };
        assert_eq!(explain_reason(&unknown).err().map(|failure| failure.status()), Some(3));
    }
}
