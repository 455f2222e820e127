//! Checks the extra information in responses, such as deadlines and worker state, against the log.
//!
//! ```text
//!   granted until T, renewed until T'    the lease does not expire before T', in log time
//!   drained until T                      no renewal extends past T, and the drain does not end the lease earlier
//!   drained immediately                  the drain's deadline is the time of the request
//!   cancelled at revision R              the job is not waiting at R or later
//!   a return ended at R, in a state      the worker moved from Cleaning to that state at R
//!   shown at revision R                  each worker matches the model at R; a list has all workers, in order
//! ```
//!
//! Log time is known only at revisions that have events. In between, the time of the earlier event is used, so the
//! checker may require a lease to last a few milliseconds less than was promised, but never longer.

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::Condition;

use super::interned_history::{Ending, Fact, InternedHistory, Kind};
use super::interner::{Id, NONE};
use super::model::Model;
use super::verdict::Finding;
use crate::history::observations::{Detail, Shown};
use crate::plan::pools::POOL;

/// The deadlines that a lease's holder was given.
#[derive(Debug, Clone, Copy)]
struct Granted {
    /// The deadline in the original grant, in log time.
    first: u64,
    /// The latest deadline in any response, in log time.
    until: u64,
}

/// The checker's state while it replays the log.
struct DetailsChecker<'a> {
    interned: &'a InternedHistory,
    model: Model<'a>,
    /// The active leases, by worker and epoch.
    leases: BTreeMap<(Id, u64), Granted>,
    /// The workers being drained, with the revision of the drain request and its deadline if the response was received.
    drains: BTreeMap<Id, (u64, Option<u64>)>,
    /// The jobs that are waiting for a worker.
    waiting: BTreeSet<Id>,
    cancelled: BTreeSet<Id>,
    /// The revision and final worker state of each finished return, by return id.
    returns: BTreeMap<u64, (u64, Condition)>,
    /// The time of each response, paired with the highest revision seen in any response up to then.
    response_times: Vec<(u64, u64)>,
    violations_found: Vec<String>,
    checked: u64,
    /// The number of leases that outlived their first grant, and the number of worker lists checked.
    seen: (u64, u64),
}

/// Checks all recorded details against the log.
pub(super) fn run_checker(interned: &InternedHistory, details: &[Detail]) -> Finding {
    let mut pending: Vec<(u64, &Detail)> =
        details.iter().filter_map(|detail| Some((revision(detail)?, detail))).collect();
    pending.sort_by_key(|(revision, _)| *revision);
    let mut pending = pending.into_iter().peekable();

    let mut checker = DetailsChecker::new(interned);
    for entry in interned.facts.chunk_by(|a, b| a.revision == b.revision) {
        while let Some((_, detail)) = pending.next_if(|(revision, _)| *revision < entry[0].revision) {
            checker.check_detail(detail);
        }
        for fact in entry {
            checker.observe_fact(fact);
            checker.model.apply(fact);
        }
        checker.model.end_revision();
    }
    pending.for_each(|(_, detail)| checker.check_detail(detail));

    let DetailsChecker { violations_found, checked, seen: (outlived, lists), .. } = checker;
    let mut missing = Vec::new();
    if outlived == 0 {
        missing.push("a lease that lasted longer than it was first granted: no renewal had a consequence".to_owned());
    }
    if lists == 0 {
        missing.push("a list of workers".to_owned());
    }
    Finding::new("details", checked, violations_found, missing)
}

/// Returns the revision at which a detail holds, or `None` if the detail does not come from a response.
fn revision(detail: &Detail) -> Option<u64> {
    match detail {
        Detail::Wanted { .. }
        | Detail::Guest { .. }
        | Detail::Removed { .. }
        | Detail::Observed(_)
        | Detail::Script { .. }
        | Detail::ReturnedByJob { .. }
        | Detail::WrongSecret { .. }
        | Detail::Imposed { .. }
        | Detail::Revoking { .. }
        | Detail::Accessed(_) => None,
        Detail::Granted { revision, .. }
        | Detail::Renewed { revision, .. }
        | Detail::Drained { revision, .. }
        | Detail::DrainedNow { revision, .. }
        | Detail::Cancelled { revision, .. }
        | Detail::ReturnEnded { revision, .. } => Some(*revision),
        Detail::Shown(shown) => shown.revisions.first().copied(),
    }
}

