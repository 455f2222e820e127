//! Lets a lease's commands share namespaces, so that a later one sees the processes and shared memory of those already
//! running.
//!
//! A file in the lease's directory records the namespaces' first process, whose exit destroys them. The lock on that
//! file tracks who needs them: supervisors hold it shared while they have an execution there, and the first process
//! must take it exclusively before it exits.
//!
//! ```text
//!   no process recorded ──> exclusive lock: create the namespaces, record their first process, unlock
//!   a process recorded ───> shared lock: join the namespaces, and keep the lock until the execution ends
//! ```
//!
//! # Invariants
//!
//! * Namespaces are never destroyed while an execution is joining them.

use std::fs::File;
use std::io;
use std::io::{Read, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use remuda_daemon::io_errors::with_context;
use remuda_daemon::log;
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use rustix::process::Signal;
use rustix::thread::{LinkNameSpaceType, UnshareFlags};

use crate::os::process::Id;
use crate::os::{open, process};

/// The open lock file that records the init process of the namespaces that a lease's commands share.
#[derive(Debug)]
pub(super) struct SharedNamespaces(File);

/// A supervisor's lock on the namespaces that a lease's commands share.
#[derive(Debug)]
pub(super) struct NamespaceLock {
    file: SharedNamespaces,
    /// The init process of the existing namespaces, or `None` if this supervisor must create them.
    pub(super) joined: Option<Id>,
}

impl SharedNamespaces {
    /// Opens the lock file, creating it if needed.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path).map(Self)
    }

    /// Waits for the lock needed to join the namespaces, or to create them.
    pub(super) fn acquire(self) -> io::Result<NamespaceLock> {
        loop {
            self.lock(FlockOperation::LockShared)?;
            if let Some(init) = self.live_init_process()? {
                return Ok(NamespaceLock { file: self, joined: Some(init) });
            }
            // Upgrading the lock releases it first, so another supervisor may win the race.
            self.lock(FlockOperation::LockExclusive)?;
            if self.live_init_process()?.is_none() {
                return Ok(NamespaceLock { file: self, joined: None });
            }
        }
    }

    /// Closes the namespaces that a lease's commands share, so that no further command can join them. Returns `false`,
    /// leaving them open, if a command is in them or joining them. Their init process calls this before it exits.
    pub(super) fn close_if_unused(&self) -> bool {
        match rustix::fs::flock(&self.0, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK | Errno::INTR) => false,
            // Clear the record for the next lock holder. If locking is unsupported, nobody can have joined.
            Ok(()) | Err(_) => {
                if self.is_this_process_recorded_as_init() {
                    let _ = self.0.set_len(0);
                }
                true
            }
        }
    }

    /// Returns `true` if the lock file names this process as the init process of the shared namespaces.
    ///
    /// If the disk was full, this process was never recorded, and the file may name the first process of newer
    /// namespaces. We compare start times, because pids differ inside and outside the namespace.
    fn is_this_process_recorded_as_init(&self) -> bool {
        let own = process::own().map(|own| own.start);
        // If in doubt, clear the record: nobody must join a process that is about to exit.
        !matches!((self.read(), own), (Ok(Some(recorded)), Ok(start)) if recorded.start != start)
    }

    fn lock(&self, operation: FlockOperation) -> io::Result<()> {
        loop {
            match rustix::fs::flock(&self.0, operation) {
                Err(Errno::INTR) => {}
                locked => return Ok(locked?),
            }
        }
    }

    /// Returns the recorded init process of the shared namespaces, if it is alive.
    fn live_init_process(&self) -> io::Result<Option<Id>> {
        // A process that was killed leaves a stale record.
        Ok(self.read()?.filter(|init| process::is_alive(*init)))
    }

    /// Reads the ID of the namespaces' init process from the lock file. Returns `None` if the file is empty or
    /// incomplete.
    fn read(&self) -> io::Result<Option<Id>> {
        let mut file = &self.0;
        let mut text = String::new();
        file.rewind()?;
        file.read_to_string(&mut text)?;
        Ok(serde_json::from_str(&text).ok())
    }
}

impl NamespaceLock {
    /// Records the init process of newly created namespaces, and lets the lease's other commands join. If the disk is
    /// full, they find no record and create their own.
    pub(super) fn record_init_process(&self, init: Id) {
        if let Err(error) = self.write(init) {
            log::say(&format!("cannot record the namespaces, so later executions will not share them: {error}"));
        }
        self.release(init);
    }

