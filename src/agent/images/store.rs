//! Stores the unpacked layers of container images, which all images, pools and jobs on the host share.
//!
//! ```text
//!   images/<id>/files/          the layer, in the format of an overlay's lower directory
//!               layer.json      its size, and the boot in which it was unpacked
//!               used            hard-linked by each lease, template and child layer that needs it
//!               parent          a hard link to the `used` file of the layer beneath it
//!               synced          exists once the layer is known to be on disk
//!               from-<hash>     one for each repository that is known to contain the layer's blob
//!   images/<id>.lock            held while the layer is being pulled
//!   images/ids                  the first ID of the range that owns all files
//! ```
//!
//! # Invariants
//!
//! * A layer gets its name only after its blob's digest has been verified.
//! * A layer that is pinned by a hard link is never evicted.
//! * After a reboot, only layers that were synced are used. No job has to wait for that sync.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use remuda_daemon::io_errors::if_present;
use remuda_daemon::locked_file::LockedFile;
use serde::{Deserialize, Serialize};

use crate::directories::aside::set_aside_for_deletion;
use crate::host::{Host, WorkerPaths};
use crate::os::{process, record};

/// The subdirectory of the agent's state directory that holds the layers of container images. It is outside the
/// directory of root templates, because earlier releases delete unknown entries there.
const IMAGES_DIRECTORY: &str = "images";
const RECORD_FILE: &str = "layer.json";
const REFERENCE_COUNT_FILE: &str = "used";
const PARENT_LINK: &str = "parent";
const SYNCED_MARKER: &str = "synced";
const LOCK_EXTENSION: &str = "lock";
/// The default of the agent's `image_bytes` setting is the size of the disk divided by this.
const DEFAULT_DISK_SHARE_DIVISOR: u64 = 4;

#[derive(Serialize, Deserialize)]
struct LayerRecord {
    bytes: u64,
    boot_id: String,
}

/// The directory of a layer, which need not exist yet.
#[derive(Debug, Clone)]
pub(super) struct Layer(pub(super) PathBuf);

/// A file lock that lets only one job at a time pull an image layer.
pub(super) struct PullLock {
    path: PathBuf,
    _file: File,
}

impl Drop for PullLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the directory that stores image layers, creating it if needed. Only root may enter it, because layers
/// contain setuid programs and other teams' files.
pub(super) fn directory(host: &Host) -> io::Result<PathBuf> {
    let directory = host.state().join(IMAGES_DIRECTORY);
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    fs::canonicalize(directory)
}

/// Returns the maximum size of one image, which is also the size above which unused layers are evicted.
pub(super) fn capacity(host: &Host) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(host.state())?;
    let default = disk.f_blocks.saturating_mul(disk.f_frsize) / DEFAULT_DISK_SHARE_DIVISOR;
    Ok(host.job_defaults().images.max_bytes.unwrap_or(default))
}

fn short_hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..32].to_owned()
}

impl Layer {
    /// Computes the directory in `store` for the image layer that results from applying the blob `digest` on top of
    /// `parent`.
    ///
    /// The directory's name also depends on the registry. Otherwise, another registry could give a job a private
    /// image's layer just by listing its digest.
    pub(super) fn new(store: &Path, registry: &str, parent: Option<&Self>, digest: &str) -> Self {
        let parent = parent.and_then(|parent| parent.0.file_name()).unwrap_or_default().to_string_lossy();
        Self(store.join(short_hash(&format!("{registry} {parent} {digest}"))))
    }

    /// Returns the layer's size, or `None` if it is missing or may have been damaged by a power cut.
    pub(super) fn size(&self) -> Option<u64> {
        let record: LayerRecord = record::read(&self.0.join(RECORD_FILE)).ok()??;
        let is_intact = self.0.join(SYNCED_MARKER).exists() || process::boot_id().is_ok_and(|id| id == record.boot_id);
        is_intact.then_some(record.bytes)
    }

    /// Protects the layer from eviction for as long as the directory `holder` exists, and returns its size. Returns
    /// `None` if the store does not have it.
    pub(super) fn pin(&self, holder: &Path) -> io::Result<Option<u64>> {
        let Some(bytes) = self.size() else { return Ok(None) };
        Ok(if_present(pin_layer(&self.0, &holder.join(self.0.file_name().unwrap_or_default())))?.map(|()| bytes))
    }

