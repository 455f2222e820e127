//! Allocates a dedicated user ID for each worker from a range that nothing else on the host uses.
//!
//! The agent picks a free range (see `id_ranges`) and claims it in a directory that all
//! agents on the host share. A claim stays valid as long as the agent's own record agrees with it, even while the agent
//! is not running, because its jobs may have left files behind.
//!
//! ```text
//! /var/lib/remuda/uids/lock, <first>    the claim on the range that starts at <first>: an agent's instance ID and
//!                                       directory
//! <state>/uids/                         used instead if the shared directory is not writable
//! <state>/users.json                    the agent's range and the ID of each worker
//! ```
//!
//! Cleaning identifies a worker's processes and files by its ID. So when the agent's range changes, a worker keeps its
//! old ID until nothing owned by that ID can remain (see [`UserIds::reassign_uid`]).
//!
//! Users that exist only in a directory service are not detected. On such hosts, the operator must configure the range.
//!
//! # Invariants
//!
//! * No ID in a claimed range appears in /etc/passwd, /etc/group, /etc/subuid, /etc/subgid or another agent's range,
//!   except under the name that an agent has given it.
//! * No two workers of an agent ever share an ID.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io};

use remuda_daemon::files;
use remuda_daemon::io_errors::ignore_not_found;
use serde::{Deserialize, Serialize};

use super::id_ranges;
use super::id_ranges::{HostUidSpace, IdRange};
use crate::host::capability::Switches;
use crate::os::file_lock::LockKind;
use crate::os::{file_lock, record};
use crate::sandbox::root::MAPPED_UID_COUNT;

/// The directory in which all agents on a host record the user ID ranges that they have claimed.
pub(super) const SHARED_UID_CLAIMS_DIR: &str = "/var/lib/remuda/uids";
/// The prefix of the files in that directory that claim a range for fresh roots.
pub(super) const ROOT_CLAIM_PREFIX: &str = "root-";
/// How long to wait for the lock on the directory of claimed user ID ranges. Another agent holds it only briefly,
/// unless that agent is suspended.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// An agent's range of user IDs and their assignment to workers, backed by `users.json`.
#[derive(Debug)]
pub(crate) struct UserIds {
    file: PathBuf,
    record: Mutex<UserIdRecord>,
    #[cfg(test)]
    claims: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct UserIdRecord {
    instance: String,
    #[serde(flatten)]
    span: IdRange,
    /// Each worker's offset in the range.
    given: BTreeMap<String, u32>,
    /// The user IDs that workers still use from a range that the agent had earlier, by worker.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    held: BTreeMap<String, u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct IdRangeClaim {
    instance: String,
    state: PathBuf,
    /// The size of the range. Claims from older releases omit it.
    #[serde(default = "id_ranges::configured_range_size")]
    count: u32,
}

impl UserIds {
    /// Claims a range of user IDs. Returns `None` if the agent is not root or dedicated users are disabled.
    pub(crate) fn claim_range_if_possible(
        state: &Path,
        instance: &str,
        switches: &Switches,
    ) -> io::Result<Option<Self>> {
        let possible = switches.allows("root") && switches.allows("own-uid") && rustix::process::geteuid().is_root();
        if !possible {
            return Ok(None);
        }
        let id_space = HostUidSpace::read_from_host()?;
        let (claims, lock) = lock_uid_claims(Path::new(SHARED_UID_CLAIMS_DIR), state)?;
        Self::claim_range_in(&claims, &lock, state, instance, switches.uids_from(), &id_space).map(Some)
    }

