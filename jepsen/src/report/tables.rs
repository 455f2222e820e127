//! Renders the report's tables of calls, log events, checker results and required coverage.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use remuda_tests::guarantees::history::{Answer, Call, Effect, Event, Op};

use super::evidence::{Evidence, revision};
use super::faults::{Fault, Outcome};
use super::stored_run::{CallEnd, StoredRun, call_end};
use super::text::{self, count, escape_html, format_time};
use crate::checker::verdict::Validity;
use crate::history;
use crate::plan::value_name;

/// The maximum number of violations listed per checker. `results.json` has more.
const MAX_LISTED_VIOLATIONS: usize = 10;

fn describe_call(call: &Call) -> String {
    match call {
        Call::Acquire { job, wait_ms: 0, .. } => format!("a worker for {job}"),
        Call::Acquire { job, wait_ms, .. } => format!("a worker for {job}, waiting up to {wait_ms} ms"),
        Call::Renew { worker, epoch } => format!("more time for {worker}, epoch {epoch}"),
        Call::Return { worker, epoch, .. } => format!("to return {worker}, epoch {epoch}"),
        Call::Read { worker, .. } => format!("to see {worker}"),
        Call::Operate { worker, verb } => format!("to {verb} {worker}"),
        other => format!("{other:?}"),
    }
}

fn describe_response(answer: &Answer) -> String {
    let newer = |token: &Option<u64>| token.map_or(String::new(), |token| format!(", since {token} is newer"));
    match answer {
        Answer::Ok { effect, .. } => match effect {
            Effect::Done => "yes".into(),
            Effect::Granted { worker, epoch } => format!("{worker} with epoch {epoch}"),
            Effect::Returned { return_id } => format!("yes; it is cleaned as run {return_id}"),
            Effect::Seen { state, token } => format!("it is {}, its newest token {token}", text::state(*state)),
            Effect::Missing => "there is no such worker".into(),
            other => format!("{other:?}"),
        },
        Answer::Refused { reason, superseded_by, .. } => format!("no: {reason}{}", newer(superseded_by)),
        Answer::Absent { reason } => format!("it did not happen: {reason}"),
        Answer::Unknown { reason } => format!("unknown: {reason}"),
    }
}

/// Renders the calls of a violation, with bars that show their order and overlap.
pub(super) fn calls(stored: &StoredRun, evidence: &Evidence<'_>) -> String {
    let Some(from) = evidence.ops.iter().map(|op| op.invoked_at).min() else { return String::new() };
    let ended = |op: &Op| stored.ended(op).unwrap_or(stored.until);
    let until = evidence.ops.iter().map(|op| ended(op)).max().unwrap_or(from).max(from + 1);
    let percent = |time: u64| 100.0 * (time - from) as f64 / (until - from) as f64;

    let mut rows = String::new();
    for op in &evidence.ops {
        let left = percent(op.invoked_at);
        let right = percent(ended(op));
        let class = match call_end(op) {
            CallEnd::Changed | CallEnd::Read => "change",
            CallEnd::Refused => "refused",
            CallEnd::Fail => "fail",
            CallEnd::Info => "info",
        };
        let _ = write!(
            rows,
            "<tr><td>op {}</td><td>client {}</td><td>{}</td><td><b>{}</b></td><td>{}</td><td>{}</td><td class=\"span\">\
             <span>{} – {} ms</span><svg width=\"100%\" height=\"8\"><rect class=\"{class}\" x=\"{left:.1}%\" \
             width=\"{:.1}%\" height=\"8\" rx=\"2\"/></svg></td></tr>",
            op.id,
            escape_html(&op.process),
            escape_html(&describe_call(&op.call)),
            escape_html(&describe_response(&op.answer)),
            if op.served_by > 0 { op.served_by.to_string() } else { "–".into() },
            revision(op).map_or("–".into(), |revision| revision.to_string()),
            millis(op.invoked_at),
            millis(ended(op)),
            (right - left).max(1.0)
        );
    }

    format!(
        "<div class=\"scroll\" tabindex=\"0\"><table class=\"calls\"><thead><tr><th>call</th><th>by</th><th>asked \
         for</th><th>answer</th><th>by replica</th><th>at revision</th><th>from – until</th></tr></thead>\
         <tbody>{rows}</tbody></table></div>"
    )
}

/// Formats a timestamp in milliseconds with microsecond precision.
fn millis(nanos: u64) -> String {
    format!("{}.{:03}", count(nanos / 1_000_000), nanos / 1_000 % 1_000)
}

/// Renders the log events around a violation.
pub(super) fn log(evidence: &Evidence<'_>) -> String {
    if evidence.log.is_empty() {
        return String::new();
    }

    let whose = if evidence.worker.is_empty() {
        "The log".into()
    } else {
        format!("The log of {}", escape_html(&evidence.worker))
    };

    let mut rows = String::new();
    for (event, named) in &evidence.log {
        let _ = write!(
            rows,
            "<tr{}><td>{}.{}</td><td>{}</td><td>{}</td><td>{}</td><td>{}</td></tr>",
            if *named { " class=\"named\"" } else { "" },
            event.revision,
            event.ordinal,
            event.term,
            escape_html(&event.kind),
            moved(event),
            escape_html(&details(event, evidence.worker.is_empty()))
        );
    }

    let left_out = match evidence.left_out {
        0 => String::new(),
        more => {
            format!("<p class=\"dim\">{more} events between or after these are not shown; log-N.jsonl has all.</p>")
        }
    };
    format!(
        "<h4>{whose}</h4><div class=\"scroll\" tabindex=\"0\"><table class=\"log\"><thead><tr><th>revision</th>\
         <th>term</th><th>event</th><th>states</th><th>details</th></tr></thead>\
         <tbody>{rows}</tbody></table></div>{left_out}"
    )
}

