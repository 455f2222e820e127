//! Tests the background deletion of trees that are too large for a return to wait for.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::mount::{MountFlags, UnmountFlags};

use super::*;
use crate::cleanup::background_deletion::{MinFreeDisk, free_disk_space};
use crate::host::fixtures::{TEST_TIMEOUT, skip};
use crate::supervisor::JobSpec;

/// A number of files that is too large to delete during a return.
const MANY_FILES: usize = 3_000;

/// Fills the working directory of lease 7 with many files.
fn create_many_files(bench: &TestHost) {
    let work = bench.roots.lease(7).work();
    fs::create_dir_all(&work).unwrap();
    let directory = fs::File::open(&work).unwrap();
    (0..MANY_FILES).for_each(|number| rustix::fs::symlinkat("x", &directory, format!("{number}")).unwrap());
}

fn set_aside(bench: &TestHost) -> Vec<PathBuf> {
    fs::read_dir(bench.roots.aside()).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Runs a script as the worker's next job, and returns its exit code.
async fn job(bench: &TestHost, script: &str) -> i32 {
    let lease = bench.roots.lease(9);
    let command = ["sh", "-c", script].map(str::to_owned).to_vec();
    crate::worker::start_job(&lease, &JobSpec { command, ..JobSpec::default() }).await.unwrap();
    crate::host::fixtures::wait_for_exit(&lease).await.code
}

#[tokio::test]
async fn large_tree_becomes_inaccessible_immediately_and_is_deleted_later() {
    // Disable namespaces so that jobs see the host's paths. Use a tmpfs, which has free space even if the disk is low.
    let bench = TestHost::with_existing_state(Path::new("/dev/shm"), &["cgroup", "namespaces"], |_| {});
    if !bench.roots.host().capabilities().own_uid {
        return skip("jobs have the agent's user");
    }
    create_many_files(&bench);
    let receipt = clean(&bench, 8, &plan(&BASIC_STEPS)).await;
    assert!(receipt.steps.iter().all(|step| step.outcome() == Outcome::Done && step.observed), "{receipt:#?}");
    assert!(step(&receipt, "files").evidence.contains("deleted-later=1"), "{receipt:#?}");
    assert!(step(&receipt, "files").removed + step(&receipt, "temp").removed <= 200, "{receipt:#?}");
    let left = set_aside(&bench);
    assert_eq!(left.len(), 1);
    let status = fs::metadata(&left[0]).unwrap();
    assert_eq!((status.uid(), status.permissions().mode() & 0o777), (rustix::process::geteuid().as_raw(), 0o700));
    let there = left[0].display();
    assert_eq!(job(&bench, &format!("ls {there} || ls {there}/work || mv {there} . || exit 5")).await, 5);
    // The deferred files do not affect the next return.
    let receipt = clean(&bench, 10, &plan(&BASIC_STEPS)).await;
    assert!(receipt.steps.iter().all(|step| step.outcome() == Outcome::Done), "{receipt:#?}");
    assert_eq!(set_aside(&bench), left);
    assert!(!step(&receipt, "files").evidence.contains("deleted-later"), "{receipt:#?}");
    assert_clean(&bench, &receipt);
}

/// A file system of 200 MiB, which is unmounted when this value is dropped.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> Option<Self> {
        let point = tempfile::tempdir().unwrap();
        let options = c"size=200m,nr_inodes=100000,mode=755";
        rustix::mount::mount("tmpfs", point.path(), "tmpfs", MountFlags::empty(), options).ok().map(|()| Self(point))
    }

    fn used_mebibytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(self.0.path()).unwrap();
        ((disk.f_blocks - disk.f_bavail) * disk.f_frsize) >> 20
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(self.0.path(), UnmountFlags::DETACH);
    }
}

/// Creates a directory with one file of this size.
fn create_large_file(directory: &Path, mebibytes: u64) {
    fs::create_dir_all(directory).unwrap();
    let file = fs::File::create(directory.join("large")).unwrap();
    rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, mebibytes << 20).unwrap();
}

#[tokio::test]
async fn large_file_is_deleted_later_unless_its_space_is_needed() {
    let Some((state, other)) = SmallDisk::mount().zip(SmallDisk::mount()) else { return skip("no right to mount") };
    let bench = TestHost::with_existing_state(state.0.path(), &["cgroup"], |_| {});
    if !bench.roots.host().capabilities().own_uid {
        return skip("jobs have the agent's user");
    }
    let extra = other.0.path().join("work");
    let plan = CleaningPlan { folders: vec![extra.display().to_string()], ..plan(&BASIC_STEPS) };
    assert_clean(&bench, &clean(&bench, 1, &plan).await);

    // The second file brings the total above a tenth of the disk. The last one would fail the health check.
    for (epoch, disk_free_permille, is_deferred) in
        [(2, 0, true), (4, 0, false), (6, 0, true), (8, 0, false), (10, 950, false)]
    {
        create_large_file(&bench.roots.lease(epoch).work(), 12);
        create_large_file(&extra, 12);
        let receipt = clean(&bench, epoch + 1, &CleaningPlan { disk_free_permille, ..plan.clone() }).await;
        assert!(receipt.steps.iter().all(|step| step.outcome() == Outcome::Done), "{receipt:#?}");
        assert_eq!(fs::read_dir(&extra).unwrap().count(), 0);
        let expected = if is_deferred { 12 } else { 0 };
        assert_eq!([state.used_mebibytes(), other.used_mebibytes()], [expected; 2], "after lease {epoch}");
    }
}

