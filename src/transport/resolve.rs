//! Resolves host names, and falls back to their last known addresses when a lookup fails or is slow.
//!
//! Established connections need no DNS, so its outage would otherwise show only when something else fails too, and
//! would then prevent the recovery. A name that is reported as unknown falls back as well, because that is how many
//! broken name services respond. The addresses are shared by the whole process, and are lost when it exits.
//!
//! # Invariants
//! * Every use of a name looks it up again, so a working name service always has the last word.
//! * At most one lookup of a name is in flight. It has its own thread, because it cannot be cancelled and would
//!   otherwise delay the shutdown of a runtime.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// How long a lookup may take before the last known addresses are used. It is well below an election timeout.
const LOOKUP_GRACE: Duration = Duration::from_millis(100);
/// The maximum number of names to remember. Only a process that calls many agents by name comes close.
const MAX_NAMES: usize = 4_096;

static RESOLVER: LazyLock<Resolver> =
    LazyLock::new(|| Resolver::new(|host| Ok((host, 0).to_socket_addrs()?.collect())));

/// Returns the socket addresses of `address`, which is `host:port`.
///
/// # Errors
/// Fails if the lookup fails and this process has never resolved the host.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the address has no port"))?;

    let mut addresses = resolve_host(host).await?.addresses;
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

/// Looks up `host` in the background, so that its addresses are known if it is first needed during a DNS outage.
pub fn resolve_in_background(host: &str) {
    let host = host.trim_matches(['[', ']']);
    if host.parse::<IpAddr>().is_err() {
        // Connecting to the host reports any error.
        let _ = RESOLVER.start_lookup(host);
    }
}

/// Returns the addresses of `host`, which may also be an IP address.
pub(crate) async fn resolve_host(host: &str) -> io::Result<Resolved> {
    let host = host.trim_matches(['[', ']']);
    match host.parse() {
        Ok(ip) => Ok(Resolved { addresses: vec![SocketAddr::new(ip, 0)], is_current: true }),
        Err(_) => RESOLVER.resolve(host).await,
    }
}

/// The result of resolving a host.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Resolved {
    /// The host's addresses, with the port 0.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Whether the addresses come from a fresh DNS lookup. If `false`, they are cached from an earlier one and may
    /// belong to another machine by now.
    pub(crate) is_current: bool,
}

type LookupFn = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

struct Resolver {
    look_up: Arc<LookupFn>,
    names: Mutex<HashMap<String, Lookup>>,
}

/// The latest lookup of a name.
#[derive(Clone)]
struct Lookup {
    started_at: Instant,
    /// The addresses or the error message, or `None` while the lookup is in flight.
    result: watch::Receiver<Option<Result<Vec<SocketAddr>, String>>>,
    /// The result of the last successful lookup before this one.
    previous: Option<Vec<SocketAddr>>,
}

impl Lookup {
    fn is_in_flight(&self) -> bool {
        self.result.borrow().is_none()
    }

    fn last_known(&self) -> Option<Vec<SocketAddr>> {
        self.result.borrow().clone().and_then(Result::ok).or_else(|| self.previous.clone())
    }
}

impl Resolver {
    fn new(look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { look_up: Arc::new(look_up), names: Mutex::default() }
    }

    async fn resolve(&self, host: &str) -> io::Result<Resolved> {
        let Lookup { started_at, mut result, previous } = self.start_lookup(host)?;
        let current = async {
            let result = result.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
            let addresses = result.ok_or(io::ErrorKind::Interrupted)?.map_err(io::Error::other)?;
            Ok(Resolved { addresses, is_current: true })
        };

        let Some(addresses) = previous else { return current.await };
        match timeout_at(started_at + LOOKUP_GRACE, current).await {
            Ok(Ok(resolved)) => Ok(resolved),
            Ok(Err(_)) | Err(_) => Ok(Resolved { addresses, is_current: false }),
        }
    }

