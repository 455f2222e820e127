//! Decides whether a replica is ready, for clients, load balancers and rolling restarts.
//!
//! A rolling restart moves on to the next replica once this one is ready, so responding is not enough: the replica must
//! be a voter and have caught up. Cluster-wide problems that this replica cannot fix do not make it unready.

use super::CheckResult;

/// The inputs to the readiness checks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadinessFacts {
    /// True if the replica is a voter.
    pub votes: bool,
    /// True if the replica is, or is in contact with, a leader that has a quorum.
    pub hears_leader: bool,
    /// True once the replica has caught up with the committed log after starting.
    pub caught_up: bool,
    /// True if the replica's free disk space is below `storage.disk_reserve_bytes`.
    pub disk_is_low: bool,
    /// True if accounts are required but none exist yet.
    pub shut: bool,
    /// True if the replica is shutting down.
    pub stopping: bool,
}

/// Runs the readiness checks.
///
/// Low disk space is only a warning. All replicas store the same data and run low together, and a load balancer must
/// keep forwarding renewals, returns and reports, which still work.
pub(crate) fn checks(facts: ReadinessFacts) -> Vec<(&'static str, CheckResult)> {
    let require = |fact: bool, otherwise: &str| match fact {
        true => CheckResult::Passed,
        false => CheckResult::Failed(otherwise.to_owned()),
    };
    let low = "free space is below storage.disk_reserve_bytes: leases are refused unless another replica has room";
    let shut = "accounts are required, and there are none; create the first one on this machine, replacing DIR with \
        `data_dir`: remuda --endpoints unix:DIR/admin.sock account create admin --role admin --out admin.token";
    let disk = if facts.disk_is_low { CheckResult::Warning(low.to_owned()) } else { CheckResult::Passed };
    vec![
        ("start", CheckResult::Passed),
        ("leader", require(facts.hears_leader, "no contact with a leader for longer than an election takes")),
        ("voter", require(facts.votes, "this replica is not a voting member: it is still being added, or was removed")),
        ("log", require(facts.caught_up, "catching up with what was committed before this replica started")),
        ("disk", disk),
        ("accounts", require(!facts.shut, shut)),
        ("closing", require(!facts.stopping, "this replica is stopping")),
    ]
}

/// Returns `true` if no check failed. Warnings do not make a replica unready.
pub(crate) fn is_ready(checks: &[(&str, CheckResult)]) -> bool {
    !checks.iter().any(|(_, result)| matches!(result, CheckResult::Failed(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_check_except_disk_space_affects_readiness() {
        let healthy = ReadinessFacts {
            votes: true,
            hears_leader: true,
            caught_up: true,
            disk_is_low: false,
            shut: false,
            stopping: false,
        };
        for (facts, ready) in [
            (healthy, true),
            (ReadinessFacts { disk_is_low: true, ..healthy }, true),
            (ReadinessFacts { votes: false, ..healthy }, false),
            (ReadinessFacts { hears_leader: false, ..healthy }, false),
            (ReadinessFacts { caught_up: false, ..healthy }, false),
            (ReadinessFacts { shut: true, ..healthy }, false),
            (ReadinessFacts { stopping: true, ..healthy }, false),
        ] {
            assert_eq!(is_ready(&checks(facts)), ready, "{facts:?}");
        }
    }
}
