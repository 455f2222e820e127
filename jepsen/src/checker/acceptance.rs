//! Checks the acceptance criteria of a return, and counts how often a run exercised each one.
//!
//! The health scenarios record the true state of their host. This checker compares it with the events of the committed
//! log, so it trusts neither the agent's receipts nor the registry's verdicts on them. The state sequence, the
//! atomicity of a return and the delivery of events are only counted here: `one_door`, `resumed_return` and
//! `faithful_events` check them.

mod metrics;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::Condition::{Available, Busy, Cleaning, Maintenance, Ready, Retired};
use remuda_tests::guarantees::history::{Call, Event, Op, Watch, WatchItem};

use super::verdict::Finding;
use crate::history::observations::{Detail, Leftovers, Observation};
use crate::plan::scenarios::{Criterion, CriterionCounts, LEASE_MAX, QUARANTINE_STREAK, Scenario};
use crate::plan::value_name;

/// The causes with which a worker goes to Maintenance when it misses a threshold.
const THRESHOLD_CAUSES: [&str; 3] = ["LoadHigh", "MemoryLow", "DiskLow"];
const PROBE_FAILED: &str = "ProbeFailed";
const JOBS_FAILED: &str = "JobsFailed";

/// The parts of a stored run that this checker reads.
pub(super) struct Input<'a> {
    pub(super) events: &'a [Event],
    pub(super) ops: &'a [Op],
    pub(super) details: &'a [Detail],
    pub(super) watches: &'a [Watch],
}

/// Checks a run. The finding is unknown if a criterion was exercised less often than `required` says.
pub(super) fn run_checker(input: &Input<'_>, required: &CriterionCounts) -> (Finding, CriterionCounts) {
    let mut checker = Checker::new(input.events);
    for detail in input.details {
        checker.check_detail(detail);
    }
    checker.check_declarations(input.ops);
    checker.check_failing_jobs();
    checker.count_transitions();
    checker.count_outages();
    checker.count_delivered_events(input.watches);

    let Checker { counts, violations, .. } = checker;
    let missing =
        required.iter().filter(|(criterion, least)| counts[*criterion] < **least).map(|(criterion, least)| {
            format!("{} was exercised {} times, and the minimum is {least}", value_name(*criterion), counts[criterion])
        });
    (Finding::new("acceptance", counts.values().sum(), violations, missing.collect()), counts)
}

/// Returns the criterion that a scenario's defect exercises, and the cause with which its workers must go to
/// Maintenance.
fn expected_rejection(scenario: Scenario) -> Option<(Criterion, &'static str)> {
    match scenario {
        Scenario::Cpu => Some((Criterion::CpuThreshold, "LoadHigh")),
        Scenario::Memory => Some((Criterion::MemoryThreshold, "MemoryLow")),
        Scenario::Disk => Some((Criterion::DiskThreshold, "DiskLow")),
        Scenario::Probe | Scenario::Outage => Some((Criterion::ServiceProbe, PROBE_FAILED)),
        Scenario::Timeout => Some((Criterion::CheckTimeout, PROBE_FAILED)),
        Scenario::Hook => Some((Criterion::Rollback, "CleaningFailed")),
        Scenario::Leftovers | Scenario::LeaseRules | Scenario::FailingJobs | Scenario::Outlier => None,
    }
}

struct Checker<'a> {
    events: &'a [Event],
    /// The state changes of each worker, in log order.
    transitions: BTreeMap<&'a str, Vec<&'a Event>>,
    counts: CriterionCounts,
    violations: Vec<String>,
}

impl<'a> Checker<'a> {
    fn new(events: &'a [Event]) -> Self {
        let mut transitions: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
        for event in events.iter().filter(|event| event.moves()) {
            transitions.entry(&event.worker).or_default().push(event);
        }
        let counts = Criterion::all().map(|criterion| (criterion, 0)).collect();
        Self { events, transitions, counts, violations: Vec::new() }
    }

    fn count(&mut self, criterion: Criterion) {
        *self.counts.entry(criterion).or_default() += 1;
    }

    /// Returns the grant of a lease and its worker's later transitions up to the next grant. The first of those ends
    /// the lease.
    fn lease(&self, worker: &str, epoch: u64) -> Option<(&'a Event, Vec<&'a Event>)> {
        let mut transitions = self.transitions.get(worker)?.iter().copied();
        let grant = transitions.find(|event| event.to == Some(Busy) && event.epoch == epoch)?;
        Some((grant, transitions.take_while(|event| event.to != Some(Busy)).collect()))
    }

