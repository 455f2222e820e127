//! Measures a job's CPU time and peak memory.
//!
//! Each of the job's supervisors takes a sample every second and merges it into the lease's `usage.json`, so a job that
//! ends sooner writes nothing. A command's exit record has the CPU time at its end.
//!
//! Memory is sampled because the kernel's `memory.peak` includes the page cache, and would show a job that only wrote a
//! large file as being at its limit.

use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::host::oom::parse_counter;
use crate::os::cgroup::{self, Cgroup};
use crate::os::process::Pid;
use crate::os::{kernel, open, record};
use crate::sandbox::Containment;
use crate::sandbox::root::LeaseRootFs;

/// The interval between two samples of a job's CPU time and memory.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The file in a lease's directory that holds the job's CPU time and peak memory, as sampled so far.
const USAGE_FILE: &str = "usage.json";
/// The unit of the times in /proc/pid/stat (`USER_HZ`).
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The resources that a job has used, and its limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    /// The CPU time of all of the job's processes, or `None` if it has not been measured yet.
    pub(crate) cpu_time: Option<Duration>,
    /// The highest sample of the job's anonymous and shared memory, or `None` if there is no sample.
    pub(crate) peak_memory_bytes: Option<u64>,
    /// The number of CPUs to which the job is confined, if it is.
    pub(crate) cpus: Option<usize>,
    pub(crate) memory_limit_bytes: Option<u64>,
}

impl Usage {
    /// Reads the job's CPU time and peak memory from a lease's directory, and adds the job's limits.
    pub(super) fn read(lease: &Path, containment: &Containment) -> Self {
        Self {
            cpus: containment.cpus.as_ref().map(|limit| limit.cpus.len()),
            memory_limit_bytes: containment.memory.as_ref().map(|limit| limit.bytes),
            ..read_samples(&lease.join(USAGE_FILE))
        }
    }

    /// Raises the job's CPU time to the total of `cpu_times`, which were recorded when its commands exited. With a
    /// cgroup, each value covers the whole job so far, so the total is the largest one. Otherwise it is their sum.
    pub(super) fn include_exits(&mut self, cpu_times: impl Iterator<Item = Duration>, has_cgroup: bool) {
        let total = if has_cgroup { cpu_times.max() } else { cpu_times.reduce(Duration::saturating_add) };
        self.cpu_time = self.cpu_time.max(total);
    }
}

fn read_samples(file: &Path) -> Usage {
    record::read(file).ok().flatten().unwrap_or_default()
}

/// Measures a job's CPU time and peak memory from within its supervisor process.
#[derive(Debug)]
pub(super) struct UsageMeter {
    /// The lease's directory. It is held open, so that nothing is written to a file system that the job mounts over it.
    lease: Option<File>,
    /// The job's cgroup. Without one, the descendants of this process are measured.
    group: Option<Cgroup>,
    /// The job's own root file system, if it has one. Its processes share the job's cgroup and may still be starting.
    root: Option<Box<LeaseRootFs>>,
    peak_memory_bytes: u64,
}

impl UsageMeter {
    /// Creates a meter for a job in the lease with this directory and cgroup.
    pub(super) fn new(lease: &Path, group: Option<&PathBuf>, containment: &Containment) -> Self {
        let group = containment.root.as_ref().map(|root| &root.group).or(group);
        Self {
            lease: File::open(lease).ok(),
            group: group.map(|group| Cgroup::at(group.join("job"))),
            root: containment.root.clone(),
            peak_memory_bytes: 0,
        }
    }

    /// Returns the CPU time that the job has used so far. Returns `None` if it cannot be read, or if the job needs its
    /// own root file system and that never started.
    pub(super) fn cpu_time(&self) -> Option<Duration> {
        let before_job = self.root.as_ref().map_or(Some(Duration::ZERO), |root| root.start_cpu_time())?;
        match &self.group {
            Some(group) => Some(cgroup::cpu_time(group.path())?.saturating_sub(before_job)),
            None => own_process_tree().into_iter().filter_map(process_cpu_time).reduce(Duration::saturating_add),
        }
    }

