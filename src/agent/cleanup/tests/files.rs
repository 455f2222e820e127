//! Tests the deletion of directory trees that a hostile job has prepared, or that it shares with its neighbors.

use std::ffi::OsStr;
use std::fs;
use std::io::Read as _;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{IFlags, Mode, OFlags};

use super::*;
use crate::host::fixtures::{skip, wait_for_exit, wait_until};
use crate::supervisor;

/// Returns one fixture that uses `openat2` and one that uses the fallback.
fn test_hosts() -> [TestHost; 2] {
    [TestHost::without(&["cgroup"]), TestHost::without(&["cgroup", "openat2"])]
}

/// Creates the working directory of lease 7 without running a job.
fn create_work_dir(bench: &TestHost) -> PathBuf {
    let work = bench.roots.lease(7).work();
    fs::create_dir_all(&work).unwrap();
    work
}

async fn assert_removed(bench: &TestHost) -> CleaningReceipt {
    let receipt = clean(bench, 8, &plan(&BASIC_STEPS)).await;
    assert_clean(bench, &receipt);
    receipt
}

/// Creates a directory outside the worker that cleaning must not change.
fn guarded(bench: &TestHost) -> PathBuf {
    let guarded = bench.outside.join("guarded");
    fs::create_dir_all(guarded.join("inner")).unwrap();
    fs::write(guarded.join("inner/file"), "precious").unwrap();
    guarded
}

#[track_caller]
fn assert_untouched(guarded: &Path) {
    assert_eq!(fs::read_to_string(guarded.join("inner/file")).unwrap(), "precious");
    let entries = |directory: &Path| fs::read_dir(directory).unwrap().count();
    assert_eq!((entries(guarded), entries(&guarded.join("inner"))), (1, 1), "the guarded directory must not change");
}

fn open(path: &Path) -> OwnedFd {
    rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).unwrap()
}

#[tokio::test]
async fn deletes_a_tree_ten_thousand_levels_deep() {
    // Disable dedicated users, which would let the deletion be deferred.
    for without in [["cgroup", "own-uid"].as_slice(), &["cgroup", "own-uid", "openat2"]] {
        let bench = TestHost::in_memory_without(without);
        let mut directory = open(&create_work_dir(&bench));
        for _ in 0..10_000 {
            rustix::fs::mkdirat(&directory, "d", Mode::RWXU).unwrap();
            directory = rustix::fs::openat(&directory, "d", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).unwrap();
        }
        drop(directory);
        let receipt = assert_removed(&bench).await;
        assert!(step(&receipt, "files").removed > 10_000);
    }
}

#[tokio::test]
async fn deletes_a_directory_with_100_000_entries() {
    let bench = TestHost::in_memory_without(&["cgroup", "own-uid"]);
    let directory = open(&create_work_dir(&bench));
    for number in 0..100_000 {
        rustix::fs::symlinkat("x", &directory, format!("{number}")).unwrap();
    }
    let receipt = assert_removed(&bench).await;
    assert!(step(&receipt, "files").removed >= 100_000);
}

#[tokio::test]
async fn deletes_unusual_names_and_file_types() {
    for bench in test_hosts() {
        let work = create_work_dir(&bench);
        fs::write(work.join(OsStr::from_bytes(b"\xff\xfe\n not text")), "x").unwrap();
        fs::create_dir_all(work.join(OsStr::from_bytes(b"\x80/\x81/\x82"))).unwrap();
        fs::write(work.join("-rf"), "x").unwrap();
        fs::write(work.join("n".repeat(255)), "x").unwrap();
        rustix::fs::mkfifoat(open(&work), "fifo", Mode::RUSR).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(work.join("socket")).unwrap();
        fs::hard_link(guarded(&bench).join("inner/file"), work.join("hard-link")).unwrap();
        assert_removed(&bench).await;
        assert_untouched(&guarded(&bench));
    }
}

