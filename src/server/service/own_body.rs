//! Lets a streaming method encode its own response body.
//!
//! tonic copies a stream's messages into a buffer that never shrinks, and does not tell when they have been sent. A
//! method that must account for that memory returns its encoded messages through [`respond_with_chunks`] instead.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http_body::Frame;
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

/// A stream of chunks, each of which holds whole gRPC messages.
type Chunks = BoxStream<'static, Result<Bytes, Status>>;

/// The extension of a response that carries its body from the method to [`install`].
#[derive(Clone)]
struct OwnBody(Arc<Mutex<Option<Chunks>>>);

/// Builds a streaming response that sends `chunks`. The first error becomes the call's status.
pub(super) fn respond_with_chunks<T: Send + 'static>(chunks: Chunks) -> tonic::Response<BoxStream<'static, T>> {
    let mut response = tonic::Response::new(stream::empty().boxed());
    response.extensions_mut().insert(OwnBody(Arc::new(Mutex::new(Some(chunks)))));
    response
}

/// Gives a response from [`respond_with_chunks`] its body. Other responses are returned unchanged.
pub(super) fn install(mut response: http::Response<Body>) -> http::Response<Body> {
    if let Some(OwnBody(chunks)) = response.extensions_mut().remove() {
        *response.body_mut() = Body::new(ChunkBody(chunks.lock().take()));
    }
    response
}

/// A body that sends the chunks and then the call's status. It holds `None` after that.
struct ChunkBody(Option<Chunks>);

impl http_body::Body for ChunkBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(chunks) = &mut self.0 else { return Poll::Ready(None) };
        let status = match ready!(chunks.poll_next_unpin(cx)) {
            Some(Ok(chunk)) => return Poll::Ready(Some(Ok(Frame::data(chunk)))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };

        self.0 = None;
        let mut trailers = http::HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}