    fn check_detail(&mut self, detail: &Detail) {
        match detail {
            Detail::Observed(Observation::Health { worker, epoch, healthy, until }) => {
                self.check_health(worker, *epoch, *healthy, *until);
            }
            Detail::Observed(Observation::Cleanup { worker, epoch, before, after }) => {
                self.check_cleanup(worker, *epoch, before, after);
            }
            Detail::Observed(Observation::WrongJobId { worker, epoch, accepted, revision }) => {
                self.check_wrong_job_id(worker, *epoch, *accepted, *revision);
            }
            Detail::Observed(Observation::Metrics { pool, revision, metrics }) => {
                let expected = metrics::replay(&self.transitions, pool, *revision);
                if *metrics != expected {
                    self.violations
                        .push(format!("{pool} reported {metrics:?} at {revision}, but the log has {expected:?}"));
                }
                self.count(Criterion::ReturnMetrics);
            }
            Detail::Renewed { worker, epoch, revision, lasts }
                if Scenario::of_worker(worker) == Some(Scenario::LeaseRules) =>
            {
                self.check_renewal(worker, *epoch, *revision, *lasts);
            }
            _ => {}
        }
    }

    /// Checks that a defective worker is rejected for the right reason and stays out, and that no threshold rejects a
    /// healthy one.
    fn check_health(&mut self, worker: &str, epoch: u64, healthy: bool, until: u64) {
        let Some((criterion, cause)) = Scenario::of_worker(worker).and_then(expected_rejection) else { return };
        let Some((_, mut transitions)) = self.lease(worker, epoch) else { return };
        transitions.retain(|event| event.revision <= until);
        // The worker of an expired lease may have been checked before the host's health changed.
        if transitions.first().is_none_or(|end| end.cause != "Returned") {
            return;
        }

        if !healthy && let Some(passed) = transitions.iter().find(|event| event.to == Some(Ready)) {
            self.violations.push(format!(
                "{:?} {worker}: passed its check after epoch {epoch}, but should have been rejected with {cause}",
                passed.position()
            ));
        }

        let Some(rejected) = transitions.iter().find(|event| event.to == Some(Maintenance)) else { return };
        if !healthy && rejected.cause == cause {
            self.count(criterion);
            self.count(Criterion::Maintenance);
        } else if THRESHOLD_CAUSES.contains(&rejected.cause.as_str()) {
            // Other causes can be true: on an overloaded machine, even a healthy worker's probe or cleaning may time
            // out.
            self.violations.push(format!(
                "{:?} {worker}: was rejected with {}, but its host met that threshold",
                rejected.position(),
                rejected.cause
            ));
        }
    }

    fn check_cleanup(&mut self, worker: &str, epoch: u64, before: &Leftovers, after: &Leftovers) {
        if *after != Leftovers::default() {
            self.violations.push(format!("{worker}: was Available again after epoch {epoch}, but still had {after:?}"));
        }
        if !before.files.is_empty() {
            self.count(Criterion::ArtifactCleanup);
        }
        if !before.processes.is_empty() {
            self.count(Criterion::LeftoverProcesses);
        }
    }

    fn check_wrong_job_id(&mut self, worker: &str, epoch: u64, accepted: bool, revision: u64) {
        let Some((_, transitions)) = self.lease(worker, epoch) else { return };
        // The holder sends its real return only after this response, so no return can have ended the lease yet.
        let end = transitions.first().filter(|end| end.revision <= revision);
        if accepted || end.is_some_and(|end| end.cause == "Returned") {
            self.violations.push(format!("{worker}: a return with the wrong job id ended epoch {epoch} at {revision}"));
        } else if end.is_none() {
            self.count(Criterion::WrongJobId);
        }
    }

    /// Checks that a renewal for `lasts` milliseconds does not extend its lease past `lease.max`.
    fn check_renewal(&mut self, worker: &str, epoch: u64, revision: u64, lasts: u64) {
        let Some((grant, _)) = self.lease(worker, epoch) else { return };
        // A renewal has no event. The latest event before it gives a lower bound on its log time.
        let earlier = &self.events[..self.events.partition_point(|event| event.revision <= revision)];
        let age = earlier.last().map_or(0, |event| event.log_time.saturating_sub(grant.log_time));
        if lasts > 0 && u128::from(age + lasts) > LEASE_MAX.as_millis() {
            self.violations.push(format!(
                "{worker}: epoch {epoch} was renewed at {revision} for {lasts} ms after {age} ms, but lease.max is \
                 {LEASE_MAX:?}"
            ));
        } else if u128::from(lasts) < LEASE_MAX.as_millis() {
            // The pool's time to live equals `lease.max`, so only the limit can have shortened this renewal.
            self.count(Criterion::LeaseMax);
        }
    }

