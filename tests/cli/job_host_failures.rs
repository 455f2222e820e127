//! Tests job output and detached jobs when the host is in trouble: the agent is killed, the host is gone, or a job
//! prints far more than is retained.

use anyhow::Result;

use remuda_tests::support::machine::Machine;
use crate::fixture::root_host::RootHost;

/// Shell helpers. `up SETTING..` starts an agent that keeps 64 KiB per stream, and therefore 1 MiB in total. `down`
/// kills the agent.
const AGENT_HELPERS: &str = r#"up() {
    printf '%s\n' "endpoints = ['$REMUDA_ENDPOINTS']" "state_dir = '$HOME/agent'" "listen = '127.0.0.1:0'" 'job_output_bytes = 65536' 'drain = true' "$@" \
        '[[workers]]' "pool = 'default'" "name = 'one'" "labels = { host = 'vm-2' }" > ~/agent.toml
    rm -f ~/agent.log; remuda agent --config ~/agent.toml > ~/agent.log 2>&1 & agent=$!; when 'grep "session opened" ~/agent.log'
}
down() { kill -9 $agent; wait $agent 2> /dev/null; }
trap 'kill $agent; wait $agent' EXIT
go() { for work in ~/agent/workers/*/leases/*/work; do touch $work/go; done; }"#;

fn shows(cases: &[(&str, &str, &str)]) -> Result<()> {
    let lines: Vec<String> = cases.iter().map(|(_, lines, _)| format!("{AGENT_HELPERS}\n{lines}")).collect();
    let cases: Vec<_> = cases.iter().zip(&lines).map(|((name, _, shown), lines)| (*name, &**lines, *shown)).collect();
    Machine::with_dev(&["--workers", "0"])?.shows(&cases)
}

#[test]
fn detached_job_and_its_reader_survive_an_agent_restart() -> Result<()> {
    shows(&[
        (
            "the job ends while no agent runs",
            "up; remuda run -d --job night --fetch report -- sh -c 'echo one; until [ -e go ]; do sleep 0.05; done; echo two | tee report; exit 3'
            remuda logs -f night > said & reader=$!; when 'grep one said'
            down; go; when 'ls ~/agent/workers/*/leases/*/exit.json'; up; wait $reader; echo $?; cat said; remuda fetch night; cat report",
            "night\n3\none\ntwo\nreport\ntwo\n",
        ),
        ("the next agent has the output, too", "up; when 'remuda logs night'; remuda logs night", "one\ntwo\n"),
        (
            "the agent ends the job when it stops",
            "up; remuda run -d --job drained --fetch state -- sh -c 'trap \"echo saved > state; exit 0\" TERM; echo up; sleep 600 & wait'
            when 'remuda logs drained | grep up'; kill $agent; wait $agent; up; when 'remuda jobs drained | grep \"was clean\"'
            remuda fetch drained; cat state; remuda jobs | awk '/^drained/ {print $2}'",
            "drained\nstate\nsaved\nlost\n",
        ),
        (
            "the host is gone",
            "up; remuda run --job gone --ttl 8s -- sh -c 'echo one; sleep 600' > /dev/null 2>&1 & holder=$!; when 'remuda logs gone | grep one'
            remuda logs -f gone > said 2>&1 & reader=$!; when 'grep one said'; down; when 'remuda jobs gone | grep \"does not answer\"'
            kill -9 $holder; wait $holder 2> /dev/null; wait $reader; echo $?; cat said; remuda logs gone 2>&1 | head -n 1; up; when 'remuda logs gone'",
            "125\none\nremuda: vm-2 has the output but does not answer; gone was lost after {}\nerror: vm-2 has the output but does not answer; gone was lost{}\n",
        ),
    ])
}

