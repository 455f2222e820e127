//! Builds a job's view of the host's file system: everything that its user may read, read-only, and its own directories.
//!
//! In its mount namespace, the job has its own /tmp, /var/tmp and /dev/shm, a /proc with only its own processes, and
//! only its own part of the agent's directory. Directories keep their paths. If one is below a hidden directory, or
//! below one that the job's user may not enter, its parents are recreated on top of the hidden part.
//!
//! ```text
//!   <lease>/tmp      ──> /tmp                  on disk, since large files are common there
//!   <lease>/var-tmp  ──> /var/tmp
//!   tmpfs            ──> /dev/shm, the agent's directory, directories that the job's user may not enter
//!                        /etc/passwd, group and hosts: the host's, adapted to the job
//!                        /run/user, /run/screen and others in which programs look for their daemons
//!                        nscd's socket directory, since nscd does not know that user
//!   <lease>/work, home, run, $TMPDIR, extra directories ──> their own paths
//!   <lease>/home, run, $TMPDIR ──> short paths too
//!   /run/lock, the `shared_paths` setting ──> their own paths
//!   the `tools` setting, guarded paths ──> their own paths, read-only
//!   the devices of other workers ──> their own paths, on a mount that forbids opening devices
//! ```
//!
//! # Invariants
//!
//! * No mount made here or later by the job is visible outside the namespace. The host's own mounts still propagate in
//!   (see `upkeep`).
//! * Directories to expose are opened before anything is hidden, without following symlinks. Only the paths that
//!   the operator names may contain symlinks.

mod entered;
mod named_paths;
pub(crate) mod read_only;
mod upkeep;

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{CWD, FileType};
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags};
use rustix::thread::UnshareFlags;
use serde::{Deserialize, Serialize};

pub(super) use entered::enter_callers_view;
pub(crate) use entered::sibling_aside_directory;
pub(super) use upkeep::ViewUpkeep;

use super::privileges::UMASK;
use super::root::network;
use super::{Containment, trial, user_names};
use crate::os::{open, syscalls};

/// The paths at which a job gets a private directory on disk, each with that directory's name in
/// [`FilesystemView::private`].
pub(crate) const PRIVATE_DIRECTORIES: [(&str, &str); 2] = [("/tmp", "tmp"), ("/var/tmp", "var-tmp")];
/// The directory that holds named shared memory.
const SHARED_MEMORY_DIRECTORY: &str = "/dev/shm";
/// The socket directory of the name service cache daemon. It is hidden because programs ask the daemon first and would
/// be told that the job's user does not exist.
const NSCD_DIRECTORY: &str = "/run/nscd";
/// The parent of each user's runtime directory. GnuPG and others find their daemons there, whatever the environment says.
const USER_RUNTIME_DIRECTORIES: &str = "/run/user";
/// The directory in which `screen` keeps its sockets.
const SCREEN_DIRECTORY: &str = "/run/screen";
/// The directories in which database servers put their sockets by default. A job gets its own, unless the host's server
/// is there.
const DATABASE_DIRECTORIES: [&str; 2] = ["/run/postgresql", "/run/mysqld"];
/// The mount point of POSIX message queues, on hosts that have one.
const MQUEUE_DIRECTORY: &str = "/dev/mqueue";

/// The directories to hide and expose in a job's mount namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FilesystemView {
    /// The agent's state directory, which is hidden.
    pub(crate) hidden: PathBuf,
    /// The directories to expose at their own paths.
    pub(crate) shown: Vec<PathBuf>,
    /// The directory on the host that holds the job's [`PRIVATE_DIRECTORIES`], and its runtime directory `run`.
    pub(crate) private: PathBuf,
    /// The home directory of the job's user.
    pub(crate) home: PathBuf,
    /// Additional short paths for exposed directories, as pairs of the short path and the directory.
    #[serde(default)]
    pub(crate) short_paths: Vec<(PathBuf, PathBuf)>,
    /// The directories to expose read-only at their own paths.
    #[serde(default)]
    pub(crate) tools: Vec<PathBuf>,
    /// The device nodes that the job must not open.
    #[serde(default)]
    pub(crate) hidden_devices: Vec<PathBuf>,
    /// For an entered job, the pool's extra directories.
    #[serde(default)]
    pub(crate) folders: Vec<PathBuf>,
    /// Whether the host is read-only, except for `shown` and `shared`.
    #[serde(default)]
    pub(crate) is_read_only: bool,
    /// The files and directories of the host that the job shares with others, and may write to.
    #[serde(default)]
    pub(crate) shared: Vec<PathBuf>,
    /// The files and directories that are read-only, even if the host is not.
    #[serde(default)]
    pub(crate) guarded: Vec<PathBuf>,
}

