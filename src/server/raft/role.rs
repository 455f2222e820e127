//! Opens the data directory at startup and determines the replica's role in the cluster. The decision itself is made in
//! `bootstrap`.
//!
//! ```text
//!   lock the directory ──> open log and state ─┬─> decide ──> a member, or the founder that initializes the cluster
//!         ^                ask the peers ──────┘    │ └─ no decision yet: ask again
//!         └── recreate it, empty or with a new id ──┘
//! ```
//!
//! # Invariants
//! * A directory is replaced only after its databases have been closed.
//! * A member gives up its data only after the others have committed an entry without it.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::ArcSwap;
use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;
use remuda_registry::{Command, Frame};
use tokio::sync::mpsc;

use super::bootstrap::{Decision, Founders, Memory, decide, find_rollback, find_successor, has_own_leader};
use super::data_dir::{DataDir, DataDirError, find_inaccessible_file};
use super::introduction::{Answers, EarlyCallers, Introduction, ask_around};
use super::log::{LogOptions, LogStore};
use super::net::addresses::has_leader;
use super::net::channel::Channels;
use super::net::history::{can_be_replaced, describe_contradiction, is_term_forgotten};
use super::new_cluster::replaced_clusters;
use super::settings::NodeSettings;
use super::start::{Hooks, StartError};
use super::state::Shared;
use super::state::directory::Folder;
use super::state::shared::{Mark, cluster_of};
use super::types::{Entry, EntryPayload, Member, Membership, ReplicaId};
use crate::raft_runtime::{run_blocking, spawn_blocking};

/// The initial delay between rounds of asking the peers. It is short because the first election waits for the replicas
/// to find each other.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(25);
/// The longest delay between a starting replica's rounds of asking its peers about the cluster. The delay doubles after
/// each round until it reaches this limit.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a replica that is about to create a single-replica cluster first listens for calls from an existing
/// cluster. Leaders and candidates call a missing member at least once a second.
const SOLE_FOUNDER_QUIET_TIME: Duration = Duration::from_secs(3);

/// A data directory whose log and state have been opened.
pub(super) struct OpenedDataDir {
    pub(super) folder: DataDir,
    pub(super) log: LogStore,
    pub(super) shared: Arc<Shared>,
}

impl OpenedDataDir {
    /// Returns a summary of the stored Raft state, or `None` if the replica is empty.
    async fn stored_state_summary(&self) -> Option<Memory> {
        if self.log.is_empty() {
            return None;
        }
        let (term, last_entry) = self.log.promises();
        // After a snapshot was installed the state may be ahead of the log.
        let last_log = last_entry.max(self.shared.standing().0.0);
        Some(Memory { cluster: find_cluster_id(&self.log, &self.shared).await, term, last_log })
    }

    fn close(self) -> DataDir {
        drop(self.log);
        self.shared.close();
        self.folder
    }
}

/// Returns the cluster id, or an empty string if there is none yet. Before the first snapshot, the state on disk may
/// lack the id, so the start of the log is searched for the bootstrap command.
async fn find_cluster_id(log: &LogStore, shared: &Shared) -> String {
    let known = shared.read(cluster_of);
    if !known.is_empty() {
        return known;
    }
    let mut reader = log.clone().get_log_reader().await;
    // A read error can be ignored here, because openraft reports it right afterward.
    let entries = reader.limited_get_log_entries(0, u64::MAX).await.unwrap_or_default();
    entries.iter().find_map(cluster_id_from_bootstrap_entry).unwrap_or_default()
}

/// Returns the cluster id if `entry` contains the bootstrap command.
fn cluster_id_from_bootstrap_entry(entry: &Entry) -> Option<String> {
    let EntryPayload::Normal(payload) = &entry.payload else { return None };
    let frame = Frame::decode(payload.bytes()).ok()?;
    frame.requests.into_iter().find_map(|request| match request.command {
        Command::Bootstrap(bootstrap) => Some(bootstrap.cluster.to_string()),
        _ => None,
    })
}

