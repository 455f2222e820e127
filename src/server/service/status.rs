//! Builds the cluster's status. Each member reports its own condition, and the leader combines the reports. A follower
//! passes on the leader's result, so that the status does not depend on which replica is asked.

use std::pin::pin;
use std::time::{Duration, Instant};

use remuda_registry::{Digest, ReplicaId};
use remuda_wire::convert::timestamp;
use remuda_wire::raft::v1 as peer;
use remuda_wire::raft::v1::administer_request::Call;
use remuda_wire::raft::v1::administer_response::Reply;
use remuda_wire::v1;

use crate::health::CheckResult;
use crate::health::cluster::{Check, checks};
use crate::health::leaders::LeaderTerm;
use crate::replica::Replica;

/// The timeout for fetching the cluster's status from the leader. The leader itself waits up to a second for a member
/// that does not respond.
const LEADER_VIEW_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The role that is shown for a member that does not respond.
const UNREACHABLE: &str = "UNREACHABLE";

/// Returns the cluster's status as the leader sees it. If the leader does not respond, returns this replica's view.
pub(super) async fn complete_view(replica: &Replica) -> v1::GetClusterStatusResponse {
    let call = Call::Status(v1::GetClusterStatusRequest {});
    let mut own = pin!(own_view(replica));
    let mut from_leader = pin!(replica.node.forward_to_leader(call, Instant::now() + LEADER_VIEW_TIMEOUT));
    let (own, from_leader) = tokio::select! {
        from_leader = &mut from_leader => (own.await, from_leader),
        own = &mut own => {
            let is_leader_silent = own.replicas.iter().any(|it| it.id == own.leader_id && it.role == UNREACHABLE);
            (own, if is_leader_silent { None } else { from_leader.await })
        }
    };

    match from_leader {
        Some(Ok(peer::AdministerResponse { reply: Some(Reply::Status(status)) })) => {
            let v1::GetClusterStatusResponse { header, version, leaders, access, .. } = own;
            v1::GetClusterStatusResponse { header, version, leaders, access, ..status }
        }
        _ => own,
    }
}

/// Returns the cluster's status as this replica sees it.
pub(super) async fn own_view(replica: &Replica) -> v1::GetClusterStatusResponse {
    let node = &replica.node;
    let members = node.cluster().await;
    let facts = replica.health.facts(&members);
    let leadership = node.leadership().borrow().clone();
    let matched = |id: ReplicaId, status: Option<&peer::StatusResponse>| {
        // A follower's log matches at least up to its applied index. The leader matches its entire log.
        status.map_or(0, |status| if id == node.replica_id() { status.last_log } else { status.applied })
    };

    let replicas = members.into_iter().map(|(id, member, status)| {
        let status =
            status.inspect_err(|error| tracing::debug!(replica = id.0, %error, "a replica does not answer")).ok();
        let digest = status.as_ref().and_then(|status| <[u8; 16]>::try_from(status.digest.as_ref()).ok());
        let host = status.as_ref().and_then(|status| status.host.clone()).unwrap_or_default();
        let contact = status.as_ref().and_then(|status| status.contact_age_ms);
        v1::Replica {
            id: id.0,
            client_endpoint: member.client,
            peer_endpoint: member.peer,
            role: status.as_ref().map_or(UNREACHABLE, |status| status.role.as_str()).to_owned(),
            last_log: status.as_ref().map_or(0, |status| status.last_log),
            applied: status.as_ref().map_or(0, |status| status.applied),
            matched: if leadership.leads { matched(id, status.as_ref()) } else { 0 },
            last_contact: contact.map(|age| remuda_wire::convert::duration(remuda_registry::Millis(age))),
            digest: digest.map(|digest| Digest(digest).to_string()).unwrap_or_default(),
            feature_level_max: status.as_ref().map_or(0, |s| s.feature_level_max),
            version: status.map(|status| status.version).unwrap_or_default(),
            admin_endpoint: host.admin_endpoint,
            started_at: timestamp(host.started_unix_ms),
            disk_free_bytes: host.disk_free_bytes,
            disk_total_bytes: host.disk_total_bytes,
            last_backup_at: timestamp(host.last_backup_unix_ms),
            backs_up_to_another_disk: host.backups.is_some_and(|backups| backups.on_another_disk),
            processor_time: cpu_time_to_proto(host.processor_us),
        }
    });

    let revision = node.applied().borrow().revision;
    v1::GetClusterStatusResponse {
        replicas: replicas.collect(),
        header: Some(replica.header(revision, true)),
        leader_id: leadership.leader.map_or(0, |leader| leader.id.0),
        feature_level: node.read(|state| state.feature_level()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        access: replica.access.mode().into(),
        checks: checks(&facts).into_iter().map(check_to_proto).collect(),
        waiting: facts.waiting.into_iter().flatten().map(waiting_replica_to_proto).collect(),
        leaders: replica.health.leaders.all().into_iter().map(leader_term_to_proto).collect(),
    }
}

/// Converts a replica's CPU time to its protobuf form. Returns `None` for zero, which means that its release does not
/// report CPU time.
fn cpu_time_to_proto(micros: u64) -> Option<prost_types::Duration> {
    Duration::from_micros(micros).try_into().ok().filter(|_| micros > 0)
}

fn check_to_proto(check: Check) -> v1::HealthCheck {
    use v1::health_check::Result;
    let (result, problem) = match check.result {
        CheckResult::Passed => (Result::Passed, String::new()),
        CheckResult::Warning(problem) => (Result::Warning, problem),
        CheckResult::Failed(problem) => (Result::Failed, problem),
    };
    v1::HealthCheck { name: check.name.to_owned(), result: result.into(), problem, remedy: check.remedy }
}

fn leader_term_to_proto(term: LeaderTerm) -> v1::LeaderTerm {
    v1::LeaderTerm { id: term.id.0, term: term.term, from: Some(term.from.into()), to: term.to.map(Into::into) }
}

fn waiting_replica_to_proto(peer_endpoint: String) -> v1::WaitingReplica {
    v1::WaitingReplica { peer_endpoint }
}
