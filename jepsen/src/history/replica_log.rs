//! Parses the committed log that each replica serves on its admin port into the checkers' types.
//!
//! A dump has one JSON `LogEntry` per line and revision. For revisions whose commands the replica has purged, it has
//! only the entries with events. All replicas' dumps must agree where they overlap, and the checkers use their union.
//!
//! # Invariants
//! * Gaps are never filled in. A dump that starts late or ends with an error records that fact.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use remuda_tests::guarantees::history::{Committed, Condition, Event, Statement};
use serde_json::Value;

use crate::plan::pools::{POOL, short_name};

/// The steps of the default cleaning plan, which the workers of [`POOL`] use.
const DEFAULT_CLEANING_STEPS: [&str; 8] = ["stop", "strays", "mounts", "files", "temp", "ipc", "sockets", "baseline"];

/// A cleaning run that the registry accepted as clean, with any contrary evidence from its receipt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AcceptedRun {
    /// The revision at which the run was reported.
    pub(crate) revision: u64,
    /// The ordinal of the first event that the report caused.
    pub(crate) ordinal: u32,
    /// The worker that was cleaned.
    pub(crate) worker: String,
    /// The names of the steps that were not observed to be done.
    pub(crate) unobserved_steps: Vec<String>,
    /// The names of the health probes that did not pass.
    pub(crate) failed: Vec<String>,
}

/// The parsed log of one replica.
#[derive(Debug, Default)]
pub(crate) struct Dump {
    /// The replica's slot.
    pub(crate) replica: u64,
    /// Events by revision.
    pub(crate) entries: BTreeMap<u64, Vec<Event>>,
    /// State digests by revision.
    pub(crate) digests: BTreeMap<u64, String>,
    /// The hashes of the replicated log entries, by revision.
    pub(crate) frames: BTreeMap<u64, String>,
    /// The committed requests by revision, starting at `requests_from`.
    pub(crate) requests: BTreeMap<u64, Vec<Committed>>,
    /// The first revision for which the replica still has the commands.
    pub(crate) requests_from: u64,
    /// The cleaning runs accepted as clean, by revision, as far back as the replica has the commands.
    pub(crate) accepted: BTreeMap<u64, Vec<AcceptedRun>>,
    /// The last revision in the dump.
    pub(crate) last: u64,
    /// The errors that the replica reported in the dump.
    pub(crate) errors: Vec<String>,
}

/// The merged logs of all replicas.
#[derive(Debug, Default)]
pub(crate) struct Logs {
    /// The committed events.
    pub(crate) events: Vec<Event>,
    /// The committed requests that have an id.
    pub(crate) requests: Vec<Committed>,
    /// The revision from which at least one replica has all requests.
    pub(crate) requests_from: u64,
    /// The cleaning runs that were accepted as clean.
    pub(crate) accepted: Vec<AcceptedRun>,
    /// The last revision in any replica's dump.
    pub(crate) last: u64,
    /// Each replica's digests and entry hashes, for `same_state` to compare.
    pub(crate) statements: Vec<Statement>,
}

impl Logs {
    /// Returns a copy with `events` in place of the original events and without accepted runs. This is used to check
    /// one cluster of a restore run.
    pub(crate) fn with_events(&self, events: Vec<Event>) -> Self {
        let Self { requests, requests_from, last, statements, .. } = self;
        let requests = requests.clone();
        let statements = statements.clone();
        Self { events, requests, requests_from: *requests_from, accepted: Vec::new(), last: *last, statements }
    }
}

/// Reads one replica's dump, ignoring a final line that was truncated when the harness exited.
pub(crate) fn read(path: &Path, replica: u64) -> Result<Dump> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut dump = Dump { replica, ..Dump::default() };
    let mut lines = text.lines().enumerate().peekable();
    while let Some((number, line)) = lines.next() {
        match serde_json::from_str::<Value>(line) {
            Ok(message) => dump.take(&message),
            Err(_) if lines.peek().is_none() && !text.ends_with('\n') => {}
            Err(error) => return Err(error).with_context(|| format!("{}:{}", path.display(), number + 1)),
        }
    }
    Ok(dump)
}

