//! Moves a command into its lease's fresh root file system.
//!
//! ```text
//!   supervisor: waits for the maker ──> once per lease: mounts /work, and HOME with its caches
//!               ──> init in the root's pid namespace
//!   init: enters the job's cgroup and all other namespaces ──> becomes root there ──> job
//! ```
//!
//! The lease's directories are mounted last, because a root may be created before its lease, and the caches in them
//! depend on the job key.
//!
//! # Invariants
//!
//! * No process in the root can inspect a process that is still entering it.
//! * The host's privileges are only used in the root before the lease's first command.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, Mode, OFlags, ResolveFlags};
use rustix::mount::{MountAttrFlags, UnmountFlags};
use rustix::process::{DumpableBehavior, Pid, PidfdFlags};
use rustix::thread::{LinkNameSpaceType, ThreadNameSpaceType, UnshareFlags};
use serde::{Deserialize, Serialize};

use super::layers::{attach_mount, clone_mount, mount_overlay};
use super::mount_points::open_mount_point;
use super::{
    ErrorContext as _, HOME_DIRECTORY, LOCK_FILE, OUTCOME_FILE_FOR_SEPARATE_DISK, RootCreationResult, RootSpec,
    UPPER_LAYER, WORK_DIRECTORY, cached_home, daemon_sockets, ids, resource_limits,
};
use crate::os::cgroup::{self, Cgroup};
use crate::os::process::Id;
use crate::os::record;
use crate::sandbox::unshare;

/// The marker file in the directory of a fresh root file system which shows that the lease's directories have been
/// mounted in it.
const LEASE_MOUNTED_MARKER: &str = "given";
/// The file in the directory of a fresh root file system that records how much CPU time its processes used before the
/// job started.
const START_CPU_TIME_FILE: &str = "start-cpu-time.json";
/// The temporary mount point of the lease's directory in the job's root file system. It is needed because an overlay's
/// layers must all be in one mount namespace.
const LEASE_MOUNT_POINT: &str = "/run/.remuda-lease";
/// The file system type of devpts (`DEVPTS_SUPER_MAGIC` in linux/magic.h).
const DEVPTS_MAGIC: rustix::fs::FsWord = 0x1cd1;

/// A lease's fresh root file system, and the lease's files to mount in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseRootFs {
    /// The directory on the host that holds the root file system's layers and state.
    pub(crate) folder: PathBuf,
    /// The cgroup that contains the processes in the root file system.
    pub(crate) group: PathBuf,
    pub(crate) spec: RootSpec,
    /// The lease's directory, which contains `work` and `home`.
    pub(crate) lease: PathBuf,
    /// The file on the host in which the job may declare its worker unfit.
    pub(crate) outcome: PathBuf,
    /// Whether `home` contains caches, which are kept after the job.
    pub(crate) has_caches: bool,
}

impl LeaseRootFs {
    /// Waits until the root file system has been created, and mounts the lease's directories in it if needed. Returns
    /// the root's init process.
    pub(crate) fn wait_until_ready(&self) -> io::Result<Id> {
        let lock = File::open(self.folder.join(LOCK_FILE))?;
        rustix::io::retry_on_intr(|| rustix::fs::flock(&lock, FlockOperation::LockExclusive))?;
        let root_init = match RootCreationResult::read(&self.folder) {
            Some(RootCreationResult::Failed(why)) => return Err(io::Error::other(why)),
            Some(made) => made.live_init_process().ok_or_else(|| {
                io::Error::other("the lease's fresh root file system is gone, because its init process has exited")
            })?,
            None => return Err(io::Error::other("the creation of the lease's fresh root file system did not finish")),
        };
        if !self.folder.join(LEASE_MOUNTED_MARKER).try_exists()? {
            // Use a temporary thread, because it has to enter the root's mount namespace.
            let mounted = std::thread::scope(|scope| scope.spawn(|| self.mount_lease_directories(root_init)).join());
            mounted
                .unwrap_or_else(|_| Err(io::Error::other("the thread that mounts the lease's directories panicked")))?;
            crate::failpoint::hit("agent.root.after_folders");
            // If this fails, the job still runs, and only its CPU time is unknown.
            let _ = self.record_start_cpu_time();
            record::create_private_file(&self.folder.join(LEASE_MOUNTED_MARKER))?;
        }
        Ok(root_init)
    }

