//! Finishes an upgrade by raising the cluster's feature level (the version of the replicated command set) once every
//! replica supports the new one.
//!
//! Until then, any replica can be rolled back to the earlier release. Afterwards, the earlier release stops at the
//! entry that raises the level, because it would apply later entries differently. The level of a new cluster is set by
//! its first leader instead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use remuda_registry::agent::ISOLATION_CAPABILITY;
use remuda_registry::limits::FEATURE_LEVEL;
use remuda_registry::worker::{StateKind, Worker};
use remuda_registry::{Command, ReplicaId, Request, Revision, State};
use remuda_wire::{reasons, v1};

use crate::access::About;
use crate::failure::Failure;
use crate::replica::Replica;

/// The number of hosts that a refusal names. It must fit into a response's trailers.
const MAX_NAMED_HOSTS: usize = 20;

/// Finishes a rolling upgrade by raising the cluster's feature level (the version of the replicated command set) to the
/// highest that any member supports. Every member must confirm that it supports that level. `without` lists the ids of
/// members to skip if they are unreachable.
///
/// # Errors
/// Fails with `MEMBER_TOO_OLD` or `HOSTS_NOT_ISOLATED`, or with any error of a read or write.
pub(super) async fn finish_upgrade(
    replica: &Replica,
    without: &[u64],
    deadline: Instant,
) -> Result<v1::FinishUpgradeResponse, Failure> {
    let levels = replica.node.known_levels().await;
    replica.prepare_read(About::None, None, deadline).await?;
    let (level, mut revision) = replica.node.read(|state| (state.feature_level(), state.revision()));
    let newest = levels.values().flatten().copied().max().unwrap_or(FEATURE_LEVEL);
    if level < newest {
        check_members_support_level(&levels, newest, without)?;
        replica.node.read(check_hosts_isolate_jobs)?;
        revision = raise_feature_level(replica, deadline).await?;
    }
    Ok(v1::FinishUpgradeResponse { header: Some(replica.header(revision, false)), feature_level: newest })
}

/// Raises the feature level to the highest that this build supports. The caller has checked that no member supports a
/// higher one.
async fn raise_feature_level(replica: &Replica, deadline: Instant) -> Result<Revision, Failure> {
    let command = Command::RaiseFeatureLevel { level: FEATURE_LEVEL };
    match replica.propose(Request::unmarked(command), deadline).await {
        Ok(written) => Ok(written.revision),
        // A concurrent call has already raised the level.
        Err(Failure { reason, revision: Some(revision), .. }) if reason == reasons::FEATURE_LEVEL => Ok(revision),
        Err(failure) => Err(failure),
    }
}

/// Checks that every member, including this one, supports the feature level (command set version) `newest`. `levels`
/// holds each member's highest level, or the error from asking it. An unreachable member passes only if its id is in
/// `without`. A member that reports a lower level never passes, because raising the level would stop it.
fn check_members_support_level(
    levels: &BTreeMap<ReplicaId, Result<u32, String>>,
    newest: u32,
    without: &[u64],
) -> Result<(), Failure> {
    let problem = |(id, level): (&ReplicaId, &Result<u32, String>)| match level {
        Ok(level) if *level >= newest => None,
        Ok(level) => {
            Some((*id, format!("replica {id} runs an earlier release, which supports only feature level {level}")))
        }
        Err(_) if without.contains(&id.0) => None,
        Err(reason) => Some((*id, format!("replica {id} does not answer: {reason}"))),
    };

    let (replicas, problems): (Vec<_>, Vec<_>) = levels.iter().filter_map(problem).unzip();
    if problems.is_empty() {
        return Ok(());
    }

    let replicas: Vec<_> = replicas.iter().map(ToString::to_string).collect();
    let text = format!("the upgrade to feature level {newest} is not complete: {}", problems.join("; "));
    Err(Failure::new(reasons::MEMBER_TOO_OLD, text).with("replicas", replicas.join(",")))
}

/// Checks that no connected agent expects its workers to leave service once jobs must be isolated.
fn check_hosts_isolate_jobs(state: &State) -> Result<(), Failure> {
    let is_affected = |worker: &&Worker| {
        let agent = state.agent(&worker.agent).filter(|agent| agent.session.is_some());
        let lacks_isolation =
            agent.is_some_and(|it| it.missing_capabilities.iter().any(|it| **it == *ISOLATION_CAPABILITY));
        lacks_isolation && !matches!(worker.state.kind(), StateKind::Retired | StateKind::Lost)
    };
    let host_name = |worker: &Worker| {
        state.labels(worker).get("host").map_or_else(|| worker.agent.to_string(), ToString::to_string)
    };
    let hosts: BTreeSet<String> = state.workers().filter(is_affected).map(host_name).collect();
    if hosts.is_empty() {
        return Ok(());
    }

    let named = Vec::from_iter(hosts.iter().take(MAX_NAMED_HOSTS).map(String::as_str));
    let rest = hosts.len() - named.len();
    let rest = if rest == 0 { String::new() } else { format!(" and {rest} more") };
    let text = format!(
        "the workers of these hosts would leave service, because they cannot isolate jobs: {}{rest}",
        named.join(", ")
    );
    Err(Failure::new(reasons::HOSTS_NOT_ISOLATED, text).with("hosts", named.join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_member_must_support_the_level_unless_unreachable_and_excluded() {
        let check = |second: Result<u32, &str>, without: &[u64]| {
            let levels = [(1, Ok(7)), (2, second.map_err(str::to_owned)), (3, Ok(7))];
            let levels = levels.map(|(id, level)| (ReplicaId(id), level)).into();
            check_members_support_level(&levels, 7, without).map_err(|failure| failure.message)
        };
        assert_eq!(check(Ok(7), &[]), Ok(()));
        assert_eq!(check(Err("refused"), &[2]), Ok(()));
        let silent = check(Err("refused"), &[1]).unwrap_err();
        assert!(silent.contains("replica 2 does not answer: refused"), "{silent}");
        let old = check(Ok(6), &[2]).unwrap_err();
        assert!(old.contains("replica 2 runs an earlier release"), "{old}");
    }
}
