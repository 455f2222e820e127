//! Scenarios that try every case of a fault, instead of drawing one from the seed: a power failure before each sync,
//! and damage to each kind of file.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::grow_state_and_purge;
use crate::raft::new_cluster::{FirstReplica, Survivor, restore};
use crate::raft::simulation::clients::{padding, registration};
use crate::raft::simulation::cluster::{Cluster, WAIT_TIMEOUT};
use crate::raft::simulation::damage::{FILE_KINDS, STATE_TABLE, copy_directory, file_length};
use crate::raft::simulation::durability::{Outcome, StoredReplica};
use crate::raft::simulation::power::Loss;
use crate::raft::simulation::{HostId, ms};
use crate::raft::state::archive::{self, Archive};

/// Returns `true` if the replica can start, and still has whatever it had promised.
fn keeps_promises(outcome: &Outcome) -> bool {
    outcome.stored.as_ref().is_ok_and(|stored| {
        outcome.promises.is_none_or(|promises| stored.keeps(&promises) && stored.keeps_snapshot(&promises))
    })
}

/// Builds a snapshot on `host`, and waits until its log is purged. The replica must have a `log_keep` of 0.
fn build_snapshot(cluster: &mut Cluster, host: HostId) {
    let applied = cluster.inspect(host, |node| node.applied().borrow().revision.0);
    cluster.call(host, |replica| async move { replica.node.raft().trigger().snapshot().await }).unwrap();
    cluster.run_until("the log is purged", WAIT_TIMEOUT, |cluster| {
        cluster.inspect(host, |node| node.acknowledged().0.purged >= applied)
    });
}

/// Lets the power fail while a new replica creates its directory, joins, and installs a snapshot.
pub(super) fn power_failures_while_joining(cluster: &mut Cluster) {
    cluster.configure = |settings| settings.log_keep = 0;
    let (leader, _) = cluster.start();
    grow_state_and_purge(cluster, leader, 20);

    let newcomer = cluster.founders + 1;
    let join = |cluster: &mut Cluster| {
        // An installer may have created the directory without syncing it.
        fs::create_dir(cluster.data_dir(newcomer)).unwrap();
        cluster.start_replica(newcomer);
        cluster.add_replica(newcomer);
        cluster.converge(WAIT_TIMEOUT);
    };
    cluster.check_power_failures(newcomer, join, keeps_promises);
}

/// Lets the power fail while a replica fills its journal, builds a snapshot, is elected, restarts and is removed.
pub(super) fn power_failures_while_serving(cluster: &mut Cluster) {
    cluster.configure = |settings| settings.log_keep = 0;
    let (leader, followers) = cluster.start();
    let host = followers[0];

    let serve = |cluster: &mut Cluster| {
        for bytes in [40_000, 40_000, 40_000, 100_000, 100] {
            cluster.commit(leader, padding(bytes));
        }
        build_snapshot(cluster, host);
        cluster.make_leader(host);
        cluster.commit(host, padding(0));
        cluster.kill(host);
        cluster.start_replica(host);
        cluster.converge(WAIT_TIMEOUT);
    };
    cluster.check_power_failures(host, serve, keeps_promises);

    // An empty replica that has forgotten its removal could create a second cluster.
    let identity = cluster.promises(host).unwrap().identity;
    cluster.kill(host);
    cluster.may_discard.insert(host);
    cluster.remove_replica(remuda_registry::ReplicaId(host));
    let start_empty = |cluster: &mut Cluster| {
        cluster.start_replica(host);
        cluster.run_for(ms(100));
        cluster.kill_now(host);
    };
    cluster.check_power_failures(host, start_empty, |Outcome { stored, is_final, .. }| {
        stored.as_ref().is_ok_and(|stored| stored.was_removed || (stored.identity == identity && !is_final))
    });
}

/// Lets the power fail during `remuda recover`, which must leave either the old replica or the complete new one.
pub(super) fn power_failures_while_recovering(cluster: &mut Cluster) {
    cluster.start();
    let lost = cluster.lose_all_replicas(Some(Loss::Everything));

    cluster.check_power_failures(
        lost.survivor,
        |cluster| drop(cluster.recover(lost.survivor)),
        |Outcome { stored, is_final, .. }| {
            stored.as_ref().is_ok_and(|stored| is_new_cluster(stored) || (stored.keeps(&lost.promises) && !is_final))
        },
    );
    cluster.check_successor(lost.survivor, &lost);
}

/// Lets the power fail during a restore, which must never leave an incomplete replica that starts.
pub(super) fn power_failures_while_restoring(cluster: &mut Cluster) {
    let (leader, _) = cluster.start();
    let backup = cluster.call(leader, |replica| async move {
        let mut backup = Vec::new();
        archive::write(&replica.node.take_snapshot().await.unwrap(), &mut backup).unwrap();
        backup
    });
    let lost = cluster.lose_all_replicas(None).without_last_writes();

    let host = cluster.founders + 1;
    let replica = cluster.first_replica(host);
    let restoring = async move { restore(&replica, Archive::open(backup.as_slice()).unwrap()).await };
    cluster.check_power_failures(
        host,
        |cluster| drop(cluster.run_command(host, restoring).unwrap()),
        |Outcome { stored, is_final, .. }| match stored {
            Ok(stored) => is_new_cluster(stored) || (stored.identity.replica == 0 && !is_final),
            Err(error) => error.contains("restore of this replica was interrupted") && !is_final,
        },
    );
    cluster.check_successor(host, &lost);
}

