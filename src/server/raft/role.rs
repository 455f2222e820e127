//! Opens the data folder, and finds out what the replica is with it.
//!
//! ```text
//!   take the folder ──> open log and state ─┬─> decide ──> a member, or the one that forms the cluster
//!         ^             ask the others ─────┘    │ └─ nothing to decide yet: ask again
//!         └── make it anew, with another number or empty ──┘
//! ```
//!
//! Invariants
//! * A folder is replaced only after its databases are closed.
//!
//! Never here: the decision (`bootstrap`).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::ArcSwap;
use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;
use remuda_registry::{Command, Frame};
use tokio::sync::mpsc;

use super::bootstrap::{Decision, Founders, Memory, decide};
use super::data_dir::{DataDir, DataDirError, find_inaccessible_file};
use super::introduction::{Answers, Introduction, ask_around};
use super::log::{LogOptions, LogStore};
use super::net::addresses::has_leader;
use super::net::channel::Channels;
use super::settings::NodeSettings;
use super::start::{Hooks, StartError};
use super::state::Shared;
use super::state::folder::Folder;
use super::state::shared::{Mark, cluster_of};
use super::types::{Entry, EntryPayload, Member, Membership, ReplicaId};

/// Pause between the first rounds: replicas that are started together find each other soon, and the first election
/// waits for that.
const ROUND_MIN: Duration = Duration::from_millis(25);
/// The pause doubles up to this.
const ROUND_MAX: Duration = Duration::from_secs(1);

/// The opened data folder.
pub(super) struct OpenData {
    pub(super) folder: DataDir,
    pub(super) log: LogStore,
    pub(super) shared: Arc<Shared>,
}

impl OpenData {
    /// What it has of the cluster; `None` if it is empty.
    async fn memory(&self) -> Option<Memory> {
        if self.log.is_empty() {
            return None;
        }
        let (term, last_entry) = self.log.promises();
        // After a snapshot was installed the state may be ahead of the log.
        let last_log = last_entry.max(self.shared.standing().0.0);
        Some(Memory { cluster: find_cluster(&self.log, &self.shared).await, term, last_log })
    }

    fn close(self) -> DataDir {
        drop(self.log);
        self.shared.close();
        self.folder
    }
}

/// The cluster's id; empty if there is none yet. Before the first snapshot the state on disk may lack it, and the log begins
/// with the command that sets it.
async fn find_cluster(log: &LogStore, shared: &Shared) -> String {
    let known = shared.read(cluster_of);
    if !known.is_empty() {
        return known;
    }
    let mut reader = log.clone().get_log_reader().await;
    // If it cannot be read, openraft says so next.
    let entries = reader.limited_get_log_entries(0, u64::MAX).await.unwrap_or_default();
    entries.iter().find_map(find_bootstrap).unwrap_or_default()
}

/// The cluster's id, if this entry has the command that sets it.
fn find_bootstrap(entry: &Entry) -> Option<String> {
    let EntryPayload::Normal(payload) = &entry.payload else { return None };
    let frame = Frame::decode(payload.bytes()).ok()?;
    frame.requests.into_iter().find_map(|request| match request.command {
        Command::Bootstrap(bootstrap) => Some(bootstrap.cluster.to_string()),
        _ => None,
    })
}

/// The newest members. The log may have later ones than the state on disk.
async fn find_members(log: &LogStore, shared: &Shared) -> Membership {
    let (mut members, mut next) = (shared.membership(), shared.standing().0.0);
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

/// What a replica needs to find its role.
pub(super) struct Search<'a> {
    pub(super) settings: &'a NodeSettings,
    pub(super) hooks: &'a Hooks,
    pub(super) marks: &'a mpsc::UnboundedSender<Mark>,
    pub(super) founders: &'a Founders,
    /// What the peer port says of this replica.
    pub(super) me: &'a ArcSwap<Introduction>,
    pub(super) channels: &'a Channels,
}

