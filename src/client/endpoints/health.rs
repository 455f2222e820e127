//! Records which endpoints have responded or failed, so that calls avoid faulty replicas.

use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_wire::reasons;

use super::{Endpoints, ReplicaEndpoint, limits};
use crate::connections::Purpose;
use crate::error::Error;
use crate::probe::ProbeLock;
use crate::route::UNIX_SOCKET_PREFIX;

impl Endpoints {
    /// Returns the lock that concurrent calls share while they probe `url`.
    pub(crate) fn probe_lock(&self, url: &str) -> Option<Arc<ProbeLock>> {
        self.with_member(url, |member| Arc::clone(&member.probe))
    }

    /// Gives a slow replica `extra` more time to respond before the client probes the health of the other replicas.
    /// Each such probe opens a connection, which matters when thousands of clients find the same replica slow.
    #[doc(hidden)]
    pub fn extend_probe_grace(&self, extra: Duration) {
        self.set.lock().extra_probe_grace = extra;
    }

    /// Returns the extra time that a slow replica gets to respond before the client probes the other replicas, as set
    /// with [`Self::extend_probe_grace`].
    pub(crate) fn extra_probe_grace(&self) -> Duration {
        self.set.lock().extra_probe_grace
    }

    /// Returns `true` if the replica at `url` has shown within the last `period` that it is in contact with a leader.
    pub(crate) fn has_served_within(&self, url: &str, period: Duration) -> bool {
        self.with_member(url, |member| member.served_at).flatten().is_some_and(|at| at.elapsed() < period)
    }

    /// Records that the replica at `url` has just shown that it is in contact with a leader.
    pub(crate) fn record_served(&self, url: &str) {
        self.with_member(url, |member| {
            member.served_at = Some(Instant::now());
            member.faulty_cooldown = None;
        });
    }

    /// Records that the proxy no longer accepts this client's connections to `url`.
    pub(crate) fn record_proxy_refusal(&self, url: &str, error: &Error) {
        self.with_member(url, |member| member.proxy_refusal = Some((Instant::now(), error.clone())));
    }

    /// Returns the proxy's refusal of a connection, if one was recorded within the last `period`.
    pub(crate) fn proxy_refusal_within(&self, period: Duration) -> Option<Error> {
        let set = self.set.lock();
        let mut refusals = set.members.iter().filter_map(|member| member.proxy_refusal.as_ref());
        refusals.find(|(at, _)| at.elapsed() <= period).map(|(_, error)| error.clone())
    }

    /// Records that the replica at `url` is faulty, so that calls skip it for a while. That period doubles, up to a
    /// limit, each time the replica is found faulty again.
    pub(crate) fn avoid(&self, url: &str) {
        self.with_member(url, |member| {
            let cooldown = member.faulty_cooldown.map_or(limits::FAILED_ENDPOINT_COOLDOWN, |last| last * 2);
            member.faulty_cooldown = Some(cooldown.min(limits::MAX_FAULTY_ENDPOINT_COOLDOWN));
        });
        self.failed(url);
    }

    /// Records that the endpoint at `url` responded, which clears any earlier failure.
    pub fn succeeded(&self, url: &str) {
        self.with_member(url, |member| member.failed = None);
    }

    /// Records that the endpoint at `url` failed to serve a call, so that other endpoints are preferred for a while.
    pub fn failed(&self, url: &str) {
        let mut set = self.set.lock();
        if let Some(index) = set.members.iter().position(|m| m.url == url) {
            set.members[index].failed = Some(Instant::now());
            if set.next == index {
                set.next = (index + 1) % set.members.len();
            }
            if set.leader == Some(index) {
                set.leader = None;
            }
        }
    }

    /// Returns `true` unless `url` is known to lead to one particular replica.
    fn may_be_balancer(&self, url: &str) -> bool {
        !url.starts_with(UNIX_SOCKET_PREFIX) && !self.set.lock().is_listed(url)
    }

    /// Records the error of a call for `purpose`. If `url` may be a load balancer, a connection whose replica stays
    /// unavailable is replaced, because a new one may lead to another replica.
    pub(crate) fn record_call_error(&self, url: &str, purpose: Purpose, error: &Error) {
        if error.is_about_one_replica() && error.is_transient() && self.may_be_balancer(url) {
            let reported = error.fact(reasons::CONTACT_AGE_FACT).and_then(|age| age.parse().ok());
            let reported = Duration::from_millis(reported.unwrap_or(0));
            self.with_member(url, |member| member.connections.record_unavailable(purpose, reported, Instant::now()));
        }
    }

    /// Makes the next call for `purpose` open a new connection if `url` may be a load balancer. Returns `false` if it
    /// leads to one particular replica.
    #[doc(hidden)]
    pub fn reconnect_to_balancer(&self, url: &str, purpose: Purpose) -> bool {
        self.may_be_balancer(url) && self.with_member(url, |member| member.connections.discard(purpose)).is_some()
    }

    /// Returns a number that changes whenever connections to `url` are replaced, so that streams can follow them.
    pub(crate) fn connection_generation(&self, url: &str) -> u64 {
        self.with_member(url, |member| member.connections.generation()).unwrap_or(0)
    }

    /// Records that a call for `purpose` has reached a replica that is in contact with a leader.
    pub(crate) fn record_leader_contact(&self, url: &str, purpose: Purpose) {
        self.with_member(url, |member| member.connections.record_leader_contact(purpose));
    }

    fn with_member<T>(&self, url: &str, action: impl FnOnce(&mut ReplicaEndpoint) -> T) -> Option<T> {
        self.set.lock().members.iter_mut().find(|member| member.url == url).map(action)
    }
}
