//! Creates the mounts of a fresh root file system that require the host's privileges. The process that creates the root
//! stages them side by side in its own mount namespace, and the root's first process moves them into place.
//!
//! ```text
//!   l0, l1, ...      the layers, with their owners mapped to the root's IDs ──┐
//!   disk             the root's directory, or a file system image in it ─────┴─> root: the overlay
//!   0, 1, ...        one for each of `points`
//! ```
//!
//! The kernel locks these mounts in child namespaces, so a job cannot make them writable or see what is beneath them.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, MountFlags, MoveMountFlags, OpenTreeFlags};

use super::ids::Namespaces;
use super::{ErrorContext as _, RootSpec, WORK_DIRECTORY, devices};
use crate::os::syscalls::mount_setattr;

/// The name of the mount point at which the overlay is prepared before it becomes the job's `/`.
pub(super) const OVERLAY_MOUNT_NAME: &str = "root";
/// The overlay's mount options. They allow renaming template directories, make `chown` copy no data, and skip syncing,
/// since no root survives a crash.
const OVERLAY_OPTIONS: &str = "redirect_dir=on,metacopy=on,index=off,xino=auto,volatile";
/// The directories, with their modes, that bypass the overlay. Container engines create overlays in them, which cannot
/// be stacked on another overlay.
const NON_OVERLAY_DIRECTORIES: [(&str, u32); 5] = [
    ("/tmp", 0o1777),
    ("/var/tmp", 0o1777),
    ("/var/lib/docker", 0o711),
    ("/var/lib/containerd", 0o711),
    ("/var/lib/containers", 0o755),
];

/// The source of a mount in a fresh root file system.
pub(super) enum MountSource {
    /// A directory with this mode on the root file system's writable disk, bypassing the overlay.
    Plain(u32),
    Devices,
    /// The host's /sys. A fresh root file system only gets its own if it has a private network.
    Sys,
    /// The host directory at the same path, read-only. Owners are not mapped, so that the job's root user cannot read
    /// files reserved for the host's.
    Shown,
    Extra,
}

/// Returns the mount points in a fresh root file system and their sources, parents first.
pub(super) fn mount_points(spec: &RootSpec) -> Vec<(PathBuf, MountSource)> {
    let work = (spec.size_bytes > 0).then_some((WORK_DIRECTORY, 0o755));
    let plain =
        NON_OVERLAY_DIRECTORIES.into_iter().chain(work).map(|(point, mode)| (point.into(), MountSource::Plain(mode)));
    let mut points: Vec<(PathBuf, MountSource)> = plain.chain([("/dev".into(), MountSource::Devices)]).collect();
    points.extend((!spec.network.is_own).then(|| ("/sys".into(), MountSource::Sys)));
    points.extend(spec.show.iter().map(|directory| (directory.clone(), MountSource::Shown)));
    points.extend(spec.further.iter().map(|directory| (directory.clone(), MountSource::Extra)));
    points.sort_by(|(one, _), (other, _)| one.cmp(other));
    points
}

