//! Converts API responses and errors to the history's `Answer` type, paired with the id of the replica that responded.
//!
//! A refusal is decided by the replicated log and carries its revision. Any other error means either that the call had
//! no effect or that its outcome is unknown.

use anyhow::{Context as _, Result, ensure};
use remuda_client::{Error, Outcome};
use remuda_tests::guarantees::history::{Answer, Condition, Effect};
use remuda_wire::v1;

use crate::plan::pools::short_name;

fn revision_and_replica(header: Option<&v1::ResponseHeader>) -> Result<(u64, u64)> {
    let header = header.context("the response has no header")?;
    Ok((header.revision, header.served_by))
}

/// Converts the response to an acquire.
pub(super) fn granted(response: &v1::AcquireWorkerResponse) -> Result<(Answer, u64)> {
    let (_, node) = revision_and_replica(response.header.as_ref())?;
    let lease = response.lease.as_ref().context("the acquire response has no lease")?;
    let effect = Effect::Granted { worker: short_name(&lease.worker), epoch: lease.epoch };
    Ok((Answer::Ok { revision: lease.granted_revision, effect }, node))
}

/// Converts the response to a single renewal.
pub(super) fn renewed(answer: &v1::RenewLeasesResponse) -> Result<(Answer, u64)> {
    let (revision, node) = revision_and_replica(answer.header.as_ref())?;
    let result = answer.results.first().context("the renewal response has no result")?;
    // A lease from before a restore gets no time until its worker's agent confirms it, and the renewal writes nothing.
    // A lease whose drain is due gets no time either, but that renewal is committed.
    if result.granted == Some(prost_types::Duration::default()) && result.agent_silent && result.draining.is_none() {
        return Ok((Answer::Absent { reason: "UNCONFIRMED".to_owned() }, node));
    }
    let refused = if result.interrupted { "INTERRUPTED" } else { result.refused.as_str() };
    if refused.is_empty() {
        return Ok((Answer::Ok { revision, effect: Effect::Done }, node));
    }
    // A refused renewal names the superseding token only in its message, so extract the last long number from it.
    let superseded_by =
        result.detail.split(|character: char| !character.is_ascii_digit()).rfind(|part| part.len() > 12);
    let superseded_by = superseded_by.and_then(|part| part.parse().ok());
    Ok((Answer::Refused { revision: Some(revision), reason: refused.to_owned(), superseded_by }, node))
}

/// Converts the response to a return.
pub(super) fn returned(answer: &v1::ReturnWorkerResponse) -> Result<(Answer, u64)> {
    let (revision, node) = revision_and_replica(answer.header.as_ref())?;
    let return_id = last_number(&answer.return_name).context("the return's name does not end in an id")?;
    Ok((Answer::Ok { revision, effect: Effect::Returned { return_id } }, node))
}

/// Converts the response to reading a worker.
pub(super) fn seen(
    answer: &v1::GetWorkerResponse,
    condition: impl Fn(&str) -> Option<Condition>,
) -> Result<(Answer, u64)> {
    let (revision, node) = revision_and_replica(answer.header.as_ref())?;
    let worker = answer.worker.as_ref().context("the read response has no worker")?;
    let state = condition(worker.state().as_str_name()).context("the worker in the response has no state")?;
    ensure!(revision > 0, "the read response has no revision");
    Ok((Answer::Ok { revision, effect: Effect::Seen { state, token: worker.token } }, node))
}

/// Converts the response to opening an agent session.
pub(super) fn opened(answer: &v1::OpenSessionResponse) -> Result<(Answer, u64)> {
    let (revision, node) = revision_and_replica(answer.header.as_ref())?;
    Ok((Answer::Ok { revision, effect: Effect::Opened { session: answer.session } }, node))
}

/// Converts the response to a cleaning report.
pub(super) fn reported(answer: &v1::ReportCleaningResponse) -> Result<(Answer, u64)> {
    let (revision, node) = revision_and_replica(answer.header.as_ref())?;
    Ok((Answer::Ok { revision, effect: Effect::Judged { accepted: answer.accepted } }, node))
}

/// Classifies a failed call as refused, without effect or of unknown outcome.
pub(super) fn failed(error: &Error) -> (Answer, u64) {
    let number = |fact: &str| error.fact(fact).and_then(|text| text.parse().ok());
    let reason = error.reason().to_owned();
    let node = number("served_by").unwrap_or(0);
    if error.outcome() == Outcome::Unknown {
        return (Answer::Unknown { reason }, node);
    }
    let answer = match decided_at(number) {
        Some(revision) => {
            let newer = ["current_token", "current_session", "last_incarnation"].into_iter().find_map(number);
            let newer = newer.or_else(|| error.fact("return").and_then(last_number));
            Answer::Refused { revision: Some(revision), reason, superseded_by: newer }
        }
        None => Answer::Absent { reason },
    };
    (answer, node)
}

/// Returns the revision at which a refusal holds, which for a replayed refusal is that of the original. Returns `None`
/// if the refusal did not come from the log.
fn decided_at(number: impl Fn(&str) -> Option<u64>) -> Option<u64> {
    number("decided_revision").and_then(|_| number("revision"))
}

/// Returns the number at the end of a resource name.
pub(crate) fn last_number(name: &str) -> Option<u64> {
    name.rsplit('/').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unconfirmed_renewal_has_no_effect() {
        let renewal = |seconds, draining| {
            let granted = Some(prost_types::Duration { seconds, nanos: 0 });
            let result = v1::RenewalResult { granted, agent_silent: true, draining, ..Default::default() };
            let header = Some(v1::ResponseHeader { revision: 5, ..Default::default() });
            renewed(&v1::RenewLeasesResponse { header, results: vec![result] }).unwrap().0
        };
        assert_eq!(renewal(0, None), Answer::Absent { reason: "UNCONFIRMED".into() });
        assert_eq!(renewal(3, None), Answer::Ok { revision: 5, effect: Effect::Done });
        assert_eq!(renewal(0, Some(v1::Cordon::default())), Answer::Ok { revision: 5, effect: Effect::Done });
    }

    #[test]
    fn refusal_is_placed_at_its_deciding_revision() {
        let at = |facts: &[(&str, u64)]| {
            decided_at(|name| facts.iter().find(|(known, _)| *known == name).map(|(_, revision)| *revision))
        };
        assert_eq!(at(&[("revision", 7), ("decided_revision", 7)]), Some(7));
        assert_eq!(
            at(&[("revision", 5), ("first_revision", 5), ("decided_revision", 9)]),
            Some(5),
            "a repeated response"
        );
        assert_eq!(at(&[("revision", 9), ("first_revision", 5), ("decided_revision", 9)]), Some(9), "LEASE_ENDED");
        assert_eq!(at(&[("revision", 9)]), None, "a replica has refused it");
    }
}
