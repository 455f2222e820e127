//! Forwards a callback to the replica that issued its ticket, when a load balancer has delivered it to another one.
//!
//! The connection goes to the peer port, which is the only route that replicas are sure to share. That port is served
//! by Raft's thread, so the connection starts with a marker that moves it to the main runtime before the handshake.
//!
//! ```text
//!   marker ── mutual TLS ── a frame with the ticket and the agent's id ──> 1 or 0 <── frames in both directions
//! ```

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::StreamExt as _;
use remuda_registry::AgentId;
use remuda_transport::paced::{Frame, FrameLink, MAX_FRAME_BYTES};
use remuda_transport::{ByteStream, Dialer};
use remuda_wire::convert::agent::parse_agent_id;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Callbacks, Ticket};
use crate::util::bounded_listener::DIVERSION_MARKER;

/// The timeout for connecting and presenting the ticket, which expires soon afterward.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Presents an agent's ticket to the replica at the peer address `address`. Returns `None` if it is refused.
pub(crate) async fn open(
    address: &str,
    dialer: Option<&Dialer>,
    agent: &AgentId,
    ticket: Ticket,
) -> io::Result<Option<Box<dyn ByteStream>>> {
    let opening = async {
        let mut socket = TcpStream::connect(&remuda_transport::resolve(address).await?[..]).await?;
        socket.set_nodelay(true)?;
        socket.write_u8(DIVERSION_MARKER).await?;
        let mut connection = match dialer {
            // The dialer expects the name that all replicas share, so it needs no host.
            Some(dialer) => dialer.handshake_over(&http::Uri::default(), socket).await.map_err(io::Error::other)?,
            None => Box::new(socket),
        };

        let data = [&ticket, agent.to_string().as_bytes()].concat().into();
        write_frame(&mut connection, Frame { data, consumed: 0 }).await?;

        let mut greeting_and_result = [0; 2];
        connection.read_exact(&mut greeting_and_result).await?;
        Ok((greeting_and_result == [DIVERSION_MARKER, 1]).then_some(connection))
    };
    timeout(OPEN_TIMEOUT, opening).await?
}

/// Serves a connection that another replica has opened with [`open`].
pub(crate) async fn serve(callbacks: &Callbacks, mut connection: Box<dyn ByteStream>) -> io::Result<()> {
    // The dialer waits for a first byte, which shows that its certificate was accepted.
    connection.write_u8(DIVERSION_MARKER).await?;
    connection.flush().await?;

    let opening = timeout(OPEN_TIMEOUT, read_frame(&mut connection)).await??.data;
    let (ticket, agent) = opening.split_first_chunk().ok_or(io::ErrorKind::InvalidData)?;
    let agent = parse_agent_id(&String::from_utf8_lossy(agent)).map_err(io::Error::other)?;

    let (to_relay, from_agent) = FrameLink::queue();
    let (to_agent, from_relay) = FrameLink::queue();
    let is_valid = callbacks.redeem(agent, *ticket, FrameLink::new(from_agent, to_agent));
    connection.write_u8(is_valid.into()).await?;
    connection.flush().await?;

    copy_frames(FrameLink::new(from_relay, to_relay), connection).await;
    Ok(())
}

/// Copies frames between `link` and a connection to another replica, until either of them ends.
pub(crate) async fn copy_frames(link: FrameLink, connection: Box<dyn ByteStream>) {
    let FrameLink { mut incoming, outgoing, .. } = link;
    let (mut reader, mut writer) = tokio::io::split(connection);

    let send = async {
        while let Some(frame) = incoming.next().await
            && write_frame(&mut writer, frame).await.is_ok()
        {}
    };
    let receive = async {
        while let Ok(frame) = read_frame(&mut reader).await
            && outgoing.send(frame).await.is_ok()
        {}
    };
    tokio::select! {
        () = send => {}
        () = receive => {}
        () = outgoing.closed() => {}
    }
}

async fn write_frame(writer: &mut (impl AsyncWrite + Unpin), frame: Frame) -> io::Result<()> {
    let header = [frame.consumed.to_be_bytes(), (frame.data.len() as u64).to_be_bytes()];
    writer.write_all_buf(&mut bytes::Buf::chain(header.as_flattened(), frame.data)).await?;
    writer.flush().await
}

async fn read_frame(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let consumed = reader.read_u64().await?;
    let length = usize::try_from(reader.read_u64().await?).ok().filter(|length| *length <= MAX_FRAME_BYTES);

    let mut data = BytesMut::zeroed(length.ok_or(io::ErrorKind::InvalidData)?);
    reader.read_exact(&mut data).await?;
    Ok(Frame { data: data.freeze(), consumed })
}
