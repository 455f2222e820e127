//! Injects bugs into the simulation one at a time, to verify that the checkers detect them.
//!
//! Each bug names the guarantee that it violates, and text that must appear in that checker's violation message. Every
//! guarantee has at least one bug. The bugs are injected into the simulated components or into the input of `apply`,
//! never into the registry itself.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use remuda_tests::guarantees;
use remuda_tests::guarantees::history::History;

use crate::run;

/// The number of seeds within which an injected bug must be detected.
const SEEDS: u64 = 100;

macro_rules! rules {
    ($($(#[$doc:meta])* $rule:ident breaks $promise:ident: $test:ident says $words:literal;)+) => {
        /// A bug that is deliberately injected into the simulation.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum InjectedBug {
            $($(#[$doc])* $rule,)+
        }

        /// The guarantees that at least one injected bug violates.
        const COVERED_GUARANTEES: &[&str] = &[$(stringify!($promise)),+];

        $(#[test]
        fn $test() {
            assert_detected(InjectedBug::$rule, stringify!($promise), $words);
        })+
    };
}
rules! {
    /// Agents start every requested job, regardless of its epoch.
    ExecuteAny breaks single_holder: a_job_under_a_stale_epoch_is_found says "started while another job was running";
    /// A new leader forges a clean report for every open cleaning run.
    ForgedReport breaks one_door: a_leader_that_reports_for_the_agent_is_found says "no agent had reported";
    /// Declarations that a worker is broken or not reusable are ignored.
    ForgetDeclared breaks one_door: a_declaration_that_is_forgotten_is_found says "had been declared unfit";
    /// Returns are applied to the current lease, regardless of the epoch that they present.
    EpochCheck breaks fenced: a_return_under_a_stale_epoch_is_found says "ended no lease";
    /// Agents start new work before a cancelled cleaning run has finished.
    SkipJoin breaks fenced: a_run_that_was_not_joined_is_found says "a run acted under";
    /// Refusals name the caller's own epoch as the one that superseded it.
    NameThePresented breaks fenced: a_refusal_naming_the_presented_epoch_is_found says "is not newer than";
    /// The leader acknowledges a write before its entry is committed.
    EarlyAck breaks acked_is_durable: an_early_acknowledgement_is_found says "left no event";
    /// Requests are executed without storing their outcome.
    ForgetOutcome breaks exactly_once: a_forgotten_outcome_is_found says "was granted epochs";
    /// Requests are executed even after their `not_after` time.
    ForgetWindow breaks exactly_once: a_request_after_its_window_is_found says "was executed at";
    /// Expired leases are never ended.
    LoseDue breaks no_lost_worker: a_deadline_that_nobody_proposes_is_found says "ended Some(Busy)";
    /// Workers in Maintenance are never retried.
    LoseRetries breaks recovers: a_worker_that_is_never_retried_is_found says "is still Maintenance";
    /// Replicas serve reads without catching up with the committed log.
    StaleRead breaks linearizable: a_read_that_is_behind_is_found says "had been answered before it was sent";
    /// Replicas occasionally drop an event.
    DropEvent breaks faithful_events: a_lost_event_is_found says "was sent as";
    /// A partitioned or deposed leader serves reads without confirmation from a quorum.
    AnswerWhileCut breaks honest_answer: an_answer_of_a_leader_that_is_cut_off_is_found says "while cut off";
    /// The refusal of a retry is not stored.
    ForgetRefusals breaks honest_answer: a_forgotten_refusal_is_found says "had been refused for good";
    /// One replica uses its own clock instead of the entry's timestamp.
    OwnClock breaks same_state: a_replica_that_reads_a_clock_is_found says "state at";
    /// A new leader forges a failure report for every open cleaning run.
    StartOver breaks resumed_return: a_leader_that_starts_over_is_found says "which was never reported";
    /// Reports are applied to the current run and session, regardless of the tokens that they present.
    RunCheck breaks observed_clean: a_report_of_a_stale_run_is_found says "observed: ";
    /// The leader accepts writes forwarded by followers without checking the caller's account.
    BelieveFollower breaks access_ends: a_removed_account_that_still_writes_is_found says "had been removed";
    /// Agents report a worker as clean regardless of what they observed.
    BareVerdict breaks observed_clean: a_false_clean_report_is_found says "observed: Some(";
}

/// Simulates one seed with an injected bug, and returns each violation with the name of its guarantee. If the run
/// panics, returns the panic message instead.
fn violations_of(seed: u64, injected_bug: InjectedBug) -> Vec<(&'static str, String)> {
    match catch_unwind(AssertUnwindSafe(|| run(seed, Some(injected_bug)))) {
        Ok(run) => {
            let verdicts = run.verdicts.into_iter();
            verdicts
                .flat_map(|verdict| verdict.violations.into_iter().map(move |text| (verdict.promise, text)))
                .collect()
        }
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
            vec![("stopped", text.unwrap_or_default())]
        }
    }
}

/// Asserts that some seed with this bug produces a violation of `promise` whose message contains `expected`.
fn assert_detected(injected_bug: InjectedBug, promise: &str, expected: &str) {
    let mut other = None;
    for seed in 1..=SEEDS {
        let found = violations_of(seed, injected_bug);
        if let Some((_, violation)) = found.iter().find(|(of, text)| *of == promise && text.contains(expected)) {
            println!("{injected_bug:?} is found by seed {seed}: {promise}: {violation}");
            return;
        }
        other = other.or(found.into_iter().next());
    }
    panic!("{promise} did not report {injected_bug:?} as {expected:?}; other violations: {other:?}");
}

#[test]
fn every_promise_has_a_broken_rule() {
    let verdicts = guarantees::judge(&History::default()).into_iter().chain([guarantees::recovers::judge(&[])]);
    let promises: BTreeSet<_> = verdicts.map(|verdict| verdict.promise).collect();
    let tried: BTreeSet<_> = COVERED_GUARANTEES.iter().copied().collect();
    assert_eq!(tried, promises);
}
