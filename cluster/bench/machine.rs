//! Describes the commit, build and machine of a benchmark run. The description contains no host or user names.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::rows::Run;

/// Describes a run with the given settings on this machine.
pub(crate) fn run(seconds: u64, workers: u32) -> Run {
    let build = if cfg!(debug_assertions) { "dev" } else { "release" };
    let build = build.to_owned();
    let choice = String::new();
    Run { commit: commit(), build, machine: machine(), seconds, workers, choice, etcd_version: None }
}

fn commit() -> String {
    let git = |args: &[&str]| {
        let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(commit) = git(&["rev-parse", "--short=12", "HEAD"]) else { return "unknown".to_owned() };
    let dirty = git(&["status", "--porcelain", "--untracked-files=no"]).is_none_or(|changed| !changed.is_empty());
    if dirty { format!("{commit}-dirty") } else { commit }
}

fn machine() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name)).map(str::to_owned);
        line.and_then(|line| line.split_once(':').map(|(_, value)| value.trim().to_owned())).unwrap_or_default()
    };
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let memory = field(&read("/proc/meminfo"), "MemTotal");
    let kibibytes: u64 = memory.split(' ').next().and_then(|number| number.parse().ok()).unwrap_or(0);
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    // Drop the suffix after the version number, which identifies who built the kernel.
    let kernel = release.split('-').next().unwrap_or_default();
    let cpu = field(&read("/proc/cpuinfo"), "model name");
    format!("{cores} cores, {cpu}, {} GiB, Linux {kernel}", kibibytes.div_ceil(1 << 20))
}

/// Fails if `directory` is on an in-memory file system, where fsync would be free.
pub(crate) fn ensure_on_disk(directory: &Path) -> Result<()> {
    /// The magic numbers of tmpfs and ramfs, from linux/magic.h.
    const IN_MEMORY: [i64; 2] = [0x0102_1994, 0x8584_58f6];
    let kind = rustix::fs::statfs(directory)?.f_type;
    ensure!(!IN_MEMORY.contains(&kind), "{} is in memory; pass --data a directory on a disk", directory.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_in_memory_file_systems() {
        let shm = Path::new("/dev/shm");
        if shm.exists() {
            let kind = rustix::fs::statfs(shm).unwrap().f_type;
            assert_eq!(ensure_on_disk(shm).is_err(), kind == 0x0102_1994, "{kind:x}");
        }
        assert!(ensure_on_disk(Path::new("/proc")).is_ok(), "only known in-memory file systems must be refused");
        assert!(machine().contains("cores"), "{}", machine());
    }
}