    /// Takes the lock for pulling this layer. Returns `None` if someone else holds it.
    pub(super) fn try_lock(&self) -> io::Result<Option<PullLock>> {
        let path = self.0.with_extension(LOCK_EXTENSION);
        let file = File::options().append(true).create(true).open(&path)?;
        match file.try_lock() {
            // The previous holder removes the file, possibly after we have opened it.
            Ok(()) => Ok((file.metadata()?.nlink() > 0).then(|| PullLock { path, _file: file })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Moves the layer from the directory `unpacked` into the image store, and protects it from eviction for as long as
    /// the directory `holder` exists. The caller must hold the layer's [`PullLock`].
    pub(super) fn insert(
        &self,
        unpacked: &Path,
        bytes: u64,
        parent: Option<&Self>,
        (holder, worker): (&Path, &WorkerPaths),
    ) -> io::Result<()> {
        record::write_unsynced(&unpacked.join(RECORD_FILE), &LayerRecord { bytes, boot_id: process::boot_id()? })?;
        File::create(unpacked.join(REFERENCE_COUNT_FILE))?;
        parent.iter().try_for_each(|parent| pin_layer(&parent.0, &unpacked.join(PARENT_LINK)))?;
        pin_layer(unpacked, &holder.join(self.0.file_name().unwrap_or_default()))?;
        // A power cut may have left a damaged copy.
        set_aside_for_deletion(&self.0, worker)?;
        fs::rename(unpacked, &self.0)
    }

    /// Returns the marker file which shows that the registry has confirmed that this repository contains the layer.
    pub(super) fn repository_marker(&self, repository: &str) -> PathBuf {
        self.0.join(format!("from-{}", short_hash(repository)))
    }

    /// Evicts this image layer by moving it into `worker`'s directory to be deleted in the background, and returns
    /// `true`. Returns `false` if a lease, a root file system template or a child layer still uses it.
    fn evict(&self, worker: &WorkerPaths) -> io::Result<bool> {
        let Ok(used) = File::open(self.0.join(REFERENCE_COUNT_FILE)).map(LockedFile) else { return Ok(false) };
        if used.try_lock().is_err() || used.metadata()?.nlink() > 1 {
            return Ok(false);
        }
        // Without its record the layer counts as missing, so its parent can be released before it is deleted.
        fs::remove_file(self.0.join(RECORD_FILE))?;
        let _ = fs::remove_file(self.0.join(PARENT_LINK));
        set_aside_for_deletion(&self.0, worker).map(|()| true)
    }
}

/// Keeps a layer and all layers beneath it from being evicted for as long as the file `link` exists.
pub(crate) fn pin_layer(layer: &Path, link: &Path) -> io::Result<()> {
    let path = layer.join(REFERENCE_COUNT_FILE);
    let used = LockedFile(File::open(&path)?);
    // Eviction holds this lock from counting the links until the layer has been renamed.
    used.lock_shared()?;
    used.set_modified(SystemTime::now())?;
    if fs::metadata(link).is_ok_and(|link| used.metadata().is_ok_and(|used| used.ino() == link.ino())) {
        return Ok(());
    }
    let _ = fs::remove_file(link);
    fs::hard_link(&path, link)
}

/// Returns two lists: the image layers that are stored on this host, and the layers that have a lock file, whether or
/// not they are stored.
fn list_layers(host: &Host) -> (Vec<Layer>, Vec<Layer>) {
    let entries = fs::read_dir(host.state().join(IMAGES_DIRECTORY)).into_iter().flatten().flatten();
    let (layers, files): (Vec<_>, Vec<_>) = entries.map(|entry| entry.path()).partition(|path| path.is_dir());
    let locks = files.into_iter().filter(|path| path.extension().is_some_and(|it| it == LOCK_EXTENSION));
    (layers.into_iter().map(Layer).collect(), locks.map(|lock| Layer(lock.with_extension(""))).collect())
}

/// Writes new layers to disk, so that they can be used after a reboot.
pub(crate) fn sync_layers(host: &Host) -> io::Result<()> {
    let (mut layers, _) = list_layers(host);
    layers.retain(|layer| !layer.0.join(SYNCED_MARKER).exists() && layer.size().is_some());
    let Some(first) = layers.first() else { return Ok(()) };
    rustix::fs::syncfs(File::open(&first.0)?)?;
    // This fails for a layer that has just been evicted. Any other is synced again next time.
    layers.iter().for_each(|layer| drop(File::create(layer.0.join(SYNCED_MARKER))));
    Ok(())
}

/// Evicts the least recently used image layer that is not in use, by moving it into this worker's directory to be
/// deleted. Returns its size, or `None` if there is no such layer.
pub(crate) fn evict_oldest_layer(worker: &WorkerPaths) -> io::Result<Option<u64>> {
    let (mut layers, _) = list_layers(worker.host());
    layers.sort_by_cached_key(|layer| fs::metadata(layer.0.join(REFERENCE_COUNT_FILE)).ok()?.modified().ok());
    for layer in layers {
        if let Some(bytes) = layer.size()
            && layer.evict(worker)?
        {
            return Ok(Some(bytes));
        }
    }
    Ok(None)
}

/// Evicts unused image layers until the host's layers fit within their size limit, and removes what crashes and power
/// cuts have left. Layers are moved into `worker`'s directory to be deleted in the background. Returns `true` if any
/// were moved.
pub(crate) fn trim_store(worker: &WorkerPaths) -> io::Result<bool> {
    let (layers, locked) = list_layers(worker.host());
    // Releasing a lock removes its file.
    locked.iter().for_each(|layer| drop(layer.try_lock()));
    let mut total = 0_u64;
    let mut has_evicted = false;
    for layer in &layers {
        if let Some(bytes) = layer.size() {
            total = total.saturating_add(bytes);
        } else if let Some(_lock) = layer.try_lock()?
            && layer.size().is_none()
        {
            set_aside_for_deletion(&layer.0, worker)?;
            has_evicted = true;
        }
    }
    while total > capacity(worker.host())?
        && let Some(bytes) = evict_oldest_layer(worker)?
    {
        total = total.saturating_sub(bytes);
        has_evicted = true;
    }
    Ok(has_evicted)
}
