//! Measures disk usage on the filesystem that holds a worker's directories.
//!
//! Others may share the disk, so usage is only compared with the baseline if the pool sets a growth limit. The minimum
//! free space is a separate health check.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// The bytes and inodes in use on a filesystem.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskUsage {
    bytes: u64,
    inodes: u64,
}

/// The limits on how much disk usage may grow. `None` means that the value is not checked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DiskGrowthLimits {
    pub(crate) bytes: Option<u64>,
    pub(crate) inodes: Option<u64>,
}

impl DiskGrowthLimits {
    pub(crate) fn has_any_limit(self) -> bool {
        self.bytes.is_some() || self.inodes.is_some()
    }
}

impl DiskUsage {
    /// Measures the filesystem that contains `directory`.
    pub(crate) fn at(directory: &Path) -> io::Result<Self> {
        let found = rustix::fs::statvfs(directory)?;
        Ok(Self {
            bytes: found.f_blocks.saturating_sub(found.f_bfree).saturating_mul(found.f_frsize),
            inodes: found.f_files.saturating_sub(found.f_ffree),
        })
    }

    /// Subtracts the given bytes and inodes, which the agent itself is using.
    pub(crate) fn without(self, (bytes, inodes): (u64, u64)) -> Self {
        Self { bytes: self.bytes.saturating_sub(bytes), inodes: self.inodes.saturating_sub(inodes) }
    }

    /// Returns a message for each growth limit that usage has exceeded since `before`.
    pub(crate) fn exceeded_limits(self, before: Self, growth: DiskGrowthLimits) -> Vec<String> {
        let kinds =
            [("bytes", self.bytes, before.bytes, growth.bytes), ("inodes", self.inodes, before.inodes, growth.inodes)];
        let over = kinds.into_iter().filter_map(|(what, now, then, limit)| {
            let grown = now.saturating_sub(then);
            let limit = limit?;
            (grown > limit).then(|| format!("{grown} {what} more in use, {limit} allowed"))
        });
        over.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_growth_only_beyond_a_configured_limit() {
        let before = DiskUsage { bytes: 10, inodes: 5 };
        let now = DiskUsage { bytes: 30, inodes: 4 };
        let grown = |bytes, inodes| now.exceeded_limits(before, DiskGrowthLimits { bytes, inodes });
        assert!(grown(None, None).is_empty() && grown(Some(20), Some(0)).is_empty());
        assert_eq!(grown(Some(19), Some(0)), ["20 bytes more in use, 19 allowed"]);
        assert!(DiskUsage::at(Path::new("/")).unwrap().bytes > 0);
    }
}