#[tokio::test]
async fn symlinks_are_removed_and_not_followed() {
    for bench in test_hosts() {
        let work = create_work_dir(&bench);
        let guarded = guarded(&bench);
        symlink(&guarded, work.join("link")).unwrap();
        symlink("..", work.join("up")).unwrap();
        symlink("/proc/self/cwd", work.join("magic")).unwrap();
        fs::create_dir(work.join("d")).unwrap();
        symlink(guarded.join("inner"), work.join("d/link")).unwrap();
        // Also put symlinks in place of the agent's own directories.
        let tmp = bench.roots.temporaries();
        fs::remove_dir(&tmp).unwrap();
        symlink(&guarded, &tmp).unwrap();
        symlink(&guarded, bench.roots.leases().join("5")).unwrap();
        assert_removed(&bench).await;
        assert_untouched(&guarded);
    }
}

#[tokio::test]
async fn does_not_follow_symlinks_swapped_in_during_the_walk() {
    for bench in test_hosts() {
        let work = create_work_dir(&bench);
        let guarded = guarded(&bench);

        // Keep the working directory open, so that the thread can still reach it after it has been moved aside.
        let directory = Arc::new(open(&work));
        let done = Arc::new(AtomicBool::new(false));
        let swapper = std::thread::spawn({
            let directory = directory.clone();
            let done = done.clone();
            let guarded = guarded.clone();
            move || {
                let mut swaps = 0_u64;
                while !done.load(Ordering::Relaxed) {
                    let at = directory.as_fd();
                    let _ = rustix::fs::mkdirat(at, "inner", Mode::RWXU);
                    let _ = rustix::fs::symlinkat(&guarded, at, "spare");
                    let exchange = rustix::fs::RenameFlags::EXCHANGE;
                    swaps += u64::from(rustix::fs::renameat_with(at, "inner", at, "spare", exchange).is_ok());
                }
                swaps
            }
        });

        let limit = std::time::Instant::now() + Duration::from_millis(400);
        let control = StepControl::new(Duration::from_secs(30), &CancellationToken::new());
        let openat2 = bench.roots.host().capabilities().openat2;
        while std::time::Instant::now() < limit {
            let mut walker = walk::TreeDeleter::new(&control, openat2);
            walker.empty_directory(open(&work)).unwrap();
        }
        done.store(true, Ordering::Relaxed);

        assert!(swapper.join().unwrap() > 10, "too few swaps to exercise the race");
        assert_untouched(&guarded);
        assert_removed(&bench).await;
        assert_untouched(&guarded);
    }
}

#[tokio::test]
async fn deletes_directories_without_permissions() {
    for bench in test_hosts() {
        let work = create_work_dir(&bench);
        for name in ["a", "a/b", "a/b/c"] {
            fs::create_dir(work.join(name)).unwrap();
            fs::write(work.join(name).join("file"), "x").unwrap();
        }
        for name in ["a/b/c", "a/b", "a"] {
            fs::set_permissions(work.join(name), fs::Permissions::from_mode(0o000)).unwrap();
        }
        fs::set_permissions(bench.roots.lease(7).folder(), fs::Permissions::from_mode(0o100)).unwrap();
        assert_removed(&bench).await;
    }
}

#[tokio::test]
async fn clears_immutable_and_append_only_flags() {
    for bench in test_hosts() {
        let work = create_work_dir(&bench);
        fs::create_dir(work.join("d")).unwrap();
        fs::write(work.join("d/file"), "x").unwrap();
        fs::write(work.join("log"), "x").unwrap();
        let set = |name: &str, flag: IFlags| {
            let file = open(&work.join(name));
            rustix::fs::ioctl_setflags(&file, rustix::fs::ioctl_getflags(&file)? | flag)
        };
        if set("d/file", IFlags::IMMUTABLE).is_err() {
            return skip("no right, or no filesystem, to set the immutable flag");
        }
        set("d", IFlags::APPEND).unwrap();
        set("log", IFlags::APPEND).unwrap();
        set("", IFlags::IMMUTABLE).unwrap();
        let receipt = clean_without_deferring(&bench, 8, &plan(&BASIC_STEPS)).await;
        assert_clean(&bench, &receipt);
        assert!(step(&receipt, "files").evidence.contains("flags-cleared="), "{receipt:#?}");
    }
}