/// Returns the latest membership. The log may hold a later one than the state on disk.
async fn find_members(log: &LogStore, shared: &Shared) -> Membership {
    let mut members = shared.membership();
    let mut next = shared.standing().0.0;
    let mut reader = log.clone().get_log_reader().await;
    while let Ok(entries) = reader.limited_get_log_entries(next, u64::MAX).await
        && let Some(last) = entries.last()
    {
        next = last.log_id.index + 1;
        for entry in entries {
            if let EntryPayload::Membership(newer) = entry.payload {
                members = newer;
            }
        }
    }
    members
}

/// The inputs needed to determine a starting replica's role.
pub(super) struct RoleResolver<'a> {
    pub(super) settings: &'a NodeSettings,
    pub(super) hooks: &'a Hooks,
    pub(super) marks: &'a mpsc::UnboundedSender<Mark>,
    pub(super) founders: &'a Founders,
    /// The identity that the peer service reports for this replica.
    pub(super) me: &'a ArcSwap<Introduction>,
    pub(super) channels: &'a Channels,
    pub(super) callers: &'a EarlyCallers,
}

impl RoleResolver<'_> {
    /// Opens the data directory, and asks the peers until it is clear whether this replica resumes its membership,
    /// joins a cluster or creates one. Returns the opened directory, the initial members if it must create the
    /// cluster, and the peers' last responses.
    ///
    /// # Errors
    /// See [`StartError`].
    pub(super) async fn find_role(
        &self,
        mut data_dir: DataDir,
    ) -> Result<(OpenedDataDir, Option<BTreeMap<ReplicaId, Member>>, Answers), StartError> {
        loop {
            let identity = data_dir.identity;
            self.set_introduction(Introduction { identity, ..self.introduction() });
            let me = self.introduction();
            let (opened, mut answers) =
                tokio::join!(self.open(data_dir), ask_around(&me, self.endpoints(), self.channels));
            let opened = opened?;
            if !has_leader(&answers) {
                self.ask_members(&me, &opened, &mut answers).await;
            }

            let stored_summary = opened.stored_state_summary().await;
            let cluster =
                stored_summary.as_ref().map_or_else(String::new, |stored_summary| stored_summary.cluster.clone());
            let removed = opened.folder.was_removed();
            let empty = stored_summary.is_none();
            let replaced_clusters = opened.shared.read(replaced_clusters);
            self.set_introduction(Introduction { cluster, empty, removed, replaced_clusters, ..me });
            if let Some(stored) = &stored_summary {
                self.wait_if_rolled_back(&opened, stored, &mut answers).await;
            }

            let may_found = self.founders.may_found && !removed;
            let founders = Founders { may_found, ..self.founders.clone() };
            let mut logged = String::new();
            let mut pause = MIN_RETRY_DELAY;
            data_dir = loop {
                let decision = decide(&self.introduction(), stored_summary.as_ref(), &founders, &answers);
                match self.delay_sole_founder(decision) {
                    Decision::Continue => return Ok((self.check_history(opened, &answers).await?, None, answers)),
                    Decision::Join(id) if id == identity.replica => return Ok((opened, None, answers)),
                    Decision::Initialize(id, members) if id == identity.replica => {
                        return Ok((opened, Some(members), answers));
                    }
                    Decision::Join(id) | Decision::Initialize(id, _) => {
                        break recreate_data_dir(opened, move |data_dir| data_dir.renumber(id)).await?;
                    }
                    Decision::StartAnew(reason) => {
                        tracing::warn!(reason, "REPLICA_REMOVED: this replica moves its data aside and starts empty");
                        let configured = self.settings.replica_id.map(|id| id.0);
                        break recreate_data_dir(opened, move |data_dir| data_dir.start_anew(configured)).await?;
                    }
                    Decision::Replaced(reason) => {
                        return blocking(move || Err(opened.close().mark_as_replaced(&reason).into())).await;
                    }
                    Decision::Duplicated(endpoint) => {
                        return Err(StartError::Duplicated { replica: identity.replica, endpoint });
                    }
                    Decision::Wait { reason, cluster } => {
                        if reason != logged {
                            tracing::info!(%reason, "waiting to become a member");
                            logged.clone_from(&reason);
                            // Reset the backoff, because one change is often followed by another.
                            pause = MIN_RETRY_DELAY;
                        }

                        self.hooks.progress.send_replace(reason);
                        self.set_introduction(Introduction { cluster, ..self.introduction() });
                        tokio::time::sleep(pause).await;
                        pause = MAX_RETRY_DELAY.min(pause * 2);

                        // The wait may be due to a name that has resolved to another replica's address.
                        answers.keys().for_each(|endpoint| self.channels.disconnect(endpoint));
                        answers = ask_around(&self.introduction(), self.endpoints(), self.channels).await;
                    }
                }
            };
        }
    }

    /// Holds back a replica that has lost acknowledged entries, until the cluster works without it. It must not vote,
    /// because it could elect a leader that lacks those entries. It must keep its data, because an empty replica can
    /// only be admitted by a quorum. The reason is stored, because the leader may be gone after a restart.
    async fn wait_if_rolled_back(&self, opened: &OpenedDataDir, stored: &Memory, answers: &mut Answers) {
        let me = self.introduction();
        let marker = opened.folder.reverted_file();
        let mut is_waiting = false;
        if let Ok(reason) = fs::read_to_string(&marker) {
            self.report_rollback(&reason, &marker);
            is_waiting = true;
        }

        loop {
            if let Some(rollback) = find_rollback(&me, stored, answers) {
                if rollback.leader.standing.is_some() && can_be_replaced(&me, &rollback, self.channels).await {
                    return;
                }
                if !is_waiting {
                    let reason = rollback.describe();
                    run_blocking(|| opened.folder.mark_as_reverted(&reason));
                    self.report_rollback(&reason, &marker);
                }
                is_waiting = true;
            } else if !is_waiting || find_successor(&stored.cluster, answers).is_some() {
                return;
            } else if has_own_leader(&me, stored, answers) {
                // If the file remains, the next start only waits for a leader again.
                let _ = fs::remove_file(&marker);
                return;
            }

            tokio::time::sleep(MAX_RETRY_DELAY).await;
            *answers = ask_around(&me, self.endpoints(), self.channels).await;
            self.ask_members(&me, opened, answers).await;
        }
    }

    fn report_rollback(&self, reason: &str, marker: &Path) {
        let reason = format!(
            "{reason}. The others need a quorum without this replica: start those that are down. If that is not \
             enough, restart that leader. Then, on one waiting replica at a time, delete {} and restart the replica",
            marker.display()
        );
        tracing::error!(reason, "this replica keeps its data and waits without voting");
        self.hooks.progress.send_replace(reason);
    }

    /// Fails, and keeps later starts from succeeding, if the cluster has continued without this replica's latest term.
    async fn check_history(&self, mut opened: OpenedDataDir, answers: &Answers) -> Result<OpenedDataDir, StartError> {
        let Some(last) = opened.log.get_log_state().await.ok().and_then(|log| log.last_log_id) else {
            return Ok(opened);
        };
        if !is_term_forgotten(&self.introduction(), last, answers, self.channels).await {
            return Ok(opened);
        }

        let reason = describe_contradiction(&opened.folder, last.index);
        blocking(move || {
            opened.close().mark_as_diverged(&reason);
            Err(DataDirError::Damaged(reason).into())
        })
        .await
    }

    /// Turns a decision to create a single-replica cluster into a decision to wait, until no other replica has called
    /// for a few seconds. The settings may be outdated, and this address may belong to a member of a cluster that has
    /// since grown. A replica on loopback does not wait, so that development clusters start at once.
    fn delay_sole_founder(&self, decision: Decision) -> Decision {
        let is_sole_founder = matches!(&decision, Decision::Initialize(_, members) if members.len() == 1);
        let is_reachable = !self.settings.peer_listen.ip().is_loopback();
        if is_sole_founder && is_reachable && self.callers.quiet_for() < SOLE_FOUNDER_QUIET_TIME {
            let reason = "checking that no existing cluster has a member at this address".to_owned();
            return Decision::Wait { reason, cluster: String::new() };
        }
        decision
    }

    fn introduction(&self) -> Introduction {
        Introduction::clone(&self.me.load())
    }

    fn set_introduction(&self, me: Introduction) {
        self.me.store(Arc::new(me));
    }

    /// Returns the peer endpoints that this starting replica asks about the cluster, which are those in the settings.
    /// A replica that does not know its id also includes its own endpoint, so that it can recognize itself. If the
    /// settings list only one replica, the replicas that recently called this one are asked too.
    fn endpoints(&self) -> impl Iterator<Item = String> {
        let own = self.founders.own.map(|_| self.settings.peer_advertise.as_str());
        let listed = self.founders.endpoints.values().filter(move |endpoint| Some(endpoint.as_str()) != own).cloned();
        let callers = if self.founders.endpoints.len() == 1 { self.callers.endpoints() } else { Vec::new() };
        listed.chain(callers)
    }

    /// Calls `Identify` on the members in this replica's stored membership, and adds their responses to `answers`. This
    /// finds the cluster even if all replicas in the settings have been replaced.
    async fn ask_members(&self, me: &Introduction, opened: &OpenedDataDir, answers: &mut Answers) {
        let members = find_members(&opened.log, &opened.shared).await;
        let others = members.nodes().filter(|(id, _)| **id != me.identity.replica);
        let endpoints =
            others.map(|(_, member)| member.peer.clone()).filter(|endpoint| !answers.contains_key(endpoint));
        let endpoints: Vec<String> = endpoints.collect();
        answers.extend(ask_around(me, endpoints, self.channels).await);
    }

    async fn open(&self, data_dir: DataDir) -> Result<OpenedDataDir, StartError> {
        let sink = Arc::clone(&self.hooks.sink);
        let marks = self.marks.clone();
        let root = data_dir.root().to_owned();
        let entry_digests = self.settings.entry_digests;
        let work = move || {
            let log = LogStore::open(&data_dir.log(), &LogOptions::default())?;
            data_dir.check("log", Some(log.identity()))?;
            let state = Folder::new(data_dir.state());
            let shared = Shared::open(state, data_dir.identity, sink, marks).map_err(StartError::State)?;
            shared.entry_digests.store(entry_digests, Ordering::Relaxed);
            Ok(OpenedDataDir { folder: data_dir, log, shared })
        };
        // RocksDB reports a permission error only in the message text.
        let is_denied = |error: &StartError| error.to_string().contains("Permission denied");
        blocking(work).await.map_err(|error| match find_inaccessible_file(&root).filter(|_| is_denied(&error)) {
            Some(foreign) => foreign.into(),
            None => error,
        })
    }
}

