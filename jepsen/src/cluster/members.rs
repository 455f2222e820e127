//! Observes the cluster's membership, both as the leader reports it and as each replica's disk records it.
//!
//! ```text
//!   leader's status ──> ids, roles, last log index of each ────┐
//!   data directories ─> id and store in each slot ─────────────┼──> Sample, several a second ──> members.jsonl
//!   which replicas serve clients, and under which id ──────────┤
//!   leaders' logs ────> which learners are promoted ───────────┘
//! ```
//! Promotions are read from the leader's log output. A replica itself reports being a voter only after it has received
//! the promoting entry and everything before it, which would hide a premature promotion.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use remuda_client::{Call, CallOptions, Client};
use remuda_wire::v1;
use tokio::task::JoinSet;

use super::fabric::address;
use super::replica::identity;
use super::{Cluster, StuckError, limits, node};
use crate::history::Recorder;
use crate::history::records::{Member, Sample};

/// The interval between two membership samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The number of entries by which a caught-up replica may lag.
///
/// Logs retain no more than this (see `ClusterConfig::replica_config`). A replica that lags further needs a snapshot,
/// and until it has one the cluster cannot afford to lose another replica.
const MAX_LAG: u64 = 50;

/// Sends a request to every replica, and returns the responses that arrive in time.
async fn query_all_replicas<R: Call + 'static>(clients: &[Client], request: R) -> Vec<R::Answer> {
    let mut asked = JoinSet::new();
    for client in clients {
        let client = client.clone();
        let request = request.clone();
        let call_options = CallOptions {
            total: limits::REPLICA_QUERY_TIMEOUT,
            attempt: limits::REPLICA_QUERY_TIMEOUT,
            ..CallOptions::default()
        };
        asked.spawn(async move { client.request_with(call_options, request).await });
    }
    let mut responses = Vec::new();
    while let Some(answered) = asked.join_next().await {
        responses.extend(answered.ok().and_then(Result::ok).map(|answered| answered.answer));
    }
    responses
}

/// Returns the id and term of the replica that sent a response.
fn replica_and_term(response: &v1::GetClusterStatusResponse) -> (u64, u64) {
    response.header.as_ref().map_or((0, 0), |header| (header.served_by, header.term))
}

/// Returns the leader's own response. If several replicas claim to lead, the one with the highest term wins.
fn leader_response(responses: &[v1::GetClusterStatusResponse]) -> Option<&v1::GetClusterStatusResponse> {
    let leads = |response: &&v1::GetClusterStatusResponse| {
        response.leader_id > 0 && replica_and_term(response).0 == response.leader_id
    };
    responses.iter().filter(leads).max_by_key(|response| replica_and_term(response).1)
}

impl Cluster {
    /// Returns the leader's slot, or `None` if no leader is known.
    ///
    /// Asks every replica and trusts the response with the highest term, because a partitioned leader keeps naming
    /// itself. It asks for the time, because a status takes up to a second while a member is silent.
    pub(crate) async fn leader(&self) -> Option<u64> {
        let responses = query_all_replicas(&self.replica_clients, v1::GetTimeRequest {}).await;
        let newest = responses
            .into_iter()
            .filter_map(|response| response.header)
            .max_by_key(|header| (header.term, header.leader_term))?;
        let (host, _) = newest.leader_endpoint.rsplit_once(':')?;
        self.replicas
            .iter()
            .chain(&self.spares)
            .map(|replica| replica.id)
            .find(|slot| host.ends_with(&address(node(*slot))))
    }

    /// Returns the slot of the replica with the given id.
    pub(crate) fn slot_of(&self, id: u64) -> Option<u64> {
        let mut places = self.places.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(slot) = places.get(&id) {
            return Some(*slot);
        }
        // Cache every id found, because a fault may make the disk unreadable later.
        for replica in self.replicas.iter().chain(&self.spares) {
            // Skip id 0, which is used both by spares that have not joined and by responses that name no replica.
            if let Some((id, _)) = replica.identity().filter(|(id, _)| *id > 0) {
                places.insert(id, replica.id);
            }
        }
        places.get(&id).copied().or_else(|| Some(id).filter(|id| *id <= self.config.replicas))
    }

    /// Returns the replica id stored on the disk in the given slot.
    pub(crate) fn id_at(&self, slot: u64) -> Option<u64> {
        let mut all = self.replicas.iter().chain(&self.spares);
        all.find(|replica| replica.id == slot)?.identity().map(|(id, _)| id)
    }