#[tokio::test]
async fn mounts_are_unmounted_and_never_entered() {
    for bench in test_hosts() {
        let work = create_work_dir(&bench);
        let guarded = guarded(&bench);
        let point = work.join("a mount");
        fs::create_dir(&point).unwrap();
        if rustix::mount::mount_bind(&guarded, &point).is_err() {
            return skip("no right to mount");
        }
        let files_only = clean(&bench, 8, &plan(&[("files", Kind::Files)])).await;
        let files = step(&files_only, "files");
        assert_eq!(files.outcome(), Outcome::Failed);
        assert!(files.left > 0 && files.evidence.contains("mount="), "{files:?}");
        assert_untouched(&guarded);
        let receipt = clean(&bench, 9, &plan(&BASIC_STEPS)).await;
        assert_clean(&bench, &receipt);
        assert_eq!(step(&receipt, "mounts").removed, 1, "{receipt:#?}");
        assert_untouched(&guarded);
    }
}

#[tokio::test]
async fn unmounts_a_busy_mount_and_one_over_the_lease_directory() {
    let bench = TestHost::without(&["cgroup"]);
    let work = create_work_dir(&bench);
    let guarded = guarded(&bench);
    let directory = bench.roots.lease(7).folder();
    fs::create_dir(work.join("busy")).unwrap();
    if rustix::mount::mount_bind(&guarded, work.join("busy")).is_err() {
        return skip("no right to mount");
    }
    let _busy = open(&work.join("busy/inner/file"));
    rustix::mount::mount_bind(&guarded, &directory).unwrap();
    let receipt = assert_removed(&bench).await;
    assert_eq!(step(&receipt, "mounts").removed, 2, "{receipt:#?}");
    assert_untouched(&guarded);
}

#[tokio::test]
async fn keeps_operator_mounts_and_removes_job_mounts() {
    let bench = TestHost::without(&["cgroup"]);
    let cache = bench.outside.join("cache");
    let guarded = guarded(&bench);
    let [operators, jobs] = ["operators", "jobs"].map(|name| cache.join(name));
    fs::create_dir_all(&operators).unwrap();
    fs::create_dir_all(&jobs).unwrap();
    if rustix::mount::mount_bind(&guarded, &operators).is_err() {
        return skip("no right to mount");
    }
    let mut plan = plan(&[("mounts", Kind::Mounts)]);
    plan.folders = vec![cache.display().to_string()];
    let first = clean(&bench, 1, &plan).await.steps.remove(0);
    assert_eq!((first.outcome(), first.removed), (Outcome::Done, 0), "{first:?}");
    run_job_and_mount(&bench, 2, &plan, &guarded, &jobs).await;
    // Also stack a mount on top of the operator's.
    rustix::mount::mount_bind(&bench.outside, &operators).unwrap();
    let second = clean(&bench, 3, &plan).await.steps.remove(0);
    assert_eq!((second.outcome(), second.removed), (Outcome::Done, 2), "{second:?}");
    let points: Vec<_> = crate::os::mounts::below(&[cache]).unwrap().into_iter().map(|mount| mount.point).collect();
    rustix::mount::unmount(&operators, rustix::mount::UnmountFlags::empty()).unwrap();
    assert_eq!(points, [operators]);
    assert_untouched(&guarded);
}

/// Runs a job with the plan's extra directories, then mounts `source` on `point` as if the job had done it. The test
/// and the job share a mount namespace, so the effect is the same.
async fn run_job_and_mount(bench: &TestHost, epoch: u64, plan: &CleaningPlan, source: &Path, point: &Path) {
    let lease = bench.roots.lease(epoch);
    let command = vec!["true".to_owned()];
    let spec = supervisor::JobSpec { command, folders: plan.folders.clone(), ..supervisor::JobSpec::default() };
    crate::worker::start_job(&lease, &spec).await.unwrap();
    crate::host::fixtures::wait_for_exit(&lease).await;
    rustix::mount::mount_bind(source, point).unwrap();
}

