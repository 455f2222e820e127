//! Tests that failures are converted to gRPC statuses with all the details that the API guarantees.

use remuda_registry::{Revision, WorkerId};
use remuda_wire::reasons::ALL;

use super::*;

fn header() -> ResponseHeader {
    ResponseHeader {
        cluster_id: "c".into(),
        revision: 7,
        term: 3,
        served_by: 2,
        leader_endpoint: "h:1".into(),
        leader_term: 3,
        log_time_ms: 9,
        stale: false,
    }
}

#[test]
fn every_error_carries_the_standard_metadata() {
    for reason in ALL {
        let status = Failure::new(reason, "words").status(&header());
        assert_eq!(status.code(), reason.code, "{}", reason.name);
        let details = status.get_error_details();
        let info = details.error_info().unwrap();
        assert_eq!((info.reason.as_str(), info.domain.as_str()), (reason.name, DOMAIN));
        for key in ["outcome", "revision", "term", "served_by", "leader_endpoint"] {
            assert!(info.metadata.contains_key(key), "{} lacks {key}", reason.name);
        }
        assert_eq!(info.metadata["outcome"] == "unknown", reason.effect == Effect::Unknown);
        assert_eq!(details.retry_info().is_some(), reason.retry_after_ms > 0);
        assert_eq!(details.precondition_failure().is_some(), reason.code == Code::FailedPrecondition);
        assert!(details.help().is_some());
        assert_eq!(status.metadata().get(reasons::REASON_TRAILER).unwrap(), reason.name);
        assert_eq!(status.metadata().get(reasons::OUTCOME_TRAILER).unwrap(), info.metadata["outcome"].as_str());
    }
}

#[test]
fn all_violations_are_listed() {
    let mut found = Violations::default();
    found.add("a", "too small");
    found.add("b.c", "too big");
    let status = Failure::from(found).status(&header());
    assert_eq!(status.code(), Code::InvalidArgument);
    let details = status.get_error_details();
    let fields: Vec<_> = details.bad_request().unwrap().field_violations.iter().map(|v| v.field.clone()).collect();
    assert_eq!(fields, ["a", "b.c"]);
    assert_eq!(status.message(), "invalid fields: a: too small; b.c: too big");
}

#[test]
fn the_leader_hint_with_the_newer_term_wins() {
    let hint = |term| LeaderHint { id: remuda_registry::ReplicaId(3), client: "new:1".into(), term };
    let leader = |term| {
        let status = Failure::from(ProposeError::NoLeader { hint: Some(hint(term)) }).status(&header());
        status.get_error_details().error_info().unwrap().metadata["leader_endpoint"].clone()
    };
    assert_eq!(leader(4), "new:1");
    assert_eq!(leader(2), "h:1");
}

#[test]
fn a_stale_lease_error_names_the_current_lease() {
    let worker = WorkerId::new("ci", "w");
    let refusal = Refusal::StaleLease {
        worker,
        presented: remuda_registry::Token(3),
        current: remuda_registry::Token(9),
        state: remuda_registry::worker::StateKind::Busy,
        job: Some("j".into()),
    };
    let status = Failure::from(refusal).status(&header());
    let details = status.get_error_details();
    let info = details.error_info().unwrap();
    assert_eq!(info.metadata["current_token"], "9");
    assert_eq!(info.metadata["job_id"], "j");
    assert_eq!(details.resource_info().unwrap().resource_name, "pools/ci/workers/w");
}

#[test]
fn a_replayed_refusal_keeps_its_code() {
    let code = remuda_registry::RefusalCode::PoolExists;
    let failure = Failure::from(Refusal::RefusedBefore { code, revision: Revision(5) });
    assert_eq!(failure.reason, reasons::POOL_EXISTS);
}

/// Returns the size of a status's headers, as HTTP/2 counts it.
fn header_bytes(status: &Status) -> usize {
    let headers = status.clone().into_http::<()>();
    headers.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum()
}

#[test]
fn every_error_fits_into_headers() {
    let word = |letter: &str| letter.repeat(2_000);
    for reason in ALL {
        for letter in ["x", " ", "\u{fc}"] {
            let failure = Failure::new(reason, word(letter)).with("selector", word(letter));
            let status = failure.about("remuda.v1.Worker", "pools/ci/workers/w".into()).status(&header());
            let bytes = header_bytes(&status);
            assert!(bytes < 8 << 10, "{} {letter:?}: {bytes}", reason.name);
        }
    }

    for (count, listed) in [(19, 19), (20, 20), (21, 20), (3_000, 20)] {
        let mut found = Violations::default();
        (0..count).for_each(|at| found.add(format!("progress[{at}].phase"), "must be QUEUED or STARTED"));
        let status = Failure::from(found).status(&header());
        assert!(header_bytes(&status) < 8 << 10, "{count}: {}", header_bytes(&status));

        let violations = status.get_error_details().bad_request().unwrap().field_violations.clone();
        assert_eq!(violations.len(), listed, "{count}");
        assert_eq!(violations[0].description, "must be QUEUED or STARTED");
        let more = format!("and {} more", count - listed);
        let last = &violations.last().unwrap().description;
        assert_eq!(last.contains(&more), count > listed, "{status}");
        let described = status.message().matches("must be QUEUED or STARTED").count();
        assert!(described > 5 && status.message().ends_with(&format!("; and {} more", count - described)), "{status}");
    }

    let mut found = Violations::default();
    (0..20).for_each(|_| found.add(word("f"), word(" ")));
    let status = Failure::from(found).status(&header());
    assert!(header_bytes(&status) < 8 << 10, "{}", header_bytes(&status));
}
