//! Converts between the checkers' `Op` type and the pair of history lines that records a call.
//!
//! # Invariants
//! * The conversion is lossless: `ops(lines of calls) == calls`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use remuda_tests::guarantees::history::{Answer, Call, Effect, Op};
use serde_json::{Value, json};

use super::{Kind, Line, Process, RequestInfo};

/// Creates a line with only its process, type and operation name set.
pub(super) fn blank(process: Process, kind: Kind, f: &str) -> Line {
    Line {
        index: 0,
        time: 0,
        kind,
        process,
        f: f.to_owned(),
        value: Value::Null,
        node: None,
        rev: None,
        request_id: None,
        not_after: None,
        attempt: None,
        error: None,
        refused: false,
        superseded_by: None,
    }
}

/// Returns a call's operation name in the history.
pub(crate) fn name(call: &Call) -> &'static str {
    match call {
        Call::Acquire { .. } => "acquire",
        Call::Cancel { .. } => "cancel",
        Call::Renew { .. } => "renew",
        Call::Return { .. } => "return",
        Call::Open { .. } => "open",
        Call::Report { .. } => "report",
        Call::Operate { .. } => "operate",
        Call::Read { .. } => "read",
    }
}

/// Builds the line that starts a call.
pub(super) fn invocation(process: Process, call: &Call, request: &RequestInfo) -> Line {
    // `Call` serializes as an externally tagged enum. Keep only the variant's fields.
    let value = serde_json::to_value(call).expect("a call can be serialized as JSON");
    let value = value.as_object().and_then(|tagged| tagged.values().next().cloned()).unwrap_or(Value::Null);
    Line {
        value,
        request_id: request.request_id.clone(),
        not_after: request.not_after,
        attempt: (request.attempt > 1).then_some(request.attempt),
        ..blank(process, Kind::Invoke, name(call))
    }
}

/// Builds the line that ends a call.
pub(super) fn completion(process: Process, call: &Call, node: u64, answer: &Answer) -> Line {
    let line = |kind| Line { node: (node > 0).then_some(node), ..blank(process, kind, name(call)) };
    match answer {
        Answer::Ok { revision, effect } => {
            let value = serde_json::to_value(effect).expect("an effect can be serialized as JSON");
            Line { rev: Some(*revision), value, ..line(Kind::Ok) }
        }
        Answer::Refused { revision, reason, superseded_by } => Line {
            rev: *revision,
            error: Some(reason.clone()),
            refused: true,
            superseded_by: *superseded_by,
            ..line(Kind::Fail)
        },
        Answer::Absent { reason } => Line { error: Some(reason.clone()), ..line(Kind::Fail) },
        Answer::Unknown { reason } => Line { error: Some(reason.clone()), ..line(Kind::Info) },
    }
}

/// Returns the name of the `Call` variant for an operation name.
fn tag(f: &str) -> Option<&'static str> {
    Some(match f {
        "acquire" => "Acquire",
        "cancel" => "Cancel",
        "renew" => "Renew",
        "return" => "Return",
        "open" => "Open",
        "report" => "Report",
        "operate" => "Operate",
        "read" => "Read",
        _ => return None,
    })
}

/// Pairs up a history's lines into calls. A call without a completion has an unknown outcome.
pub(crate) fn ops(lines: &[Line]) -> Result<Vec<Op>> {
    let mut open: BTreeMap<u64, Op> = BTreeMap::new();
    let mut retired: BTreeSet<u64> = BTreeSet::new();
    let mut ops = Vec::new();
    let mut time = 0;

    for (index, line) in (0..).zip(lines) {
        ensure!(line.index == index, "line {index} has index {}", line.index);
        ensure!(line.time >= time, "line {index}: time goes backward from {time} to {}", line.time);
        time = line.time;

        let Process::Client(process) = line.process else { continue };
        if line.kind == Kind::Invoke {
            ensure!(
                !retired.contains(&process),
                "line {index}: process {process} starts a call after an earlier one ended with info"
            );
            let other = open.insert(process, op_from_invocation(line, process)?);
            ensure!(other.is_none(), "line {index}: process {process} already has a call in flight");
        } else {
            let mut op = open
                .remove(&process)
                .with_context(|| format!("line {index}: process {process} completes a call that it never started"))?;
            ensure!(name(&op.call) == line.f, "line {index}: {} ends {:?}", line.f, op.call);
            if line.kind == Kind::Info {
                retired.insert(process);
            }

            op.returned_at = (line.kind != Kind::Info).then_some(line.time);
            op.served_by = line.node.unwrap_or(0);
            op.attempt = line.attempt.unwrap_or(op.attempt);
            op.answer = answer(line)?;
            ops.push(op);
        }
    }

    ops.extend(open.into_values());
    ops.sort_by_key(|op| op.id);
    Ok(ops)
}