impl<'a> DetailsChecker<'a> {
    fn new(interned: &'a InternedHistory) -> Self {
        let mut response_times: Vec<(u64, u64)> =
            interned.calls.iter().filter_map(|call| Some((call.returned, call.revision?))).collect();
        response_times.sort_unstable();
        let mut highest = 0;
        for (_, revision) in &mut response_times {
            highest = highest.max(*revision);
            *revision = highest;
        }

        let model = Model::new(interned);
        let leases = BTreeMap::new();
        let drains = BTreeMap::new();
        let (waiting, cancelled, returns) = Default::default();
        Self {
            interned,
            model,
            leases,
            drains,
            waiting,
            cancelled,
            returns,
            response_times,
            violations_found: Vec::new(),
            checked: 0,
            seen: (0, 0),
        }
    }

    fn require(&mut self, holds: bool, describe: impl FnOnce() -> String) {
        self.checked += 1;
        if !holds {
            self.violations_found.push(describe());
        }
    }

    /// Checks and records one response. The events of its revision must already be applied.
    fn check_detail(&mut self, detail: &Detail) {
        let now = self.model.now();
        match detail {
            Detail::Wanted { .. }
            | Detail::Guest { .. }
            | Detail::Removed { .. }
            | Detail::Observed(_)
            | Detail::Script { .. }
            | Detail::ReturnedByJob { .. }
            | Detail::WrongSecret { .. }
            | Detail::Imposed { .. }
            | Detail::Revoking { .. }
            | Detail::Accessed(_) => {}
            Detail::Granted { worker, epoch, revision, until, ttl } => {
                self.require(*ttl == 0 || *until >= now + ttl, || {
                    format!(
                        "{worker} epoch {epoch}: granted at {revision} until {until}, not for {ttl} ms from {now} on"
                    )
                });
                self.grant(worker, *epoch, *until);
            }
            Detail::Renewed { worker, epoch, revision, lasts } => {
                let until = now + lasts;
                let drain = self.drains.get(&self.interned.workers.id(worker)).and_then(|(_, until)| *until);
                // A renewal that arrives after the drain deadline, but before the lease ends, is granted zero time.
                self.require(*lasts == 0 || drain.is_none_or(|drain| until <= drain), || {
                    format!(
                        "{worker} epoch {epoch}: renewed at {revision} until {until}, though drained until {drain:?}"
                    )
                });
                self.grant(worker, *epoch, until);
            }
            Detail::Drained { worker, revision, until } => {
                // Another drain may have replaced this one before its response arrived.
                if let Some((ordered, end)) = self.drains.get_mut(&self.interned.workers.id(worker))
                    && ordered == revision
                {
                    *end = Some(*until);
                }
            }
            Detail::DrainedNow { worker, revision, until } => {
                let ordered = self.drains.get(&self.interned.workers.id(worker));
                if ordered.is_some_and(|(ordered, _)| ordered == revision) {
                    self.require(*until <= now, || {
                        format!("{worker}: drained at once at {revision}, in log time {now}, and goes on until {until}")
                    });
                }
            }
            Detail::Cancelled { job, revision } => {
                let id = self.interned.jobs.id(job);
                self.require(!self.waiting.contains(&id), || format!("{job} was cancelled at {revision}, and waits"));
                self.cancelled.extend((id != NONE).then_some(id));
            }
            Detail::ReturnEnded { return_id, revision, state } => {
                let known = self.returns.get(return_id).copied();
                self.require(known == Some((*revision, *state)), || {
                    format!("return {return_id} is told as {state:?} at {revision}, while the log has {known:?}")
                });
            }
            Detail::Shown(shown) => self.check_read(shown),
        }
    }

    /// Records a lease's deadline. Ignores leases that have already ended: either the holder returned the worker, or
    /// the witness reports the violation.
    fn grant(&mut self, worker: &str, epoch: u64, until: u64) {
        let id = self.interned.workers.id(worker);
        if self.model.worker(id).is_some_and(|worker| worker.epoch == epoch) {
            let granted = self.leases.entry((id, epoch)).or_insert(Granted { first: until, until });
            granted.until = granted.until.max(until);
        }
    }