fn moved(event: &Event) -> String {
    let name = |state: Option<_>| state.map_or("–", text::state);
    if event.moves() { format!("{} → {}", name(event.from), name(event.to)) } else { String::new() }
}

fn details(event: &Event, with_worker: bool) -> String {
    let mut said = Vec::new();
    if with_worker && !event.worker.is_empty() {
        said.push(event.worker.clone());
    }
    let numbers = [("epoch", event.epoch), ("run", event.run), ("attempt", u64::from(event.attempt))];
    said.extend(numbers.into_iter().filter(|(_, number)| *number > 0).map(|(name, number)| format!("{name} {number}")));
    said.extend([&event.job, &event.cause, &event.agent].into_iter().filter(|text| !text.is_empty()).cloned());
    said.join(" · ")
}

fn word(validity: Validity) -> (&'static str, &'static str) {
    match validity {
        Validity::Valid => ("yes", "kept"),
        Validity::Unknown => ("maybe", "unknown"),
        Validity::Invalid => ("no", "broken"),
    }
}

/// Renders the checkers' results, worst first.
pub(super) fn checkers_table(stored: &StoredRun) -> String {
    let Some(results) = &stored.results else { return "<p>Nothing: there is no results.json.</p>".into() };

    let worst_first = [Validity::Invalid, Validity::Unknown, Validity::Valid];
    let mut rows = String::new();
    for finding in worst_first.into_iter().flat_map(|validity| stored.findings(validity)) {
        let (class, word) = word(finding.validity);
        let all: Vec<&String> = finding.violations.iter().chain(&finding.missing).collect();
        let more = (all.len().saturating_sub(MAX_LISTED_VIOLATIONS)) as u64 + finding.more;
        let mut said: String =
            all.iter().take(MAX_LISTED_VIOLATIONS).map(|what| format!("<li>{}</li>", escape_html(what))).collect();
        if more > 0 {
            let _ = write!(said, "<li class=\"dim\">and {} more; results.json has the first of them</li>", count(more));
        }
        let said = if said.is_empty() {
            said
        } else {
            format!("<details><summary>what it found</summary><ul>{said}</ul></details>")
        };

        let _ = write!(
            rows,
            "<tr><td class=\"{class}\">{word}</td><th scope=\"row\">{}<small>{}</small>{said}</th><td>{}</td></tr>",
            escape_html(text::promise(&finding.checker)),
            escape_html(&finding.checker),
            count(finding.judged)
        );
    }

    format!(
        "<p class=\"dim\">{} of {} calls name a revision and were judged there, against {} events of the committed \
         log.</p>\n\
         <div class=\"scroll\" tabindex=\"0\"><table class=\"judges\"><thead><tr><th></th><th>promise</th><th>facts \
         judged</th></tr></thead><tbody>{rows}</tbody></table></div>\n",
        count(results.calls_placed),
        count(results.calls),
        count(results.events)
    )
}

/// Renders the run's actual coverage next to its required minimums.
pub(super) fn required(stored: &StoredRun, faults: &[Fault]) -> String {
    let Some(test) = &stored.test else { return String::new() };

    let mut ok: BTreeMap<&str, u64> = BTreeMap::new();
    for op in stored.ops.iter().filter(|op| matches!(call_end(op), CallEnd::Changed | CallEnd::Read)) {
        *ok.entry(history::name(&op.call)).or_default() += 1;
    }
    let changes = stored.ops.iter().filter(|op| call_end(op) == CallEnd::Changed).count() as u64;
    let effective = |name: &String| {
        faults.iter().filter(|fault| fault.name == *name && fault.outcome == Outcome::Effective).count() as u64
    };
    let shown = test.required_faults.iter().filter(|(name, minimum)| effective(name) >= **minimum).count() as u64;

    let mut lines = vec![
        ("calls".to_owned(), stored.ops.len() as u64, test.required_calls),
        ("acknowledged changes".to_owned(), changes, test.required_changes),
        ("changes of leader".to_owned(), stored.terms.len().saturating_sub(1) as u64, test.required_failovers),
        ("kinds of faults with an effect".to_owned(), shown, test.required_faults.len() as u64),
    ];
    for (f, minimum) in &test.required_ok {
        lines.push((format!("successes of {f}"), ok.remove(f.as_str()).unwrap_or(0), *minimum));
    }
    lines.extend(ok.into_iter().map(|(f, actual)| (format!("successes of {f}"), actual, 0)));
    for (criterion, actual) in stored.results.iter().flat_map(|results| &results.criteria) {
        let minimum = test.required_criteria.get(criterion).copied().unwrap_or(0);
        lines.push((format!("criterion {}", value_name(*criterion)), *actual, minimum));
    }

    let mut rows = String::new();
    for (what, actual, minimum) in lines {
        let class = if actual >= minimum { "yes" } else { "no" };
        let minimum = if minimum > 0 { count(minimum) } else { "–".into() };
        let _ = write!(
            rows,
            "<tr><th scope=\"row\">{}</th><td class=\"{class}\">{}</td><td>{minimum}</td></tr>",
            escape_html(&what),
            count(actual)
        );
    }

    format!(
        "<p class=\"dim\">A run that shows less is never called valid. It lasted {}.</p><div class=\"scroll\" \
         tabindex=\"0\"><table><thead><tr><th></th><th>shown</th><th>at least</th></tr></thead>\
         <tbody>{rows}</tbody></table></div>\n",
        format_time(stored.until)
    )
}
