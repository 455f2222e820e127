//! Tests the limits that a fresh root inherits from its host, and that its root user could not lift.

use anyhow::Result;

use crate::fixture::root_host::RootHost;

/// The kernel counts message queues, inotify instances and pending signals in the same way. The test uses the first,
/// because it can lower that limit for its own processes alone. An empty queue counts as about 82,000 bytes.
#[test]
fn job_does_not_use_up_the_per_user_limits_of_other_workers() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = "ulimit -q 100000; WORKERS=2 dev --root ~/system
        fill='for name in a b; do touch /dev/mqueue/$name 2> /dev/null; done; ls /dev/mqueue'; export fill
        remuda acquire --wait 20s -- bash -c 'remuda exec -- sh -c \"$fill\"; remuda run --wait 20s -- sh -c \"$fill\"'";
    host.shows(&[("two workers", lines, "a\na\n")])
}

/// The agent starts with the limits of a systemd service. Where the host's root user cannot raise hard limits either,
/// as in a container, the job must get as far as that user.
#[test]
fn job_raises_its_limits_like_the_hosts_root_but_stays_within_job_processes() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"ulimit -u 20000 -l 4096 -n 8192; export REMUDA_AGENT__JOB_PROCESSES=64; dev --root ~/system
        raise='for limit in "u unlimited" "l unlimited" "n 1048576"; do ulimit -$limit 2> /dev/null; ulimit -H -${limit% *}; done'
        bash -c "$raise" > on-host; job "$raise" | diff on-host -
        echo "$raise" > ~/system/raise; set_root 'root.start=["sh", "-c", "sh /raise > /raised"]'; job 'cat /raised' | diff on-host -
        job 'ulimit -u $(ulimit -H -u); many="for n in $(seq -s " " 40); do sleep 999 & done"
            sh -c "$many" && echo 40 fit; su joe -c "$many" 2> /dev/null || echo 80 do not'"#;
    host.shows(&[("in the job and in the start command", lines, "40 fit\n80 do not\n")])
}

/// BuildKit and older releases of runc remount with no flags but `ro`, which fails if the kernel has locked others.
#[test]
fn container_engines_can_remount_their_directories_read_only() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"remount='for at in /var/lib/docker /var/lib/containerd /var/lib/containers /tmp /var/tmp; do
            mkdir $at/a $at/b; mount --bind $at/a $at/b; mount -o remount,bind,ro,dev,suid $at/a $at/b; touch $at/b/file 2> /dev/null || echo ro
        done | uniq -c; mknod /var/lib/docker/null c 1 3 2> /dev/null || echo no devices'
        mount --bind ~ ~; mount -o remount,bind,nodev,nosuid ~; cd; dev --root ~/system
        job "$remount"; set_root cache_bytes=0 root.size_bytes=32MiB; job "$remount""#;
    host.shows_apart(lines, &"      5 ro\nno devices\n".repeat(2))
}
