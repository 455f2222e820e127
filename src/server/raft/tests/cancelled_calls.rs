//! Tests that the peer port tolerates many calls that were cancelled while it was busy, as after a pause of its
//! machine.

use std::sync::Arc;

use arc_swap::ArcSwap;
use remuda_transport::Acceptor;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::raft::introduction::Introduction;
use crate::raft::net::service::Service;
use crate::raft::node::NodeSlot;
use crate::raft::start::serve;
use crate::raft::types::{Identity, StoreId};

#[tokio::test]
async fn cancelled_calls_do_not_close_the_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap();
    let identity = Identity { replica: 1, store: StoreId(11) };
    let peer = port.to_string();
    let client = String::new();
    let cluster = String::new();
    let me = Introduction {
        identity,
        cluster,
        empty: true,
        removed: false,
        peer,
        client,
        process: 1,
        founds_alone: false,
        requires_accounts: false,
        replaced_clusters: Vec::new(),
        history_files: Vec::new(),
    };
    let service = Service::new(Arc::new(ArcSwap::from_pointee(me)), NodeSlot::default());
    let (_stop, stopping) = mpsc::channel(1);
    tokio::spawn(serve(listener, Acceptor::default(), service, stopping));
    assert!(remuda_testbed::responds_after_cancelled_calls(port).await, "the connection has ended");
}