    /// Updates the checker's state for a fact. Must be called before the model applies it.
    fn observe_fact(&mut self, fact: &Fact) {
        if let (Some(Condition::Cleaning), Some(to), Some(worker)) =
            (fact.from, fact.to, self.model.worker(fact.worker))
            && to != Condition::Cleaning
        {
            self.returns.insert(worker.last_return, (fact.revision, to));
        }

        match fact.kind {
            Kind::Queued => {
                let job = self.interned.jobs.name(fact.job);
                if self.cancelled.contains(&fact.job) {
                    self.violations_found
                        .push(format!("{job} begins to wait at {}, though it was cancelled", fact.revision));
                }
                self.waiting.insert(fact.job);
            }
            Kind::WaiterEnded { .. } => {
                self.waiting.remove(&fact.job);
            }
            Kind::Ordered { drain: true, .. } => {
                self.drains.insert(fact.worker, (fact.revision, None));
            }
            Kind::Uncordoned => {
                self.drains.remove(&fact.worker);
            }
            Kind::Returning { by } => self.end(fact, by),
            _ => {}
        }
    }

    /// Checks that a lease does not end before its promised deadline.
    fn end(&mut self, fact: &Fact, by: Ending) {
        let drain = self.drains.remove(&fact.worker).and_then(|(_, until)| until);
        let Some(granted) = self.leases.remove(&(fact.worker, fact.epoch)) else { return };
        self.seen.0 += u64::from(fact.log_time > granted.first);
        // Deadlines that were promised before the job was interrupted no longer apply.
        let interrupted = self.model.worker(fact.worker).is_some_and(|worker| worker.interrupted);
        let until = match (by, drain) {
            _ if interrupted => return,
            (Ending::Clock, _) => granted.until,
            // Only check drains whose response is known, because any other may have been an immediate drain.
            (Ending::Drain, Some(drain)) => granted.until.max(drain),
            _ => return,
        };
        let interned = self.interned;
        self.require(fact.log_time >= until, || {
            let name = interned.workers.name(fact.worker);
            let epoch = fact.epoch;
            let at = fact.revision;
            let ended = fact.log_time;
            format!(
                "{name} epoch {epoch}: ended at {at} by the {by:?} in log time {ended}, though granted until {until}"
            )
        });
    }