impl Dump {
    fn take(&mut self, message: &Value) {
        if let Some(error) = message["error"].as_str() {
            self.errors.push(error.to_owned());
            return;
        }

        let revision = number(&message["revision"]);
        self.last = self.last.max(revision);
        if let Some(hash) = message["entryHash"].as_str() {
            self.frames.insert(revision, hash.to_owned());
        }
        if let Some(digest) = message["digest"].as_str() {
            self.digests.insert(revision, digest.to_owned());
        }
        if message["commandsUnknown"] == true {
            self.requests_from = self.requests_from.max(revision + 1);
        }

        let commands = || message["commands"].as_array().into_iter().flatten();
        let log_time = number(&message["logTimeMs"]);
        let requests: Vec<Committed> =
            commands().filter_map(|command| committed(command, revision, log_time)).collect();
        if !requests.is_empty() {
            self.requests.insert(revision, requests);
        }
        let accepted: Vec<AcceptedRun> = commands().filter_map(|command| accepted(command, revision)).collect();
        if !accepted.is_empty() {
            self.accepted.insert(revision, accepted);
        }

        for event in message["events"].as_array().into_iter().flatten() {
            let event = event_from(event);
            let entry = self.entries.entry(event.revision).or_default();
            // A restarted dump repeats revisions, so skip duplicate events.
            if !entry.iter().any(|known| known.ordinal == event.ordinal) {
                entry.push(event);
            }
        }
    }
}

/// Extracts a command's request, if it has an id. The request had an effect unless it was refused, was a replay of an
/// earlier result, or was only queued.
fn committed(command: &Value, revision: u64, log_time: u64) -> Option<Committed> {
    let request_id = command["request"]["requestId"].as_str()?.to_owned();
    let result = &command["result"];
    let refused = result["refused"].as_str().is_some_and(|reason| !reason.is_empty());
    let effect = !refused && number(&result["firstRevision"]) == 0 && result["kind"] != "QUEUED";
    Some(Committed { revision, log_time, request_id, effect })
}

/// Extracts the cleaning run from a command, if the command's verdict is clean.
fn accepted(command: &Value, revision: u64) -> Option<AcceptedRun> {
    let receipt = command["receipt"].as_object()?;
    let result = &command["result"];
    if result["verdict"] != "CLEAN" {
        return None;
    }

    let of = |part: &str, is_ok: fn(&Value) -> bool| {
        let all = receipt.get(part).and_then(Value::as_array).into_iter().flatten();
        all.filter(|one| !is_ok(one)).map(|one| one["name"].as_str().unwrap_or_default().to_owned()).collect()
    };
    let worker = short_name(result["worker"].as_str().unwrap_or_default());
    let mut unobserved_steps: Vec<String> =
        of("steps", |step| step["observed"] == true && step["outcome"] == "OUTCOME_DONE");

    // Also require every step of the plan, because a run that only stops the job has a flawless receipt but has cleaned
    // nothing. A run without any step only repeats the health check of a worker that has been cleaned.
    let named: Vec<String> = of("steps", |_| false);
    if worker.split('/').next() == Some(POOL) && !named.is_empty() {
        unobserved_steps
            .extend(DEFAULT_CLEANING_STEPS.map(str::to_owned).into_iter().filter(|step| !named.contains(step)));
    }

    Some(AcceptedRun {
        revision,
        ordinal: u32::try_from(number(&command["firstEvent"])).unwrap_or(0),
        worker,
        unobserved_steps,
        failed: of("probes", |probe| probe["passed"] == true),
    })
}