#[tokio::test]
async fn every_run_keeps_operator_mounts_in_extra_directories() {
    for bench in test_hosts() {
        let cache = bench.outside.join("cache");
        let guarded = guarded(&bench);
        let operators = cache.join("deep/er/operators");
        fs::create_dir_all(&operators).unwrap();
        fs::write(cache.join("deep/er/file"), "x").unwrap();
        if rustix::mount::mount_bind(&guarded, &operators).is_err() {
            return skip("no right to mount");
        }

        let mut plan = plan(&BASIC_STEPS);
        plan.folders = vec![cache.display().to_string()];
        for run in [1, 3] {
            let receipt = clean(&bench, run, &plan).await;
            assert_clean(&bench, &receipt);
            assert_untouched(&operators);
            assert!(!cache.join("deep/er/file").exists() && !cache.join("jobs").exists());
            fs::create_dir_all(cache.join("jobs")).unwrap();
            fs::write(cache.join("deep/file"), "x").unwrap();
        }

        // A mount that appeared while the worker was clean is also the operator's.
        let late = cache.join("deep/late");
        fs::create_dir(&late).unwrap();
        rustix::mount::mount_bind(&guarded, &late).unwrap();
        run_job_and_mount(&bench, 4, &plan, &guarded, &cache.join("jobs")).await;

        let receipt = clean(&bench, 5, &plan).await;
        assert_clean(&bench, &receipt);
        assert_eq!(step(&receipt, "mounts").removed, 1, "{receipt:#?}");
        for point in [&operators, &late] {
            assert_untouched(point);
            rustix::mount::unmount(point, rustix::mount::UnmountFlags::empty()).unwrap();
        }
        assert_untouched(&guarded);
    }
}

#[tokio::test]
async fn does_not_empty_a_job_mount_over_an_extra_directory() {
    let bench = TestHost::without(&["cgroup"]);
    let cache = bench.outside.join("cache");
    let guarded = guarded(&bench);
    fs::create_dir(&cache).unwrap();
    fs::write(cache.join("below"), "of the job").unwrap();
    let mut plan = plan(&BASIC_STEPS);
    plan.folders = vec![cache.display().to_string()];
    if rustix::mount::mount_bind(&guarded, bench.outside.join("cache")).is_err() {
        return skip("no right to mount");
    }
    rustix::mount::unmount(&cache, rustix::mount::UnmountFlags::empty()).unwrap();
    run_job_and_mount(&bench, 7, &plan, &guarded, &cache).await;
    let mut without = plan.clone();
    without.steps.retain(|step| step.kind() != Kind::Mounts);
    let temp = clean(&bench, 8, &without).await.steps.pop().unwrap();
    assert!(temp.outcome() == Outcome::Failed && temp.evidence.contains("mount-over"), "{temp:?}");
    assert_untouched(&guarded);
    let receipt = clean(&bench, 9, &plan).await;
    assert_clean(&bench, &receipt);
    assert_eq!(step(&receipt, "mounts").removed, 1, "{receipt:#?}");
    assert_eq!(fs::read_dir(&cache).unwrap().count(), 0, "files hidden by the mount must be deleted");
    assert_untouched(&guarded);
}

#[tokio::test]
async fn mount_over_the_worker_directory_does_not_hide_leftovers() {
    for target in ["", "leases", "kept", ".."] {
        let bench = TestHost::uncontained(&["cgroup"]);
        let guarded = guarded(&bench);
        let lease = bench.start(7, "setsid sleep 1000 & echo $! > pid; sleep 1000").await;
        let daemon = crate::host::fixtures::wait_for_sleeping_pid(&lease.work().join("pid")).await;
        let point = fs::canonicalize(bench.roots.folder().join(target)).unwrap();
        if rustix::mount::mount_bind(&guarded, &point).is_err() {
            return skip("no right to mount");
        }

        bench.roots.host().roots(bench.roots.worker()).unwrap();
        assert_untouched(&guarded);
        let mut stop = plan(&BASIC_STEPS);
        stop.steps.truncate(1);
        let stopped = clean(&bench, 8, &stop).await.steps.remove(0);
        assert!(
            stopped.outcome() == Outcome::Done && stopped.evidence.contains("uncovered=1"),
            "{target}: {stopped:?}"
        );
        assert!(
            !crate::host::fixtures::is_alive(daemon),
            "{target}: the stop step missed a process hidden by the mount"
        );

        let receipt = clean(&bench, 9, &plan(&BASIC_STEPS)).await;
        assert_clean(&bench, &receipt);
        assert!(!lease.folder().exists());
        assert_untouched(&guarded);
    }
}