    /// Claims a range of user IDs for the agent with this state directory.
    ///
    /// The range starts at `configured` if that is set. Otherwise the agent keeps its current range, unless a better
    /// one is free. The lock must be held until the agent's record matches the claim.
    fn claim_range_in(
        claims: &Path,
        _lock: &File,
        state: &Path,
        instance: &str,
        configured: Option<u32>,
        id_space: &HostUidSpace,
    ) -> io::Result<Self> {
        let file = state.join("users.json");
        let before = record::read::<UserIdRecord>(&file)?.filter(|record| record.instance == instance);
        let others = other_claimed_ranges(claims, instance)?;
        let free = |range: &Range<u64>| {
            id_space.is_free(range) && others.iter().all(|other| id_ranges::are_disjoint(other, range))
        };

        let mut candidates: Vec<IdRange> = match configured {
            Some(first) => vec![IdRange::from(first)],
            None => before.iter().map(|record| record.span).chain(id_space.candidate_ranges(instance)).collect(),
        };
        // The sort is stable, so the agent's current range comes first among equally good ones.
        candidates.sort_by_key(|span| (!id_space.is_unreserved(&span.range()), !span.fits_in_ustar()));
        candidates.retain(|span| span.range().end <= 1 << 31);

        let no_free_range = || {
            let message = match configured {
                Some(first) => format!(
                    "some of the {} user ids from {first} on (setting `uids_from`) are in use, or do not exist here",
                    IdRange::from(first).count
                ),
                None => "no range of user ids is free".to_owned(),
            };
            io::Error::new(io::ErrorKind::AddrInUse, message)
        };
        let span = candidates.into_iter().find(|span| free(&span.range())).ok_or_else(no_free_range)?;

        let claim = IdRangeClaim { instance: instance.to_owned(), state: state.to_path_buf(), count: span.count };
        let claim_path = claims.join(span.first.to_string());
        if record::read::<IdRangeClaim>(&claim_path).ok().flatten().as_ref() != Some(&claim) {
            record::write(&claim_path, &claim)?;
        }

        let mut updated = match before.clone() {
            Some(before) if before.span == span => before,
            Some(before) => {
                tracing::warn!(
                    from = before.span.first,
                    to = span.first,
                    "the range of user IDs for jobs has changed; each worker loses its caches when it gets a new ID"
                );
                before.with_range(span)
            }
            None => UserIdRecord { instance: instance.to_owned(), span, given: BTreeMap::new(), held: BTreeMap::new() },
        };
        // Give up old IDs that have since been assigned to another user, whose files must not be mistaken for a job's.
        updated.held.retain(|_, uid| free(&(u64::from(*uid)..u64::from(*uid) + 1)));
        if before.as_ref() != Some(&updated) {
            record::write(&file, &updated)?;
        }

        Ok(Self {
            file,
            record: Mutex::new(updated),
            #[cfg(test)]
            claims: claims.to_path_buf(),
        })
    }

    /// Returns a worker's user ID, assigning one on first use.
    pub(crate) fn get_or_assign_uid(&self, worker: &str) -> io::Result<u32> {
        let mut record = self.lock_record();
        if let Some(uid) = record.uid_of(worker) {
            return Ok(uid);
        }
        let mut updated = record.clone();
        let uid = updated.assign_id(worker)?;
        // Save the ID before it is used, so that it is never assigned twice.
        record::write(&self.file, &updated)?;
        *record = updated;
        Ok(uid)
    }

    /// Returns the worker's user ID if it is from a range that the agent had before its current one.
    pub(crate) fn uid_from_earlier_range(&self, worker: &str) -> Option<u32> {
        self.lock_record().held.get(worker).copied()
    }

    /// Replaces a worker's ID from an earlier range with one from the current range. Call this only when nothing owned
    /// by the old ID can remain.
    pub(crate) fn reassign_uid(&self, worker: &str) -> io::Result<()> {
        let mut record = self.lock_record();
        let mut updated = record.clone();
        if updated.held.remove(worker).is_some() {
            updated.assign_id(worker)?;
            record::write(&self.file, &updated)?;
            *record = updated;
        }
        Ok(())
    }

    /// Returns an ID in the range that is never assigned to a worker.
    pub(crate) fn unassigned_uid(&self) -> u32 {
        self.lock_record().span.first
    }

    fn lock_record(&self) -> MutexGuard<'_, UserIdRecord> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl UserIdRecord {
    /// Makes `span` the range from which user IDs are assigned. Workers keep their IDs from the old range until they
    /// are reassigned individually.
    fn with_range(self, span: IdRange) -> Self {
        let mut held = self.held;
        let given = self.given.into_iter().filter(|(_, offset)| *offset < self.span.count);
        held.extend(given.map(|(worker, offset)| (worker, self.span.first + offset)));
        Self { instance: self.instance, span, given: BTreeMap::new(), held }
    }

    fn uid_of(&self, worker: &str) -> Option<u32> {
        let given = || self.given.get(worker).map(|offset| self.span.first + offset);
        self.held.get(worker).copied().or_else(given)
    }

