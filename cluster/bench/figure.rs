//! Defines the benchmarks, the systems that they run on and their client counts.

use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use remuda_measure::{LoadResult, Tally};
use remuda_testbed::Fault;

use crate::processor::CpuMeter;
use crate::rows::{Costs, Measurement, Slot};

/// The number of connections that all clients of a gRPC system share.
pub(crate) const CONNECTIONS: u32 = 4;
/// The size of a worker's row or a request payload. It matches the size of an acquire on the wire and in the log.
pub(crate) const ROW_BYTES: usize = 256;

/// The system names for Remuda with unary calls and with streaming calls.
pub(crate) const REMUDA_SYSTEMS: [&str; 2] = ["remuda", "streamed"];
/// The system names for Remuda with TLS on all ports and accounts required.
pub(crate) const SECURE_SYSTEMS: [&str; 2] = ["secure", "secure-streamed"];
/// The system names for an earlier release of Remuda.
pub(crate) const EARLIER_RELEASE_SYSTEMS: [&str; 2] = ["earlier", "earlier-streamed"];

/// An operation whose throughput and latency are measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Benchmark {
    /// One committed change to one worker: an acquire, a compare-and-swap transaction or a conditional update.
    Change,
    /// A worker's full cycle: acquired, returned, cleaned and available again.
    Cycle,
    /// A cycle with 1 ms added to every sync, as on a network disk.
    SlowCycle,
    /// A unary call that does nothing, as an upper bound for unary calls.
    Echo,
    /// Sequential 2 KiB writes with fsync, as an upper bound for unbatched commits.
    Sync,
    /// The same writes with 1 ms added to every sync.
    SlowSync,
    /// A read of one worker: a single unary call.
    Read,
    /// Acquires while the leader is killed.
    Failover,
    /// Reads in which each client uses its own connection.
    Connection,
    /// The time without writes after the leader's process is killed. Each round is one fault.
    Crash,
    /// The time without writes after the leader stops responding. Each round is one fault.
    Freeze,
    /// The slowest acquire of Remuda's own client, which is connected to the leader when that stops responding.
    ClientFreeze,
}

/// A system that can be benchmarked.
pub(crate) trait System {
    /// Runs one benchmark with `clients` concurrent clients for the duration `time`.
    fn measure(&mut self, figure: Benchmark, clients: u32, time: Duration) -> Result<Measurement>;
}

/// A benchmark together with the client counts and systems to run it with.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BenchmarkCase {
    /// The operation to measure.
    pub(crate) figure: Benchmark,
    /// The numbers of concurrent clients to try.
    pub(crate) clients: &'static [u32],
    /// The systems to measure, in order.
    pub(crate) systems: &'static [&'static str],
}

/// The systems that can lease workers. `postgres-quorum` is PostgreSQL with two standbys and quorum commit.
const POOL_SYSTEMS: &[&str] =
    &["remuda", "streamed", "earlier", "earlier-streamed", "etcd", "postgres", "postgres-quorum"];
/// The systems that can lease workers and whose syncs can be delayed.
const DELAYABLE_SYSTEMS: &[&str] =
    &["remuda", "streamed", "earlier", "earlier-streamed", "postgres", "postgres-quorum"];
/// The systems that can fail over. `etcd-tuned` is etcd with a short election timeout.
const REPLICATED_SYSTEMS: &[&str] = &["remuda", "earlier", "etcd", "etcd-tuned"];

/// The benchmarks that compare Remuda with other systems and, if requested, with an earlier release.
pub(crate) const COMPARISON_CASES: [BenchmarkCase; 10] = [
    BenchmarkCase { figure: Benchmark::Sync, clients: &[1], systems: &["disk"] },
    BenchmarkCase { figure: Benchmark::Echo, clients: &[1, 64, 256], systems: &["echo"] },
    BenchmarkCase { figure: Benchmark::Change, clients: &[1, 64, 256], systems: POOL_SYSTEMS },
    BenchmarkCase { figure: Benchmark::Cycle, clients: &[1, 16, 64, 256], systems: POOL_SYSTEMS },
    BenchmarkCase { figure: Benchmark::SlowSync, clients: &[1], systems: &["disk"] },
    BenchmarkCase { figure: Benchmark::SlowCycle, clients: &[1, 16, 64, 256], systems: DELAYABLE_SYSTEMS },
    BenchmarkCase { figure: Benchmark::Crash, clients: &[1], systems: REPLICATED_SYSTEMS },
    BenchmarkCase { figure: Benchmark::Freeze, clients: &[1], systems: REPLICATED_SYSTEMS },
    BenchmarkCase { figure: Benchmark::Failover, clients: &[1], systems: &["remuda", "earlier"] },
    BenchmarkCase { figure: Benchmark::ClientFreeze, clients: &[1], systems: &["remuda", "earlier"] },
];

