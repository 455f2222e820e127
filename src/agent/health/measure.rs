//! Measures the host's disk, memory and CPU.
//!
//! Runnable tasks are counted at the moment of measurement, because the load average still reflects the job that has
//! just ended. Available memory is capped by the limits of the agent's cgroup, because inside a container the kernel
//! reports the memory of the whole machine.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::path::Path;

use procfs::{Current as _, LoadAverage};
use remuda_wire::v1::Measures;
use rustix::fs::{Mode, OFlags, StatVfsMountFlags};
use rustix::io::Errno;

use super::memory::available_cgroup_memory;
use crate::host::WorkerPaths;
use crate::os::kernel;

/// Measures workers at one moment. The host is measured only once, and so is each mount.
#[derive(Default)]
pub(crate) struct Measurer {
    host: Option<Measures>,
    /// The measurements by device, and by whether it is mounted read-only.
    disks: BTreeMap<(u64, bool), Measures>,
}

impl Measurer {
    /// Measures the host and the file systems of the worker's own directory and of the pool's `folders`. Each
    /// measurement of a disk is the worst among these.
    pub(crate) fn measure_worker(&mut self, worker_paths: &WorkerPaths, folders: &[String]) -> io::Result<Measures> {
        let mut worst = match self.host {
            Some(host) => host,
            None => *self.host.insert(measure(&worker_paths.folder())?),
        };

        for directory in folders.iter().map(|folder| worker_paths.extra_directory(folder)) {
            // A directory that does not exist yet will be created in its parent.
            let Some(existing) = directory.ancestors().find(|it| it.is_dir()) else { continue };
            let is_read_only = rustix::fs::statvfs(existing)?.f_flag.contains(StatVfsMountFlags::RDONLY);
            let key = (rustix::fs::stat(existing)?.st_dev, is_read_only);
            let disk = match self.disks.entry(key) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(unknown) => *unknown.insert(measure_disk(existing)?),
            };

            worst.disk_free_bytes = worst.disk_free_bytes.min(disk.disk_free_bytes);
            worst.disk_free_permille = worst.disk_free_permille.min(disk.disk_free_permille);
            worst.inodes_free_permille = worst.inodes_free_permille.min(disk.inodes_free_permille);
            worst.read_only = worst.read_only.max(disk.read_only);
        }
        Ok(worst)
    }
}

/// Measures the host and the file system that contains `directory`.
///
/// # Errors
///
/// Returns an error if the file system cannot be queried, or if a file in `/proc` is unreadable or has an unexpected
/// format.
pub fn measure(directory: &Path) -> io::Result<Measures> {
    let (runnable, cpus) =
        parse_runnable_and_cpus(&kernel::read_text("/proc/stat")?).ok_or_else(|| format_error("/proc/stat"))?;

    let meminfo = kernel::read_text("/proc/meminfo")?;
    let memory =
        meminfo_field_kib(&meminfo, "MemAvailable").ok_or_else(|| format_error("/proc/meminfo"))?.saturating_mul(1024);

    let load = LoadAverage::current().map_err(io::Error::other)?;

    Ok(Measures {
        memory_available_bytes: memory.min(available_cgroup_memory().unwrap_or(u64::MAX)),
        // Do not count the current thread.
        runnable_per_cpu_permille: saturate_to_u32(runnable.saturating_sub(1) * 1000 / cpus),
        cpu_pressure_centipercent: read_pressure("cpu"),
        memory_pressure_centipercent: read_pressure("memory"),
        io_pressure_centipercent: read_pressure("io"),
        load1_permille: (load.one * 1000.0).round() as u32,
        swap_used_permille: parse_swap_usage(&meminfo),
        ..measure_disk(directory)?
    })
}

/// Measures only the file system that contains `directory`.
fn measure_disk(directory: &Path) -> io::Result<Measures> {
    let disk = rustix::fs::statvfs(directory)?;
    // A file system without a size, such as ramfs, reports no free blocks either.
    let free_bytes = if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) };
    Ok(Measures {
        disk_free_bytes: free_bytes,
        disk_free_permille: permille(disk.f_bavail, disk.f_blocks),
        inodes_free_permille: permille(disk.f_favail, disk.f_files),
        read_only: Some(is_read_only(directory, disk.f_flag)),
        ..Measures::default()
    })
}

fn format_error(file: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{file} has an unexpected format"))
}

/// Returns `part` as thousandths of `whole`, or 1000 if `whole` is zero.
fn permille(part: u64, whole: u64) -> u32 {
    match whole {
        0 => 1000,
        whole => saturate_to_u32((u128::from(part) * 1000 / u128::from(whole)).try_into().unwrap_or(u64::MAX)),
    }
}

