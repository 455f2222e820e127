//! Rules of the product that are broken on purpose, one at a time, to see the judges find it.
//!
//! Each rule names the promise that it breaks and the words by which that promise's judge must tell it; every promise has
//! one at least. What is broken is what the simulation stands in for, or what goes into apply; apply itself is the
//! registry's.
//!
//! Never here: how a rule is broken; that stands where the rule does.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use remuda_tests::guarantees;
use remuda_tests::guarantees::history::History;

use crate::run;

/// Seeds in which a broken rule must be found at least once.
const SEEDS: u64 = 100;

macro_rules! rules {
    ($($(#[$doc:meta])* $rule:ident breaks $promise:ident: $test:ident says $words:literal;)+) => {
        /// A rule that is broken on purpose.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Broken {
            $($(#[$doc])* $rule,)+
        }

        /// The promises that have a broken rule.
        const TRIED: &[&str] = &[$(stringify!($promise)),+];

        $(#[test]
        fn $test() {
            is_found(Broken::$rule, stringify!($promise), $words);
        })+
    };
}
rules! {
    /// An agent runs the job of every caller, under any epoch.
    ExecuteAny breaks single_holder: a_job_under_a_stale_epoch_is_found says "began beside the one of";
    /// A new leader says of the runs that it finds open that they are clean.
    ForgedReport breaks one_door: a_leader_that_reports_for_the_agent_is_found says "no agent had reported";
    /// What holders and jobs declare of a worker is not heard.
    ForgetDeclared breaks one_door: a_declaration_that_is_forgotten_is_found says "had been declared unfit";
    /// Returns are taken under the live epoch, whatever they present.
    EpochCheck breaks fenced: a_return_under_a_stale_epoch_is_found says "ended no lease";
    /// An agent starts what is new before what is old has been joined.
    SkipJoin breaks fenced: a_run_that_was_not_joined_is_found says "a run acted under";
    /// Refusals name what was presented as what superseded it.
    NameThePresented breaks fenced: a_refusal_that_names_what_was_presented_is_found says "is not newer than";
    /// A leader acknowledges before the entry is committed.
    EarlyAck breaks acked_is_durable: an_early_acknowledgement_is_found says "left no event";
    /// Requests are done without being remembered.
    ForgetOutcome breaks exactly_once: a_forgotten_outcome_is_found says "was granted epochs";
    /// Requests are done whatever their `not_after`.
    ForgetWindow breaks exactly_once: a_request_after_its_window_is_found says "was executed at";
    /// Leases that ran out are not ended.
    LoseDue breaks no_lost_worker: a_deadline_that_nobody_proposes_is_found says "ended Some(Busy)";
    /// Workers in Maintenance are never retried.
    LoseRetries breaks recovers: a_worker_that_is_never_retried_is_found says "is still Maintenance";
    /// A replica answers reads without asking how far the log is.
    StaleRead breaks linearizable: a_read_that_is_behind_is_found says "had been answered before it was sent";
    /// A replica loses an event now and then.
    DropEvent breaks faithful_events: a_lost_event_is_found says "was sent as";
    /// A leader that is cut off, or was deposed, answers reads that no quorum has confirmed.
    AnswerWhileCut breaks honest_answer: an_answer_of_a_leader_that_is_cut_off_is_found says "while cut off";
    /// The refusal of a retry is not remembered.
    ForgetRefusals breaks honest_answer: a_forgotten_refusal_is_found says "had been refused for good";
    /// A replica keeps time by itself.
    OwnClock breaks same_state: a_replica_that_reads_a_clock_is_found says "state at";
    /// A new leader says of the runs that it finds open that they failed.
    StartOver breaks resumed_return: a_leader_that_starts_over_is_found says "which was never reported";
    /// Reports are taken for the open run and session, whatever they present.
    RunCheck breaks observed_clean: a_report_of_a_stale_run_is_found says "observed: ";
    /// A leader takes writes from followers without asking whose they are.
    BelieveFollower breaks access_ends: a_removed_account_that_still_writes_is_found says "had been removed";
    /// Agents report clean what they have not looked at.
    BareVerdict breaks observed_clean: a_bare_verdict_is_found says "observed: Some(";
}

/// What a run's judges say, each with its promise; or what made it stop.
fn violations_of(seed: u64, broken: Broken) -> Vec<(&'static str, String)> {
    match catch_unwind(AssertUnwindSafe(|| run(seed, Some(broken)))) {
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

/// Some seed finds it, by a violation of this promise that says this.
fn is_found(broken: Broken, promise: &str, says: &str) {
    let mut other = None;
    for seed in 1..=SEEDS {
        let found = violations_of(seed, broken);
        if let Some((_, violation)) = found.iter().find(|(of, text)| *of == promise && text.contains(says)) {
            println!("{broken:?} is found by seed {seed}: {promise}: {violation}");
            return;
        }
        other = other.or(found.into_iter().next());
    }
    panic!("{broken:?} was not found by {promise} as {says:?}; something else: {other:?}");
}

#[test]
fn every_promise_has_a_broken_rule() {
    let verdicts = guarantees::judge(&History::default()).into_iter().chain([guarantees::recovers::judge(&[])]);
    let promises: BTreeSet<_> = verdicts.map(|verdict| verdict.promise).collect();
    let tried: BTreeSet<_> = TRIED.iter().copied().collect();
    assert_eq!(tried, promises);
}
