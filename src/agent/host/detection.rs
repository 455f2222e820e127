//! Detects the host's capabilities and the user IDs for jobs, and retries if a temporary problem gets in the way.
//!
//! Containment is tested by trying it in the state directory. A test can fail for a temporary reason, such as a full
//! disk or a lack of memory. The mechanism is then assumed to work, and is tested again before the next job. No job
//! starts until the result is conclusive, so a temporary problem at startup never weakens a job's containment.
//!
//! # Invariants
//!
//! * A conclusive result does not change while the agent is running.

use std::cell::RefCell;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use super::{Host, LeasePaths, user_ids};
use crate::host::capability::{Capabilities, Switches};
use crate::host::job_access;
use crate::host::user_ids::UserIds;
use crate::os::record;
use crate::sandbox;
use crate::sandbox::{Launcher, trial};

/// The number of bytes written to test whether the disk has enough space for testing the job isolation mechanisms.
const MIN_FREE_BYTES: usize = 64 << 10;
/// The minimum number of free inodes for testing the job isolation mechanisms. It is above zero because a test that ran
/// out of inodes has just freed some.
const MIN_FREE_INODES: u64 = 256;

/// The result of detecting the host's capabilities.
#[derive(Debug)]
pub(super) struct DetectedCapabilities {
    pub(super) capabilities: Capabilities,
    /// The user IDs for jobs, or `None` if jobs run as the agent's user.
    users: Option<UserIds>,
    /// Whether a temporary error prevented the agent from determining the user IDs.
    users_unknown: bool,
    /// The temporary error that made the result inconclusive, if any.
    temporary_error: Option<io::Error>,
}

impl DetectedCapabilities {
    /// Tests every capability that `switches` does not disable.
    pub(super) fn detect_host_capabilities(
        state: &Path,
        instance: &str,
        switches: &Switches,
        launcher: &Launcher,
    ) -> io::Result<Self> {
        let mut temporary_error = None;
        let users = match UserIds::claim_range_if_possible(state, instance, switches) {
            Ok(users) => users,
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                tracing::warn!(%error, "cannot find user ids for jobs; retrying before the next job");
                temporary_error = Some(io::Error::new(error.kind(), format!("cannot find user ids for jobs: {error}")));
                None
            }
            Err(error) if switches.uids_from().is_some() => return Err(error),
            Err(error) => {
                tracing::error!(%error, "no dedicated user ids are available, so jobs run as root");
                None
            }
        };

        let users_unknown = temporary_error.is_some();
        let temporary_error = RefCell::new(temporary_error);
        let contain = |own_uid: bool, namespaces: bool| {
            let uid = match (own_uid, &users) {
                (true, None) if users_unknown => return Ok(()),
                (true, None) => return Err(io::Error::other("there are no user ids for jobs")),
                (true, Some(users)) => Some(users.unassigned_uid()),
                (false, _) => None,
            };

            if own_uid && !namespaces {
                // Without namespaces, jobs reach their directories through the host's paths, so these must be
                // accessible to them.
                sandbox::make_traversable(state)?;
                sandbox::make_traversable(&state.join("workers"))?;
            }

            let Err(error) = trial::try_containment(launcher, state, uid, namespaces) else { return Ok(()) };
            let error_to_retry = match () {
                () if is_disk_full(state) => {
                    io::Error::new(io::ErrorKind::StorageFull, format!("no space left in {}", state.display()))
                }
                () if trial::is_transient_error(&error) => error,
                () => return Err(error),
            };
            tracing::warn!(
                error = %error_to_retry,
                "cannot detect which containment this host supports; retrying before the next job"
            );
            *temporary_error.borrow_mut() = Some(error_to_retry);
            Ok(())
        };

        let capabilities = Capabilities::detect(switches, &contain);
        let users = users.filter(|_| capabilities.own_uid);
        Ok(Self { capabilities, users, users_unknown, temporary_error: temporary_error.into_inner() })
    }
}

impl Host {
    pub(super) fn detection(&self) -> &DetectedCapabilities {
        self.later_detection.get().unwrap_or(&self.detection)
    }

    /// Returns the user IDs for jobs, or `None` if jobs run as the agent's user.
    pub(super) fn users(&self) -> Option<&UserIds> {
        self.detection().users.as_ref()
    }

