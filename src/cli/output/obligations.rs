//! Describes the obligations that keep a worker out of service.

use remuda_wire::v1::obligation::Kind;
use remuda_wire::v1::{self, Obligation};

use super::formatting::format_rough_duration;

/// Describes an obligation without its deadline, as in `Maintenance of host=vm-2 by ann: new disk`.
pub(crate) fn describe(obligation: &Obligation) -> String {
    let by = |prefix: &str| {
        if obligation.actor.is_empty() { String::new() } else { format!(" by {prefix}{}", obligation.actor) }
    };
    let order = |name: &str| match &obligation.source {
        Some(v1::Source { selection, .. }) if !selection.is_empty() => format!("{name} of {selection}{}", by("")),
        _ => format!("{name}{}", by("")),
    };

    let subject = match obligation.kind() {
        Kind::Cordon => order("cordon"),
        Kind::Drain => order("drain"),
        Kind::Maintenance => order("Maintenance"),
        Kind::Hold => order("hold"),
        Kind::Retirement => order("retirement"),
        Kind::Broken => format!("declared broken{}", by("job ")),
        Kind::DoNotReuse => format!("declared not reusable{}", by("job ")),
        Kind::Departure => "its agent is giving it up".to_owned(),
        Kind::Preemption => "preemption".to_owned(),
        Kind::FailedCheck => "failed check".to_owned(),
        Kind::Quarantine => "quarantine for failed jobs".to_owned(),
        Kind::UncleanedJob => format!("not cleaned since job {}", obligation.actor),
        Kind::Unspecified => order("an obligation that this release does not know"),
    };
    if obligation.reason.is_empty() { subject } else { format!("{subject}: {}", obligation.reason) }
}

/// Describes an obligation, and says how soon its deadline is if it has one.
pub(crate) fn describe_with_deadline(obligation: &Obligation) -> String {
    let description = describe(obligation);
    if obligation.remaining.is_none() {
        return description;
    }

    let event = match obligation.kind() {
        Kind::Drain | Kind::Preemption => "the lease ends",
        Kind::Hold => "ends",
        _ => "retried",
    };
    format!("{description} ({event} in {})", format_rough_duration(obligation.remaining))
}

/// Lists a worker's obligations with their deadlines, one on each line.
pub(crate) fn list(worker: &v1::Worker) -> String {
    let line = |obligation| remuda_daemon::escape::line(&describe_with_deadline(obligation)).into_owned();
    worker.obligations.iter().map(line).collect::<Vec<_>>().join("\n")
}
