//! Measures the CPU time per operation, separately for the leader, the followers and the clients.
//!
//! ```text
//!   load   starts ── a quarter of its duration ──> first sample ── most of the rest ──> second sample ──> ends
//! ```
//! The kernel reports each process's CPU time, and the number of operations between the samples follows from the load's
//! rate. This excludes connection setup at the start and result checking at the end.

use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use procfs::process::{Process, Stat};
use remuda_measure::ProcessorTime;

/// The first sample is taken after the load's duration divided by this number.
const WARM_UP_DIVISOR: u32 = 4;
/// The second sample is taken when the load's duration divided by this number remains. pgbench exits on time, and
/// cannot be sampled afterward.
const COOL_DOWN_DIVISOR: u32 = 20;

/// The process ids of a system's servers and clients.
#[derive(Debug, Clone)]
pub(crate) struct MeasuredProcesses {
    /// The leader, or the only server.
    pub(crate) leader: u32,
    /// The follower replicas.
    pub(crate) followers: Vec<u32>,
    /// The process that runs all clients.
    pub(crate) clients: u32,
}

impl MeasuredProcesses {
    /// Returns the total CPU time that the processes have used since they started.
    fn used(&self) -> Result<ProcessorTime> {
        let leader = cpu_ticks_with_children(self.leader)?;
        let followers = self.followers.iter().copied().map(cpu_ticks_with_children).sum::<Result<u64>>()?;
        let clients = cpu_ticks(&process(self.clients)?.stat()?);
        Ok(ProcessorTime { leader_us: micros(leader), followers_us: micros(followers), clients_us: micros(clients) })
    }
}

/// Returns the CPU time of a server and its children in clock ticks. PostgreSQL does all its work in child processes.
fn cpu_ticks_with_children(id: u32) -> Result<u64> {
    let server = process(id)?;
    let stat = server.stat()?;
    let mut ticks = cpu_ticks(&stat) + u64::try_from(stat.cutime + stat.cstime)?;

    for child in server.task_main_thread()?.children().context("the kernel does not list children")? {
        // A child that has just exited is counted in the parent's `cutime` and `cstime` instead.
        ticks += process(child).and_then(|child| Ok(cpu_ticks(&child.stat()?))).unwrap_or(0);
    }
    Ok(ticks)
}

fn process(id: u32) -> Result<Process> {
    Ok(Process::new(i32::try_from(id)?)?)
}

/// Returns a process's CPU time in clock ticks, including threads that have exited.
fn cpu_ticks(stat: &Stat) -> u64 {
    stat.utime + stat.stime
}

fn micros(ticks: u64) -> f64 {
    ticks as f64 * 1e6 / procfs::ticks_per_second() as f64
}

/// Samples the CPU time of a set of processes while a load is running.
pub(crate) struct CpuMeter(JoinHandle<Result<(ProcessorTime, Duration)>>);

impl CpuMeter {
    /// Starts sampling. Call this at the start of a load that lasts for `time`.
    pub(crate) fn begin(parties: MeasuredProcesses, time: Duration) -> Self {
        let began = Instant::now();
        Self(spawn(move || {
            sleep(time / WARM_UP_DIVISOR);
            let first = Instant::now();
            let before = parties.used()?;
            sleep((time - time / COOL_DOWN_DIVISOR).saturating_sub(began.elapsed()));
            let interval = first.elapsed();
            let after = parties.used()?;
            Ok((difference(&before, &after), interval))
        }))
    }

    /// Returns the CPU time per operation, given the load's rate in operations per second.
    pub(crate) fn end(self, per_second: f64) -> Result<ProcessorTime> {
        let samples = self.0.join().expect("the sampling thread does not panic");
        let (used, interval) = samples.context("cannot read the CPU time")?;
        used.per(per_second * interval.as_secs_f64()).context("no operation succeeded")
    }
}

fn difference(before: &ProcessorTime, after: &ProcessorTime) -> ProcessorTime {
    ProcessorTime {
        leader_us: after.leader_us - before.leader_us,
        followers_us: after.followers_us - before.followers_us,
        clients_us: after.clients_us - before.clients_us,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use anyhow::ensure;

    use super::*;
    use crate::process::{Process, until};

    /// A shell that waits for a busy child. The child exits once the shell is gone.
    const BUSY: &str = "sh -c 'while kill -0 $PPID; do :; done' & wait";

    #[test]
    fn only_the_cpu_time_of_servers_includes_children() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let busy = Process::start("busy", Command::new("sh").args(["-c", BUSY]), log.path()).unwrap();
        let parties = MeasuredProcesses { leader: busy.id(), followers: vec![busy.id()], clients: busy.id() };
        let used = until("a busy child to have run", Duration::from_secs(60), || {
            let used = parties.used()?;
            ensure!(used.leader_us >= 100_000.0 && used.followers_us >= 100_000.0, "{used:?}");
            Ok(used)
        });
        busy.kill();
        assert!(used.as_ref().is_ok_and(|used| used.clients_us < used.leader_us), "{used:?}");
    }

    #[test]
    fn operation_count_is_derived_from_rate() {
        let time = |leader_us, followers_us, clients_us| ProcessorTime { leader_us, followers_us, clients_us };
        let used = difference(&time(1_000.0, 2_000.0, 0.0), &time(4_000.0, 8_000.0, 1_500.0));
        let meter = CpuMeter(spawn(move || Ok((used, Duration::from_millis(1_500)))));
        assert_eq!(meter.end(1_000.0).unwrap(), time(2.0, 4.0, 1.0));
        let idle = CpuMeter(spawn(move || Ok((used, Duration::from_millis(1_500)))));
        assert!(idle.end(0.0).is_err());
    }
}
