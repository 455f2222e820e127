//! Creates the spans that tie a replica's log lines to a request and its job.
//!
//! A busy replica serves tens of thousands of lease calls per second. Like routine transitions, they get spans and log
//! lines only if the filter enables `remuda::routine`.

use remuda_registry::{Command, Request, Revision};
use tracing::Span;
use tracing::field::Empty;

use crate::access::Caller;
use crate::failure::Failure;

/// The tracing target for the spans of requests and jobs, and for the log lines that report their results.
const TARGET: &str = "remuda::requests";

fn logs_routine_calls() -> bool {
    tracing::enabled!(target: "remuda::routine", tracing::Level::INFO)
}

/// Returns the tracing span for a call to the gRPC method at `path`. Its `job` field is left for the handler to fill
/// in. A frequent, cheap call (`is_routine`) gets a span only if logging of routine calls is enabled.
pub(crate) fn request_span(path: &str, caller: &Caller, is_routine: bool) -> Span {
    if is_routine && !logs_routine_calls() {
        return Span::none();
    }

    let method = path.rsplit('/').next();
    tracing::info_span!(target: TARGET, "request", method, caller = caller.name(), job = Empty)
}

/// The tracing spans of the commands that start or end a job, each with its command's index in the proposed batch. They
/// are separate from the request's span, because one stream carries the commands of many jobs.
pub(crate) struct JobSpans(Vec<(usize, Span)>);

impl JobSpans {
    pub(crate) fn open(requests: &[Request]) -> Self {
        if !logs_routine_calls() {
            return Self(Vec::new());
        }

        let spans = requests.iter().map(|request| job_span(&request.command)).enumerate();
        Self(spans.filter_map(|(position, span)| Some((position, span?))).collect())
    }

    /// Logs the result of each command in its tracing span, and closes the spans. `result_at` returns the result of the
    /// command at a given index in the proposed batch.
    pub(crate) fn close<'a>(self, result_at: impl Fn(usize) -> Result<Revision, &'a Failure>) {
        for (position, span) in self.0 {
            span.in_scope(|| match result_at(position) {
                Ok(revision) => tracing::info!(target: TARGET, revision = revision.0, "committed"),
                Err(failure) => tracing::info!(target: TARGET, reason = failure.reason.name, "failed"),
            });
        }
    }
}

fn job_span(command: &Command) -> Option<Span> {
    match command {
        Command::AcquireWorker(acquire) | Command::AcquireWorkers { acquire, .. } => {
            Some(tracing::info_span!(target: TARGET, "acquire", job = acquire.job.as_str(), pool = %acquire.pool))
        }
        Command::BeginReturn { worker, job, .. } => {
            Some(tracing::info_span!(target: TARGET, "return", job = job.as_str(), %worker))
        }
        _ => None,
    }
}
