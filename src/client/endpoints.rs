//! Tracks the replicas that a client can call: their endpoints, the current leader and recent failures.
//!
//! Any replica can serve any call, so calling the leader only saves a hop. The client learns the leader from hints in
//! responses and errors. If a hint names an endpoint that was not configured, the endpoint is added, unless the set is
//! fixed. A sticky set ignores hints, so that thousands of clients spread across the replicas. An added endpoint may
//! belong to a different cluster, so `identity.rs` checks it before it is used.
//!
//! # Invariants
//! * A hint from an older term never replaces a newer hint.
//! * The size of the set is bounded, regardless of the hints received.
//! * If the client has an access token, every endpoint either uses TLS or is on this machine.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::seq::IteratorRandom as _;
use remuda_transport::Dialer;
use remuda_wire::execution_endpoint::ExecutionEndpoint;
use tonic::transport::Channel;

use crate::confidentiality::{is_loopback, transport_is_private};
use crate::connections::{InFlightGuard, Purpose, ReplicaConnections};
use crate::error::Error;
use crate::identity::{ClusterCheckLock, ClusterIdentity, SenderInfo};
use crate::probe::ProbeLock;
use crate::route::{EndpointConnector, UNIX_SOCKET_PREFIX, normalize_url};
use crate::token::{Credentials, TokenHeader};

/// Limits for the endpoint set.
mod limits {
    use std::time::Duration;

    /// The maximum number of endpoints, configured and discovered. A cluster has at most seven voters.
    pub(super) const MAX_ENDPOINTS: usize = 32;
    /// How long a failed endpoint is skipped while others are available. This is about the duration of one election.
    pub(super) const FAILED_ENDPOINT_COOLDOWN: Duration = Duration::from_secs(1);
    /// How long a discovered address is skipped if it has never responded. It is probably private to the cluster's
    /// network, and each connection attempt would delay a call.
    pub(super) const UNREACHABLE_ENDPOINT_COOLDOWN: Duration = Duration::from_secs(60);
    /// The longest time for which a faulty replica is skipped. The time doubles whenever it is found faulty again.
    pub(super) const MAX_FAULTY_ENDPOINT_COOLDOWN: Duration = Duration::from_secs(30);
    /// The maximum size of an HTTP/2 frame from an agent, in bytes. Agents accept frames of the same size. With the
    /// usual 16 KiB, handling the frames costs more than handling their contents.
    pub(super) const MAX_FRAME_SIZE: u32 = 128 << 10;
}

/// The set of replica endpoints of one cluster. It tracks the leader and recent failures, and chooses the endpoint for
/// each attempt.
#[derive(Debug)]
pub struct Endpoints {
    set: Mutex<EndpointSet>,
    /// The access token that is sent with each call, if any.
    credentials: Option<Credentials>,
}

#[derive(Debug)]
struct EndpointSet {
    members: Vec<ReplicaEndpoint>,
    identity: ClusterIdentity,
    /// The TLS dialer for all connections, including those to discovered replicas. If it is `None`, connections use
    /// plain text.
    dialer: Option<Dialer>,
    /// Whether the client uses only its configured endpoints, and does not add the leader addresses that replicas
    /// report.
    fixed: bool,
    /// Whether to keep using one endpoint until it fails, even if it is not the leader.
    sticky: bool,
    /// The index in `members` of the replica believed to be the leader. When this is cleared, `leader_term` still holds
    /// the newest Raft term for which a leader was reported.
    leader: Option<usize>,
    leader_term: u64,
    /// The index at which the next round-robin choice starts when the leader cannot be used.
    next: usize,
}

#[derive(Debug)]
struct ReplicaEndpoint {
    url: String,
    connections: ReplicaConnections,
    failed: Option<Instant>,
    /// How long to skip this endpoint, if calls have left it as faulty and it has served none since.
    faulty_cooldown: Option<Duration>,
    /// The time of its last response that showed it to be in contact with a leader.
    served_at: Option<Instant>,
    check: Arc<ClusterCheckLock>,
    probe: Arc<ProbeLock>,
}