/// Closes the databases, and then calls `make` on a blocking thread to replace the data directory with a new one.
async fn recreate_data_dir(
    opened: OpenedDataDir,
    make: impl FnOnce(DataDir) -> Result<DataDir, DataDirError> + Send + 'static,
) -> Result<DataDir, StartError> {
    blocking(move || make(opened.close()).map_err(StartError::from)).await
}

/// Runs `work` on a thread that may block on disk I/O.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| StartError::State(io::Error::other(error)))?
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use openraft::storage::IOFlushed;
    use remuda_registry::command::Bootstrap;
    use remuda_registry::{LogTime, Request};

    use super::*;
    use crate::raft::tests::machine::{blank, fresh};
    use crate::raft::types::{Payload, log_id};

    #[tokio::test]
    async fn finds_cluster_id_in_unapplied_log() {
        let (_guard, mut log, _machine, shared) = fresh();
        assert_eq!(find_cluster_id(&log, &shared).await, "", "an empty log has no cluster ID");
        let bootstrap = Bootstrap { cluster: "build-farm".into(), unix_ms: 1, voters: BTreeSet::new() };
        let requests = vec![Request::unmarked(Command::Bootstrap(bootstrap))];
        let frame = Frame { term: 1, stamp: LogTime::default(), wall_ms: 0, gap: false, requests };
        let payload = EntryPayload::Normal(Payload::from(frame.encode()));
        let entries = [blank(1, 1), Entry { log_id: log_id(1, 2), payload }, blank(2, 3)];
        log.append(entries, IOFlushed::noop()).await.unwrap();
        // Nothing has been applied to the state, as after a crash.
        assert_eq!(find_cluster_id(&log, &shared).await, "build-farm");
    }
}
