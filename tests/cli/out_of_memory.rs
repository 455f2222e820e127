//! Tests that every command that shows a job's result reports when the kernel has killed a process for lack of memory.

use anyhow::Result;

use crate::fixture::root_host::RootHost;

/// Shell definitions for these tests. `$GREEDY` is a command that needs 300 MB, and `limited` starts a cluster whose jobs
/// may use 50 MB.
const HELPERS: &str = "GREEDY='dd if=/dev/zero of=/dev/null bs=300M count=1'
    limited() { REMUDA_AGENT__JOB_MEMORY_BYTES=50000000 dev \"$@\"; }";
/// The explanation for a job that reached the limit of `limited`.
const AT_LIMIT: &str =
    "out of memory: the kernel killed 1 process of the job. The job's limit is 50.0 MB (the agent's job_memory_bytes)";

#[test]
fn every_reader_learns_that_a_job_ran_out_of_memory() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = format!(
        r#"{HELPERS}; limited
        job "exec $GREEDY" --job big --status-file status; echo $?; grep -o '"outOfMemory[^}}]*' status
        remuda logs -f big; echo $?; remuda jobs big | grep problem
        echo 'a child of a command that succeeds'; job "{{ $GREEDY; }} 2> /dev/null; true"; echo $?
        echo 'another signal 9'; job 'kill -9 $$'; echo $?
        echo detached; remuda logs -f $(remuda run -d --wait 20s -- $GREEDY); echo $?
        echo 'further commands'; remuda acquire --job many --wait 20s -- sh -c "remuda exec -- $GREEDY; remuda exec -- true"
        remuda logs many 2>&1 | tail -n 1"#
    );
    let expected = format!(
        "remuda: {AT_LIMIT}\n137\n\"outOfMemory\":{{\"kills\":1,\"limitBytes\":50000000\n\
         remuda: {AT_LIMIT}\n137\n  problem  {AT_LIMIT}\n\
         a child of a command that succeeds\nremuda: {AT_LIMIT}\n0\n\
         another signal 9\n137\n\
         detached\nremuda: {AT_LIMIT}\n137\n\
         further commands\nremuda: {AT_LIMIT}\nremuda: {AT_LIMIT}\n"
    );
    host.shows(&[("run, logs, jobs and exec", &lines, &expected)])
}

/// Shared memory belongs to no process, so the kernel may choose any process in the cgroup, and more than one.
#[test]
fn job_that_fills_shared_memory_is_killed_instead_of_its_supervisor() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = format!(
        r#"{HELPERS}; limited; for from in '' $HOME/system; do set_root root.from=$from
            job 'exec dd if=/dev/zero of=/dev/shm/big bs=4k count=75000'; echo $?; job 'echo next'
        done"#
    );
    let expected = "remuda: out of memory: the kernel killed {} of the job. The job's limit is 50.0 MB{}\n137\nnext\n";
    host.shows(&[("without and with a root", &lines, &expected.repeat(2))])
}

#[test]
fn kill_without_a_limit_of_the_job_is_found_in_the_kernel_log() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let own_group = "/sys/fs/cgroup/memory$(sed -n 's/^[0-9]*:memory://p' /proc/self/cgroup)";
    if !host.machine.types(&format!("test -w {own_group}/cgroup.procs && test -r /dev/kmsg"))?.status.success() {
        eprintln!("skipped: this test needs the cgroup v1 memory controller and the kernel log");
        return Ok(());
    }
    // The whole cluster runs in a cgroup that stands for a small host.
    let lines = format!(
        r#"{HELPERS}; small={own_group}/remuda-test-$$; mkdir $small
        (echo $BASHPID > $small/cgroup.procs; dev
            for file in limit_in_bytes memsw.limit_in_bytes; do echo 500M > $small/memory.$file; done 2> /dev/null
            job 'exec dd if=/dev/zero of=/dev/null bs=1G count=1'; echo $?; job 'echo next')
        when "rmdir $small""#
    );
    host.shows(&[(
        "a full host",
        &lines,
        "remuda: out of memory: the kernel killed 1 process of the job. The worker's host, or a container on it, had no \
         memory left\n137\nnext\n",
    )])
}
