//! The `NO_SPARE` check, which tells whether the cluster would survive the failure of any one voter.
//!
//! Enough voters must be in sync, and they must also reach each other. The leader does not use the links between its
//! followers, so each member reports the members that it cannot reach.

use super::{CheckOutcome, ClusterFacts, MemberFacts, ReplicaId, failed, format_members, majority, passed, warning};

pub(super) fn check_failure_tolerance(facts: &ClusterFacts) -> CheckOutcome {
    let progress = facts.progress.as_ref()?;
    let voters = facts.members_where(|member| member.votes).len();
    let is_missing = |id: ReplicaId| progress.get(&id).is_none_or(|progress| !progress.in_step);
    let missing = facts.members_where(|member| member.votes && is_missing(member.id));
    let in_step = voters - missing.len();
    let needed = majority(voters);
    let learners = facts.members_where(|member| !member.votes);

    if facts.members.len() < 3 {
        return passed();
    }
    if in_step > needed {
        return check_links(&facts.members_where(|member| member.votes && !is_missing(member.id)), needed);
    }
    if missing.is_empty() {
        return failed(
            format!("{}: cannot vote yet, so a failure would stop the cluster", format_members(&learners)),
            "Wait until the new replica has caught up",
        );
    }

    let silent: Vec<_> = missing.iter().copied().filter(|member| member.status.is_none()).collect();
    let remedy = if silent.is_empty() {
        format!("Wait for {} to catch up. If this persists, check the disks and the network", format_members(&missing))
    } else {
        format!(
            "Start {}: `sudo systemctl start remuda-server`. If it is running, check its disk and network. If a \
             machine is gone, replace it with `remuda cluster init --change` and `remuda join`",
            format_members(&silent)
        )
    };
    failed(
        format!(
            "{in_step} of {voters} voters are in sync and {needed} are needed: another failure would stop the cluster"
        ),
        remedy,
    )
}

/// Checks the links between `voters`, which are all in sync, and of which `needed` form a majority.
fn check_links(voters: &[&MemberFacts], needed: usize) -> CheckOutcome {
    let pairs =
        voters.iter().enumerate().flat_map(|(at, one)| voters[at + 1..].iter().map(move |other| [*one, *other]));
    let broken = pairs.filter(|[one, other]| !are_linked(one, other));
    let broken: Vec<_> = broken.map(|pair| format!("the link between {} is broken", format_members(&pair))).collect();
    if broken.is_empty() {
        return passed();
    }

    let problem = broken.join("; ");
    let remedy = "Check the firewalls and routes between their peer ports, in both directions";
    let is_indispensable = |voter: &MemberFacts| {
        let others: Vec<_> = voters.iter().copied().filter(|other| other.id != voter.id).collect();
        !has_linked_group(&others, needed)
    };

    match voters.iter().find(|voter| is_indispensable(voter)) {
        Some(voter) => failed(format!("{problem}, so the cluster would stop without replica {}", voter.id), remedy),
        None => warning(problem, remedy),
    }
}

/// Returns `true` if `size` of the `voters` can all reach each other. A cluster has at most seven voters.
fn has_linked_group(voters: &[&MemberFacts], size: usize) -> bool {
    let Some((first, rest)) = voters.split_first().filter(|_| size > 0) else { return size == 0 };
    let neighbors: Vec<_> = rest.iter().copied().filter(|other| are_linked(first, other)).collect();
    has_linked_group(&neighbors, size - 1) || has_linked_group(rest, size)
}

/// Returns `true` unless one of the two members reports that the other does not respond.
fn are_linked(one: &MemberFacts, other: &MemberFacts) -> bool {
    let misses = |from: &MemberFacts, to: &MemberFacts| {
        from.status.as_ref().is_some_and(|status| status.unreachable.contains(&to.id))
    };
    !misses(one, other) && !misses(other, one)
}
