//! Tells clients the endpoints of all replicas, in a header of each response.
//!
//! Clients and agents therefore learn of a new replica without any extra call. HTTP/2 compresses a header that has not
//! changed to about one byte.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use http::{HeaderName, HeaderValue, Response};
use remuda_transport::REPLICAS_HEADER;
use tonic::body::Body;

use super::limits::HEALTH_UPDATE_INTERVAL;
use crate::access;
use crate::health::readiness::is_ready;
use crate::replica::Replica;
use crate::util::ticks;

static HEADER_NAME: HeaderName = HeaderName::from_static(REPLICAS_HEADER);

/// The current list of replicas, in the form of a header. Clones share it.
#[derive(Clone)]
pub(super) struct ReplicaList {
    /// The header's value, or `None` while this replica is not ready, because its list may then be outdated.
    value: Arc<ArcSwapOption<HeaderValue>>,
}

impl ReplicaList {
    /// Creates the list, and keeps it up to date until the replica closes.
    pub(super) fn start(replica: Arc<Replica>) -> Self {
        let list = Self { value: Arc::default() };
        let value = Arc::clone(&list.value);
        tokio::spawn(replica.closing.clone().run_until_cancelled_owned(async move {
            let mut ticks = ticks::aligned_interval(HEALTH_UPDATE_INTERVAL);
            loop {
                value.store(header_value(&replica).map(Arc::new));
                ticks.tick().await;
            }
        }));
        list
    }

    /// Adds the header that lists the replicas to a response. A caller that lacks the account it needs does not
    /// get it.
    pub(super) fn add_to(&self, mut response: Response<Body>) -> Response<Body> {
        if let Some(value) = &*self.value.load()
            && (access::caller().is_trusted() || access::caller().has_name())
        {
            response.headers_mut().insert(&HEADER_NAME, HeaderValue::clone(value));
        }
        response
    }
}

fn header_value(replica: &Replica) -> Option<HeaderValue> {
    if !is_ready(&replica.health.readiness()) {
        return None;
    }
    replica.node.client_endpoints().join(",").try_into().ok()
}
