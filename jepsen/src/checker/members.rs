//! Checks membership changes, using samples of the cluster's members taken several times a second.
//!
//! * A replica id is never seen with two different stores.
//! * A replica that lost its disk votes again only under a new id.
//! * A replica is promoted to voter only when it has almost caught up with the leader.
//! * A replica that was removed or replaced stops serving under its old id.
//! * Within a minute of the last fault, all voters are present and caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::verdict::Finding;
use crate::history::records::{Member, Sample};

/// The number of log entries by which a replica may lag when it is promoted to voter.
const MAX_VOTER_LAG: u64 = 1_000;
/// How long a removed replica may keep serving, in nanoseconds. This allows for a restart in the meantime.
const REMOVAL_GRACE_NANOS: u64 = 30_000_000_000;
/// How long a removed replica must be silent before it counts as stopped, in nanoseconds. A running replica can also
/// be missing from a sample, if it responds too late.
const STOPPED_AFTER_NANOS: u64 = 10_000_000_000;
/// How long after the last fault all voters must have caught up, in nanoseconds.
const RECOVERY_TIMEOUT_NANOS: u64 = 60_000_000_000;

/// Checks the membership samples.
///
/// `kept` holds the ids of replicas that kept voting under their id after losing their disk. `last_fault` is the time
/// at which the last fault ended, and `voters` is the number of voters expected after it.
pub(super) fn run_checker(samples: &[Sample], kept: &[u64], last_fault: u64, voters: usize) -> Finding {
    let again = |id: &u64| format!("replica {id} has lost its disk, and votes again under its id");
    let mut violations: Vec<String> = kept.iter().map(again).collect();
    check_stores(samples, &mut violations);
    let promoted = check_promotions(samples, &mut violations);
    check_removed(samples, &mut violations);
    let mut missing = Vec::new();
    check_recovery(samples, last_fault, voters, &mut violations, &mut missing);
    if promoted == 0 {
        missing.push("no replica was seen to be given a vote".to_owned());
    }
    Finding::new("members", samples.len() as u64, violations, missing)
}

/// Checks that no id is seen with two stores. Skips unreachable members, whose address may now belong to an empty
/// replica without an id.
fn check_stores(samples: &[Sample], violations: &mut Vec<String>) {
    let mut known: BTreeMap<u64, &str> = BTreeMap::new();
    let mut reported = BTreeSet::new();
    for sample in samples {
        for member in sample.members.iter().filter(|member| member.role != "UNREACHABLE") {
            let Some(store) = &member.store else { continue };
            let first = *known.entry(member.id).or_insert(store);
            if first != store && reported.insert(member.id) {
                violations.push(format!("{}: replica {} has store {store}, and had {first}", at(sample), member.id));
            }
        }
    }
}

/// Checks that replicas were caught up when promoted, and returns the number of promotions.
///
/// Logs only grow, so a promoted replica must be within the allowed lag of the longest log in the previous sample. Its
/// log must also not be empty, even if the leader's log is shorter than the allowed lag.
fn check_promotions(samples: &[Sample], violations: &mut Vec<String>) -> usize {
    let mut promoted = 0;
    for pair in samples.windows(2) {
        let before = pair[0].members.iter().map(|member| member.last).max().unwrap_or(0);
        for member in pair[1].members.iter().filter(|member| pair[1].promoted.contains(&member.id)) {
            promoted += 1;
            // An unreachable member reports no progress, so it cannot be checked.
            let is_behind = member.last == 0 || member.last + MAX_VOTER_LAG < before;
            if member.role != "UNREACHABLE" && is_behind {
                let Member { id, last, .. } = member;
                violations
                    .push(format!("{}: replica {id} is given a vote with {last} of {before} entries", at(&pair[1])));
            }
        }
    }
    promoted
}

/// Checks that no replica keeps serving clients under an id that is not in the leader's membership. A replica that has
/// not joined yet serves no clients.
fn check_removed(samples: &[Sample], violations: &mut Vec<String>) {
    // For each removed replica, the times from the first to the latest sample in which it served clients.
    let mut served: BTreeMap<u64, Range<u64>> = BTreeMap::new();
    let mut reported = BTreeSet::new();
    for sample in samples {
        let members: BTreeSet<u64> = sample.members.iter().map(|member| member.id).collect();
        let non_members: BTreeSet<u64> = sample.serving.iter().copied().filter(|id| !members.contains(id)).collect();
        served.retain(|id, period| {
            let has_stopped = !non_members.contains(id) && sample.time - period.end > STOPPED_AFTER_NANOS;
            !has_stopped && !members.contains(id)
        });

        for id in non_members {
            let period = served.entry(id).or_insert(sample.time..sample.time);
            period.end = sample.time;
            if period.end - period.start > REMOVAL_GRACE_NANOS && reported.insert(id) {
                violations.push(format!("{}: replica {id} goes on, and is no member any more", at(sample)));
            }
        }
    }
}

fn check_recovery(
    samples: &[Sample],
    last_fault: u64,
    voters: usize,
    violations: &mut Vec<String>,
    missing: &mut Vec<String>,
) {
    let is_recovered = |sample: &&Sample| {
        let newest = sample.members.iter().map(|member| member.last).max().unwrap_or(0);
        let is_caught_up = |member: &&Member| member.votes() && member.last + MAX_VOTER_LAG >= newest;
        sample.members.iter().filter(is_caught_up).count() >= voters
    };
    let mut after = samples.iter().filter(|sample| sample.time >= last_fault);
    match after.find(is_recovered) {
        Some(sample) if sample.time - last_fault > RECOVERY_TIMEOUT_NANOS => {
            violations.push(format!("{}: only then {voters} voters were in step again", at(sample)));
        }
        Some(_) => {}
        None if samples.last().is_some_and(|last| last.time > last_fault + RECOVERY_TIMEOUT_NANOS) => {
            violations.push(format!("{voters} voters were not in step again after the last fault"));
        }
        None => missing.push(format!("{voters} voters in step: the run ended too soon after its last fault")),
    }
}

