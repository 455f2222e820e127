//! Measures the CPU time used by the replicas and by this process, which hosts all clients and simulated agents.
//!
//! Replicas report their CPU time in the cluster status. It is sampled before and after each measured phase, so that
//! nothing else is counted. The result is unknown if a replica does not report it or if the leader changes. For
//! releases that do not report it, `cluster/bench` reads the kernel's counters instead.

use std::collections::BTreeMap;
use std::time::Duration;

use remuda_measure::{LoadResult, ProcessorTime};
use remuda_wire::v1;
use rustix::time::{ClockId, clock_gettime};

use super::workload::SharedWorkload;

/// Accumulates the CPU time that the replicas and this process use during one benchmark measurement. Holds `None` if
/// any sample was unusable, which makes the total unknown.
pub(super) struct CpuMeter(Option<ProcessorTime>);

/// A snapshot of the CPU time used by each replica and by this process, in microseconds.
#[derive(Debug, PartialEq)]
struct CpuSnapshot {
    leader: u64,
    replicas: BTreeMap<u64, f64>,
    own: f64,
}

impl CpuMeter {
    /// Creates a meter with no CPU time recorded.
    pub(super) fn new() -> Self {
        Self(Some(ProcessorTime::default()))
    }

    /// Runs `part`, one timed phase of a benchmark, and returns its result. Adds the CPU time that the replicas and
    /// this process used in the meantime to this meter's total.
    pub(super) async fn measure(
        &mut self,
        workload: &SharedWorkload,
        part: impl Future<Output = LoadResult>,
    ) -> LoadResult {
        let before = CpuSnapshot::take(workload).await;
        let result = part.await;
        let after = CpuSnapshot::take(workload).await;
        let used = before.zip(after).and_then(|(before, after)| before.usage_until(&after));
        self.0 = self.0.zip(used).map(|(sum, used)| ProcessorTime {
            leader_us: sum.leader_us + used.leader_us,
            followers_us: sum.followers_us + used.followers_us,
            clients_us: sum.clients_us + used.clients_us,
        });
        result
    }

    /// Returns the average CPU time per call, or `None` if it is unknown.
    pub(super) fn cpu_time_per_call(&self, calls: u64) -> Option<ProcessorTime> {
        self.0?.per(calls as f64)
    }
}

impl CpuSnapshot {
    async fn take(workload: &SharedWorkload) -> Option<Self> {
        let status = workload.clients[0].request(v1::GetClusterStatusRequest {}).await.ok()?;
        let own_cpu_time = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).ok()?;
        Self::from_status(&status, own_cpu_time)
    }

    fn from_status(status: &v1::GetClusterStatusResponse, own_cpu_time: Duration) -> Option<Self> {
        let used = |replica: &v1::Replica| {
            let used = Duration::try_from(replica.processor_time?).ok()?;
            Some((replica.id, duration_to_micros(used)))
        };
        let replicas = status.replicas.iter().map(used).collect::<Option<BTreeMap<_, _>>>()?;
        Some(Self { leader: status.leader_id, replicas, own: duration_to_micros(own_cpu_time) })
    }

    /// Returns the CPU time used between this snapshot and `after`, or `None` if the two are not comparable.
    fn usage_until(&self, after: &Self) -> Option<ProcessorTime> {
        if self.leader != after.leader || !self.replicas.keys().eq(after.replicas.keys()) {
            return None;
        }
        let mut used = ProcessorTime { clients_us: after.own - self.own, ..ProcessorTime::default() };
        for (id, before) in &self.replicas {
            // A counter that went backward means that the replica restarted.
            let part = Some(after.replicas[id] - before).filter(|part| *part >= 0.0)?;
            if *id == self.leader {
                used.leader_us += part;
            } else {
                used.followers_us += part;
            }
        }
        Some(used)
    }
}

fn duration_to_micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(leader_id: u64, millis: [Option<u64>; 3]) -> v1::GetClusterStatusResponse {
        let replica = |(id, millis): (u64, Option<u64>)| {
            let processor_time = millis.and_then(|millis| Duration::from_millis(millis).try_into().ok());
            v1::Replica { id, processor_time, ..Default::default() }
        };
        let replicas = (1..).zip(millis).map(replica).collect();
        v1::GetClusterStatusResponse { leader_id, replicas, ..Default::default() }
    }

    #[test]
    fn separates_leader_and_follower_cpu_time() {
        let reading = |leader, millis: [u64; 3], own_cpu_time| {
            let own_cpu_time = Duration::from_millis(own_cpu_time);
            CpuSnapshot::from_status(&status(leader, millis.map(Some)), own_cpu_time)
                .expect("every replica reports its CPU time")
        };
        let before = reading(2, [10, 20, 30], 5);
        let used = before.usage_until(&reading(2, [11, 26, 33], 7)).unwrap();
        let expected = [(used.leader_us, 6e3), (used.followers_us, 4e3), (used.clients_us, 2e3)];
        assert!(expected.iter().all(|(found, expected)| (found - expected).abs() < 0.1), "{used:?}");
        assert_eq!(before.usage_until(&reading(1, [11, 26, 33], 7)), None, "the leader changed");
        assert_eq!(before.usage_until(&reading(2, [1, 26, 33], 7)), None, "a replica restarted");
    }

    #[test]
    fn missing_cpu_time_is_unknown_rather_than_zero() {
        assert_eq!(CpuSnapshot::from_status(&status(1, [Some(1), None, Some(1)]), Duration::ZERO), None);
    }
}