/// Creates all mounts of a fresh root file system in subdirectories of the current directory, from where they are later
/// moved into place. The current directory must be empty and inside `directory`, which holds the root's files on the
/// host.
pub(super) fn prepare_root_mounts(directory: &Path, spec: &RootSpec, user_namespace: &File) -> io::Result<()> {
    let lower = mount_lower_layers(spec, user_namespace)?;
    mount_writable_disk(directory, spec.size_bytes)?;
    let create_owned = |name: &str, mode: u32| {
        fs::create_dir(name)?;
        chown(name, Some(spec.ids), Some(spec.ids))?;
        fs::set_permissions(name, fs::Permissions::from_mode(mode))
    };

    create_owned(super::UPPER_LAYER, 0o755)?;
    ["disk/overlay", OVERLAY_MOUNT_NAME].into_iter().try_for_each(fs::create_dir)?;
    let options = format!("lowerdir={lower},workdir=disk/overlay,{OVERLAY_OPTIONS}");
    mount_overlay(OVERLAY_MOUNT_NAME, super::UPPER_LAYER, &options).map_err(|error| {
        match Errno::from_io_error(&error) {
            Some(Errno::INVAL) => unsupported_error("does not support overlays with ID-mapped owners"),
            Some(Errno::NODEV) => io::Error::other("the kernel has no overlay file system"),
            _ => crate::sandbox::trial::with_context("overlay", &error),
        }
    })?;

    let read_only = MountAttrFlags::MOUNT_ATTR_RDONLY | MountAttrFlags::MOUNT_ATTR_NOSUID;
    for (number, (point, source)) in mount_points(spec).into_iter().enumerate() {
        let name = number.to_string();
        let staged = match source {
            MountSource::Plain(mode) => {
                let plain = format!("disk/{}", point.to_string_lossy()[1..].replace('/', "-"));
                create_owned(&plain, mode)
                    .and_then(|()| bind_mount(Path::new(&plain), &name, MountAttrFlags::empty(), false))
                    .and_then(|()| clear_mount_flags(&name))
            }
            MountSource::Devices => fs::create_dir(&name).and_then(|()| {
                rustix::mount::mount("tmpfs", &name, "tmpfs", MountFlags::NOSUID, c"mode=0755,size=64m")?;
                devices::populate_dev(Path::new(&name), &spec.devices, spec.ids)
            }),
            MountSource::Sys => bind_mount(&point, &name, read_only, false),
            MountSource::Shown => bind_mount(&point, &name, read_only, true),
            MountSource::Extra => bind_mount(&point, &name, MountAttrFlags::MOUNT_ATTR_NOSUID, true),
        };
        staged.context(point.display())?;
    }
    Ok(())
}

/// Mounts the layers of the template or image, and returns the overlay's list of lower directories.
fn mount_lower_layers(spec: &RootSpec, user_namespace: &File) -> io::Result<String> {
    // The files of a base layer have the IDs that they get in the root. The others belong to a range of host IDs.
    let map_owners = |owner: u32| Namespaces::create(owner, spec, false).map(|namespaces| namespaces.user);
    let image = spec.image.as_ref().map(|image| map_owners(image.owner)).transpose()?;
    let prepared = spec.prepared_by.map(map_owners).transpose()?;
    let mut names = Vec::new();
    for (number, layer) in spec.layer_directories().iter().rev().enumerate() {
        let owners = prepared.as_ref().filter(|_| number == 0).or(image.as_ref()).unwrap_or(user_namespace);
        let name = format!("l{number}");
        mount_id_mapped_layer(layer, &name, owners)?;
        names.push(name);
    }
    Ok(names.join(":"))
}

/// Mounts a volatile overlay whose upper layer is the directory `upper`.
pub(crate) fn mount_overlay(point: &str, upper: &str, options: &str) -> io::Result<()> {
    let options = std::ffi::CString::new(format!("upperdir={upper},{options}"))?;
    let mount = || rustix::mount::mount("overlay", point, "overlay", MountFlags::NODEV, options.as_c_str());
    match mount() {
        // After a write error anywhere on the disk, the kernel refuses volatile overlays until `syncfs` has reported
        // it.
        Err(Errno::IO) => {
            let _ = rustix::fs::syncfs(File::open(upper)?);
            Ok(mount()?)
        }
        mounted => Ok(mounted?),
    }
}

/// Returns a detached clone of the mount at `path`. If `recursive` is set, the clone includes the mounts below it.
pub(super) fn clone_mount(path: &Path, recursive: bool) -> io::Result<OwnedFd> {
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    flags.set(OpenTreeFlags::AT_RECURSIVE, recursive);
    Ok(rustix::mount::open_tree(CWD, path, flags)?)
}

pub(super) fn attach_mount(tree: &OwnedFd, point: impl AsRef<Path>) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    Ok(rustix::mount::move_mount(tree, c"", CWD, point.as_ref(), flags)?)
}

fn bind_mount(directory: &Path, name: &str, flags: MountAttrFlags, recursive: bool) -> io::Result<()> {
    let tree = clone_mount(&directory.join("."), recursive)?;
    mount_setattr(tree.as_fd(), flags | MountAttrFlags::MOUNT_ATTR_NODEV, None)?;
    fs::create_dir(name)?;
    attach_mount(&tree, name)
}