    /// Measures the job's CPU time and memory, and saves them if they exceed the values in the lease's directory. If
    /// another supervisor overwrites the file or the disk is full, the next sample saves them again.
    pub(super) fn sample(&mut self) {
        let Some(lease) = &self.lease else { return };
        let memory = match &self.group {
            Some(group) => cgroup_memory(group.path())
                .unwrap_or_else(|| group.processes().into_iter().flatten().filter_map(process_memory).sum()),
            None => own_process_tree().into_iter().skip(1).filter_map(process_memory).sum(),
        };
        self.peak_memory_bytes = self.peak_memory_bytes.max(memory);
        let file = Path::new(&open::proc_path(lease.as_fd())).join(USAGE_FILE);
        let saved = read_samples(&file);
        let cpu_time = saved.cpu_time.max(self.cpu_time());
        let peak_memory_bytes = saved.peak_memory_bytes.max(Some(self.peak_memory_bytes));
        let merged = Usage { cpu_time, peak_memory_bytes, ..saved };
        if merged != saved {
            let _ = record::write_unsynced(&file, &merged);
        }
    }
}

/// Returns a cgroup's anonymous and shared memory in bytes, or `None` if it lacks the memory controller.
fn cgroup_memory(group: &Path) -> Option<u64> {
    let stat = kernel::read_text(group.join("memory.stat")).ok()?;
    Some(parse_counter(&stat, "anon")? + parse_counter(&stat, "shmem")?)
}

/// Returns a process's resident anonymous memory in bytes.
fn process_memory(pid: Pid) -> Option<u64> {
    let status = kernel::read_text(format!("/proc/{pid}/status")).ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? * 1024)
}

/// Returns the CPU time of a process and of the children that it has reaped.
fn process_cpu_time(pid: Pid) -> Option<Duration> {
    let stat = kernel::read_text(format!("/proc/{pid}/stat")).ok()?;
    // These are utime, stime, cutime and cstime. The name before them may contain anything.
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    times.map(|ticks| Some(CLOCK_TICK * ticks.parse::<u32>().ok()?)).sum()
}

/// Lists this process and its descendants. Parents come first, so a child that is reaped while they are being measured
/// does not count twice.
fn own_process_tree() -> Vec<Pid> {
    let mut tree = vec![rustix::process::getpid().as_raw_nonzero().get()];
    let mut next = 0;
    while let Some(&pid) = tree.get(next) {
        for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
            let children = kernel::read_text(thread.path().join("children")).unwrap_or_default();
            tree.extend(children.split_whitespace().filter_map(|child| child.parse::<Pid>().ok()));
        }
        next += 1;
    }
    tree
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sandbox::RootSpec;

    #[test]
    fn samples_keep_the_peak_without_the_page_cache_or_earlier_cpu_time() {
        let lease = tempfile::tempdir().unwrap();
        let group = lease.path().join("group");
        fs::create_dir_all(group.join("job")).unwrap();
        let root = LeaseRootFs {
            folder: lease.path().to_owned(),
            group: group.clone(),
            spec: RootSpec::default(),
            lease: lease.path().to_owned(),
            outcome: PathBuf::new(),
            has_caches: false,
        };

        fs::write(group.join("job/cpu.stat"), "usage_usec 2000000\n").unwrap();
        root.record_start_cpu_time().unwrap();
        let containment = Containment { root: Some(Box::new(root)), ..Containment::default() };

        let sample = |seconds: u64, anon: u64| {
            fs::write(group.join("job/cpu.stat"), format!("usage_usec {seconds}000000\nuser_usec 1\n")).unwrap();
            let stat = format!("anon {anon}\nfile 9000\nshmem 5\nanon_thp 70\nshmem_thp 80\n");
            fs::write(group.join("job/memory.stat"), stat).unwrap();
            // Each sample comes from another command's supervisor.
            UsageMeter::new(lease.path(), Some(&group), &containment).sample();
            let usage = Usage::read(lease.path(), &containment);
            (usage.cpu_time.unwrap().as_secs(), usage.peak_memory_bytes.unwrap())
        };

        assert_eq!([sample(3, 100), sample(5, 300), sample(9, 200)], [(1, 105), (3, 305), (7, 305)]);
    }

    #[test]
    fn exit_records_are_cumulative_only_with_a_cgroup() {
        for (sampled, has_cgroup, expected) in [(1, true, 3), (1, false, 5), (9, true, 9)] {
            let mut usage = Usage { cpu_time: Some(Duration::from_secs(sampled)), ..Usage::default() };
            usage.include_exits([3, 2].into_iter().map(Duration::from_secs), has_cgroup);
            assert_eq!(usage.cpu_time, Some(Duration::from_secs(expected)));
        }
    }
}