impl Search<'_> {
    /// Returns the folder once the replica may run with it, and the members if it is to initialize the cluster.
    ///
    /// # Errors
    /// [`StartError`].
    pub(super) async fn find_role(
        &self,
        mut folder: DataDir,
    ) -> Result<(OpenData, Option<BTreeMap<ReplicaId, Member>>), StartError> {
        loop {
            let identity = folder.identity;
            self.introduce(Introduction { identity, ..self.introduction() });
            let me = self.introduction();
            let (opened, mut answers) = tokio::join!(self.open(folder), ask_around(&me, self.places(), self.channels));
            let opened = opened?;
            if !has_leader(&answers) {
                self.ask_members(&me, &opened, &mut answers).await;
            }
            let memory = opened.memory().await;
            let cluster = memory.as_ref().map_or_else(String::new, |memory| memory.cluster.clone());
            let removed = opened.folder.was_removed();
            self.introduce(Introduction { cluster, empty: memory.is_none(), removed, ..me });
            let may_found = self.founders.may_found && !removed;
            let founders = Founders { may_found, ..self.founders.clone() };
            let (mut logged, mut pause) = (String::new(), ROUND_MIN);
            folder = loop {
                match decide(&self.introduction(), memory.as_ref(), &founders, &answers) {
                    Decision::Continue => return Ok((opened, None)),
                    Decision::Join(id) if id == identity.replica => return Ok((opened, None)),
                    Decision::Initialize(id, members) if id == identity.replica => return Ok((opened, Some(members))),
                    Decision::Join(id) | Decision::Initialize(id, _) => {
                        break remake(opened, move |folder| folder.renumber(id)).await?;
                    }
                    Decision::StartAnew(reason) => {
                        tracing::warn!(reason, "REPLICA_REMOVED: this replica starts anew, as an empty one");
                        let configured = self.settings.replica_id.map(|id| id.0);
                        break remake(opened, move |folder| folder.start_anew(configured)).await?;
                    }
                    Decision::Duplicated(endpoint) => {
                        return Err(StartError::Duplicated { replica: identity.replica, endpoint });
                    }
                    Decision::Wait { reason, cluster } => {
                        if reason != logged {
                            tracing::info!(%reason, "waiting to become a member");
                            logged.clone_from(&reason);
                            // Another change may follow soon.
                            pause = ROUND_MIN;
                        }
                        self.hooks.progress.send_replace(reason);
                        self.introduce(Introduction { cluster, ..self.introduction() });
                        tokio::time::sleep(pause).await;
                        pause = ROUND_MAX.min(pause * 2);
                        answers = ask_around(&self.introduction(), self.places(), self.channels).await;
                    }
                }
            };
        }
    }

    fn introduction(&self) -> Introduction {
        Introduction::clone(&self.me.load())
    }

    fn introduce(&self, me: Introduction) {
        self.me.store(Arc::new(me));
    }

    /// Where others may be. A replica that does not know its number looks for itself as well.
    fn places(&self) -> impl Iterator<Item = String> {
        let own = self.founders.own.map(|_| self.settings.peer_advertise.as_str());
        self.founders.endpoints.values().filter(move |endpoint| Some(endpoint.as_str()) != own).cloned()
    }

    /// Asks the members that the data names: all replicas of the settings may have been replaced.
    async fn ask_members(&self, me: &Introduction, opened: &OpenData, answers: &mut Answers) {
        let members = find_members(&opened.log, &opened.shared).await;
        let others = members.nodes().filter(|(id, _)| **id != me.identity.replica);
        let places = others.map(|(_, member)| member.peer.clone()).filter(|place| !answers.contains_key(place));
        let places: Vec<String> = places.collect();
        answers.extend(ask_around(me, places, self.channels).await);
    }

    async fn open(&self, folder: DataDir) -> Result<OpenData, StartError> {
        let (sink, marks, root) = (Arc::clone(&self.hooks.sink), self.marks.clone(), folder.root().to_owned());
        let entry_digests = self.settings.entry_digests;
        let work = move || {
            let log = LogStore::open(&folder.log(), &LogOptions::default())?;
            folder.check("log", Some(log.identity()))?;
            let state = Folder::new(folder.state());
            let shared = Shared::open(state, folder.identity, sink, marks).map_err(StartError::State)?;
            shared.entry_digests.store(entry_digests, Ordering::Relaxed);
            Ok(OpenData { folder, log, shared })
        };
        // RocksDB says so only in words.
        let is_denied = |error: &StartError| error.to_string().contains("Permission denied");
        blocking(work).await.map_err(|error| match find_inaccessible_file(&root).filter(|_| is_denied(&error)) {
            Some(foreign) => foreign.into(),
            None => error,
        })
    }
}

/// Closes what is open and makes the folder anew.
async fn remake(
    opened: OpenData,
    make: impl FnOnce(DataDir) -> Result<DataDir, DataDirError> + Send + 'static,
) -> Result<DataDir, StartError> {
    blocking(move || make(opened.close()).map_err(StartError::from)).await
}

/// Does `work` where it may wait for the disk.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    let done = tokio::task::spawn_blocking(work).await;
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
    async fn the_cluster_is_known_though_only_the_log_has_it() {
        let (_guard, mut log, _machine, shared) = fresh();
        assert_eq!(find_cluster(&log, &shared).await, "", "it is empty");
        let bootstrap = Bootstrap { cluster: "build-farm".into(), unix_ms: 1, voters: BTreeSet::new() };
        let requests = vec![Request::unmarked(Command::Bootstrap(bootstrap))];
        let frame = Frame { term: 1, stamp: LogTime::default(), wall_ms: 0, gap: false, requests };
        let payload = EntryPayload::Normal(Payload::from(frame.encode()));
        let entries = [blank(1, 1), Entry { log_id: log_id(1, 2), payload }, blank(2, 3)];
        log.append(entries, IOFlushed::noop()).await.unwrap();
        // As after a crash nothing of it was applied.
        assert_eq!(find_cluster(&log, &shared).await, "build-farm");
    }
}
