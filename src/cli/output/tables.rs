//! Formats responses as human-readable tables. Columns may change, so scripts should use JSON.
//!
//! # Invariants
//!
//! * Text written by jobs, hooks or users stays inside its cell. It cannot add rows or columns.

use remuda_daemon::escape;
use remuda_wire::v1;

use crate::output::formatting::{
    enum_label, format_duration, format_labels, format_start_time, format_table, format_time, format_worker_state,
    key_value_list, short_name,
};
use crate::output::{handover, terminal};

/// A response that can be formatted for people to read.
pub(crate) trait Tabular {
    /// Returns the response as a table, or an empty string if there is nothing to print.
    fn table(&self) -> String;

    /// Returns the text to show on a terminal. Defaults to the table.
    fn format_for_terminal(&self) -> String {
        self.table()
    }

    /// Returns the errors that the response reports outside its table. They follow the table on a terminal, and go to
    /// standard error if the table is redirected.
    fn problems(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Formats the reason that a user gave for an action, to be appended to that user's name.
fn reason_suffix(reason: &str) -> String {
    if reason.is_empty() { String::new() } else { format!(": {reason}") }
}

/// Summarizes why a worker is in its current state, such as its job or its maintenance reason.
pub(crate) fn summarize_worker_state(worker: &v1::Worker) -> String {
    if let Some(lease) = &worker.lease {
        let marks = [
            (lease.interrupted, " interrupted"),
            (lease.agent_silent, " agent silent"),
            (lease.probation, " on probation"),
        ];
        let marks: String = marks.iter().filter(|(on, _)| *on).map(|(_, word)| *word).collect();
        return format!("job {}{marks}", lease.job_id);
    }

    if let Some(waiting) = delaying_handover(worker) {
        return handover::describe_wait(waiting);
    }
    if let Some(run) = &worker.run {
        return format!("{} attempt {} {}", run.cause, run.attempt, run.phase);
    }
    if let Some(maintenance) = &worker.maintenance {
        let words = [&maintenance.reason, &maintenance.subject, &maintenance.given_up];
        return words.into_iter().filter(|word| !word.is_empty()).cloned().collect::<Vec<_>>().join(" ");
    }
    if !worker.retired_reason.is_empty() {
        return worker.retired_reason.clone();
    }
    worker.cordon.as_ref().map(|c| format!("cordoned by {}{}", c.actor, reason_suffix(&c.reason))).unwrap_or_default()
}

/// Returns the details of the delay if a worker is in the Cleaning state and waits for its former lease holder to stop
/// using it. Returns `None` in all other states, where ending that wait would not free the worker.
pub(crate) fn delaying_handover(worker: &v1::Worker) -> Option<&v1::Handover> {
    worker.handover.as_ref().filter(|_| worker.state() == v1::worker::State::Cleaning)
}

/// Returns the suffix that marks a worker's state in a list if it is cordoned or being preempted.
fn cordon_suffix(worker: &v1::Worker) -> &'static str {
    match &worker.cordon {
        Some(cordon) if cordon.actor == remuda_wire::MAKE_WAY_ACTOR => " (makes way)",
        Some(_) => " (cordoned)",
        None => "",
    }
}

impl Tabular for v1::ListWorkersResponse {
    fn table(&self) -> String {
        let row = |w: &v1::Worker| {
            vec![
                short_name(&w.name),
                format_worker_state(w.state()) + cordon_suffix(w),
                format_time(w.since),
                w.uses.to_string(),
                summarize_worker_state(w),
                format_labels(&w.labels),
            ]
        };
        format_table(&["WORKER", "STATE", "SINCE", "USES", "ABOUT", "LABELS"], self.workers.iter().map(row))
    }

