//! Allocates a range of host user IDs to each worker's fresh roots, which are the disposable root file systems in which
//! jobs run as root.
//!
//! Each worker gets a range that nothing else on the host uses. It keeps the range permanently, because its caches are
//! owned by those IDs.
//!
//! ```text
//! <claims>/root-<first>       the path of the worker's record; shares a directory and lock with the claims of
//!                             `user_ids`
//! workers/<w>/kept/root-ids   the worker's record, which holds the first ID
//! ```
//!
//! # Invariants
//!
//! * A claim is valid as long as the record that it points to contains the same ID.

use std::io;
use std::ops::Range;
use std::path::Path;

use super::id_ranges::{HostUidSpace, are_disjoint};
use super::{Host, WorkerPaths, user_ids};
use crate::os::record;
use crate::sandbox::root::MAPPED_UID_COUNT;

/// The regions of the user ID space from which fresh root file systems get their ranges, in order of preference. Almost
/// nothing uses IDs from 2^31 upwards, and they are not visible inside a root.
const FRESH_ROOT_UID_REGIONS: [Range<u64>; 2] = [0x8000_0000..0xfff0_0000, 0x7000_0000..0x7ff0_0000];

impl Host {
    /// Returns the start of the user ID range that is recorded in `file`. If there is none yet, reserves an unused
    /// range on the host and records it there.
    pub(crate) fn claim_uid_range(&self, file: &Path) -> io::Result<u32> {
        let recorded = || record::read(file).ok().flatten();
        if let Some(first) = recorded() {
            return Ok(first);
        }
        let (claims, _lock) = user_ids::lock_uid_claims(Path::new(user_ids::SHARED_UID_CLAIMS_DIR), self.state())?;
        // Several workers may claim the range of the image store at once.
        recorded().map_or_else(|| claim_id_range(&claims, file, &HostUidSpace::read_from_host()?), Ok)
    }
}

impl WorkerPaths {
    /// Returns the first host user ID that is mapped into this worker's fresh root file systems, claiming a range on
    /// first use.
    pub(crate) fn claim_fresh_root_uid_range(&self) -> io::Result<u32> {
        self.host.claim_uid_range(&self.kept().join("root-ids"))
    }

    /// Returns the first host user ID that is mapped into this worker's fresh root file systems, or `None` if it has
    /// not claimed a range yet.
    pub(crate) fn recorded_fresh_root_first_uid(&self) -> Option<u32> {
        record::read(&self.kept().join("root-ids")).ok().flatten()
    }
}

fn claim_id_range(claims: &Path, file: &Path, id_space: &HostUidSpace) -> io::Result<u32> {
    let taken = user_ids::other_claimed_ranges(claims, "")?;
    let firsts = FRESH_ROOT_UID_REGIONS.into_iter().flat_map(|zone| zone.step_by(MAPPED_UID_COUNT as usize));
    let mut ranges = firsts.map(|first| first..first + u64::from(MAPPED_UID_COUNT));
    let free = ranges.find(|range| id_space.is_free(range) && taken.iter().all(|taken| are_disjoint(taken, range)));
    let no_free_range =
        || io::Error::other("no user ids are free for a fresh root: the agent must run as root on the host itself");
    let first = free.and_then(|range| u32::try_from(range.start).ok()).ok_or_else(no_free_range)?;
    record::write(&claims.join(format!("{}{first}", user_ids::ROOT_CLAIM_PREFIX)), &file)?;
    record::write(file, &first)?;
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_worker_keeps_a_distinct_range_while_it_exists() {
        let directory = tempfile::tempdir().unwrap();
        let of = |worker: &str, id_space: &HostUidSpace| {
            claim_id_range(directory.path(), &directory.path().join(worker), id_space).unwrap()
        };
        let all = HostUidSpace::with_assigned(&[]);
        assert_eq!([of("a", &all), of("b", &all)], [1 << 31, (1 << 31) + MAPPED_UID_COUNT]);
        std::fs::remove_file(directory.path().join("a")).unwrap();
        assert_eq!(of("c", &all), 1 << 31);
        // Podman's manual suggests this range for `--userns=auto`.
        let podman = HostUidSpace::with_assigned(std::slice::from_ref(&(2_147_483_647..4_294_967_295)));
        assert_eq!(of("d", &podman), 0x7000_0000);
    }
}
