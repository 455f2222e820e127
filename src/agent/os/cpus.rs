//! Reads the host's CPU topology, divides the CPUs into sets, and confines processes to such a set.
//!
//! A set is enforced with the cgroup v2 `cpuset` controller rather than with a quota, because many tools ignore quotas
//! when they count CPUs. Without that controller, only the scheduler affinity is set, which a job can widen again.

use std::path::Path;
use std::{fs, io};

use rustix::thread::CpuSet;
use serde::{Deserialize, Serialize};

use super::cgroup::Cgroup;
use super::kernel;

/// A logical CPU and its place in the host. CPUs sort by NUMA node and then by core, so sibling threads are adjacent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cpu {
    node: usize,
    /// The lowest number among the threads of this CPU's core.
    core: usize,
    number: usize,
}

impl Cpu {
    /// Returns the CPUs on which this thread may run.
    pub(crate) fn list_allowed() -> io::Result<Vec<Self>> {
        let allowed = rustix::thread::sched_getaffinity(None)?;
        let numbers = (0..CpuSet::MAX_CPU).filter(|number| allowed.is_set(*number));
        Ok(numbers.map(|number| Self::read(Path::new("/sys/devices/system/cpu"), number)).collect())
    }

    /// Looks a CPU up in sysfs. If its topology is hidden, as in some containers, it counts as a core of node 0.
    fn read(sysfs: &Path, number: usize) -> Self {
        let directory = sysfs.join(format!("cpu{number}"));
        let siblings = kernel::read_text(directory.join("topology/thread_siblings_list")).unwrap_or_default();
        let core = siblings.trim().split([',', '-']).next().and_then(|first| first.parse().ok());
        let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let node = entries.find_map(|entry| entry.file_name().to_str()?.strip_prefix("node")?.parse().ok());
        Self { node: node.unwrap_or(0), core: core.unwrap_or(number), number }
    }
}

/// Hands out sets of CPUs. No CPU is handed out again before all of them have been.
#[derive(Debug)]
pub(crate) struct CpuAllocator {
    all: Vec<Cpu>,
    free: Vec<Cpu>,
}

impl CpuAllocator {
    pub(crate) fn new(mut all: Vec<Cpu>) -> Self {
        all.sort_unstable();
        Self { free: all.clone(), all }
    }

    /// Returns the sorted numbers of `count` CPUs, or of all if there are fewer. It prefers a set that spans few NUMA
    /// nodes, and then one that spans few cores.
    pub(crate) fn allocate(&mut self, count: usize) -> Vec<usize> {
        let count = count.min(self.all.len());
        let mut leftover = Vec::new();
        if self.free.len() < count {
            leftover = std::mem::take(&mut self.free);
            self.free = self.all.iter().filter(|cpu| !leftover.contains(cpu)).copied().collect();
        }
        let missing = count - leftover.len();
        let span = |start: &usize| {
            let cpus = &self.free[*start..*start + missing];
            (cpus.chunk_by(|a, b| a.node == b.node).count(), cpus.chunk_by(|a, b| a.core == b.core).count())
        };
        let start = (0..=self.free.len() - missing).min_by_key(span).unwrap_or(0);
        let chosen = self.free.drain(start..start + missing).chain(leftover.iter().copied());
        let mut numbers: Vec<usize> = chosen.map(|cpu| cpu.number).collect();
        numbers.sort_unstable();
        // The CPUs that were left over from the previous round have not been handed out in the new one.
        self.free.extend(leftover);
        self.free.sort_unstable();
        numbers
    }
}

/// Formats sorted CPU numbers in the kernel's list format, such as `0-3,8`.
pub(crate) fn format_cpu_list(cpus: &[usize]) -> String {
    let ranges = cpus.chunk_by(|a, b| a + 1 == *b).map(|range| match range {
        [first, .., last] => format!("{first}-{last}"),
        _ => range[0].to_string(),
    });
    ranges.collect::<Vec<_>>().join(",")
}

/// The CPUs to which a job is confined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CpuLimit {
    pub(crate) cpus: Vec<usize>,
    /// Whether the `cpuset` controller is available to enforce the limit.
    pub(crate) has_cpuset: bool,
}

