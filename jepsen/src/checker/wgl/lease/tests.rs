//! Tests the model of one worker on short histories, and on generated histories in which one response was changed.

use remuda_tests::guarantees::history::Condition::{Available, Busy, Cleaning, Lost, Maintenance, Ready, Retired};
use remuda_tests::guarantees::history::{Answer, Call, Effect, Op};

use super::*;
use crate::checker::synthetic::{Shape, make};
use crate::checker::verdict::Validity;

fn check(calls: &[(u64, u64, Reply)]) -> SearchResult {
    let history = calls.iter().map(|(invoked, returned, reply)| operation::<WorkerModel>(*invoked, *returned, *reply));
    search(&history.collect::<Vec<_>>(), SEARCH_TIMEOUT)
}

/// Checks calls that do not overlap. Returns the index of the call that is impossible, if there is one.
fn first_impossible(replies: &[Reply]) -> Option<usize> {
    let calls: Vec<_> = (0..).zip(replies).map(|(index, reply)| (index * 2, index * 2 + 1, *reply)).collect();
    match check(&calls) {
        SearchResult::Exists => None,
        SearchResult::None { stuck } => Some(stuck),
        SearchResult::Unknown => panic!("the search timed out"),
    }
}

const fn granted(epoch: u64) -> Reply {
    Reply::Granted { worker: 0, epoch, job: 0 }
}

const fn renewed(epoch: u64) -> Reply {
    Reply::Renewed { worker: 0, epoch }
}

const fn returned(epoch: u64, run: u64) -> Reply {
    Reply::Returned { worker: 0, epoch, run }
}

const fn passed(run: u64) -> Reply {
    Reply::Passed { worker: 0, run }
}

const fn seen(state: Condition, token: u64) -> Reply {
    Reply::Seen { worker: 0, state, token, stale: false }
}

#[test]
fn a_lease_that_was_seen_to_end_stays_ended() {
    let refused = Reply::RenewRefused { worker: 0, epoch: 5, interrupted: false, newer: None };
    assert_eq!(first_impossible(&[granted(5), refused, seen(Cleaning, 6)]), None, "it may have expired unseen");
    for later in [renewed(5), returned(5, 6), seen(Busy, 5), seen(Cleaning, 5)] {
        assert_eq!(first_impossible(&[granted(5), refused, later]), Some(2), "{later:?}");
    }
    assert_eq!(first_impossible(&[granted(5), returned(5, 6), returned(5, 7)]), Some(2));
}

#[test]
fn only_overlapping_calls_may_be_reordered() {
    let read_during = |end| check(&[(0, 1, granted(5)), (2, end, returned(5, 6)), (4, 5, seen(Busy, 5))]);
    assert_eq!(read_during(9), SearchResult::Exists);
    assert_eq!(read_during(3), SearchResult::None { stuck: 2 });
}

#[test]
fn a_worker_only_moves_forward_under_one_token() {
    let states = [Cleaning, Ready, Available, Lost, Maintenance, Retired];
    for (first_place, first) in states.into_iter().enumerate() {
        for (second_place, second) in states.into_iter().enumerate() {
            let is_legal = first_place <= second_place || (first, second) == (Available, Ready);
            assert_eq!(
                first_impossible(&[seen(first, 6), seen(second, 6)]).is_none(),
                is_legal,
                "{first:?} {second:?}"
            );
            assert_eq!(first_impossible(&[seen(first, 6), seen(second, 7)]), None, "a new token allows any state");
        }
        assert_eq!(first_impossible(&[seen(first, 6), seen(Busy, 6)]), Some(1));
        assert_eq!(first_impossible(&[granted(6), seen(first, 6)]), Some(1));
    }
}

#[test]
fn only_the_open_cleaning_run_can_pass() {
    assert_eq!(first_impossible(&[granted(5), returned(5, 6), passed(6), seen(Available, 6)]), None);
    assert_eq!(first_impossible(&[passed(6), seen(Cleaning, 6)]), Some(1));
    assert_eq!(first_impossible(&[seen(Cleaning, 7), passed(6)]), Some(1));
    assert_eq!(first_impossible(&[seen(Maintenance, 6), passed(6)]), Some(1));
}

