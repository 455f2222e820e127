//! Reconstructs a run's faults from the history, with their outcomes, measured effects and write outages.
//!
//! The nemesis records two lines per fault, at its start and its end. Its other lines, such as a crash or a failure to
//! recover, have no start line.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::Value;

use super::clock::Clock;
use super::stored_run::{CallEnd, Remark, StoredRun, call_end};
use super::text::{count, duration, spaced};

/// The outcome of injecting a fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The fault had a measured effect.
    Effective,
    /// The fault was injected, but no effect was measured.
    NotShown,
    /// The fault is not supported on this machine, for the given reason.
    Skipped(String),
    /// The history does not record the fault's end.
    Unfinished,
}

/// One injected fault, as shown in the report.
#[derive(Debug, Clone)]
pub(super) struct Fault {
    /// The fault's name.
    pub(super) name: String,
    /// The time at which the fault started.
    pub(super) begun: u64,
    /// The time at which the fault had been undone.
    pub(super) ended: u64,
    /// The planned duration, in nanoseconds.
    pub(super) lasts: u64,
    /// A description of the fault's targets.
    pub(super) target: String,
    /// The leader when the fault started.
    pub(super) leader: Option<u64>,
    /// The leader after the fault, if the nemesis observed one.
    pub(super) next: Option<u64>,
    /// Whether the fault had an effect.
    pub(super) outcome: Outcome,
    /// A description of the measured effect.
    pub(super) effect: String,
    /// The number of terms that began between this fault's start and the next one's.
    pub(super) terms: usize,
    /// The longest write gap between this fault's start and the next one's.
    pub(super) gap: Option<Gap>,
}

/// An interval during which no change was acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Gap {
    /// The time of the last acknowledgment before the gap.
    pub(super) from: u64,
    /// The time of the first acknowledgment after the gap.
    pub(super) until: u64,
}

impl Gap {
    /// Returns the gap's length in nanoseconds.
    pub(super) fn length(self) -> u64 {
        self.until - self.from
    }
}

/// Returns the run's faults in order, and the nemesis's lines that belong to no fault.
pub(super) fn of(stored: &StoredRun, clock: &Clock) -> (Vec<Fault>, Vec<Remark>) {
    let mut faults: Vec<Fault> = Vec::new();
    let mut others = Vec::new();
    for remark in &stored.remarks {
        let value = &remark.value;
        if value["begins"] == true {
            faults.push(begun(remark, stored.until));
        } else if let Some(open) =
            faults.iter_mut().rev().find(|fault| fault.name == remark.f && fault.outcome == Outcome::Unfinished)
        {
            end(open, remark);
        } else {
            others.push(remark.clone());
        }
    }

    for (revision, _) in stored.terms.iter().skip(1) {
        if let Some(fault) = at(&mut faults, clock.by(*revision)) {
            fault.terms += 1;
        }
    }

    for gap in gaps(stored) {
        if let Some(fault) = at(&mut faults, gap.until)
            && fault.gap.is_none_or(|known| known.length() < gap.length())
        {
            fault.gap = Some(gap);
        }
    }
    (faults, others)
}

fn begun(remark: &Remark, until: u64) -> Fault {
    Fault {
        name: remark.f.clone(),
        begun: remark.time,
        ended: until,
        lasts: remark.value["lastsMs"].as_u64().unwrap_or(0) * 1_000_000,
        target: String::new(),
        leader: remark.value["leader"].as_u64(),
        next: None,
        outcome: Outcome::Unfinished,
        effect: String::new(),
        terms: 0,
        gap: None,
    }
}

fn end(fault: &mut Fault, remark: &Remark) {
    let value = &remark.value;
    fault.ended = remark.time;
    fault.target = target(value);
    fault.next = value["newLeader"].as_u64().or_else(|| value["leader"].as_u64());
    fault.effect = describe(value, &SHOWN_ELSEWHERE);
    fault.outcome = match (&value["effective"], &value["skipped"]) {
        (Value::Bool(true), _) => Outcome::Effective,
        (_, Value::String(why)) => Outcome::Skipped(why.clone()),
        _ => Outcome::NotShown,
    };
}

/// The fields to omit from a fault's description because the report shows them elsewhere. `gapMs` is omitted because it
/// overstates the outage that clients saw.
const SHOWN_ELSEWHERE: [&str; 9] =
    ["begins", "effective", "gapMs", "leader", "newLeader", "reached", "skipped", "target", "targets"];

