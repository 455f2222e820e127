//! Runs the guarantee checkers from `tests/guarantees` on a harness run. The simulation and the cluster tests use the
//! same checkers.

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::{History, Op, Removal, Watch, WatchItem};
use remuda_tests::guarantees::{self, Verdict};

use super::verdict::Finding;
use crate::history::observations::Detail;
use crate::history::replica_log::Logs;
use crate::history::store::Endings;
use crate::plan::pools::{SHARED_POOL, pool_of};

/// The guarantee that only the simulation can check, because it needs a record of actions on the workers' hosts.
const NEEDS_SIMULATION: &str = "observed_clean";

/// The guarantee that is exercised only in runs that remove guests' accounts.
const NEEDS_GUESTS: &str = "access_ends";

/// The guarantee whose checker needs each worker's agent, which is recorded only at the end of a run.
const NEEDS_AGENTS: &str = "resumed_return";

/// The guarantee that is exercised only while a leader is isolated.
const NEEDS_ISOLATION: &str = "honest_answer";

/// Returns the removal of each guest account, once for every client process that used the account.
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

/// Runs every guarantee checker.
///
/// `forgotten` holds the epochs of leases that a restore rolled back. `isolated` says whether the run planned to
/// isolate a leader. `removals` is `Some` if the run planned to remove guest accounts.
pub(super) fn run_checker(
    logs: Logs,
    ops: Vec<Op>,
    watches: Vec<Watch>,
    endings: Option<Endings>,
    forgotten: BTreeSet<u64>,
    isolated: bool,
    removals: Option<Vec<Removal>>,
) -> Vec<Finding> {
    let ended = endings.is_some();
    let guests = removals.is_some();
    let endings = endings.unwrap_or_default();

    let first = logs.events.first().map_or(0, |event| event.revision);
    let last = logs.last;
    let history = History {
        // The registry is empty before the first event, so such a log counts as complete.
        from_revision: if first <= MAX_FIRST_EVENT_REVISION { 0 } else { first },
        to_revision: last,
        events: logs.events,
        requests: logs.requests,
        requests_from: logs.requests_from,
        ops,
        watches: watches.into_iter().map(|watch| truncate_watch(watch, last)).collect(),
        statements: logs.statements,
        cuts: endings.cuts,
        removals: removals.unwrap_or_default(),
        endings: endings.workers,
        forgotten,
        ..History::default()
    };

    let mut verdicts = guarantees::judge(&history);
    let is_shared = history.events.iter().any(|event| pool_of(&event.worker) == SHARED_POOL);
    verdicts.extend(is_shared.then(|| guarantees::in_turn::judge(&history.events)));

    let applies = |verdict: &Verdict| match verdict.promise {
        NEEDS_SIMULATION => false,
        NEEDS_ISOLATION => isolated || verdict.judged > 0,
        NEEDS_GUESTS => guests || verdict.judged > 0,
        _ => true,
    };
    let findings = verdicts.into_iter().filter(applies).map(|verdict| match verdict.promise {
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

/// The highest revision at which a complete log can have its first event. Earlier entries only bootstrap the cluster.
const MAX_FIRST_EVENT_REVISION: u64 = 8;

/// Drops the watch items after revision `last`, which arrived after the logs were collected.
fn truncate_watch(watch: Watch, last: u64) -> Watch {
    let known = |item: &WatchItem| match item {
        WatchItem::Batch(events) => events.first().is_none_or(|event| event.revision <= last),
        WatchItem::Bookmark(revision) => *revision <= last,
        WatchItem::From(_) | WatchItem::Compacted(_) => true,
    };
    let items = watch.items.into_iter().filter(known).collect();
    Watch { items, ..watch }
}

/// Converts a verdict to a finding. If the checker had nothing to check, the finding is unknown.
fn finding(verdict: Verdict) -> Finding {
    let missing = if verdict.judged == 0 { vec!["it had nothing to judge".to_owned()] } else { Vec::new() };
    Finding::new(verdict.promise, verdict.judged, verdict.violations, missing)
}
