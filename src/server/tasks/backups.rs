//! Scheduled backups. Each replica writes its own backups to a directory, even while there is no leader.
//!
//! ```text
//!   replica-CLUSTER-REVISION-HOST-PORT.partial ──synced, renamed──> replica-CLUSTER-REVISION-HOST-PORT.tar
//! ```
//!
//! Backups are ranked by their content rather than by when they were written. The file name contains the last revision,
//! and the modification time is that of the last state change. A partitioned replica has nothing new to write, so its
//! files never look newer than those of the other replicas. The archive format is in `raft/state/archive.rs`.
//!
//! A replica also writes a backup soon after an account has been removed or an invite used, because an earlier one
//! would give that access back. Its name ends in `.access.tar`, and it replaces only the previous one of that kind.
//!
//! # Invariants
//! * A file that ends in `.tar` is complete.
//! * A replica deletes only files that it wrote for its own cluster. Another cluster may share the directory and have a
//!   replica with the same address.

mod mount;

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use remuda_daemon::{files, hidden};
use remuda_registry::State;
use rustix::fs::{Access, access};
use tokio_util::sync::CancellationToken;

use crate::config::ServerConfig;
use crate::raft::Node;
use crate::raft::state::SnapshotDir;
use crate::raft::state::archive::{self, Archive};
use crate::raft::state::manifest::CHUNK_BYTES;
use crate::util::incremental_sync::IncrementalSyncFile;
use crate::util::ticks;

/// The delay before retrying a failed backup, for example after a missing mount.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long to wait for the latest committed entries before a backup. There may be no leader, so the backup then
/// proceeds with the local state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay between attempts to catch up with the leader.
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The interval at which a replica checks for revoked access, and for backups that must give way on its data disk.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many times as long as a backup for revoked access has taken the next one waits. This bounds their share of the
/// disk's time while hosts keep joining.
const ACCESS_PAUSE_FACTOR: u32 = 20;
/// The free space that the backups in the data directory must leave, as a multiple of the disk reserve.
const HEADROOM_FACTOR: u64 = 2;

/// The file name prefix of all scheduled backups.
const FILE_NAME_PREFIX: &str = "replica-";
/// The file name suffix of a complete backup.
const FINISHED_SUFFIX: &str = ".tar";
/// The file name suffix of a complete backup that was written because access had been revoked.
const ACCESS_SUFFIX: &str = ".access.tar";
/// The file name suffix of a backup that is still being written.
const PARTIAL_SUFFIX: &str = ".partial";
/// The number of characters of the cluster id that appear in file names.
const CLUSTER_ID_CHARS: usize = 8;
/// The length of a timestamp such as `2026-12-21T043000Z`. Earlier releases name backups `replica-HOST-PORT-TIME.tar`.
const TIMESTAMP_CHARS: usize = 18;

/// The scheduled backups of one replica.
pub struct Backups {
    node: Node,
    directory: BackupDirectory,
    every: Duration,
    standing: Mutex<Standing>,
    /// Held while a backup is written or deleted.
    writing: tokio::sync::Mutex<()>,
}

/// The status of a replica's scheduled backups.
#[derive(Debug, Clone)]
pub(crate) struct Standing {
    /// True if at least one backup exists.
    pub exists: bool,
    /// The error of the last backup attempt, or empty if it succeeded.
    pub problem: String,
    /// True if the backup directory was last seen on another file system than the replica's data.
    pub is_on_another_disk: bool,
    /// The age of the newest backup at the instant `at`, or zero if there was none. It is tracked this way because the
    /// wall clock can jump.
    age: Duration,
    at: Instant,
}

impl Standing {
    /// Returns the status of a replica that has no backup yet.
    fn none() -> Self {
        Self {
            exists: false,
            problem: String::new(),
            is_on_another_disk: false,
            age: Duration::ZERO,
            at: Instant::now(),
        }
    }