/// Formats the time of a sample.
fn at(sample: &Sample) -> String {
    format!("{:.1} s", sample.time as f64 / 1e9)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::verdict::Validity;

    const SECOND: u64 = 1_000_000_000;

    fn member(id: u64, role: &str, last: u64, store: &str) -> Member {
        Member { id, role: role.into(), last, store: (!store.is_empty()).then(|| store.to_owned()) }
    }

    fn sample(seconds: u64, members: Vec<Member>) -> Sample {
        let serving = members.iter().filter(|member| member.votes()).map(|member| member.id).collect();
        Sample { time: seconds * SECOND, term: 1, members, serving, promoted: Vec::new() }
    }

    /// Returns valid samples in which replica 3 loses its disk at 10 s and is replaced by 1042, first as a learner and
    /// then as a voter.
    fn valid_samples() -> Vec<Sample> {
        let with = |last, third| vec![member(1, "LEADER", last, "a"), member(2, "FOLLOWER", last, "b"), third];
        let mut samples = vec![
            sample(1, with(5_000, member(3, "FOLLOWER", 5_000, "c"))),
            sample(12, with(9_000, member(3, "UNREACHABLE", 0, "d"))),
            sample(21, with(9_500, member(1042, "LEARNER", 0, "d"))),
            sample(22, with(9_600, member(1042, "LEARNER", 9_400, "d"))),
            sample(24, with(9_900, member(1042, "FOLLOWER", 9_800, "d"))),
        ];
        samples[3].promoted.push(1042);
        samples
    }

    fn check_samples(samples: &[Sample]) -> Finding {
        run_checker(samples, &[], 20 * SECOND, 3)
    }

    fn assert_rejected(samples: &[Sample], expected: &str) {
        let found = check_samples(samples);
        assert!(found.violations.iter().any(|violations| violations.contains(expected)), "{expected}: {found:#?}");
    }

    #[test]
    fn accepts_replacement_of_lost_disk() {
        assert_eq!(check_samples(&valid_samples()).validity, Validity::Valid, "{:#?}", check_samples(&valid_samples()));
        assert_eq!(check_samples(&valid_samples()[..1]).validity, Validity::Unknown, "nothing was seen");
        assert_eq!(check_samples(&[]).validity, Validity::Unknown);
    }

    #[test]
    fn rejects_wiped_replica_voting_under_old_id() {
        let mut bad = valid_samples();
        bad[4].members[2] = member(3, "FOLLOWER", 9_800, "d");
        assert_rejected(&bad, "replica 3 has store d, and had c");
        let found = run_checker(&valid_samples(), &[3], 20 * SECOND, 3);
        assert_eq!(found.violations, ["replica 3 has lost its disk, and votes again under its id"]);
    }

    #[test]
    fn rejects_reused_replica_id() {
        let mut bad = valid_samples();
        let last = bad[4].clone();
        bad.push(Sample { time: 30 * SECOND, ..last });
        bad[5].members[1] = member(1042, "LEARNER", 0, "e");
        assert_rejected(&bad, "replica 1042 has store e, and had d");
    }

    #[test]
    fn rejects_promotion_before_catching_up() {
        let mut bad = valid_samples();
        bad[3].members[2] = member(1042, "LEARNER", 100, "d");
        assert_rejected(&bad, "replica 1042 is given a vote with 100 of 9500 entries");
        bad[3].members[2] = member(1042, "LEARNER", 8_600, "d");
        assert_eq!(check_samples(&bad).validity, Validity::Valid, "the lag is within the limit for an in-sync replica");
        bad[2].members.iter_mut().for_each(|member| member.last = 900);
        bad[3].members[2] = member(1042, "LEARNER", 0, "d");
        assert_rejected(&bad, "replica 1042 is given a vote with 0 of 900 entries");
    }

    #[test]
    fn rejects_removed_replica_serving_past_grace_period() {
        let mut bad = valid_samples();
        let last = bad[4].clone();
        for seconds in [30, 50, 59] {
            let mut later = Sample { time: seconds * SECOND, ..last.clone() };
            later.serving.push(3);
            bad.push(later);
        }
        assert_eq!(check_samples(&bad).validity, Validity::Valid);
        bad.push(Sample { time: 61 * SECOND, ..bad[7].clone() });
        assert_rejected(&bad, "replica 3 goes on");
        bad[6].serving.pop();
        assert_eq!(check_samples(&bad).validity, Validity::Valid, "the replica had stopped between the samples");
    }

    #[test]
    fn rejects_removed_replica_that_misses_some_samples() {
        let mut samples = valid_samples();
        for seconds in 30..70 {
            let mut later = Sample { time: seconds * SECOND, ..samples[4].clone() };
            if seconds % 5 != 0 {
                later.serving.push(3);
            }
            samples.push(later);
        }

        assert_rejected(&samples, "replica 3 goes on");
    }

    #[test]
    fn rejects_late_membership_recovery() {
        let mut late = valid_samples();
        late[4].members[2] = member(1042, "UNREACHABLE", 0, "");
        assert_eq!(check_samples(&late).validity, Validity::Unknown, "the run ended too soon to say");
        let last = late[4].clone();
        late.push(Sample { time: 81 * SECOND, ..last });
        assert_rejected(&late, "were not in step again");
        late.push(Sample { time: 90 * SECOND, ..valid_samples()[4].clone() });
        assert_rejected(&late, "only then 3 voters");
    }
}
