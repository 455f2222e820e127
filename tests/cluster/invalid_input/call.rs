//! Makes gRPC calls with raw bytes, so that tests can send payloads that are not valid messages.

use std::time::Duration;

use http::uri::PathAndQuery;
use prost::bytes::{Buf as _, BufMut as _};
use remuda_client::AccessToken;
use remuda_wire::token::HEADER;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Calls the method `name` with `bytes` as its only request message, and returns the first response message or the
/// error status.
pub(crate) async fn call(
    channel: &Channel,
    name: &str,
    token: Option<&AccessToken>,
    bytes: Vec<u8>,
    timeout: Duration,
) -> Result<Vec<u8>, Status> {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.map_err(|error| Status::unavailable(format!("not connected: {error}")))?;
    let path = PathAndQuery::try_from(format!("/{name}")).map_err(|error| Status::internal(error.to_string()))?;
    let mut request = Request::new(futures_util::stream::once(async { bytes }));
    request.set_timeout(timeout);
    if let Some(token) = token {
        let token = token.header().parse().map_err(|_| Status::internal("a token is of ASCII"))?;
        request.metadata_mut().insert(HEADER, token);
    }
    // On the wire, a unary call is the same as a stream with one message.
    let answered = client.streaming(request, path, RawCodec).await?;
    let first = answered.into_inner().message().await?;
    first.ok_or_else(|| Status::ok("the answer was empty"))
}

/// A codec that passes bytes through unchanged.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let length = source.remaining();
        Ok(Some(source.copy_to_bytes(length).to_vec()))
    }
}
