//! Converts a worker's obligations, and the sources of operator actions, to and from protobuf.

use std::sync::Arc;

use remuda_registry::LogTime;
use remuda_registry::account::Scope;
use remuda_registry::job::HOST_LABEL;
use remuda_registry::limits::{ID_BYTES_MAX, REASON_BYTES_MAX};
use remuda_registry::selector::{Condition, Selector};
use remuda_registry::worker::{AuditInfo, HostSelection, Obligation, ObligationKind, Source};

use super::worker::maintenance_reason_to_proto;
use super::{Violations, duration, limits};
use crate::state_reasons;
use crate::v1::{self, obligation, source};

/// The number of hexadecimal digits of the hash that ends the name of a long selection.
const SELECTION_HASH_DIGITS: usize = 16;

/// Converts an obligation to its protobuf form. `now` is the current log time.
pub fn obligation_to_proto(obligation: &Obligation, now: LogTime) -> v1::Obligation {
    let kind = match obligation.kind {
        ObligationKind::Cordon => obligation::Kind::Cordon,
        ObligationKind::Drain => obligation::Kind::Drain,
        ObligationKind::Maintenance => obligation::Kind::Maintenance,
        ObligationKind::Hold => obligation::Kind::Hold,
        ObligationKind::Retirement => obligation::Kind::Retirement,
        ObligationKind::Broken => obligation::Kind::Broken,
        ObligationKind::DoNotReuse => obligation::Kind::DoNotReuse,
        ObligationKind::Departure => obligation::Kind::Departure,
        ObligationKind::Preemption => obligation::Kind::Preemption,
        ObligationKind::FailedCheck(_) => obligation::Kind::FailedCheck,
        ObligationKind::Quarantine => obligation::Kind::Quarantine,
        ObligationKind::UncleanedJob => obligation::Kind::UncleanedJob,
    };
    let reason = if let ObligationKind::FailedCheck(failure) = &obligation.kind {
        let (code, subject) = maintenance_reason_to_proto(failure);
        state_reasons::with(&code, &subject)
    } else {
        obligation.audit.reason.to_string()
    };

    v1::Obligation {
        kind: kind.into(),
        source: Some(source_to_proto(&obligation.source)),
        actor: obligation.audit.actor.to_string(),
        reason,
        deadline_ms: obligation.deadline.map_or(0, |deadline| deadline.0),
        remaining: obligation.deadline.map(|deadline| duration(deadline.since(now))),
        ends_with_uncordon: obligation.ends_with_uncordon(),
    }
}

/// Validates and converts an obligation that an agent has stored. Returns `None` if it is of a kind that agents are not
/// asked to store.
pub fn obligation_from_proto(violations: &mut Violations, field: &str, stored: &v1::Obligation) -> Option<Obligation> {
    let order = |violations: &mut Violations| {
        let selection = stored.source.as_ref().map_or("", |source| &source.selection);
        match stored.source.as_ref().map(v1::Source::kind) {
            Some(source::Kind::Worker) => Source::Worker,
            Some(source::Kind::Selection) => {
                Source::Selection(violations.text(field, selection, limits::TEXT_BYTES_MAX))
            }
            _ => Source::Unknown,
        }
    };
    let (kind, source) = match stored.kind() {
        obligation::Kind::Cordon => (ObligationKind::Cordon, order(violations)),
        obligation::Kind::Drain => (ObligationKind::Drain, order(violations)),
        obligation::Kind::Maintenance => (ObligationKind::Maintenance, order(violations)),
        obligation::Kind::Hold => (ObligationKind::Hold, order(violations)),
        obligation::Kind::Retirement => (ObligationKind::Retirement, order(violations)),
        obligation::Kind::Broken => (ObligationKind::Broken, Source::Job),
        obligation::Kind::DoNotReuse => (ObligationKind::DoNotReuse, Source::Job),
        obligation::Kind::Quarantine => (ObligationKind::Quarantine, Source::System),
        _ => return None,
    };

    let actor = violations.text(field, &stored.actor, ID_BYTES_MAX);
    let reason = violations.text(field, &stored.reason, REASON_BYTES_MAX);
    let audit = AuditInfo { actor, reason, at: LogTime::default() };
    Some(Obligation::reported(kind, source, audit, stored.ends_with_uncordon))
}