    fn write(&self, init: Id) -> io::Result<()> {
        let mut file = &self.file.0;
        file.set_len(0)?;
        file.rewind()?;
        file.write_all(&serde_json::to_vec(&init).map_err(io::Error::other)?)
    }

    /// Releases the lock and wakes the namespaces' init process, which may be waiting to exit.
    fn release(&self, init: Id) {
        let _ = rustix::fs::flock(&self.file.0, FlockOperation::Unlock);
        // The first process rechecks the lock on every SIGCHLD.
        let _ = process::signal(init, Signal::CHILD, false);
    }
}

impl Drop for NamespaceLock {
    fn drop(&mut self) {
        if let Some(init) = self.joined {
            self.release(init);
        }
    }
}

/// Enters the namespace that `process` has created, whose `name` in /proc must match its `kind`.
pub(super) fn enter_namespace_of(process: Id, name: &str, kind: LinkNameSpaceType) -> io::Result<()> {
    enter(&open_namespace(process, name)?, kind)
}

/// Joins the mount and IPC namespaces of `init`, which is identified by its pid on the host.
pub(super) fn enter_mount_and_ipc_namespaces(init: Id) -> io::Result<()> {
    let mounts = open_namespace(init, "mnt")?;
    let ipc = open_namespace(init, "ipc")?;
    // A thread that shares its working directory with others cannot change its mount namespace.
    super::unshare(UnshareFlags::FS)?;
    enter(&ipc, LinkNameSpaceType::InterProcessCommunication)?;
    enter(&mounts, LinkNameSpaceType::Mount)
}

/// Opens the namespace of this kind that `init` created. Namespaces are per thread, so this looks for a thread whose
/// namespace differs from ours.
fn open_namespace(init: Id, name: &str) -> io::Result<File> {
    let opened = |path: &Path| {
        let file = File::open(path).map_err(|error| with_context(path.display(), error))?;
        Ok::<_, io::Error>((open::device_and_inode(file.as_fd())?, file))
    };
    let (own, _) = opened(&Path::new("/proc/thread-self/ns").join(name))?;
    let mut last_error = io::Error::other(format!(
        "cannot join the `{name}` namespace of process {}: this process is already in it",
        init.pid
    ));
    for thread in std::fs::read_dir(format!("/proc/{}/task", init.pid))? {
        match opened(&thread?.path().join("ns").join(name)) {
            Ok((found, namespace)) if found != own => return Ok(namespace),
            Ok(_) => {}
            // The thread may have just exited.
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

pub(super) fn enter(namespace: &File, kind: LinkNameSpaceType) -> io::Result<()> {
    let entered = rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(kind));
    entered.map_err(|error| io::Error::other(format!("enter {kind:?}: {error}")))
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};

    use super::*;
    use crate::host::fixtures::skip;

    #[test]
    fn exiting_first_process_clears_only_its_own_record() {
        let own = process::own().unwrap();
        let left = |recorded: Id| {
            // Each case has its own file. A child that another test forks may inherit the lock, and hold it until
            // `exec`.
            let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
            std::fs::write(&file, serde_json::to_vec(&recorded).unwrap()).unwrap();
            assert!(SharedNamespaces::open(&file).unwrap().close_if_unused());
            SharedNamespaces::open(&file).unwrap().read().unwrap()
        };
        let other = Id { start: own.start + 1, ..own };
        assert_eq!(left(other), Some(other), "the record of other namespaces must be kept");
        // This is how the process appears from outside the namespace, with a different pid.
        assert_eq!(left(Id { pid: own.pid + 1, ..own }), None);
    }

    /// Thread IDs wrap around, so the highest one need not be the thread that created the namespace.
    #[test]
    fn opens_the_namespace_of_the_thread_that_created_it() {
        let own = process::own().unwrap();
        let (sender, receiver) = mpsc::channel();
        let end = Barrier::new(3);
        let (made, found) = std::thread::scope(|scope| {
            scope.spawn(|| {
                let made = super::super::unshare(UnshareFlags::NEWNS);
                let made = made.and_then(|()| open::device_and_inode(File::open("/proc/thread-self/ns/mnt")?.as_fd()));
                let _ = sender.send(made);
                end.wait();
            });
            let made = receiver.recv();
            // Start a later thread, which has a higher ID.
            scope.spawn(|| end.wait());
            let found = open_namespace(own, "mnt").and_then(|found| open::device_and_inode(found.as_fd()));
            end.wait();
            (made, found)
        });
        match made.unwrap() {
            Ok(made) => assert_eq!(found.unwrap(), made),
            Err(_) => skip("no right to make a mount namespace"),
        }
    }
}