#[tokio::test]
async fn many_files_in_an_extra_directory_are_moved_rather_than_deleted() {
    let Some(disk) = SmallDisk::mount() else { return skip("no right to mount") };
    let bench = TestHost::with_existing_state(disk.0.path(), &["cgroup"], |_| {});
    if !bench.roots.host().capabilities().own_uid {
        return skip("jobs have the agent's user");
    }
    let extra = disk.0.path().join("work");
    let plan = CleaningPlan { folders: vec![extra.display().to_string()], ..plan(&BASIC_STEPS) };

    for (run, directories) in [(1, 1), (2, 100), (3, MANY_FILES)] {
        for number in 0..MANY_FILES {
            let directory = extra.join((number % directories).to_string());
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join(number.to_string()), "").unwrap();
        }
        let receipt = clean(&bench, run, &plan).await;
        let temp = step(&receipt, "temp");
        assert!(temp.removed <= 200 && temp.evidence.contains("deleted-later=1"), "{temp:#?}");
        assert_eq!(fs::read_dir(&extra).unwrap().count(), 0);
        assert_clean(&bench, &receipt);
    }
}

#[tokio::test]
async fn deletion_is_not_deferred_if_jobs_run_as_the_agents_user() {
    let bench = TestHost::in_memory_without(&["cgroup", "own-uid"]);
    create_many_files(&bench);
    let receipt = clean(&bench, 8, &plan(&BASIC_STEPS)).await;
    assert!(step(&receipt, "files").removed > MANY_FILES as u64, "{receipt:#?}");
    assert!(set_aside(&bench).is_empty());
}

#[tokio::test]
async fn next_run_reports_what_background_deletion_could_not_remove() {
    let bench = TestHost::without(&["cgroup"]);
    if !bench.roots.host().capabilities().own_uid {
        return skip("jobs have the agent's user");
    }
    let point = bench.roots.aside().join("8-1/deep/point");
    let precious = bench.outside.join("precious");
    fs::create_dir_all(&point).unwrap();
    fs::write(&precious, "x").unwrap();
    fs::set_permissions(bench.roots.aside().join("8-1"), fs::Permissions::from_mode(0o700)).unwrap();
    if rustix::mount::mount_bind(&bench.outside, &point).is_err() {
        return skip("no right to mount");
    }
    delete_deferred_files(&bench);
    assert!(precious.exists());
    let files = clean(&bench, 9, &plan(&[("files", Kind::Files)])).await.steps.remove(0);
    assert!(files.outcome() == Outcome::Failed && files.left > 0 && files.evidence.contains("mount="), "{files:?}");
    rustix::mount::unmount(set_aside(&bench)[0].join("deep/point"), UnmountFlags::DETACH).unwrap();
    assert_clean(&bench, &clean(&bench, 10, &plan(&BASIC_STEPS)).await);
    assert!(precious.exists());
}

#[test]
fn deferred_deletion_continues_after_one_workers_error() {
    let bench = TestHost::without(&["cgroup"]);
    if !bench.roots.host().capabilities().own_uid {
        return skip("jobs have the agent's user");
    }
    // A stray file in `workers` has no `aside` directory to open.
    fs::write(bench.roots.host().state().join("workers/stray"), "").unwrap();
    let leftover = bench.roots.aside().join("8-1");
    fs::create_dir(&leftover).unwrap();
    fs::set_permissions(&leftover, fs::Permissions::from_mode(0o700)).unwrap();
    delete_deferred_files(&bench);
    assert!(!leftover.exists());
}

/// The kernel frees a deleted file only when its last user is gone, such as the mount of a fresh root that is still
/// being torn down.
#[test]
fn health_check_waits_for_deleted_files_to_be_freed() {
    let disk = tempfile::tempdir().unwrap();
    if rustix::mount::mount("tmpfs", disk.path(), "tmpfs", MountFlags::empty(), c"size=8m,mode=755").is_err() {
        return skip("no right to mount");
    }
    let bench = TestHost::with_existing_state(disk.path(), &["cgroup"], |_| {});
    let mut deleted_file = tempfile::tempfile_in(disk.path()).unwrap();
    std::io::copy(&mut std::io::repeat(0), &mut deleted_file).unwrap_err();
    let plan = CleaningPlan { disk_free_bytes: 1 << 20, ..CleaningPlan::default() };
    let control = StepControl::new(TEST_TIMEOUT, &CancellationToken::new());
    let free_blocks = std::thread::scope(|scope| {
        scope.spawn(move || {
            std::thread::sleep(Duration::from_millis(200));
            drop(deleted_file);
        });
        free_disk_space(bench.roots.host(), &[], MinFreeDisk::from_plan(&plan), &control).unwrap();
        rustix::fs::statvfs(disk.path()).unwrap().f_bavail
    });
    drop(bench);
    rustix::mount::unmount(disk.path(), UnmountFlags::DETACH).unwrap();
    assert_ne!(free_blocks, 0);
}
