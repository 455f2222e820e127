//! Limits the number of connections that a replica relays.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use remuda_wire::reasons;

use crate::failure::Failure;

/// The maximum number of connections for one job. Each concurrent `remuda exec`, `cp` or `logs` needs one.
const MAX_PER_JOB: usize = 32;

/// The number of relayed connections of each job, keyed by the epoch of its lease, which is unique in the cluster.
#[derive(Debug, Default)]
pub(super) struct RelayQuota(Mutex<HashMap<u64, usize>>);

/// A guard that counts one relayed connection until it is dropped.
#[derive(Debug)]
pub(super) struct RelayPermit {
    quota: Arc<RelayQuota>,
    epoch: u64,
}

impl RelayQuota {
    /// Reserves one relayed connection for the job whose lease has the fencing token `epoch`. Fails with
    /// `TOO_MANY_RELAYS` if the job has too many, or if the replica already relays `limit` connections in total. They
    /// are limited because a stalled connection can hold about 2 MB in buffers.
    pub(super) fn take(self: &Arc<Self>, epoch: u64, limit: usize) -> Result<RelayPermit, Failure> {
        let mut open = self.0.lock();
        let refuse = |message: String| Err(Failure::new(reasons::TOO_MANY_RELAYS, message));
        if open.values().sum::<usize>() >= limit {
            return refuse(format!("this replica already relays {limit} connections"));
        }
        let count = open.entry(epoch).or_default();
        if *count >= MAX_PER_JOB {
            return refuse(format!("this replica already relays {MAX_PER_JOB} connections for this job"));
        }
        *count += 1;
        Ok(RelayPermit { quota: Arc::clone(self), epoch })
    }
}

impl Drop for RelayPermit {
    fn drop(&mut self) {
        let mut open = self.quota.0.lock();
        match open.get_mut(&self.epoch) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(open.remove(&self.epoch)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_PER_REPLICA: usize = 100;

    #[test]
    fn limits_connections_per_job_and_per_replica() {
        let quota = Arc::<RelayQuota>::default();
        let mut permits: Vec<_> = (0..MAX_PER_JOB).map(|_| quota.take(1, MAX_PER_REPLICA).unwrap()).collect();
        assert!(quota.take(1, MAX_PER_REPLICA).unwrap_err().message.contains("for this job"));
        permits
            .extend((2..).take(MAX_PER_REPLICA - MAX_PER_JOB).map(|epoch| quota.take(epoch, MAX_PER_REPLICA).unwrap()));
        assert_eq!(quota.take(9_999, MAX_PER_REPLICA).unwrap_err().reason, reasons::TOO_MANY_RELAYS);

        permits.swap_remove(0);
        permits.push(quota.take(1, MAX_PER_REPLICA).unwrap());
        drop(permits);
        assert!(quota.0.lock().is_empty());
    }
}
