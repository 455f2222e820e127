//! Checks that a replica could start, with all that it has promised, if the power failed just before any of its syncs.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};
use tokio::sync::mpsc;

use super::HostId;
use super::clients::History;
use super::cluster::{Cluster, DATA_DIR};
use super::power::{Image, Loss};
use crate::raft::data_dir::DataDir;
use crate::raft::log::{LogOptions, LogStore};
use crate::raft::state::Shared;
use crate::raft::state::directory::Folder;
use crate::raft::state::shared::cluster_of;
use crate::raft::types::{Identity, Vote};

/// The outcomes of a power failure that are checked. In the last one, a pointer gets ahead of what it points to.
const LOSSES: [Loss; 3] = [Loss::Everything, Loss::Writes, Loss::EverythingExcept("state/CURRENT")];

/// The facts about a replica that the other replicas rely on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Promises {
    pub(super) identity: Identity,
    vote: Vote,
    /// The last committed entry that the replica has acknowledged.
    pub(super) acknowledged: u64,
    snapshot: u64,
}

/// What a replica finds in its data directory when it starts.
#[derive(Debug)]
pub(super) struct StoredReplica {
    pub(super) identity: Identity,
    pub(super) cluster: String,
    pub(super) vote: Option<Vote>,
    pub(super) was_removed: bool,
    /// The last entry that is in the state, or that can be applied to it.
    pub(super) last_index: u64,
    snapshot: u64,
}

impl StoredReplica {
    /// Opens a data directory as a starting replica does. Fails if the replica could not start.
    pub(super) fn open(data_dir: &Path) -> Result<StoredReplica, Box<dyn std::error::Error>> {
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let _context = runtime.enter();

        let data_dir = DataDir::open(data_dir, None)?;
        let mut log = LogStore::open(&data_dir.log(), &LogOptions::default())?;
        data_dir.check("log", Some(log.identity()))?;
        let ends = log.get_log_state().now_or_never().unwrap()?;
        let vote = log.get_log_reader().now_or_never().unwrap().read_vote().now_or_never().unwrap()?;

        let (marks, _) = mpsc::unbounded_channel();
        let sink = Arc::new(History::default());
        let state = Shared::open(Folder::new(data_dir.state()), data_dir.identity, sink, marks)?;
        let cluster = state.read(cluster_of);
        let applied = state.standing().0.0;
        let snapshot = state.newest.lock().clone();
        state.close();

        let snapshot = snapshot.filter(|snapshot| snapshot.verify().is_ok());
        let snapshot = snapshot.map_or(0, |snapshot| snapshot.manifest().revision);
        let purged = ends.last_purged_log_id.map_or(0, |id| id.index);
        if purged > applied.max(snapshot) {
            return Err(format!("the log is purged up to {purged}, but the state ends at {applied}").into());
        }

        let last_index = ends.last_log_id.map_or(0, |id| id.index).max(applied).max(snapshot);
        let was_removed = data_dir.was_removed();
        Ok(StoredReplica { identity: data_dir.identity, cluster, vote, was_removed, last_index, snapshot })
    }

    /// Returns `true` if this is the replica that made `promises`, and it still has its vote and its entries.
    pub(super) fn keeps(&self, promises: &Promises) -> bool {
        self.identity == promises.identity
            && (promises.vote.leader_id.term == 0 || self.vote >= Some(promises.vote))
            && self.last_index >= promises.acknowledged
    }

    /// Returns `true` if the last snapshot that the replica had completed, or a later one, is intact.
    pub(super) fn keeps_snapshot(&self, promises: &Promises) -> bool {
        self.snapshot >= promises.snapshot
    }
}

/// The images of one host's disk, each with the latest promises that its replica had made by then.
pub(super) struct Recording {
    host: HostId,
    promises: Option<Promises>,
    images: Vec<(Image, Option<Promises>)>,
}

/// The outcome of one power failure.
pub(super) struct Outcome {
    pub(super) stored: Result<StoredReplica, String>,
    pub(super) promises: Option<Promises>,
    /// Whether the power failed after the recorded operation had ended.
    pub(super) is_final: bool,
}

impl Cluster {
    /// Returns what the replica on `host` has promised so far, or `None` if its Raft is not running.
    pub(super) fn promises(&self, host: HostId) -> Option<Promises> {
        let node = self.node(host)?;
        let identity = node.parties().identity();
        let acknowledged = self.serving().into_iter().filter_map(|leader| {
            let metrics = self.node(leader)?.raft().metrics();
            let metrics = metrics.borrow_watched();
            let matched = (*metrics.replication.as_ref()?.get(&identity.replica)?)?;
            Some(matched.index.min(self.node(leader)?.committed()))
        });

        let vote = node.raft().server_metrics().borrow_watched().vote;
        let snapshot = node.raft().metrics().borrow_watched().snapshot.map_or(0, |id| id.index);
        Some(Promises { identity, vote, acknowledged: acknowledged.max().unwrap_or(0), snapshot })
    }

    /// Runs `operation`, and asserts that `is_acceptable` holds for a power failure on `host` before each sync, and at
    /// the end.
    pub(super) fn check_power_failures(
        &mut self,
        host: HostId,
        operation: impl FnOnce(&mut Cluster),
        is_acceptable: impl Fn(&Outcome) -> bool,
    ) {
        self.recording = Some(Recording { host, promises: self.promises(host), images: Vec::new() });
        self.volume(host).record_images(&LOSSES);
        operation(self);
        self.volume(host).record_images(&[]);
        self.update_recording();

        let Recording { promises, images, .. } = self.recording.take().unwrap();
        let earlier_count = images.len();
        let final_images = LOSSES.map(|loss| (self.volume(host).image(loss), promises));
        tracing::info!(host, images = earlier_count + final_images.len(), "CHECK");

        let directory = self.scratch_dir(host, "image");
        for (number, (image, promises)) in images.into_iter().chain(final_images).enumerate() {
            image.write_to(&directory);
            let stored = StoredReplica::open(&directory.join(DATA_DIR)).map_err(|error| error.to_string());
            fs::remove_dir_all(&directory).unwrap();

            let outcome = Outcome { stored, promises, is_final: number >= earlier_count };
            assert!(
                is_acceptable(&outcome),
                "a power failure leaves {:?} after {promises:?}. The files are: {}",
                outcome.stored,
                image.describe()
            );
        }
    }

    /// Pairs the latest images with the promises that preceded them. Call this after each step of the simulation.
    pub(super) fn update_recording(&mut self) {
        let Some(mut recording) = self.recording.take() else { return };
        for image in self.volume(recording.host).take_images() {
            // Many syncs change nothing that is reachable. Only the latest promises matter for such an image.
            match recording.images.iter_mut().rev().take(LOSSES.len() + 1).find(|(known, _)| *known == image) {
                Some((_, promises)) => *promises = recording.promises,
                None => recording.images.push((image, recording.promises)),
            }
        }

        if let Some(mut latest) = self.promises(recording.host) {
            // A restarted replica and a new leader do not know yet what was promised earlier.
            if let Some(earlier) = recording.promises {
                latest.acknowledged = latest.acknowledged.max(earlier.acknowledged);
                latest.snapshot = latest.snapshot.max(earlier.snapshot);
            }
            recording.promises = Some(latest);
        }
        self.recording = Some(recording);
    }
}
