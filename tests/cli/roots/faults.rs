//! Tests that fresh roots lose no worker and leave nothing behind when agents, supervisors or root builders are killed,
//! a disk fills up or the power fails.

use anyhow::Result;

use crate::fixture::root_host::RootHost;

/// The failpoints in the creation, use and removal of a root. A process that reaches an armed one aborts.
const ROOT_FAILPOINTS: [&str; 17] = [
    "agent.root.before_maker",
    "agent.root.after_group",
    "agent.root.after_layers",
    "agent.root.after_network",
    "agent.root.after_first",
    "agent.root.before_record",
    "agent.root.after_folders",
    "agent.start.after_folder",
    "agent.start.after_spawn",
    "agent.supervisor.after_record",
    "agent.supervisor.after_spawn",
    "agent.clean.before_stop",
    "agent.stop.after_term",
    "agent.stop.after_kill",
    "agent.clean.after_stop",
    "agent.files.after_aside",
    "agent.clean.before_receipt",
];
const TEMPLATE_FAILPOINTS: [&str; 3] =
    ["agent.template.after_base", "agent.template.in_prepare", "agent.template.before_rename"];

/// Wraps `lines` in a script that arms the failpoints and finally checks that no cgroup or mount is left. In the
/// script, `dies PLACE LINES` aborts the first process that reaches the failpoint while the commands run.
fn with_failpoints(failpoints: &[&str], lines: &str) -> String {
    let actions: Vec<_> = failpoints.iter().map(|place| format!("{place}=abort")).collect();
    format!(
        r#"rm -rf ~/gate ~/marks; mkdir ~/gate; export REMUDA_FAILPOINT_GATE=~/gate REMUDA_FAILPOINT_MARKS=~/marks REMUDA_FAILPOINTS='{}'
        dies() {{ touch ~/gate/$1; eval "$2" > /dev/null 2>&1 & when "grep $1 ~/marks"; rm ~/gate/$1; wait $!; }}
        dev --root ~/system; set_root cleaning.backoff=10ms faults.worker_jobs=0; places='{}'; groups=$(groups_of)
        {lines}
        when '! ls -d ~/dev/agent-1/workers/*/aside/*'; kill $DEV; wait; ls $groups 2> /dev/null; grep -c $HOME/ /proc/mounts"#,
        actions.join(";"),
        failpoints.join(" ")
    )
}

fn crash_at_every_failpoint(on_demand: bool, max_leftovers: u32) -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = format!(
        "set_root root.on_demand={on_demand} 'root.start=[\"httpd\"]'
        for place in $places; do
            dies $place \"job 'touch /dirt ~/dirt; setsid sleep 999 &' --job-label job-key=k\"
            job 'ls /dirt ~/dirt 2> /dev/null; pidof sleep; pidof httpd > /dev/null' --job-label job-key=k || echo $place: $?
            [ $(left) -le {max_leftovers} ] || echo $place: $(left) left
        done"
    );
    let cases: Vec<_> =
        ROOT_FAILPOINTS.chunks(6).map(|failpoints| (failpoints[0], with_failpoints(failpoints, &lines))).collect();
    host.shows(&cases.iter().map(|(name, lines)| (*name, lines.as_str(), "0\n")).collect::<Vec<_>>())
}

#[test]
fn next_job_gets_a_fresh_on_demand_root_after_any_crash() -> Result<()> {
    crash_at_every_failpoint(true, 0)
}

/// Two entries may remain, because the root prepared for the next job has a cgroup and a directory.
#[test]
fn next_job_gets_a_fresh_prebuilt_root_after_any_crash() -> Result<()> {
    crash_at_every_failpoint(false, 2)
}

#[test]
fn agent_crash_while_moving_caches_leaks_nothing_to_other_jobs() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let failpoints =
        ["after_taken", "after_part_taken", "after_part_kept", "before_kept"].map(|at| format!("agent.cache.{at}"));
    let lines = r#"as() { job "$1" --job-label job-key=$2 --job-label team=$3; }
        look='find / ~ -xdev -name mine 2> /dev/null | sort -u | wc -l'; as 'mkdir -p ~/.npm; touch ~/.npm/mine' shop web
        for place in $places; do
            dies $place 'as true shop web'; echo $(as "$look" blog web; as "$look" shop data; as "$look" shop web)
        done"#;
    let lines = with_failpoints(&failpoints.each_ref().map(String::as_str), lines);
    host.shows(&[("another key, another team, and the owner", &lines, "0 0 1\n0 0 1\n0 0 1\n0 0 1\n0\n")])
}

