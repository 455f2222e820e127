//! Watches directories for changes, using inotify.
//!
//! One inotify instance serves the whole process, because each user gets only a few (usually 128) and closing one takes
//! many milliseconds. A thread reads the events and wakes the watches of the affected directory.
//!
//! ```text
//!   kernel ──> queue ──> thread ──by directory──> Watch::changed
//! ```
//!
//! # Invariants
//!
//! * Any change after [`watch`] returns wakes the watch, either immediately or the next time it is awaited.

use std::collections::HashMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::inotify;
use rustix::fs::inotify::{CreateFlags, WatchFlags};
use rustix::io::Errno;
use tokio::sync::Notify;

/// The events to watch: a file is created, written or renamed, or the directory itself is moved or deleted.
const CHANGES: WatchFlags = WatchFlags::CREATE
    .union(WatchFlags::MODIFY)
    .union(WatchFlags::MOVED_TO)
    .union(WatchFlags::MOVE_SELF)
    .union(WatchFlags::DELETE_SELF);

/// The inotify watch descriptor of a directory.
type Number = i32;

/// The inotify instance and its subscribers. A directory may have several subscribers.
#[derive(Debug)]
struct Queue {
    file: OwnedFd,
    watches: Mutex<HashMap<Number, Vec<Waiting>>>,
}

/// A subscriber to a directory's changes.
#[derive(Debug)]
struct Waiting {
    notify: Arc<Notify>,
    /// Returns `true` for the file names that the subscriber cares about.
    counts: fn(&[u8]) -> bool,
}

/// A subscription to a directory's changes, which ends when it is dropped.
#[derive(Debug)]
pub(crate) struct Watch {
    queue: Arc<Queue>,
    number: Number,
    notify: Arc<Notify>,
}

/// Watches a directory for changes to files whose names pass `name_filter`, and for its own removal. Fails if inotify
/// is unavailable or cannot watch the directory.
pub(crate) fn watch(folder: &Path, counts: fn(&[u8]) -> bool) -> io::Result<Watch> {
    let queue = queue()?;
    let notify = Arc::new(Notify::new());
    // Hold the lock, so that dropping another watch of this directory cannot remove the descriptor in between.
    let mut watches = queue.watches.lock();
    let number = inotify::add_watch(&queue.file, folder, CHANGES)?;
    watches.entry(number).or_default().push(Waiting { notify: Arc::clone(&notify), counts });
    drop(watches);
    Ok(Watch { queue, number, notify })
}

impl Watch {
    /// Waits until something has changed since the previous call. This method is cancel-safe.
    pub(crate) async fn changed(&self) {
        self.notify.notified().await;
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut watches = self.queue.watches.lock();
        let Some(others) = watches.get_mut(&self.number) else { return };
        others.retain(|other| !Arc::ptr_eq(&other.notify, &self.notify));
        if others.is_empty() {
            watches.remove(&self.number);
            // If the directory was deleted, the kernel has already removed the watch.
            let _ = inotify::remove_watch(&self.queue.file, self.number);
        }
    }
}

/// Returns the process-wide inotify queue, creating it on first use.
fn queue() -> io::Result<Arc<Queue>> {
    static QUEUE: Mutex<Option<Arc<Queue>>> = Mutex::new(None);
    let mut made = QUEUE.lock();
    if let Some(queue) = &*made {
        return Ok(Arc::clone(queue));
    }
    let queue = Arc::new(Queue { file: inotify::init(CreateFlags::CLOEXEC)?, watches: Mutex::default() });
    let served = Arc::clone(&queue);
    // Store the queue only once its thread is running, since nothing else would wake the subscribers.
    std::thread::Builder::new().name("notices".to_owned()).spawn(move || served.serve())?;
    Ok(Arc::clone(made.insert(queue)))
}

impl Queue {
    /// Dispatches inotify events to their subscribers for the lifetime of the process.
    fn serve(&self) {
        let mut room = [MaybeUninit::uninit(); 16 << 10];
        let mut notices = inotify::Reader::new(&self.file, &mut room);
        loop {
            match notices.next() {
                Ok(notice) if notice.events().contains(inotify::ReadFlags::QUEUE_OVERFLOW) => {
                    // Events were lost and we cannot tell which, so wake every subscriber.
                    self.watches.lock().values().flatten().for_each(|waiting| waiting.notify.notify_one());
                }
                Ok(notice) => {
                    let (watches, name) = (self.watches.lock(), notice.file_name());
                    let waiting = watches.get(&notice.wd()).into_iter().flatten();
                    let meant = waiting.filter(|waiting| name.is_none_or(|name| (waiting.counts)(name.to_bytes())));
                    meant.for_each(|waiting| waiting.notify.notify_one());
                }
                Err(Errno::INTR) => {}
                Err(error) => {
                    tracing::error!(%error, "cannot read inotify events; attached clients will receive job output late");
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn each_watch_of_a_folder_hears_of_its_changes_and_of_no_others() {
        let [folder, other] = [(), ()].map(|()| tempfile::tempdir().unwrap());
        let [first, second] = [(), ()].map(|()| watch(folder.path(), |_| true).unwrap());
        let [elsewhere, deaf] = [other.path(), folder.path()].map(|path| watch(path, |name| name == b"mine").unwrap());
        let heard = async |watch: &Watch, within| tokio::time::timeout(within, watch.changed()).await.is_ok();
        let (moment, long) = (Duration::from_millis(20), Duration::from_secs(30));
        std::fs::write(folder.path().join("file"), "x").unwrap();
        assert!(heard(&first, long).await && heard(&second, long).await);
        assert!(!heard(&elsewhere, moment).await && !heard(&deaf, moment).await);
        drop(first);
        std::fs::rename(folder.path().join("file"), folder.path().join("other")).unwrap();
        assert!(heard(&second, long).await, "one watch is left");
        std::fs::write(folder.path().join("mine"), "x").unwrap();
        assert!(heard(&deaf, long).await);
        drop((second, deaf));
        let again = watch(folder.path(), |_| false).unwrap();
        assert!(!heard(&again, moment).await);
        std::fs::remove_dir_all(folder.path()).unwrap();
        assert!(heard(&again, long).await, "the folder itself counts");
        assert!(watch(&folder.path().join("none"), |_| true).is_err());
    }
}
