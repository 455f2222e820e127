//! Models what a power failure leaves of a directory tree.
//!
//! The files are real. Each sync records the content of its file, or the entries of its directory, and nothing else is
//! guaranteed to survive. In particular, syncing a file does not sync its name, and a rename is only durable once its
//! directory has been synced. An [`Image`] is one possible outcome of a power failure.
//!
//! Syncs are intercepted in `system`, so this also covers RocksDB, and works in tests that run no simulation.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::fd::RawFd;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The size up to which a sync copies its file. Larger files are only ever appended to, so their length is enough.
const MAX_COPIED_BYTES: u64 = 256 << 10;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

static VOLUMES: Mutex<BTreeMap<PathBuf, Arc<Mutex<SyncedState>>>> = Mutex::new(BTreeMap::new());

type Inode = u64;
type Listing = BTreeMap<OsString, Inode>;

/// The effect of a power failure on the changes that were not synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    /// All writes and all changes to directories are lost.
    Everything,
    /// All writes are lost, but files have been created, renamed and deleted.
    Writes,
    /// Only the files whose paths end like this reach the disk early, with their names and contents.
    EverythingExcept(&'static str),
    /// The seed decides whether the changes to directories survive, and which parts of each file's writes do.
    Random(u64),
}

impl Loss {
    pub(crate) fn random() -> Loss {
        [Loss::Everything, Loss::Writes].get(rand::random_range(0..4)).copied().unwrap_or(Loss::Random(rand::random()))
    }
}

/// A directory tree whose syncs are recorded.
pub(crate) struct Volume {
    root: PathBuf,
    state: Arc<Mutex<SyncedState>>,
}

#[derive(Default)]
struct SyncedState {
    /// Every file and directory that has been seen. Keeping them open preserves deleted files, and keeps the file
    /// system from reusing their numbers.
    handles: BTreeMap<Inode, File>,
    contents: BTreeMap<Inode, SyncedContent>,
    listings: BTreeMap<Inode, Listing>,
    /// The kinds of loss for which an image is taken before each sync.
    recorded_losses: Vec<Loss>,
    recorded: Vec<Image>,
    /// The number of syncs that complete before the power fails.
    planned_failure: Option<(u32, Loss)>,
    failure: Option<Image>,
}

enum SyncedContent {
    Bytes(Arc<[u8]>),
    Length(u64),
}

/// The files and directories that a power failure has left, by their relative paths.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Image(BTreeMap<PathBuf, ImageEntry>);

#[derive(Clone, PartialEq)]
enum ImageEntry {
    Directory,
    File(Inode, Arc<[u8]>),
}

impl Volume {
    /// Starts recording the syncs in `root`, which is created if necessary. What it already contains counts as synced.
    pub(crate) fn new(root: &Path) -> Volume {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();

        fs::create_dir_all(root).unwrap();
        let volume = Volume { root: root.canonicalize().unwrap(), state: Arc::default() };
        VOLUMES.lock().insert(volume.root.clone(), Arc::clone(&volume.state));
        volume.sync_everything();
        volume
    }

    /// Makes the current files durable, as after an operator has changed them.
    pub(crate) fn sync_everything(&self) {
        let mut state = self.state.lock();
        state.handles.clear();
        state.contents.clear();
        state.listings.clear();
        state.sync_tree(&self.root);
    }

    /// Returns what a power failure would leave now.
    pub(crate) fn image(&self, loss: Loss) -> Image {
        self.state.lock().image(&self.root, loss)
    }

    /// Replaces the files with `image`. None of them may be in use.
    pub(crate) fn restore(&self, image: &Image) {
        fs::remove_dir_all(&self.root).unwrap();
        image.write_to(&self.root);
        self.sync_everything();
    }

    /// Takes an image for each of `losses` just before every sync from now on, which is when the most is at stake.
    pub(crate) fn record_images(&self, losses: &[Loss]) {
        self.state.lock().recorded_losses = losses.to_vec();
    }

    /// Returns the images that were recorded since the last call.
    pub(crate) fn take_images(&self) -> Vec<Image> {
        std::mem::take(&mut self.state.lock().recorded)
    }

