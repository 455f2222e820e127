//! Makes a leader fail, and times the recovery. All benchmarks of a failover use this module.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process};

/// The way in which the leader fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The leader is killed with SIGKILL, so its connections close.
    Crash,
    /// The leader is stopped with SIGSTOP. Its connections stay open, as when a host hangs.
    Freeze,
}

impl Fault {
    /// Injects the fault into the process `leader`.
    ///
    /// # Errors
    /// Fails if the process cannot be signalled.
    pub fn inject(self, leader: u32) -> Result<()> {
        send_signal(leader, if self == Self::Crash { Signal::KILL } else { Signal::STOP })
    }

    /// Injects the fault, and returns the time until `recovery` has finished, with its result. A frozen leader is
    /// resumed afterward, but a crashed one is not restarted.
    ///
    /// # Errors
    /// Fails if the process cannot be signalled.
    pub async fn time<T>(self, leader: u32, recovery: impl Future<Output = T>) -> Result<(Duration, T)> {
        let failed_at = Instant::now();
        self.inject(leader)?;
        let result = recovery.await;
        let gap = failed_at.elapsed();

        if self == Self::Freeze {
            send_signal(leader, Signal::CONT)?;
        }
        Ok((gap, result))
    }
}

fn send_signal(process: u32, signal: Signal) -> Result<()> {
    let process = Pid::from_raw(process.try_into()?).context("the leader has an invalid process id")?;
    Ok(kill_process(process, signal)?)
}
