//! Checks `faithful_events`: each transition produces one event, and watches deliver the events in order, exactly once
//! and in whole revisions. A watch can be resumed, and reports compacted events rather than skipping them.
//!
//! The checker first verifies the order of the committed log, and then compares each watch with that log, event by
//! event.

use super::Verdict;
use super::history::{Event, History, Watch, WatchItem};

/// Checks the order of the events in `history`, and that every watch delivered them faithfully.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("faithful_events");
    check_log_order(history, &mut verdict);
    for watch in &history.watches {
        check_watch(history, watch, &mut verdict);
    }
    verdict
}

/// Checks that event positions increase without gaps within a revision, and that terms and log time never decrease.
fn check_log_order(history: &History, verdict: &mut Verdict) {
    for pair in history.events.windows(2) {
        let [before, after] = pair else { continue };
        let follows = if after.revision == before.revision {
            after.ordinal == before.ordinal + 1
        } else {
            after.revision > before.revision && after.ordinal == 0
        };
        verdict.require(follows, || format!("{:?} follows {:?}", after.position(), before.position()));
        verdict.require(after.term >= before.term, || {
            format!("{:?}: term {} after {}", after.position(), after.term, before.term)
        });
        verdict.require(after.log_time >= before.log_time, || {
            format!("{:?}: log time {} after {}", after.position(), after.log_time, before.log_time)
        });
    }
}

/// Returns the events that `watch` must deliver after revision `passed`, up to and including revision `until`.
fn expected_events<'a>(
    history: &'a History,
    watch: &'a Watch,
    passed: u64,
    until: u64,
) -> impl Iterator<Item = &'a Event> {
    let from = history.events.partition_point(|event| event.revision <= passed);
    let to = history.events.partition_point(|event| event.revision <= until);
    history.events[from..to.max(from)].iter().filter(|event| event.worker.starts_with(&watch.prefix))
}

fn check_watch(history: &History, watch: &Watch, verdict: &mut Verdict) {
    let name = &watch.name;
    let mut passed = None;
    for item in &watch.items {
        match (item, passed) {
            (WatchItem::From(revision), _) => passed = Some(*revision),
            (WatchItem::Compacted(oldest), at) => {
                verdict.require(at.is_none_or(|at| at < *oldest), || {
                    format!("watch {name}: {oldest} is the oldest kept, but {at:?} was asked for")
                });
                passed = None;
            }
            (WatchItem::Batch(events), Some(at)) => passed = Some(check_batch(history, watch, at, events, verdict)),
            (WatchItem::Bookmark(revision), Some(at)) => {
                let skipped = expected_events(history, watch, at, *revision).next();
                verdict.require(*revision >= at, || format!("watch {name}: bookmark {revision} after {at}"));
                verdict.require(skipped.is_none(), || format!("watch {name}: bookmark {revision} skips {skipped:?}"));
                passed = Some(at.max(*revision));
            }
            (WatchItem::Batch(_) | WatchItem::Bookmark(_), None) => {
                verdict.require(false, || format!("watch {name}: sent {item:?} without a beginning"));
            }
        }
    }
}

/// Checks that a batch contains all events of one revision, and that no event was skipped since the previous batch.
/// Returns the revision that the watch has reached.
fn check_batch(history: &History, watch: &Watch, passed: u64, events: &[Event], verdict: &mut Verdict) -> u64 {
    let name = &watch.name;
    let Some(revision) = events.first().map(|event| event.revision) else {
        verdict.require(false, || format!("watch {name}: an empty batch after {passed}"));
        return passed;
    };
    verdict.require(revision > passed, || format!("watch {name}: {revision} again or out of order after {passed}"));
    let skipped = expected_events(history, watch, passed, revision.saturating_sub(1)).next();
    verdict.require(skipped.is_none(), || format!("watch {name}: {skipped:?} was skipped before {revision}"));
    let expected = expected_events(history, watch, revision.saturating_sub(1), revision);
    let same = expected.eq(events.iter());
    verdict.require(same, || format!("watch {name}: revision {revision} was sent as {events:?}"));
    revision.max(passed)
}

#[cfg(test)]
mod tests {
    use super::super::sample::{assert_rejected, valid_history};
    use super::*;

    fn batch(history: &mut History, index: usize) -> &mut Vec<Event> {
        let batches = history.watches[0].items.iter_mut().filter_map(|item| match item {
            WatchItem::Batch(events) => Some(events),
            WatchItem::From(_) | WatchItem::Bookmark(_) | WatchItem::Compacted(_) => None,
        });
        batches.into_iter().nth(index).unwrap()
    }

    #[test]
    fn a_dropped_batch_is_rejected() {
        let mut bad = valid_history();
        let first = bad.watches[0].items.iter().position(|item| matches!(item, WatchItem::Batch(_))).unwrap();
        bad.watches[0].items.remove(first);
        assert_rejected(judge, &bad, "was skipped before");
    }

    #[test]
    fn a_batch_that_was_sent_twice_is_rejected() {
        let mut bad = valid_history();
        let first = bad.watches[0].items.iter().position(|item| matches!(item, WatchItem::Batch(_))).unwrap();
        let twice = bad.watches[0].items[first].clone();
        bad.watches[0].items.insert(first + 1, twice);
        assert_rejected(judge, &bad, "again or out of order");
    }

    #[test]
    fn half_a_revision_is_rejected() {
        let mut bad = valid_history();
        let whole = (0..).find(|index| batch(&mut bad, *index).len() > 1).unwrap();
        batch(&mut bad, whole).pop();
        assert_rejected(judge, &bad, "was sent as");
    }

    #[test]
    fn an_event_that_was_never_committed_is_rejected() {
        let mut bad = valid_history();
        batch(&mut bad, 0)[0].epoch = 12_345;
        assert_rejected(judge, &bad, "was sent as");
    }

    #[test]
    fn a_bookmark_that_skips_is_rejected() {
        let mut bad = valid_history();
        let last = bad.to_revision;
        bad.watches[0].items.truncate(1);
        bad.watches[0].items.push(WatchItem::Bookmark(last));
        assert_rejected(judge, &bad, "skips");
    }

    #[test]
    fn gap_is_rejected_unless_a_compaction_is_reported() {
        let mut said = valid_history();
        let items = &mut said.watches[0].items;
        items.truncate(2);
        let last = said.to_revision;
        items.extend([WatchItem::Compacted(last), WatchItem::From(last), WatchItem::Bookmark(last)]);
        assert!(judge(&said).holds());
        said.watches[0].items.retain(|item| !matches!(item, WatchItem::Compacted(_) | WatchItem::From(_)));
        assert_rejected(judge, &said, "without a beginning");
    }

    #[test]
    fn swapped_events_in_the_log_are_rejected() {
        let mut bad = valid_history();
        bad.events.swap(2, 3);
        assert_rejected(judge, &bad, "follows");
    }

    #[test]
    fn time_that_runs_backwards_is_rejected() {
        let mut bad = valid_history();
        bad.events.last_mut().unwrap().log_time = 0;
        assert_rejected(judge, &bad, "log time 0 after");
    }
}
