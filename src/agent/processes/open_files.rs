//! Finds the files that any process has open, so that cleaning can keep them in the directories that jobs share.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, Gid, StatxFlags, Uid, makedev, statx};
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};

use crate::host::WorkerPaths;
use crate::os::{kernel, process};

/// Returns the path of the record that lists the top-level entries that a worker's last cleaning has kept.
pub(crate) fn kept_files_record(worker_paths: &WorkerPaths) -> PathBuf {
    worker_paths.kept().join("in-use")
}

/// Returns the device and inode of every file that a process has open or mapped, or uses as its working directory.
/// The agent is left out, because the cleanings of its other workers open the same directories.
pub(crate) fn find_open_files() -> io::Result<HashSet<(u64, u64)>> {
    let own = process::own()?;
    let mut processes = process::all()?.processes;
    processes.retain(|process| process.id != own && !process.kernel);

    let scan = move || {
        let mut found = HashSet::new();
        for directory in processes.iter().map(|it| PathBuf::from(format!("/proc/{}", it.id.pid))) {
            let is_denied = |error: io::Error| error.kind() == io::ErrorKind::PermissionDenied;
            if fs::read_link(directory.join("cwd")).is_err_and(is_denied) {
                // Root in a container lacks CAP_SYS_PTRACE, and may only inspect a process as that process's user.
                let Ok(owner) = fs::metadata(&directory) else { continue };
                set_thread_res_uid(None, Uid::ROOT, None)?;
                set_thread_res_gid(None, Gid::from_raw(owner.gid()), None)?;
                set_thread_res_uid(None, Uid::from_raw(owner.uid()), None)?;
            }
            add_files_of(&directory, &mut found);
        }
        Ok(found)
    };
    // The changes of user end with the thread.
    std::thread::Builder::new().spawn(scan)?.join().map_err(|_| io::Error::other("the search for open files failed"))?
}

/// Adds the files of the process that has this `directory` in /proc.
fn add_files_of(directory: &Path, found: &mut HashSet<(u64, u64)>) {
    let descriptors = fs::read_dir(directory.join("fd")).into_iter().flatten().flatten().map(|entry| entry.path());
    for link in descriptors.chain([directory.join("cwd")]) {
        // Cached attributes suffice, and an unreachable file server must not block the search.
        let status = statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
        found.extend(status.map(|it| (makedev(it.stx_dev_major, it.stx_dev_minor), it.stx_ino)));
    }

    // Each line has the range, permissions and offset, followed by the device and inode.
    let maps = kernel::read(directory.join("maps")).unwrap_or_default();
    found.extend(String::from_utf8_lossy(&maps).lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let (major, minor) = fields.next()?.split_once(':')?;
        let device = makedev(u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?);
        Some((device, fields.next()?.parse().ok()?))
    }));
}