    /// Lets the power fail after the given number of further syncs, or cancels that.
    pub(super) fn plan_failure(&self, failure: Option<(u32, Loss)>) {
        self.state.lock().planned_failure = failure;
    }

    /// Returns the result of the planned failure, once it has happened.
    pub(super) fn take_failure(&self) -> Option<Image> {
        self.state.lock().failure.take()
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        VOLUMES.lock().remove(&self.root);
    }
}

/// Returns `true` if the power of the running host has failed. Its code runs until it next waits, but whatever it does
/// meanwhile must be ignored.
pub(super) fn has_failed() -> bool {
    VOLUMES.lock().values().any(|state| state.lock().failure.is_some())
}

/// Records a sync of `file`, and returns `true` if the file is on a [`Volume`]. The power can only fail at this sync if
/// `may_fail` is set.
pub(super) fn record_sync(file: RawFd, may_fail: bool) -> bool {
    let link = PathBuf::from(format!("/proc/self/fd/{file}"));
    let Ok(path) = fs::read_link(&link) else { return false };
    let volume = VOLUMES.lock().iter().find(|(root, _)| path.starts_with(root)).map(|(a, b)| (a.clone(), b.clone()));
    let Some((root, state)) = volume else { return false };

    let mut state = state.lock();
    if may_fail {
        state.prepare_for_sync(&root);
    }
    state.sync(&link);
    true
}

impl SyncedState {
    fn prepare_for_sync(&mut self, root: &Path) {
        for loss in self.recorded_losses.clone() {
            let image = self.image(root, loss);
            self.recorded.push(image);
        }

        match self.planned_failure.take() {
            Some((0, loss)) => self.failure = Some(self.image(root, loss)),
            planned => self.planned_failure = planned.map(|(syncs, loss)| (syncs - 1, loss)),
        }
    }

    /// Returns the inode at `path`, or `None` if another thread has just deleted it.
    fn open(&mut self, path: &Path) -> Option<Inode> {
        let file = File::open(path).ok()?;
        let inode = file.metadata().unwrap().ino();
        self.handles.entry(inode).or_insert(file);
        Some(inode)
    }

    fn is_directory(&self, inode: Inode) -> bool {
        self.handles[&inode].metadata().unwrap().is_dir()
    }

    /// Lists a directory, except for lock files and RocksDB's diagnostic logs, which are created at every start.
    fn list(&mut self, directory: &Path) -> Listing {
        let names = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let names = names.filter(|name| name != "LOCK" && !name.as_encoded_bytes().starts_with(b"LOG"));
        names.filter_map(|name| Some((name.clone(), self.open(&directory.join(name))?))).collect()
    }

    fn read(&self, inode: Inode, max_length: u64) -> Vec<u8> {
        let file = &self.handles[&inode];
        let mut bytes = vec![0; file.metadata().unwrap().len().min(max_length) as usize];
        let length = file.read_at(&mut bytes, 0).unwrap();
        bytes.truncate(length);
        bytes
    }

    fn sync(&mut self, path: &Path) {
        let Some(inode) = self.open(path) else { return };
        let metadata = self.handles[&inode].metadata().unwrap();
        if metadata.is_dir() {
            let listing = self.list(path);
            self.listings.insert(inode, listing);
        } else if metadata.len() <= MAX_COPIED_BYTES {
            self.contents.insert(inode, SyncedContent::Bytes(self.read(inode, u64::MAX).into()));
        } else {
            self.contents.insert(inode, SyncedContent::Length(metadata.len()));
        }
    }

    fn sync_tree(&mut self, path: &Path) {
        self.sync(path);
        for name in self.list(path).keys() {
            self.sync_tree(&path.join(name));
        }
    }