    /// Returns the user ID of a worker's jobs, or `None` if they run as the agent's user.
    ///
    /// While the user IDs are unknown, this returns the ID that earlier jobs used, so that cleaning can still find
    /// their leftovers.
    pub(super) fn uid_for_worker(&self, worker: &str) -> io::Result<Option<u32>> {
        match self.users() {
            Some(users) => users.get_or_assign_uid(worker).map(Some),
            None if self.detection().users_unknown => {
                user_ids::recorded_uid(&self.state, &self.record.instance, worker)
            }
            None => Ok(None),
        }
    }

    /// Repeats the capability detection if it was inconclusive. Call this before starting a job. Returns an error if it
    /// is still inconclusive.
    pub(crate) fn retry_inconclusive_detection(&self) -> io::Result<()> {
        if self.detection().temporary_error.is_none() {
            return Ok(());
        }

        // Run one detection at a time, because the containment test uses a fixed directory.
        let _guard = super::covering_mounts::lock_ignoring_poison(&self.served_workers);
        if self.detection().temporary_error.is_none() {
            return Ok(());
        }

        let mut detection = DetectedCapabilities::detect_host_capabilities(
            &self.state,
            &self.record.instance,
            &self.switches,
            &self.launcher,
        )?;
        if let Some(temporary_error) = detection.temporary_error.take() {
            return Err(temporary_error);
        }

        // Keep the cgroup directory that was chosen at startup.
        detection.capabilities.cgroup.clone_from(&self.detection.capabilities.cgroup);
        detection.capabilities.cgroup_kill = self.detection.capabilities.cgroup_kill;
        tracing::info!(missing = ?detection.capabilities.missing(), "detected which containment this host supports");
        let _ = self.later_detection.set(detection);
        Ok(())
    }
}

impl LeasePaths {
    /// Looks up the user ID with which this lease's job must run, and returns a copy of `self` that carries that ID.
    ///
    /// If the worker still has an ID from an earlier range, it gets a new one, provided that this is the
    /// `is_first_command` attempt to start the job and no leftovers of the old user remain.
    pub(crate) fn with_current_uid(&self, is_first_command: bool, directories: &[PathBuf]) -> io::Result<Self> {
        let host = &self.roots.host;
        let worker = &self.roots.worker;
        if let Some(users) = host.users()
            && let Some(held) = users.uid_from_earlier_range(worker).filter(|_| is_first_command)
            && !self.may_have_leftovers(held, directories)?
        {
            users.reassign_uid(worker)?;
        }
        Ok(Self { roots: host.paths_for_worker(Arc::clone(worker))?, ..self.clone() })
    }

    /// Returns `true` if the worker's earlier jobs may have left files or other objects that the user `uid` owns.
    /// `directories` are the pool's extra directories, which are searched too.
    fn may_have_leftovers(&self, uid: u32, directories: &[PathBuf]) -> io::Result<bool> {
        let roots = &self.roots;
        let own = self.epoch.to_string();
        for part in [roots.leases(), roots.temporaries(), roots.aside()] {
            for entry in fs::read_dir(part)? {
                if entry?.file_name() != *own {
                    return Ok(true);
                }
            }
        }
        // A pool may keep the contents of its extra directories between jobs.
        for directory in directories {
            for entry in fs::read_dir(directory).into_iter().flatten() {
                if entry?.metadata()?.uid() == uid {
                    return Ok(true);
                }
            }
        }
        Ok(job_access::recorded_access(roots)? != job_access::HostWriteAccess::Nothing)
    }
}