    fn assign_id(&mut self, worker: &str) -> io::Result<u32> {
        let taken: BTreeSet<u32> = self.given.values().copied().collect();
        let held: BTreeSet<u32> = self.held.values().copied().collect();
        // The first ID is reserved for containment tests. Start at a pseudo-random offset, because agents in containers
        // may unknowingly share a range.
        let offsets = self.span.count - 1;
        let begin = id_ranges::hash(&self.instance) >> 8;
        let mut offsets = (0..offsets).map(|next| 1 + (begin % offsets + next) % offsets);
        let offset = offsets.find(|offset| !taken.contains(offset) && !held.contains(&(self.span.first + offset)));
        let offset = offset.ok_or_else(|| io::Error::other("all user ids for jobs are taken by other workers"))?;
        self.given.insert(worker.to_owned(), offset);
        Ok(self.span.first + offset)
    }
}

/// Reads a worker's user ID from `users.json` in the agent's `state` directory. Does not check whether someone else has
/// since claimed the range that contains the ID.
pub(super) fn recorded_uid(state: &Path, instance: &str, worker: &str) -> io::Result<Option<u32>> {
    let record = record::read::<UserIdRecord>(&state.join("users.json"))?.filter(|record| record.instance == instance);
    Ok(record.and_then(|record| record.uid_of(worker)))
}

/// Locks the directory in which all agents on the host claim user ID ranges, and returns its path and the lock.
///
/// If it is not writable, as in a hardened systemd unit or a container image, a directory below `state` is used
/// instead. Other agents then cannot see the claim.
pub(super) fn lock_uid_claims(shared: &Path, state: &Path) -> io::Result<(PathBuf, File)> {
    use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem, Unsupported};
    let claims = match lock_claims_directory(shared) {
        Ok(lock) => return Ok((shared.to_path_buf(), lock)),
        Err(error) if matches!(error.kind(), ReadOnlyFilesystem | PermissionDenied | Unsupported) => state.join("uids"),
        Err(error) => return Err(error),
    };
    let lock = lock_claims_directory(&claims)?;
    Ok((claims, lock))
}

/// Creates a directory for claims on user ID ranges if needed, and locks it.
fn lock_claims_directory(claims: &Path) -> io::Result<File> {
    files::make_private_folder(claims)?;
    let lock = record::create_private_file(&claims.join("lock"))?;
    file_lock::lock_with_timeout(&lock, LockKind::Exclusive, LOCK_TIMEOUT)?;
    Ok(lock)
}

/// Returns the user ID ranges claimed by other agents and for fresh root file systems. Deletes stale claims.
pub(super) fn other_claimed_ranges(claims: &Path, instance: &str) -> io::Result<Vec<Range<u64>>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(claims)? {
        let path = entry?.path();
        found.extend(claimed_root_range(&path));
        let name = path.file_name().and_then(|name| name.to_str());
        let Some(first) = name.and_then(|name| name.parse::<u32>().ok()) else { continue };
        match record::read::<IdRangeClaim>(&path) {
            Ok(Some(claim)) if claim.instance == instance => {}
            Ok(Some(claim)) if claim.is_still_in_use(first) => found.push(claim.id_range(first).range()),
            // The claim may already be gone, because removing an agent deletes its claim without taking the lock.
            Ok(_) => ignore_not_found(fs::remove_file(&path))?,
            // Treat a claim that cannot be read as valid.
            Err(_) => found.push(IdRange::from(first).range()),
        }
    }
    Ok(found)
}

/// Returns the user ID range that a claim file reserves for a worker's fresh root file systems. Returns `None` if the
/// file is another kind of claim, or is stale, in which case it is deleted.
fn claimed_root_range(claim: &Path) -> Option<Range<u64>> {
    let first: u32 = claim.file_name()?.to_str()?.strip_prefix(ROOT_CLAIM_PREFIX)?.parse().ok()?;
    let recorded = record::read::<PathBuf>(claim).and_then(|file| file.map_or(Ok(None), |file| record::read(&file)));
    // Treat a claim that cannot be read as valid.
    if recorded.is_ok_and(|recorded| recorded != Some(first)) {
        let _ = fs::remove_file(claim);
        return None;
    }
    Some(first.into()..u64::from(first) + u64::from(MAPPED_UID_COUNT))
}

impl IdRangeClaim {
    fn id_range(&self, first: u32) -> IdRange {
        IdRange { first, count: self.count }
    }