fn target(value: &Value) -> String {
    let name = |value: &Value| match value {
        Value::Number(replica) => format!("replica {replica}"),
        Value::String(name) => name.replace('-', " "),
        _ => String::new(),
    };
    match (&value["targets"], &value["reached"]) {
        (Value::Array(all), _) if all.len() > 1 => {
            let names: Vec<String> = all.iter().map(|one| describe(one, &[])).collect();
            format!("replicas {}", names.join(", "))
        }
        (Value::Array(one), _) => one.first().map(name).unwrap_or_default(),
        (_, reached @ Value::Number(_)) => format!("all but {}", name(reached)),
        _ => name(&value["target"]),
    }
}

/// Formats a measured effect as text, skipping the keys in `without`.
pub(super) fn describe(value: &Value, without: &[&str]) -> String {
    let Value::Object(fields) = value else { return scalar("", value).unwrap_or_default() };
    let said =
        fields.iter().filter(|(key, _)| !without.contains(&key.as_str())).filter_map(|(key, field)| match field {
            Value::Object(_) => {
                let within = describe(field, without);
                (!within.is_empty()).then(|| format!("{}: {within}", spaced(key)))
            }
            _ => scalar(key, field),
        });
    said.collect::<Vec<_>>().join(", ")
}

/// Formats one field, or returns `None` if it is false, null, zero or empty.
fn scalar(key: &str, value: &Value) -> Option<String> {
    let (name, millis) = key.strip_suffix("Ms").map_or((key, false), |name| (name, true));
    let name = spaced(name);
    let said = match value {
        Value::Null | Value::Bool(false) | Value::Object(_) => return None,
        Value::Bool(true) => name,
        Value::Number(number) => match number.as_u64() {
            Some(0) => return None,
            Some(number) if millis => format!("{name} {}", duration(number * 1_000_000)),
            Some(number) => format!("{name} {}", count(number)),
            None => format!("{name} {number}"),
        },
        Value::String(text) if text.is_empty() => return None,
        Value::String(text) => format!("{name} {text}"),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().filter_map(|item| scalar("", item)).collect();
            format!("{name} {}", items.join(", "))
        }
    };
    Some(said.trim().to_owned())
}

/// Returns the last fault that started before `time`, to which anything at that time is attributed.
fn at(faults: &mut [Fault], time: u64) -> Option<&mut Fault> {
    let place = faults.partition_point(|fault| fault.begun < time);
    faults.get_mut(place.checked_sub(1)?)
}

/// Returns the intervals between consecutive acknowledged changes.
pub(super) fn gaps(stored: &StoredRun) -> Vec<Gap> {
    let mut heard: Vec<u64> =
        stored.ops.iter().filter(|op| call_end(op) == CallEnd::Changed).filter_map(|op| op.returned_at).collect();
    heard.sort_unstable();
    heard.windows(2).map(|pair| Gap { from: pair[0], until: pair[1] }).collect()
}

/// Returns the longest write gap of each fault that caused a new term, grouped by kind of fault and sorted in ascending
/// order.
pub(super) fn failovers(faults: &[Fault]) -> BTreeMap<&str, Vec<u64>> {
    gaps_by_kind(faults.iter().filter(|fault| fault.terms > 0))
}

/// Formats the write gaps of the faults that had an effect or caused a new term as a Markdown table, with one row for
/// each kind of fault.
pub(super) fn gap_table(faults: &[Fault]) -> String {
    let faults = faults.iter().filter(|fault| fault.outcome == Outcome::Effective || fault.terms > 0);
    let mut text = String::from("| fault | times | no write for: p50 | p99 | longest | shortest | new terms |\n");
    text.push_str("|---|---|---|---|---|---|---|\n");
    for (kind, gaps) in gaps_by_kind(faults.clone()) {
        let lengths = [50, 99, 100, 0].map(|percent| percentile(&gaps, percent).map_or("–".into(), duration));
        let terms: usize = faults.clone().filter(|fault| fault.name == kind).map(|fault| fault.terms).sum();
        let _ = writeln!(text, "| `{kind}` | {} | {} | {terms} |", gaps.len(), lengths.join(" | "));
    }
    text
}

/// Groups the longest write gap of each fault by kind of fault, in ascending order.
fn gaps_by_kind<'a>(faults: impl Iterator<Item = &'a Fault>) -> BTreeMap<&'a str, Vec<u64>> {
    let mut kinds: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for fault in faults {
        kinds.entry(&fault.name).or_default().extend(fault.gap.map(Gap::length));
    }
    for gaps in kinds.values_mut() {
        gaps.sort_unstable();
    }
    kinds
}

