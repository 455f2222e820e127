//! Tests that founders do not create a second cluster when no address in their settings leads to the first one.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::cluster::{Cluster, Recorder, TEST_TIMEOUT};
use crate::raft::Hooks;
use crate::raft::data_dir::DataDir;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_founder_waits_if_the_other_founders_were_removed() {
    let mut cluster = Cluster::new(10_000);
    let mut starts = JoinSet::new();
    for replaced in [2, 3] {
        let data_dir = DataDir::open(&cluster.data_dir(replaced), Some(replaced)).unwrap();
        drop(data_dir.start_anew(Some(replaced)).unwrap());
        starts.spawn(cluster.starting(replaced));
    }
    let (progress, mut shown) = watch::channel(String::new());
    let recorder = Arc::new(Recorder::default());
    let hooks = Hooks { sink: Arc::clone(&recorder) as _, relay: recorder, progress };
    starts.spawn(crate::start_node(cluster.settings(1), hooks));
    let waits = shown.wait_for(|reason| reason.contains("was removed from a cluster that may still be running"));
    tokio::time::timeout(TEST_TIMEOUT, waits)
        .await
        .expect("the replica reports why it is waiting")
        .expect("the replica does not form a cluster");
    starts.shutdown().await;
}
