//! Watches directories for changes, using inotify.
//!
//! One inotify instance serves the whole process, because each user gets only a few (usually 128) and closing one takes
//! many milliseconds. A thread reads the events and wakes the watches of the affected directory.
//!
//! ```text
//!   kernel ──> queue ──> thread ──by directory──> DirectoryWatch::changed
//! ```
//!
//! # Invariants
//!
//! * Any change after [`watch_directory`] returns wakes the watch, either immediately or the next time it is awaited.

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
const WATCHED_EVENTS: WatchFlags = WatchFlags::CREATE
    .union(WatchFlags::MODIFY)
    .union(WatchFlags::MOVED_TO)
    .union(WatchFlags::MOVE_SELF)
    .union(WatchFlags::DELETE_SELF);

/// The inotify watch descriptor of a directory.
type WatchDescriptor = i32;

/// The inotify instance and its subscribers. A directory may have several subscribers.
#[derive(Debug)]
struct InotifyQueue {
    file: OwnedFd,
    watches: Mutex<HashMap<WatchDescriptor, Vec<Subscriber>>>,
}

/// A subscriber to a directory's changes.
#[derive(Debug)]
struct Subscriber {
    notify: Arc<Notify>,
    /// Returns `true` for the file names that the subscriber cares about.
    name_filter: fn(&[u8]) -> bool,
}

/// A subscription to a directory's changes, which ends when it is dropped.
#[derive(Debug)]
pub(crate) struct DirectoryWatch {
    queue: Arc<InotifyQueue>,
    descriptor: WatchDescriptor,
    notify: Arc<Notify>,
}

/// Watches a directory for changes to files whose names pass `name_filter`, and for its own removal. Fails if inotify
/// is unavailable or cannot watch the directory.
pub(crate) fn watch_directory(directory: &Path, name_filter: fn(&[u8]) -> bool) -> io::Result<DirectoryWatch> {
    let queue = shared_queue()?;
    let notify = Arc::new(Notify::new());
    // Hold the lock, so that dropping another watch of this directory cannot remove the descriptor in between.
    let mut watches = queue.watches.lock();
    let descriptor = inotify::add_watch(&queue.file, directory, WATCHED_EVENTS)?;
    watches.entry(descriptor).or_default().push(Subscriber { notify: Arc::clone(&notify), name_filter });
    drop(watches);
    Ok(DirectoryWatch { queue, descriptor, notify })
}

impl DirectoryWatch {
    /// Waits until something has changed since the previous call. This method is cancel-safe.
    pub(crate) async fn changed(&self) {
        self.notify.notified().await;
    }
}

impl Drop for DirectoryWatch {
    fn drop(&mut self) {
        let mut watches = self.queue.watches.lock();
        let Some(others) = watches.get_mut(&self.descriptor) else { return };
        others.retain(|other| !Arc::ptr_eq(&other.notify, &self.notify));
        if others.is_empty() {
            watches.remove(&self.descriptor);
            // If the directory was deleted, the kernel has already removed the watch.
            let _ = inotify::remove_watch(&self.queue.file, self.descriptor);
        }
    }
}

/// Returns the process-wide inotify queue, creating it on first use.
fn shared_queue() -> io::Result<Arc<InotifyQueue>> {
    static SHARED_QUEUE: Mutex<Option<Arc<InotifyQueue>>> = Mutex::new(None);
    let mut cached = SHARED_QUEUE.lock();
    if let Some(queue) = &*cached {
        return Ok(Arc::clone(queue));
    }
    let queue = Arc::new(InotifyQueue { file: inotify::init(CreateFlags::CLOEXEC)?, watches: Mutex::default() });
    let served = Arc::clone(&queue);
    // Store the queue only once its thread is running, since nothing else would wake the subscribers.
    std::thread::Builder::new().name("notices".to_owned()).spawn(move || served.dispatch_events())?;
    Ok(Arc::clone(cached.insert(queue)))
}

impl InotifyQueue {
    /// Dispatches inotify events to their subscribers for the lifetime of the process.
    fn dispatch_events(&self) {
        let mut buffer = [MaybeUninit::uninit(); 16 << 10];
        let mut events = inotify::Reader::new(&self.file, &mut buffer);
        loop {
            match events.next() {
                Ok(event) if event.events().contains(inotify::ReadFlags::QUEUE_OVERFLOW) => {
                    // Events were lost and we cannot tell which, so wake every subscriber.
                    self.watches.lock().values().flatten().for_each(|subscriber| subscriber.notify.notify_one());
                }
                Ok(event) => {
                    let watches = self.watches.lock();
                    let name = event.file_name();
                    let subscriber = watches.get(&event.wd()).into_iter().flatten();
                    let interested = subscriber
                        .filter(|subscriber| name.is_none_or(|name| (subscriber.name_filter)(name.to_bytes())));
                    interested.for_each(|subscriber| subscriber.notify.notify_one());
                }
                Err(Errno::INTR) => {}
                Err(error) => {
                    tracing::error!(
                        %error,
                        "cannot read inotify events; attached clients will receive job output late"
                    );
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
    async fn watches_wake_only_for_matching_changes_in_their_directory() {
        let [directory, other] = [(), ()].map(|()| tempfile::tempdir().unwrap());
        let [first, second] = [(), ()].map(|()| watch_directory(directory.path(), |_| true).unwrap());
        let [elsewhere, filtered] =
            [other.path(), directory.path()].map(|path| watch_directory(path, |name| name == b"mine").unwrap());
        let is_woken =
            async |watch: &DirectoryWatch, within| tokio::time::timeout(within, watch.changed()).await.is_ok();
        let moment = Duration::from_millis(20);
        let long = Duration::from_secs(30);
        std::fs::write(directory.path().join("file"), "x").unwrap();
        assert!(is_woken(&first, long).await && is_woken(&second, long).await);
        assert!(!is_woken(&elsewhere, moment).await && !is_woken(&filtered, moment).await);
        drop(first);
        std::fs::rename(directory.path().join("file"), directory.path().join("other")).unwrap();
        assert!(is_woken(&second, long).await, "one watch is left");
        std::fs::write(directory.path().join("mine"), "x").unwrap();
        assert!(is_woken(&filtered, long).await);
        drop((second, filtered));
        let again = watch_directory(directory.path(), |_| false).unwrap();
        assert!(!is_woken(&again, moment).await);
        std::fs::remove_dir_all(directory.path()).unwrap();
        assert!(is_woken(&again, long).await, "an event on the directory itself must wake the watcher");
        assert!(watch_directory(&directory.path().join("none"), |_| true).is_err());
    }
}
