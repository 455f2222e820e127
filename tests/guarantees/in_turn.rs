//! Checks `in_turn`: in a shared pool, a worker goes to the team that holds the fewest, no team exceeds its limit, and
//! only preemptible jobs are preempted.
//!
//! The checker uses only events. The pool must therefore have the settings defined in this module, and each job's name
//! must encode its team (see [`job`]). The checker assumes that no request waits for as long as `lease.max`.

use std::collections::BTreeMap;

use super::Verdict;
use super::history::{Condition, Event};

/// The job label by which the pool is shared.
pub const LABEL: &str = "team";
/// The team whose jobs are preemptible.
pub const NIGHTLY: &str = "nightly";
/// The team that may only hold a limited number of workers.
pub const LIMITED: &str = "db";
/// The maximum number of workers that the limited team may hold.
pub const LIMIT: u32 = 1;
/// The names of all teams.
pub const TEAMS: [&str; 4] = ["web", "mobile", LIMITED, NIGHTLY];
/// How long a request must have waited before a job is preempted for it, in milliseconds of log time.
const PREEMPT_AFTER_MS: u64 = 30_000;

/// Returns a job name that encodes the job's team, and whether the job accepts any worker in the pool.
pub fn job(name: &str, team: &str, any: bool) -> String {
    format!("{name}-{}-of-{team}", if any { "any" } else { "picky" })
}

fn team_of(job: &str) -> Option<&str> {
    job.rsplit_once("-of-").map(|(_, team)| team)
}

/// The state of the shared pool, reconstructed from the events so far.
#[derive(Default)]
struct Pool<'a> {
    /// The team that holds each leased worker, by worker name.
    held: BTreeMap<&'a str, &'a str>,
    /// The log time at which each waiting job started to wait, by job name.
    waiting: BTreeMap<&'a str, u64>,
}

/// Checks that the grants and preemptions in `events` are fair. Events that end a wait must name their job.
pub fn judge(events: &[Event]) -> Verdict {
    let mut verdict = Verdict::new("in_turn");
    let mut pool = Pool::default();
    for event in events {
        match (event.kind.as_str(), team_of(&event.job)) {
            ("WaiterQueued", Some(_)) => drop(pool.waiting.insert(&event.job, event.log_time)),
            ("WaiterEnded", Some(_)) => drop(pool.waiting.remove(event.job.as_str())),
            ("WorkerDraining", _) if event.actor == "make_way" => pool.check_preemption(event, &mut verdict),
            (_, Some(team)) if event.to == Some(Condition::Busy) => {
                pool.check_grant(event, team, &mut verdict);
                pool.held.insert(&event.worker, team);
            }
            _ if event.from == Some(Condition::Busy) => drop(pool.held.remove(event.worker.as_str())),
            _ => {}
        }
    }
    verdict
}

impl Pool<'_> {
    fn workers_held(&self, team: &str) -> usize {
        self.held.values().filter(|holder| **holder == team).count()
    }

    fn is_at_limit(&self, team: &str) -> bool {
        team == LIMITED && self.workers_held(team) >= LIMIT as usize
    }

    /// Returns the job, team and start time of each waiter that is not preemptible and whose team is below its limit.
    fn entitled(&self) -> impl Iterator<Item = (&str, &str, u64)> {
        let all = self.waiting.iter().filter_map(|(job, since)| Some((*job, team_of(job)?, *since)));
        all.filter(|(_, team, _)| *team != NIGHTLY && !self.is_at_limit(team))
    }

    fn check_grant(&self, event: &Event, team: &str, verdict: &mut Verdict) {
        let at = event.position();
        let job = &event.job;
        if team == LIMITED {
            verdict.require(!self.is_at_limit(team), || format!("{at:?} {job} exceeds its limit"));
        }
        for (other, theirs, _) in
            self.entitled().filter(|(other, theirs, _)| other.contains("-any-") && *theirs != team)
        {
            let has = self.workers_held(team);
            let they_have = self.workers_held(theirs);
            verdict.require(team != NIGHTLY && has <= they_have, || {
                format!("{at:?} {job}, whose team has {has}, goes before {other}, whose team has {they_have}")
            });
        }
    }

    fn check_preemption(&self, event: &Event, verdict: &mut Verdict) {
        let at = event.position();
        let worker = &event.worker;
        let team = self.held.get(event.worker.as_str());
        verdict.require(team == Some(&NIGHTLY), || format!("{at:?} {worker}: a job of {team:?} is asked to make way"));
        let is_due = self.entitled().any(|(_, _, since)| since + PREEMPT_AFTER_MS <= event.log_time);
        verdict.require(is_due, || format!("{at:?} {worker} is to make way, though nobody has waited for that"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waits(team: &str) -> Event {
        Event { kind: "WaiterQueued".into(), job: job("j", team, true), ..Event::default() }
    }

    fn gets(team: &str, worker: &str) -> Event {
        Event { to: Some(Condition::Busy), job: job("k", team, true), worker: worker.into(), ..Event::default() }
    }

    fn preempted(worker: &str, log_time: u64) -> Event {
        let kind = "WorkerDraining".into();
        let actor = "make_way".into();
        let worker = worker.into();
        Event { kind, actor, worker, log_time, ..Event::default() }
    }

    #[test]
    fn each_rule_accepts_and_rejects() {
        let ends = Event { from: Some(Condition::Busy), worker: "a".into(), ..Event::default() };
        for (events, holds) in [
            (vec![gets("web", "a"), waits("web"), gets("mobile", "b")], true),
            (vec![gets("web", "a"), waits("mobile"), gets("web", "b")], false),
            (vec![gets("web", "a"), waits("mobile"), ends.clone(), gets("web", "b")], true),
            (vec![gets("web", "a"), waits("web"), gets(NIGHTLY, "b")], false),
            (vec![gets(LIMITED, "a"), waits(LIMITED), gets(NIGHTLY, "b")], true),
            (vec![gets(LIMITED, "a"), gets(LIMITED, "b")], false),
            (vec![gets(LIMITED, "a"), ends, gets(LIMITED, "b")], true),
            (vec![gets(NIGHTLY, "a"), waits("web"), preempted("a", PREEMPT_AFTER_MS)], true),
            (vec![gets(NIGHTLY, "a"), waits("web"), preempted("a", PREEMPT_AFTER_MS - 1)], false),
            (vec![gets(NIGHTLY, "a"), waits(NIGHTLY), preempted("a", PREEMPT_AFTER_MS)], false),
            (vec![gets("mobile", "a"), waits("web"), preempted("a", PREEMPT_AFTER_MS)], false),
        ] {
            let verdict = judge(&events);
            assert!(verdict.judged > 0 && verdict.holds() == holds, "{verdict:?} of {events:?}");
        }
    }
}
