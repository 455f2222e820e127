//! Tests each worker's share of its host's CPUs, memory and devices, and the usage that is reported for a job.
//!
//! The checks run first on a plain pool and then in fresh roots. They pass with and without the cgroup v2 controllers.

use anyhow::Result;

use remuda_tests::support::machine::Machine;
use crate::fixture::root_host::RootHost;

/// Shell helpers for these tests.
///
/// * `settings AGENT ONE TWO` writes the settings of an agent with the workers `w-1` and `w-2`, with extra lines for the
///   agent and for each worker.
/// * `agent AGENT ONE TWO` starts a cluster with such an agent.
/// * `on N SCRIPT ARGS` runs a job on worker N.
/// * `in_both LINES` runs the lines on a plain pool and then with fresh roots.
const HELPERS: &str = r#"
settings() {
    printf 'endpoints = ["%s"]\nstate_dir = "%s"\ndrain = true\n%s\n' $REMUDA_ENDPOINTS ~/agent "$1"
    for n in 1 2; do shift; printf '[[workers]]\npool = "default"\nname = "w-%s"\nlabels = { n = "%s" }\n%s\n' $n $n "$1"; done
} > ~/agent.toml
agent() {
    WORKERS=0 dev; settings "$@"; env -u REMUDA_ENDPOINTS remuda agent --config ~/agent.toml 2> ~/agent.log &
    AGENT=$!; trap 'kill $AGENT; wait $AGENT; kill $DEV; wait' EXIT; free
}
on() { job "$2" --selector n=$1 "${@:3}"; }
in_both() { eval "$1"; set_root root.from=$HOME/system; eval "$1"; }
"#;

#[test]
fn workers_with_one_cpu_each_stay_off_each_others_cpu() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    if host.machine.ok("nproc")? == "1\n" {
        eprintln!("skipped: this test needs two CPUs");
        return Ok(());
    }
    // Field 39 of /proc/self/stat is the CPU on which the process is running. Four loops compete for the worker's CPU, so
    // the scheduler would move some of them if it could.
    let lines = r#"agent 'job_cpus = 1' '' ''
        cpu() { remuda worker get w-$1 | sed -n 's/^share  *CPUs //p'; }; when '[ -n "$(cpu 2)" ]'
        [ $(cpu 1) != $(cpu 2) ] && echo different
        busy='for loop in 1 2 3 4; do for n in $(seq 50); do cut -d " " -f 39 /proc/self/stat; done & done | sort -u'
        in_both 'for n in 1 2; do on $n nproc; on $n "$busy" | diff - <(cpu $n); done
            remuda acquire --wait 20s -- sh -c "remuda exec -- true; remuda exec -- nproc"'
        set_root 'root.start=["sh", "-c", "nproc > /at-start"]'; on 1 'cat /at-start'"#;
    let expected = format!("different\n{}", "1\n".repeat(7));
    host.shows(&[("jobs, later commands and root.start", &format!("{HELPERS}{lines}"), &expected)])
}

#[test]
fn worker_overrides_the_agents_memory_limit() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"agent 'job_memory_bytes = 50000000' '' 'job_memory_bytes = 400000000'
        in_both 'for n in 1 2; do on $n "exec dd if=/dev/zero of=/dev/null bs=100M count=1 2> /dev/null"; echo $?; done'
        for n in 1 2; do remuda worker get w-$n | grep '^share\|^annotations' | tr -s ' '; done"#;
    let in_each = "remuda: out of memory: {} The job's limit is 50.0 MB{}\n137\n0\n".repeat(2);
    let expected = format!("{in_each}share memory 50.0 MB\nshare memory 400.0 MB\n");
    host.shows(&[("100 MB on each worker", &format!("{HELPERS}{lines}"), &expected)])
}

/// The mock devices have the numbers of /dev/full and /dev/random, which the test's own /dev does not contain.
#[test]
fn device_belongs_to_the_worker_that_names_it() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"mkdir ~/mock; mount -t tmpfs -o mode=755 mock ~/mock; cp -a /dev/{null,zero,urandom,net,fd,std*} ~/mock
        mkdir -m 755 ~/mock/{shm,by-id}; mount --move ~/mock /dev
        mknod -m 666 /dev/gpu0 c 1 7; mknod -m 666 /dev/alias0 c 1 7; mknod -m 666 /dev/gpu1 c 1 8; ln -s ../gpu1 /dev/by-id/b
        agent '' 'devices = ["/dev/gpu0"]' 'devices = ["/dev/by-id/b"]'; fact share
        opens='echo $(for name in gpu0 alias0 gpu1 zero; do head -c 1 /dev/$name > /dev/null 2>&1 && echo $name; done)'
        in_both 'on 1 "$opens"; on 2 "$opens"
            mv /dev/gpu0 /dev/unplugged; on 1 "echo ran" 2>&1 | grep -o "^ran\|device /dev/gpu0 is missing" | uniq
            when "fact state | grep Maintenance"; fact evidence | grep -o "device /dev/gpu0 is missing"; on 2 "echo unaffected"
            mv /dev/unplugged /dev/gpu0; remuda worker resume w-1 > /dev/null; free'
        on 1 'echo $REMUDA_ANNOTATION_SHARE_DEVICES'"#;
    let in_each = format!("gpu0 alias0 zero\ngpu1 zero\n{}unaffected\n", "device /dev/gpu0 is missing\n".repeat(2));
    host.shows_apart(&format!("{HELPERS}{lines}"), &format!("devices /dev/gpu0\n{in_each}{in_each}/dev/gpu0\n"))
}

