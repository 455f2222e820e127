//! Lists the System V IPC objects and POSIX message queues in this process's IPC namespace.
//!
//! Message queues have their own filesystem, which a host may not have mounted. We create a detached mount of it, which
//! exists only as a file descriptor, is invisible to other processes and disappears when closed. If that is not
//! permitted, we use the host's /dev/mqueue, provided that it is mounted.
//!
//! # Invariants
//!
//! * A failure to list objects is an error or `None`, never an empty list.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use remuda_daemon::io_errors::if_present;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};

use crate::os::{kernel, mounts};

/// The usual mount point of the message queue filesystem.
pub(crate) const MQUEUE_DIRECTORY: &str = "/dev/mqueue";

/// The kinds of System V objects, as named in /proc/sysvipc.
pub(crate) const SYSV_KINDS: [&str; 3] = ["shm", "msg", "sem"];

/// A System V shared memory segment, message queue or semaphore set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SysvObject {
    /// The object's kind, one of [`SYSV_KINDS`].
    pub(crate) kind: &'static str,
    /// The object's numeric ID.
    pub(crate) id: String,
    /// The uid of the object's current owner.
    pub(crate) owner: u32,
    /// The uid of the object's creator, which stays the same when the owner changes.
    pub(crate) creator: u32,
    /// Whether a process has the object mapped. The kernel only reports this for shared memory.
    pub(crate) attached: bool,
}

impl SysvObject {
    /// Returns `true` if this user owns or created the object.
    pub(crate) fn belongs_to(&self, uid: u32) -> bool {
        self.owner == uid || self.creator == uid
    }

    /// Formats the object's kind, ID and owner, for example `shm 7 of 1000`.
    pub(crate) fn description(&self) -> String {
        format!("{} {} of {}", self.kind, self.id, self.owner)
    }
}

/// Lists all System V objects of this kind. The list is empty if the kernel does not support them.
pub(crate) fn list_sysv_objects(kind: &'static str) -> io::Result<Vec<SysvObject>> {
    let list = if_present(kernel::read_text(format!("/proc/sysvipc/{kind}")))?;
    Ok(list.map(|list| parse_sysv_table(kind, &list)).unwrap_or_default())
}

fn parse_sysv_table(kind: &'static str, list: &str) -> Vec<SysvObject> {
    let mut lines = list.lines();
    let titles: Vec<&str> = lines.next().unwrap_or_default().split_whitespace().collect();
    let column = |title: &str| titles.iter().position(|found| *found == title);
    let owner = column("uid");
    let creator = column("cuid");
    let attached = column("nattch");
    let object = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |column: Option<usize>| fields.get(column?)?.parse::<u32>().ok();
        let id = (*fields.get(1)?).to_owned();
        let attached = number(attached).is_some_and(|count| count > 0);
        Some(SysvObject { kind, id, owner: number(owner)?, creator: number(creator)?, attached })
    };
    lines.filter_map(object).collect()
}

/// A handle to the POSIX message queues of this IPC namespace.
pub(crate) struct MessageQueues {
    directory: OwnedFd,
}

/// A POSIX message queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MessageQueue {
    pub(crate) name: CString,
    pub(crate) owner: u32,
}

impl MessageQueues {
    /// Opens the message queue filesystem. Returns `None` if it is not accessible.
    pub(crate) fn open() -> io::Result<Option<Self>> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        if let Ok(mounted) = mount_detached_mqueue() {
            let directory = rustix::fs::openat(&mounted, c".", flags, Mode::empty())?;
            return Ok(Some(Self { directory }));
        }
        let here = mounts::read()?.into_iter().rfind(|mount| mount.point == Path::new(MQUEUE_DIRECTORY));
        if here.is_none_or(|mount| mount.kind != b"mqueue") {
            return Ok(None);
        }
        Ok(Some(Self { directory: rustix::fs::open(MQUEUE_DIRECTORY, flags | OFlags::NOFOLLOW, Mode::empty())? }))
    }

    /// Lists the queues that currently exist.
    pub(crate) fn list(&self) -> io::Result<Vec<MessageQueue>> {
        let mut found = Vec::new();
        for entry in rustix::fs::Dir::read_from(&self.directory)? {
            let name = entry?.file_name().to_owned();
            if matches!(name.to_bytes(), b"." | b"..") {
                continue;
            }
            match rustix::fs::statat(&self.directory, &name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(status) => found.push(MessageQueue { name, owner: status.st_uid }),
                Err(Errno::NOENT) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(found)
    }

    /// Removes a queue. Succeeds if it no longer exists.
    pub(crate) fn remove(&self, queue: &MessageQueue) -> io::Result<()> {
        match rustix::fs::unlinkat(self.directory.as_fd(), &queue.name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
impl MessageQueues {
    /// Creates a queue owned by this user.
    pub(crate) fn create_for_test(&self, name: &str, owner: u32) {
        let flags = OFlags::CREATE | OFlags::RDONLY | OFlags::CLOEXEC;
        let queue = rustix::fs::openat(&self.directory, name, flags, Mode::RUSR | Mode::WUSR).unwrap();
        rustix::fs::fchown(&queue, Some(rustix::fs::Uid::from_raw(owner)), None).unwrap();
    }
}

fn mount_detached_mqueue() -> io::Result<OwnedFd> {
    let opened = rustix::mount::fsopen("mqueue", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_create(&opened)?;
    let restrictions =
        MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    Ok(rustix::mount::fsmount(&opened, FsMountFlags::FSMOUNT_CLOEXEC, restrictions)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_objects_by_owner_and_by_creator() {
        let list = "       key      semid perms      nsems   uid   gid  cuid  cgid      otime      ctime\n\
                             0          3   600          1  1000  1000  1000  1000          0 1700000000\n\
                             7          9   600          1     0     0  4711  4711          0 1700000000\n";
        let found = parse_sysv_table("sem", list);
        let of =
            |uid| found.iter().filter(|object| object.belongs_to(uid)).map(|object| &object.id[..]).collect::<Vec<_>>();
        assert_eq!(of(1000), ["3"]);
        assert_eq!(of(4711), ["9"]);
        assert!(of(9).is_empty() && parse_sysv_table("sem", "").is_empty());
    }
}
