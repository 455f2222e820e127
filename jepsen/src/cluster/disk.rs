//! A replica's disk: an ext4 file system on a loop device, backed by a sparse file.
//!
//! The file system uses delayed allocation and commits its journal only on request or after five minutes, so a
//! simulated power cut really loses unsynced data.
//!
//! # Invariants
//! * The loop device is released automatically when it is unmounted.

use std::fs::File;
use std::io::{ErrorKind, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::fs::FallocateFlags;

use super::kernel;
use super::sandbox::{run_tool, scratch_directory, undo_at_the_end};

/// The size of each disk. It must leave 512 MiB free, which is twice the default `storage.disk_reserve_bytes`. With
/// less, a leader does not retain its log for a follower that is receiving a snapshot.
const DISK_SIZE_MIB: u64 = 1024;
/// How long to retry an unmount while a killed process releases its files.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// A guard that keeps a disk frozen, blocking all writes, until it is dropped.
#[derive(Debug)]
pub(crate) struct FrozenDisk {
    thaw: String,
}

impl Drop for FrozenDisk {
    fn drop(&mut self) {
        if let Err(error) = run_tool(&self.thaw) {
            eprintln!("{error:#}");
        }
    }
}

/// A guard that throttles a disk's writes until it is dropped.
#[derive(Debug)]
pub(crate) struct SlowDisk {
    limits: PathBuf,
    device: String,
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        if let Err(error) = std::fs::write(&self.limits, format!("{} 0", self.device)) {
            eprintln!("cannot remove the write limit of device {}: {error}", self.device);
        }
    }
}

/// Mounts the cgroup v1 blkio controller inside the sandbox and returns its write limit file. Returns `None` if the
/// controller is unavailable.
pub(crate) fn throttle() -> Option<PathBuf> {
    let directory = scratch_directory().join("blkio");
    let limits = directory.join("blkio.throttle.write_bps_device");
    if !limits.exists() {
        std::fs::create_dir_all(&directory).ok()?;
        run_tool(&format!("mount -t cgroup -o blkio remuda-jepsen {}", directory.display())).ok()?;
    }
    limits.exists().then_some(limits)
}

/// A mounted disk.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    image: PathBuf,
    mount: PathBuf,
}

impl Disk {
    /// Creates and mounts an empty disk.
    pub(crate) fn make(id: u64) -> Result<Self> {
        let disk = Self {
            image: scratch_directory().join(format!("disk-{id}.img")),
            mount: scratch_directory().join(format!("disk-{id}")),
        };
        std::fs::create_dir_all(&disk.mount)?;
        disk.format()?;
        disk.mount_image()?;
        Ok(disk)
    }

    /// Returns the disk's mount point.
    pub(crate) fn mount(&self) -> &Path {
        &self.mount
    }

    /// Simulates a power cut: unsynced data is lost, and further writes fail.
    pub(crate) fn cut_power(&self) -> Result<()> {
        kernel::cut_power(&self.mount)
    }

    /// Remounts the disk, as a reboot does. All processes that used it must have exited.
    pub(crate) fn reboot(&self) -> Result<()> {
        self.unmount()?;
        self.mount_image()
    }

    fn unmount(&self) -> Result<()> {
        let began = Instant::now();
        while let Err(error) = run_tool(&format!("umount {}", self.mount.display())) {
            if began.elapsed() > UNMOUNT_TIMEOUT {
                return Err(error);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Fills all free space. Returns `true` if a write then failed because the disk was full.
    pub(crate) fn fill(&self) -> Result<bool> {
        let mut file = File::create(self.filler())?;
        // Allocate most of the space without writing, so that the backing file stays sparse. The rest is written block
        // by block.
        let free = rustix::fs::fstatvfs(&file)?;
        let mut size = free.f_bfree * free.f_frsize;
        while size > 0 && rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, size).is_err() {
            size -= size.div_ceil(16);
        }
        file.seek(SeekFrom::Start(size))?;
        let full = loop {
            if let Err(error) = file.write_all(&[7; 4096]) {
                break error.kind() == ErrorKind::StorageFull;
            }
        };
        Ok(full)
    }

    /// Frees the space that `fill` used.
    pub(crate) fn free_space(&self) -> Result<()> {
        Ok(std::fs::remove_file(self.filler())?)
    }

    /// Blocks all writes until the returned guard is dropped.
    pub(crate) fn freeze(&self) -> Result<FrozenDisk> {
        let thaw = format!("fsfreeze --unfreeze {}", self.mount.display());
        undo_at_the_end(&thaw)?;
        run_tool(&format!("fsfreeze --freeze {}", self.mount.display()))?;
        Ok(FrozenDisk { thaw })
    }

    /// Limits writes to `rate` bytes per second until the returned guard is dropped. Returns `None` if this machine
    /// lacks the blkio cgroup.
    pub(crate) fn slow_down(&self, rate: u64) -> Result<Option<SlowDisk>> {
        let Some(limits) = throttle() else { return Ok(None) };
        let device = std::fs::metadata(&self.mount)?.dev();
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        // Check the device number first, because by the end it may belong to the disk of another harness.
        let mount = self.mount.display();
        let limits_file = limits.display();
        undo_at_the_end(&format!("[ \"$(mountpoint -d {mount})\" != {device} ] || echo {device} 0 >{limits_file}"))?;
        std::fs::write(&limits, format!("{device} {rate}"))?;
        Ok(Some(SlowDisk { limits, device }))
    }

    fn filler(&self) -> PathBuf {
        self.mount.join("filler")
    }

    /// Replaces the disk with an empty one. All processes that used it must have exited.
    pub(crate) fn wipe(&self) -> Result<()> {
        self.unmount()?;
        self.format()?;
        self.mount_image()
    }

    fn format(&self) -> Result<()> {
        File::create(&self.image)?.set_len(DISK_SIZE_MIB << 20)?;
        run_tool(&format!("mkfs.ext4 -q -F -m 0 -E lazy_itable_init=1,lazy_journal_init=1 {}", self.image.display()))
    }

    fn mount_image(&self) -> Result<()> {
        let options = "loop,commit=300,noauto_da_alloc";
        run_tool(&format!("mount -t ext4 -o {options} {} {}", self.image.display(), self.mount.display()))
    }
}
