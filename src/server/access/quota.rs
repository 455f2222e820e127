//! Defines the quotas that keep one account from exhausting a replica. `docs/operations/limits.md` lists them.
//!
//! Each replica counts by itself. The calls that keep leases and sessions alive have quotas of their own, so a program
//! that leaks watchers or waiters does not lose its leases.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use remuda_registry::AccountId;
use remuda_wire::reasons;

use crate::failure::Failure;

/// The maximum number of calls in flight. This is twice what one client library can open.
const MAX_CALLS: usize = 16_384;
/// The maximum number of list calls that one account may have in flight. Each response can take a megabyte of memory
/// until the client has read it.
const MAX_LISTS: usize = 512;
/// The maximum number of one account's commands that this replica may have pending at the leader. Even if the account
/// reaches this limit on every replica, the leader's queue has room for other accounts.
const MAX_COMMANDS: usize = 8_192;
/// The maximum number of waiting acquires. Each takes a few kilobytes on every replica.
const MAX_WAITING_ACQUIRES: usize = 16_384;
/// The maximum total size of the large requests that one account may have in flight. It allows eight requests of the
/// maximum size.
const MAX_REQUEST_BYTES: usize = 32 << 20;
/// The size up to which an ordinary request does not count toward [`MAX_REQUEST_BYTES`].
pub(super) const SMALL_REQUEST_BYTES: usize = 4 << 10;
/// The maximum total size of the large lease renewal requests that one account may have in flight. It is enough to
/// renew about 25,000 leases at once.
const MAX_UPKEEP_BYTES: usize = 2 << 20;
/// The size up to which a lease renewal request does not count toward [`MAX_UPKEEP_BYTES`]. A request of this size
/// renews about a dozen leases.
const SMALL_UPKEEP_BYTES: usize = 1 << 10;
/// The total size of the messages that one account's watches may leave unsent before they are slowed down.
const MAX_UNSENT_BYTES: usize = 32 << 20;
/// The name of the quota [`MAX_UNSENT_BYTES`].
pub(crate) const UNSENT_BYTES_QUOTA: &str = "unsent_bytes";

/// A group of methods that share their quotas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallClass {
    /// The calls that renew or end a lease, or that keep an agent's session alive.
    Upkeep,
    /// The calls that return a list.
    List,
    /// All other calls.
    Other,
}

impl CallClass {
    /// Returns the class of the gRPC method at `path`.
    pub(crate) fn of(path: &str) -> Self {
        match path.rsplit('/').next().unwrap_or_default() {
            "RenewLeases" | "RenewJob" | "ReturnWorker" | "StreamCalls" | "Heartbeat" | "GetTime" => Self::Upkeep,
            method if method.starts_with("List") => Self::List,
            _ => Self::Other,
        }
    }
}

/// All quotas of one replica.
pub(super) struct Quotas {
    calls: Arc<AccountQuota>,
    lists: Arc<AccountQuota>,
    upkeep_calls: Arc<AccountQuota>,
    request_bytes: Arc<AccountQuota>,
    upkeep_bytes: Arc<AccountQuota>,
    commands: Arc<AccountQuota>,
    waiting_acquires: Arc<AccountQuota>,
    connections: Arc<AccountQuota>,
    unsent_bytes: Arc<AccountQuota>,
}

impl Quotas {
    pub(super) fn new() -> Self {
        Self {
            calls: AccountQuota::new("calls", "calls and streams in flight"),
            lists: AccountQuota::new("lists", "lists in flight"),
            upkeep_calls: AccountQuota::new("upkeep_calls", "renewals, returns and heartbeats in flight"),
            request_bytes: AccountQuota::new("request_bytes", "bytes of large requests in flight"),
            upkeep_bytes: AccountQuota::new("upkeep_bytes", "bytes of large renewals and heartbeats in flight"),
            commands: AccountQuota::new("commands", "uncommitted writes"),
            waiting_acquires: AccountQuota::new("waiting_acquires", "waiting acquires"),
            connections: AccountQuota::new("connections", "connections"),
            unsent_bytes: AccountQuota::new(UNSENT_BYTES_QUOTA, "bytes that watches have not sent"),
        }
    }

    pub(super) fn take_call(&self, account: &AccountId, class: CallClass) -> Result<Share, Failure> {
        match class {
            CallClass::Upkeep => self.upkeep_calls.take(account, 1, MAX_CALLS),
            CallClass::List => self.lists.take(account, 1, MAX_LISTS),
            CallClass::Other => self.calls.take(account, 1, MAX_CALLS),
        }
    }

    /// Charges a request's size to the account's quota of request bytes in flight. Returns `None` if the request is too
    /// small to be counted.
    pub(super) fn take_bytes(
        &self,
        account: &AccountId,
        class: CallClass,
        bytes: usize,
    ) -> Result<Option<Share>, Failure> {
        let (quota, small, limit) = match class {
            CallClass::Upkeep => (&self.upkeep_bytes, SMALL_UPKEEP_BYTES, MAX_UPKEEP_BYTES),
            CallClass::List | CallClass::Other => (&self.request_bytes, SMALL_REQUEST_BYTES, MAX_REQUEST_BYTES),
        };
        (bytes > small).then(|| quota.take(account, bytes, limit)).transpose()
    }

