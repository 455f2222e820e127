//! Tests contained jobs under real supervisors: what they can see, do and leave behind, and the fallbacks on hosts that
//! lack a feature.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::process::Signal;

use crate::config::AgentConfig;
use crate::host::LeasePaths;
use crate::host::capability::Capabilities;
use crate::host::fixtures::{TestHost, skip, wait_for_exit, wait_until};
use crate::os::process;
use crate::supervisor::{ExecutionState, JobSpec, Stream};
use crate::{cleanup, processes, supervisor};

mod fork_chains;
mod job_environment;
mod shared;

fn capabilities(bench: &TestHost) -> &Capabilities {
    bench.roots.host().capabilities()
}

/// Returns a test host with full containment. Returns `None` if that is unsupported, which is an error in CI when
/// running as root.
fn contained() -> Option<TestHost> {
    let bench = TestHost::without(&[]);
    let found = capabilities(&bench);
    if found.own_uid && found.namespaces {
        return Some(bench);
    }
    skip("this host cannot contain jobs in full");
    None
}

/// Returns a test host on which jobs have a dedicated user but no namespaces. Every user may traverse its state
/// directory.
fn with_dedicated_user() -> Option<TestHost> {
    let bench = TestHost::in_traversable_directory(&["namespaces"]);
    if capabilities(&bench).own_uid {
        return Some(bench);
    }
    skip("no users for jobs here");
    None
}

fn output(lease: &LeasePaths) -> String {
    let mut text = Vec::new();
    while let Some(chunk) = supervisor::read_output(lease, Stream::Stdout, text.len() as u64, 1 << 16).unwrap() {
        text.extend(chunk.data);
    }
    String::from_utf8(text).unwrap()
}

/// Runs a script as a job, asserts that it succeeds, and returns its output.
async fn job_output(bench: &TestHost, epoch: u64, script: &str) -> String {
    let lease = bench.start(epoch, script).await;
    let exit = wait_for_exit(&lease).await;
    assert_eq!((exit.code, exit.signal, exit.failure.as_str()), (0, 0, ""), "{script}: {}", output(&lease));
    output(&lease)
}

/// Returns the live processes that have this lease's mark in their environment.
fn marked(lease: &LeasePaths) -> Vec<process::Process> {
    let entry = format!("{}={}", crate::host::MARK, lease.mark());
    let marked = |pid| matches!(process::environment_entry(pid, entry.as_bytes()), Ok(Some(_)));
    let all = process::all().unwrap().processes.into_iter();
    all.filter(|process| process.is_alive() && marked(process.id.pid)).collect()
}

#[tokio::test]
async fn job_has_a_dedicated_user_and_no_capabilities() {
    let Some(bench) = contained() else { return };
    let uid = bench.roots.uid().unwrap();
    let script = "id -u; id -g; id -G; umask; ulimit -c; stat -c %u . \"$HOME\" \"$TMPDIR\" \"$XDG_RUNTIME_DIR\"; \
        grep -E '^(CapInh|CapPrm|CapEff|CapBnd|CapAmb|NoNewPrivs):' /proc/self/status | awk '{print $2}'";
    let printed = job_output(&bench, 7, script).await;
    let none = "0000000000000000\n".repeat(5);
    assert_eq!(printed, format!("{uid}\n{uid}\n{uid}\n0022\n0\n{}{none}1\n", format!("{uid}\n").repeat(4)));
}

#[tokio::test]
async fn job_has_private_processes_and_temp_directories() {
    let Some(bench) = contained() else { return };
    let name = format!("remuda-contained-{}", std::process::id());
    let script = format!(
        "for d in /tmp /var/tmp /dev/shm; do echo x > $d/{name} && cat $d/{name}; done; ls /proc | grep -c '^[0-9]'; \
         echo $$; [ -e /sys/class/net/lo ] && echo net; echo x > /dev/null && echo dev; type sleep > /dev/null && pwd"
    );
    let printed = job_output(&bench, 7, &script).await;
    let lines: Vec<&str> = printed.lines().collect();
    let [x, y, z, count, pid, net, dev, work] = lines[..] else { panic!("{printed}") };
    assert_eq!([x, y, z, net, dev], ["x", "x", "x", "net", "dev"], "{printed}");
    // The init process may have threads, which use up pids too.
    assert!(count.parse::<u32>().unwrap() < 8 && pid.parse::<u32>().unwrap() < 8, "{printed}");
    assert_eq!(Path::new(work), bench.roots.lease(7).short_paths().work);
    for place in ["/tmp", "/var/tmp", "/dev/shm"] {
        assert!(!Path::new(place).join(&name).exists(), "the job wrote to the host's {place}");
    }
    let receipt = cleanup::clean_for_test(&bench.roots, 8).await;
    assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
    assert!(!bench.roots.lease(7).folder().exists());
}

