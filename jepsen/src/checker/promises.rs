//! The promises' own judges over a run of the harness.
//!
//! They are the files of `tests/guarantees`, the same functions that judge the simulation and the cluster tests.
//!
//! Never here: a judgment of its own.

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::{History, Op, Removal, Watch, WatchItem};
use remuda_tests::guarantees::{self, Verdict};

use crate::cluster::SHARED;
use crate::details::Detail;
use crate::dump::Logs;
use crate::store::Endings;
use crate::trial::pool_of;
use crate::verdict::Finding;

/// A promise that needs what only the simulation has: deeds on workers' hosts.
const NEEDS_SIMULATION: &str = "observed_clean";

/// A promise of which something is seen only where guests lose their accounts.
const NEEDS_GUESTS: &str = "access_ends";

/// A promise whose judge must know whose agent each worker has, which only the end of a run tells.
const NEEDS_AGENTS: &str = "resumed_return";

/// A promise of which something is seen only while a leader is cut off.
const NEEDS_ISOLATION: &str = "honest_answer";

/// The removals of guests' accounts, by the processes that called under them.
pub(super) fn removals(details: &[Detail]) -> Vec<Removal> {
    let removed = details.iter().filter_map(|detail| match detail {
        Detail::Removed { account, asked, answered } => {
            Some((account, (*asked, answered.unwrap_or((u64::MAX, u64::MAX)))))
        }
        _ => None,
    });
    let removed: BTreeMap<&String, _> = removed.collect();
    let of_process = |detail: &Detail| {
        let Detail::Guest { process, account } = detail else { return None };
        let (asked_at, (answered_at, revision)) = *removed.get(account)?;
        Some(Removal { account: process.to_string(), asked_at, answered_at, revision })
    };
    details.iter().filter_map(of_process).collect()
}

/// Asks every judge. `forgotten`: leases that a restore has undone; `isolated`: a leader was to be cut off; `removals`: of guests'
/// accounts, where there were to be some.
pub(super) fn judge(
    logs: Logs,
    ops: Vec<Op>,
    watches: Vec<Watch>,
    endings: Option<Endings>,
    forgotten: BTreeSet<u64>,
    isolated: bool,
    removals: Option<Vec<Removal>>,
) -> Vec<Finding> {
    let (ended, guests) = (endings.is_some(), removals.is_some());
    let endings = endings.unwrap_or_default();
    let first = logs.events.first().map_or(0, |event| event.revision);
    let last = logs.last;
    let history = History {
        // Before the first event there is only the empty registry.
        from_revision: if first <= FIRST_EVENT_BY { 0 } else { first },
        to_revision: last,
        events: logs.events,
        requests: logs.requests,
        requests_from: logs.requests_from,
        ops,
        watches: watches.into_iter().map(|watch| until(watch, last)).collect(),
        statements: logs.statements,
        cuts: endings.cuts,
        removals: removals.unwrap_or_default(),
        endings: endings.workers,
        forgotten,
        ..History::default()
    };
    let mut verdicts = guarantees::judge(&history);
    let is_shared = history.events.iter().any(|event| pool_of(&event.worker) == SHARED);
    verdicts.extend(is_shared.then(|| guarantees::in_turn::judge(&history.events)));
    let shown = |verdict: &Verdict| match verdict.promise {
        NEEDS_SIMULATION => false,
        NEEDS_ISOLATION => isolated || verdict.judged > 0,
        NEEDS_GUESTS => guests || verdict.judged > 0,
        _ => true,
    };
    let findings = verdicts.into_iter().filter(shown).map(|verdict| match verdict.promise {
        NEEDS_AGENTS if !ended => Finding::new(
            NEEDS_AGENTS,
            0,
            Vec::new(),
            vec!["whose agent each worker has: the run did not get to its end".into()],
        ),
        _ => finding(verdict),
    });
    findings.collect()
}

/// A log that begins within the first entries of a cluster (membership, bootstrap) is whole.
const FIRST_EVENT_BY: u64 = 8;

/// What was sent after the logs were read is not judged.
fn until(watch: Watch, last: u64) -> Watch {
    let known = |item: &WatchItem| match item {
        WatchItem::Batch(events) => events.first().is_none_or(|event| event.revision <= last),
        WatchItem::Bookmark(revision) => *revision <= last,
        WatchItem::From(_) | WatchItem::Compacted(_) => true,
    };
    let items = watch.items.into_iter().filter(known).collect();
    Watch { items, ..watch }
}

/// A judge that found nothing to judge has not found the promise kept.
fn finding(verdict: Verdict) -> Finding {
    let missing = if verdict.judged == 0 { vec!["it had nothing to judge".to_owned()] } else { Vec::new() };
    Finding::new(verdict.promise, verdict.judged, verdict.violations, missing)
}
