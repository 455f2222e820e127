//! Tests which cleanings count as returns, and that callers cannot create series without a bound.

use remuda_registry::event::{ReturnEnded, ReturnResult, WorkerMoved};
use remuda_registry::pool::PoolSpec;
use remuda_registry::worker::{Cause, MaintenanceReason, Step, Verdict};
use remuda_registry::{AgentId, LogTime, Token, WorkerId};

use super::bounded_family::MAX_VALUES;
use super::*;
use crate::metrics::Metrics;

fn publish(metrics: &Metrics, fact: EventKind) {
    metrics.count_event(&Event { at: LogTime(0), wall_ms: 0, term: 1, labels: None, fact });
}

/// Publishes the events of a cleaning in the pool `ci` that failed the named probe.
fn fail_probe(metrics: &Metrics, cause: Cause, probe: &str) {
    let worker = WorkerId::new("ci", "w-1");
    let epoch = (cause == Cause::Returned).then_some(Token(1));
    let reason = MaintenanceReason::ProbeFailed { name: probe.into() };
    let moved = WorkerMoved {
        worker: worker.clone(),
        step: Some(Step::Fail),
        from: Some(StateKind::Cleaning),
        to: Some(StateKind::Maintenance),
        cause: Some(cause),
        reason: Some(reason.clone()),
        retired: None,
        verdict: Some(Verdict::Unhealthy(reason.clone())),
        epoch,
        job: None,
        run: None,
        attempt: None,
        return_id: None,
        agent: AgentId::from("agent"),
        session: None,
        elapsed: Millis(5),
        actor: None,
        because: None,
        evidence: None,
    };
    publish(metrics, EventKind::Worker(Box::new(moved)));

    let result = ReturnResult::Failed(reason);
    let ended = ReturnEnded { worker, return_id: Token(2), cause, epoch, result, attempts: 1, took: Millis(5) };
    publish(metrics, EventKind::ReturnEnded(Box::new(ended)));
}

/// Returns the labels and value of each sample of a metric, sorted.
fn samples(metrics: &Metrics, name: &str) -> Vec<String> {
    let text = metrics.text();
    let mut samples: Vec<_> = text.lines().filter_map(|line| line.strip_prefix(name)).map(str::to_owned).collect();
    samples.sort();
    samples
}

#[test]
fn only_cleanings_after_a_lease_are_returns() {
    let metrics = Metrics::new();
    for cause in [Cause::Joined, Cause::IdleCheck, Cause::Returned, Cause::IdleCheck] {
        fail_probe(&metrics, cause, "db");
    }

    assert_eq!(samples(&metrics, "remuda_returns_total"), [r#"{pool="ci",result="FAILED",reason="PROBE_FAILED"} 1"#]);
    assert_eq!(samples(&metrics, "remuda_return_seconds_count"), [r#"{pool="ci"} 1"#]);
    assert_eq!(samples(&metrics, "remuda_health_checks_total"), [r#"{verdict="PROBE_FAILED db"} 1"#]);
    assert_eq!(
        samples(&metrics, "remuda_other_cleanings_total"),
        [
            r#"{pool="ci",cause="IDLE_CHECK",result="FAILED",reason="PROBE_FAILED"} 2"#,
            r#"{pool="ci",cause="JOINED",result="FAILED",reason="PROBE_FAILED"} 1"#,
        ]
    );
}

#[test]
fn acquires_for_missing_pools_share_one_series() {
    let metrics = Metrics::new();
    publish(&metrics, EventKind::PoolCreated { pool: "pr-7".into(), generation: 1, actor: "ann".into() });
    for number in 0..10_000 {
        metrics.count_acquire(&format!("pr-{number}").as_str().into(), "DENIED", Duration::ZERO);
    }

    assert_eq!(samples(&metrics, "remuda_acquire_wait_seconds_count"), [r#"{pool=""} 9999"#, r#"{pool="pr-7"} 1"#]);
    assert_eq!(samples(&metrics, "remuda_acquires_total").len(), 2);
}

#[test]
fn deleting_a_pool_frees_its_series_without_a_scrape() {
    let metrics = Metrics::new();
    publish(&metrics, EventKind::PoolCreated { pool: "ci".into(), generation: 1, actor: "ann".into() });
    metrics.count_acquire(&"ci".into(), "GRANTED", Duration::ZERO);
    fail_probe(&metrics, Cause::Returned, "db");
    assert!(metrics.text().contains(r#"pool="ci""#));

    publish(&metrics, EventKind::PoolDeleted { pool: "ci".into(), actor: "ann".into() });
    // The calls that were waiting end after the deletion.
    metrics.count_acquire(&"ci".into(), "POOL_NOT_FOUND", Duration::ZERO);
    assert!(!metrics.text().contains(r#"pool="ci""#), "{}", metrics.text());
}

#[test]
fn names_of_steps_and_probes_are_bounded_and_unused_ones_make_room() {
    let metrics = Metrics::new();
    let receipts = &metrics.pools.receipts;
    let count_name = |name: &str| {
        receipts.count_step(name, Millis(1));
        fail_probe(&metrics, Cause::Returned, name);
    };

    count_name("stop");
    for number in 1..MAX_VALUES + 500 {
        count_name(&format!("name-{number}"));
    }
    assert_eq!(samples(&metrics, "remuda_return_step_seconds_count").len(), MAX_VALUES + 1);
    assert_eq!(samples(&metrics, "remuda_health_checks_total").len(), MAX_VALUES + 1);
    assert_eq!(samples(&metrics, "remuda_returns_total").len(), 1);
    assert_eq!(samples(&metrics, "remuda_maintenance_total").len(), 1);

    receipts.remove_unused_names(std::iter::once(&PoolSpec::default().plan));
    count_name("new");
    assert_eq!(
        samples(&metrics, "remuda_return_step_seconds_count"),
        [r#"{step="(other)"} 500"#, r#"{step="new"} 1"#, r#"{step="stop"} 1"#]
    );
    assert_eq!(
        samples(&metrics, "remuda_health_checks_total"),
        [r#"{verdict="(other)"} 500"#, r#"{verdict="PROBE_FAILED new"} 1"#, r#"{verdict="PROBE_FAILED stop"} 1"#]
    );
}