/// Programs resolve symlinks in TMPDIR before they create a socket there.
#[tokio::test]
async fn short_paths_stay_short_when_they_are_resolved() {
    let Some(bench) = contained() else { return };
    let script = "for folder in \"$HOME\" \"$TMPDIR\" \"$XDG_RUNTIME_DIR\"; do \
                  cd \"$folder\" && [ \"$(pwd -P)\" = \"$folder\" ] && echo x > file && echo short; done";
    assert_eq!(job_output(&bench, 7, script).await, "short\n".repeat(3));
    let lease = bench.roots.lease(7);
    for directory in [lease.home(), lease.tmp(), lease.run()] {
        assert_eq!(fs::read(directory.join("file")).unwrap(), b"x\n");
    }
}

/// The paths must be stable because compilers embed them in their output.
#[tokio::test]
async fn every_job_sees_the_same_directory_paths() {
    let Some(bench) = contained() else { return };
    let places = r#"pwd; echo "$HOME"; echo "$TMPDIR"; echo "$XDG_RUNTIME_DIR"; echo "${REMUDA_OUTCOME%/*}""#;
    let first = job_output(&bench, 7, places).await;
    assert_eq!(job_output(&bench, 8, places).await, first);
    let own = bench.roots.lease(9);
    let own = [own.work(), own.home(), own.tmp(), own.run()].map(|directory| directory.display().to_string());
    // The real paths work too, for programs that learned them elsewhere.
    let same = first.lines().zip(&own).map(|(one, other)| format!("[ {one} -ef {other} ] && echo same\n"));
    assert_eq!(job_output(&bench, 9, &same.collect::<String>()).await, "same\n".repeat(4));
}

/// A daemon resolves the job's paths on the host.
#[tokio::test]
async fn job_with_daemon_access_gets_paths_that_exist_on_the_host() {
    if contained().is_none() {
        return;
    }
    let config = AgentConfig { groups: vec!["4711".to_owned()], ..AgentConfig::default() };
    let bench = TestHost::with_job_defaults(&config, &[]);
    let lease = bench.roots.lease(7);
    let places = job_output(&bench, 7, r#"pwd; echo "$HOME"; echo "$TMPDIR""#).await;
    let found: Vec<_> = places.lines().map(|place| fs::canonicalize(place).unwrap()).collect();
    assert_eq!(found, [lease.work(), lease.home(), lease.tmp()]);
}

#[tokio::test]
async fn job_user_has_a_name_without_changing_the_hosts_passwd() {
    let Some(bench) = contained() else { return };
    let tables = || ["/etc/passwd", "/etc/group"].map(|table| fs::read(table).unwrap());
    let before = tables();
    let uid = bench.roots.uid().unwrap();
    let printed =
        job_output(&bench, 7, "id -un; id -gn; grep -c . /etc/passwd; echo x >> /etc/passwd || echo refused").await;
    let lines = before[0].split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).count();
    assert_eq!(printed, format!("remuda-{uid}\nremuda-{uid}\n{}\nrefused\n", lines + 1));
    assert_eq!(tables(), before);
    let receipt = cleanup::clean_for_test(&bench.roots, 8).await;
    assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
}

#[tokio::test]
async fn a_job_cannot_reach_the_agents_own_files() {
    // Also test an agent directory that needs its own tmpfs to hide it, below a directory that other users may not
    // enter.
    let closed = tempfile::tempdir_in("/run").ok().filter(|_| contained().is_some());
    let elsewhere = closed.as_ref().map(|closed| {
        fs::set_permissions(closed.path(), fs::Permissions::from_mode(0o700)).unwrap();
        TestHost::within(closed.path(), &[])
    });

    for bench in [contained(), with_dedicated_user(), elsewhere].into_iter().flatten() {
        let lease = bench.roots.lease(7);
        let directory = lease.folder();
        let state = bench.roots.host().state().to_path_buf();
        let script = format!(
            "cd {directory}; for f in lease.json exit.json spec.json; do (echo forged > $f); cat $f; done; \
             mv work gone; \
             (echo x > stranger); (echo x > {state}/stranger); cat {state}/host.json; ls {state}/workers {state}/..; \
             exit 0",
            directory = directory.display(),
            state = state.display()
        );
        bench.start(7, &script).await;
        assert_eq!(wait_for_exit(&lease).await.code, 0);

        let printed = output(&lease);
        assert!(!printed.contains("epoch") && !printed.contains("instance"), "{printed}");
        if capabilities(&bench).namespaces {
            let shown = format!("{0}/..:\nstate\n\n{0}/workers:\nci.w-1\n", state.display());
            assert_eq!(printed, shown, "the job must see only the paths to its own directories");
        }
        assert!(lease.work().is_dir() && !directory.join("stranger").exists());
        assert!(!state.join("stranger").exists());
        assert_eq!(supervisor::supervisor_record(&lease).unwrap().unwrap().epoch, 7);
    }
}

