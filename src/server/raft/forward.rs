//! Calls to other replicas, other than proposals: fetching the leader's revision for a read, relaying heartbeats,
//! forwarding administrative calls and querying the status of members. No call is forwarded more than one hop.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use remuda_registry::limits::FEATURE_LEVEL;
use remuda_registry::{ReplicaId, Revision};
use remuda_wire::raft::v1 as peer;
use tonic::Status;

use super::batch::wall_ms;
use super::net::channel::{PeerClient, Purpose};
use super::net::history::may_read_at;
use super::node::Node;
use super::propose::LeaderLocation;
use super::read::ReadConfirmation;
use super::types::{Member, log_id};
use super::view::ReadError;
use crate::raft_runtime::run_blocking;

/// The timeout for a status request. A replica that takes longer is considered unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Asks the leader, which may be this replica, for the revision at which a linearizable read can be served.
    ///
    /// If the leader changes during the call, the new leader is asked. An unreachable host never responds, and lease
    /// renewals wait for this result when accounts are required.
    pub(super) async fn fetch_read_revision(&self, timeout: Duration) -> ReadConfirmation {
        let deadline = Instant::now() + timeout;
        let no_leader = || ReadError::NoLeader { hint: self.leader_hint() };
        loop {
            let leader = match self.leader_location(deadline).await.ok_or_else(no_leader)? {
                LeaderLocation::Here => return self.confirm_as_leader(deadline).await,
                LeaderLocation::Elsewhere(leader) => leader,
            };

            let (mut client, caller) = self.peer_client(leader.id.0).map_err(|_| no_leader())?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            let timeout_ms = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
            let call = client.read_index(peer::ReadIndexRequest { caller: Some(caller), timeout_ms });
            let call = self.inner.leader_link.observe_call(leader.term, call);

            let mut leadership = self.leadership();
            let replaced = async { leadership.wait_for(|now| now.leader.as_ref() != Some(&leader)).await.is_ok() };
            tokio::select! {
                result = tokio::time::timeout_at(deadline.into(), call) => match result {
                    Ok(Ok(response)) => {
                        let (headers, response, _) = response.into_parts();
                        if !may_read_at(self, log_id(response.term, response.revision), &headers).await {
                            return Err(no_leader());
                        }
                        return Ok((Revision(response.revision), response.term));
                    }
                    // The leader may have crashed. The next round waits for its successor.
                    Ok(Err(_)) if self.inner.leader_link.suspects(leader.term) => {}
                    Ok(Err(_)) | Err(_) => return Err(no_leader()),
                },
                replaced = replaced => if !replaced { return Err(ReadError::Stopping) },
            }
        }
    }

    /// Tells the leader which agents and clients are still in contact with this replica. `beats` holds the agents'
    /// heartbeats, and `waiting` the request ids of the open acquire calls that wait for a worker.
    ///
    /// # Errors
    /// Returns [`ReadError`] if no leader accepted the request.
    pub async fn relay(
        &self,
        beats: Vec<peer::RelayedBeat>,
        waiting: Vec<String>,
        deadline: Instant,
    ) -> Result<peer::RelayResponse, ReadError> {
        let no_leader = || ReadError::NoLeader { hint: self.leader_hint() };
        let leader = match self.leader_location(deadline).await.ok_or_else(no_leader)? {
            LeaderLocation::Here => {
                let request = peer::RelayRequest { caller: None, beats, waiting };
                return self.relayed(self.replica_id(), request).map_err(|_| no_leader());
            }
            LeaderLocation::Elsewhere(leader) => leader,
        };
        let (mut client, caller) = self.peer_client(leader.id.0).map_err(|_| no_leader())?;
        let call = client.relay(peer::RelayRequest { caller: Some(caller), beats, waiting });
        let call = self.inner.leader_link.observe_call(leader.term, call);
        match tokio::time::timeout_at(deadline.into(), call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(_)) => Err(no_leader()),
            Err(_) => Err(ReadError::Deadline),
        }
    }

    /// Handles a report from the replica `from` about the agent heartbeats that it received and the acquire calls that
    /// wait on it. Fails unless this replica is a leader with a quorum.
    pub(super) fn relayed(&self, from: ReplicaId, request: peer::RelayRequest) -> Result<peer::RelayResponse, Status> {
        let Some(term) = self.inner.clock.leads_in().filter(|_| self.inner.clock.has_quorum()) else {
            return Err(Status::unavailable("this replica is not a leader in contact with a majority"));
        };
        // This may block, because it occasionally scans all sessions.
        let taken = run_blocking(|| self.inner.relay.relayed(from, term, request));
        let mut response =
            taken.ok_or_else(|| Status::unavailable("this replica has just become the leader and is not ready yet"))?;
        response.revision = self.applied().borrow().revision.0;
        response.term = term;
        response.log_time_ms = self.inner.clock.now().0;
        response.wall_ms = self.wall_ms();
        Ok(response)
    }

    /// Sends an administrative call to the leader. Returns `None` if this replica is the leader or knows of none.
    pub(crate) async fn forward_to_leader(
        &self,
        call: peer::administer_request::Call,
        deadline: Instant,
    ) -> Option<Result<peer::AdministerResponse, Status>> {
        let leader = self.leader_hint().filter(|leader| leader.id != self.replica_id())?;
        let (mut client, _) = self.peer_client(leader.id.0).ok()?;
        let remaining = deadline.saturating_duration_since(Instant::now());
        let timeout_ms = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
        let request = peer::AdministerRequest { cluster_id: self.cluster_id(), timeout_ms, call: Some(call) };
        let result = tokio::time::timeout_at(deadline.into(), client.administer(request)).await;
        let result = result.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")));
        Some(result.map(tonic::Response::into_inner))
    }

    /// Returns the status of every member, including this replica.
    pub async fn cluster(&self) -> Vec<(ReplicaId, Member, Result<peer::StatusResponse, String>)> {
        let members = self.inner.parties.members();
        let all = join_all(members.into_iter().map(|(id, member)| async move {
            let status = if id == self.replica_id().0 { Ok(self.own_status()) } else { self.status_of(id).await };
            (ReplicaId(id), member, status)
        }))
        .await;
        self.compare_wall_clocks();
        self.inner.wall_clocks.mark_all_polled();
        all
    }

    fn compare_wall_clocks(&self) {
        let voters = self.voters().into_iter().map(|id| id.0).collect();
        self.inner.wall_clocks.update_median(&voters, wall_ms(), Instant::now());
    }

    /// Returns `true` if the other healthy voters form a majority without this replica. A voter is healthy if it
    /// responds, and has not gone without progress for the duration `stalled` or longer.
    pub(crate) async fn has_quorum_without_self(&self, stalled: Duration) -> bool {
        let voters = self.voters();
        let others = voters.iter().filter(|id| **id != self.replica_id());
        let statuses = join_all(others.map(|id| self.status_of(id.0))).await;
        let is_healthy = |status: &peer::StatusResponse| Duration::from_millis(status.stalled_ms) < stalled;
        statuses.iter().flatten().filter(|status| is_healthy(status)).count() > voters.len() / 2
    }

    /// Asks another member for its status.
    pub(super) async fn status_of(&self, id: u64) -> Result<peer::StatusResponse, String> {
        self.request_status(id, 0).await
    }

    /// Asks another member for its status. If `lost_leader_term` is not 0, the request also reports that this replica
    /// considers the leader of that term faulty.
    pub(super) async fn request_status(&self, id: u64, lost_leader_term: u64) -> Result<peer::StatusResponse, String> {
        let call = || async move {
            let (mut client, caller) = self.peer_client(id)?;
            let response = client.status(peer::StatusRequest { caller: Some(caller), lost_leader_term });
            tokio::time::timeout(STATUS_TIMEOUT, response).await.map_err(|_| "no answer in time".to_owned())
        };

        let mut sent_at = Instant::now();
        let mut result = call().await?;
        if result.as_ref().is_err_and(|status| status.code() == tonic::Code::FailedPrecondition) {
            // The connection may date from a time when the member's name resolved to another replica.
            self.channels().disconnect(&self.peer_address(id)?.0);
            sent_at = Instant::now();
            result = call().await?;
        }

        let status = result.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())?;
        self.inner.wall_clocks.record_sample(id, status.wall_unix_ms, sent_at, Instant::now());
        // Update the clock comparison now, without waiting for the slowest member to respond.
        self.compare_wall_clocks();
        Ok(status)
    }

    /// Returns the status that this replica reports to its peers.
    pub(super) fn own_status(&self) -> peer::StatusResponse {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let (applied, digest) = run_blocking(|| self.inner.shared.standing());
        let age = self.contact_age();
        // A follower that receives heartbeats but no entries, or that cannot call the leader, makes no progress either.
        let cut_off_for = self.inner.clock.commit_stall().max(self.inner.leader_link.unreachable_for());
        let cut_off_ms = u64::try_from(cut_off_for.as_millis()).unwrap_or(u64::MAX);

        let role = match metrics.state {
            ServerState::Learner => "LEARNER",
            ServerState::Follower => "FOLLOWER",
            ServerState::Candidate => "CANDIDATE",
            ServerState::Leader => "LEADER",
            ServerState::Shutdown => "SHUTDOWN",
        };

        peer::StatusResponse {
            role: role.to_owned(),
            term: metrics.current_term,
            last_log: metrics.last_log_index.unwrap_or(0),
            applied: applied.0,
            digest: digest.0.to_vec().into(),
            leader_id: metrics.current_leader.unwrap_or(0),
            contact_age_ms: age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            snapshot: metrics.snapshot.map_or(0, |id| id.index),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level_max: FEATURE_LEVEL,
            founds_alone: self.inner.introduction.founds_alone,
            disk_is_low: self.disk_is_low(),
            certificate_expires_ms: run_blocking(|| self.inner.transport.expires_ms()),
            plaintext_connections: self.inner.transport.left_in_plain_text(),
            certificate_problem: run_blocking(|| self.inner.transport.problem()).unwrap_or_default(),
            host: self.inner.host.get().map(|probe| probe()),
            wall_unix_ms: wall_ms(),
            stalled_ms: self.inner.stalled_ms.load(Ordering::Relaxed).max(cut_off_ms),
            lost_leader: self.inner.leader_link.report(),
            unreachable_members: self.unreachable_members(),
            other_clusters: self.other_clusters(),
        }
    }

    pub(super) fn peer_client(&self, id: u64) -> Result<(PeerClient, peer::Caller), String> {
        let (endpoint, caller) = self.peer_address(id)?;
        Ok((self.inner.channels.client(&endpoint, Purpose::Node).map_err(|error| error.to_string())?, caller))
    }

    /// Returns the endpoint of the member `id`, and the identities that a call to it must carry.
    pub(super) fn peer_address(&self, id: u64) -> Result<(String, peer::Caller), String> {
        let member = self.inner.parties.member(id).ok_or_else(|| format!("replica {id} is not a member"))?;
        let caller = self.inner.parties.caller(id, Some(&member));
        Ok((member.peer, caller))
    }
}