fn op_from_invocation(line: &Line, process: u64) -> Result<Op> {
    let tag = tag(&line.f).with_context(|| format!("line {}: unknown operation {}", line.index, line.f))?;
    let call = serde_json::from_value(json!({ tag: line.value })).with_context(|| format!("line {}", line.index))?;
    Ok(Op {
        id: line.index,
        process: process.to_string(),
        invoked_at: line.time,
        returned_at: None,
        request_id: line.request_id.clone(),
        attempt: line.attempt.unwrap_or(1),
        not_after: line.not_after,
        served_by: 0,
        call,
        answer: Answer::Unknown { reason: "NONE".into() },
    })
}

fn answer(line: &Line) -> Result<Answer> {
    let reason = || line.error.clone().unwrap_or_default();
    Ok(match line.kind {
        Kind::Ok => {
            let revision = line.rev.with_context(|| format!("line {}: ok without a revision", line.index))?;
            let effect: Effect =
                serde_json::from_value(line.value.clone()).with_context(|| format!("line {}", line.index))?;
            Answer::Ok { revision, effect }
        }
        Kind::Fail if line.refused => {
            Answer::Refused { revision: line.rev, reason: reason(), superseded_by: line.superseded_by }
        }
        Kind::Fail => Answer::Absent { reason: reason() },
        Kind::Info => Answer::Unknown { reason: reason() },
        Kind::Invoke => bail!("line {}: expected a completion, but found an invocation", line.index),
    })
}

#[cfg(test)]
mod tests {
    use super::super::{Recorder, read};
    use super::*;

    fn written(write: impl FnOnce(&Recorder) -> Result<()>) -> Vec<Line> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("history.jsonl");
        let recorder = Recorder::create(&path).unwrap();
        write(&recorder).unwrap();
        recorder.flush().unwrap();
        read(&path).unwrap()
    }

    #[test]
    fn calls_round_trip_through_the_file() {
        let acquire = Call::Acquire { pool: "p".into(), job: "j".into(), wait_ms: 5, any: true };
        let renew = Call::Renew { worker: "p/w".into(), epoch: 7 };
        let answers = [
            Answer::Ok { revision: 9, effect: Effect::Granted { worker: "p/w".into(), epoch: 7 } },
            Answer::Refused { revision: Some(10), reason: "STALE_LEASE".into(), superseded_by: Some(8) },
            Answer::Absent { reason: "NO_LEADER".into() },
            Answer::Unknown { reason: "UNREACHABLE".into() },
        ];

        let request = RequestInfo { request_id: Some("c/1".into()), not_after: Some(60_000), attempt: 2 };
        let lines = written(|recorder| {
            for (process, answer) in (0..).zip(&answers) {
                let call = if process == 0 { &acquire } else { &renew };
                recorder.invoke(process, call, &request)?;
                recorder.nemesis("kill", json!({ "replica": 1 }))?;
                recorder.complete(process, call, 2, answer, 1)?;
            }
            recorder.invoke(9, &renew, &RequestInfo::default())
        });

        let ops = ops(&lines).unwrap();
        assert_eq!(ops.len(), 5);
        for (op, answer) in ops.iter().zip(&answers) {
            assert_eq!(&op.answer, answer);
            assert_eq!((op.attempt, op.request_id.as_deref(), op.served_by), (2, Some("c/1"), 2));
        }
        assert_eq!((&ops[0].call, &ops[1].call), (&acquire, &renew));
        assert!(ops[3].returned_at.is_none(), "an `info` operation must have no return time");
        assert!(matches!(ops[4].answer, Answer::Unknown { .. }), "a call without an end is unknown");
    }

    #[test]
    fn rejects_process_reused_after_info() {
        let renew = Call::Renew { worker: "p/w".into(), epoch: 7 };
        let lines = written(|recorder| {
            recorder.invoke(1, &renew, &RequestInfo::default())?;
            recorder.complete(1, &renew, 0, &Answer::Unknown { reason: "TIMEOUT".into() }, 1)?;
            recorder.invoke(1, &renew, &RequestInfo::default())
        });
        assert!(ops(&lines).unwrap_err().to_string().contains("after an earlier one ended with info"));
    }

    #[test]
    fn rejects_concurrent_calls_of_one_process() {
        let renew = Call::Renew { worker: "p/w".into(), epoch: 7 };
        let lines = written(|recorder| {
            recorder.invoke(1, &renew, &RequestInfo::default())?;
            recorder.invoke(1, &renew, &RequestInfo::default())
        });
        assert!(ops(&lines).unwrap_err().to_string().contains("already has a call in flight"));
    }
}
