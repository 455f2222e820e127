//! Limits the number of connections that a replica relays.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use remuda_wire::reasons;

use crate::access::{self, AccountQuota, Share};
use crate::failure::Failure;
use crate::util::descriptors::auxiliary_connection_limit;

/// The maximum number of connections for one job. Each concurrent `remuda exec`, `cp` or `logs` needs one.
const MAX_PER_JOB: usize = 32;
/// The key of the connections that belong to no job. No lease has this epoch.
const NO_JOB: u64 = 0;

/// The limits on relayed connections per replica, per job and per account.
pub(crate) struct RelayLimits {
    jobs: Arc<RelayQuota>,
    accounts: Arc<AccountQuota>,
}

impl RelayLimits {
    /// Creates the limits. `total` is kept at the number of open connections.
    pub(crate) fn new(total: Gauge) -> Self {
        let jobs = Arc::new(RelayQuota { open: Mutex::default(), total });
        Self { jobs, accounts: AccountQuota::new("relays", "relayed connections") }
    }

    /// Reserves one connection for the caller, and for the job with the fencing token `epoch` if there is one. One
    /// account may use half of the connections that the replica can relay.
    pub(crate) fn take(&self, epoch: Option<u64>) -> Result<(RelayPermit, Share), Failure> {
        let limit = auxiliary_connection_limit();
        let permit = self.jobs.take(epoch.unwrap_or(NO_JOB), limit)?;

        let share = self.accounts.take(access::caller().quota_account(), 1, limit / 2).map_err(|mut failure| {
            failure.reason = reasons::TOO_MANY_RELAYS;
            failure
        })?;
        Ok((permit, share))
    }
}

/// The number of relayed connections of each job, keyed by the epoch of its lease, which is unique in the cluster.
#[derive(Debug, Default)]
struct RelayQuota {
    open: Mutex<HashMap<u64, usize>>,
    total: Gauge,
}

/// A guard that counts one relayed connection until it is dropped.
#[derive(Debug)]
pub(crate) struct RelayPermit {
    quota: Arc<RelayQuota>,
    epoch: u64,
}

impl RelayQuota {
    /// Reserves one relayed connection for the job whose lease has the fencing token `epoch`. Fails with
    /// `TOO_MANY_RELAYS` if the job has too many, or if the replica already relays `limit` connections in total. They
    /// are limited because a stalled connection can hold about 2 MB in buffers.
    fn take(self: &Arc<Self>, epoch: u64, limit: usize) -> Result<RelayPermit, Failure> {
        let mut open = self.open.lock();
        let refuse = |message: String| Err(Failure::new(reasons::TOO_MANY_RELAYS, message));
        if open.values().sum::<usize>() >= limit {
            return refuse(format!("this replica already relays {limit} connections"));
        }
        let count = open.entry(epoch).or_default();
        if epoch != NO_JOB && *count >= MAX_PER_JOB {
            return refuse(format!("this replica already relays {MAX_PER_JOB} connections for this job"));
        }
        *count += 1;
        self.total.inc();
        Ok(RelayPermit { quota: Arc::clone(self), epoch })
    }
}

impl Drop for RelayPermit {
    fn drop(&mut self) {
        self.quota.total.dec();
        let mut open = self.quota.open.lock();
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
        assert!(quota.open.lock().is_empty());
    }
}