impl EndpointSet {
    /// Returns `true` if `member` is known to belong to another cluster.
    fn is_other_cluster(&self, member: &ReplicaEndpoint) -> bool {
        self.identity.is_other_cluster(&member.url, member.connections.closed_connection_count())
    }

    /// Returns `true` if `member` has not failed recently and is not known to belong to another cluster.
    fn is_preferred(&self, member: &ReplicaEndpoint, now: Instant) -> bool {
        let has_recovered = |failed| {
            let wait = match member.faulty_cooldown {
                Some(cooldown) => cooldown,
                None if self.identity.is_accepted(&member.url) => limits::FAILED_ENDPOINT_COOLDOWN,
                None => limits::UNREACHABLE_ENDPOINT_COOLDOWN,
            };
            now.saturating_duration_since(failed) > wait
        };
        member.failed.is_none_or(has_recovered) && !self.is_other_cluster(member)
    }

    /// Forgets the leader and the endpoints that were discovered from responses, after the client has switched to
    /// another cluster.
    fn forget_discovered_endpoints(&mut self, except: &str) {
        self.members.retain(|member| member.url == except || self.identity.is_configured(&member.url));
        self.next = self.members.iter().position(|member| member.url == except).unwrap_or(0);
        self.leader = None;
        self.leader_term = 0;
    }
}

impl ReplicaEndpoint {
    fn new(url: String, dialer: Option<&Dialer>) -> Result<Self, Error> {
        Ok(Self {
            connections: ReplicaConnections::new(EndpointConnector::new(&url, dialer)?),
            url,
            failed: None,
            faulty_cooldown: None,
            served_at: None,
            check: Arc::default(),
            probe: Arc::default(),
        })
    }

    fn start_call(&mut self, purpose: Purpose) -> (Chosen, InFlightGuard) {
        let (channel, in_use) = self.connections.least_loaded(purpose);
        (Chosen { url: self.url.clone(), channel }, in_use)
    }
}

/// An endpoint that was chosen for one attempt of a call.
#[derive(Debug, Clone)]
pub struct Chosen {
    /// The URL of the endpoint.
    pub url: String,
    /// The gRPC channel to the endpoint.
    pub channel: Channel,
}

impl Endpoints {
    /// Creates a set of endpoints without connecting to them.
    ///
    /// Each endpoint is written as `host:port`, `http://host:port`, or `unix:PATH` for a replica's local socket. One
    /// string may contain several endpoints separated by commas or whitespace, as is common in environment variables.
    ///
    /// If any endpoint is written as `https://host` or `https://host:port`, all connections use TLS and trust the
    /// system's CAs. The port defaults to 443.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if there are no endpoints, more than 32, or one that is not a valid URL. Also fails if
    /// the system's CAs are needed and there are none.
    pub fn new<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Self, Error> {
        Self::with_dialer(endpoints, None)
    }

