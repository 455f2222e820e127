//! Reports a daemon's state to its service manager, with the protocol of `sd_notify(3)`.
//!
//! All functions do nothing until [`connect`] has succeeded.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Once, OnceLock};
use std::time::Duration;

use crate::escape;

/// The environment variable in which the service manager names its socket.
pub const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
/// How long a message may wait for room in the socket's queue, so that a stuck manager cannot stall the daemon.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The socket from which messages are sent, and the manager's address. The manager may recreate its own socket.
static MANAGER: OnceLock<(UnixDatagram, SocketAddr)> = OnceLock::new();

/// Sets the service manager's socket, to which all later status notifications are sent. `address` is a path, or `@`
/// followed by the name of an abstract Unix socket.
///
/// # Errors
/// Fails if the address is too long or no socket can be created.
pub fn connect(address: &OsStr) -> io::Result<()> {
    let address = match address.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(address)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    MANAGER.get_or_init(|| (socket, address));
    Ok(())
}

/// Reports that the daemon has started. Only the first call has an effect.
pub fn ready() {
    static REPORTED: Once = Once::new();
    REPORTED.call_once(|| send("READY=1"));
}

/// Sets the text that `systemctl status` shows.
pub fn status(text: &str) {
    send(&format!("STATUS={}", escape::line(text)));
}

/// Asks the service manager to give this daemon at least `time` from now to stop before killing it. This never shortens
/// the manager's timeout.
pub fn extend_timeout(time: Duration) {
    send(&format!("EXTEND_TIMEOUT_USEC={}", time.as_micros()));
}

fn send(message: &str) {
    let Some((socket, address)) = MANAGER.get() else { return };
    if let Err(error) = socket.send_to_addr(message.as_bytes(), address) {
        tracing::warn!(%error, notification = message, "cannot notify the service manager at {SOCKET_VARIABLE}");
    }
}
