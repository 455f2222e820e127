//! Implements the gRPC `ClusterService`: status, leadership transfer, membership, upgrades and backups.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::BoxStream;
use remuda_registry::limits::FEATURE_LEVEL_FIRST;
use remuda_registry::{Digest, ReplicaId};
use remuda_wire::convert::timestamp;
use remuda_wire::raft::v1 as peer;
use remuda_wire::{reasons, v1};
use tonic::{Response, Status};

use super::call::call;
use super::middleware::Deadline;
use super::{backup, members, needs, upgrade};
use crate::failure::Failure;
use crate::health::CheckResult;
use crate::health::cluster::{Check, checks};
use crate::health::leaders::LeaderTerm;
use crate::raft::TransferError;
use crate::replica::Replica;
use crate::util::method::method;

/// The gRPC service for inspecting and administering the cluster's replicas.
pub struct ClusterService {
    replica: Arc<Replica>,
    backups: backup::BackupTransferLimit,
}

impl ClusterService {
    /// Creates the service for `replica`.
    pub fn new(replica: Arc<Replica>) -> Self {
        Self { replica, backups: backup::BackupTransferLimit::new() }
    }

    async fn describe_cluster(&self) -> v1::GetClusterStatusResponse {
        let node = &self.replica.node;
        let members = node.cluster().await;
        let facts = self.replica.health.facts(&members);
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
                role: status.as_ref().map_or("UNREACHABLE", |status| status.role.as_str()).to_owned(),
                last_log: status.as_ref().map_or(0, |status| status.last_log),
                applied: status.as_ref().map_or(0, |status| status.applied),
                matched: if leadership.leads { matched(id, status.as_ref()) } else { 0 },
                last_contact: contact.map(|age| remuda_wire::convert::duration(remuda_registry::Millis(age))),
                digest: digest.map(|digest| Digest(digest).to_string()).unwrap_or_default(),
                // Release 0.1.0 does not send this field.
                feature_level_max: status.as_ref().map_or(0, |s| s.feature_level_max.max(FEATURE_LEVEL_FIRST)),
                version: status.map(|status| status.version).unwrap_or_default(),
                admin_endpoint: host.admin_endpoint,
                started_at: timestamp(host.started_unix_ms),
                disk_free_bytes: host.disk_free_bytes,
                disk_total_bytes: host.disk_total_bytes,
                last_backup_at: timestamp(host.last_backup_unix_ms),
                processor_time: cpu_time_to_proto(host.processor_us),
            }
        });
        let revision = node.applied().borrow().revision;
        v1::GetClusterStatusResponse {
            replicas: replicas.collect(),
            header: Some(self.replica.header(revision, true)),
            leader_id: leadership.leader.map_or(0, |leader| leader.id.0),
            feature_level: node.read(|state| state.feature_level()),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            checks: checks(&facts).into_iter().map(check_to_proto).collect(),
            waiting: facts.waiting.into_iter().flatten().map(waiting_replica_to_proto).collect(),
            leaders: self.replica.health.leaders.all().into_iter().map(leader_term_to_proto).collect(),
        }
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

/// The stream of chunks that make up a backup.
type BackupStream = BoxStream<'static, Result<v1::SaveBackupResponse, Status>>;

impl v1::cluster_service_server::ClusterService for ClusterService {
    method!(
        ClusterService,
        get_cluster_status,
        v1::GetClusterStatusRequest,
        v1::GetClusterStatusResponse,
        |service, _request| Ok(Response::new(service.describe_cluster().await))
    );
    call!(ClusterService, list_needs, v1::ListNeedsRequest, v1::ListNeedsResponse, |service, request, deadline| {
        needs::list_operator_problems(&service.replica, &request, deadline)
    });
    method!(ClusterService, get_time, v1::GetTimeRequest, v1::GetTimeResponse, |service, _request| {
        let replica = &service.replica;
        // Log time is valid only while it comes from a live leader.
        if replica.check_contact().is_err() || replica.node.clock().now().0 == 0 {
            return Err(replica.status(Failure::new(reasons::NO_LEADER, "no leader is known")));
        }
        let revision = replica.node.applied().borrow().revision;
        Ok(Response::new(v1::GetTimeResponse {
            header: Some(replica.header(revision, replica.node.may_be_outdated())),
        }))
    });
    method!(
        ClusterService,
        transfer_leader,
        v1::TransferLeaderRequest,
        v1::TransferLeaderResponse,
        |service, request| {
            let deadline = Deadline::of(&request, Duration::ZERO);
            let to = Some(ReplicaId(request.into_inner().to)).filter(|to| to.0 > 0);
            let timeout = Duration::from_millis(service.replica.settings.shutdown.transfer_ms.max(1_000));
            let moved = service.replica.node.transfer_leader(to, deadline.min(Instant::now() + timeout)).await;
            let leader = moved.map_err(|error| {
                let reason = match error {
                    TransferError::NotLeader => reasons::NO_LEADER,
                    TransferError::NoVoter(_) => reasons::REPLICA_NOT_FOUND,
                    TransferError::Alone
                    | TransferError::Silent(_)
                    | TransferError::Another { .. }
                    | TransferError::NoSuccessor(_)
                    | TransferError::Late => reasons::TRANSFER_FAILED,
                };
                service.replica.status(Failure::new(reason, error.to_string()))
            })?;
            let revision = service.replica.node.applied().borrow().revision;
            let header = Some(service.replica.header(revision, false));
            Ok(Response::new(v1::TransferLeaderResponse { header, leader_id: leader.0 }))
        }
    );
    call!(
        ClusterService,
        finish_upgrade,
        v1::FinishUpgradeRequest,
        v1::FinishUpgradeResponse,
        |service, request, deadline| upgrade::finish_upgrade(&service.replica, &request.without, deadline)
    );
    call!(ClusterService, add_replica, v1::AddReplicaRequest, v1::AddReplicaResponse, |service, request, deadline| {
        members::add_replicas(&service.replica, &request.peer_endpoints, deadline)
    });
    call!(
        ClusterService,
        remove_replica,
        v1::RemoveReplicaRequest,
        v1::RemoveReplicaResponse,
        |service, request, deadline| members::remove_replica(&service.replica, request.id, deadline)
    );

    type SaveBackupStream = BackupStream;

    method!(ClusterService, save_backup, v1::SaveBackupRequest, BackupStream, |service, request| {
        let deadline = Deadline::of(&request, Duration::ZERO);
        service.replica.respond(backup::stream_backup(service.replica.clone(), &service.backups, deadline).await)
    });
}