    /// Starts a lookup of `host`, or returns the one that is in flight.
    fn start_lookup(&self, host: &str) -> io::Result<Lookup> {
        let mut names = self.names.lock();
        let last = names.get(host).cloned();
        match &last {
            Some(last) if last.is_in_flight() => return Ok(last.clone()),
            None if names.len() >= MAX_NAMES => forget_oldest(&mut names)?,
            Some(_) | None => {}
        }

        let (sender, result) = watch::channel(None);
        let look_up = Arc::clone(&self.look_up);
        let name = host.to_owned();
        let has_worked = last.as_ref().is_some_and(|last| matches!(*last.result.borrow(), Some(Ok(_))));
        std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
            let result = look_up(&name).map_err(|error| error.to_string());
            if has_worked && let Err(error) = &result {
                tracing::warn!(name, error, "cannot resolve a host name: using its last known address");
            }
            sender.send_replace(Some(result));
        })?;

        let lookup = Lookup { started_at: Instant::now(), result, previous: last.and_then(|last| last.last_known()) };
        names.insert(host.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

/// Removes the name that has gone unused for longest. Fails if all names are being looked up.
fn forget_oldest(names: &mut HashMap<String, Lookup>) -> io::Result<()> {
    let finished = names.iter().filter(|(_, lookup)| !lookup.is_in_flight());
    let oldest = finished.min_by_key(|(_, lookup)| lookup.started_at).map(|(name, _)| name.clone());
    names.remove(&oldest.ok_or_else(|| io::Error::other("too many lookups are in flight"))?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn addresses(last_byte: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, last_byte], 0))]
    }

    /// Returns a resolver whose lookups hang until their results are sent.
    fn scripted() -> (Resolver, mpsc::Sender<io::Result<Vec<SocketAddr>>>) {
        let (results, receiver) = mpsc::channel();
        let receiver = Mutex::new(receiver);
        (Resolver::new(move |_| receiver.lock().recv().map_err(io::Error::other)?), results)
    }

    #[tokio::test]
    async fn failed_lookups_fall_back_only_for_a_name_that_was_resolved() {
        let (resolver, results) = scripted();
        results.send(Ok(addresses(1))).unwrap();
        drop(results);

        assert_eq!(resolver.resolve("a").await.unwrap(), Resolved { addresses: addresses(1), is_current: true });
        for _ in 0..3 {
            assert_eq!(resolver.resolve("a").await.unwrap(), Resolved { addresses: addresses(1), is_current: false });
        }
        assert!(resolver.resolve("b").await.is_err());
    }

    #[tokio::test]
    async fn hanging_lookup_is_shared_and_its_late_result_is_kept() {
        let (resolver, results) = scripted();
        results.send(Ok(addresses(1))).unwrap();
        resolver.resolve("a").await.unwrap();

        let mut hanging = resolver.start_lookup("a").unwrap();
        assert_eq!(resolver.resolve("a").await.unwrap().addresses, addresses(1));
        assert!(resolver.start_lookup("a").unwrap().result.same_channel(&hanging.result));

        results.send(Ok(addresses(2))).unwrap();
        hanging.result.wait_for(Option::is_some).await.unwrap();
        assert_eq!(resolver.resolve("a").await.unwrap().addresses, addresses(2));
    }

    #[tokio::test]
    async fn oldest_name_is_forgotten_at_the_limit() {
        let resolver = Resolver::new(|_| Ok(addresses(1)));
        resolver.resolve("oldest").await.unwrap();
        let newer = Lookup { started_at: Instant::now(), ..resolver.names.lock()["oldest"].clone() };
        resolver.names.lock().extend((1..MAX_NAMES).map(|number| (number.to_string(), newer.clone())));

        resolver.resolve("newest").await.unwrap();
        let names = resolver.names.lock();
        assert!(names.len() == MAX_NAMES && !names.contains_key("oldest"));
    }
}
