//! Computes how much memory the agent's cgroup limits still allow. Inside a container, `/proc/meminfo` shows the whole
//! machine's memory.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::os::{cgroup, kernel, mounts};

/// Returns the memory still available under the limits of this process's cgroup and its ancestors, or `None` if there
/// is no limit.
pub(super) fn available_cgroup_memory() -> Option<u64> {
    // Cache both paths. They do not change, and a host may have thousands of mounts to search.
    static CGROUP_PATHS: OnceLock<Option<(PathBuf, PathBuf)>> = OnceLock::new();
    let own = CGROUP_PATHS.get_or_init(|| {
        let root = mounts::read().ok()?.into_iter().find(|mount| mount.kind == b"cgroup2")?.point;
        // Inside a container, the process's own cgroup appears as the root.
        let own = root.join(cgroup::own_cgroup().unwrap_or_default());
        Some((root, own))
    });
    own.as_ref().and_then(|(root, own)| available_memory_in(root, own))
}

/// Returns the smallest amount of memory left in any cgroup from `own` up to `root`. The page cache counts as free,
/// because the kernel reclaims it before it kills a process.
fn available_memory_in(root: &Path, own: &Path) -> Option<u64> {
    let number = |group: &Path, name: &str| kernel::read_text(group.join(name)).ok()?.trim().parse::<u64>().ok();
    let left = |group: &Path| {
        // The value `max` means no limit, and does not parse as a number.
        let limit = number(group, "memory.max")?;
        let stat = kernel::read_text(group.join("memory.stat")).unwrap_or_default();
        let fields = stat.lines().filter_map(|line| line.split_once(' '));
        let cache = fields.filter(|(name, _)| ["inactive_file", "active_file", "slab_reclaimable"].contains(name));
        let cache: u64 = cache.filter_map(|(_, bytes)| bytes.trim().parse::<u64>().ok()).sum();
        Some(limit.saturating_sub(number(group, "memory.current")?.saturating_sub(cache)))
    };
    own.ancestors().take_while(|group| group.starts_with(root)).filter_map(left).min()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn tightest_ancestor_limit_determines_available_memory() {
        let root = tempfile::tempdir().unwrap();
        let pod = root.path().join("pod");
        let own = root.path().join("pod/agent");
        fs::create_dir_all(&own).unwrap();
        let limit = |group: &Path, max: &str, current: &str| {
            fs::write(group.join("memory.max"), format!("{max}\n")).unwrap();
            fs::write(group.join("memory.current"), format!("{current}\n")).unwrap();
        };
        assert_eq!(available_memory_in(root.path(), &own), None, "no memory controller");
        limit(&own, "max", "70");
        assert_eq!(available_memory_in(root.path(), &own), None, "no limit");
        limit(&pod, "100", "70");
        assert_eq!(available_memory_in(root.path(), &own), Some(30));
        fs::write(pod.join("memory.stat"), "anon 40\ninactive_file 20\nactive_file 10\n").unwrap();
        assert_eq!(available_memory_in(root.path(), &own), Some(60), "the page cache must count as available");
        limit(&own, "60", "70");
        assert_eq!(available_memory_in(root.path(), &own), Some(0));
    }
}