/// Enters new mount and IPC namespaces and builds the job's view of the file system in them.
pub(super) fn enter_filesystem_view(view: &FilesystemView, containment: &Containment) -> io::Result<ViewUpkeep> {
    let uid = containment.uid;
    // The job must be able to traverse the directories created here, whatever the agent's umask is.
    rustix::process::umask(UMASK);
    unshare_mounts(UnshareFlags::NEWIPC)?;

    // Do this first, so that it also applies to any exposed directory that contains such a node.
    view.hidden_devices.iter().try_for_each(|node| disable_device(node))?;
    let mut shown = Vec::new();
    let short_paths = view.short_paths.iter().map(|(short, directory)| (short, directory));
    for (point, directory) in view.shown.iter().map(|directory| (directory, directory)).chain(short_paths) {
        shown.push((point.clone(), clone_mount_tree(directory)?));
    }
    let own = clone_private_directories(view)?;
    let user_directories = resolve_directory(USER_RUNTIME_DIRECTORIES).filter(|_| view.is_read_only);
    if let Some(parent) = &user_directories {
        let user = uid.unwrap_or(rustix::process::geteuid().as_raw());
        shown.push((parent.join(user.to_string()), clone_mount_tree(&view.private.join("run"))?));
    }

    // The guards apply to the paths that are cloned from here on, but not to the job's own directories.
    read_only::guard(&view.guarded)?;
    let mut linked = Vec::new();
    for path in view.tools.iter().chain(&view.shared) {
        let real = fs::canonicalize(path).map_err(|error| path_error("open", path, error))?;
        let tree = clone_path(&real)?;
        if !view.shared.contains(path) {
            make_read_only(&tree, path)?;
        }
        linked.extend((real != *path).then(|| (path, real.clone())));
        shown.push((real, tree));
    }
    shown.sort_by(|(one, _), (two, _)| one.cmp(two));
    let memory = resolve_directory(SHARED_MEMORY_DIRECTORY);
    let directories_to_hide = directories_to_hide(view, |directory| uid.is_none() || directory.mode() & 0o001 != 0)?;
    if view.is_read_only {
        read_only::protect_host()?;
    }

    for (point, clone_mount_tree) in &own {
        attach_mount(clone_mount_tree, point)?;
    }
    let is_already_covered =
        |point: &Path| own.iter().map(|(own, _)| own).chain(&memory).any(|own| point.starts_with(own));
    if let Some(memory) = &memory {
        mount("tmpfs", memory, MountFlags::NOSUID | MountFlags::NODEV, "mode=1777")?;
    }
    let unused = DATABASE_DIRECTORIES.into_iter().filter(|directory| !may_contain_socket(directory));
    for sockets in unused.chain([SCREEN_DIRECTORY]).filter_map(resolve_directory).filter(|_| view.is_read_only) {
        mount("tmpfs", &sockets, MountFlags::NOSUID | MountFlags::NODEV, "mode=1777")?;
    }
    for cover in directories_to_hide.iter().filter(|cover| !is_already_covered(cover)).chain(&user_directories) {
        mount("tmpfs", cover, MountFlags::NOSUID | MountFlags::NODEV, "mode=0755")?;
    }
    let copies = replace_system_files(view, containment)?;
    for (point, tree) in &shown {
        // This only creates paths below a hidden directory. Elsewhere they already exist.
        create_mount_point(point, is_directory(tree)).map_err(|error| path_error("way to", point, error))?;
        attach_mount(tree, point)?;
    }
    // A symlink in the operator's path may have been hidden.
    for (path, real) in linked.iter().filter(|(path, _)| !path.exists()) {
        create_mount_point(path, real.is_dir()).map_err(|error| path_error("way to", path, error))?;
        attach_mount(&clone_path(real)?, path)?;
    }
    mount_kernel_file_systems()?;
    ViewUpkeep::new(copies)
}

