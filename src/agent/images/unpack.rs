//! The *unpacker*: the helper process that turns one layer's blob into a directory for the store.
//!
//! It mounts an overlay with the parent layers below and the new one on top, and then applies the archive from inside
//! it. A whiteout is therefore an ordinary deletion, and the kernel writes the overlay's metadata.
//!
//! # Invariants
//!
//! * No byte of the layer is read before the process has left the host's files, processes, network and privileges
//!   behind. Links in a layer can therefore lead nowhere but into the image.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::{chown, symlink};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use rustix::mount::{MountPropagationFlags, UnmountFlags};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};
use serde::{Deserialize, Serialize};

use super::PullError;
use super::extract::{self, ExtractLimits, ExtractedLayer};
use crate::os::cgroup::Cgroup;
use crate::os::record;
use crate::sandbox::root::{IMAGE_LAYER_FILES, Namespaces, RootSpec, become_root, mount_overlay};
use crate::sandbox::{HelperTask, Launcher, privileges, unshare};

/// The file in the unpacker's directory that holds its [`UnpackSpec`].
pub(super) const SPEC_FILE: &str = "spec.json";
/// The subdirectory of the unpacker's directory that becomes the layer.
pub(super) const LAYER_DIRECTORY: &str = "layer";

/// The memory limit of the process that unpacks a layer. It needs up to 128 MiB for zstd and a little for each of the
/// layer's files.
const MEMORY_BYTES: u64 = 1 << 30;
/// The process limit of the user that owns the stored image layers. All processes that unpack layers on this host count
/// toward it.
const MAX_PROCESSES: u64 = 4096;
/// The overlay's options. They make the layer self-contained, and keep unmounting from waiting for the disk.
const OVERLAY_OPTIONS: &str = "metacopy=off,redirect_dir=off,index=off,volatile";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UnpackSpec {
    pub(super) cgroup: PathBuf,
    /// The first user ID of the range that owns the files of all stored image layers.
    pub(super) owner: u32,
    /// The directories of the layers beneath the new one, from the bottom up.
    pub(super) parents: Vec<PathBuf>,
    pub(super) limits: ExtractLimits,
}

/// The outcome that the unpacker writes to its standard output, as JSON.
pub(super) type UnpackResult = Result<ExtractedLayer, PullError>;

fn report(result: &UnpackResult) -> ExitCode {
    ExitCode::from(u8::from(serde_json::to_writer(io::stdout(), result).is_err()))
}

/// Unpacks the blob on standard input, as the spec in `directory` describes.
pub(crate) fn unpacker_main(directory: &Path) -> ExitCode {
    match mount_and_run_extractor(directory) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report(&Err(error.into())),
    }
}

fn read_spec(directory: &Path) -> io::Result<UnpackSpec> {
    Ok(record::read(&directory.join(SPEC_FILE))?.ok_or(io::ErrorKind::NotFound)?)
}

/// Mounts an overlay with the new layer on top of its parents, and starts the process that extracts the archive into
/// it. This takes a child process, because only children enter a new pid namespace.
fn mount_and_run_extractor(directory: &Path) -> io::Result<()> {
    let spec = read_spec(directory)?;
    Cgroup::at(spec.cgroup).enter()?;
    rustix::process::umask(privileges::UMASK);
    let owner = RootSpec { ids: spec.owner, processes: MAX_PROCESSES, ..RootSpec::default() };
    let user_namespace = Namespaces::create(0, &owner, false)?.user;
    unshare(UnshareFlags::NEWNS | UnshareFlags::NEWPID | UnshareFlags::NEWNET | UnshareFlags::NEWIPC)?;
    rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    std::env::set_current_dir(directory)?;
    let upper = format!("{LAYER_DIRECTORY}/{IMAGE_LAYER_FILES}");
    [upper.as_str(), "work", "merged", "empty"].into_iter().try_for_each(fs::create_dir_all)?;
    chown(&upper, Some(spec.owner), Some(spec.owner))?;
    // Short names keep the options of an image with many layers within the kernel's limit of one page.
    let mut lower = "empty".to_owned();
    for (number, parent) in spec.parents.iter().enumerate() {
        symlink(parent.join(IMAGE_LAYER_FILES), number.to_string())?;
        lower = format!("{number}:{lower}");
    }
    mount_overlay("merged", &upper, &format!("lowerdir={lower},workdir=work,{OVERLAY_OPTIONS}"))?;
    let user_namespace = format!("/proc/{}/fd/{}", std::process::id(), user_namespace.as_raw_fd()).into();
    let task = HelperTask::ExtractLayer { user_namespace };
    Launcher::reexecuting_current_process().command(&task)?.env_clear().status().map(drop)
}

/// Extracts the layer's archive from standard input into the overlay that was mounted under the current directory.
/// First confines this process to that overlay, as the root user of `user_namespace`.
pub(crate) fn extractor_main(user_namespace: &Path) -> ExitCode {
    let confine = || {
        let spec = read_spec(Path::new("."))?;
        let user_namespace = File::open(user_namespace)?;
        super::limit_memory(MEMORY_BYTES)?;
        std::env::set_current_dir("merged")?;
        rustix::process::pivot_root(".", ".")?;
        rustix::mount::unmount(".", UnmountFlags::DETACH)?;
        std::env::set_current_dir("/")?;
        move_into_link_name_space(user_namespace.as_fd(), Some(LinkNameSpaceType::User))?;
        become_root()?;
        io::Result::Ok((File::from(io::stdin().as_fd().try_clone_to_owned()?), spec.limits))
    };
    report(&confine().map_err(PullError::from).and_then(|(blob, limits)| extract::apply_layer(blob, limits)))
}
