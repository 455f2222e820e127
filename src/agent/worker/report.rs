//! Sends the report of a cleaning run, retrying until there is a response.
//!
//! Retrying is safe, because the registry repeats its first response if the report has already taken effect. A refusal
//! ends the retries, and the watch then delivers the next assignment. If the refusal says that the session has ended,
//! the session's loops are notified. The worker's task drops this future if the run is superseded.
//!
//! No new assignment follows a report that was too early, so the state machine repeats that run.

use remuda_client::{Call as _, CallResponse};
use remuda_wire::reasons::{RUN_BACKS_OFF, SESSION_ENDED};
use remuda_wire::v1;

use super::AgentContext;
use super::state::{Input, Millis};
use crate::failpoint;

/// Sends a report until any replica responds, and returns the outcome for the worker's state machine.
pub(super) async fn send_report(context: &AgentContext, message: v1::ReportCleaningRequest) -> Input {
    let worker = message.worker.as_str();
    let run = message.run;
    let report = context.link.call(|attempt| {
        failpoint::hit("agent.report.before_send");
        message.clone().send(attempt.channel, attempt.timeout)
    });
    match report.await {
        Ok(CallResponse { answer, .. }) => {
            failpoint::hit("agent.report.after_answer");
            let accepted = answer.accepted;
            let reason = answer.reason;
            tracing::info!(worker, run, accepted, reason, "the registry responded to the cleaning receipt");
            if let Some(receipt) = message.receipt.as_ref().filter(|_| accepted) {
                context.cleaner.accepted(worker, run, receipt);
            }
        }
        Err(refusal) if refusal.is(RUN_BACKS_OFF.name) => {
            let time = |key: &str| refusal.fact(key)?.parse::<Millis>().ok();
            let remaining =
                time("not_before_ms").zip(time("log_time_ms")).map_or(0, |(at, now)| at.saturating_sub(now));
            tracing::info!(
                worker,
                run,
                remaining_ms = remaining,
                "the cleaning run was too early and will be repeated"
            );
            return Input::ReportTooEarly { run, remaining };
        }
        Err(refusal) => {
            if refusal.is(SESSION_ENDED.name) {
                context.ended_session.send_if_modified(|known| {
                    let newer = message.session > *known;
                    *known = (*known).max(message.session);
                    newer
                });
            }
            let reason = refusal.reason();
            let detail = refusal.message();
            tracing::warn!(worker, run, reason, detail, "cleaning receipt refused");
        }
    }

    Input::ReportAnswered { run }
}
