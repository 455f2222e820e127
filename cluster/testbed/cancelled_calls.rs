//! A test helper for all ports. It sends calls that are cancelled before the server reads them, as happens after the
//! server was paused.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, ToSocketAddrs};

/// The number of calls to cancel, which exceeds the twenty that HTTP/2 libraries treat as an attack by default.
const CANCELLED_CALL_COUNT: u32 = 100;
/// The type and flags of an HTTP/2 HEADERS frame. The flags mark it as the only frame of its request.
const HEADERS_FRAME: [u8; 2] = [1, 0b101];
const RESET_FRAME: [u8; 2] = [3, 0];
const SETTINGS_FRAME: [u8; 2] = [4, 0];
/// `POST`, `http` and `/`, encoded as indexes into the HPACK static table. No service handles this path, but an error
/// response is enough.
const REQUEST_HEADERS: &[u8] = &[0x83, 0x86, 0x84];
const CANCEL_ERROR_CODE: &[u8] = &[0, 0, 0, 8];

/// Sends many cancelled calls and then one more, and returns `true` if the server responds to the last. Everything is
/// sent in one write, so the server sees the calls as cancelled however fast it is.
pub async fn responds_after_cancelled_calls(port: impl ToSocketAddrs) -> bool {
    let next = 2 * CANCELLED_CALL_COUNT + 1;
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    sent.extend(frame(SETTINGS_FRAME, 0, &[]));
    for call in (1..next).step_by(2) {
        sent.extend(frame(HEADERS_FRAME, call, REQUEST_HEADERS));
        sent.extend(frame(RESET_FRAME, call, CANCEL_ERROR_CODE));
    }
    sent.extend(frame(HEADERS_FRAME, next, REQUEST_HEADERS));
    let mut connection = TcpStream::connect(port).await.unwrap();
    connection.write_all(&sent).await.unwrap();
    let mut head = [0; 9];
    while connection.read_exact(&mut head).await.is_ok() {
        let [high, middle, low, kind, _, call @ ..] = head;
        if kind == HEADERS_FRAME[0] && u32::from_be_bytes(call) == next {
            return true;
        }
        let length = u32::from_be_bytes([0, high, middle, low]);
        connection.read_exact(&mut vec![0; length as usize]).await.unwrap();
    }
    false
}

fn frame([kind, flags]: [u8; 2], call: u32, body: &[u8]) -> Vec<u8> {
    let length = u8::try_from(body.len()).unwrap();
    let head = [0, 0, length, kind, flags];
    [&head[..], &call.to_be_bytes()[..], body].concat()
}