    /// Returns the time since the newest backup was last up to date, or since startup if there is no backup.
    pub(crate) fn age(&self) -> Duration {
        self.age.saturating_add(self.at.elapsed())
    }

    /// Returns the time at which the newest backup was last up to date, or `None` if there is no backup.
    pub(crate) fn newest(&self) -> Option<SystemTime> {
        SystemTime::now().checked_sub(self.age()).filter(|_| self.exists)
    }
}

impl Backups {
    /// Creates the backup task from the settings.
    pub(crate) fn new(node: &Node, settings: &ServerConfig) -> Arc<Self> {
        let directory = BackupDirectory {
            path: settings.backup_dir(),
            is_default: settings.backup.dir.is_none(),
            writer: settings.peer_endpoint().replace(':', "-"),
            keep: settings.backup.keep,
            reserve: settings.storage.disk_reserve_bytes,
            data_dir: settings.data_dir.clone(),
        };
        Arc::new(Self {
            node: node.clone(),
            directory,
            every: Duration::from_secs(settings.backup.every_minutes * 60),
            standing: Mutex::new(Standing::none()),
            writing: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the interval between backups.
    pub(crate) fn every(&self) -> Duration {
        self.every
    }

    /// Returns the current backup status.
    pub(crate) fn standing(&self) -> Standing {
        self.standing.lock().clone()
    }

    /// Writes backups on schedule until the replica closes.
    pub(crate) async fn run(self: Arc<Self>, closing: CancellationToken) {
        tokio::select! {
            () = self.write_on_schedule() => {}
            () = self.write_after_revocations() => {}
            () = self.give_way_to_data() => {}
            () = closing.cancelled() => {}
        }
    }

    async fn write_on_schedule(&self) {
        // If this fails, the first backup is due immediately and will report the error.
        if let Ok(Some(newest)) = self.newest(FINISHED_SUFFIX).await {
            self.record_success(newest.age(), Instant::now());
        }

        loop {
            tokio::time::sleep(time_until_next_backup(&self.standing(), self.every)).await;
            let begun = Instant::now();
            let complete = self.catch_up_with_leader(CATCH_UP_TIMEOUT).await;
            match self.write(complete).await {
                Ok(written) => {
                    if let Some(path) = written {
                        tracing::info!(path = %path.display(), complete, "wrote a backup");
                    }
                    if complete {
                        self.record_success(Duration::ZERO, begun);
                        continue;
                    }
                    tracing::warn!("cannot reach a leader: the newest backup may be missing recent changes");
                    self.catch_up_with_leader(self.every).await;
                }
                Err(error) => {
                    self.record_failure(&error);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn write_after_revocations(&self) {
        let mut covered = 0;
        let mut ticks = ticks::aligned_interval(POLL_INTERVAL);
        loop {
            ticks.tick().await;
            let revoked = self.node.read(State::last_revocation).map_or(0, |revision| revision.0);
            if revoked <= covered {
                continue;
            }

            let begun = Instant::now();
            match self.write_unless_covered(revoked).await {
                Ok(revision) => {
                    covered = revision;
                    tokio::time::sleep(begun.elapsed() * ACCESS_PAUSE_FACTOR).await;
                }
                Err(error) => {
                    self.record_failure(&error);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Writes a backup unless one includes the revision `revoked`. Returns the revision of the newest backup.
    async fn write_unless_covered(&self, revoked: u64) -> io::Result<u64> {
        let _writing = self.writing.lock().await;
        let mut newest = self.newest(FINISHED_SUFFIX).await?.max(self.newest(ACCESS_SUFFIX).await?);
        if newest.as_ref().is_none_or(|newest| newest.revision < revoked) {
            let path = self.write_now(ACCESS_SUFFIX).await?;
            tracing::info!(path = %path.display(), "wrote a backup, because access was revoked");
            self.standing.lock().problem.clear();
            newest = self.newest(ACCESS_SUFFIX).await?;
        }
        Ok(newest.map_or(0, |newest| newest.revision))
    }

    /// Deletes old backups from the data directory whenever its disk runs short of space.
    async fn give_way_to_data(&self) {
        if !self.directory.is_default {
            return std::future::pending().await;
        }

        let mut ticks = ticks::aligned_interval(POLL_INTERVAL);
        loop {
            ticks.tick().await;
            let _writing = self.writing.lock().await;
            let cluster = self.node.cluster_id();
            // The next backup reports any problem with the directory.
            let _ = self.in_directory(move |directory| directory.make_room(&cluster, 0)).await;
        }
    }

    /// Runs `work` on a thread that may block on the backup directory.
    async fn in_directory<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BackupDirectory) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let directory = self.directory.clone();
        tokio::task::spawn_blocking(move || work(&directory)).await.map_err(io::Error::other)?
    }

    /// Waits until this replica has applied everything that was committed before the call. Returns `false` on timeout.
    async fn catch_up_with_leader(&self, timeout: Duration) -> bool {
        let caught_up = async {
            while self.node.prepare_backup(Instant::now() + CATCH_UP_TIMEOUT).await.is_err() {
                tokio::time::sleep(CATCH_UP_RETRY_DELAY).await;
            }
        };
        tokio::time::timeout(timeout, caught_up).await.is_ok()
    }

    fn record_success(&self, age: Duration, at: Instant) {
        let mut standing = self.standing.lock();
        *standing = Standing { exists: true, problem: String::new(), age, at, ..*standing };
    }

    fn record_failure(&self, error: &io::Error) {
        let error = hidden::explain(&self.directory.path, error);
        tracing::warn!(%error, "cannot write the scheduled backup");
        self.standing.lock().problem = error.to_string();
    }

    /// Returns this replica's newest backup whose name ends in `suffix`.
    async fn newest(&self, suffix: &'static str) -> io::Result<Option<BackupFile>> {
        let cluster = self.node.cluster_id();
        let found = self.in_directory(move |directory| {
            if directory.is_default {
                files::make_private_folder(&directory.path)?;
            }
            // This records the mount at startup, although the next backup may not be due for a long time.
            let is_on_another_disk = mount::check_still_mounted(&directory.path, &directory.data_dir)?;
            Ok((is_on_another_disk, directory.list_files(&cluster, suffix)?.pop()))
        });

        let (is_on_another_disk, newest) = found.await?;
        self.standing.lock().is_on_another_disk = is_on_another_disk;
        Ok(newest)
    }

    /// Writes a backup and returns its path, or `None` if the newest backup is already up to date.
    /// `is_caught_up` says whether this replica has all committed entries.
    async fn write(&self, is_caught_up: bool) -> io::Result<Option<PathBuf>> {
        let _writing = self.writing.lock().await;
        let applied = self.node.applied().borrow().revision.0;
        if let Some(newest) = self.newest(FINISHED_SUFFIX).await? {
            let is_current = tokio::task::spawn_blocking(move || newest.is_current(applied, is_caught_up));
            if is_current.await.map_err(io::Error::other)?? {
                return Ok(None);
            }
        }
        self.write_now(FINISHED_SUFFIX).await.map(Some)
    }

    /// Writes a backup of this replica's current state, with a name that ends in `suffix`.
    async fn write_now(&self, suffix: &'static str) -> io::Result<PathBuf> {
        if self.node.disk_is_low() {
            return Err(io::Error::other("this replica has too little free disk space"));
        }
        let changed = UNIX_EPOCH + Duration::from_millis(self.node.read(|state| state.group().wall_ms));
        let snapshot = self.node.take_snapshot().await?;
        self.in_directory(move |directory| directory.write_as(suffix, &snapshot, changed)).await
    }
}

/// Returns the time until the next backup. The interval is shortened by a random amount so that replicas that started
/// together drift apart.
fn time_until_next_backup(standing: &Standing, every: Duration) -> Duration {
    let every = every.mul_f64(rand::random_range(0.9..1.0));
    if standing.exists { every.saturating_sub(standing.age()) } else { Duration::ZERO }
}

/// The directory that holds the backups. One that the operator has chosen may be a mount point, so it is never created:
/// without the mount, backups would fill another disk.
#[derive(Debug, Clone)]
struct BackupDirectory {
    path: PathBuf,
    /// Whether this is the replica's own directory in `data_dir`, whose backups give way to the data.
    is_default: bool,
    /// This replica's address as it appears in file names. The replica id is not used, because it changes after a disk
    /// loss and the older files would then never be deleted.
    writer: String,
    keep: usize,
    /// The number of bytes that must remain free, since the directory may be on the replica's data disk.
    reserve: u64,
    /// The replica's data directory. A file in it records the backup directory's mount point, so that a missing mount
    /// can be detected.
    data_dir: PathBuf,
}

/// A backup file that this replica wrote. Files are ordered by revision.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BackupFile {
    revision: u64,
    path: PathBuf,
}

impl BackupFile {
    /// Returns `true` if this backup is intact and includes the revision `applied`.
    ///
    /// Fails if it is ahead of a replica that `is_caught_up`. It would displace new backups, and a restore would prefer
    /// it to them.
    fn is_current(&self, applied: u64, is_caught_up: bool) -> io::Result<bool> {
        if is_caught_up && self.revision > applied {
            return Err(io::Error::other(format!(
                "{} has writes that the cluster has lost: move it to another directory",
                self.path.display()
            )));
        }

        let verify = || Archive::open(io::BufReader::new(File::open(&self.path)?))?.unpack(None);
        Ok(self.revision >= applied && verify().is_ok())
    }

    fn age(&self) -> Duration {
        let changed = fs::metadata(&self.path).and_then(|file| file.modified()).ok();
        changed.and_then(|at| at.elapsed().ok()).unwrap_or_default()
    }
}

impl BackupDirectory {
    /// Lists the backup files that this replica wrote for `cluster` and whose names end in `suffix`, oldest first.
    fn list_files(&self, cluster: &str, suffix: &str) -> io::Result<Vec<BackupFile>> {
        access(&self.path, Access::WRITE_OK | Access::EXEC_OK)?;
        let mut found = Vec::new();
        for item in fs::read_dir(&self.path)? {
            let (item, name) = item.map(|item| (item.path(), item.file_name()))?;
            let revision = name.to_str().and_then(|name| {
                let name = name.strip_prefix(FILE_NAME_PREFIX)?.strip_suffix(suffix)?;
                self.revision_from_name(cluster, name).or_else(|| self.revision_from_manifest(cluster, name, &item))
            });
            found.extend(revision.map(|revision| BackupFile { revision, path: item }));
        }
        found.sort();
        Ok(found)
    }

    fn revision_from_name(&self, cluster: &str, name: &str) -> Option<u64> {
        let name = name.strip_prefix(short_cluster_id(cluster))?.strip_prefix('-')?;
        name.strip_suffix(&self.writer)?.strip_suffix('-')?.parse().ok()
    }

    /// Reads the revision from the manifest of a backup that an earlier release wrote, whose file name lacks the
    /// cluster id. Returns `None` unless the file is such a backup of `cluster` from this replica.
    fn revision_from_manifest(&self, cluster: &str, name: &str, path: &Path) -> Option<u64> {
        let time = name.strip_prefix(&self.writer)?.strip_prefix('-')?;
        let archive = File::open(path).ok().filter(|_| time.len() == TIMESTAMP_CHARS).map(Archive::open)?.ok()?;
        (archive.manifest().cluster == cluster).then_some(archive.manifest().revision)
    }

    /// Writes `snapshot` to a backup file whose name ends in `suffix`, and returns its path. Then deletes the oldest
    /// backups of that kind. `changed` is the time of the snapshot's last state change, and becomes the file's
    /// modification time.
    fn write_as(&self, suffix: &str, snapshot: &SnapshotDir, changed: SystemTime) -> io::Result<PathBuf> {
        let cluster = &snapshot.manifest().cluster;
        let revision = snapshot.manifest().revision;
        // Remove partial files left by a crash.
        self.list_files(cluster, PARTIAL_SUFFIX)?.iter().try_for_each(|left| fs::remove_file(&left.path))?;
        mount::check_still_mounted(&self.path, &self.data_dir)?;
        self.make_room(cluster, snapshot.manifest().files.iter().map(|file| file.length).sum())?;
        if self.check_free_space(snapshot).is_err() {
            // The operator may have lowered `backup.keep` to make room.
            self.delete_oldest(cluster, FINISHED_SUFFIX)?;
            self.check_free_space(snapshot)?;
        }

        let name = format!("{FILE_NAME_PREFIX}{}-{revision:012}-{}", short_cluster_id(cluster), self.writer);
        let path = self.path.join(format!("{name}{suffix}"));
        let partial = self.path.join(format!("{name}{PARTIAL_SUFFIX}"));
        if let Err(error) = write_synced(snapshot, &partial) {
            // The partial file may have filled the disk. If removing it fails, the next attempt tries again.
            let _ = fs::remove_file(&partial);
            return Err(error);
        }
        // Some file systems do not support setting times.
        let _ = File::open(&partial).and_then(|file| file.set_modified(changed));
        fs::rename(&partial, &path)?;
        File::open(&self.path)?.sync_all()?;
        self.delete_oldest(cluster, suffix)?;
        Ok(path)
    }

    /// Deletes the oldest backups whose names end in `suffix`. Of the scheduled ones `self.keep` remain, and of the
    /// others one.
    fn delete_oldest(&self, cluster: &str, suffix: &str) -> io::Result<()> {
        let all = self.list_files(cluster, suffix)?;
        let too_many = all.len().saturating_sub(if suffix == FINISHED_SUFFIX { self.keep } else { 1 });
        all.iter().take(too_many).try_for_each(|old| fs::remove_file(&old.path))
    }

    /// Deletes the oldest scheduled backups from the default directory until `bytes` can be written without coming
    /// near the disk reserve. The newest one always remains.
    fn make_room(&self, cluster: &str, bytes: u64) -> io::Result<()> {
        let needed = self.reserve.saturating_mul(HEADROOM_FACTOR).saturating_add(bytes);
        let is_short = || rustix::fs::statvfs(&self.path).map(|it| it.f_bavail.saturating_mul(it.f_frsize) < needed);
        if !self.is_default || !is_short()? {
            return Ok(());
        }

        let mut old = self.list_files(cluster, FINISHED_SUFFIX)?;
        old.pop();
        for backup in old {
            tracing::warn!(path = %backup.path.display(), "deleting a backup, because disk space is short");
            fs::remove_file(&backup.path)?;
            if !is_short()? {
                break;
            }
        }
        Ok(())
    }

    /// Fails if writing the snapshot would leave less free space than this directory's `reserve`.
    fn check_free_space(&self, snapshot: &SnapshotDir) -> io::Result<()> {
        let bytes: u64 = snapshot.manifest().files.iter().map(|file| file.length).sum();
        let stats = rustix::fs::statvfs(&self.path)?;
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        if free >= self.reserve.saturating_add(bytes) {
            return Ok(());
        }
        let text = format!("the backup needs {bytes} bytes plus storage.disk_reserve_bytes, but only {free} are free");
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }
}

/// Returns the prefix of a cluster id that is used in file names.
fn short_cluster_id(cluster: &str) -> &str {
    cluster.get(..CLUSTER_ID_CHARS).unwrap_or(cluster)
}

fn write_synced(snapshot: &SnapshotDir, path: &Path) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let mut output = BufWriter::with_capacity(CHUNK_BYTES, IncrementalSyncFile::new(file, snapshot.path())?);
    archive::write(snapshot, &mut output)?;
    output.into_inner()?.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::simulation::power::{Loss, Volume};
    use crate::raft::state::manifest::Manifest;
    use crate::raft::state::record::AppliedRecord;

    const CLUSTER: &str = "a70a0d61-bd0a-43c3-b746-f825b8ae7af3";

    /// Returns a backup directory for the replica at `r:1`.
    fn directory(path: &Path) -> BackupDirectory {
        BackupDirectory {
            path: path.to_owned(),
            is_default: false,
            writer: "r-1".into(),
            keep: 2,
            reserve: 0,
            data_dir: path.to_owned(),
        }
    }

    impl BackupDirectory {
        fn write(&self, snapshot: &SnapshotDir, changed: SystemTime) -> io::Result<PathBuf> {
            self.write_as(FINISHED_SUFFIX, snapshot, changed)
        }
    }

    /// Creates a snapshot of `cluster` at `revision`.
    fn snapshot(path: &Path, cluster: &str, revision: u64) -> SnapshotDir {
        let manifest = Manifest::describe(path, cluster.into(), revision, 1).unwrap();
        SnapshotDir::new(path.to_owned(), manifest, AppliedRecord::default().meta(), false)
    }

    fn names(directory: &Path) -> Vec<String> {
        let names = fs::read_dir(directory).unwrap().map(|item| item.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<_> = names.collect();
        names.sort();
        names
    }

    #[test]
    fn only_an_intact_backup_of_the_clusters_history_is_current() {
        let [state, backups] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(state.path().join("CURRENT"), "rows").unwrap();
        let path = directory(backups.path()).write(&snapshot(state.path(), CLUSTER, 7), UNIX_EPOCH).unwrap();
        let backup = BackupFile { revision: 7, path };

        assert!(backup.is_current(7, true).unwrap() && !backup.is_current(8, true).unwrap());
        assert!(backup.is_current(6, false).unwrap() && backup.is_current(6, true).is_err());
        fs::write(&backup.path, "").unwrap();
        assert!(!backup.is_current(7, true).unwrap());
    }

    #[test]
    fn power_failure_before_any_sync_leaves_a_complete_backup() {
        let [state, backups] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let directory = BackupDirectory { keep: 1, ..directory(backups.path()) };
        fs::write(state.path().join("CURRENT"), "rows").unwrap();
        directory.write(&snapshot(state.path(), CLUSTER, 7), UNIX_EPOCH).unwrap();

        let losses = [Loss::Everything, Loss::Writes];
        let volume = Volume::new(backups.path());
        volume.record_images(&losses);
        directory.write(&snapshot(state.path(), CLUSTER, 8), UNIX_EPOCH).unwrap();
        let during = volume.take_images().into_iter().map(|image| (image, 7));

        for (image, revision) in during.chain(losses.map(|loss| (volume.image(loss), 8))) {
            let left = tempfile::tempdir().unwrap();
            image.write_to(left.path());
            let files = self::directory(left.path()).list_files(CLUSTER, FINISHED_SUFFIX).unwrap();
            assert!(files.iter().all(|file| file.is_current(0, false).unwrap()), "{}", image.describe());
            assert!(files.iter().any(|file| file.revision >= revision), "{}", image.describe());
        }
    }

    #[test]
    fn a_damaged_backup_does_not_displace_a_good_one() {
        let [state, backups] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let directory = BackupDirectory { keep: 1, ..directory(backups.path()) };
        fs::write(state.path().join("CURRENT"), "rows").unwrap();
        directory.write(&snapshot(state.path(), CLUSTER, 7), UNIX_EPOCH).unwrap();
        let before = names(backups.path());

        let later = snapshot(state.path(), CLUSTER, 8);
        fs::write(state.path().join("CURRENT"), "rowS").unwrap();
        directory.write(&later, UNIX_EPOCH).unwrap_err();
        assert_eq!(names(backups.path()), before);
    }

    #[test]
    fn retention_deletes_only_this_replicas_oldest_backups() {
        let state = tempfile::tempdir().unwrap();
        let target = tempfile::tempdir().unwrap();
        let directory = directory(target.path());
        assert_eq!(directory.list_files(CLUSTER, FINISHED_SUFFIX).unwrap(), []);

        let others = [
            "notes",
            // Files of another cluster's replica with the same address, and of another replica in this cluster.
            "replica-5c3a11f0-000000000003-r-1.partial",
            "replica-5c3a11f0-000000000002-r-1.tar",
            "replica-a70a0d61-000000000001-r-11.tar",
            // Backups from earlier releases identify their cluster in the manifest, which these empty files lack.
            "replica-r-1-2026-12-21T000000Z.partial",
            "replica-r-1-2026-12-21T000000Z.tar",
        ];
        for name in others.into_iter().chain(["replica-a70a0d61-000000000006-r-1.partial"]) {
            fs::write(target.path().join(name), "").unwrap();
        }

        let changed = UNIX_EPOCH + Duration::from_secs(86_400);
        for revision in [7, 900, 80] {
            directory.write(&snapshot(state.path(), CLUSTER, revision), changed).unwrap();
        }
        let own = ["replica-a70a0d61-000000000080-r-1.tar", "replica-a70a0d61-000000000900-r-1.tar"];
        let mut expected = [&others[..], &own[..]].concat();
        expected.sort_unstable();
        assert_eq!(names(target.path()), expected);

        let full = BackupDirectory { reserve: u64::MAX, ..directory.clone() };
        assert!(full.write(&snapshot(state.path(), CLUSTER, 901), changed).is_err(), "the disk reserve must stay free");
        assert_eq!(names(target.path()), expected);

        BackupDirectory { keep: 1, ..full }.write(&snapshot(state.path(), CLUSTER, 901), changed).unwrap_err();
        expected.retain(|name| *name != own[0]);
        assert_eq!(names(target.path()), expected, "a lower limit must take effect on a full disk");

        let newest = directory.list_files(CLUSTER, FINISHED_SUFFIX).unwrap().pop().unwrap();
        assert_eq!(newest.revision, 900);
        assert_eq!(fs::metadata(&newest.path).unwrap().modified().unwrap(), changed);
        archive::Archive::open(File::open(newest.path).unwrap()).unwrap().unpack(None).unwrap();
    }

    #[test]
    fn backups_for_revoked_access_replace_only_each_other() {
        let [state, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let directory = directory(target.path());
        for revision in 1..=7 {
            let suffix = if [1, 2, 7].contains(&revision) { FINISHED_SUFFIX } else { ACCESS_SUFFIX };
            directory.write_as(suffix, &snapshot(state.path(), CLUSTER, revision), UNIX_EPOCH).unwrap();
        }
        let kept =
            ["2-r-1.tar", "6-r-1.access.tar", "7-r-1.tar"].map(|end| format!("replica-a70a0d61-00000000000{end}"));
        assert_eq!(names(target.path()), kept);
    }

    #[test]
    fn only_the_default_directory_gives_way_and_it_keeps_the_newest_backup() {
        let [state, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let roomy = BackupDirectory { keep: 9, is_default: true, ..directory(target.path()) };
        for revision in 1..=3 {
            roomy.write(&snapshot(state.path(), CLUSTER, revision), UNIX_EPOCH).unwrap();
        }

        let short = BackupDirectory { reserve: u64::MAX, ..roomy };
        BackupDirectory { is_default: false, ..short.clone() }.make_room(CLUSTER, 0).unwrap();
        assert_eq!(names(target.path()).len(), 3);
        short.make_room(CLUSTER, 0).unwrap();
        assert_eq!(names(target.path()), ["replica-a70a0d61-000000000003-r-1.tar"]);
    }

    #[test]
    fn legacy_backups_are_identified_by_their_manifest() {
        let state = tempfile::tempdir().unwrap();
        let target = tempfile::tempdir().unwrap();
        let directory = directory(target.path());
        let old = |cluster, revision, name: &str| {
            let path = target.path().join(name);
            write_synced(&snapshot(state.path(), cluster, revision), &path).unwrap();
        };

        // This file was written while the clock was ahead.
        old(CLUSTER, 7, "replica-r-1-2030-12-21T000000Z.tar");
        old(CLUSTER, 9, "replica-r-1-2026-12-21T010000Z.tar");
        old(CLUSTER, 8, "replica-r-1-2026-12-21T030000Z.partial");
        let others = [
            ("other", "replica-r-1-2026-12-20T000000Z.tar"),
            ("other", "replica-r-1-2026-12-20T010000Z.partial"),
            // Written by the replica at `r-1:2`.
            (CLUSTER, "replica-r-1-2-2026-12-20T000000Z.tar"),
        ];
        others.iter().for_each(|(cluster, name)| old(cluster, 1, name));

        directory.write(&snapshot(state.path(), CLUSTER, 10), UNIX_EPOCH).unwrap();
        let kept = ["replica-a70a0d61-000000000010-r-1.tar", "replica-r-1-2026-12-21T010000Z.tar"];
        let mut expected: Vec<_> = others.iter().map(|(_, name)| *name).chain(kept).collect();
        expected.sort_unstable();
        assert_eq!(names(target.path()), expected);
    }

    #[test]
    fn missing_directory_is_not_created() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = directory(&temporary.path().join("mount"));
        assert!(directory.list_files(CLUSTER, FINISHED_SUFFIX).is_err());
        assert!(!directory.path.exists());
    }

    #[test]
    fn missing_mount_is_detected_after_a_restart() {
        let state = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir_in("/dev/shm").unwrap();
        let mount = state.path().join("mount");
        let left = state.path().join("left");
        fs::create_dir(&left).unwrap();
        std::os::unix::fs::symlink(elsewhere.path(), &mount).unwrap();
        let data = tempfile::tempdir().unwrap();
        // Each call simulates a new process.
        let started = || BackupDirectory { data_dir: data.path().to_owned(), ..directory(&mount) };
        started().write(&snapshot(state.path(), CLUSTER, 1), UNIX_EPOCH).unwrap();
        fs::remove_file(&mount).unwrap();
        std::os::unix::fs::symlink(&left, &mount).unwrap();
        let error = started().write(&snapshot(state.path(), CLUSTER, 2), UNIX_EPOCH).unwrap_err();
        assert!(error.to_string().contains("mounted") && names(&left).is_empty(), "{error}");

        // The error tells an operator who has removed the mount on purpose which file to delete.
        let record = data.path().join("backup-mount");
        assert!(error.to_string().contains(record.to_str().unwrap()), "{error}");
        fs::remove_file(record).unwrap();
        started().write(&snapshot(state.path(), CLUSTER, 2), UNIX_EPOCH).unwrap();
    }

    #[test]
    fn backup_interval_is_jittered() {
        let hour = Duration::from_secs(3_600);
        let none = Standing::none();
        assert_eq!(time_until_next_backup(&none, hour), Duration::ZERO);
        let some = Standing { exists: true, ..none };
        let found: std::collections::BTreeSet<_> = (0..3).map(|_| time_until_next_backup(&some, hour)).collect();
        assert!(
            found.len() == 3
                && found.iter().all(|time_until_next_backup| *time_until_next_backup > hour.mul_f64(0.89)
                    && *time_until_next_backup <= hour),
            "{found:?}"
        );
    }

    #[test]
    fn backup_age_keeps_increasing() {
        let hour = Duration::from_secs(3_600);
        let standing = Standing { exists: true, age: hour, ..Standing::none() };
        assert!(standing.age() >= hour && standing.newest().unwrap() <= SystemTime::now() - hour);
        assert_eq!(Standing { exists: false, ..standing }.newest(), None);
    }
}