#[test]
fn retained_output_is_bounded_and_readers_never_block_a_job() -> Result<()> {
    shows(&[
        (
            "a reader that has stopped (hpcloud/tail#127)",
            "up; remuda run --job loud -- sh -c 'echo begun; until [ -e go ]; do sleep 0.05; done; seq 5000000' > all & holder=$!; when 'grep begun all'
            remuda logs -f loud > said 2> notes & reader=$!; when 'grep begun said'; kill -STOP $reader
            go; wait $holder; wc -l < all; kill -CONT $reader; wait $reader; tail -n 1 said; sort -u notes | tail -n 1",
            "5000001\n5000000\nremuda: {} are left out here: the host keeps only the end of the output\n",
        ),
        (
            "failed jobs stay for longer, and a detached one until it is read",
            "up; noisy='head -c 60000 /dev/urandom'
            remuda run -d --job unread -- sh -c \"$noisy\"; remuda run --job red -- sh -c \"$noisy; false\" > /dev/null 2>&1
            for n in $(seq 24); do remuda run --wait-clean --job green-$n -- sh -c \"$noisy\" > /dev/null 2>&1; done
            when '! remuda logs green-1'; when '[ $(du -sk ~/agent/jobs | cut -f 1) -le 1200 ]'
            for job in unread red green-24; do remuda logs $job 2> /dev/null | wc -c; done",
            "unread\n60000\n60000\n60000\n",
        ),
        (
            "unread jobs count against the bound",
            "up; for n in 1 2 3; do
                remuda run -d --wait 20s --job unread-$n --fetch data -- sh -c 'head -c 400000 /dev/urandom > data' > /dev/null
            done
            when 'remuda jobs unread-3 | grep \"was clean\"'; when '[ $(du -sk ~/agent/jobs | cut -f 1) -le 1100 ]'
            for n in 1 2 3; do remuda fetch unread-$n 2>&1 | grep -o '^data\\|OUTPUT_NOT_KEPT'; rm -f data; done",
            "OUTPUT_NOT_KEPT\ndata\ndata\n",
        ),
        (
            "the results that fit are kept, smallest first and measured after compression",
            "up; remuda run -d --fetch core --fetch out -- sh -c 'head -c 4000000 /dev/urandom > core; mkdir out
                echo ok > out/report; yes | head -c 5000000 > out/log' > /dev/null; remuda fetch; echo $?; wc -c < out/log; ls",
            "warning: core: 4000000 bytes, left out, because {}\nout/report\nout/log\n0\n5000000\nREADME\nout\n",
        ),
        (
            "a host that is to keep nothing",
            "up 'keep_output_seconds = 0'; remuda run -d --job quiet -- echo hello; when 'remuda jobs quiet | grep \"was clean\"'
            remuda logs quiet 2>&1 | head -n 1; when '[ -z \"$(ls ~/agent/jobs)\" ]'",
            "warning: the host of {} does not keep the output or files of finished jobs; only the exit status will be available\nquiet\n\
             error: this host keeps no output of ended jobs{}\n",
        ),
        (
            "a host whose jobs could read it",
            "up \"containment = 'off'\"; remuda run --wait-clean -- echo hello; remuda logs 2>&1 | head -n 1; ls ~/agent/jobs",
            "hello\nerror: this host keeps no output of ended jobs{}\n",
        ),
    ])
}

#[test]
fn unread_output_is_deleted_before_a_worker_runs_out_of_disk() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    // The pool requires 10 of the disk's 20 MB to be free, which leaves room for two of these jobs.
    let lines = r#"mkdir ~/disk; mount -t tmpfs -o size=20m,mode=755 disk ~/disk
        remuda dev --data-dir ~/dev --base-port 0 --replicas 1 --workers 0 > ~/ready 2> ~/dev.log &
        trap 'kill $(jobs -p); wait' EXIT; when 'grep ready ~/ready'; export REMUDA_ENDPOINTS=$(head -n 1 ~/ready)
        remuda pool update default --set health.disk_free_bytes=10000000 > /dev/null
        printf '%s\n' "endpoints = ['$REMUDA_ENDPOINTS']" "state_dir = '$HOME/disk/agent'" "listen = '127.0.0.1:0'" 'drain = true' \
            '[[workers]]' "pool = 'default'" "name = 'w-1'" > ~/agent.toml
        remuda agent --config ~/agent.toml > ~/agent.log 2>&1 &
        cleaned() { when "remuda jobs $1 | grep -E 'was clean|DISK_LOW' || fact about | grep DISK_LOW"; fact about | grep -o DISK_LOW; }
        for n in 1 2 3; do remuda run -d --wait 20s --job unread-$n -- head -c 4000000 /dev/zero > /dev/null; cleaned unread-$n; done
        remuda logs unread-1 2> /dev/null | wc -c
        head -c 11000000 /dev/zero > ~/disk/other; remuda run --wait 1s -- true > /dev/null 2>&1; when 'fact about | grep DISK_LOW'
        for n in 2 3; do remuda logs unread-$n | wc -c; done"#;
    // Deleting the other two outputs would not free enough space to offset the unrelated file, so they are kept.
    host.shows_apart(lines, "0\n4000000\n4000000\n")
}
