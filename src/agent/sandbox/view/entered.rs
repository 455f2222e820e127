//! Builds the view of an entered job: the file system as its caller sees it, but with the lease's own /tmp, /var/tmp
//! and /dev/shm, and without the agent's directory.
//!
//! The paths that a command needs from those directories differ between a lease's commands (see `named_paths.rs`). Each
//! command therefore has its own mount namespace, and shares only its processes, IPC objects and private directories.
//!
//! # Invariants
//!
//! * A named path is opened with the caller's permissions.
//! * No mount point is reached through a symlink, which an earlier command of the lease could have created.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MoveMountFlags};
use rustix::thread::{LinkNameSpaceType, UnshareFlags};

use super::{
    FilesystemView, SHARED_MEMORY_DIRECTORY, UMASK, attach_mount, clone_mount_tree, clone_opened,
    clone_private_directories, directories_to_hide, disable_device, is_directory, make_read_only, mount,
    mount_kernel_file_systems, named_paths, path_error, read_only, resolve_directory, unshare_mounts,
};
use crate::os::process;
use crate::sandbox::{Caller, ProcessSpec, shared};

/// Enters a new mount namespace with the view of a command that `caller` has entered. `spec` describes that command.
pub(in crate::sandbox) fn enter_callers_view(
    view: &FilesystemView,
    caller: &Caller,
    spec: &ProcessSpec,
) -> io::Result<()> {
    rustix::process::umask(UMASK);
    let callers_mounts = caller.has_own_mounts.then(|| open_mount_namespace(caller)).transpose()?;

    unshare_mounts(if spec.joins.is_some() { UnshareFlags::empty() } else { UnshareFlags::NEWIPC })?;
    let mut private = clone_private_directories(view)?;
    let shown: Vec<_> = view.shown.iter().map(|it| Ok((it, clone_mount_tree(it)?))).collect::<io::Result<_>>()?;
    let covers = directories_to_hide(view, |directory| caller.may_enter(directory))?;

    let memory = resolve_directory(SHARED_MEMORY_DIRECTORY);
    if let Some(first) = spec.joins {
        let own = File::open("/proc/thread-self/ns/mnt")?;
        shared::enter_mount_and_ipc_namespaces(first)?;
        private.extend(memory.clone().map(|memory| clone_mount_tree(&memory).map(|it| (memory, it))).transpose()?);
        shared::enter(&own, LinkNameSpaceType::Mount)?;
    }
    if let Some(namespace) = callers_mounts {
        shared::enter(&namespace, LinkNameSpaceType::Mount)?;
        unshare_mounts(UnshareFlags::empty())?;
    }
    view.hidden_devices.iter().try_for_each(|node| disable_device(node))?;
    // The worker's directories stay writable below a guarded one.
    let folders = view.folders.iter().filter(|_| !view.guarded.is_empty());
    let folders: Vec<_> = folders.map(|it| Ok((it, clone_mount_tree(it)?))).collect::<io::Result<_>>()?;
    read_only::guard(&view.guarded)?;
    folders.iter().try_for_each(|(point, tree)| attach_mount(tree, point))?;

    let points: Vec<_> = private.iter().map(|(point, _)| point.clone()).chain(memory.clone()).collect();
    let is_private = |path: &Path| points.iter().any(|point| path.starts_with(point));
    let cover = |directory: &Path| mount("tmpfs", directory, MountFlags::NOSUID | MountFlags::NODEV, "mode=0755");
    // The agent's directories are covered first, because a named directory may contain them.
    let asides = view.folders.iter().map(|folder| sibling_aside_directory(folder));
    for directory in covers.into_iter().filter(|it| !is_private(it)).chain([view.hidden.clone()]).chain(asides) {
        if fs::symlink_metadata(&directory).is_ok_and(|it| it.is_dir()) {
            cover(&directory)?;
        }
    }

    if view.hidden.is_dir() {
        // The cover becomes read-only if it is below a named directory.
        view.shown.iter().try_for_each(|path| create_mount_point(path, true).map(drop))?;
    }

    let (words, env) = spec.command_and_env();
    let named = caller.impersonate(|| Ok(named_paths::open(&words, &env, view, &points)))?;
    let named: Vec<_> = named.into_iter().map(|it| Ok((clone(&it)?, it))).collect::<io::Result<_>>()?;

    private.iter().try_for_each(|(point, tree)| attach_mount(tree, point))?;
    if let Some(memory) = memory.filter(|_| spec.joins.is_none()) {
        mount("tmpfs", &memory, MountFlags::NOSUID | MountFlags::NODEV, "mode=1777")?;
    }

    let named = named.iter().filter(|(_, it)| it.is_writable || !named_paths::belongs_to_job(&it.path));
    for (path, tree) in named.map(|(tree, it)| (&it.path, tree)).chain(shown.iter().map(|(path, it)| (*path, it))) {
        let point = create_mount_point(path, is_directory(tree)).map_err(|error| path_error("way to", path, error))?;
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        rustix::mount::move_mount(tree, c"", &point, c"", flags)
            .map_err(|error| path_error("place", path, error.into()))?;
    }
    mount_kernel_file_systems()
}

/// Returns the directory next to `folder` in which cleaning keeps its files until they are deleted.
pub(crate) fn sibling_aside_directory(folder: &Path) -> PathBuf {
    let mut name = OsString::from(".remuda-aside-");
    name.push(folder.file_name().unwrap_or_default());
    folder.with_file_name(name)
}

fn open_mount_namespace(caller: &Caller) -> io::Result<File> {
    let namespace = File::open(format!("/proc/{}/ns/mnt", caller.process.pid))?;
    if process::is_alive(caller.process) { Ok(namespace) } else { Err(io::Error::other("the caller has exited")) }
}

/// Returns a detached clone of an opened path and the mounts below it.
fn clone(named: &named_paths::NamedPath) -> io::Result<OwnedFd> {
    let tree = clone_opened(&named.file)?;
    if named.is_writable { Ok(tree) } else { make_read_only(&tree, &named.path).map(|()| tree) }
}

/// Opens `path` without following symlinks, and creates it and its parents if they are missing.
fn create_mount_point(path: &Path, is_directory: bool) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut opened = rustix::fs::open("/", flags, Mode::empty())?;
    let mut names = path.iter().skip(1).peekable();
    while let Some(name) = names.next() {
        let created = named_paths::create_placeholder(opened.as_fd(), name, is_directory || names.peek().is_some());
        created.or_else(|error| if error == Errno::EXIST { Ok(()) } else { Err(error) })?;
        opened = rustix::fs::openat(opened.as_fd(), name, flags, Mode::empty())?;
    }
    Ok(opened)
}
