//! Tests for the names and format of the exported metrics.

use super::*;

#[test]
fn the_catalogue_lists_every_registered_metric() {
    let metrics = Metrics::complete();
    let registered = format!("{:?}", metrics.registry.lock()).matches("Descriptor {").count();
    assert_eq!(
        metrics.text().matches("# TYPE ").count(),
        registered,
        "add each new metric family to `create_empty_series`"
    );
}

#[test]
fn names_are_unique_and_follow_prometheus_conventions() {
    let text = Metrics::catalogue();
    let described: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect();
    assert!(described.len() > 40, "{text}");
    let mut names: Vec<&str> = described.iter().filter_map(|line| line.split(' ').next()).collect();
    let count = names.len();
    for line in &described {
        let (name, kind) = line.split_once(' ').unwrap();
        assert!(name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_'), "{name}");
        assert!(name.starts_with("remuda_") || name.starts_with("grpc_server_"), "{name}");
        assert!(["counter", "gauge", "histogram"].contains(&kind), "{line}");
        assert!(!name.ends_with("_total") && !name.ends_with("_count"), "{name} has a suffix that the encoder adds");
        assert!(text.contains(&format!("# HELP {name} ")), "{name} has no help text");
        // A histogram measures either seconds or a count per item.
        assert!(kind != "histogram" || name.ends_with("_seconds") || name.contains("_per_"), "{name}");
    }
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), count, "a metric name is duplicated");
}

#[test]
fn a_starting_replica_reports_no_leader_contact() {
    let text = Metrics::new().text();
    let contact = text.lines().find_map(|line| line.strip_prefix("remuda_raft_leader_last_contact_seconds "));
    assert!(contact.is_some_and(|age| age.parse::<f64>().is_ok_and(f64::is_infinite)), "{text}");
}

#[test]
fn call_metrics_use_the_standard_grpc_labels() {
    let metrics = Metrics::new();
    let took = Duration::from_millis(3);
    let acquire = "/remuda.v1.LeaseService/AcquireWorker";
    for (path, code) in [
        (acquire, tonic::Code::Ok),
        ("/remuda.v1.AgentService/WatchAssignments", tonic::Code::Cancelled),
        ("/grpc.health.v1.Health/Check", tonic::Code::Ok),
        ("/remuda.v1.LeaseService/StreamCalls", tonic::Code::Unimplemented),
        ("/remuda.v1.Anything/They/Typed", tonic::Code::Unimplemented),
    ] {
        metrics.count_call(path);
        metrics.count_answer(path, code, took);
    }

    let text = metrics.text();
    let labels = |service: &str, method: &str, code: &str, kind: &str| {
        format!(r#"{{grpc_service="{service}",grpc_method="{method}",grpc_code="{code}",grpc_type="{kind}"}} 1"#)
    };
    for series in [
        labels("remuda.v1.LeaseService", "AcquireWorker", "OK", "unary"),
        labels("remuda.v1.AgentService", "WatchAssignments", "Canceled", "server_stream"),
        labels("grpc.health.v1.Health", "Check", "OK", "unary"),
        labels("remuda.v1.LeaseService", "StreamCalls", "Unimplemented", "bidi_stream"),
        labels("unknown", "unknown", "Unimplemented", "unary"),
    ] {
        assert!(text.contains(&format!("grpc_server_handled_total{series}")), "{series}: {text}");
    }

    let begun = concat!(
        r#"grpc_server_started_total{grpc_service="remuda.v1.LeaseService","#,
        r#"grpc_method="AcquireWorker",grpc_type="unary"} 1"#
    );
    assert!(text.contains(begun) && !text.contains("Typed"), "{text}");
}