    fn format_for_terminal(&self) -> String {
        let row = |w: &v1::Worker| {
            let about = match (&w.maintenance, &w.run) {
                (Some(in_maintenance), _) if !in_maintenance.actor.is_empty() => operator_and_reason(in_maintenance),
                (_, Some(run)) if run.attempt <= 1 && w.handover.is_none() => String::new(),
                _ => summarize_worker_state(w),
            };
            let host = w.labels.get("host").cloned().unwrap_or_default();
            let others = format_labels(w.labels.iter().filter(|(key, _)| *key != "host"));
            vec![
                short_name(&w.name),
                format_worker_state(w.state()) + cordon_suffix(w),
                format_start_time(w.since),
                host,
                w.uses.to_string(),
                about,
                others,
            ]
        };
        let header = ["WORKER", "STATE", "SINCE", "HOST", "USES", "ABOUT", "LABELS"];
        terminal::fit_to_terminal_width(&format_table(&header, self.workers.iter().map(row)))
    }
}

/// Describes how many more leases must succeed to end a worker's probation, the trial period after it has recovered
/// from a failure. Returns an empty string if `leases` is zero.
fn describe_probation(leases: u32) -> String {
    if leases == 0 { String::new() } else { format!("{leases} more successful leases needed") }
}

/// Returns the operator who took a worker out of service and their reason, or an empty string if no operator did.
fn operator_and_reason(maintenance: &v1::Maintenance) -> String {
    if maintenance.actor.is_empty() && maintenance.actor_reason.is_empty() {
        return String::new();
    }
    format!("{}{}", maintenance.actor, reason_suffix(&maintenance.actor_reason))
}

/// Formats a worker's details. `root` describes the root file system that its next job will get.
pub(crate) fn format_worker(worker: Option<&v1::Worker>, root: String) -> String {
    let Some(w) = worker else { return String::new() };
    let has = |names: &[String], name: &str| names.iter().any(|it| it == name);
    let is_root =
        has(&w.capabilities, "root") && has(&w.missing_capabilities, "own-uid") && terminal::stdout_is_terminal();
    let maintenance = w.maintenance.as_ref();
    let mut annotations = w.annotations.clone();
    let share = super::resources::take_share(&mut annotations);
    let describe_handover = |waiting: &v1::Handover| {
        let remedy = if waiting.leased_worker.is_empty() {
            &handover::describe_remedy(&short_name(&w.name))
        } else {
            handover::AWAITED_LEASE_REMEDY
        };
        format!("{}\n{remedy}", handover::describe_wait(waiting))
    };

    key_value_list(vec![
        ("worker", w.name.clone()),
        ("state", format_worker_state(w.state())),
        ("since", format_time(w.since)),
        ("about", if delaying_handover(w).is_some() { String::new() } else { summarize_worker_state(w) }),
        ("kept out by", super::obligations::list(w)),
        ("handover", w.handover.as_ref().map(describe_handover).unwrap_or_default()),
        (
            if terminal::stdout_is_terminal() { "reported" } else { "declared" },
            enum_label(w.declared().as_str_name(), "DECLARATION_"),
        ),
        ("dirty from", w.uncleaned_job_id.clone()),
        ("failed jobs", w.failed_jobs.join(" ") + if w.fenced { " (quarantined)" } else { "" }),
        ("ordered by", maintenance.map(operator_and_reason).unwrap_or_default()),
        ("evidence", maintenance.map(|m| m.evidence.clone()).unwrap_or_default()),
        ("root", root),
        ("share", share),
        ("jobs", if is_root { "are root of the host: packages, users and files stay" } else { "" }.to_owned()),
        ("recovering", w.recovering.join(" ")),
        ("probation", describe_probation(w.probation)),
        ("falls", w.falls.join(" ")),
        ("cordon", w.cordon.as_ref().map(|c| format!("{}{}", c.actor, reason_suffix(&c.reason))).unwrap_or_default()),
        ("then", w.cordon.as_ref().map(|c| c.then.clone()).unwrap_or_default()),
        ("epoch", w.lease.as_ref().map(|l| l.epoch.to_string()).unwrap_or_default()),
        ("held by", w.lease.as_ref().map(|l| l.holder.clone()).unwrap_or_default()),
        ("uses", w.uses.to_string()),
        ("labels", format_labels(&w.labels)),
        ("annotations", format_labels(&annotations)),
        ("resource", w.resource.clone()),
        ("agent", w.agent.clone()),
        ("executions", w.execution_endpoint.clone()),
        ("capabilities", w.capabilities.join(" ")),
        ("missing", w.missing_capabilities.join(" ")),
        ("last return", w.last_return.clone()),
        ("registered", format_time(w.registered_at)),
        ("revision", w.revision.to_string()),
    ])
}

macro_rules! one_worker {
    ($($message:ident)+) => {$(
        impl Tabular for v1::$message {
            fn table(&self) -> String {
                format_worker(self.worker.as_ref(), String::new())
            }
        }
    )+};
}

one_worker! {
    GetWorkerResponse CordonWorkerResponse UncordonWorkerResponse DrainWorkerResponse SetMaintenanceResponse
    ResumeWorkerResponse RetireWorkerResponse ReleaseWorkerResponse ConfirmHolderStoppedResponse
}

pub(crate) fn format_worker_counts(counts: Option<&v1::WorkerCounts>) -> String {
    let Some(c) = counts else { return String::new() };
    let named = [
        (c.available, "available"),
        (c.busy, "busy"),
        (c.cleaning, "cleaning"),
        (c.ready, "ready"),
        (c.maintenance, "maintenance"),
        (c.lost, "lost"),
        (c.retired, "retired"),
    ];
    let some: Vec<_> = named.iter().filter(|(n, _)| *n > 0).map(|(n, word)| format!("{n} {word}")).collect();
    if some.is_empty() { "none".to_owned() } else { some.join(", ") }
}

impl Tabular for v1::ListPoolsResponse {
    fn table(&self) -> String {
        let row = |p: &v1::Pool| {
            let about = p.spec.as_ref().map(|s| s.description.clone()).unwrap_or_default();
            vec![
                short_name(&p.name),
                format_worker_counts(p.workers.as_ref()),
                p.waiting.to_string(),
                p.generation.to_string(),
                about,
            ]
        };
        format_table(&["POOL", "WORKERS", "WAITING", "GENERATION", "DESCRIPTION"], self.pools.iter().map(row))
    }