/// Returns `true` if `stored` is the complete first replica of a new cluster, whose revisions start far ahead.
fn is_new_cluster(stored: &StoredReplica) -> bool {
    stored.last_index > 1_000_000 && stored.vote.is_some() && !stored.cluster.is_empty()
}

#[derive(Debug, Clone, Copy)]
enum Damage {
    Deleted,
    Truncated,
    Overwritten,
}

impl Damage {
    fn apply(self, path: &Path) {
        let file = fs::File::options().write(true).open(path).unwrap();
        match self {
            Damage::Deleted => fs::remove_file(path),
            Damage::Truncated => file.set_len(file_length(path) / 2),
            Damage::Overwritten => file.write_all_at(b"damage", file_length(path).min(2_000) / 3),
        }
        .unwrap();
    }
}

/// Damages each kind of file of a killed replica. It must start with all its entries or not at all, and `recover` must
/// find them all or say that it could not.
pub(super) fn damage_to_each_file(cluster: &mut Cluster) {
    cluster.configure = |settings| settings.log_keep = 0;
    cluster.start();
    for host in cluster.serving() {
        // A restart moves the log's entries into a table file.
        cluster.kill(host);
        cluster.start_replica(host);
        cluster.converge(WAIT_TIMEOUT);
    }
    let (leader, _) = cluster.roles();
    grow_state_and_purge(cluster, leader, 20);
    let lost = cluster.lose_all_replicas(None);
    let original = cluster.data_dir(lost.survivor);
    let copy = cluster.scratch_dir(lost.survivor, "damaged");

    for (kind, damage) in FILE_KINDS
        .iter()
        .flat_map(|kind| [Damage::Deleted, Damage::Truncated, Damage::Overwritten].map(|damage| (*kind, damage)))
    {
        let files = cluster.files(lost.survivor, kind);
        assert!(!files.is_empty(), "the replica has no file of the kind {kind:?}");
        let make_damaged_copy = || {
            let _ = fs::remove_dir_all(&copy);
            copy_directory(&original, &copy);
            files.iter().for_each(|path| damage.apply(&copy.join(path.strip_prefix(&original).unwrap())));
        };

        make_damaged_copy();
        let stored = StoredReplica::open(&copy).ok();
        assert!(stored.as_ref().is_none_or(|stored| stored.keeps(&lost.promises)), "{kind:?} {damage:?}: {stored:?}");

        make_damaged_copy();
        let replica = FirstReplica { data_dir: copy.clone(), ..cluster.first_replica(lost.survivor) };
        let found = cluster.run_command(lost.survivor, async move { Survivor::inspect(&replica).await });
        tracing::info!(?kind, ?damage, starts = stored.is_some(), ?found, "DAMAGE");

        // The snapshot backs up the state, and RocksDB and the journal both have the latest entries, unless the replica
        // was killed before it had passed them to RocksDB.
        let may_lose_entries = kind == ("log", "journal");
        let is_acceptable = match &found {
            Ok((summary, _)) if summary.index >= lost.promises.acknowledged => true,
            Ok((_, damage)) => may_lose_entries && damage.is_some(),
            // This kind includes a file of every database.
            Err(_) => kind == ("", "CURRENT"),
        };
        assert!(is_acceptable, "{kind:?} {damage:?}: `recover` finds {found:?} after {:?}", lost.promises);
    }

    cluster.recover(lost.survivor);
    cluster.check_successor(lost.survivor, &lost);
}

/// Checks that a running replica stops if it loses any file that it needs to start again.
pub(super) fn loss_of_each_file(cluster: &mut Cluster) {
    cluster.configure = |settings| settings.log_keep = 0;
    let (leader, followers) = cluster.start();
    let host = followers[0];
    cluster.commit(leader, registration("some", 2, 1)).result.unwrap();
    build_snapshot(cluster, host);
    cluster.may_stop.insert(host);

    let kinds = [("log", "seal"), ("log", "journal"), ("", "store"), ("state/CURRENT", ""), ("log/rows", "MANIFEST-")];
    for (number, kind) in kinds.into_iter().chain([STATE_TABLE, ("log", "journal")]).enumerate() {
        let required = cluster.inspect(host, |node| node.required_files());
        let path = cluster.files(host, kind).pop().unwrap();
        let hidden = cluster.scratch_dir(host, "hidden");
        fs::rename(&path, &hidden).unwrap();
        // Replacing an open file is as bad as deleting it.
        if number > kinds.len() {
            fs::copy(&hidden, &path).unwrap();
        }
        cluster.inspect(host, |node| node.check_files(&required));
        fs::rename(&hidden, &path).unwrap();

        cluster.run_until(&format!("the loss of {kind:?} is noticed"), ms(500), |cluster| {
            cluster.errors.contains_key(&host)
        });
        cluster.start_replica(host);
        cluster.converge(WAIT_TIMEOUT);
    }
}
