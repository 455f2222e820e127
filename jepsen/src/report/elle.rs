//! Exports a history for Elle's list-append checker, modeling each worker as a list to which every new token is
//! appended.
//!
//! Clients read only a worker's newest token, so the list up to that token is reconstructed from the log. A stale read
//! thus becomes a list that is too short, which violates strict serializability.
//!
//! Because each read contains its whole list, lists are split into chunks. The key `p/w 3` is the third chunk of worker
//! `p/w`. A read of a full chunk also reports that the next one is empty.
//!
//! ```text
//!   {:index 4, :time 17, :type :ok, :process 3, :f :txn, :value [[:append "p/w 1" 12]]}
//! ```
//!
//! Tokens that no client call produced, as after a lease expiry, are appended by extra processes whose calls never
//! complete.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use remuda_tests::guarantees::history::{Answer, Call, Effect, Event, Op};

/// The number of tokens per chunk. An exported read contains half a chunk on average.
const CHUNK_TOKENS: usize = 8;

/// The tokens of each worker, in log order.
type Lists<'a> = BTreeMap<&'a str, Vec<u64>>;

/// Returns the history of all workers as EDN.
pub(super) fn export(ops: &[Op], events: &[Event]) -> String {
    let lists = lists(events);
    let mut seen: BTreeSet<u64> = BTreeSet::new();

    // Each line is a tuple of time, whether it is a completion, process, type and value.
    let mut lines: Vec<(u64, bool, u64, &str, String)> = Vec::new();
    for op in ops {
        let (Answer::Ok { effect, .. }, Some(returned)) = (&op.answer, op.returned_at) else { continue };
        let (asked, answered) = match (&op.call, effect) {
            (Call::Acquire { .. }, Effect::Granted { worker, epoch: token })
            | (Call::Return { worker, .. }, Effect::Returned { return_id: token }) => {
                if !seen.insert(*token) {
                    continue;
                }
                let append = append(&lists, worker, *token);
                (append.clone(), append)
            }
            (Call::Read { worker, stale: false }, Effect::Seen { token, .. }) => read(&lists, worker, *token),
            _ => continue,
        };

        let process = op.process.parse().unwrap_or(0);
        lines.push((op.invoked_at, false, process, "invoke", asked));
        lines.push((returned, true, process, "ok", answered));
    }

    // A read may contain tokens that no client received, so add them as appends with an unknown outcome.
    let own = ops.iter().filter_map(|op| op.process.parse::<u64>().ok()).max().map_or(0, |most| most + 1);
    let all = lists.iter().flat_map(|(worker, list)| list.iter().map(move |token| (*worker, *token)));
    for ((worker, token), process) in all.filter(|(_, token)| !seen.contains(token)).zip(own..) {
        lines.push((0, false, process, "invoke", append(&lists, worker, token)));
    }

    lines.sort_by_key(|(time, ends, process, ..)| (*time, *ends, *process));
    let mut text = String::new();
    for (index, (time, _, process, kind, value)) in lines.iter().enumerate() {
        let _ = writeln!(
            text,
            "{{:index {index}, :time {time}, :type :{kind}, :process {process}, :f :txn, :value [{value}]}}"
        );
    }
    text
}

/// Collects each worker's tokens from the log. An event that ends a lease has two tokens, of which only the newer is
/// appended.
fn lists(events: &[Event]) -> Lists<'_> {
    let mut lists = Lists::new();
    for event in events.iter().filter(|event| event.moves()) {
        let token = event.epoch.max(event.run);
        let list = lists.entry(&event.worker).or_default();
        if token > 0 && list.last() != Some(&token) {
            list.push(token);
        }
    }
    lists
}

/// Returns the length of a worker's list up to and including `token`, whether or not the log contains that token.
fn length(lists: &Lists<'_>, worker: &str, token: u64) -> usize {
    lists.get(worker).map_or(0, |list| list.partition_point(|known| *known <= token))
}

fn append(lists: &Lists<'_>, worker: &str, token: u64) -> String {
    let part = length(lists, worker, token).saturating_sub(1) / CHUNK_TOKENS;
    format!("[:append {} {token}]", key(worker, part))
}

/// Returns the EDN values for the invocation and the completion of a read.
fn read(lists: &Lists<'_>, worker: &str, token: u64) -> (String, String) {
    let length = length(lists, worker, token);
    let part = length.saturating_sub(1) / CHUNK_TOKENS;
    let mut seen: Vec<u64> = lists.get(worker).map_or(&[][..], |list| &list[part * CHUNK_TOKENS..length]).to_vec();
    if token > 0 && seen.last() != Some(&token) {
        seen.push(token);
    }
    let said = if seen.is_empty() { "nil".into() } else { format!("{seen:?}").replace(',', "") };
    let (key, next) = (key(worker, part), key(worker, part + 1));
    if length > 0 && length.is_multiple_of(CHUNK_TOKENS) {
        return (format!("[:r {key} nil] [:r {next} nil]"), format!("[:r {key} {said}] [:r {next} nil]"));
    }
    (format!("[:r {key} nil]"), format!("[:r {key} {said}]"))
}

fn key(worker: &str, part: usize) -> String {
    let name = worker.replace(['"', '\\'], "?");
    format!("\"{name} {}\"", part + 1)
}

#[cfg(test)]
mod tests {
    use remuda_tests::guarantees::history::Condition;

    use super::*;

    #[test]
    fn read_returns_list_up_to_observed_token() {
        let event = |revision| Event {
            revision,
            worker: "p/w".into(),
            to: Some(Condition::Busy),
            epoch: revision,
            ..Event::default()
        };
        let events: Vec<Event> = (1..=18).map(event).collect();
        let lists = lists(&events);
        assert_eq!(read(&lists, "p/w", 0).1, "[:r \"p/w 1\" nil]");
        assert_eq!(read(&lists, "p/w", 2).1, "[:r \"p/w 1\" [1 2]]");
        assert_eq!(read(&lists, "p/w", 18).1, "[:r \"p/w 3\" [17 18]]");
        assert!(
            read(&lists, "p/w", 16).1.ends_with("15 16]] [:r \"p/w 3\" nil]"),
            "reading a full list must also report the next as empty"
        );
        assert_eq!(
            read(&lists, "p/w", 40).1,
            "[:r \"p/w 3\" [17 18 40]]",
            "a value that no client appended must be shown"
        );
        assert_eq!(append(&lists, "p/w", 17), "[:append \"p/w 3\" 17]");
    }
}