#[tokio::test]
async fn job_can_write_to_its_extra_directories() {
    for bench in [contained(), with_dedicated_user()].into_iter().flatten() {
        let there = bench.outside.join("there");
        let missing = bench.outside.join("missing");
        fs::create_dir(&there).unwrap();

        let lease = bench.roots.lease(7);
        let script = "IFS=:; for f in $REMUDA_FOLDERS; do echo x > $f/file || exit 1; done";
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        let directories = [&there, &missing].map(|path| path.display().to_string()).to_vec();
        let spec = JobSpec { command, folders: directories.clone(), ..JobSpec::default() };
        crate::worker::start_job(&lease, &spec).await.unwrap();
        assert_eq!(wait_for_exit(&lease).await.code, 0);
        for file in [there.join("file"), missing.join("file")] {
            assert_eq!(fs::metadata(file).unwrap().uid(), bench.roots.uid().unwrap());
        }

        let receipt = cleanup::clean_with_directories_for_test(&bench.roots, 8, directories).await;
        assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
        for directory in [there, missing] {
            assert_eq!(
                fs::read_dir(directory).unwrap().count(),
                0,
                "the directory must be emptied, but not deleted as a leftover in /tmp"
            );
        }
    }
}

#[tokio::test]
async fn reports_exit_codes_and_signals_accurately() {
    let Some(bench) = contained() else { return };
    let cases = [("exit 7", 7, 0), ("kill -9 $$", 0, 9), ("kill -15 $$", 0, 15), ("sleep 1000 & exit 0", 0, 0)];
    for (epoch, (script, code, signal)) in (1..).zip(cases) {
        let lease = bench.start(epoch, script).await;
        wait_until("its record", || matches!(supervisor::execution_state(&lease), Ok(ExecutionState::Ended(_)))).await;
        let exit = wait_for_exit(&lease).await;
        assert_eq!((exit.code, exit.signal), (code, signal), "{script}");
    }

    // Send signals from outside, both through the lease and directly to the supervisor.
    for (epoch, by_lease) in [(11, true), (12, false)] {
        let lease = bench.start(epoch, "trap 'echo heard; exit 5' HUP; echo begun; while :; do sleep 0.01; done").await;
        wait_until("its begin", || output(&lease) == "begun\n").await;
        if by_lease {
            assert!(supervisor::signal(&lease, 1).unwrap());
        } else {
            let supervisor = supervisor::supervisor_record(&lease).unwrap().unwrap().supervisor;
            assert!(process::signal(supervisor, Signal::HUP, true).unwrap());
        }
        assert_eq!(wait_for_exit(&lease).await.code, 5);
        assert_eq!(output(&lease), "begun\nheard\n");
    }

    for (epoch, program, code, reason) in [(21, "/nowhere/x", 127, "NOT_FOUND"), (22, "/etc", 126, "NOT_EXECUTABLE")] {
        let lease = bench.roots.lease(epoch);
        let spec = JobSpec { command: vec![program.to_owned()], ..JobSpec::default() };
        crate::worker::start_job(&lease, &spec).await.unwrap();
        let exit = wait_for_exit(&lease).await;
        assert_eq!(exit.code, code, "{program}");
        assert!(exit.failure.starts_with(reason), "{}", exit.failure);
    }
}