impl CpuLimit {
    /// Restricts a job to these CPUs. Sets the calling thread's affinity, which its children inherit. If the host has
    /// the `cpuset` controller, also restricts the cgroup named `job` below the `lease` cgroup.
    ///
    /// The affinity is set even with the controller, so that the helpers outside `job`, which copy the job's output and
    /// network traffic, stay off the CPUs of other workers.
    pub(crate) fn apply(&self, lease: Option<&Cgroup>) -> io::Result<()> {
        let list = format_cpu_list(&self.cpus);
        let confine = || {
            if self.has_cpuset {
                let lease = lease.ok_or_else(|| io::Error::other("the job has no cgroup"))?.path();
                fs::write(lease.join("cgroup.subtree_control"), "+cpuset")?;
                fs::write(lease.join("job/cpuset.cpus"), &list)?;
            }
            let mut affinity = CpuSet::new();
            self.cpus.iter().for_each(|cpu| affinity.set(*cpu));
            io::Result::Ok(rustix::thread::sched_setaffinity(None, &affinity)?)
        };
        confine().map_err(|error| io::Error::new(error.kind(), format!("job_cpus: cannot use CPUs {list}: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes a sysfs tree in which each CPU has the given node and list of siblings, and returns the sets that workers
    /// with these `counts` get.
    fn divide(topology: &[(usize, &str)], allowed: impl Iterator<Item = usize>, counts: &[usize]) -> Vec<String> {
        let sysfs = tempfile::tempdir().unwrap();
        for (number, (node, siblings)) in topology.iter().enumerate() {
            let cpu = sysfs.path().join(format!("cpu{number}"));
            fs::create_dir_all(cpu.join("topology")).unwrap();
            fs::create_dir(cpu.join(format!("node{node}"))).unwrap();
            fs::write(cpu.join("topology/thread_siblings_list"), format!("{siblings}\n")).unwrap();
        }
        let mut allocator = CpuAllocator::new(allowed.map(|number| Cpu::read(sysfs.path(), number)).collect());
        counts.iter().map(|count| format_cpu_list(&allocator.allocate(*count))).collect()
    }

    /// Two sockets with alternating numbers, in which the second threads of all cores come last.
    const TWO_SOCKETS: [(usize, &str); 8] =
        [(0, "0,4"), (1, "1,5"), (0, "2,6"), (1, "3,7"), (0, "0,4"), (1, "1,5"), (0, "2,6"), (1, "3,7")];

    #[test]
    fn keeps_sibling_threads_together() {
        assert_eq!(divide(&TWO_SOCKETS, 0..8, &[2, 2, 2, 2]), ["0,4", "2,6", "1,5", "3,7"]);
        assert_eq!(divide(&TWO_SOCKETS, 0..8, &[1, 2, 1]), ["0", "2,6", "4"]);
        let two_large_and_two_small_cores = [(0, "0-1"), (0, "0-1"), (0, "2-3"), (0, "2-3"), (0, "4"), (0, "5")];
        assert_eq!(divide(&two_large_and_two_small_cores, 0..6, &[2, 2, 2]), ["0-1", "2-3", "4-5"]);
    }

    #[test]
    fn keeps_a_set_on_one_numa_node_if_it_fits() {
        assert_eq!(divide(&TWO_SOCKETS, 0..8, &[2, 4, 2]), ["0,4", "1,3,5,7", "2,6"]);
        assert_eq!(divide(&TWO_SOCKETS, 0..8, &[6, 2]), ["0-2,4-6", "3,7"]);
    }

    #[test]
    fn uses_only_allowed_cpus_and_needs_no_topology() {
        assert_eq!(divide(&TWO_SOCKETS, [1, 2, 5, 6].into_iter(), &[2, 2]), ["2,6", "1,5"]);
        assert_eq!(divide(&[], [0, 2, 4, 6].into_iter(), &[2, 2]), ["0,2", "4,6"]);
    }

    #[test]
    fn wraps_around_evenly_if_there_are_too_few() {
        assert_eq!(divide(&[], 0..2, &[1, 1, 1, 1]), ["0", "1", "0", "1"]);
        assert_eq!(divide(&[], 0..3, &[2, 2, 2]), ["0-1", "0,2", "1-2"]);
        assert_eq!(divide(&[], 0..2, &[1, 9, 1]), ["0", "0-1", "1"]);
    }
}
