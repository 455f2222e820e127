//! Creates gRPC channels over connections that the caller opens itself, such as connections that are tunneled through a
//! replica.

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::coalesced::CoalescedWrites;
use crate::joint_tasks::JointTasks;

/// A connection of any kind.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

impl tonic::transport::server::Connected for Box<dyn ByteStream> {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

/// Returns a channel like [`connect`](crate::connect), which calls `open` whenever it needs a connection. An error from
/// `open` becomes a source of the call's status.
pub fn connect_with<F, E>(endpoint: &Endpoint, open: impl Fn() -> F + Send + 'static) -> Channel
where
    F: Future<Output = Result<Box<dyn ByteStream>, E>> + Send + 'static,
    E: std::error::Error + Send + Sync + 'static,
{
    let endpoint = endpoint.clone().executor(JointTasks::default());
    endpoint.connect_with_connector_lazy(service_fn(move |_| {
        let opening = open();
        async move { Ok::<_, E>(TokioIo::new(CoalescedWrites::new(opening.await?, || true))) }
    }))
}