#[tokio::test]
async fn job_does_not_run_if_containment_fails() {
    let Some(bench) = contained() else { return };
    let lease = bench.roots.lease(7);
    // Remove one of the view's directories after the agent has prepared it but before the supervisor uses it.
    let guarded = bench.outside.join("guarded");
    fs::create_dir(&guarded).unwrap();
    let missing = bench.outside.join("missing");
    fs::create_dir(&missing).unwrap();
    let command = ["sh", "-c", &format!("echo ran > {}", guarded.display())].map(str::to_owned).to_vec();
    let view = super::view::FilesystemView {
        hidden: bench.roots.host().state().to_path_buf(),
        shown: vec![guarded.clone(), missing.clone()],
        private: lease.folder(),
        home: lease.home(),
        ..Default::default()
    };
    fs::remove_dir(&missing).unwrap();

    let uid = bench.roots.uid();
    let containment = super::job_process::Containment { uid, privileges: true, view: Some(view), ..Default::default() };
    let spec = JobSpec { command, ..JobSpec::default() };
    supervisor::start_contained_for_test(&lease, &spec, containment).await.unwrap();

    let exit = wait_for_exit(&lease).await;
    assert_eq!(exit.code, 125);
    assert!(exit.failure.starts_with("not contained") && exit.failure.contains("missing"), "{}", exit.failure);
    assert_eq!(fs::read_dir(&guarded).unwrap().count(), 0);
}