/// Merges the replicas' dumps. Contradictions are preserved in the statements, where `same_state` detects them.
pub(crate) fn merge(dumps: &[Dump]) -> Logs {
    let requests_from = dumps.iter().map(|dump| dump.requests_from).min().unwrap_or(0);
    let mut logs = Logs { requests_from, ..Logs::default() };
    let mut entries: BTreeMap<u64, &Vec<Event>> = BTreeMap::new();
    let mut requests: BTreeMap<u64, &Vec<Committed>> = BTreeMap::new();
    let mut accepted: BTreeMap<u64, &Vec<AcceptedRun>> = BTreeMap::new();

    for dump in dumps {
        logs.last = logs.last.max(dump.last);
        requests.extend(dump.requests.iter().map(|(revision, commands)| (*revision, commands)));
        accepted.extend(dump.accepted.iter().map(|(revision, commands)| (*revision, commands)));
        for (revision, events) in &dump.entries {
            entries.entry(*revision).or_insert(events);
            let value = format!("{:016x}", hash(events));
            logs.statements.push(Statement { replica: dump.replica, revision: *revision, value, of: "entry".into() });
        }
        for (of, digests) in [("state", &dump.digests), ("frame", &dump.frames)] {
            for (revision, value) in digests {
                let replica = dump.replica;
                let value = value.clone();
                logs.statements.push(Statement { replica, revision: *revision, value, of: of.into() });
            }
        }
    }

    // If one replica has events at a revision that another has passed without any, record that as a contradiction.
    for dump in dumps {
        let from = dump.entries.keys().next().copied().unwrap_or(u64::MAX);
        for revision in entries.range(from.min(dump.last)..=dump.last).map(|(revision, _)| *revision) {
            if !dump.entries.contains_key(&revision) {
                let replica = dump.replica;
                let value = "nothing".to_owned();
                logs.statements.push(Statement { replica, revision, value, of: "entry".into() });
            }
        }
    }

    logs.events = entries.into_values().flatten().cloned().collect();
    // Name the waiters only after merging. A dump that starts late knows fewer jobs, and would appear to contradict the
    // others.
    name_waiters(&mut JobsByWaiter::new(), logs.events.iter_mut());
    logs.requests = requests.into_values().flatten().cloned().collect();
    logs.accepted = accepted.into_values().flatten().cloned().collect();
    logs
}

/// Hashes the JSON encoding of `events` with FNV-1a.
fn hash(events: &[Event]) -> u64 {
    let text = serde_json::to_vec(events).expect("events can be serialized as JSON");
    text.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Reads a number that may be encoded as a string, as 64-bit integers are in protobuf JSON. Returns zero if it is
/// absent.
pub(crate) fn number(value: &Value) -> u64 {
    value.as_u64().or_else(|| value.as_str().and_then(|text| text.parse().ok())).unwrap_or(0)
}

/// The event kinds that change neither a worker's state nor its cleaning run. Their `from` and `to` states are equal.
const NON_TRANSITION_KINDS: [&str; 19] = [
    "RUN_ASSIGNED",
    "RUN_QUEUED",
    "RUN_STARTED",
    "LEASE_CLAIMED",
    "AGENT_SILENT",
    "AGENT_BACK",
    "JOB_INTERRUPTED",
    "WORKER_CORDONED",
    "WORKER_UNCORDONED",
    "WORKER_DRAINING",
    "NEXT_ORDERED",
    "WORKER_RELEASED",
    "LABELS_CHANGED",
    "LABELS_KEPT",
    "RETIRED_ACKNOWLEDGED",
    "WORKER_DECLARED",
    "WORKER_FENCED",
    "WORKER_SUSPECTED",
    "HOLDER_STOPPED",
];

/// Converts a JSON event from the public API to the checkers' `Event`.
pub(crate) fn event_from(event: &Value) -> Event {
    let text = |key: &str| event[key].as_str().unwrap_or_default();
    let kind = text("kind");
    let moves = !NON_TRANSITION_KINDS.contains(&kind);
    let small = |key: &str| u32::try_from(number(&event[key])).unwrap_or(u32::MAX);
    let detail = text("detail");
    let agent = match kind {
        "SESSION_OPENED" | "SESSION_ENDED" => between(detail, "agent ", ","),
        _ => "",
    };
    let waiter = if kind.starts_with("WAITER_") { detail } else { "" };
    let has_actor = kind == "WORKER_DRAINING" || (kind == "WORKER_RETURNING" && text("cause") == "RETURNED");

    Event {
        revision: number(&event["revision"]),
        ordinal: small("ordinal"),
        term: number(&event["term"]),
        log_time: number(&event["logTimeMs"]),
        kind: to_camel_case(kind),
        worker: short_name(text("worker")),
        from: moves.then(|| condition(text("from"))).flatten(),
        to: moves.then(|| condition(text("to"))).flatten(),
        cause: to_camel_case(text("cause")),
        epoch: number(&event["epoch"]),
        run: number(&event["run"]),
        attempt: small("attempt"),
        job: text("jobId").to_owned(),
        agent: agent.to_owned(),
        actor: if has_actor { text("actor") } else { "" }.to_owned(),
        // Waiter events keep the waiter's id here, so that `name_waiters` can match them up later.
        verdict: if waiter.is_empty() {
            to_camel_case(detail.split("; ").next().unwrap_or_default())
        } else {
            waiter.to_owned()
        },
        deadline: 0,
    }
}

/// A map from waiter id to job id.
pub(crate) type JobsByWaiter = BTreeMap<String, String>;

/// Fills in the job of each `WaiterEnded` event from the matching `WaiterQueued` event.
///
/// `known` accumulates the queued waiters across calls, so a watch that starts mid-wait can use those from the log.
pub(crate) fn name_waiters<'a>(known: &mut JobsByWaiter, events: impl Iterator<Item = &'a mut Event>) {
    for event in events {
        match event.kind.as_str() {
            "WaiterQueued" => {
                known.insert(event.verdict.clone(), event.job.clone());
            }
            "WaiterEnded" => event.job = known.get(&event.verdict).cloned().unwrap_or_default(),
            _ => {}
        }
    }
}