    /// Returns `true` if the agent that made this claim still uses the user ID range that starts at `first`. Also
    /// returns `true` if that agent's `users.json` cannot be read.
    fn is_still_in_use(&self, first: u32) -> bool {
        match record::read::<UserIdRecord>(&self.state.join("users.json")) {
            Ok(Some(record)) if record.instance == self.instance => {
                let span = self.id_range(first);
                record.span.first == first || record.held.values().any(|uid| span.contains(*uid))
            }
            Ok(_) => false,
            Err(_) => true,
        }
    }
}

/// Lets tests release their user ID range so that they leave nothing behind.
#[cfg(test)]
impl UserIds {
    pub(crate) fn release_claim(&self) {
        let _ = fs::remove_file(&self.file);
        let _ = fs::remove_file(self.claims.join(self.unassigned_uid().to_string()));
    }
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    struct TestHost {
        directory: tempfile::TempDir,
    }

    impl TestHost {
        fn new() -> Self {
            Self { directory: tempfile::tempdir().unwrap() }
        }

        fn state(&self, agent: &str) -> PathBuf {
            let state = self.directory.path().join(agent);
            fs::create_dir_all(&state).unwrap();
            state
        }

        fn claim(&self, agent: &str, configured: Option<u32>, taken: &[Range<u64>]) -> io::Result<UserIds> {
            self.claim_on(&HostUidSpace::with_assigned(taken), agent, configured)
        }

        fn claim_on(&self, id_space: &HostUidSpace, agent: &str, configured: Option<u32>) -> io::Result<UserIds> {
            let claims = self.directory.path().join("claims");
            let lock = lock_claims_directory(&claims)?;
            UserIds::claim_range_in(&claims, &lock, &self.state(agent), agent, configured, id_space)
        }
    }

    #[test]
    fn agents_of_a_host_never_share_a_range() {
        let host = TestHost::new();
        let span = host.claim("one", None, &[]).unwrap().lock_record().span;
        let first = span.first;
        assert!(span.fits_in_ustar());
        assert_eq!(host.claim("one", None, &[]).unwrap().unassigned_uid(), first, "an instance must keep its range");
        // A configured range must not overlap the other agent's range, even partially.
        for clash in [first, first + 1, first - 1] {
            assert!(host.claim("two", Some(clash), &[]).is_err(), "{clash}");
        }
        assert!(host.claim("two", Some(first + span.count), &[]).is_ok());
        // An agent whose state directory is gone loses its claim.
        fs::remove_dir_all(host.directory.path().join("one")).unwrap();
        fs::remove_dir_all(host.directory.path().join("two")).unwrap();
        assert_eq!(host.claim("three", Some(first), &[]).unwrap().unassigned_uid(), first);
        // A new agent with the old name gets a different range.
        assert_ne!(host.claim("one", None, &[]).unwrap().unassigned_uid(), first);
    }

    #[test]
    fn concurrent_claim_removal_does_not_fail_other_agents() {
        let host = TestHost::new();
        std::thread::scope(|scope| {
            for agent in ["one", "two", "three", "four"] {
                let host = &host;
                scope.spawn(move || (0..150).for_each(|_| host.claim(agent, None, &[]).unwrap().release_claim()));
            }
        });
    }

    #[test]
    fn falls_back_to_a_private_claims_directory() {
        let host = TestHost::new();
        let state = host.state("one");
        let shared = host.directory.path().join("shared");
        assert_eq!(lock_uid_claims(&shared, &state).unwrap().0, shared);
        if rustix::mount::mount("tmpfs", &shared, "tmpfs", rustix::mount::MountFlags::RDONLY, c"").is_err() {
            return crate::host::fixtures::skip("no right to mount");
        }
        let found = lock_uid_claims(&shared.join("uids"), &state);
        rustix::mount::unmount(&shared, rustix::mount::UnmountFlags::DETACH).unwrap();
        assert_eq!(found.unwrap().0, state.join("uids"));
    }

    #[test]
    fn avoids_ids_that_the_host_has_assigned() {
        let picked = u64::from(TestHost::new().claim("one", None, &[]).unwrap().unassigned_uid());
        let other = TestHost::new();
        let joe = picked + 7..picked + 8;
        assert_ne!(u64::from(other.claim("one", None, from_ref(&joe)).unwrap().unassigned_uid()), picked);
        let first = u32::try_from(picked).unwrap();
        let containers = picked - 1..picked + 65_535;
        assert!(other.claim("two", Some(first), from_ref(&containers)).is_err());
        assert!(other.claim("two", Some((1 << 31) - 1), &[]).is_err(), "exceeds the range of user IDs");
    }