    /// Checks that a worker that was returned with `do_not_reuse` never becomes Ready again.
    fn check_declarations(&mut self, ops: &[Op]) {
        for op in ops.iter().filter(|op| op.success().is_some()) {
            let Call::Return { worker, epoch, declared: true, .. } = &op.call else { continue };
            let Some((_, transitions)) = self.lease(worker, *epoch) else { continue };
            match transitions.iter().find(|event| matches!(event.to, Some(Ready | Retired))) {
                Some(event) if event.to == Some(Retired) => self.count(Criterion::DoNotReuse),
                Some(event) => self.violations.push(format!(
                    "{:?} {worker}: became Ready, but op {} had returned it with do_not_reuse",
                    event.position(),
                    op.id
                )),
                None => {}
            }
        }
    }

    /// Checks that no worker is quarantined in the pool where no job ever succeeds.
    fn check_failing_jobs(&mut self) {
        let mut streaks = Vec::new();
        for worker in Scenario::FailingJobs.worker_names() {
            let worker = crate::plan::pools::short_name(&worker);
            let transitions = self.transitions.get(worker.as_str()).map_or(&[][..], Vec::as_slice);
            if let Some(event) = transitions.iter().find(|event| is_rejection(event, JOBS_FAILED)) {
                self.violations.push(format!(
                    "{:?} {worker}: was quarantined, but jobs failed on every worker of its pool",
                    event.position()
                ));
            }
            let failures = transitions.iter().filter(|event| is_return(event)).count() as u64;
            streaks.push(failures / u64::from(QUARANTINE_STREAK));
        }
        self.counts.insert(Criterion::AllJobsFail, streaks.into_iter().min().unwrap_or(0));
    }

    fn count_transitions(&mut self) {
        let mut exercised = Vec::new();
        for transitions in self.transitions.values() {
            let mut open_return: Option<&Event> = None;
            let mut quarantined = false;
            for event in transitions {
                if is_return(event) {
                    exercised.push(Criterion::Return);
                    open_return = Some(event);
                } else if event.to != Some(Cleaning) && open_return.take().is_some_and(|began| began.term != event.term)
                {
                    exercised.push(Criterion::AtomicUpdate);
                }

                quarantined |= is_rejection(event, JOBS_FAILED);
                if event.to == Some(Available) && std::mem::take(&mut quarantined) {
                    exercised.push(Criterion::Quarantine);
                }
            }

            let sequence = [Busy, Cleaning, Ready, Available].map(Some);
            let windows = transitions.windows(sequence.len());
            let sequences = windows.filter(|window| window.iter().map(|event| event.to).eq(sequence));
            exercised.extend(sequences.map(|_| Criterion::StateSequence));
        }

        for criterion in exercised {
            self.count(criterion);
        }
    }

    /// Counts the times that a probe had taken every worker of the outage pool out of service and all of them came
    /// back.
    fn count_outages(&mut self) {
        let mut rejected = BTreeSet::new();
        let mut is_outage = false;
        let in_pool = |event: &&Event| event.moves() && Scenario::of_worker(&event.worker) == Some(Scenario::Outage);
        for event in self.events.iter().filter(in_pool) {
            if is_rejection(event, PROBE_FAILED) {
                rejected.insert(&event.worker);
            } else if event.to == Some(Available) {
                rejected.remove(&event.worker);
            }
            is_outage |= rejected.len() == Scenario::Outage.workers().len();
            if rejected.is_empty() && std::mem::take(&mut is_outage) {
                self.count(Criterion::ProbeOutage);
            }
        }
    }

    /// Counts the state changes that at least one watcher received.
    fn count_delivered_events(&mut self, watches: &[Watch]) {
        let mut delivered = BTreeSet::new();
        for item in watches.iter().flat_map(|watch| &watch.items) {
            if let WatchItem::Batch(events) = item {
                delivered.extend(events.iter().filter(|event| event.moves()).map(Event::position));
            }
        }
        self.counts.insert(Criterion::Event, delivered.len() as u64);
    }
}

/// Returns `true` if the event is a holder's return of its worker.
fn is_return(event: &Event) -> bool {
    event.from == Some(Busy) && event.cause == "Returned"
}

/// Returns `true` if the event sends a worker to Maintenance with this cause.
fn is_rejection(event: &Event, cause: &str) -> bool {
    event.to == Some(Maintenance) && event.cause == cause
}