/// Returns the nearest-rank percentile of a sorted list, or `None` if it is empty.
pub(super) fn percentile(sorted: &[u64], percent: usize) -> Option<u64> {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied()
}

#[cfg(test)]
mod tests {
    use remuda_tests::guarantees::history::{Answer, Call, Effect, Op};
    use serde_json::json;

    use super::*;

    #[test]
    fn description_omits_empty_fields() {
        let value = json!({
            "target": 2, "effective": true, "packets": { "cut": 1204, "lost": 0 }, "secondsAhead": 3599,
            "heldMs": 1500, "newThing": ["a", "b"], "endedAfterIt": null, "full": true, "alone": false
        });
        let text = describe(&value, &SHOWN_ELSEWHERE);
        for part in ["packets: cut 1,204", "seconds ahead 3,599", "held 1.50 s", "new thing a, b", "full"] {
            assert!(text.contains(part), "{part} is not in {text}");
        }
        for part in ["lost", "ended", "alone", "effective", "target"] {
            assert!(!text.contains(part), "{part} is in {text}");
        }
    }

    #[test]
    fn a_percentile_is_one_of_the_values() {
        let values: Vec<u64> = (1..=200).collect();
        assert_eq!([50, 99, 100].map(|percent| percentile(&values, percent)), [Some(100), Some(198), Some(200)]);
        assert_eq!((percentile(&[7], 50), percentile(&[], 50)), (Some(7), None));
    }

    #[test]
    fn gap_table_includes_faults_without_a_failover() {
        let fault = |name: &str, outcome, terms, millis: u64| Fault {
            outcome,
            terms,
            gap: Some(Gap { from: 0, until: millis * 1_000_000 }),
            ..begun(&Remark { time: 0, f: name.into(), value: json!({}) }, 0)
        };
        let table = gap_table(&[
            fault("kill-leader", Outcome::Effective, 1, 300),
            fault("kill-leader", Outcome::Effective, 2, 100),
            fault("kill-leader", Outcome::Effective, 1, 200),
            fault("kill-follower", Outcome::Effective, 0, 150),
            fault("disk-slow", Outcome::Skipped("no cgroup".into()), 0, 120),
        ]);
        let rows: Vec<&str> = table.lines().skip(2).collect();
        let expected = [
            "| `kill-follower` | 1 | 150 ms | 150 ms | 150 ms | 150 ms | 0 |",
            "| `kill-leader` | 3 | 200 ms | 300 ms | 300 ms | 100 ms | 4 |",
        ];
        assert_eq!(rows, expected);
    }

    #[test]
    fn attributes_gaps_and_terms_to_the_preceding_fault() {
        let acked = |(revision, returned): (u64, u64)| Op {
            id: revision,
            process: "1".into(),
            invoked_at: returned - 1,
            returned_at: Some(returned),
            request_id: None,
            attempt: 1,
            not_after: None,
            served_by: 1,
            call: Call::Renew { worker: "p/w".into(), epoch: 1 },
            answer: Answer::Ok { revision, effect: Effect::Done },
        };

        let remark = |time, f: &str, value| Remark { time, f: f.into(), value };
        let stored = StoredRun {
            ops: [(1, 10), (2, 20), (3, 90), (4, 95), (5, 130), (6, 140)].map(acked).into(),
            remarks: vec![
                remark(21, "kill", json!({ "begins": true, "leader": 1 })),
                remark(60, "kill", json!({ "effective": true, "newLeader": 2 })),
                remark(100, "fill", json!({ "begins": true, "leader": 2 })),
                remark(105, "fill", json!({ "effective": false, "skipped": "no disk" })),
                remark(110, "crashed", json!({ "process": "replica-1" })),
                remark(135, "wipe", json!({ "begins": true })),
            ],
            terms: vec![(1, 1), (3, 2)],
            until: 200,
            ..StoredRun::default()
        };

        let (faults, others) = of(&stored, &Clock::of(&stored.ops, stored.until));
        let describe: Vec<_> =
            faults.iter().map(|fault| (fault.ended, fault.terms, fault.gap.map(Gap::length))).collect();
        assert_eq!(describe, [(60, 1, Some(70)), (105, 0, Some(35)), (200, 0, Some(10))]);
        let outcomes: Vec<_> = faults.iter().map(|fault| fault.outcome.clone()).collect();
        assert_eq!(outcomes, [Outcome::Effective, Outcome::Skipped("no disk".into()), Outcome::Unfinished]);
        assert_eq!(others.len(), 1, "a process that exited by itself is not an injected fault");
        assert_eq!(failovers(&faults).into_iter().collect::<Vec<_>>(), [("kill", vec![70])]);
    }
}