    #[test]
    fn moves_its_range_when_the_host_becomes_a_kubernetes_node() {
        let host = TestHost::new();
        let worker = "pools/ci/workers/a";
        let uid = host.claim("one", None, &[]).unwrap().get_or_assign_uid(worker).unwrap();
        assert!(uid < 1 << 21);
        let pod = 65_536..131_072;
        for (pods, keeps) in [(&[][..], true), (from_ref(&pod), !pod.contains(&u64::from(uid)))] {
            let users = host.claim_on(&HostUidSpace::on_kubernetes_node(pods), "one", None).unwrap();
            assert!(users.unassigned_uid() >= 0x7000_0000, "user ID {} is reserved for pods", users.unassigned_uid());
            // The worker keeps its ID so that its leftovers can be found, unless a pod now uses that ID.
            assert_eq!(users.get_or_assign_uid(worker).unwrap() == uid, keeps);
        }
        // An explicitly configured range is respected.
        assert_eq!(
            host.claim_on(&HostUidSpace::on_kubernetes_node(&[]), "two", Some(200_000)).unwrap().unassigned_uid(),
            200_000
        );
    }

    #[test]
    fn worker_ids_are_stable_and_unique() {
        let host = TestHost::new();
        let users = host.claim("one", None, &[]).unwrap();
        let a = users.get_or_assign_uid("pools/ci/workers/a").unwrap();
        let b = users.get_or_assign_uid("pools/ci/workers/b").unwrap();
        assert!(a != b && a != users.unassigned_uid() && b != users.unassigned_uid());
        let again = host.claim("one", None, &[]).unwrap();
        assert_eq!(
            (
                again.get_or_assign_uid("pools/ci/workers/b").unwrap(),
                again.get_or_assign_uid("pools/ci/workers/a").unwrap()
            ),
            (b, a)
        );
    }

    #[test]
    fn ids_from_an_older_release_are_kept_until_renewed() {
        let host = TestHost::new();
        let state = host.state("one");
        let old = r#"{"instance":"one","first":1894318080,"given":{"pools/ci/workers/a":1,"pools/ci/workers/b":2}}"#;
        fs::write(state.join("users.json"), old).unwrap();
        let claims = host.directory.path().join("claims");
        fs::create_dir(&claims).unwrap();
        let claim = format!(r#"{{"instance":"one","state":{state:?}}}"#);
        fs::write(claims.join("1894318080"), claim).unwrap();

        for _ in 0..2 {
            let users = host.claim("one", None, &[]).unwrap();
            let [a, b, c] =
                ["a", "b", "c"].map(|worker| users.get_or_assign_uid(&format!("pools/ci/workers/{worker}")).unwrap());
            assert_eq!([a, b], [1_894_318_081, 1_894_318_082]);
            assert!(c < 1 << 21 && users.unassigned_uid() < 1 << 21, "{c}");
        }
        // The whole old range stays claimed while any worker has an ID in it.
        assert!(host.claim("two", Some(1_894_318_080 + 60_000), &[]).is_err());
        let users = host.claim("one", None, &[]).unwrap();
        for worker in ["pools/ci/workers/a", "pools/ci/workers/b"] {
            assert!(users.uid_from_earlier_range(worker).is_some());
            users.reassign_uid(worker).unwrap();
            assert!(
                users.uid_from_earlier_range(worker).is_none() && users.get_or_assign_uid(worker).unwrap() < 1 << 21
            );
        }
        assert!(host.claim("two", Some(1_894_318_080 + 60_000), &[]).is_ok());
    }

    #[test]
    fn id_assigned_to_another_user_is_replaced_immediately() {
        let host = TestHost::new();
        let users = host.claim("one", Some(1 << 20), &[]).unwrap();
        let worker = "pools/ci/workers/a";
        let uid = users.get_or_assign_uid(worker).unwrap();
        let joe = u64::from(uid)..u64::from(uid) + 1;
        assert_ne!(host.claim("one", None, from_ref(&joe)).unwrap().get_or_assign_uid(worker).unwrap(), uid);
    }
}