#[test]
fn template_is_rebuilt_after_an_agent_crash() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"for place in $places; do
            dies $place "remuda pool update default --set 'root.prepare=[\"sh\", \"-c\", \"sleep .2; echo $place >> /made\"]'"
            when "job 'grep $place /made'"; job 'wc -l < /made'
        done; ls -d ~/dev/templates/*-new 2> /dev/null"#;
    host.shows(&[("each step", &with_failpoints(&TEMPLATE_FAILPOINTS, lines), "1\n1\n1\n0\n")])
}

#[test]
fn job_survives_its_agent_and_its_disk_space_is_freed_afterward() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = format!(
        r#"{START_AGENT_ON_SMALL_DISK}
        remuda acquire > /dev/null 2>&1; remuda exec -- sh -c 'echo kept > /etc/mine; httpd -h /etc'
        kill -9 $AGENT; wait $AGENT 2> /dev/null; agent; when 'remuda exec -- true'; remuda exec -- wget -qO- localhost/mine; remuda return > /dev/null
        job 'cat /dev/zero > /etc/fill' 2>&1 | grep -o 'No space left'; job 'head -c 50000000 /dev/zero > /etc/fill && echo room'"#
    );
    host.shows_apart(&lines, "kept\nNo space left\nroom\n")
}

/// Retained output is deleted when disk space is low, except for the unread output of a detached job.
#[test]
fn full_disk_loses_neither_final_output_nor_unread_output_nor_the_worker() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = format!(
        r#"{START_AGENT_ON_SMALL_DISK}
        remuda run -d --job night -- echo unread > /dev/null
        remuda run --wait-clean --job full -- sh -c 'echo first; cat /dev/zero > /etc/fill; echo last words; exit 3' > /dev/null 2>&1
        remuda logs -f full 2> /dev/null | grep -v cat:; remuda jobs full | head -n 1
        remuda run --wait-clean --job loud -- head -c 40000000 /dev/zero > /dev/null; remuda logs loud | wc -c
        fallocate -l $(($(df -B 1 --output=avail ~/disk | tail -n 1) - 4000000)) ~/disk/of-somebody-else
        remuda run --wait-clean -- echo short; job 'head -c 20000000 /dev/zero > /etc/fill && echo room'
        remuda logs loud 2>&1 | head -n 1; remuda logs night"#
    );
    let shown = "first\nlast words\nfull failed with status 3 after {}\n40000000\nshort\nroom\nerror: {}\nunread\n";
    host.shows_apart(&lines, shown)
}

/// Simulates a power cut: the file system shuts down and loses unsynced data, and all of the host's processes are
/// killed.
#[test]
fn power_cut_keeps_the_template_intact_and_removes_the_job() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = format!(
        r#"{START_AGENT_ON_SMALL_DISK}
        set_root 'root.prepare=["sh", "-c", "seq 100000 > /library"]' root.on_demand=true
        remuda acquire > /dev/null 2>&1; remuda exec -- sh -c 'touch /dirt; httpd'; groups=$(groups_of ~/disk/state); root=$(fact root)
        xfs_io -x -c shutdown ~/disk; kill -9 $AGENT; wait $AGENT 2> /dev/null; echo 1 > $groups/cgroup.kill
        when "find $groups -depth -type d -delete"; when 'umount ~/disk'; when '! losetup -j ~/disk.img | grep .'; mount -o loop ~/disk.img ~/disk
        agent; remuda return > /dev/null; job 'wc -l < /library; ls /dirt 2> /dev/null'; [ "$(fact root)" = "$root" ] && echo the same template
        find $groups ~/disk/state/workers/*/leases -mindepth 1 -type d"#
    );
    host.shows_apart(&lines, "100000\nthe same template\n")
}

/// The disk is a sparse file in a file system that is full for a moment, like a thinly provisioned volume.
#[test]
fn write_error_of_another_program_does_not_reach_later_jobs() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = format!(
        r#"mkdir ~/thin; mount -t tmpfs -o size=200M thin ~/thin; ln -s thin/disk.img ~/disk.img
        {START_AGENT_ON_SMALL_DISK}
        for on_demand in false true; do
            set_root root.on_demand=$on_demand; $on_demand || when 'ls ~/disk/state/workers/default.w-1/leases/*/root/made.json'
            fallocate -l 20M ~/disk/other-$on_demand; sync -f ~/disk
            mount -o remount,size=$(df -B 1 --output=used ~/thin | tail -n 1 | tr -d ' ') ~/thin
            dd if=/dev/urandom of=$HOME/disk/other-$on_demand bs=1M count=20 conv=notrunc,fsync 2> /dev/null || echo write error
            mount -o remount,size=200M ~/thin
            job 'for at in /etc /root; do dd if=/etc/passwd of=$at/copy conv=fsync 2> /dev/null && echo synced; done' --job-label job-key=k
        done"#
    );
    host.shows_apart(&lines, &"write error\nsynced\nsynced\n".repeat(2))
}

/// A script that starts an agent whose state directory is on its own small disk.
const START_AGENT_ON_SMALL_DISK: &str = r#"truncate -s 200M ~/disk.img; mkfs.ext4 -q ~/disk.img; mkdir ~/disk; mount -o loop ~/disk.img ~/disk
    WORKERS=0 dev --root ~/system; remuda pool update default --set health.disk_free_bytes=10MiB > /dev/null
    printf 'endpoints = ["%s"]\nstate_dir = "%s"\nlisten = "127.0.0.1:7501"\ndrain = true\n[[workers]]\npool = "default"\nname = "w-1"\n' \
        $REMUDA_ENDPOINTS ~/disk/state > ~/agent.toml
    agent() { remuda agent --config ~/agent.toml 2>> ~/agent.log & AGENT=$!; }
    trap 'kill $AGENT; wait $AGENT; kill $DEV; wait' EXIT; agent; free"#;