    /// Checks the workers that a read returned against the model.
    fn check_read(&mut self, shown: &Shown) {
        let interned = self.interned;
        let at = shown.revisions[0];
        let floor = self.response_times.partition_point(|(returned, _)| *returned < shown.asked).checked_sub(1);
        let floor = floor.map_or(0, |index| self.response_times[index].1);
        self.require(at >= floor, || format!("a read at {at}, though {floor} had been answered before it was sent"));
        let one = shown.revisions.iter().all(|revision| *revision == at);
        self.require(one, || format!("the pages of a list show the revisions {:?}", shown.revisions));
        for worker in &shown.workers {
            let known = self.model.shown(interned.workers.id(&worker.name));
            self.require(known.as_ref() == Some(worker), || {
                format!("shown at {at} as {worker:?}, while the log has {known:?}")
            });
        }
        if shown.list {
            self.seen.1 += 1;
            let known = self.model.workers_of(interned.pools.id(POOL), shown.zone);
            let known: Vec<&str> = known.map(|id| interned.workers.name(id)).collect();
            let listed: Vec<&str> = shown.workers.iter().map(|worker| worker.name.as_str()).collect();
            let same = known == listed;
            self.require(same, || format!("listed at {at}: {listed:?}, while there are {known:?}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use remuda_tests::guarantees::history::{Answer, Call, Effect, Op};

    use super::*;
    use crate::checker::model::sample::{SampleLog, lost};
    use crate::history::observations::ShownWorker;

    const WORKER: &str = "default/w-1";

    fn violations(log: &SampleLog, ops: &[Op], details: &[Detail]) -> Vec<String> {
        run_checker(&InternedHistory::new(&log.events, ops, details), details).violations
    }

    fn assert_found(violations_found: &[String], expected: &str) {
        assert!(
            violations_found.iter().any(|violations_found| violations_found.contains(expected)),
            "{expected:?} is not in {violations_found:#?}"
        );
    }

    /// Adds a two-second lease to the log, and a three-second renewal in the next entry.
    fn held(log: &mut SampleLog) -> (u64, Vec<Detail>) {
        let epoch = log.lease(WORKER, "j");
        let worker = WORKER.to_owned();
        let at = log.events.last().unwrap().revision;
        let granted =
            Detail::Granted { worker: worker.clone(), epoch, revision: at, until: at * 1_000 + 2_000, ttl: 2_000 };
        log.note(WORKER, "AgentBack", "");
        (epoch, vec![granted, Detail::Renewed { worker, epoch, revision: at + 1, lasts: 3_000 }])
    }

    /// Returns the violations found if that lease ends `after` seconds later with `cause`.
    fn ended(after: u64, cause: &str, interrupted: bool) -> Vec<String> {
        let mut log = SampleLog::new(&[WORKER]);
        let (epoch, details) = held(&mut log);
        if interrupted {
            log.note(WORKER, "JobInterrupted", "");
        }
        for _ in 1..after {
            log.note(WORKER, "AgentBack", "");
        }
        log.end(WORKER, epoch, cause);
        violations(&log, &[], &details)
    }

    #[test]
    fn detects_expiry_before_renewed_deadline() {
        assert_eq!(ended(3, "LeaseExpired", false), [""; 0]);
        assert_found(&ended(2, "LeaseExpired", false), "though granted until");
        assert_eq!(ended(1, "Returned", false), [""; 0], "the holder may end a lease at any time");
        assert_eq!(ended(1, "Revoked", false), [""; 0], "an operator may end a lease at any time");
        assert_eq!(ended(1, "LeaseExpired", true), [""; 0], "its job was gone");
    }

    #[test]
    fn detects_lease_shorter_than_requested() {
        let mut log = SampleLog::new(&[WORKER]);
        let (_, mut details) = held(&mut log);
        assert_eq!(violations(&log, &[], &details), [""; 0]);
        if let Detail::Granted { until, .. } = &mut details[0] {
            *until -= 1;
        }
        assert_found(&violations(&log, &[], &details), "not for 2000 ms");
    }

    #[test]
    fn checks_drain_deadline_against_lease_end_and_renewals() {
        let drained = |known: bool, after: u64, renewed: Option<(u64, u64)>| {
            let mut log = SampleLog::new(&[WORKER]);
            let (epoch, mut details) = held(&mut log);
            let revision = log.note(WORKER, "WorkerDraining", "Ready");
            let worker = WORKER.to_owned();
            if known {
                let until = (revision + 4) * 1_000;
                details.push(Detail::Drained { worker: worker.clone(), revision, until });
            }

            for _ in 1..after {
                log.note(WORKER, "AgentBack", "");
            }
            let renewed = renewed.map(|(at, lasts)| Detail::Renewed { worker, epoch, revision: revision + at, lasts });
            details.extend(renewed);
            log.end(WORKER, epoch, "Drained");
            violations(&log, &[], &details)
        };

        assert_eq!(drained(true, 4, None), [""; 0]);
        assert_found(&drained(true, 3, None), "though granted until");
        assert_eq!(drained(false, 1, None), [""; 0], "an operator may have ended the lease immediately");
        assert_eq!(drained(true, 4, Some((1, 3_000))), [""; 0]);
        assert_found(&drained(true, 4, Some((1, 3_001))), "though drained until");
        assert_eq!(drained(true, 6, Some((5, 0))), [""; 0], "the lease is past its deadline, but has not ended yet");
        assert_found(&drained(true, 6, Some((5, 1))), "though drained until");
    }

    #[test]
    fn detects_immediate_drain_with_future_deadline() {
        let drained = |later: u64| {
            let mut log = SampleLog::new(&[WORKER]);
            let (_, mut details) = held(&mut log);
            let revision = log.note(WORKER, "WorkerDraining", "Ready");
            details.push(Detail::DrainedNow { worker: WORKER.into(), revision, until: revision * 1_000 + later });
            violations(&log, &[], &details)
        };
        assert_eq!(drained(0), [""; 0]);
        assert_found(&drained(1), "and goes on until");
    }

    #[test]
    fn detects_job_waiting_after_cancel() {
        let mut log = SampleLog::new(&[WORKER]);
        let [queued, ended] = ["WaiterQueued", "WaiterEnded"].map(|kind| {
            let revision = log.note("", kind, "");
            log.events.last_mut().unwrap().job = "j".into();
            revision
        });
        let cancelled = |revision| violations(&log, &[], &[Detail::Cancelled { job: "j".into(), revision }]);
        assert_eq!(cancelled(ended), [""; 0]);
        assert_found(&cancelled(queued), "and waits");
        assert_found(&cancelled(queued - 1), "begins to wait");
    }

    #[test]
    fn detects_misreported_return_outcome() {
        let mut log = SampleLog::new(&[WORKER]);
        let clean = log.events.iter().find(|event| event.to == Some(Condition::Ready)).unwrap().clone();
        log.note(WORKER, "AgentBack", "");
        let told =
            |revision, state| violations(&log, &[], &[Detail::ReturnEnded { return_id: clean.run, revision, state }]);
        assert_eq!(told(clean.revision, Condition::Ready), [""; 0]);
        assert_found(&told(clean.revision, Condition::Maintenance), "while the log has");
        assert_found(&told(clean.revision + 1, Condition::Ready), "while the log has");
    }

    /// Leases the worker, and returns the revision and the state that a correct read would show.
    fn shown(log: &mut SampleLog) -> (u64, ShownWorker) {
        let epoch = log.lease(WORKER, "j");
        let at = log.events.last().unwrap().revision;
        let worker = ShownWorker {
            name: WORKER.into(),
            state: Condition::Busy,
            entered: (at, at * 1_000),
            token: epoch,
            uses: 1,
            ordered: false,
            last_return: 1,
            lease: Some((epoch, "j".into(), at, false)),
            run: None,
        };
        (at, worker)
    }

    #[test]
    fn detects_misreported_worker_state() {
        let changes: [fn(&mut ShownWorker); 6] = [
            |_| {},
            |worker| worker.token += 1,
            |worker| worker.uses += 1,
            |worker| worker.ordered = true,
            |worker| worker.last_return += 1,
            |worker| worker.entered.0 -= 1,
        ];
        for (index, change) in changes.iter().enumerate() {
            let mut log = SampleLog::new(&[WORKER]);
            let (at, mut worker) = shown(&mut log);
            change(&mut worker);
            let workers = vec![worker];
            let read = Shown { asked: 0, revisions: vec![at], list: false, zone: None, workers };
            let violations_found = violations(&log, &[], &[Detail::Shown(read)]);
            assert_eq!(violations_found.len(), usize::from(index > 0), "change {index}: {violations_found:#?}");
        }
    }

    #[test]
    fn detects_incomplete_or_inconsistent_list() {
        let listed = |known: &[&str], revisions: &[u64], zone: Option<usize>| {
            let mut log = SampleLog::new(known);
            let (at, worker) = shown(&mut log);
            let revisions = revisions.iter().map(|more| at + more).collect();
            let list = Shown { asked: 0, revisions, list: true, zone, workers: vec![worker] };
            violations(&log, &[], &[Detail::Shown(list)])
        };
        let both = [WORKER, "default/w-2"];
        assert_eq!(listed(&both[..1], &[0, 0], None), [""; 0]);
        assert_found(&listed(&both[..1], &[0, 1], None), "the pages of a list");
        assert_found(&listed(&both, &[0], None), "while there are");
        assert_eq!(listed(&both, &[0], Some(1)), [""; 0], "the other worker is in a different zone");
    }

    #[test]
    fn detects_stale_read() {
        let read = |asked| {
            let mut log = SampleLog::new(&[WORKER]);
            let (at, worker) = shown(&mut log);
            let answer = Answer::Ok { revision: at + 1, effect: Effect::Done };
            let call = Call::Renew { worker: WORKER.into(), epoch: worker.token };
            let response_times = Op { returned_at: Some(5), answer, ..lost(1, call) };
            let shown = Shown { asked, revisions: vec![at], list: false, zone: None, workers: vec![worker] };
            violations(&log, &[response_times], &[Detail::Shown(shown)])
        };
        assert_eq!(read(5), [""; 0]);
        assert_found(&read(6), "had been answered before");
    }
}