#[tokio::test]
async fn keeps_an_operator_mount_on_the_worker_directory() {
    let bench = TestHost::without(&["cgroup"]);
    let volume = bench.outside.join("volume");
    let point = bench.roots.folder().parent().unwrap().join("ci.w-2");
    fs::create_dir_all(&volume).unwrap();
    fs::create_dir_all(&point).unwrap();
    if rustix::mount::mount_bind(&volume, &point).is_err() {
        return skip("no right to mount");
    }
    let roots = bench.roots.host().roots("pools/ci/workers/w-2").unwrap();
    fs::create_dir_all(roots.lease(7).work()).unwrap();
    let receipt =
        run(&plan(&BASIC_STEPS), &Target { roots, run: 8, job: String::new(), epoch: 0 }, CancellationToken::new())
            .await
            .unwrap();
    let kept = volume.join("leases").exists();
    rustix::mount::unmount(&point, rustix::mount::UnmountFlags::empty()).unwrap();
    assert!(receipt.steps.iter().all(|step| step.outcome() == Outcome::Done), "{receipt:#?}");
    assert!(kept && !volume.join("leases/7").exists());
}

#[tokio::test]
async fn mount_over_the_state_directory_fails_every_step() {
    let bench = TestHost::without(&["cgroup"]);
    let state = bench.outside.parent().unwrap().join("state");
    let guarded = guarded(&bench);
    if rustix::mount::mount_bind(&guarded, &state).is_err() {
        return skip("no right to mount");
    }
    let receipt = clean(&bench, 8, &plan(&BASIC_STEPS)).await;
    rustix::mount::unmount(&state, rustix::mount::UnmountFlags::empty()).unwrap();
    assert!(receipt.steps[0].evidence.contains("hidden by a mount"), "{receipt:#?}");
    assert!(receipt.steps.iter().all(|step| step.outcome() != Outcome::Done));
    assert_untouched(&guarded);
}

#[tokio::test]
async fn leftovers_of_a_stop_only_plan_do_not_become_the_baseline() {
    let bench = TestHost::without(&["cgroup"]);
    let work = create_work_dir(&bench);
    let guarded = guarded(&bench);
    fs::create_dir(work.join("m")).unwrap();
    if rustix::mount::mount_bind(&guarded, work.join("m")).is_err() {
        return skip("no right to mount");
    }
    let stopped = clean(&bench, 8, &plan(&[("stop", Kind::Stop)])).await;
    assert_eq!(stopped.steps[0].outcome(), Outcome::Done);
    // The next full plan must not treat the mount or the directories as part of the baseline.
    let receipt = clean(&bench, 9, &plan(&BASIC_STEPS)).await;
    assert_clean(&bench, &receipt);
    assert_eq!(step(&receipt, "mounts").removed, 1, "{receipt:#?}");
    assert_untouched(&guarded);
}

#[tokio::test]
async fn directory_shared_between_workers_is_not_emptied() {
    let bench = TestHost::without(&["cgroup"]);
    let shared = bench.outside.join("scratch");
    fs::create_dir(&shared).unwrap();
    fs::write(shared.join("of-w-2"), "precious").unwrap();
    bench.roots.host().roots("pools/ci/workers/w-2").unwrap();
    let mut plan = plan(&BASIC_STEPS);
    plan.folders = vec![shared.display().to_string()];
    let receipt = clean(&bench, 8, &plan).await;
    let evidence = &step(&receipt, "mounts").evidence;
    assert!(evidence.contains("shared with pools/ci/workers/w-2") && evidence.contains("{worker}"), "{receipt:#?}");
    assert_eq!(fs::read_to_string(shared.join("of-w-2")).unwrap(), "precious");
    let spec = supervisor::JobSpec { command: vec!["true".to_owned()], folders: plan.folders, ..Default::default() };
    let refused = crate::worker::start_job(&bench.roots.lease(9), &spec).await.unwrap_err();
    assert!(refused.to_string().contains("shared with"), "{refused}");
}