    /// Returns every pair of replica id and slot that the harness has seen.
    pub(crate) fn places(&self) -> Vec<(u64, u64)> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner).iter().map(|(id, slot)| (*id, *slot)).collect()
    }

    /// Returns the voters' slots, or `None` unless every member is a caught-up voter.
    async fn voters(&self) -> Option<Vec<u64>> {
        let responses = query_all_replicas(&self.replica_clients, v1::GetClusterStatusRequest {}).await;
        let members: Vec<Member> = leader_response(&responses)?.replicas.iter().map(member).collect();
        let newest = members.iter().map(|member| member.last).max()?;
        let caught_up = members.iter().all(|member| member.votes() && member.last + MAX_LAG >= newest);
        let mut places: Vec<u64> =
            members.iter().filter(|_| caught_up).map(|member| self.slot_of(member.id)).collect::<Option<_>>()?;
        places.sort_unstable();
        Some(places).filter(|places| !places.is_empty())
    }

    /// Returns `true` if every replica is a caught-up voter, or becomes one within `limit`.
    pub(crate) async fn await_all_healthy(&self, limit: Duration) -> bool {
        let began = Instant::now();
        while self.voters().await.is_none_or(|voters| voters.len() != self.replicas.len()) {
            if began.elapsed() >= limit {
                return false;
            }
            tokio::time::sleep(limits::POLL_INTERVAL * 5).await;
        }
        true
    }

    /// Waits until the replicas in exactly these slots are caught-up voters, and returns how long that took.
    ///
    /// Restarts replicas that exit in the meantime, as a supervisor would. A replica exits when it learns that it was
    /// removed.
    pub(crate) async fn await_voters(&mut self, places: &[u64]) -> Result<Duration> {
        let began = Instant::now();
        let mut last = None;
        while began.elapsed() < limits::SETTLE_TIMEOUT {
            last = self.voters().await.or(last);
            if last.as_deref() == Some(places) {
                return Ok(began.elapsed());
            }
            self.restart_exited(places)?;
            tokio::time::sleep(limits::POLL_INTERVAL * 5).await;
        }
        Err(StuckError(format!("after {:?} the voters are {last:?}, not {places:?}", limits::SETTLE_TIMEOUT)).into())
    }

    /// Restarts the replicas in these slots that have exited.
    pub(crate) fn restart_exited(&mut self, places: &[u64]) -> Result<()> {
        for slot in places {
            let process = &mut self.replica(*slot).process;
            if process.ended().is_some() {
                process.kill()?;
                process.start()?;
            }
        }
        Ok(())
    }

    /// Creates a sampler that records the membership for the rest of the run.
    pub(crate) fn membership_sampler(&self) -> MembershipSampler {
        let all = || self.replicas.iter().chain(&self.spares);
        let logs = all().map(|replica| (self.config.logs.join(format!("{}.log", replica.process.name)), 0)).collect();
        MembershipSampler {
            clients: self.replica_clients.clone(),
            data_directories: all().map(super::Replica::data).collect(),
            logs,
        }
    }
}

/// Converts a replica's status to a `Member`. The store is left empty, because it has to be read from the disk.
fn member(replica: &v1::Replica) -> Member {
    Member { id: replica.id, role: replica.role.clone(), last: replica.last_log, store: None }
}

/// Periodically records the cluster's membership.
pub(crate) struct MembershipSampler {
    clients: Vec<Client>,
    data_directories: Vec<PathBuf>,
    /// The path of each replica's log file, and the offset up to which it has been read.
    logs: Vec<(PathBuf, u64)>,
}

/// The text that precedes the learners' ids when a leader logs a promotion.
const PROMOTION_MARKER: &str = "Promote({";

/// Extracts the ids of promoted learners from a leader's log output.
fn promoted(lines: &str) -> Vec<u64> {
    let ids = lines.split(PROMOTION_MARKER).skip(1).filter_map(|rest| rest.split('}').next());
    ids.flat_map(|ids| ids.split(", ")).filter_map(|id| id.parse().ok()).collect()
}

impl MembershipSampler {
    /// Reads the replica id and store id from each disk.
    fn stores(&self) -> Vec<(u64, String)> {
        self.data_directories.iter().filter_map(|data| identity(data)).collect()
    }

    /// Appends samples to `out` until the task is cancelled.
    pub(crate) async fn take(mut self, recorder: Arc<Recorder>, mut out: File) -> Result<()> {
        let mut votes = Vec::new();
        loop {
            votes.extend(self.logs.iter_mut().flat_map(|(log, read)| promoted(&read_new_lines(log, read))));
            let before = self.stores();
            let responses = query_all_replicas(&self.clients, v1::GetClusterStatusRequest {}).await;
            if let Some(leader) = leader_response(&responses) {
                // Use only stores that were the same before and after the query, because a disk may have been replaced
                // in between.
                let stores: Vec<_> = self.stores().into_iter().filter(|store| before.contains(store)).collect();
                let store = |id: u64| stores.iter().find(|(of, _)| *of == id).map(|(_, store)| store.clone());
                let members =
                    leader.replicas.iter().map(|replica| Member { store: store(replica.id), ..member(replica) });

                let sample = Sample {
                    time: recorder.now(),
                    term: replica_and_term(leader).1,
                    members: members.collect(),
                    serving: responses.iter().map(|response| replica_and_term(response).0).collect(),
                    promoted: std::mem::take(&mut votes),
                };
                // Write each line in one call, so that cancellation cannot leave a partial line.
                out.write_all(format!("{}\n", serde_json::to_string(&sample)?).as_bytes())?;
            }

            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }
}

/// Returns the complete lines added to `log` after the offset `read`, and advances that offset.
fn read_new_lines(log: &Path, read: &mut u64) -> String {
    let mut text = Vec::new();
    let opened = File::open(log).and_then(|mut file| {
        file.seek(SeekFrom::Start(*read))?;
        file.read_to_end(&mut text)
    });
    let whole = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
    text.truncate(if opened.is_ok() { whole } else { 0 });
    *read += text.len() as u64;
    String::from_utf8_lossy(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promotions_are_read_from_a_log_that_grows() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("replica-1.log");
        let mut read = 0;
        assert!(read_new_lines(&log, &mut read).is_empty());
        let line = "INFO changing the membership change=Promote({1042, 1077})\n";
        std::fs::write(&log, format!("{line}INFO changing the mem")).unwrap();
        assert_eq!(promoted(&read_new_lines(&log, &mut read)), [1042, 1077]);
        std::fs::write(&log, format!("{line}INFO changing the membership change=Remove(3)\n{line}")).unwrap();
        assert_eq!(promoted(&read_new_lines(&log, &mut read)), [1042, 1077]);
        assert!(promoted(&read_new_lines(&log, &mut read)).is_empty());
    }
}