/// The benchmarks that compare Remuda with and without TLS and accounts.
pub(crate) const SECURITY_CASES: [BenchmarkCase; 4] = [
    BenchmarkCase { figure: Benchmark::Read, clients: &[1, 64], systems: &["remuda", "secure"] },
    BenchmarkCase {
        figure: Benchmark::Cycle,
        clients: &[1, 64],
        systems: &["remuda", "secure", "streamed", "secure-streamed"],
    },
    BenchmarkCase { figure: Benchmark::Failover, clients: &[1], systems: &["remuda", "secure"] },
    // Each client may need two file descriptors, and many systems limit a process to 1,024.
    BenchmarkCase { figure: Benchmark::Connection, clients: &[400], systems: &["remuda", "secure"] },
];

impl Benchmark {
    /// Returns the name under which results are stored.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Change => "change",
            Self::Cycle => "cycle",
            Self::SlowCycle => "slow-cycle",
            Self::Echo => "echo",
            Self::Sync => "sync",
            Self::SlowSync => "slow-sync",
            Self::Read => "read",
            Self::Failover => "failover",
            Self::Connection => "connection",
            Self::Crash => "crash",
            Self::Freeze => "freeze",
            Self::ClientFreeze => "client-freeze",
        }
    }

    /// Returns `true` if this benchmark runs on systems whose syncs are delayed.
    pub(crate) fn delays_syncs(self) -> bool {
        matches!(self, Self::SlowCycle | Self::SlowSync)
    }

    /// Returns the fault that this benchmark injects, if it measures nothing but the time without writes.
    pub(crate) fn fault(self) -> Option<Fault> {
        match self {
            Self::Crash => Some(Fault::Crash),
            Self::Freeze => Some(Fault::Freeze),
            _ => None,
        }
    }
}

/// Lists the measurements of a run that `wanted` accepts.
///
/// Systems are interleaved, and each round starts with a different one, so that changes in machine load affect them all
/// equally.
pub(crate) fn slots(
    lines: &[BenchmarkCase],
    rounds: u32,
    wanted: impl Fn(Benchmark, u32, &str) -> bool,
) -> Vec<(Benchmark, Slot)> {
    let mut slots = Vec::new();
    for round in 1..=rounds {
        for line in lines {
            for clients in line.clients {
                let systems = line.systems.iter().copied().filter(|system| wanted(line.figure, *clients, system));
                let systems: Vec<&str> = systems.collect();
                let shift = usize::try_from(round).unwrap_or(0) % systems.len().max(1);
                for system in systems.iter().cycle().skip(shift).take(systems.len()) {
                    let figure = line.figure.name().to_owned();
                    let system = (*system).to_owned();
                    slots.push((line.figure, Slot { figure, system, clients: *clients, round }));
                }
            }
        }
    }
    slots
}

/// Summarizes the calls of a load run, including their CPU time if `meter` is given.
pub(crate) fn measured(tally: &Tally, driven: LoadResult, meter: Option<CpuMeter>) -> Result<Measurement> {
    let summaries = tally.summaries(driven.took);
    let summary = summaries.first().context("the benchmark made no calls")?;
    let latency = summary.latency.with_context(|| format!("no call succeeded: {:?}", summary.failed))?;
    let per_second = summary.per_second;
    let failed = summary.failures();
    let processor = meter.map(|meter| meter.end(per_second)).transpose()?;
    let costs = Costs { processor, ..Costs::default() };
    Ok(Measurement { per_second, p50_us: latency.p50_us, p99_us: latency.p99_us, failed, costs })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_round_has_every_slot_once_and_begins_with_another_system() {
        let slots = slots(&COMPARISON_CASES, 5, |_, _, system| !EARLIER_RELEASE_SYSTEMS.contains(&system));
        let per_round = slots.iter().filter(|(_, slot)| slot.round == 1).count();
        assert_eq!(per_round * 5, slots.len());
        let mut seen: Vec<_> = slots.iter().map(|(_, slot)| format!("{slot:?}")).collect();
        seen.sort();
        seen.dedup();
        assert_eq!(seen.len(), slots.len(), "duplicate slot");
        let first = |round| {
            let mut of = slots.iter().filter(|(figure, slot)| *figure == Benchmark::Cycle && slot.round == round);
            of.next().map(|(_, slot)| slot.system.clone())
        };
        let mut firsts = [first(1), first(2), first(3), first(4), first(5)];
        firsts.sort();
        assert_eq!(
            firsts,
            ["etcd", "postgres", "postgres-quorum", "remuda", "streamed"].map(|name| Some(name.to_owned()))
        );
    }

    #[test]
    fn two_systems_alternate_running_first() {
        let wanted = |figure: Benchmark, clients: u32, system: &str| {
            (figure, clients) == (Benchmark::Cycle, 64) && ["remuda", "earlier"].contains(&system)
        };
        let order: Vec<_> = slots(&COMPARISON_CASES, 3, wanted).into_iter().map(|(_, slot)| slot.system).collect();
        assert_eq!(order, ["earlier", "remuda", "remuda", "earlier", "earlier", "remuda"]);
        assert!(slots(&COMPARISON_CASES, 3, |_, _, _| false).is_empty());
    }
}