#[tokio::test]
async fn extra_directories_are_emptied_but_kept() {
    for bench in test_hosts() {
        let cache = bench.outside.join("cache-w-1");
        fs::create_dir_all(cache.join("deep/er")).unwrap();
        fs::write(cache.join("deep/er/file"), "x").unwrap();
        fs::set_permissions(&cache, fs::Permissions::from_mode(0o1777)).unwrap();
        fs::create_dir_all(bench.roots.lease(7).tmp().join("x")).unwrap();
        let mut plan = plan(&BASIC_STEPS);
        let named = |name: &str| bench.outside.join(name).display().to_string();
        plan.folders = vec![named("cache-{worker}"), named("not-there")];
        let receipt = clean_without_deferring(&bench, 8, &plan).await;
        assert_clean(&bench, &receipt);
        assert_eq!(fs::read_dir(&cache).unwrap().count(), 0);
        assert_eq!(fs::metadata(&cache).unwrap().permissions().mode() & 0o7777, 0o1777);
        assert_eq!(step(&receipt, "temp").removed, 5, "{receipt:#?}");
    }
}

#[tokio::test]
async fn symlinked_extra_directory_is_rejected_after_a_job_retargets_it() {
    let bench = TestHost::uncontained(&["cgroup"]);
    let guarded = guarded(&bench);
    let disk = bench.outside.join("disk");
    let cache = bench.outside.join("cache");
    fs::create_dir(&disk).unwrap();
    symlink(&disk, &cache).unwrap();
    let mut plan = plan(&BASIC_STEPS);
    plan.folders = vec![cache.display().to_string()];

    let job = async |epoch: u64, script: String| {
        let lease = bench.roots.lease(epoch);
        let command = vec!["sh".to_owned(), "-c".to_owned(), format!("{script}; echo > done")];
        let spec = supervisor::JobSpec { command, folders: plan.folders.clone(), ..Default::default() };
        crate::worker::start_job(&lease, &spec).await.unwrap();
        wait_until("the job's end", || lease.work().join("done").exists()).await;
    };

    job(7, r#"echo x > "$REMUDA_FOLDERS/file""#.to_owned()).await;
    assert!(disk.join("file").exists());
    assert_clean(&bench, &clean(&bench, 8, &plan).await);
    assert_eq!(fs::read_dir(&disk).unwrap().count(), 0);

    job(9, format!("ln -sfn {} {}", guarded.display(), cache.display())).await;
    for run in [10, 11] {
        let receipt = clean(&bench, run, &plan).await;
        assert!(step(&receipt, "mounts").evidence.contains("link changed"), "{receipt:#?}");
        assert_untouched(&guarded);
    }

    fs::remove_file(&cache).unwrap();
    symlink(&disk, &cache).unwrap();
    assert_clean(&bench, &clean(&bench, 12, &plan).await);
    assert_untouched(&guarded);
}

#[tokio::test]
async fn handles_files_created_during_cleaning() {
    let bench = TestHost::without(&["cgroup"]);
    let work = create_work_dir(&bench);
    let directory = open(&work);
    let done = Arc::new(AtomicBool::new(false));
    let grower = std::thread::spawn({
        let done = done.clone();
        move || {
            for number in 0..20_000 {
                let _ = rustix::fs::symlinkat("x", &directory, format!("{number}"));
            }
            done.store(true, Ordering::Relaxed);
        }
    });
    let receipt = clean(&bench, 8, &plan(&BASIC_STEPS)).await;
    grower.join().unwrap();
    assert!(done.load(Ordering::Relaxed));
    let files = step(&receipt, "files");
    assert!(files.outcome() == Outcome::Done || files.left > 0, "{files:?}");
    let receipt = clean(&bench, 9, &plan(&BASIC_STEPS)).await;
    assert_clean(&bench, &receipt);
}

/// A world-writable directory in one of the locations that jobs share, on a host whose jobs have their own user.
struct SharedDirectory {
    bench: TestHost,
    directory: tempfile::TempDir,
}

impl SharedDirectory {
    fn new(location: &str) -> Option<Self> {
        let bench = TestHost::in_traversable_directory(&["namespaces"]);
        if bench.roots.uid().is_none() {
            skip("no users for jobs here");
            return None;
        }
        let directory = tempfile::Builder::new().prefix("remuda-shared-").tempdir_in(location).unwrap();
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o1777)).unwrap();
        Some(Self { bench, directory })
    }

    async fn run_job(&self, script: &str) {
        let lease = self.bench.start(7, &format!("cd {} && {script}", self.directory.path().display())).await;
        assert_eq!(wait_for_exit(&lease).await.code, 0);
    }

    /// Starts a process of another user that runs the Perl `code` in the directory, and exits when its input ends.
    fn start_neighbor(&self, code: &str) -> Child {
        let mut perl = Command::new("perl");
        perl.args(["-e", &format!("$| = 1; {code} or die $!; print 1; <STDIN>")]).current_dir(&self.directory);
        let mut neighbor = perl.uid(65_534).gid(65_534).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        neighbor.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        neighbor
    }

    /// Cleans the worker, which must succeed, and returns the paths that remain in the directory.
    async fn clean(&self, run: u64) -> Vec<String> {
        assert_clean(&self.bench, &clean(&self.bench, run, &plan(&BASIC_STEPS)).await);
        let found = Command::new("find").arg(self.directory.path()).args(["-printf", "%P\n"]).output().unwrap();
        let mut paths: Vec<_> = String::from_utf8_lossy(&found.stdout).split_whitespace().map(str::to_owned).collect();
        paths.sort();
        paths
    }
}

