//! Detects that services or sessions have exited, from the CPU time that they leave behind.
//!
//! A service that starts and exits during a job leaves no process or cgroup. However, the kernel keeps a removed
//! cgroup's CPU time in its parent, so any time that a slice has beyond the sum of its children came from cgroups that
//! are gone.
//!
//! ```text
//!   system.slice 90 ms = cron.service 20 ms + ssh.service 30 ms + 40 ms from exited units
//! ```
//!
//! The cgroups keep running while they are read one by one, so the result is a lower and an upper bound.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::units::cpu_time_micros;

/// The maximum depth of nested slices to inspect, since a job may create its own.
const MAX_SLICE_DEPTH: u32 = 8;

/// Lower and upper bounds on the CPU time used by systemd units that have exited, in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExitedUnitsCpuTime {
    least: u64,
    most: u64,
}

impl ExitedUnitsCpuTime {
    /// Measures the CPU time of exited units in a slice and its nested slices. The result is zero if the kernel does
    /// not account CPU time.
    pub(super) fn in_slice(slice: &Path) -> Self {
        Self::measure_to_depth(slice, MAX_SLICE_DEPTH)
    }

    fn measure_to_depth(slice: &Path, depth: u32) -> Self {
        let before = cpu_time_micros(slice);
        let mut live_time = 0;
        let mut inner = Self::default();
        for entry in fs::read_dir(slice).into_iter().flatten().flatten() {
            if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                continue;
            }
            let group = entry.path();
            live_time += cpu_time_micros(&group).unwrap_or(0);
            if depth > 0 && group.extension().is_some_and(|extension| extension == "slice") {
                inner = inner.plus(Self::measure_to_depth(&group, depth - 1));
            }
        }
        let ended = |all: Option<u64>| all.unwrap_or(0).saturating_sub(live_time);
        inner.plus(Self { least: ended(before), most: ended(cpu_time_micros(slice)) })
    }

    /// Returns the sum of two measurements.
    pub(super) fn plus(self, other: Self) -> Self {
        Self { least: self.least + other.least, most: self.most + other.most }
    }

    /// Returns `true` if a systemd unit has definitely exited since `before` was measured.
    pub(super) fn has_grown_since(self, before: Self) -> bool {
        self.least > before.most
    }
}

#[cfg(test)]
impl ExitedUnitsCpuTime {
    pub(super) fn for_test(time: u64) -> Self {
        Self { least: time, most: time }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a fake cgroup tree with these CPU times.
    fn host(groups: &[(&str, u64)]) -> tempfile::TempDir {
        let host = tempfile::tempdir().unwrap();
        for (group, used) in groups {
            fs::create_dir_all(host.path().join(group)).unwrap();
            fs::write(host.path().join(group).join("cpu.stat"), format!("usage_usec {used}\nuser_usec 1\n")).unwrap();
        }
        host
    }

    #[test]
    fn detects_exited_units_by_their_cpu_time() {
        let ended = |groups: &[(&str, u64)]| ExitedUnitsCpuTime::in_slice(&host(groups).path().join("s"));
        let before = ended(&[("s", 90), ("s/ssh.service", 30), ("s/cron.service", 20)]);
        assert_eq!(before, ExitedUnitsCpuTime { least: 40, most: 40 });
        let busy = ended(&[("s", 190), ("s/ssh.service", 100), ("s/cron.service", 50)]);
        assert!(!busy.has_grown_since(before), "the CPU time of running units must not count");
        assert!(ended(&[("s", 91), ("s/ssh.service", 30), ("s/cron.service", 20)]).has_grown_since(before));
        assert!(
            ended(&[("s", 90), ("s/ssh.service", 30)]).has_grown_since(before),
            "the CPU time of a unit that exited must count"
        );
        let getty = ended(&[("s", 100), ("s/ssh.service", 30), ("s/g.slice", 30), ("s/g.slice/getty@1.service", 20)]);
        assert_eq!(getty, ExitedUnitsCpuTime { least: 50, most: 50 }, "units in nested slices must be handled too");
        assert_eq!(ended(&[]), ExitedUnitsCpuTime::default());
    }

    #[test]
    fn removed_cgroup_leaves_its_cpu_time_in_its_parent() {
        let Some(base) = crate::os::cgroup::usable_base(None) else {
            return crate::host::fixtures::skip("no cgroup v2");
        };
        let slice = base.join(format!("remuda-ended-{}.slice", std::process::id()));
        let service = slice.join("service");
        fs::create_dir_all(&service).unwrap();
        let before = ExitedUnitsCpuTime::in_slice(&slice);
        let script = r#"echo $$ > "$0/cgroup.procs" && i=0; while [ $i -lt 20000 ]; do i=$((i + 1)); done"#;
        let ran = std::process::Command::new("sh").args(["-c", script]).arg(&service).status();
        let during = ExitedUnitsCpuTime::in_slice(&slice);
        // A process may still be in its cgroup briefly after its parent has reaped it.
        let deadline = std::time::Instant::now() + crate::host::fixtures::TEST_TIMEOUT;
        while fs::remove_dir(&service).is_err() {
            assert!(std::time::Instant::now() < deadline, "the group stays busy");
            std::thread::yield_now();
        }
        let after = ExitedUnitsCpuTime::in_slice(&slice);
        fs::remove_dir(&slice).unwrap();
        assert!(ran.unwrap().success());
        assert!(!during.has_grown_since(before) && after.has_grown_since(before), "{before:?} {during:?} {after:?}");
    }
}