fn may_contain_socket(directory: &str) -> bool {
    let is_socket = |entry: fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_socket());
    fs::read_dir(directory).ok().is_none_or(|entries| entries.flatten().any(is_socket))
}

/// Covers the files in /etc that describe the job's user and network with read-only copies. Returns each path with its
/// copy.
fn replace_system_files(view: &FilesystemView, containment: &Containment) -> io::Result<Vec<(PathBuf, File)>> {
    let mut files = Vec::new();
    if containment.uid.is_some() || view.is_read_only {
        if let Some(service) = resolve_directory(NSCD_DIRECTORY) {
            match mount("tmpfs", &service, MountFlags::NOSUID | MountFlags::NODEV, "mode=0755") {
                // The daemon has just exited.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                mounted => mounted?,
            }
        }
        files.extend(user_names::user_databases(containment.uid, &view.home)?);
    }
    // A job that may change the host keeps the real file.
    if containment.network.is_some() && view.is_read_only {
        files.extend(network::hosts_in_host_view());
    }
    // In a user namespace, root's files seem to belong to `nobody`, and ssh refuses to include those.
    if !rustix::process::geteuid().is_root() {
        let included = fs::read_dir("/etc/ssh/ssh_config.d").into_iter().flatten().flatten();
        files.extend(included.filter_map(|entry| Some((entry.path(), fs::read(entry.path()).ok()?))));
    }

    let mut copies = Vec::new();
    for (number, (path, text)) in files.into_iter().enumerate() {
        let copy = view.hidden.join(format!(".etc-{number}"));
        let written = fs::create_dir_all(&view.hidden).and_then(|()| fs::write(&copy, text));
        let copy = written.and_then(|()| File::open(&copy)).map_err(|error| path_error("write", &copy, error))?;
        cover_file(&path, &copy)?;
        copies.push((path, copy));
    }
    Ok(copies)
}

/// Mounts `copy` read-only at `path`, unless it is there already.
fn cover_file(path: &Path, copy: &File) -> io::Result<()> {
    if fs::symlink_metadata(path).map(|it| (it.dev(), it.ino()))? == open::device_and_inode(copy.as_fd())? {
        return Ok(());
    }
    let file = clone_opened(copy)?;
    make_read_only(&file, path).and_then(|()| attach_mount(&file, path))
}

/// Creates a directory or an empty file with its parents, unless the path exists.
fn create_mount_point(point: &Path, is_directory: bool) -> io::Result<()> {
    match point.parent() {
        _ if point.exists() => Ok(()),
        Some(parent) if !is_directory => fs::create_dir_all(parent).and_then(|()| fs::write(point, "")),
        _ => fs::create_dir_all(point),
    }
}

fn is_directory(file: &OwnedFd) -> bool {
    rustix::fs::fstat(file).is_ok_and(|status| FileType::from_raw_mode(status.st_mode) == FileType::Directory)
}

/// Enters a new mount namespace, and the `other` new namespaces.
pub(super) fn unshare_mounts(other: UnshareFlags) -> io::Result<()> {
    super::unshare(UnshareFlags::NEWNS | other).map_err(|error| path_error("unshare", Path::new("/"), error))?;
    // Propagate mounts inward only, so that anything an operator unmounts does not stay busy in here.
    let flags = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", flags).map_err(|error| path_error("no propagation", Path::new("/"), error.into()))
}

/// Returns the mount point and a detached mount of each of the job's [`PRIVATE_DIRECTORIES`].
fn clone_private_directories(view: &FilesystemView) -> io::Result<Vec<(PathBuf, OwnedFd)>> {
    let existing = PRIVATE_DIRECTORIES.into_iter().filter_map(|(point, name)| Some((resolve_directory(point)?, name)));
    existing.map(|(point, name)| Ok((point, clone_mount_tree(&view.private.join(name))?))).collect()
}

/// Mounts the file systems that show the job's message queues and processes.
fn mount_kernel_file_systems() -> io::Result<()> {
    if let Some(queues) = resolve_directory(MQUEUE_DIRECTORY) {
        mount("mqueue", &queues, MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC, "")?;
    }
    mount("proc", Path::new("/proc"), MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC, "")
}

