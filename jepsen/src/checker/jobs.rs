//! Checks the list of ended jobs at the end of a run against the log and the clients' responses.
//!
//! ```text
//!   a lease ends in the log      its job is listed once, in the state that its cause implies; nothing else is listed
//!   a holder's return succeeds   the job is listed with that return, and as failed if the holder declared a failure
//! ```
//!
//! A grant that is cancelled before any client receives it ends like a return, but is not listed as a job.

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::{Answer, Call, Condition, Effect, Event, Op};

use super::verdict::Finding;
use crate::history::records::ListedJob;

/// The number of returns that the cluster retains. In a longer run, old jobs may be missing from the list.
const RETAINED_RETURNS: usize = 100_000;

/// Checks the job list, which was read at `revision`.
pub(super) fn run_checker((revision, listed): &(u64, Vec<ListedJob>), events: &[Event], ops: &[Op]) -> Finding {
    let by_epoch: BTreeMap<u64, &ListedJob> = listed.iter().map(|job| (job.epoch, job)).collect();
    let mut violations = Vec::new();
    if by_epoch.len() != listed.len() || !listed.is_sorted_by(|newer, older| newer.return_id > older.return_id) {
        violations.push("the list has a job twice, or not the last one first".to_owned());
    }

    let is_complete = events.iter().filter(|event| event.kind == "ReturnEnded").count() <= RETAINED_RETURNS;
    let ends = |event: &&Event| event.from == Some(Condition::Busy) && event.to == Some(Condition::Cleaning);
    let mut ended = BTreeSet::new();
    for event in events.iter().filter(ends).filter(|event| event.revision <= *revision) {
        ended.insert(event.epoch);
        let states: &[&str] = match event.cause.as_str() {
            "Returned" => &["Succeeded", "Failed", "Lost"],
            "LeaseExpired" => &["Expired", "Lost"],
            _ => &["Stopped"],
        };
        let is_right = by_epoch.get(&event.epoch).map_or(!is_complete || event.cause == "Returned", |job| {
            (&job.job, &job.worker, job.return_id) == (&event.job, &event.worker, event.run)
                && states.contains(&&*job.state)
        });
        if !is_right {
            let Event { job, revision, cause, .. } = event;
            let listed = by_epoch.get(&event.epoch);
            violations.push(format!("{job} ended at {revision} by {cause}, and is listed as {listed:?}"));
        }
    }

    let last = events.last().map_or(0, |event| event.revision);
    let unknown = listed.iter().filter(|job| last >= *revision && !ended.contains(&job.epoch));
    violations.extend(unknown.map(|job| format!("{job:?} is listed, and no such lease has ended")));

    for op in ops {
        let Call::Return { job, epoch, declared, .. } = &op.call else { continue };
        let Answer::Ok { effect: Effect::Returned { return_id }, .. } = &op.answer else { continue };
        let is_right =
            |listed: &&ListedJob| listed.return_id == *return_id && !(*declared && listed.state == "Succeeded");
        if !by_epoch.get(epoch).map_or(!is_complete, is_right) {
            violations.push(format!("{job} was returned as {return_id}, and is listed as {:?}", by_epoch.get(epoch)));
        }
    }

    let missing = if listed.is_empty() { vec!["no job is listed".to_owned()] } else { Vec::new() };
    Finding::new("jobs", listed.len() as u64, violations, missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::verdict::Validity;

    #[test]
    fn rejects_missing_invented_or_misreported_jobs() {
        let job = |epoch: u64, state: &str| ListedJob {
            job: format!("j{epoch}"),
            worker: "p/w".into(),
            epoch,
            state: state.into(),
            return_id: epoch + 1,
        };
        let end = |epoch: u64, cause: &str| Event {
            revision: epoch,
            worker: "p/w".into(),
            from: Some(Condition::Busy),
            to: Some(Condition::Cleaning),
            cause: cause.into(),
            job: format!("j{epoch}"),
            epoch,
            run: epoch + 1,
            ..Event::default()
        };

        let returned = Op {
            id: 1,
            process: "1".into(),
            invoked_at: 1,
            returned_at: Some(2),
            request_id: None,
            attempt: 1,
            not_after: None,
            served_by: 1,
            call: Call::Return { worker: "p/w".into(), job: "j2".into(), epoch: 2, declared: true },
            answer: Answer::Ok { revision: 2, effect: Effect::Returned { return_id: 3 } },
        };

        let events = [end(2, "Returned"), end(4, "LeaseExpired")];
        let ops = [returned];
        let judged = |listed: &[ListedJob]| run_checker(&(4, listed.to_vec()), &events, &ops).validity;
        let second = job(4, "Expired");
        let first = job(2, "Failed");

        assert_eq!(judged(&[second.clone(), first.clone()]), Validity::Valid);
        for bad_list in [
            vec![second.clone()],
            vec![first.clone()],
            vec![first.clone(), second.clone()],
            vec![job(4, "Succeeded"), first.clone()],
            vec![second.clone(), job(2, "Succeeded")],
            vec![job(6, "Lost"), second, first],
        ] {
            assert_eq!(judged(&bad_list), Validity::Invalid, "{bad_list:?}");
        }
    }
}