    /// Records the CPU time that processes in the root file system have used so far, mostly for the pool's `root.start`
    /// command, so that it is not charged to the job.
    pub(crate) fn record_start_cpu_time(&self) -> io::Result<()> {
        let used = cgroup::cpu_time(&self.group.join("job")).ok_or(io::ErrorKind::NotFound)?;
        record::write_unsynced(&self.folder.join(START_CPU_TIME_FILE), &used)
    }

    /// Returns the CPU time that processes in the root file system used before it was given to the job, or `None` if
    /// that has not happened yet.
    pub(crate) fn start_cpu_time(&self) -> Option<Duration> {
        record::read(&self.folder.join(START_CPU_TIME_FILE)).ok().flatten()
    }

    fn mount_lease_directories(&self, root_init: Id) -> io::Result<()> {
        let ids = Some(self.spec.ids);
        let has_own_disk = self.spec.size_bytes > 0;
        if has_own_disk {
            File::create(&self.outcome)?;
            chown(&self.outcome, ids, ids)?;
        }

        // Clone the mounts first, because the host's paths are not visible in the root's mount namespace.
        let work = clone_mount(&if has_own_disk { self.outcome.clone() } else { self.lease.join("work") }, false)?;
        crate::os::syscalls::mount_setattr(work.as_fd(), MountAttrFlags::MOUNT_ATTR_NODEV, None)?;
        let lease = self.has_caches.then(|| clone_mount(&self.lease, false)).transpose()?;
        let may_hide_sockets = self.has_caches && !has_own_disk && !self.spec.start.is_empty();
        let upper_layer = may_hide_sockets.then(|| File::open(self.folder.join(UPPER_LAYER))).transpose()?;

        let mounts = File::open(format!("/proc/{}/ns/mnt", root_init.pid))?;
        unshare(UnshareFlags::FS)?;
        rustix::thread::move_into_link_name_space(mounts.as_fd(), Some(LinkNameSpaceType::Mount))?;

        // Create files as the job's user, because the root's file systems cannot store files owned by the host's root.
        let as_job = |make: &dyn Fn() -> io::Result<()>| {
            let user = rustix::fs::Uid::from_raw(self.spec.ids);
            let group = rustix::fs::Gid::from_raw(self.spec.ids);
            rustix::thread::set_thread_res_gid(None, group, None)?;
            rustix::thread::set_thread_res_uid(None, user, None)?;
            let made = make();
            rustix::thread::set_thread_res_uid(None, rustix::fs::Uid::ROOT, None)?;
            rustix::thread::set_thread_res_gid(None, rustix::fs::Gid::ROOT, None)?;
            made
        };

        if has_own_disk {
            as_job(&|| File::create(OUTCOME_FILE_FOR_SEPARATE_DISK).map(drop))?;
            attach_mount(&work, OUTCOME_FILE_FOR_SEPARATE_DISK).context(WORK_DIRECTORY)?;
        } else {
            enter_mount_point(WORK_DIRECTORY).and_then(|()| attach_mount(&work, ".")).context(WORK_DIRECTORY)?;
        }

        let Some(lease) = lease else { return Ok(()) };
        enter_mount_point(HOME_DIRECTORY).context(HOME_DIRECTORY)?;
        as_job(&|| fs::create_dir(LEASE_MOUNT_POINT))?;
        attach_mount(&lease, LEASE_MOUNT_POINT)?;
        let home = self.mount_home_overlay().context(HOME_DIRECTORY);
        rustix::mount::unmount(LEASE_MOUNT_POINT, UnmountFlags::DETACH)?;
        home.and(as_job(&|| fs::remove_dir(LEASE_MOUNT_POINT)))?;

        // Search only now, because a daemon may still be starting. The current directory is beneath the overlay.
        let Some(upper_layer) = upper_layer else { return Ok(()) };
        let home = std::env::current_dir()?;
        let sockets = daemon_sockets::find(upper_layer, &home).context(HOME_DIRECTORY)?;
        if !sockets.is_empty() {
            as_job(&|| fs::create_dir_all(cached_home::ORIGINAL_HOME))?;
            let point = open_mount_point(Path::new(cached_home::ORIGINAL_HOME))?;
            let original = clone_mount(Path::new("."), false)?;
            rustix::process::fchdir(point)?;
            attach_mount(&original, ".")?;
            daemon_sockets::link_to_originals(&home, &sockets, self.spec.ids).context(HOME_DIRECTORY)?;
        }
        Ok(())
    }

