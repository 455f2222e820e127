//! The CPU time that operations consume.
//!
//! On a shared machine, throughput varies from minute to minute, while the CPU time per operation is more stable.

use serde::{Deserialize, Serialize};

/// CPU time in microseconds, broken down by the role of the process that used it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProcessorTime {
    /// The CPU time of the leader, or of the only server.
    pub leader_us: f64,
    /// The combined CPU time of all other replicas.
    pub followers_us: f64,
    /// The combined CPU time of the clients.
    pub clients_us: f64,
}

impl ProcessorTime {
    /// Returns the total CPU time of all processes, in microseconds.
    pub fn all_us(&self) -> f64 {
        self.leader_us + self.followers_us + self.clients_us
    }

    /// Returns the average CPU time per operation, or `None` if there were no operations.
    pub fn per(&self, operations: f64) -> Option<Self> {
        let part = |used: f64| used / operations;
        (operations > 0.0).then(|| Self {
            leader_us: part(self.leader_us),
            followers_us: part(self.followers_us),
            clients_us: part(self.clients_us),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn divides_cpu_time_by_the_number_of_operations() {
        let used = ProcessorTime { leader_us: 300.0, followers_us: 500.0, clients_us: 100.0 };
        let part = used.per(100.0).expect("the number of operations is not zero");
        assert_eq!(part, ProcessorTime { leader_us: 3.0, followers_us: 5.0, clients_us: 1.0 });
        assert_eq!((part.all_us(), used.per(0.0)), (9.0, None));
    }
}