/// Returns the worker and the effect of a successful call.
fn effect_on_worker(op: &Op) -> Option<(&str, &Effect)> {
    let (_, effect) = op.success()?;
    match (&op.call, effect) {
        (_, Effect::Granted { worker, .. }) | (Call::Return { worker, .. } | Call::Read { worker, .. }, _) => {
            Some((worker, effect))
        }
        _ => None,
    }
}

/// Changes the response to one of two calls, of which the first returned before the second began. Returns `None` if the
/// corruption does not apply to them.
type Corruption = fn(&Op, &Op) -> Option<(u64, Effect)>;

fn renew_replaced_lease(first: &Op, second: &Op) -> Option<(u64, Effect)> {
    let (leased, Effect::Granted { epoch: newer, .. }) = effect_on_worker(first)? else { return None };
    let Call::Renew { worker, epoch } = &second.call else { return None };
    (worker == leased && epoch < newer && second.returned_at.is_some()).then_some((second.id, Effect::Done))
}

/// Returns the effects of two successful calls if they concern the same worker.
fn effects<'a>(first: &'a Op, second: &'a Op) -> Option<(&'a Effect, &'a Effect)> {
    let (first, second) = (effect_on_worker(first)?, effect_on_worker(second)?);
    (first.0 == second.0).then_some((first.1, second.1))
}

fn grant_token_twice(first: &Op, second: &Op) -> Option<(u64, Effect)> {
    let (grant @ Effect::Granted { .. }, Effect::Granted { .. }) = effects(first, second)? else { return None };
    Some((second.id, grant.clone()))
}

fn read_busy_after_return(first: &Op, second: &Op) -> Option<(u64, Effect)> {
    let (Effect::Returned { .. }, Effect::Seen { .. }) = effects(first, second)? else { return None };
    let Call::Return { epoch, .. } = first.call else { return None };
    Some((second.id, Effect::Seen { state: Busy, token: epoch }))
}

/// Returns the token if both calls read the worker as Available with it.
fn available_twice(first: &Op, second: &Op) -> Option<u64> {
    let (read @ Effect::Seen { state: Available, token }, again) = effects(first, second)? else { return None };
    (read == again).then_some(*token)
}

fn read_cleaning_after_available(first: &Op, second: &Op) -> Option<(u64, Effect)> {
    Some((second.id, Effect::Seen { state: Cleaning, token: available_twice(first, second)? }))
}

fn read_maintenance_before_available(first: &Op, second: &Op) -> Option<(u64, Effect)> {
    Some((first.id, Effect::Seen { state: Maintenance, token: available_twice(first, second)? }))
}

#[test]
fn accepts_generated_histories_without_their_logs_and_rejects_each_corruption() {
    let corruptions: [(&str, Corruption); 5] = [
        ("a replaced lease is renewed", renew_replaced_lease),
        ("a token is granted twice", grant_token_twice),
        ("Busy is read after the return was acknowledged", read_busy_after_return),
        ("Available, then Cleaning with the same token", read_cleaning_after_available),
        ("Maintenance, then Available with the same token", read_maintenance_before_available),
    ];
    let validity = |ops: &[Op]| run_checker(&InternedHistory::new(&[], ops, &[])).validity;
    for seed in 0..10 {
        let ops = make(seed, Shape { workers: 20, clients: 6, calls: 1_500, stale: 150, lost: 10 }).ops;
        assert_eq!(validity(&ops), Validity::Valid, "seed {seed}");
        for (name, corrupt) in corruptions {
            let pairs = ops.iter().flat_map(|first| ops.iter().map(move |second| (first, second)));
            let mut in_order =
                pairs.filter(|(first, second)| first.returned_at.is_some_and(|at| at < second.invoked_at));
            let (id, effect) = in_order.find_map(|(first, second)| corrupt(first, second)).expect(name);
            let mut corrupted = ops.clone();
            corrupted.iter_mut().find(|op| op.id == id).unwrap().answer = Answer::Ok { revision: 1, effect };
            assert_eq!(validity(&corrupted), Validity::Invalid, "{name}, seed {seed}");
        }
    }
}