#[test]
fn agent_that_cannot_hide_devices_does_not_start() -> Result<()> {
    let lines = r#"REMUDA_ENDPOINTS=127.0.0.1:1 settings 'containment = "off"' 'devices = ["/dev/full"]' ''
        remuda agent --config ~/agent.toml 2> log || grep -o '`devices` needs an agent that runs as root' log"#;
    let expected = "`devices` needs an agent that runs as root\n";
    Machine::bare()?.shows(&[("no containment", &format!("{HELPERS}{lines}"), expected)])
}

/// A job that uses one second of CPU time in a child process, and then holds 30 MB until it is stopped. `used JOB FIELD`
/// prints the whole part of a number in the job's usage.
const WORKLOAD: &str = r#"
burn='{ sh -c "ulimit -t 1; while :; do :; done"; } 2> /dev/null'
hold='dd if=/dev/zero bs=30M count=1 2> /dev/null | sleep 600'
used() { remuda jobs $1 -o jsonl | head -n 1 | sed -n "s/.*\"$2\":\"\([0-9]*\).*/\1/p"; }
measure() {
    remuda run -d --wait 20s --job heavy -- sh -c "$burn; $burn; $hold" > /dev/null
    when '[ $(used heavy peakMemoryBytes) -ge 30000000 ]'; remuda stop heavy > /dev/null; when 'remuda jobs heavy | grep "was clean"'
    [ $(used heavy cpuTime) -ge 1 ] && [ $(used heavy peakMemoryBytes) -ge 30000000 ] && remuda jobs heavy | grep used | tr -s ' '
}
"#;

#[test]
fn usage_is_reported_during_and_after_a_job() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"agent $'job_cpus = 1\njob_memory_bytes = 200000000' '' ''; remuda worker cordon w-2 > /dev/null; in_both measure"#;
    let expected = " used CPU {}s ({} of 1 CPUs on average), peak memory {} MB of 200.0 MB\n".repeat(2);
    host.shows(&[("with limits", &format!("{HELPERS}{WORKLOAD}{lines}"), &expected)])
}

#[test]
fn usage_is_reported_without_cgroups() -> Result<()> {
    let machine = Machine::with_dev_in(&[("REMUDA_AGENT__CGROUP", "off")], &["--workers", "1", "--root", "off"])?;
    let expected = " used CPU {}s ({} CPUs on average), peak memory {} MB\n";
    machine.shows(&[("by process tree", &format!("{WORKLOAD}measure"), expected)])
}

#[test]
fn cpu_time_of_a_root_before_its_job_does_not_count() -> Result<()> {
    let Some(host) = RootHost::with_dev(None)? else { return Ok(()) };
    // `root.start` uses two seconds of CPU time, but only while `~/gate/costly` exists. It fails if `~/gate/broken` does.
    let set_up = r#"mkdir -m 755 ~/gate
        echo "if [ -e ~/gate/costly ]; then $burn; $burn; fi; ! [ -e ~/gate/broken ]" | sed "s|~|$HOME|g" > ~/gate/start
        set_root "root.show=['$HOME/gate']" "root.start=['sh', '$HOME/gate/start']""#;
    let ready_in_advance = r#"touch ~/gate/costly; job true
        when 'grep ready ~/dev/agent-1/workers/default.w-1/leases/*/root/made.json'; rm ~/gate/costly
        job true --job late; used late cpuTime"#;
    let on_demand = "set_root root.on_demand=true; touch ~/gate/costly; job true --job early; used early cpuTime";
    let failed = r#"touch ~/gate/broken; remuda run --wait 20s --job rootless -- true 2> /dev/null; echo $?
        echo "[$(used rootless cpuTime)]""#;
    host.shows(&[
        ("the root is ready before the job", &format!("{WORKLOAD}{set_up}\n{ready_in_advance}"), "0\n"),
        ("the job waits for its root", &format!("{WORKLOAD}{on_demand}"), "0\n"),
        ("the root fails to start", &format!("{WORKLOAD}{failed}"), "125\n[]\n"),
    ])
}
