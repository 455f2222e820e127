//! Chooses the endpoint and the connection for an attempt of a call.

use std::time::Instant;

use rand::seq::IteratorRandom as _;
use tonic::transport::Channel;

use super::{Chosen, Endpoints, ReplicaEndpoint, limits};
use crate::connections::{InFlightGuard, Purpose};
use crate::route::is_loopback;

impl Endpoints {
    /// Chooses an endpoint whose URL is not in `tried`, or returns `None` if all endpoints have been tried.
    ///
    /// The leader is preferred. Next come the endpoints that have not failed recently, in round-robin order, and then
    /// the rest. Must be called within a Tokio runtime.
    pub fn choose(&self, tried: &[String]) -> Option<Chosen> {
        // The caller cannot verify an endpoint's cluster id, so exclude the endpoints that are not verified.
        let mut excluded = tried.to_vec();
        let set = self.set.lock();
        let unusable = set.members.iter().filter(|m| !set.identity.is_accepted(&m.url) || set.is_other_cluster(m));
        excluded.extend(unusable.map(|m| m.url.clone()));
        drop(set);
        Some(self.choose_for_purpose(Purpose::Other, &excluded)?.0)
    }

    /// Chooses an endpoint like [`Endpoints::choose`], with a connection suited to `purpose`. The connection counts the
    /// call until the returned guard is dropped. The endpoint must pass
    /// [`verify_cluster`](crate::identity::verify_cluster) before it is used.
    pub(crate) fn choose_for_purpose(&self, purpose: Purpose, tried: &[String]) -> Option<(Chosen, InFlightGuard)> {
        self.choose_at(purpose, tried, Instant::now())
    }

    pub(super) fn choose_at(
        &self,
        purpose: Purpose,
        tried: &[String],
        now: Instant,
    ) -> Option<(Chosen, InFlightGuard)> {
        let mut set = self.set.lock();
        let untried = |m: &ReplicaEndpoint| !tried.contains(&m.url);
        let is_preferred = |m: &ReplicaEndpoint| set.is_preferred(m, now);
        let count = set.members.len();
        let in_turn = |i: usize| (set.next + i) % count;

        // Prefer the leader, then the next preferred endpoint in turn, and finally any that has not been tried.
        let index = set
            .leader
            .filter(|&i| set.members.get(i).is_some_and(|m| untried(m) && is_preferred(m)))
            .or_else(|| (0..count).map(in_turn).find(|&i| untried(&set.members[i]) && is_preferred(&set.members[i])))
            .or_else(|| {
                let untried = (0..count).map(in_turn).filter(|&i| untried(&set.members[i]));
                untried.min_by_key(|&i| {
                    (set.is_other_cluster(&set.members[i]), !set.identity.is_accepted(&set.members[i].url))
                })
            })?;

        if set.leader != Some(index) {
            set.next = if set.sticky { index } else { (index + 1) % count };
        }

        let (chosen, in_use) = set.members[index].start_call(purpose);
        match purpose {
            Purpose::Lease => set.last_lease_call = Some(in_use.clone()),
            Purpose::Other if set.sticky => set.last_sticky_call = Some(in_use.clone()),
            Purpose::Other | Purpose::Wait | Purpose::Watch => {}
        }
        Some((chosen, in_use))
    }

    /// Returns the endpoint with this URL, or `None` if it is not in the set. Must be called within a Tokio runtime.
    pub fn at(&self, url: &str) -> Option<Chosen> {
        let is_accepted = self.set.lock().identity.is_accepted(url);
        self.connection_to(Purpose::Other, url).filter(|_| is_accepted).map(|(chosen, _)| chosen)
    }

    /// Returns the endpoint with this URL and a connection suited to `purpose`, or `None` if the URL is not in the set.
    /// The connection counts the call as in flight until the returned guard is dropped.
    pub(crate) fn connection_to(&self, purpose: Purpose, url: &str) -> Option<(Chosen, InFlightGuard)> {
        self.set.lock().members.iter_mut().find(|m| m.url == url).map(|member| member.start_call(purpose))
    }

    /// Opens a connection to the endpoint with this URL that no other call uses. Returns `None` if it is not in the
    /// set.
    #[doc(hidden)]
    pub fn dedicated_connection(&self, url: &str) -> Option<Channel> {
        let set = self.set.lock();
        set.members.iter().find(|m| m.url == url).map(|member| member.connections.dedicated(limits::MAX_FRAME_SIZE))
    }

    /// Returns the URL of a random endpoint of the client's cluster that has not failed recently, if there is one.
    pub(crate) fn any_healthy(&self) -> Option<String> {
        let set = self.set.lock();
        let now = Instant::now();
        let healthy = set.members.iter().filter(|m| set.identity.is_accepted(&m.url) && set.is_preferred(m, now));
        healthy.choose(&mut rand::rng()).map(|member| member.url.clone())
    }

    /// Returns the endpoints to which a call could move from `url`, starting with those that have not failed recently.
    pub(crate) fn alternatives_to(&self, url: &str) -> Vec<String> {
        let set = self.set.lock();
        let now = Instant::now();
        let in_turn = set.members.iter().cycle().skip(set.next).take(set.members.len());
        let is_known = |m: &ReplicaEndpoint| set.identity.is_accepted(&m.url) || set.listed.urls.contains(&m.url);
        let mut others: Vec<_> = in_turn.filter(|m| m.url != url && is_known(m) && !set.is_other_cluster(m)).collect();
        others.sort_by_key(|member| !set.is_preferred(member, now));
        others.into_iter().map(|member| member.url.clone()).collect()
    }

    /// Returns `true` if the client may switch from `url` to another replica when the first response is slow. A client
    /// that is configured to stick to one endpoint does not switch. Nor does a client on the replica's own machine,
    /// because whatever slows that replica slows the client too.
    pub(crate) fn is_replaceable(&self, url: &str) -> bool {
        let is_local = url.split_once("://").is_none_or(|(_, address)| is_loopback(address));
        !is_local && !self.set.lock().sticky
    }
}