/// Fills in the agent of each worker event from `agents`, because only session events name their agent.
pub(crate) fn name_agents<'a>(events: impl Iterator<Item = &'a mut Event>, agents: &BTreeMap<String, String>) {
    for event in events.filter(|event| event.agent.is_empty()) {
        // The workers of lifecycle scripts no longer exist at the end of a run.
        let agent = agents.get(&event.worker).cloned().or_else(|| crate::plan::scripts::agent_of(&event.worker));
        event.agent = agent.unwrap_or_default();
    }
}

fn between<'a>(text: &'a str, before: &str, after: &str) -> &'a str {
    let rest = text.split_once(before).map_or("", |(_, rest)| rest);
    rest.split_once(after).map_or(rest, |(found, _)| found)
}

/// Converts a name such as `SESSION_OPENED` to `SessionOpened`.
fn to_camel_case(name: &str) -> String {
    let mut result = String::with_capacity(name.len());
    for part in name.split('_') {
        let mut characters = part.chars();
        result.extend(characters.next().map(|first| first.to_ascii_uppercase()));
        result.extend(characters.map(|character| character.to_ascii_lowercase()));
    }
    result
}

/// Parses a worker state from its protobuf name, such as `STATE_BUSY`.
pub(crate) fn condition(state: &str) -> Option<Condition> {
    Some(match state.strip_prefix("STATE_")? {
        "CLEANING" => Condition::Cleaning,
        "READY" => Condition::Ready,
        "AVAILABLE" => Condition::Available,
        "BUSY" => Condition::Busy,
        "MAINTENANCE" => Condition::Maintenance,
        "LOST" => Condition::Lost,
        "RETIRED" => Condition::Retired,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: &str = concat!(
        r#"{"revision":"4","term":"1","entryHash":"f4","events":[{"revision":"4","term":"1","kind":"WORKER_LEASED","#,
        r#""worker":"pools/p/workers/w","from":"STATE_AVAILABLE","to":"STATE_BUSY","#,
        r#""epoch":"9","jobId":"j"}],"digest":"aa"}"#,
        "\n",
        r#"{"revision":"6","events":[{"revision":"6","kind":"WAITER_QUEUED","jobId":"k","detail":"waiter 5"}]}"#,
        "\n",
        r#"{"revision":"7","events":[{"revision":"7","kind":"WAITER_ENDED","cause":"DROPPED","detail":"waiter 5"}]}"#,
        "\n",
        r#"{"revision":"9","commands":[]}"#,
        "\n",
        r#"{"revi"#
    );

    fn dumped(replica: u64, text: &str) -> Dump {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        read(file.path(), replica).unwrap()
    }

    #[test]
    fn ignores_truncated_last_line() {
        let dump = dumped(1, LINES);
        assert_eq!((dump.last, dump.entries.len(), dump.digests[&4].as_str()), (9, 3, "aa"));
        let leased = &dump.entries[&4][0];
        assert_eq!((leased.worker.as_str(), leased.epoch, leased.to), ("p/w", 9, Some(Condition::Busy)));
        assert_eq!(leased.kind, "WorkerLeased");
        assert_eq!(merge(&[dump]).events[2].job, "k", "the end of a wait has its job");
    }

    #[test]
    fn extracts_failures_from_accepted_receipt() {
        let text = concat!(
            r#"{"revision":"5","commands":[{"kind":"COMPLETE_CLEANING","#,
            r#""result":{"verdict":"CLEAN","worker":"pools/p/workers/w"},"#,
            r#""receipt":{"steps":[{"name":"stop","observed":true,"outcome":"OUTCOME_DONE"},"#,
            r#"{"name":"files","outcome":"OUTCOME_DONE"}],"#,
            r#""probes":[{"name":"check","outcome":"OUTCOME_FAILED"}]}},"#,
            r#"{"kind":"COMPLETE_CLEANING","result":{"verdict":"UNCLEAN"},"receipt":{"steps":[{"name":"files"}]}}]}"#,
            "\n"
        );
        let worker = "p/w".to_owned();
        let unobserved_steps = vec!["files".to_owned()];
        let failed = vec!["check".to_owned()];
        assert_eq!(
            merge(&[dumped(1, text)]).accepted,
            [AcceptedRun { revision: 5, ordinal: 0, worker, unobserved_steps, failed }]
        );
    }

    #[test]
    fn missing_step_counts_as_unobserved() {
        let text = concat!(
            r#"{"revision":"5","commands":[{"result":{"verdict":"CLEAN","worker":"pools/default/workers/w"},"#,
            r#""receipt":{"steps":[{"name":"stop","observed":true,"outcome":"OUTCOME_DONE"}]}}]}"#,
            "\n"
        );
        assert_eq!(merge(&[dumped(1, text)]).accepted[0].unobserved_steps, DEFAULT_CLEANING_STEPS[1..]);
    }

    #[test]
    fn names_job_for_watch_that_starts_mid_wait() {
        let mut log = merge(&[dumped(1, LINES)]).events;
        let mut waiting = JobsByWaiter::new();
        name_waiters(&mut waiting, log.iter_mut());
        let mut seen = dumped(2, LINES).entries.remove(&7).unwrap();
        assert_eq!(seen[0].job, "");
        // Run it twice, because a restarted watch may receive the same events again.
        for _ in 0..2 {
            name_waiters(&mut waiting, seen.iter_mut());
            assert_eq!(seen[0], log[2]);
        }
    }

    #[test]
    fn extracts_requests_while_commands_are_retained() {
        let line = |revision: u64, id: &str, result: Value| {
            let command = serde_json::json!({ "request": { "requestId": id }, "result": result });
            serde_json::json!({ "revision": revision.to_string(), "logTimeMs": "70", "commands": [command] })
                .to_string()
        };
        let first = r#"{"revision":"6","commandsUnknown":true,"events":[]}"#.to_owned();
        let lines = [
            first,
            line(7, "c/1", serde_json::json!({ "kind": "GRANTED" })),
            line(8, "c/1", serde_json::json!({ "kind": "GRANTED", "firstRevision": "7" })),
            line(9, "c/2", serde_json::json!({ "refused": "NO_AVAILABLE_WORKER" })),
            line(10, "c/3", serde_json::json!({ "kind": "QUEUED" })),
        ];
        let logs = merge(&[dumped(1, &(lines.join("\n") + "\n"))]);
        assert_eq!(logs.requests_from, 7);
        let requests: Vec<_> = logs.requests.iter().map(|one| (one.revision, one.log_time, one.effect)).collect();
        assert_eq!(requests, [(7, 70, true), (8, 70, false), (9, 70, false), (10, 70, false)]);
    }

    #[test]
    fn rejects_corrupt_line_before_the_end() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), format!("{{\"x\n{LINES}")).unwrap();
        assert!(read(file.path(), 1).is_err());
    }

    #[test]
    fn differing_or_missing_entries_violate_same_state() {
        use remuda_tests::guarantees::{history::History, same_state};
        let verdict = |logs: Logs| same_state::judge(&History { statements: logs.statements, ..History::default() });
        let same = merge(&[dumped(1, LINES), dumped(2, LINES)]);
        assert_eq!((same.events.len(), same.last), (3, 9));
        assert!(verdict(same).holds());
        let other = LINES.replacen(r#""epoch":"9""#, r#""epoch":"8""#, 1);
        assert!(!verdict(merge(&[dumped(1, LINES), dumped(2, &other)])).holds());
        let other = LINES.replacen(r#""entryHash":"f4""#, r#""entryHash":"f5""#, 1);
        assert!(
            !verdict(merge(&[dumped(1, LINES), dumped(2, &other)])).holds(),
            "the same events in different entries must be a violation"
        );
        let lines: Vec<&str> = LINES.lines().collect();
        let without = [lines[0], lines[2], lines[3], ""].join("\n");
        assert!(!verdict(merge(&[dumped(1, LINES), dumped(2, &without)])).holds());
    }
}
