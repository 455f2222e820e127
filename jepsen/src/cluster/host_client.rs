//! A client on a replica's own machine, whose calls bypass the fabric and therefore all network faults.

use std::fs::File;
use std::os::fd::AsFd as _;

use anyhow::{Context as _, Result};
use remuda_client::Client;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::runtime::{Builder, Runtime};

use super::Cluster;

/// A client whose connections are opened by a thread in a replica's network namespace.
pub(crate) struct HostClient {
    /// The runtime of that thread. It is `None` only while the client is dropped.
    runtime: Option<Runtime>,
    client: Client,
}

impl Cluster {
    /// Creates a client that calls only `replica`, from that replica's machine.
    pub(crate) fn client_on_host(&self, replica: u64) -> Result<HostClient> {
        let namespace = File::open(format!("/run/netns/r{replica}"))?;
        let enter_namespace = move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("the harness may enter the namespaces that it created");
        };
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_stack_size(super::THREAD_STACK_BYTES)
            .on_thread_start(enter_namespace)
            .enable_all()
            .build()?;
        let client = {
            let _context = runtime.enter();
            self.new_client_for_replica(replica)
        };
        Ok(HostClient { client: client?, runtime: Some(runtime) })
    }
}

impl HostClient {
    /// Runs `calls` with the client on the replica's machine.
    pub(crate) async fn run<F>(&self, calls: impl FnOnce(Client) -> F) -> Result<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let runtime = self.runtime.as_ref().context("the client was dropped")?;
        Ok(runtime.spawn(calls(self.client.clone())).await?)
    }
}

impl Drop for HostClient {
    fn drop(&mut self) {
        // Dropping a runtime waits for its threads, which another runtime's task may not do.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