    /// Creates a set like [`Endpoints::new`]. If `dialer` is given, all connections use it for TLS.
    pub(crate) fn with_dialer<S: AsRef<str>>(
        endpoints: impl IntoIterator<Item = S>,
        dialer: Option<Dialer>,
    ) -> Result<Self, Error> {
        let lists: Vec<S> = endpoints.into_iter().collect();
        let endpoints: Vec<&str> = lists.iter().flat_map(|list| split_endpoints(list.as_ref())).collect();
        let dialer = match dialer {
            None if endpoints.iter().any(|endpoint| endpoint.starts_with("https://")) => {
                Some(Dialer::trusting_system().map_err(|error| Error::invalid(error.to_string()))?)
            }
            dialer => dialer,
        };
        let mut members = Vec::new();
        for endpoint in endpoints {
            let url = normalize_url(endpoint, dialer.is_some());
            if members.iter().all(|m: &ReplicaEndpoint| m.url != url) {
                members.push(ReplicaEndpoint::new(url, dialer.as_ref())?);
            }
        }
        if members.is_empty() || members.len() > limits::MAX_ENDPOINTS {
            let count = members.len();
            return Err(Error::invalid(format!(
                "{count} endpoints were given; 1 to {} are allowed",
                limits::MAX_ENDPOINTS
            )));
        }
        let next = rand::random_range(0..members.len());
        // A caller that is trusted on a replica's local socket is not trusted on other replicas' TCP ports, so do not
        // discover those.
        let fixed = members.iter().any(|member| member.url.starts_with(UNIX_SOCKET_PREFIX));
        let identity = ClusterIdentity::new(members.iter().map(|member| member.url.clone()).collect());
        let set = EndpointSet { members, identity, dialer, fixed, sticky: false, leader: None, leader_term: 0, next };
        Ok(Self { set: Mutex::new(set), credentials: None })
    }

    /// Attaches an access token to all future calls.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if the token would be sent unencrypted to another machine.
    pub(crate) fn with_token(mut self, credentials: Credentials) -> Result<Self, Error> {
        if let Some(url) = self.urls().iter().find(|url| !transport_is_private(url)) {
            let why = "the access token would be sent unencrypted";
            return Err(Error::invalid(format!("{url} is not on this machine and does not use TLS: {why}")));
        }
        self.credentials = Some(credentials);
        Ok(self)
    }

    /// Returns the authorization header for the next call, or `None` if the client has no access token.
    pub(crate) fn token(&self) -> Option<TokenHeader> {
        self.credentials.as_ref().map(Credentials::header)
    }

    /// Returns `true` if future calls will carry a different access token than `refused`, which the cluster has
    /// rejected.
    pub(crate) fn has_replaced_token(&self, refused: Option<&TokenHeader>) -> bool {
        self.credentials
            .as_ref()
            .zip(refused)
            .is_some_and(|(credentials, refused)| credentials.reload_if_refused(refused))
    }

    /// Restricts this set to the configured endpoints, so that leader addresses reported by replicas are not added to
    /// it.
    #[must_use]
    pub fn fixed(mut self) -> Self {
        self.set.get_mut().fixed = true;
        self
    }

    /// Makes the set keep choosing the same endpoint until it fails, even if it is not the leader.
    #[must_use]
    pub fn sticky(mut self) -> Self {
        self.set.get_mut().sticky = true;
        self
    }

    /// Returns the configured URLs, and the discovered URLs that are confirmed to belong to the client's cluster.
    pub fn urls(&self) -> Vec<String> {
        let set = self.set.lock();
        set.members.iter().map(|m| &m.url).filter(|url| set.identity.is_accepted(url)).cloned().collect()
    }

    /// Returns the URL of the leader that replicas most recently reported, or `None` if the leader is unknown or has
    /// failed since.
    pub fn leader(&self) -> Option<String> {
        let set = self.set.lock();
        set.leader.and_then(|i| set.members.get(i)).map(|m| m.url.clone()).filter(|url| set.identity.is_accepted(url))
    }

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

    fn choose_at(&self, purpose: Purpose, tried: &[String], now: Instant) -> Option<(Chosen, InFlightGuard)> {
        let mut set = self.set.lock();
        let untried = |m: &ReplicaEndpoint| !tried.contains(&m.url);
        let is_preferred = |m: &ReplicaEndpoint| set.is_preferred(m, now);
        let count = set.members.len();
        let in_turn = |i: usize| (set.next + i) % count;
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
        Some(set.members[index].start_call(purpose))
    }

    /// Returns the endpoint with this URL, or `None` if it is not in the set. Must be called within a Tokio runtime.
    pub fn at(&self, url: &str) -> Option<Chosen> {
        let is_accepted = self.set.lock().identity.is_accepted(url);
        self.connection_to(Purpose::Other, url).filter(|_| is_accepted).map(|(chosen, _)| chosen)
    }

