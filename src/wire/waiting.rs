//! Explains in one phrase why a job has no worker. Replicas put it in the error of a failed acquire, and the command
//! line shows it for waiting jobs.

use crate::v1::{Waiter, WorkerCounts};

/// The metadata key under which the errors `NO_AVAILABLE_WORKER` and `WAITER_EXPIRED` explain why a job got no worker.
pub const WHY_FACT: &str = "why";

/// Explains why a job is waiting, such as `place 3, about 2 min. 44 in use, 2 in Maintenance`, followed by any delay
/// that comes from sharing the pool with other teams.
pub fn explain_wait(waiter: &Waiter) -> String {
    let fits = waiter.fits.unwrap_or_default();
    let all = total_workers(&fits);
    let count = waiter.count.max(1);

    // A job that could use the free workers but did not get them is behind one that is collecting several.
    let is_reserved = waiter.ahead > 0 && fits.available >= count && waiter.held_back_by.is_none();
    let states = format_state_counts(&fits, if is_reserved { "reserved for a job that needs several" } else { "free" });

    let starting = match waiter.hosts_starting {
        _ if waiter.held_back_by.is_some() => String::new(),
        0 => String::new(),
        1 => "a host is starting for it".to_owned(),
        hosts => format!("{hosts} hosts are starting for it"),
    };

    let why = match all {
        _ if !starting.is_empty() && (all < count || waiter.stuck) => return starting,
        0 if !waiter.selector.is_empty() => format!("none has {}", waiter.selector),
        0 if !waiter.worker.is_empty() => "there is no worker of that name".to_owned(),
        0 => "the pool has no workers".to_owned(),
        _ if all < count => format!("the job needs {count} workers at once, but only {all} can match"),
        _ if waiter.stuck && count == 1 => format!("no matching worker is in service: {states}"),
        _ if waiter.stuck => {
            format!("fewer than {count} matching workers are in service: {states}")
        }
        _ if waiter.place == 0 => states,
        _ if waiter.held_back_by.is_some() => waiter.reason.clone(),
        _ => {
            let expected = waiter
                .expected_wait
                .and_then(|wait| format_expected_wait(wait.seconds))
                .map(|wait| format!(", {wait}"));
            let reason = if waiter.reason.is_empty() { String::new() } else { format!("; {}", waiter.reason) };
            format!("place {}{}. {states}{reason}", waiter.ahead + 1, expected.unwrap_or_default())
        }
    };

    if starting.is_empty() { why } else { format!("{why}; {starting}") }
}

/// Formats an expected wait, rounded to reflect its uncertainty. Returns `None` for less than five seconds.
fn format_expected_wait(seconds: i64) -> Option<String> {
    match seconds {
        ..5 => None,
        5..55 => Some(format!("about {} s", (seconds + 5) / 10 * 10)),
        55..5400 => Some(format!("about {} min", (seconds + 30) / 60)),
        _ => Some(format!("about {} h", (seconds + 1800) / 3600)),
    }
}

/// Returns the number of workers that are not retired.
pub fn total_workers(counts: &WorkerCounts) -> u32 {
    counts.available + counts.busy + counts.cleaning + counts.ready + counts.maintenance + counts.lost
}

/// Formats the number of workers in each state, such as `44 in use, 2 in Maintenance`, leaving out zeros. `available`
/// is the phrase to put after the number of Available workers.
fn format_state_counts(counts: &WorkerCounts, available: &str) -> String {
    let named = [
        (counts.available, available),
        (counts.busy, "in use"),
        (counts.cleaning, "being cleaned"),
        (counts.ready, "cordoned"),
        (counts.maintenance, "in Maintenance"),
        (counts.lost, "lost"),
    ];
    let some = named.iter().filter(|(count, _)| *count > 0).map(|(count, state)| format!("{count} {state}"));
    some.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explains_each_cause_of_waiting() {
        let fits = |busy, maintenance| Some(WorkerCounts { busy, maintenance, retired: 9, ..Default::default() });
        let waiter = |fits| Waiter { place: 7, ahead: 2, fits, ..Default::default() };
        let expected = |seconds| prost_types::Duration { seconds, nanos: 0 };

        for (waiter, sentence) in [
            (waiter(fits(44, 2)), "place 3. 44 in use, 2 in Maintenance"),
            (Waiter { expected_wait: Some(expected(149)), ..waiter(fits(4, 0)) }, "place 3, about 2 min. 4 in use"),
            (Waiter { expected_wait: Some(expected(4)), ..waiter(fits(4, 0)) }, "place 3. 4 in use"),
            (
                waiter(Some(WorkerCounts { available: 2, busy: 1, ..Default::default() })),
                "place 3. 2 reserved for a job that needs several, 1 in use",
            ),
            (waiter(fits(0, 0)), "the pool has no workers"),
            (Waiter { hosts_starting: 1, ..waiter(fits(0, 0)) }, "a host is starting for it"),
            (Waiter { hosts_starting: 2, ..waiter(fits(4, 0)) }, "place 3. 4 in use; 2 hosts are starting for it"),
            (Waiter { selector: "gpu=h100".into(), ..waiter(fits(0, 0)) }, "none has gpu=h100"),
            (Waiter { worker: "pools/p/workers/w".into(), ..waiter(None) }, "there is no worker of that name"),
            (Waiter { stuck: true, ..waiter(fits(0, 2)) }, "no matching worker is in service: 2 in Maintenance"),
            (
                Waiter { count: 3, stuck: true, ..waiter(fits(1, 1)) },
                "the job needs 3 workers at once, but only 2 can match",
            ),
        ] {
            assert_eq!(explain_wait(&waiter), sentence);
        }
    }
}