/// Returns `true` if the directory's file system is out of space or almost out of inodes.
fn is_disk_full(directory: &Path) -> bool {
    // Some file systems do not count inodes and report zero for both numbers.
    if rustix::fs::statvfs(directory).is_ok_and(|disk| disk.f_files > 0 && disk.f_favail < MIN_FREE_INODES) {
        return true;
    }
    let file = directory.join("room");
    let written = record::create_private_file(&file).and_then(|mut file| file.write_all(&[b' '; MIN_FREE_BYTES]));
    let _ = fs::remove_file(&file);
    written.is_err_and(|error| matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::fs::File;
    use std::path::Path;

    use rustix::mount::{MountFlags, UnmountFlags};

    use crate::host::Host;
    use crate::host::capability::Switches;
    use crate::host::fixtures::{TestHost, launcher, skip, wait_for_exit};
    use crate::supervisor::JobSpec;

    #[tokio::test]
    async fn temporary_error_at_startup_does_not_run_jobs_as_root() {
        let bench = TestHost::in_traversable_directory(&[]);
        let Some(uid) = bench.roots.uid() else { return skip("no users for jobs here") };
        let worker = bench.roots.worker();
        // Make the file unreadable, as it would be if the agent had run out of descriptors.
        let users = bench.roots.host().state().join("users.json");
        let aside = users.with_extension("aside");
        let hide = || fs::rename(&users, &aside).and_then(|()| fs::create_dir(&users)).unwrap();
        let show = || fs::remove_dir(&users).and_then(|()| fs::rename(&aside, &users)).unwrap();
        hide();
        let host = Host::open(bench.roots.host().state(), &Switches::default(), launcher()).unwrap();
        assert!(host.roots(worker).is_err(), "the owner of the worker's leftovers is unknown");
        assert!(host.retry_inconclusive_detection().unwrap_err().to_string().contains("user ids"));

        show();
        let roots = host.roots(worker).unwrap();
        assert_eq!(roots.uid(), Some(uid), "cleaning need not wait for a job");
        let others = || host.other_workers("pools/ci/workers/w-2").map(|others| others.len());
        assert_eq!(others().unwrap(), 1);
        hide();
        assert!(others().is_err(), "the worker's directories must not be treated as unowned");
        show();
        let command = ["sh", "-c", "id -u > user"].map(str::to_owned).to_vec();
        let lease = roots.lease(7);
        crate::worker::start_job(&lease, &JobSpec { command, ..JobSpec::default() }).await.unwrap();
        assert_eq!(wait_for_exit(&lease).await.code, 0);
        assert_eq!(fs::read_to_string(lease.work().join("user")).unwrap(), format!("{uid}\n"));
        assert_eq!(host.capabilities(), bench.roots.host().capabilities());
    }

    #[test]
    fn temporary_test_failure_does_not_weaken_containment() {
        // Simulate the two ways in which a test fails for lack of memory: a temporary exit code, and a kill by the
        // kernel.
        for end in ["exit 75", "kill -9 $$"] {
            let bench = TestHost::with_shell_prelude(&format!(r#"case "$*" in *'{{"try":'*) {end};; esac"#), &[]);
            let host = bench.roots.host();
            assert!(host.capabilities().namespaces, "{end} must not disable namespaces");
            assert!(host.retry_inconclusive_detection().is_err(), "{end}: no job may start until detection succeeds");
        }
    }

    /// Fills a disk, either with one large file or with empty files until it runs out of inodes.
    fn fill(directory: &Path, with_files: bool) {
        fs::create_dir(directory).unwrap();
        let full = if with_files {
            (0..).map(|number| File::create(directory.join(number.to_string()))).find_map(Result::err).unwrap()
        } else {
            std::io::copy(&mut std::io::repeat(b'x'), &mut File::create(directory.join("large")).unwrap()).unwrap_err()
        };
        assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
    }

    #[tokio::test]
    async fn full_disk_at_startup_does_not_weaken_containment() {
        for with_files in [false, true] {
            let place = tempfile::tempdir().unwrap();
            let flags = MountFlags::empty();
            if rustix::mount::mount("tmpfs", place.path(), "tmpfs", flags, c"size=4m,nr_inodes=2k,mode=0755").is_err() {
                return skip("no right to mount");
            }
            let bench = TestHost::within(place.path(), &[]);
            let strongest = bench.roots.host().capabilities().clone();
            bench.roots.host().dissolve();
            let filler = place.path().join("filler");
            fill(&filler, with_files);

            let again = bench.reopen(&[]);
            assert_eq!((again.host().capabilities(), again.uid()), (&strongest, bench.roots.uid()), "{with_files}");
            let command = ["sh", "-c", "id -u"].map(str::to_owned).to_vec();
            let spec = JobSpec { command, ..JobSpec::default() };
            let refused = crate::worker::start_job(&again.lease(7), &spec).await.unwrap_err();
            assert!(refused.to_string().to_lowercase().contains("no space left"), "{refused}");

            fs::remove_dir_all(filler).unwrap();
            let lease = again.lease(7);
            crate::worker::start_job(&lease, &spec).await.unwrap();
            assert_eq!(wait_for_exit(&lease).await.code, 0);
            assert!(again.host().later_detection.get().is_some_and(|detection| detection.temporary_error.is_none()));
            assert_eq!(again.host().capabilities(), &strongest);
            drop((again, lease, bench));
            rustix::mount::unmount(place.path(), UnmountFlags::DETACH).unwrap();
        }
    }
}
