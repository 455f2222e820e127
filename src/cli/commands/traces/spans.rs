//! Builds the spans of a finished job from the cluster's records.
//!
//! # Invariants
//!
//! * The same records give the same spans, and every span lies within its parent.
//! * Spans contain no evidence, probe output or job labels other than `team`, because those can contain secrets.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use opentelemetry::KeyValue;
use opentelemetry_proto::transform::common::tonic::Attributes;
use remuda_wire::v1::{self, job, probe_result, r#return, step_result};

use super::context::{JobTrace, LEASE_SPAN, PARENT_LABEL, TraceParent};
use super::otlp::{SPAN_KIND_INTERNAL, STATUS_CODE_ERROR, Span, Status};

/// The step names that mark the end of one cleaning attempt in the cluster's record of a worker's cleaning.
const RUN_ENDINGS: [&str; 5] = ["REPORTED", "TIMED_OUT", "REPLACED", "OVERTAKEN", "LOST"];

/// The cluster's records of a finished job and of its worker's cleaning, from which the job's trace is built.
pub(super) struct FinishedJob {
    pub(super) cluster: String,
    pub(super) job: v1::Job,
    pub(super) waited: Option<prost_types::Duration>,
    pub(super) worker_return: v1::Return,
    pub(super) cleaned_at: Option<prost_types::Timestamp>,
}

impl FinishedJob {
    /// Returns the job's spans, or none if its caller's trace is not sampled.
    pub(super) fn spans(&self) -> Vec<Span> {
        let job = &self.job;
        let parent = job.job_labels.get(PARENT_LABEL).and_then(|label| TraceParent::parse(label));
        let ids = JobTrace::new(&self.cluster, &job.worker, job.epoch, parent);
        if !ids.is_sampled() {
            return Vec::new();
        }
        let mut trace = TraceBuilder { ids, spans: Vec::new() };

        // These times can come from different leaders, whose clocks may disagree.
        let granted = unix_nanos(job.began_at);
        let queued = granted.saturating_sub(nanos(self.waited));
        let returned = unix_nanos(job.ended_at).max(granted);
        let cleaned = unix_nanos(self.cleaned_at).max(returned);

        let state = job.state().as_str_name().trim_start_matches("STATE_");
        let has_failed = job.state() != job::State::Succeeded;
        trace
            .add(None, "job", queued..cleaned)
            .text("remuda.cluster", &self.cluster)
            .text("remuda.pool", job.worker.split('/').nth(1).unwrap_or_default())
            .text("remuda.worker", &job.worker)
            .text("remuda.host", &job.host)
            .text("remuda.job", &job.job_id)
            .text("remuda.team", job.job_labels.get("team").map_or("", String::as_str))
            .number("remuda.epoch", job.epoch)
            // Backends that use floating-point numbers round a fencing token.
            .text("remuda.epoch_text", &job.epoch.to_string())
            .outcome(state, has_failed);
        if self.waited.is_some() {
            trace.add(Some("job"), "wait", queued..granted);
        }
        let lease = trace.add(Some("job"), LEASE_SPAN, granted..returned).outcome(state, has_failed);
        if let Some(code) = job.exit_code {
            lease.number("process.exit.code", code);
        }

        trace.add_return(&self.worker_return, returned..cleaned);
        trace.spans
    }
}

struct TraceBuilder {
    ids: JobTrace,
    spans: Vec<Span>,
}

impl TraceBuilder {
    /// Adds a span to the job's trace, as a child of the span named `parent`. Without a `parent`, it is a child of the
    /// span that submitted the job, if any. `name` must be unique within the job.
    fn add(&mut self, parent: Option<&str>, name: &str, time: Range<u64>) -> &mut Span {
        let parent = parent.map(|name| self.ids.span_id(name)).or(self.ids.parent.map(|caller| caller.span));
        self.spans.push_mut(Span {
            trace_id: self.ids.trace_id().to_bytes().into(),
            span_id: self.ids.span_id(name).to_bytes().into(),
            parent_span_id: parent.map(|id| id.to_bytes().into()).unwrap_or_default(),
            name: name.to_owned(),
            kind: SPAN_KIND_INTERNAL,
            start_time_unix_nano: time.start,
            end_time_unix_nano: time.end,
            ..Span::default()
        })
    }

    fn add_return(&mut self, record: &v1::Return, time: Range<u64>) {
        let has_failed = matches!(record.result(), r#return::Result::Maintenance | r#return::Result::Lost);
        self.add(Some("job"), "return", time.clone())
            .text("remuda.return", &record.name)
            .text("remuda.cause", &record.cause)
            .text("remuda.reason", &record.reason)
            .outcome(record.result().as_str_name().trim_start_matches("RESULT_"), has_failed);

        let mut runs: Vec<_> = record.steps.iter().filter(|step| RUN_ENDINGS.contains(&step.name.as_str())).collect();
        // A lost return has one entry for its last run and one for itself.
        runs.dedup_by_key(|step| step.run);
        let last_reported = runs.iter().rposition(|step| step.name == "REPORTED");

        let mut start = time.start;
        for (index, run) in runs.iter().enumerate() {
            // The timeline uses log time, which pauses during an election, so the last run takes up the difference.
            let is_last = index + 1 == runs.len();
            let end = if is_last { time.end } else { (time.start + nanos(run.after)).clamp(start, time.end) };
            let name = format!("cleaning {}", index + 1);
            let outcome = if run.name == "REPORTED" { &run.detail } else { &run.name };
            self.add(Some("return"), &name, start..end)
                .number("remuda.run", run.run)
                .text("remuda.run_text", &run.run.to_string())
                .outcome(outcome, !["CLEAN", "STOPPED", "REPLACED", "OVERTAKEN"].contains(&outcome.as_str()));
            if let Some(receipt) = record.receipt.as_ref().filter(|_| last_reported == Some(index)) {
                self.add_receipt(&name, receipt, end.saturating_sub(nanos(receipt.took)).max(start)..end);
            }
            start = end;
        }
    }

    /// Adds a child to the span named `run` for each cleaning step and health check in `receipt`, the agent's report.
    /// The report has durations but no start times, so the spans are placed one after another within `time`. A span
    /// that would end too late is moved earlier.
    fn add_receipt(&mut self, run: &str, receipt: &v1::CleaningReceipt, time: Range<u64>) {
        let mut end = time.start;
        let mut place = |took| {
            end = end.saturating_add(nanos(took)).min(time.end);
            end.saturating_sub(nanos(took)).max(time.start)..end
        };

        for step in receipt.steps.iter().filter(|step| step.outcome() != step_result::Outcome::Skipped) {
            self.add(Some(run), &format!("step {}", step.name), place(step.took))
                .number("remuda.tries", step.tries)
                .number("remuda.removed", step.removed)
                .number("remuda.left", step.left)
                .outcome(step.outcome().as_str_name().trim_start_matches("OUTCOME_"), !step.observed);
        }
        for probe in receipt.probes.iter().filter(|probe| probe.outcome() != probe_result::Outcome::Skipped) {
            self.add(Some(run), &format!("probe {}", probe.name), place(probe.took))
                .outcome(probe.outcome().as_str_name().trim_start_matches("OUTCOME_"), !probe.passed);
        }
        if let Some(measures) = &receipt.measures {
            self.add(Some(run), "host check", time.end..time.end)
                .number("remuda.disk_free_bytes", measures.disk_free_bytes)
                .number("remuda.inodes_free_permille", measures.inodes_free_permille)
                .number("remuda.memory_available_bytes", measures.memory_available_bytes)
                .number("remuda.runnable_per_cpu_permille", measures.runnable_per_cpu_permille);
        }
    }
}

impl Span {
    /// Adds an attribute unless its value is empty.
    fn text(&mut self, key: &'static str, value: &str) -> &mut Self {
        let attribute = (!value.is_empty()).then(|| KeyValue::new(key, value.to_owned()));
        self.attributes.extend(Attributes::from(attribute).0);
        self
    }

    fn number(&mut self, key: &'static str, value: impl TryInto<i64>) -> &mut Self {
        self.attributes.extend(Attributes::from([KeyValue::new(key, value.try_into().unwrap_or(i64::MAX))]).0);
        self
    }

    fn outcome(&mut self, outcome: &str, is_error: bool) -> &mut Self {
        self.status = is_error.then(|| Status { message: outcome.to_owned(), code: STATUS_CODE_ERROR });
        self.text("remuda.outcome", outcome)
    }
}

fn nanos(duration: Option<impl TryInto<Duration>>) -> u64 {
    duration.and_then(|duration| duration.try_into().ok()?.as_nanos().try_into().ok()).unwrap_or(0)
}

fn unix_nanos(time: Option<prost_types::Timestamp>) -> u64 {
    nanos(time.and_then(|time| SystemTime::try_from(time).ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()))
}