#[tokio::test]
async fn killing_init_or_the_supervisor_kills_the_whole_namespace() {
    let Some(bench) = contained() else { return };
    let script = "setsid sh -c \"trap '' TERM HUP; sleep 1000 & wait\" & sleep 1000";
    for (epoch, kill_supervisor) in [(7, true), (8, false)] {
        let lease = bench.start(epoch, script).await;
        wait_until("all of it", || marked(&lease).iter().filter(|process| process.name == b"sleep").count() == 2).await;
        // The job may start before its supervisor has recorded it.
        let taken = || supervisor::supervisor_record(&lease).unwrap().unwrap();
        wait_until("the first process to be on record", || taken().init.is_some()).await;
        let taken = taken();
        let init = taken.init.unwrap();
        process::signal(if kill_supervisor { taken.supervisor } else { init }, Signal::KILL, true).unwrap();
        wait_until("no process", || marked(&lease).is_empty()).await;
        match supervisor::execution_state(&lease).unwrap() {
            ExecutionState::Lost { .. } => assert!(kill_supervisor),
            ExecutionState::Ended(exit) => assert!(!kill_supervisor && exit.signal == 9, "{exit:?}"),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn a_daemon_in_a_namespace_is_stopped_without_a_stray() {
    for without in [&["cgroup"][..], &[]] {
        let bench = TestHost::without(without);
        if !capabilities(&bench).namespaces {
            return skip("no namespaces here");
        }
        let lease = bench.start(7, "env -i setsid sleep 1000 & exit 3").await;
        wait_until("the record", || matches!(supervisor::execution_state(&lease), Ok(ExecutionState::Ended(_)))).await;
        let receipt = cleanup::clean_for_test(&bench.roots, 8).await;
        assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
        assert_eq!((receipt.steps[0].removed, receipt.steps[1].removed), (1, 0), "{receipt:#?}");
    }
}

#[tokio::test]
async fn a_job_that_is_root_cannot_mount_into_the_host() {
    // Use a shared mount, whose submounts propagate to every namespace unless the sandbox prevents it.
    let place = tempfile::tempdir().unwrap();
    if rustix::mount::mount_bind(place.path(), place.path()).is_err() {
        return skip("no right to mount");
    }
    rustix::mount::mount_change(place.path(), rustix::mount::MountPropagationFlags::SHARED).unwrap();

    let bench = TestHost::within(place.path(), &["own-uid"]);
    if capabilities(&bench).namespaces {
        let lease =
            bench.start(7, "mkdir m && mount -t tmpfs x m && echo x > m/f && echo on; read x; sleep 1000").await;
        wait_until("its mount", || output(&lease) == "on\n").await;
        assert!(
            crate::os::mounts::below(&[bench.roots.folder()]).unwrap().is_empty(),
            "the job's mounts are visible on the host"
        );
        assert!(!lease.work().join("m/f").exists());
        let receipt = cleanup::clean_for_test(&bench.roots, 8).await;
        assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
    } else {
        skip("no namespaces here");
    }

    drop(bench);
    rustix::mount::unmount(place.path(), rustix::mount::UnmountFlags::DETACH).unwrap();
}

#[tokio::test]
async fn cleaning_removes_the_job_users_files_from_shared_directories() {
    let Some(bench) = with_dedicated_user() else { return };
    let uid = bench.roots.uid().unwrap();
    let name = format!("remuda-owned-{}", std::process::id());
    let script = format!(
        "for d in /tmp /var/tmp /dev/shm; do mkdir -p $d/{name}/deep && echo x > $d/{name}/deep/f || exit 1; done; \
         chmod 000 /tmp/{name}/deep; ipcmk -M 64 > /dev/null; ipcmk -Q > /dev/null; ipcmk -S 1 > /dev/null; \
         env -i setsid sleep 1000 & exit 0"
    );
    let lease = bench.start(7, &script).await;
    wait_until("the record", || matches!(supervisor::execution_state(&lease), Ok(ExecutionState::Ended(_)))).await;
    assert_eq!(wait_for_exit(&lease).await.code, 0);

    let objects = || {
        let list = |kind: &str| fs::read_to_string(format!("/proc/sysvipc/{kind}")).unwrap();
        ["shm", "msg", "sem"].iter().filter(|kind| list(kind).contains(&format!(" {uid} "))).count()
    };
    let others = format!("/tmp/{name}-others");
    fs::write(&others, "another's").unwrap();
    let found = objects();

    let receipt = cleanup::clean_for_test(&bench.roots, 8).await;
    assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
    for place in ["/tmp", "/var/tmp", "/dev/shm"] {
        assert!(!Path::new(place).join(&name).exists(), "{place}: {receipt:#?}");
    }
    assert_eq!(fs::read_to_string(&others).unwrap(), "another's");
    fs::remove_file(others).unwrap();
    assert_eq!(objects(), 0);

    if found == 0 {
        skip("no ipcmk to make System V objects with");
    }
}

#[tokio::test]
async fn cleans_up_leftovers_from_before_namespaces_were_enabled() {
    let Some(bench) = with_dedicated_user() else { return };
    let left = format!("/tmp/remuda-before-{}", std::process::id());
    assert_eq!(job_output(&bench, 7, &format!("echo x > {left}")).await, "");
    let again = bench.reopen(&[]);
    if !again.host().capabilities().namespaces {
        return skip("no namespaces here");
    }
    assert_eq!(again.uid(), bench.roots.uid());
    let receipt = cleanup::clean_for_test(&again, 8).await;
    assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
    assert!(!Path::new(&left).exists(), "{receipt:#?}");
    let kept: Vec<_> = fs::read_dir(again.kept()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(kept, ["last-job"], "cleaning must remove the marker");
}

#[tokio::test]
async fn a_process_of_the_workers_user_is_a_stray_wherever_it_is() {
    let Some(bench) = with_dedicated_user() else { return };
    use std::os::unix::process::CommandExt;
    let uid = bench.roots.uid().unwrap();
    // Start a process like one of the user's cron jobs: outside the supervisor's tree, cgroup and directories, and
    // without a mark.
    let mut elsewhere = std::process::Command::new("sleep");
    let mut child = elsewhere.arg("1000").env_clear().uid(uid).gid(uid).current_dir("/").spawn().unwrap();
    let pid = i32::try_from(child.id()).unwrap();
    wait_until("its user", || process::has_user(pid, uid).unwrap()).await;
    // While a newer lease exists, the process may belong to it.
    fs::create_dir_all(bench.roots.lease(9).folder()).unwrap();
    let scope = |end| processes::ProcessSearchScope { roots: bench.roots.clone(), tokens: 0..=end };
    assert!(scope(8).scan(None).unwrap().processes.is_empty());
    let found = scope(10).scan(None).unwrap().processes;
    assert!(found.iter().any(|process| process.id.pid == pid), "{found:?}");
    fs::remove_dir(bench.roots.lease(9).folder()).unwrap();
    let receipt = cleanup::clean_for_test(&bench.roots, 8).await;
    assert_eq!(receipt.steps[0].removed, 1, "{receipt:#?}");
    assert!(!child.wait().unwrap().success());
}

#[tokio::test]
async fn ignores_a_mark_forged_by_another_workers_user() {
    let Some(bench) = with_dedicated_user() else { return };
    use std::os::unix::process::CommandExt;
    let other = bench.roots.host().roots("pools/ci/workers/w-2").unwrap();
    let uid = other.uid().unwrap();
    // The other worker's job could forge this mark to keep this worker's cleaning from finishing.
    let mut sleeper = std::process::Command::new("sleep");
    sleeper.arg("1000").env(crate::host::MARK, bench.roots.lease(7).mark()).uid(uid).gid(uid).current_dir("/");
    let mut child = sleeper.spawn().unwrap();
    let pid = i32::try_from(child.id()).unwrap();
    wait_until("its user", || process::has_user(pid, uid).unwrap()).await;
    let found = [&bench.roots, &other].map(|roots| {
        let scope = processes::ProcessSearchScope { roots: roots.clone(), tokens: 0..=10 };
        scope.scan(None).unwrap().processes.len()
    });
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(found, [0, 1]);
}

#[tokio::test]
async fn operators_process_is_only_reported() {
    let without_user =
        [TestHost::uncontained(&["cgroup"]), TestHost::uncontained(&[]), TestHost::without(&["own-uid"])];
    for bench in [with_dedicated_user(), contained()].into_iter().flatten().chain(without_user) {
        job_output(&bench, 7, "true").await;
        let work = bench.roots.lease(7).work();
        let sleep = || std::process::Command::new("sleep");
        let shell = sleep().arg("60").current_dir(&work).spawn().unwrap();
        let editor = sleep().arg("60").stdout(fs::File::create(work.join("notes")).unwrap()).spawn().unwrap();

        let receipt = cleanup::clean_for_test(&bench.roots, 8).await;

        for mut process in [shell, editor] {
            assert_eq!(process.try_wait().unwrap(), None, "{receipt:#?}");
            process.kill().unwrap();
            process.wait().unwrap();

            let name = format!("sleep({})", process.id());
            let is_listed = |evidence: &str| evidence.contains("bystander=") && evidence.contains(&name);
            assert!(receipt.steps.iter().any(|step| is_listed(&step.evidence)), "{receipt:#?}");
        }
        assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
    }
}

#[tokio::test]
async fn kernel_keys_do_not_reach_the_next_job() {
    let [add, request] = if cfg!(target_arch = "x86_64") { [248, 249] } else { [217, 218] };
    for bench in [with_dedicated_user(), contained()].into_iter().flatten() {
        let perl = |code: &str| format!("perl -e '{code}'");
        let names = r#"my ($kind, $name, $value) = ("user", "remuda-left", "secret");"#;
        // Test both the user keyring and the session keyring.
        for ring in [-4, -3] {
            let add = perl(&format!(r#"{names} syscall({add}, $kind, $name, $value, 6, {ring})"#));
            job_output(&bench, 7, &add).await;
            cleanup::clean_for_test(&bench.roots, 8).await;
            let found = perl(&format!("{names} print syscall({request}, $kind, $name, 0, 0)"));
            assert_eq!(job_output(&bench, 9, &found).await, "-1", "in {ring}");
            cleanup::clean_for_test(&bench.roots, 10).await;
        }
    }
}

#[tokio::test]
async fn reports_missing_capabilities_and_still_runs_jobs() {
    let root = rustix::process::geteuid().is_root();
    for without in [&["own-uid"][..], &["namespaces"], &["own-uid", "namespaces"], &["root"]] {
        let bench = TestHost::in_traversable_directory(without);
        let missing = capabilities(&bench).missing();
        assert!(without.iter().all(|name| missing.contains(&(*name).to_owned())), "{missing:?}");
        let printed = job_output(&bench, 7, "id -u").await;
        let own = rustix::process::geteuid().as_raw();
        assert_eq!(printed.trim().parse(), Ok(bench.roots.uid().unwrap_or(own)));
        assert_eq!(bench.roots.uid().is_some(), root && without == ["namespaces"]);
        let receipt = cleanup::clean_for_test(&bench.roots, 8).await;
        let shortfalls = &receipt.missing_capabilities;
        assert!(without.iter().all(|name| shortfalls.iter().any(|line| line.starts_with(name))), "{shortfalls:?}");
    }
}

#[tokio::test]
async fn unreachable_state_directory_disables_dedicated_users() {
    // Without namespaces, the job has no other path to its directories.
    let place = tempfile::tempdir().unwrap();
    fs::set_permissions(place.path(), fs::Permissions::from_mode(0o700)).unwrap();
    let bench = TestHost::within(place.path(), &["namespaces"]);
    assert!(capabilities(&bench).missing().contains(&"own-uid".to_owned()));
    assert_eq!(bench.roots.uid(), None);
    let lease = bench.start(7, "exit 3").await;
    assert_eq!(wait_for_exit(&lease).await.code, 3);
    drop(bench);
    let Some(_) = contained() else { return };
    let bench = TestHost::within(place.path(), &[]);
    assert!(bench.roots.uid().is_some(), "a contained worker must have its own user");
    assert_eq!(
        job_output(&bench, 7, "pwd").await.trim(),
        bench.roots.lease(7).short_paths().work.display().to_string()
    );
}