    pub(super) fn take_commands(&self, account: &AccountId, count: usize) -> Result<Share, Failure> {
        self.commands.take(account, count, MAX_COMMANDS)
    }

    pub(super) fn take_waiting_acquires(&self, account: &AccountId, count: usize) -> Result<Share, Failure> {
        self.waiting_acquires.take(account, count, MAX_WAITING_ACQUIRES)
    }

    /// Counts `bytes` as unsent, even if that exceeds the quota.
    pub(super) fn charge_unsent_bytes(&self, account: &AccountId, bytes: usize) -> Share {
        *self.unsent_bytes.taken.lock().entry(account.clone()).or_default() += bytes;
        Share { quota: Arc::clone(&self.unsent_bytes), account: account.clone(), count: bytes }
    }

    pub(super) fn has_too_many_unsent_bytes(&self, account: &AccountId) -> bool {
        self.unsent_bytes.taken.lock().get(account).is_some_and(|bytes| *bytes >= MAX_UNSENT_BYTES)
    }

    /// Reserves one client connection for an account. The port accepts `port_limit` connections, and one account may
    /// use three quarters of them.
    pub(super) fn take_connection(&self, account: &AccountId, port_limit: usize) -> Result<Share, Failure> {
        self.connections.take(account, 1, port_limit - port_limit / 4)
    }
}

/// The amounts of one resource that the accounts are using.
pub(crate) struct AccountQuota {
    /// The quota's name in errors and metrics.
    name: &'static str,
    /// The plural noun for the resource, for error messages.
    unit: &'static str,
    taken: Mutex<HashMap<AccountId, usize>>,
}

/// A reservation from an account's quota, released on drop.
pub(crate) struct Share {
    quota: Arc<AccountQuota>,
    account: AccountId,
    count: usize,
}

impl AccountQuota {
    pub(crate) fn new(name: &'static str, unit: &'static str) -> Arc<Self> {
        Arc::new(Self { name, unit, taken: Mutex::default() })
    }

    /// Reserves `count` units for an account, or fails with TOO_MANY_CALLS if that would exceed `limit`. An account
    /// with no reservations may take any amount.
    pub(crate) fn take(self: &Arc<Self>, account: &AccountId, count: usize, limit: usize) -> Result<Share, Failure> {
        let mut taken = self.taken.lock();
        let in_use = taken.entry(account.clone()).or_default();
        if *in_use > 0 && *in_use + count > limit {
            return Err(quota_error(account, self.name, limit, self.unit));
        }

        *in_use += count;
        Ok(Share { quota: Arc::clone(self), account: account.clone(), count })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut taken = self.quota.taken.lock();
        if let Some(in_use) = taken.get_mut(&self.account) {
            *in_use -= self.count;
            if *in_use == 0 {
                taken.remove(&self.account);
            }
        }
    }
}

/// Builds the error for an account that has reached the quota `name`.
pub(super) fn quota_error(account: &AccountId, name: &'static str, limit: usize, unit: &str) -> Failure {
    let message = format!("account {account} has reached its limit of {limit} {unit} on this replica");
    Failure::new(reasons::TOO_MANY_CALLS, message).with("account", account).with("quota", name).with("limit", limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotas_are_per_account() {
        let quota = AccountQuota::new("calls", "calls");
        let take = |account, count| quota.take(&AccountId::from(account), count, 3);

        let first = take("one", 2);
        assert!(first.is_ok() && take("one", 2).is_err());
        let second = take("one", 1);
        assert!(second.is_ok() && take("one", 1).is_err());
        assert!(take("other", 9).is_ok(), "a single large call is allowed");

        drop((first, second));
        assert!(quota.taken.lock().is_empty());
    }

    #[test]
    fn leaked_calls_leave_room_for_renewals() {
        let quotas = Quotas::new();
        let account = AccountId::from("leaky");
        let call = |method| quotas.take_call(&account, CallClass::of(method));
        let bytes = |method, bytes| quotas.take_bytes(&account, CallClass::of(method), bytes);

        let _watchers: Vec<_> = (0..MAX_CALLS).map(|_| call("/s/WatchEvents").unwrap()).collect();
        let _requests = bytes("/s/AcquireWorker", MAX_REQUEST_BYTES).unwrap();
        assert_eq!(call("/s/WatchEvents").err().unwrap().limit_name().unwrap(), "calls");
        assert_eq!(bytes("/s/AcquireWorker", 100_000).err().unwrap().limit_name().unwrap(), "request_bytes");
        assert!(call("/s/RenewLeases").is_ok() && call("/s/Heartbeat").is_ok());

        let _renewals = bytes("/s/RenewLeases", MAX_UPKEEP_BYTES).unwrap();
        assert!(bytes("/s/RenewLeases", 100_000).is_err());
        assert!(bytes("/s/RenewLeases", 100).is_ok(), "a flood of large renewals does not block a small one");
    }
}
