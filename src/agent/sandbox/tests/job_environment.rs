//! Tests that jobs get what builds and test suites expect of any machine.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use super::{contained, job_output, with_dedicated_user};
use crate::cleanup;
use crate::config::{AgentConfig, WorkerConfig};
use crate::host::fixtures::{TestHost, skip};

#[tokio::test]
async fn standard_streams_can_be_opened_by_name() {
    for bench in [contained(), with_dedicated_user()].into_iter().flatten() {
        let script = "echo out > /dev/stdout; echo out | tee /dev/stderr; echo err > /dev/stderr";
        assert_eq!(job_output(&bench, 7, script).await, "out\nout\n");
    }
}

#[tokio::test]
async fn jobs_keep_their_dedicated_user_under_a_restrictive_agent_umask() {
    let bench = TestHost::with_shell_prelude("umask 077", &[]);
    if contained().is_none() {
        return;
    }
    let uid = bench.roots.uid().expect("the worker's jobs still have their own user");
    assert_eq!(
        job_output(&bench, 7, "umask; id -u; pwd; echo x > \"$HOME/x\"; stat -c %a \"$HOME/x\"").await.lines().count(),
        4
    );
    assert!(job_output(&bench, 8, "id -u").await.starts_with(&uid.to_string()));
}

#[tokio::test]
async fn job_may_enable_core_dumps_only_if_they_go_to_its_working_directory() {
    let Some(bench) = contained() else { return };
    let pattern = fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap();
    let stay = !pattern.starts_with(['/', '|']);
    let printed =
        job_output(&bench, 7, "ulimit -c; if ulimit -c unlimited 2> /dev/null; then echo may; else echo never; fi")
            .await;
    assert_eq!(printed, if stay { "0\nmay\n" } else { "0\nnever\n" }, "{pattern}");
}

#[tokio::test]
async fn job_has_exactly_its_configured_groups() {
    let worker = |name: &str, group: &str| WorkerConfig {
        pool: "ci".into(),
        name: name.into(),
        groups: vec![group.into()],
        ..WorkerConfig::default()
    };
    let workers = vec![worker("w-1", "4242"), worker("w-2", "4343")];
    let config = AgentConfig { groups: vec!["4141".into()], workers, ..AgentConfig::default() };

    for without in [&[][..], &["namespaces"]] {
        let bench = TestHost::with_job_defaults(&config, without);
        let Some(uid) = bench.roots.uid() else { return skip("no users for jobs here") };
        let script = "id -G; grep -E '^Cap(Inh|Prm|Eff|Bnd|Amb)' /proc/self/status | grep -vc 0000000000000000$; :";
        assert_eq!(job_output(&bench, 7, script).await, format!("{uid} 4141 4242\n0\n"));

        // The job can open files that its groups may open.
        let Ok(seen) = tempfile::tempdir_in("/run") else { return skip("no place that jobs see") };
        fs::set_permissions(seen.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        let device = seen.path().join("device");
        fs::write(&device, "device").unwrap();
        chown(&device, Some(0), Some(4242)).unwrap();
        fs::set_permissions(&device, std::os::unix::fs::PermissionsExt::from_mode(0o640)).unwrap();
        assert_eq!(job_output(&bench, 8, &format!("cat {}", device.display())).await, "device");

        let receipt = cleanup::clean_for_test(&bench.roots, 9).await;
        assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
    }
}

#[tokio::test]
async fn applies_the_configured_process_limit() {
    let config = AgentConfig { job_processes: Some(777), ..AgentConfig::default() };
    let bench = TestHost::with_job_defaults(&config, &[]);
    if bench.roots.uid().is_none() {
        return skip("no users for jobs here");
    }
    assert_eq!(
        job_output(&bench, 7, "grep 'Max processes' /proc/self/limits | awk '{print $3, $4}'").await,
        "777 777\n"
    );
}

#[tokio::test]
async fn hides_the_nscd_socket_from_jobs() {
    let Some(bench) = contained() else { return };
    let directory = Path::new("/run/nscd");
    if directory.exists() || fs::create_dir(directory).is_err() {
        return skip("this host has such a daemon, or is not ours to change");
    }
    fs::write(directory.join("socket"), "").unwrap();
    let printed = job_output(&bench, 7, "ls -A /run/nscd; id -un").await;
    fs::remove_dir_all(directory).unwrap();
    assert_eq!(printed, format!("remuda-{}\n", bench.roots.uid().unwrap()));
}

/// Starts from a state directory left by release 23df20b, in which the worker's uid is too large for tar archives and a
/// job's directories remain.
#[tokio::test]
async fn worker_from_an_older_release_gets_a_smaller_uid_after_cleaning() {
    if with_dedicated_user().is_none() {
        return;
    }

    const OLD_RANGE_UID: u32 = 0x7000_0000 + (77 << 16) + 1;
    for without in [&[][..], &["namespaces"]] {
        let temp_dir = tempfile::tempdir().unwrap();
        fs::set_permissions(temp_dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        let bench = TestHost::with_existing_state(temp_dir.path(), without, |state| {
            let instance = "0123456789abcdef0123456789abcdef";
            fs::write(state.join("host.json"), format!(r#"{{"instance":"{instance}","groups":null}}"#)).unwrap();
            let users = format!(
                r#"{{"instance":"{instance}","first":{},"given":{{"pools/ci/workers/w-1":1}}}}"#,
                OLD_RANGE_UID - 1
            );
            fs::write(state.join("users.json"), users).unwrap();
            for directory in ["leases/5/work/deep", "leases/5/home", "tmp/5/deep", "kept", "aside"] {
                let directory = state.join("workers/ci.w-1").join(directory);
                fs::create_dir_all(&directory).unwrap();
                fs::write(directory.join("left"), "left").unwrap();
                chown(&directory, Some(OLD_RANGE_UID), Some(OLD_RANGE_UID)).unwrap();
                chown(directory.join("left"), Some(OLD_RANGE_UID), Some(OLD_RANGE_UID)).unwrap();
            }
            fs::remove_file(state.join("workers/ci.w-1/kept/left")).unwrap();
        });
        assert_eq!(bench.roots.uid(), Some(OLD_RANGE_UID));

        // The worker keeps its old uid until it is clean, because the uid identifies its leftovers.
        assert_eq!(job_output(&bench, 6, "id -u").await, format!("{OLD_RANGE_UID}\n"));
        let receipt = cleanup::clean_for_test(&bench.roots, 7).await;
        assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
        assert!(bench.roots.epochs().unwrap().is_empty());

        let printed =
            job_output(&bench, 8, "id -u; echo x > f && tar --format=ustar -cf f.tar f && stat -c %u f.tar \"$HOME\"")
                .await;
        let roots = bench.roots.host().roots(bench.roots.worker()).unwrap();
        let uid = roots.uid().unwrap();
        assert!(uid < 1 << 21, "{uid}");
        assert_eq!(printed, format!("{uid}\n").repeat(3));
        assert_eq!(fs::metadata(roots.lease(8).work()).unwrap().uid(), uid);

        let receipt = cleanup::clean_for_test(&roots, 9).await;
        assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
    }
}
