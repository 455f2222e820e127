//! The demo's jobs, and the files and processes that they leave behind.

use std::io::{BufRead as _, BufReader};
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, ensure};

use crate::answers::short;
use crate::cluster::Cli;

/// The number of seconds for which every leftover process sleeps. The final check searches command lines for it.
pub(crate) const SLEEP_MARK: &str = "86417";
/// The number of jobs that are submitted at once. It exceeds the number of workers, so some jobs wait in the queue.
const CONCURRENCY: usize = 6;

/// A job that has been started with `remuda run` or `remuda enter`.
pub(crate) struct Running {
    id: String,
    expected_status: i32,
    child: Child,
}

/// The result of a job.
pub(crate) struct Finished {
    pub(crate) id: String,
    /// A description of the problem, if `remuda run` did not exit with the job's status.
    pub(crate) wrong_status: Option<String>,
}

/// Returns the id of the job with this number.
pub(crate) fn id(number: u32) -> String {
    format!("demo-{number:03}")
}

/// Runs one job for each number, and waits for all of them.
pub(crate) fn run_all(cli: &Cli, numbers: RangeInclusive<u32>) -> Result<Vec<Finished>> {
    let next = AtomicU32::new(*numbers.start());
    let run_until_done = || -> Result<Vec<Finished>> {
        std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
            .take_while(|number| numbers.contains(number))
            .map(|number| start_ordinary(cli, number)?.wait())
            .collect()
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..CONCURRENCY).map(|_| scope.spawn(run_until_done)).collect();
        let mut finished = Vec::new();
        for thread in threads {
            finished.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(finished)
    })
}

/// Starts a job that leaves one of three kinds of process behind. Every 25th job fails.
fn start_ordinary(cli: &Cli, number: u32) -> Result<Running> {
    let process = match number % 3 {
        0 => format!("setsid sh -c '(sleep {SLEEP_MARK} &) &' >/dev/null 2>&1 </dev/null;"),
        1 => format!("sleep {SLEEP_MARK} >/dev/null 2>&1 &"),
        _ => format!("chmod 000 build/deep; (cd / && setsid sleep {SLEEP_MARK} >/dev/null 2>&1 </dev/null &);"),
    };
    let status = if number % 25 == 5 { 3 } else { 0 };
    let flags: &[&str] = if number.is_multiple_of(4) { &["--wait-clean"] } else { &[] };
    start(cli, number, flags, &process, status)
}

/// Starts a job that leaves a process which ignores SIGTERM, so that its return lasts the whole grace period.
pub(crate) fn start_stubborn(cli: &Cli, number: u32) -> Result<Running> {
    let process = format!("trap '' TERM; (while :; do sleep {SLEEP_MARK}; done) >/dev/null 2>&1 &");
    start(cli, number, &[], &process, 0)
}

/// Starts a job that runs until [`Running::wait`] closes its input. Also returns the name of its worker.
pub(crate) fn start_paused(cli: &Cli, number: u32) -> Result<(Running, String)> {
    let mut job = start(cli, number, &[], "echo \"$REMUDA_WORKER\"; cat >/dev/null;", 0)?;
    let mut worker = String::new();
    BufReader::new(job.child.stdout.as_mut().context("stdout was piped")?).read_line(&mut worker)?;
    ensure!(!worker.is_empty(), "{} did not start: {}", id(number), job.wait()?.wrong_status.unwrap_or_default());
    Ok((job, short(worker.trim()).to_owned()))
}

/// Leases a worker, and starts a job with `remuda enter` that leaves a daemon behind.
pub(crate) fn start_entered(cli: &Cli, number: u32, lease_file: &Path) -> Result<Running> {
    let lease_file = lease_file.display().to_string();
    cli.run(&["acquire", "--pool", "default", "--job", &id(number), "--wait", "60s", "--lease-file", &lease_file])?;
    let daemon = format!("(cd / && exec setsid sleep {SLEEP_MARK}) >/dev/null 2>&1 </dev/null &");
    spawn(cli, number, &["enter", "--lease-file", &lease_file], &daemon, 0)
}

/// Starts a job with `remuda run` and these `flags`.
fn start(cli: &Cli, number: u32, flags: &[&str], script: &str, status: i32) -> Result<Running> {
    let id = id(number);
    spawn(cli, number, &[&["run", "--pool", "default", "--job", &id, "--wait", "60s"], flags].concat(), script, status)
}

/// Has a subcommand of `remuda` start a job that writes files in three places, runs `script` and exits with `status`.
fn spawn(cli: &Cli, number: u32, subcommand: &[&str], script: &str, status: i32) -> Result<Running> {
    let script = format!(
        "set -e; mkdir -p build/deep/er; head -c 200000 /dev/zero > build/deep/er/object.o; \
         head -c 100000 /dev/zero > \"$TMPDIR/scratch.{number}\"; \
         echo secret-of-{number} > $REMUDA_FOLDERS/left-by-{number}; {script} exit {status}"
    );
    let args = [subcommand, &["--", "sh", "-c", &script]].concat();
    let child = cli.command(&args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    Ok(Running { id: id(number), expected_status: status, child })
}

impl Running {
    /// Closes the job's input and waits for `remuda run` to exit.
    pub(crate) fn wait(self) -> Result<Finished> {
        let output = self.child.wait_with_output()?;
        let wrong_status = (output.status.code() != Some(self.expected_status))
            .then(|| format!("{} {}: {}", self.id, output.status, String::from_utf8_lossy(&output.stderr).trim()));
        Ok(Finished { id: self.id, wrong_status })
    }
}