    /// Returns the endpoint with this URL and a connection suited to `purpose`. See [`Endpoints::choose_for_purpose`]
    /// for the guard.
    pub(crate) fn connection_to(&self, purpose: Purpose, url: &str) -> Option<(Chosen, InFlightGuard)> {
        self.set.lock().members.iter_mut().find(|m| m.url == url).map(|member| member.start_call(purpose))
    }

    /// Opens a connection to the endpoint with this URL that no other call uses. Returns `None` if it is not in the set.
    pub(crate) fn dedicated_connection(&self, url: &str) -> Option<Channel> {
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
        let mut others: Vec<_> =
            in_turn.filter(|m| m.url != url && set.identity.is_accepted(&m.url) && !set.is_other_cluster(m)).collect();
        others.sort_by_key(|member| !set.is_preferred(member, now));
        others.into_iter().map(|member| member.url.clone()).collect()
    }

    /// Returns `true` if the client should not insist on `url` when its first response is slow. A sticky client keeps its choice,
    /// and a replica on this machine is slow only while the client is too.
    pub(crate) fn is_replaceable(&self, url: &str) -> bool {
        let is_local = url.split_once("://").is_none_or(|(_, address)| is_loopback(address));
        !is_local && !self.set.lock().sticky
    }

    /// Returns the lock that concurrent calls share while they probe `url`.
    pub(crate) fn probe_lock(&self, url: &str) -> Option<Arc<ProbeLock>> {
        self.with_member(url, |member| Arc::clone(&member.probe))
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

    /// Records that the replica at `url` is faulty, so that it is skipped for twice as long as the last time.
    pub(crate) fn avoid(&self, url: &str) {
        self.with_member(url, |member| {
            let cooldown = member.faulty_cooldown.map_or(limits::FAILED_ENDPOINT_COOLDOWN, |last| last * 2);
            member.faulty_cooldown = Some(cooldown.min(limits::MAX_FAULTY_ENDPOINT_COOLDOWN));
        });
        self.failed(url);
    }

    fn with_member<T>(&self, url: &str, action: impl FnOnce(&mut ReplicaEndpoint) -> T) -> Option<T> {
        self.set.lock().members.iter_mut().find(|member| member.url == url).map(action)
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

    /// Returns the id of the client's cluster, or an empty string until a replica has responded.
    pub(crate) fn cluster_id(&self) -> String {
        self.set.lock().identity.cluster_id().to_owned()
    }

    /// Returns the lock that concurrent calls share while they verify that `url` belongs to the client's cluster, or
    /// `None` if no verification is needed. A replica that was faulty is verified again, so that it must respond before it is
    /// trusted with a call.
    pub(crate) fn pending_cluster_check(&self, url: &str) -> Option<Arc<ClusterCheckLock>> {
        let set = self.set.lock();
        let Some(member) = set.members.iter().find(|m| m.url == url) else { return Some(Arc::default()) };
        let is_verified = set.identity.is_verified(url, member.connections.closed_connection_count());
        (!is_verified || member.faulty_cooldown.is_some()).then(|| Arc::clone(&member.check))
    }

    /// Records the cluster id and the leader's address from a message that `url` has just sent. Returns `false` if the
    /// message came from another cluster.
    pub(crate) fn record_sender(&self, url: &str, sender: SenderInfo<'_>) -> bool {
        let mut set = self.set.lock();
        let Some(member) = set.members.iter().find(|m| m.url == url) else {
            return sender.cluster == set.identity.cluster_id();
        };
        let closed = member.connections.closed_connection_count();
        let current = set.identity.cluster_id();
        let is_different = !current.is_empty() && !sender.cluster.is_empty() && sender.cluster != current;
        if !set.identity.record_reported_cluster(url, closed, sender, Instant::now()) {
            return false;
        }
        if is_different {
            set.forget_discovered_endpoints(url);
        }
        drop(set);
        self.follow_leader_hint(sender);
        true
    }

    /// Records that the client's cluster has served a call whose response carries no cluster id.
    pub(crate) fn record_call_served(&self) {
        self.set.lock().identity.record_call_served(Instant::now());
    }

    /// Updates the known leader from a message, and returns `true` if the message came from the client's cluster.
    /// Unlike [`Endpoints::record_sender`], this records nothing about the endpoint that sent it, so it suits stream
    /// messages, which may have been buffered for a long time.
    pub(crate) fn follow_leader_hint(&self, sender: SenderInfo<'_>) -> bool {
        let is_ours = !sender.cluster.is_empty() && sender.cluster == self.set.lock().identity.cluster_id();
        if is_ours {
            self.hint(sender.leader, sender.leader_term);
        }
        is_ours
    }

    /// Records a replica's report that `endpoint` is the leader in the Raft term `term`. The report is ignored if a
    /// leader of a later term is already known.
    pub fn hint(&self, endpoint: &str, term: u64) {
        let mut set = self.set.lock();
        if endpoint.is_empty() || set.sticky || term < set.leader_term {
            return;
        }
        let url = normalize_url(endpoint, set.dialer.is_some());
        let known = set.members.iter().position(|m| m.url == url);
        let index = known.or_else(|| {
            let would_leak_token = self.credentials.is_some() && !transport_is_private(&url);
            if would_leak_token || set.fixed || set.members.len() >= limits::MAX_ENDPOINTS {
                return None;
            }
            let member = ReplicaEndpoint::new(url, set.dialer.as_ref()).ok()?;
            set.members.push(member);
            Some(set.members.len() - 1)
        });
        if index.is_some() {
            set.leader = index;
            set.leader_term = term;
        }
    }
}

/// Splits a list of endpoints. A socket path may contain any character, so it is never split.
fn split_endpoints(list: &str) -> impl Iterator<Item = &str> {
    let is_socket = list.trim_start().starts_with(UNIX_SOCKET_PREFIX);
    list.split(move |c: char| is_separator(c) && !is_socket).filter(|endpoint| !endpoint.is_empty())
}

/// Returns `true` if `c` separates two endpoints. Quotes count too, because `docker run --env-file` keeps them in a
/// variable's value.
fn is_separator(c: char) -> bool {
    c.is_whitespace() || matches!(c, ',' | '"' | '\'')
}

/// Returns `true` if `text` contains only separators and no endpoint, such as the expansion of `$A,$B` when neither
/// variable is set. An environment variable with such a value should be treated as unset.
pub fn is_empty_list(text: &str) -> bool {
    text.chars().all(is_separator)
}

/// Creates a gRPC channel to `url` that connects on first use. Must be called within a Tokio runtime.
///
/// If the URL names an agent's certificate, as a lease's execution endpoint does, the channel uses TLS and accepts only
/// that certificate. Otherwise it uses plain text.
///
/// # Errors
/// Returns `INVALID_FIELD` if `url` is not a valid URL.
pub fn channel(url: &str) -> Result<Channel, Error> {
    Ok(agent_route(url)?.connect())
}

/// Returns the settings for a direct connection to the agent at `url`.
pub(crate) fn agent_route(url: &str) -> Result<EndpointConnector, Error> {
    let route = match ExecutionEndpoint::parse(url) {
        Some(ExecutionEndpoint { address, certificate: Some(certificate) }) => {
            EndpointConnector::new(&normalize_url(&address, true), Some(&Dialer::to_certificate(certificate)))
        }
        _ => EndpointConnector::new(&normalize_url(url, false), None),
    };
    let mut route = route?;
    route.endpoint = route.endpoint.max_frame_size(limits::MAX_FRAME_SIZE);
    Ok(route)
}

/// How long the client skips a failed endpoint while others are available.
pub const FAILED_ENDPOINT_COOLDOWN: Duration = limits::FAILED_ENDPOINT_COOLDOWN;

/// The former name of [`FAILED_ENDPOINT_COOLDOWN`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `FAILED_ENDPOINT_COOLDOWN`")]
pub const PASSED_OVER: Duration = FAILED_ENDPOINT_COOLDOWN;

/// The former name of [`is_empty_list`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `is_empty_list`")]
pub fn names_none(text: &str) -> bool { is_empty_list(text) }

#[cfg(test)]
mod tests {
    use remuda_wire::token::AccessToken;

    use super::*;

    fn three_endpoints() -> Endpoints {
        Endpoints::new(["a:1", "http://b:1", "c:1"]).expect("three good endpoints")
    }

    #[tokio::test]
    async fn ignores_a_hint_from_an_older_term() {
        let set = three_endpoints();
        set.hint("http://b:1", 5);
        set.hint("http://c:1", 4);
        assert_eq!(set.leader().as_deref(), Some("http://b:1"));
        set.hint("c:1", 5);
        assert_eq!(set.leader().as_deref(), Some("http://c:1"), "one of the same term is newer knowledge");
        set.hint("", 9);
        assert_eq!(set.leader().as_deref(), Some("http://c:1"), "a replica that knows no leader gives no hint");
    }

    #[tokio::test]
    async fn a_fixed_set_follows_hints_within_it_and_learns_no_endpoint() {
        let set = three_endpoints().fixed();
        set.hint("d:1", 5);
        assert_eq!((set.urls().len(), set.leader()), (3, None));
        set.hint("b:1", 5);
        assert_eq!(set.leader().as_deref(), Some("http://b:1"));
    }

    #[tokio::test]
    async fn the_leader_is_chosen_until_it_fails() {
        let set = three_endpoints();
        set.hint("b:1", 5);
        assert_eq!(set.choose(&[]).map(|c| c.url).as_deref(), Some("http://b:1"));
        set.failed("http://b:1");
        assert_eq!(set.leader(), None);
        set.hint("b:1", 5);
        let other = set.choose(&[]).map(|c| c.url);
        assert_ne!(other.as_deref(), Some("http://b:1"), "a follower that still believes in the dead leader");
        let later = set.choose_at(Purpose::Lease, &[], Instant::now() + limits::FAILED_ENDPOINT_COOLDOWN * 2);
        assert_eq!(later.map(|(c, _)| c.url).as_deref(), Some("http://b:1"));
        set.hint("d:1", 4);
        assert_eq!(set.urls().len(), 3, "an old hint does not even add its endpoint");
    }

    #[tokio::test]
    async fn a_faulty_leader_is_avoided_for_longer_each_time_despite_hints() {
        let set = three_endpoints();
        let leader = "http://b:1";
        let is_chosen_after = |seconds: f64| {
            set.hint(leader, 5);
            let at = Instant::now() + Duration::from_secs_f64(seconds);
            set.choose_at(Purpose::Other, &[], at).is_some_and(|(chosen, _)| chosen.url == leader)
        };
        for cooldown in [1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0] {
            set.avoid(leader);
            assert!(cooldown < 8.0 || !is_chosen_after(cooldown * 0.55), "{cooldown}");
            assert!(is_chosen_after(cooldown + 0.1), "{cooldown}");
        }
        assert!(set.pending_cluster_check(leader).is_some(), "it must respond before it gets a call");
        set.record_served(leader);
        set.avoid(leader);
        assert!(is_chosen_after(1.1));
    }

    #[tokio::test]
    async fn a_sticky_set_stays_with_one_endpoint_until_that_fails() {
        let set = three_endpoints().sticky();
        let chosen = |after| set.choose_at(Purpose::Other, &[], Instant::now() + after).map(|(c, _)| c.url);
        let mut used = Vec::new();
        for _ in 0..3 {
            let first = chosen(Duration::ZERO).expect("there are three");
            set.urls().iter().for_each(|url| set.hint(url, 5));
            assert!((0..5).all(|_| chosen(limits::FAILED_ENDPOINT_COOLDOWN * 2).as_ref() == Some(&first)));
            set.failed(&first);
            used.push(first);
        }
        used.sort();
        assert_eq!(used, ["http://a:1", "http://b:1", "http://c:1"]);
    }

    #[tokio::test]
    async fn chooses_each_endpoint_once() {
        let set = three_endpoints();
        let mut tried = Vec::new();
        while let Some(chosen) = set.choose(&tried) {
            set.failed(&chosen.url);
            tried.push(chosen.url);
        }
        tried.sort();
        assert_eq!(tried, ["http://a:1", "http://b:1", "http://c:1"]);
    }

    #[tokio::test]
    async fn never_sends_a_token_unencrypted_to_another_machine() {
        let token = || Credentials::from_token(&AccessToken::new("ci".into(), [1; 32]));
        assert!(three_endpoints().with_token(token()).is_err());
        let set = Endpoints::new(["127.0.0.1:1"]).and_then(|set| set.with_token(token())).expect("it stays here");
        set.hint("a:1", 5);
        assert_eq!((set.urls().len(), set.leader()), (1, None));
        set.hint("127.0.0.1:2", 5);
        assert_eq!(set.leader().as_deref(), Some("http://127.0.0.1:2"));
    }

    #[tokio::test]
    async fn unix_socket_client_discovers_no_endpoints() {
        let set = Endpoints::new(["unix:/srv/r1/admin.sock"]).expect("an endpoint");
        set.hint("127.0.0.1:2", 5);
        assert_eq!(set.urls(), ["unix:/srv/r1/admin.sock"]);
    }

    #[tokio::test]
    async fn limits_the_number_of_discovered_endpoints() {
        let set = three_endpoints();
        for i in 0..100 {
            set.hint(&format!("h{i}:1"), i);
        }
        assert_eq!(set.urls().len(), limits::MAX_ENDPOINTS);
    }

    #[test]
    fn parses_common_endpoint_formats() {
        for (written, expected) in [
            ("a:1", vec!["http://a:1"]),
            ("http://a:1/", vec!["http://a:1"]),
            (" [::1]:7400\n", vec!["http://[::1]:7400"]),
            ("a:1,", vec!["http://a:1"]),
            ("a:1 b:1", vec!["http://a:1", "http://b:1"]),
            ("a:1, http://b:1/, a:1", vec!["http://a:1", "http://b:1"]),
            ("a:1\r\n\tb:1\n", vec!["http://a:1", "http://b:1"]),
            ("\"a:1,b:1\"", vec!["http://a:1", "http://b:1"]),
            ("unix:/srv/my r1/admin.sock", vec!["unix:/srv/my r1/admin.sock"]),
        ] {
            assert_eq!(
                Endpoints::new([written]).map(|set| set.urls()).ok(),
                Some(expected.into_iter().map(str::to_owned).collect()),
                "{written:?}"
            );
        }
        assert_eq!(Endpoints::new("a:1,,b:1,".split(',')).map(|set| set.urls().len()).ok(), Some(2));
    }

    #[test]
    fn detects_text_without_endpoints() {
        for none in ["", ",", " , \n", "\"\"", "'',"] {
            assert!(is_empty_list(none) && Endpoints::new([none]).is_err(), "{none:?}");
        }
        assert!(!is_empty_list("a:1") && !is_empty_list(",a"));
    }

    #[test]
    fn rejects_invalid_endpoints() {
        for bad in
            ["", ",", " ", "ftp://x:1", "https://", "https://x:", "https://x:y", "http://", "a:1 http://", "::1:7400"]
        {
            assert!(Endpoints::new([bad]).is_err(), "{bad:?}");
        }
        assert!(Endpoints::new(Vec::<&str>::new()).is_err());
    }
}