#[tokio::test]
async fn keeps_what_a_neighbor_uses_until_a_later_cleaning() {
    for (code, kept) in [
        ("open F, '<', 'd/file' and flock F, 2", ["d", "d/file"].as_slice()),
        ("open F, '<', 'd/file'", &["d", "d/file"]),
        ("open F, '+<', 'd/fifo'", &["d", "d/fifo"]),
        ("open F, '<', 'd' and flock F, 2", &["d"]),
        ("chdir 'd'", &["d"]),
    ] {
        let Some(shared) = SharedDirectory::new("/run/lock") else { return };
        shared.run_job("umask 0; mkdir d; mkfifo d/fifo; echo x | tee d/file d/secret > unused").await;
        let mut neighbor = shared.start_neighbor(code);

        assert_eq!(shared.clean(8).await, kept, "{code}");
        neighbor.wait().unwrap();
        assert_eq!(shared.clean(9).await, [""; 0], "{code}");
    }
}

#[tokio::test]
async fn keeps_a_neighbors_files_in_a_directory_that_the_job_created() {
    let Some(shared) = SharedDirectory::new("/tmp") else { return };
    let path = |name: &str| shared.directory.path().join(name);
    shared.run_job("mkdir -p d/empty; chmod 1777 d; echo x > d/secret").await;
    shared.start_neighbor("umask 0; mkdir 'd/theirs' and open F, '>', 'd/theirs/file'").wait().unwrap();
    fs::write(path("d/theirs/secret"), "x").unwrap();
    std::os::unix::fs::chown(path("d/theirs/secret"), shared.bench.roots.uid(), None).unwrap();

    assert_eq!(shared.clean(8).await, ["d", "d/theirs", "d/theirs/file"]);
    fs::remove_dir_all(path("d/theirs")).unwrap();
    assert_eq!(shared.clean(9).await, [""; 0]);
}

#[test]
fn finds_the_open_files_of_other_users_without_the_capability_to_trace() {
    let Some(shared) = SharedDirectory::new("/tmp") else { return };
    let mut neighbor = shared.start_neighbor("open F, '>', 'file'");
    let status = fs::metadata(shared.directory.path().join("file")).unwrap();

    let search = std::thread::spawn(|| {
        let mut sets = rustix::thread::capabilities(None).unwrap();
        sets.effective -= rustix::thread::CapabilitySet::SYS_PTRACE;
        sets.permitted -= rustix::thread::CapabilitySet::SYS_PTRACE;
        rustix::thread::set_capabilities(None, sets).unwrap();
        crate::processes::find_open_files().unwrap()
    });
    assert!(search.join().unwrap().contains(&(status.dev(), status.ino())));
    neighbor.wait().unwrap();
}

#[tokio::test]
async fn a_file_that_is_kept_for_a_neighbor_does_not_fail_the_comparison_with_the_baseline() {
    let Some(shared) = SharedDirectory::new("/dev/shm") else { return };
    let file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
    std::os::unix::fs::chown(&file, shared.bench.roots.uid(), None).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    let mut neighbor = shared.start_neighbor(&format!("open F, '<', '{}'", file.path().display()));

    let steps = [BASIC_STEPS.as_slice(), &[("baseline", Kind::Baseline)]].concat();
    assert_clean(&shared.bench, &clean(&shared.bench, 8, &plan(&steps)).await);
    assert!(file.path().exists());
    neighbor.wait().unwrap();
}