    /// Overlays the lease's `home` directory on the home directory in the root file system, which may contain tools
    /// from the template. The root's home directory must be the current directory.
    fn mount_home_overlay(&self) -> io::Result<()> {
        let mut below: Vec<_> =
            self.spec.show.iter().chain(&self.spec.further).filter(|at| at.starts_with(HOME_DIRECTORY)).collect();
        below.sort();
        let below =
            below.into_iter().map(|point| Ok((point, clone_mount(point, true)?))).collect::<io::Result<Vec<_>>>()?;
        cached_home::remove_overrides(Path::new(LEASE_MOUNT_POINT), Path::new("."))?;
        let work = format!("{LEASE_MOUNT_POINT}/overlay-{}", std::process::id());
        fs::create_dir(&work)?;
        // Copy whole files up (no metacopy), because caches outlive the template.
        let options = "redirect_dir=on,metacopy=off,index=off,volatile";
        mount_overlay(".", &format!("{LEASE_MOUNT_POINT}/home"), &format!("lowerdir=.,workdir={work},{options}"))?;
        below.iter().try_for_each(|(point, mount)| attach_mount(mount, point))
    }

    /// Opens the master side of a new terminal in the job's root file system. One of the host's terminals would have no
    /// device name there.
    pub(crate) fn open_terminal(root_init: Id) -> io::Result<OwnedFd> {
        let root =
            rustix::fs::open(format!("/proc/{}/root", root_init.pid), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        let handle = rustix::fs::openat2(root, "dev/pts/ptmx", flags, Mode::empty(), resolve).context("/dev/pts")?;
        // Check the file system, because the job may have mounted something else there.
        if rustix::fs::fstatfs(&handle)?.f_type != DEVPTS_MAGIC {
            return Err(io::Error::other("/dev/pts is not a devpts file system"));
        }
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        Ok(rustix::fs::open(crate::os::open::proc_path(handle.as_fd()), flags, Mode::empty())?)
    }

    /// Moves this process into the job's cgroup and applies the job's limits, which its children inherit.
    pub(crate) fn enter_cgroup(&self) -> io::Result<()> {
        let job = Cgroup::at(self.group.join("job"));
        // Create the cgroup again, since the job may have emptied and removed it.
        job.child("init").create().and_then(|()| job.child("init").enter()).context("cgroup")?;
        self.spec.memory.iter().for_each(|limit| limit.repeat_in_child(&job, &job.child("init")));
        resource_limits::lift_hard_limits();
        resource_limits::set_job_limits(self.spec.processes)
    }

    /// Joins the remaining namespaces of the fresh root file system and becomes their root user. This process must
    /// already be in the root's pid namespace.
    pub(crate) fn enter(&self) -> io::Result<()> {
        use ThreadNameSpaceType as Kind;
        let make_undumpable = || rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable);
        let mut all = Kind::USER | Kind::MOUNT | Kind::INTER_PROCESS_COMMUNICATION;
        all |= Kind::HOST_NAME_AND_NIS_DOMAIN_NAME | Kind::CONTROL_GROUP;
        all.set(Kind::NETWORK, self.spec.network.is_own);
        make_undumpable()?;
        let root_init = rustix::process::pidfd_open(Pid::INIT, PidfdFlags::empty())?;
        rustix::thread::move_into_thread_name_spaces(root_init.as_fd(), all).context("enter the root")?;
        ids::become_root()?;
        // Changing the user resets the dumpable flag to the host's default, so clear it again.
        Ok(make_undumpable()?)
    }
}

/// Makes a mount point the current directory, so that its path is resolved only once.
fn enter_mount_point(path: &str) -> io::Result<()> {
    Ok(rustix::process::fchdir(open_mount_point(Path::new(path))?)?)
}

/// Returns `true` if the root file system in this directory has been given to a job, which may have changed anything in
/// it.
pub(crate) fn is_root_in_use(directory: &Path) -> bool {
    directory.join(LEASE_MOUNTED_MARKER).exists()
}