fn saturate_to_u32(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Parses the number of runnable tasks and the number of CPUs from `/proc/stat`.
fn parse_runnable_and_cpus(stat: &str) -> Option<(u64, u64)> {
    let running = stat.lines().find_map(|line| line.strip_prefix("procs_running "))?.trim().parse().ok()?;
    let is_cpu =
        |line: &&str| line.strip_prefix("cpu").is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let cpus = stat.lines().filter(is_cpu).count() as u64;
    Some((running, cpus.max(1)))
}

/// Returns the value of a field of `/proc/meminfo`, in KiB. `procfs::Meminfo` fails without fields such as `Slab`,
/// which the agent does not need and an emulated `/proc` may lack.
fn meminfo_field_kib(meminfo: &str, name: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

/// Returns the share of swap space in use, in thousandths. It is zero if the host has no swap.
fn parse_swap_usage(meminfo: &str) -> Option<u32> {
    let whole = meminfo_field_kib(meminfo, "SwapTotal")?;
    let free = meminfo_field_kib(meminfo, "SwapFree")?;
    Some(if whole == 0 { 0 } else { permille(whole.saturating_sub(free), whole) })
}

/// Returns `true` if the directory's file system is mounted read-only or rejects a write. A failing disk can cause
/// either.
///
/// The test write uses an unnamed temporary file, so nothing is left behind if this process dies.
fn is_read_only(directory: &Path, flags: StatVfsMountFlags) -> bool {
    let tmpfile_flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let tried = rustix::fs::open(directory, tmpfile_flags, Mode::RUSR | Mode::WUSR)
        .and_then(|file| rustix::io::write(&file, b"x").map(drop));
    // Other errors mean that the disk is full, which other measurements report, or that the file system does not
    // support `O_TMPFILE`.
    flags.contains(StatVfsMountFlags::RDONLY) || matches!(tried, Err(Errno::ROFS | Errno::IO))
}

/// Returns the `some avg10` pressure of a resource in units of 0.01%, or `None` if the kernel does not report it.
fn read_pressure(resource: &str) -> Option<u32> {
    let text = kernel::read_text(format!("/proc/pressure/{resource}")).ok()?;
    parse_some_avg10(&text)
}

/// Parses only the first line, because the CPU's file has no second one before Linux 5.13.
fn parse_some_avg10(text: &str) -> Option<u32> {
    let some = procfs::parse_pressure_record(text.lines().next()?).ok()?;
    Some((some.avg10 * 100.0).round() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_this_host() {
        let directory = tempfile::tempdir().unwrap();
        let measures = measure(directory.path()).unwrap();
        assert!(measures.disk_free_bytes > 0 && measures.memory_available_bytes > 0);
        assert!(measures.disk_free_permille <= 1000 && measures.inodes_free_permille <= 1000);
        assert_eq!(measures.cpu_pressure_centipercent.is_some(), Path::new("/proc/pressure/cpu").exists());
        assert!(measures.read_only == Some(false) && measures.swap_used_permille.is_some());
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "measuring must not leave files behind");
        assert!(measure(&directory.path().join("none")).is_err());
        assert_eq!(
            measure(Path::new("/proc")).unwrap().read_only,
            Some(false),
            "/proc must not be reported as read-only"
        );
        assert!(is_read_only(directory.path(), StatVfsMountFlags::RDONLY));
    }

    #[test]
    fn parses_proc_files() {
        assert_eq!(parse_runnable_and_cpus("cpu  1 2\ncpu0 1\ncpu1 1\nintr 9\nprocs_running 5\n"), Some((5, 2)));
        assert_eq!(meminfo_field_kib("MemFree: 1 kB\nMemAvailable:    2048 kB\n", "MemAvailable"), Some(2048));
        let swap =
            |total, free| parse_swap_usage(&format!("SwapCached: 9 kB\nSwapTotal: {total} kB\nSwapFree: {free} kB\n"));
        assert_eq!((swap(0, 0), swap(1_000, 1_000), swap(1_000, 250)), (Some(0), Some(0), Some(750)));
        assert_eq!(parse_swap_usage("MemFree: 1 kB\n"), None);
        let pressure = |avg10| parse_some_avg10(&format!("some avg10={avg10} avg60=1.00 avg300=0.00 total=7\n"));
        assert_eq!(["12.34", "0.29", "100.00", "x"].map(pressure), [Some(1234), Some(29), Some(10_000), None]);
        assert_eq!((permille(0, 0), permille(1, 3), permille(u64::MAX, u64::MAX)), (1000, 333, 1000));
    }
}
