//! Tests that the reports of small runs have the required content and are well-formed, self-contained HTML.

use std::path::Path;

use serde_json::{Value, json};

use super::{REPORT_FILE, regenerate, write_best_effort};
use crate::history::store::Store;

/// A worker name that contains HTML markup, to test escaping.
const WORKER: &str = "p/<b>w&\"1";
const FAULT: &str = "burn-<i>disk";

/// Returns the two history lines of a client's call.
fn call(process: u64, f: &str, asked: Value, kind: &str, answer: Value) -> [Value; 2] {
    let mut end = json!({ "type": kind, "process": process, "f": f, "node": 1 });
    end.as_object_mut().unwrap().extend(answer.as_object().unwrap().clone());
    [json!({ "type": "invoke", "process": process, "f": f, "value": asked }), end]
}

fn nemesis(f: &str, value: Value) -> [Value; 1] {
    [json!({ "type": "info", "process": "nemesis", "f": f, "value": value })]
}

fn acquire(process: u64, job: &str, revision: u64, epoch: u64) -> [Value; 2] {
    let asked = json!({ "pool": "p", "job": job, "wait_ms": 0, "any": true });
    let answer = json!({ "value": { "Granted": { "worker": WORKER, "epoch": epoch } }, "rev": revision });
    call(process, "acquire", asked, "ok", answer)
}

fn renew(process: u64, revision: u64, epoch: u64) -> [Value; 2] {
    let answer = json!({ "value": "Done", "rev": revision });
    call(process, "renew", json!({ "worker": WORKER, "epoch": epoch }), "ok", answer)
}

/// Writes a run whose history lines are 100 ms apart.
fn stored(directory: &Path, lines: &[Value], results: Option<Value>) {
    let mut text = String::new();
    for (index, line) in lines.iter().enumerate() {
        let mut line = line.clone();
        (line["index"], line["time"]) = (json!(index), json!(index * 100_000_000));
        line.as_object_mut().unwrap().entry("value").or_insert(Value::Null);
        text.push_str(&format!("{line}\n"));
    }
    std::fs::write(directory.join("history.jsonl"), text).unwrap();
    let test = json!({ "name": "small", "seed": 7, "replicas": 1, "requiredFaults": { FAULT: 1 }, "newField": [1] });
    std::fs::write(directory.join("test.json"), test.to_string()).unwrap();
    if let Some(results) = results {
        std::fs::write(directory.join("results.json"), results.to_string()).unwrap();
    }
}

fn entry(revision: u64, kind: &str, from: Option<&str>, to: &str, epoch: u64, job: &str) -> String {
    let worker = format!("pools/{}", WORKER.replacen('/', "/workers/", 1));
    let event = json!({
        "revision": revision.to_string(), "term": "1", "kind": kind, "worker": worker,
        "from": from, "to": to, "epoch": epoch.to_string(), "jobId": job,
    });
    json!({ "revision": revision.to_string(), "term": "1", "events": [event], "commands": [{}] }).to_string()
}

fn finding(checker: &str, validity: &str, violations: &[&str]) -> Value {
    json!({ "checker": checker, "validity": validity, "judged": 4, "violations": violations, "more": 0, "missing": [] })
}

fn results(validity: &str, findings: &[Value]) -> Value {
    json!({ "validity": validity, "calls": 4, "callsPlaced": 4, "events": 3, "seconds": 0.1, "findings": findings })
}

fn page(directory: &Path) -> String {
    regenerate(&[directory.to_owned()]).unwrap();
    let text = std::fs::read_to_string(directory.join(REPORT_FILE)).unwrap();
    well_formed(&text);
    text
}

/// Asserts that every element is closed properly and that no attribute contains markup.
fn well_formed(text: &str) {
    let mut open: Vec<&str> = Vec::new();
    let mut rest = text;
    while let Some(place) = rest.find('<') {
        let tag = &rest[place + 1..];
        let end = tag.find('>').expect("every HTML tag has a closing bracket");
        let (tag, after) = (&tag[..end], &tag[end + 1..]);
        rest = after;
        let name = tag.split([' ', '/', '\n']).find(|part| !part.is_empty()).unwrap_or_default();
        if let Some(name) = tag.strip_prefix('/') {
            assert_eq!(open.pop(), Some(name), "before {:?}", &after[..after.len().min(80)]);
        } else if !tag.ends_with('/') && !tag.starts_with('!') && !["meta", "input"].contains(&name) {
            open.push(name);
            // These elements contain raw text up to their closing tag.
            if ["script", "style"].contains(&name) {
                rest = &after[after.find(&format!("</{name}>")).unwrap()..];
            }
        }
        assert!(tag.matches('"').count() % 2 == 0, "{tag}");
    }
    assert!(open.is_empty(), "{open:?} are never closed");
}