/// Returns the directories to hide in a job's mount namespace, which include the agent's state directory.
///
/// An exposed directory may have ancestors that the job's user cannot enter, according to `may_enter`. The outermost
/// of those is hidden too. Nested results are dropped, since hiding a directory hides everything below it.
fn directories_to_hide(
    view: &FilesystemView,
    may_enter: impl Fn(&fs::Metadata) -> bool,
) -> io::Result<BTreeSet<PathBuf>> {
    let mut directories_to_hide = BTreeSet::from([view.hidden.clone()]);
    for directory in view.shown.iter().chain(&view.tools).chain(&view.shared) {
        let mut ancestors: Vec<&Path> = directory.ancestors().skip(1).collect();
        ancestors.reverse();
        for part in ancestors {
            if !may_enter(&fs::metadata(part).map_err(|error| path_error("way to", directory, error))?) {
                if part == Path::new("/") {
                    return Err(io::Error::new(
                        io::ErrorKind::PermissionDenied,
                        "other users are not allowed to enter /",
                    ));
                }
                directories_to_hide.insert(part.to_path_buf());
                break;
            }
        }
    }
    let all = directories_to_hide.clone();
    directories_to_hide.retain(|cover| !all.iter().any(|other| other != cover && cover.starts_with(other)));
    Ok(directories_to_hide)
}

/// Makes every attempt to open a device node fail. Mounting /dev/null over it would let writes appear to succeed.
fn disable_device(node: &Path) -> io::Result<()> {
    let flags = MountFlags::BIND | MountFlags::NODEV | MountFlags::NOSUID;
    match rustix::mount::mount_bind(node, node).and_then(|()| rustix::mount::mount_remount(node, flags, "")) {
        // The device has been unplugged.
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(path_error("hide", node, error.into())),
    }
}

/// Resolves a host directory that may be a symlink. Returns `None` if it does not exist.
fn resolve_directory(name: &str) -> Option<PathBuf> {
    fs::canonicalize(name).ok().filter(|path| path.is_dir())
}

/// Returns a detached clone of a directory and all the mounts below it.
fn clone_mount_tree(directory: &Path) -> io::Result<OwnedFd> {
    let missing = || io::Error::from(io::ErrorKind::NotFound);
    let opened = match open::open_directory(directory, true) {
        Err(error) if error.raw_os_error() == Some(Errno::NOSYS.raw_os_error()) => {
            open::open_directory(directory, false)
        }
        opened => opened,
    };
    let opened =
        opened.and_then(|opened| opened.ok_or_else(missing)).map_err(|error| path_error("open", directory, error))?;
    clone_opened(opened).map_err(|error| path_error("copy", directory, error))
}

/// Returns a detached clone of an opened file, or of an opened directory and the mounts below it.
fn clone_opened(file: impl AsFd) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    Ok(rustix::mount::open_tree(file, c"", flags | OpenTreeFlags::AT_RECURSIVE)?)
}

/// Makes a detached clone of `path` read-only.
fn make_read_only(tree: &OwnedFd, path: &Path) -> io::Result<()> {
    match syscalls::mount_setattr(tree.as_fd(), MountAttrFlags::MOUNT_ATTR_RDONLY, None) {
        // Before Linux 5.12, only the permissions of the files protect them.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOSYS) => Ok(()),
        result => result.map_err(|error| path_error("make read-only", path, error)),
    }
}

/// Returns a detached clone of a file, a symlink or a directory with the mounts below it.
fn clone_path(path: &Path) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
    rustix::mount::open_tree(CWD, path, flags | OpenTreeFlags::AT_RECURSIVE)
        .map_err(|error| path_error("copy", path, error.into()))
}

fn attach_mount(clone_mount_tree: &OwnedFd, point: &Path) -> io::Result<()> {
    let placed = rustix::mount::move_mount(clone_mount_tree, c"", CWD, point, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH);
    placed.map_err(|error| path_error("place", point, error.into()))
}

fn mount(kind: &str, point: &Path, flags: MountFlags, options: &str) -> io::Result<()> {
    let options = std::ffi::CString::new(options)?;
    let mounted = rustix::mount::mount(kind, point, kind, flags, options.as_c_str());
    mounted.map_err(|error| path_error(kind, point, error.into()))
}

fn path_error(what: &str, path: &Path, error: io::Error) -> io::Error {
    trial::with_context(format_args!("{what} {}", path.display()), &error)
}