fn source_to_proto(source: &Source) -> v1::Source {
    let (kind, selection) = match source {
        Source::Unknown => (source::Kind::Unspecified, ""),
        Source::Worker => (source::Kind::Worker, ""),
        Source::Selection(selection) => (source::Kind::Selection, &**selection),
        Source::Host(host) => (source::Kind::Selection, &*host.text),
        Source::Job => (source::Kind::Job, ""),
        Source::System => (source::Kind::System, ""),
    };
    v1::Source { kind: kind.into(), selection: selection.to_owned(), pool: String::new() }
}

/// Validates the source of an operator's request. Returns `None` if the request has none.
pub fn source_from_proto(violations: &mut Violations, source: Option<&v1::Source>) -> Option<Source> {
    let source = source?;
    let kind = source::Kind::try_from(source.kind);
    let has_valid_selection = (kind == Ok(source::Kind::Selection)) != source.selection.is_empty();
    violations.require(has_valid_selection, "source.selection", "must be set exactly if the kind is SELECTION");

    match kind {
        Ok(source::Kind::Unspecified) => None,
        Ok(source::Kind::Worker) => Some(Source::Worker),
        Ok(source::Kind::Selection) => {
            let is_short = source.selection.len() <= limits::TEXT_BYTES_MAX;
            violations.require(is_short, "source.selection", "must be at most 256 bytes");
            Some(Source::Selection(violations.text("source.selection", &source.selection, usize::MAX)))
        }
        Ok(source::Kind::Job | source::Kind::System) | Err(_) => {
            violations.add("source.kind", "must be WORKER or SELECTION");
            None
        }
    }
}

/// Returns the source with which the later workers of a host inherit an order, or `None` unless `selection` is a
/// selector that names hosts. `pools` are those that the order may reach.
pub fn source_for_hosts(selection: &Arc<str>, pools: Scope) -> Option<Source> {
    let selector = crate::selector::parse(selection).ok()?;
    let mut requirements = selector.requirements.iter();
    let names_hosts = requirements.any(|it| &*it.key == HOST_LABEL && matches!(it.condition, Condition::In(_)));
    names_hosts.then(|| Source::Host(Arc::new(HostSelection { text: selection.clone(), selector, pools })))
}

/// Returns the source of an action on all workers that match `selector`. The order of its requirements and its spacing
/// make no difference, and a long one is abbreviated with a hash.
pub fn source_for_selector(selector: &Selector) -> v1::Source {
    let mut selection = selector.typed();
    if selection.len() > limits::TEXT_BYTES_MAX {
        let hash = blake3::hash(selection.as_bytes()).to_hex();
        let suffix = format!("...{}", &hash[..SELECTION_HASH_DIGITS]);
        selection.truncate(selection.floor_char_boundary(limits::TEXT_BYTES_MAX - suffix.len()));
        selection.push_str(&suffix);
    }
    v1::Source { kind: source::Kind::Selection.into(), selection, pool: String::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source_of(selector: &str) -> v1::Source {
        source_for_selector(&crate::selector::parse(selector).unwrap())
    }

    #[test]
    fn spellings_of_one_selector_have_the_same_source() {
        assert_eq!(source_of("os = linux, host in (a)"), source_of("host=a,os==linux"));
        assert_eq!(source_of("host=a").selection, "host=a");
    }

    #[test]
    fn long_selectors_stay_distinct_and_valid() {
        let hosts: Vec<_> = (0..60).map(|number| format!("build-host-{number:02}")).collect();
        let [first, second] = ["x", "y"].map(|last| source_of(&format!("host in ({},{last})", hosts.join(","))));
        assert_ne!(first, second);

        let mut violations = Violations::default();
        assert!(source_from_proto(&mut violations, Some(&first)).is_some());
        assert!(violations.finish(Some(())).is_ok());
    }

    #[test]
    fn a_request_cannot_claim_an_invalid_source() {
        let cases = [
            (source::Kind::System, ""),
            (source::Kind::Job, ""),
            (source::Kind::Selection, ""),
            (source::Kind::Worker, "a"),
        ];
        let too_long = "x".repeat(257);
        for (kind, selection) in cases.into_iter().chain([(source::Kind::Selection, too_long.as_str())]) {
            let mut violations = Violations::default();
            source_from_proto(
                &mut violations,
                Some(&v1::Source { kind: kind.into(), selection: selection.into(), pool: String::new() }),
            );
            assert!(violations.finish(Some(())).is_err(), "{kind:?} {selection:?}");
        }
    }
}