#[test]
fn the_page_shows_every_fault_and_worker_and_needs_nothing_else() {
    let directory = tempfile::tempdir().unwrap();
    let lines = [
        &acquire(1, "j1", 5, 10)[..],
        &nemesis(FAULT, json!({ "begins": true, "leader": 1, "lastsMs": 200 })),
        &renew(1, 6, 10),
        &nemesis(FAULT, json!({ "effective": true, "sparksSeen": 12, "of": { "unheardOf": "thing" } })),
        &nemesis("crashed", json!({ "process": "replica-1", "status": "<signal>" })),
        &call(2, "renew", json!({ "worker": WORKER, "epoch": 10 }), "info", json!({ "error": "TIMEOUT" })),
    ];
    stored(directory.path(), &lines.concat(), Some(results("valid", &[finding("new_judge", "valid", &[])])));

    let log = [
        entry(4, "WORKER_JOINED", None, "STATE_CLEANING", 0, ""),
        entry(5, "WORKER_LEASED", Some("STATE_CLEANING"), "STATE_BUSY", 10, "j1"),
    ];
    std::fs::write(directory.path().join("log-1.jsonl"), log.join("\n")).unwrap();

    let page = page(directory.path());
    for part in [
        "All guarantees held",
        "new_judge",
        "burn-&lt;i&gt;disk",
        "sparks seen 12",
        "unheard of thing",
        "p/&lt;b&gt;w&amp;&quot;1",
        "&lt;signal&gt;",
        "seed 7",
        "remuda-jepsen replay",
    ] {
        assert!(page.contains(part), "{part} is not on the page");
    }

    assert!(!page.contains("<i>disk") && !page.contains("<b>w&"), "a name was not escaped");
    for outside in ["http:", "https:", "src=", "url(", "@import", "<link"] {
        assert!(!page.contains(outside), "the page loads an external resource: {outside}");
    }

    let marks = [
        ("faults", "burn-&lt;i&gt;disk"),
        ("latency-raw", "<circle"),
        ("latency-quantiles", "p99"),
        ("rate", "<polygon"),
        ("leaders", "replica 1"),
        ("workers", "p/&lt;b&gt;w&amp;"),
    ];
    for (chart, mark) in marks {
        let svg = std::fs::read_to_string(directory.path().join(format!("{chart}.svg"))).unwrap();
        well_formed(&svg);
        assert!(svg.contains(mark), "{chart} lacks {mark}: {svg}");
    }

    let exported = std::fs::read_to_string(directory.path().join("knossos/mutex-p+-b-w--1.edn")).unwrap();
    assert_eq!(exported.lines().count(), 2, "one lease, still held: {exported}");
}

#[test]
fn a_violation_is_shown_by_the_calls_that_contradict_each_other() {
    let directory = tempfile::tempdir().unwrap();
    let lines = [acquire(1, "j1", 5, 10), acquire(2, "j2", 6, 20), renew(2, 7, 20), renew(1, 8, 10)].concat();
    let found = [
        finding("fenced", "invalid", &["op 6: renewed epoch 10 at 8, where it was not held"]),
        finding("witness", "valid", &[]),
    ];
    stored(directory.path(), &lines, Some(results("invalid", &found)));
    let page = page(directory.path());
    let (_, wrong) = page.split_once("What went wrong").unwrap();
    let (wrong, _) = wrong.split_once("</section>").unwrap();
    for part in ["A guarantee was violated", "A lease or a run that has ended has no effect any more."] {
        assert!(page.contains(part), "{part} is not on the page");
    }
    assert!(wrong.contains("<td>op 4</td>") && wrong.contains("<td>op 6</td>"), "expected both renewals: {wrong}");
    assert!(!wrong.contains("<td>op 0</td>") && !wrong.contains("<td>op 2</td>"), "more calls than needed: {wrong}");
}

#[test]
fn a_run_without_any_call_and_one_that_died_have_a_page_too() {
    let directory = tempfile::tempdir().unwrap();
    stored(directory.path(), &[], None);
    let empty = page(directory.path());
    assert!(empty.contains("This run was never checked") && empty.contains("Could not be read: the log"), "{empty}");
    stored(directory.path(), &acquire(1, "j1", 5, 10), None);
    let mut history = std::fs::read_to_string(directory.path().join("history.jsonl")).unwrap();
    history.push_str("{\"index\":2,\"ti");
    std::fs::write(directory.path().join("history.jsonl"), history).unwrap();
    assert!(page(directory.path()).contains("1 replica took 1 call"));
}

#[test]
fn report_errors_do_not_propagate() {
    let directory = tempfile::tempdir().unwrap();
    stored(directory.path(), &acquire(1, "j1", 5, 10), Some(json!("no results")));
    std::fs::create_dir(directory.path().join(REPORT_FILE)).unwrap();
    let store = Store::open(directory.path()).unwrap();
    assert!(super::write(&store).is_err());
    write_best_effort(&store);
}