    fn format_for_terminal(&self) -> String {
        terminal::fit_to_terminal_width(&self.table())
    }
}

fn format_pool(pool: Option<&v1::Pool>) -> String {
    let Some(p) = pool else { return String::new() };
    let head = key_value_list(vec![
        ("pool", p.name.clone()),
        ("workers", format_worker_counts(p.workers.as_ref())),
        ("waiting", p.waiting.to_string()),
        ("suspended", p.suspended_probes.iter().map(|probe| probe.name.as_str()).collect::<Vec<_>>().join(" ")),
        ("generation", p.generation.to_string()),
    ]);
    let spec = p.spec.as_ref().map(crate::output::to_json).and_then(|v| serde_saphyr::to_string(&v).ok());
    format!("{head}\n\n{}", spec.unwrap_or_default().trim_end())
}

macro_rules! one_pool {
    ($($message:ident)+) => {$(
        impl Tabular for v1::$message {
            fn table(&self) -> String {
                format_pool(self.pool.as_ref())
            }
        }
    )+};
}

one_pool! { GetPoolResponse CreatePoolResponse UpdatePoolResponse }

impl Tabular for v1::DeletePoolResponse {
    fn table(&self) -> String {
        String::new()
    }
}

impl Tabular for v1::UnfenceJobKeyResponse {
    fn table(&self) -> String {
        String::new()
    }
}

impl Tabular for v1::ResumeProbeResponse {
    fn table(&self) -> String {
        String::new()
    }
}

impl Tabular for v1::ListJobKeysResponse {
    fn table(&self) -> String {
        let row = |k: &v1::JobKey| {
            let blocked = if terminal::stdout_is_terminal() { "blocked" } else { "fenced" };
            let fenced = if k.fenced { blocked } else { "counted" };
            let name = if k.team.is_empty() { k.key.clone() } else { format!("{}/{}", k.team, k.key) };
            vec![name, fenced.to_owned(), k.workers.join(" ")]
        };
        format_table(&["JOB KEY", "IS", "LEFT DIRTY"], self.job_keys.iter().map(row))
    }
}

impl Tabular for v1::GetLeaseResponse {
    fn table(&self) -> String {
        let Some(l) = &self.lease else { return String::new() };
        key_value_list(vec![
            ("worker", l.worker.clone()),
            ("job", l.job_id.clone()),
            ("holder", l.holder.clone()),
            ("epoch", l.epoch.to_string()),
            ("remaining", format_duration(l.remaining)),
            ("executions", l.execution_endpoint.clone()),
        ])
    }
}

impl Tabular for v1::AcquireWorkerResponse {
    fn table(&self) -> String {
        let row = |l: &v1::Lease| {
            vec![short_name(&l.worker), l.epoch.to_string(), l.job_id.clone(), format_duration(l.remaining)]
        };
        format_table(&["WORKER", "EPOCH", "JOB", "REMAINING"], self.leases.iter().map(row))
    }
}

impl Tabular for v1::RenewLeasesResponse {
    fn table(&self) -> String {
        let row = |r: &v1::RenewalResult| {
            let drain =
                r.draining.as_ref().map(|c| format!("draining by {} {}", c.actor, c.reason)).unwrap_or_default();
            let marks = [(r.interrupted, "interrupted"), (r.agent_silent, "agent silent")];
            let mut marks: Vec<_> = marks.iter().filter(|(on, _)| *on).map(|(_, word)| (*word).to_owned()).collect();
            marks.extend((!drain.is_empty()).then_some(drain));
            vec![short_name(&r.worker), format_duration(r.granted), format_duration(r.renew_after), marks.join(", ")]
        };
        format_table(&["WORKER", "GRANTED", "RENEW AFTER", "ABOUT"], self.results.iter().map(row))
    }
}

impl Tabular for v1::ReturnWorkerResponse {
    fn table(&self) -> String {
        self.return_name.clone()
    }
}

pub(super) fn format_return_result(ret: &v1::Return) -> String {
    let result = enum_label(ret.result().as_str_name(), "RESULT_");
    let result = if result.is_empty() { "in progress".to_owned() } else { result };
    if ret.reason.is_empty() { result } else { format!("{result} {}", ret.reason) }
}

/// Describes in a few words how cleaning a returned worker turned out, such as `clean again`.
pub(crate) fn describe_return_result(ret: &v1::Return) -> String {
    match ret.result() {
        v1::r#return::Result::Unspecified => "being cleaned".to_owned(),
        v1::r#return::Result::Accepted => "clean again".to_owned(),
        v1::r#return::Result::Retired => "clean, and retired".to_owned(),
        v1::r#return::Result::Maintenance => format!("in Maintenance: {}", ret.reason),
        v1::r#return::Result::Lost => "lost: its host does not answer".to_owned(),
    }
}

impl Tabular for v1::GetReturnResponse {
    fn table(&self) -> String {
        let Some(r) = &self.ret else { return String::new() };
        let handover = r.waiting.as_ref().and_then(|waiting| waiting.handover.as_ref());
        let head = key_value_list(vec![
            ("return", r.name.clone()),
            ("job", r.job_id.clone()),
            ("cause", r.cause.clone()),
            (
                "result",
                if terminal::stdout_is_terminal() { describe_return_result(r) } else { format_return_result(r) },
            ),
            ("evidence", r.evidence.clone()),
            ("cleaning", handover.map(crate::output::handover::describe_wait).unwrap_or_default()),
            ("began", format_time(r.began_at)),
            ("took", format_duration(r.took)),
            ("receipt", hex::encode(&r.receipt_digest)),
        ]);
        let step = |s: &v1::ReturnStep| {
            let place = format!("{} in term {}", s.revision, s.term);
            vec![s.name.clone(), s.attempt.to_string(), format_duration(s.after), place, s.detail.clone()]
        };
        let steps = format_table(&["STEP", "ATTEMPT", "AFTER", "REVISION", "DETAIL"], r.steps.iter().map(step));
        let Some(receipt) = &r.receipt else { return format!("{head}\n\n{steps}") };
        format!("{head}\n\n{steps}\n\n{}", crate::output::receipt_table::format_receipt(receipt)).trim_end().to_owned()
    }
}

/// Formats an event as a single line.
pub(crate) fn format_event(e: &v1::Event) -> String {
    let mut parts = vec![format!("{}.{}", e.revision, e.ordinal), format_time(e.at), e.kind.clone()];
    let concerned = if e.worker.is_empty() { &e.pool } else { &e.worker };
    parts.push(short_name(concerned));
    let from = format_worker_state(e.from());
    let to = format_worker_state(e.to());
    if !to.is_empty() {
        parts.push(if from.is_empty() { to } else { format!("{from} -> {to}") });
    }
    parts.extend([e.cause.clone(), e.detail.clone()]);
    let named = [("job", &e.job_id), ("by", &e.actor)];
    parts.extend(named.iter().filter(|(_, v)| !v.is_empty()).map(|(k, v)| format!("{k}={v}")));
    let numbered = [("epoch", e.epoch), ("run", e.run), ("attempt", u64::from(e.attempt)), ("term", e.term)];
    parts.extend(numbered.iter().filter(|(_, v)| *v > 0).map(|(k, v)| format!("{k}={v}")));
    parts.retain(|p| !p.is_empty());
    parts.iter().map(|part| escape::line(part)).collect::<Vec<_>>().join("  ")
}

impl Tabular for v1::WatchEventsResponse {
    fn table(&self) -> String {
        self.events.iter().map(format_event).collect::<Vec<_>>().join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_why_a_worker_is_no_longer_retried() {
        let reason = "PROBE_FAILED".into();
        let subject = "db".into();
        let given_up = "FLAPPING".into();
        let in_maintenance = v1::Maintenance { reason, subject, given_up, ..Default::default() };
        let falls = vec!["ProbeFailed(db)@7".to_owned()];
        let worker = v1::Worker { maintenance: Some(in_maintenance), probation: 2, falls, ..Default::default() };
        assert_eq!(summarize_worker_state(&worker), "PROBE_FAILED db FLAPPING");
        let table = v1::GetWorkerResponse { worker: Some(worker), ..Default::default() }.table();
        assert!(table.contains("2 more successful leases needed") && table.contains("ProbeFailed(db)@7"), "{table}");
    }

    #[test]
    fn a_worker_says_which_operator_took_it_out_of_service_and_why() {
        let table = |actor: &str, actor_reason: &str| {
            let reason = "OPERATOR".into();
            let actor = actor.into();
            let actor_reason = actor_reason.into();
            let in_maintenance = v1::Maintenance { reason, actor, actor_reason, ..Default::default() };
            let worker = v1::Worker { maintenance: Some(in_maintenance), ..Default::default() };
            v1::GetWorkerResponse { worker: Some(worker), ..Default::default() }.table()
        };
        assert!(table("ann", "new disk").contains("ann: new disk"), "{}", table("ann", "new disk"));
        assert!(!table("", "").contains("ordered by"));
    }

    #[test]
    fn untrusted_text_stays_in_its_cell() {
        let hostile_text = "red\u{1b}[31m\u{202e}\nworker  pools/p/workers/x".to_owned();
        let table = key_value_list(vec![("evidence", hostile_text.clone()), ("uses", "1".to_owned())]);
        assert_eq!(table, "evidence  red\\u{1b}[31m\\u{202e}\n          worker  pools/p/workers/x\nuses      1");
        let table = format_table(&["A", "B"], [vec![hostile_text.clone(), "1".to_owned()]]);
        assert_eq!(table.lines().count(), 2, "{table}");
        let line = format_event(&v1::Event { detail: hostile_text, kind: "X".into(), ..Default::default() });
        assert!(line.lines().count() == 1 && !line.contains('\u{1b}'), "{line}");
    }

    #[test]
    fn an_event_fits_on_one_line() {
        let cleaned = v1::Event {
            revision: 9,
            ordinal: 1,
            kind: "WORKER_CLEANED".into(),
            worker: "pools/p/workers/w".into(),
            from: v1::worker::State::Cleaning.into(),
            to: v1::worker::State::Ready.into(),
            run: 3,
            ..Default::default()
        };
        assert_eq!(format_event(&cleaned), "9.1  WORKER_CLEANED  p/w  Cleaning -> Ready  run=3");
    }
}