    fn image(&mut self, root: &Path, loss: Loss) -> Image {
        let keeps_names = match loss {
            Loss::Everything | Loss::EverythingExcept(_) => false,
            Loss::Writes => true,
            Loss::Random(seed) => choose(2, seed) == 0,
        };

        let mut image = Image::default();
        let mut directories = vec![(PathBuf::new(), self.open(root).unwrap())];
        while let Some((directory, inode)) = directories.pop() {
            let mut listing = match keeps_names {
                true => self.list(&root.join(&directory)),
                false => self.listings.get(&inode).cloned().unwrap_or_default(),
            };
            if let Loss::EverythingExcept(kept) = loss {
                let current = self.list(&root.join(&directory));
                listing.extend(current.into_iter().filter(|(name, _)| directory.join(name).ends_with(kept)));
            }

            for (name, inode) in listing {
                let path = directory.join(name);
                if self.is_directory(inode) {
                    directories.push((path.clone(), inode));
                    image.0.insert(path, ImageEntry::Directory);
                } else {
                    let content = self.surviving_content(&path, inode, loss);
                    image.0.insert(path, ImageEntry::File(inode, content));
                }
            }
        }
        image
    }

    fn surviving_content(&self, path: &Path, inode: Inode, loss: Loss) -> Arc<[u8]> {
        let synced = match self.contents.get(&inode) {
            Some(SyncedContent::Bytes(bytes)) => Arc::clone(bytes),
            Some(SyncedContent::Length(length)) => self.read(inode, *length).into(),
            None => Arc::default(),
        };
        let seed = match loss {
            Loss::Random(seed) => seed,
            Loss::EverythingExcept(kept) if path.ends_with(kept) => return self.read(inode, u64::MAX).into(),
            _ => return synced,
        };

        // A part of the appended bytes survives, and each overwritten sector has either its old or its new content.
        let mut bytes = self.read(inode, u64::MAX);
        let appended = bytes.len().saturating_sub(synced.len());
        let kept = [0, appended, choose(appended + 1, (seed, path))][choose(3, (path, seed))];
        bytes.truncate(synced.len() + kept);
        for (number, (sector, old)) in bytes.chunks_mut(SECTOR_BYTES).zip(synced.chunks(SECTOR_BYTES)).enumerate() {
            if sector.len() >= old.len() && choose(2, (seed, path, number)) == 0 {
                sector[..old.len()].copy_from_slice(old);
            }
        }
        bytes.into()
    }
}

/// Returns a number below `count` that depends only on `key`. The simulation's random numbers are not used, because
/// RocksDB's threads decide how many files there are.
fn choose(count: usize, key: impl std::hash::Hash) -> usize {
    let mut hasher = DefaultHasher::new();
    (count, key).hash(&mut hasher);
    (hasher.finish() % count as u64) as usize
}

impl Image {
    /// Creates the image's files and hard links in `root`.
    pub(crate) fn write_to(&self, root: &Path) {
        fs::create_dir_all(root).unwrap();
        let mut written = BTreeMap::new();
        for (path, entry) in &self.0 {
            let path = root.join(path);
            match entry {
                ImageEntry::Directory => fs::create_dir(path),
                ImageEntry::File(inode, content) => match written.insert(*inode, path.clone()) {
                    Some(original) => fs::hard_link(original, path),
                    None => fs::write(path, content),
                },
            }
            .unwrap();
        }
    }

    /// Lists the image's files with their lengths, for the message of a failed check.
    pub(crate) fn describe(&self) -> String {
        let files = self.0.iter().map(|(path, entry)| match entry {
            ImageEntry::Directory => format!("{}/", path.display()),
            ImageEntry::File(_, content) => format!("{} ({})", path.display(), content.len()),
        });
        files.collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_synced_contents_and_names_survive() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let sync = |name: &str| File::open(path(name)).unwrap().sync_all().unwrap();
        fs::write(path("old"), "1").unwrap();
        let volume = Volume::new(directory.path());
        let survivors = || [Loss::Everything, Loss::Writes].map(|loss| volume.image(loss).describe());

        fs::write(path("new"), "22").unwrap();
        assert_eq!(survivors(), ["old (1)", "new (0), old (1)"]);
        sync("new");
        assert_eq!(survivors(), ["old (1)", "new (2), old (1)"]);
        fs::rename(path("new"), path("old")).unwrap();
        assert_eq!(survivors(), ["old (1)", "old (2)"]);
        sync("");
        fs::write(path("old"), "333").unwrap();
        assert_eq!(survivors(), ["old (2)", "old (2)"]);
    }
}