/// Removes `nodev`, `nosuid` and `noexec` from the mount at `name`. Use this only for a directory that starts empty, in
/// which a job cannot create a device.
///
/// The kernel would lock these flags, and container engines drop them when they remount a directory read-only.
fn clear_mount_flags(name: &str) -> io::Result<()> {
    Ok(rustix::mount::mount_remount(name, MountFlags::BIND, c"")?)
}

/// Mounts one layer of a template for use in the overlay, with its file owners mapped through this user namespace.
fn mount_id_mapped_layer(layer: &Path, name: &str, user_namespace: &File) -> io::Result<()> {
    let tree = clone_mount(layer, false).context(layer.display())?;
    let flags = MountAttrFlags::MOUNT_ATTR_RDONLY | MountAttrFlags::MOUNT_ATTR_NODEV;
    mount_setattr(tree.as_fd(), flags, Some(user_namespace.as_fd())).map_err(|error| {
        match Errno::from_io_error(&error) {
            Some(Errno::NOSYS | Errno::INVAL) => unsupported_error("cannot map owners of files"),
            Some(Errno::PERM) => {
                io::Error::other("the agent must run as root on the host itself: it cannot create ID-mapped mounts")
            }
            _ => error,
        }
    })?;
    fs::create_dir(name)?;
    attach_mount(&tree, name)
}

/// Explains an EINVAL, which can mean either that the kernel is too old or that the file system lacks a feature.
fn unsupported_error(what: &str) -> io::Error {
    unsupported_on_kernel(&rustix::system::uname().release().to_string_lossy(), what)
}

fn unsupported_on_kernel(release: &str, what: &str) -> io::Error {
    let mut numbers = release.split(['.', '-']).map(|number| number.parse::<u32>().unwrap_or(0));
    let major = numbers.next().unwrap_or(0);
    let minor = numbers.next().unwrap_or(0);
    io::Error::other(if (major, minor) < (5, 19) {
        format!("Linux {major}.{minor} {what}: a fresh root needs 5.19")
    } else {
        format!("the file system of state_dir {what}: put it on ext4, xfs or btrfs")
    })
}

/// Mounts the writable disk of a fresh root file system. A size-limited disk is a file system in a sparse file, which
/// works on every host, whereas project quotas need a mount option that few hosts set.
fn mount_writable_disk(directory: &Path, size_bytes: u64) -> io::Result<()> {
    fs::create_dir(directory.join("disk"))?;
    if size_bytes == 0 {
        return bind_mount(&directory.join("disk"), "disk", MountAttrFlags::empty(), false);
    }
    let image = directory.join("disk/image");
    File::create(&image)?.set_len(size_bytes).context("root.size_bytes")?;
    fs::create_dir("disk")?;
    let format =
        ["-qF", "-m0", "-T", "default", "-O", "^has_journal,^resize_inode", "-E", "lazy_itable_init,nodiscard"];
    let arguments = |arguments: &[&'static str]| arguments.iter().map(|word| OsStr::new(*word)).collect::<Vec<_>>();
    run_disk_setup_tool("mkfs.ext4", &[&arguments(&format)[..], &[image.as_os_str()]].concat())?;
    let options = arguments(&["-n", "-t", "ext4", "-o", "loop,nodev,nobarrier,noinit_itable,discard"]);
    run_disk_setup_tool("mount", &[&options[..], &[image.as_os_str(), OsStr::new("disk")]].concat())
}

fn run_disk_setup_tool(program: &str, arguments: &[&OsStr]) -> io::Result<()> {
    let what = format!("root.size_bytes needs {program}");
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").stdin(Stdio::null());
    let output = command.output().context(&what)?;
    let message = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(io::Error::other(format!("{what}: {}", message.trim()))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_an_old_kernel_from_an_unsupported_file_system() {
        let message = |release| unsupported_on_kernel(release, "cannot").to_string();
        assert_eq!(message("5.10.0-32-amd64"), "Linux 5.10 cannot: a fresh root needs 5.19");
        assert_eq!(message("6.1.0"), "the file system of state_dir cannot: put it on ext4, xfs or btrfs");
    }
}
