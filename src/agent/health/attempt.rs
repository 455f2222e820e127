//! What the attempts of all kinds of probes share: how they fail, and how they reach a port.

use remuda_wire::v1::probe_result::Outcome;
use tokio::net::TcpStream;

/// The way in which a probe attempt failed, with a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProbeFailure {
    /// The probe found a problem.
    Failed(String),
    /// The probe timed out.
    Hung(String),
    /// The probe's node-problem-detector plugin could not determine whether the worker is healthy.
    Unknown(String),
}

impl ProbeFailure {
    pub(super) fn outcome(&self) -> Outcome {
        match self {
            ProbeFailure::Failed(_) => Outcome::Failed,
            ProbeFailure::Hung(_) => Outcome::TimedOut,
            ProbeFailure::Unknown(_) => Outcome::Unknown,
        }
    }

    pub(super) fn into_message(self) -> String {
        match self {
            ProbeFailure::Failed(message) | ProbeFailure::Hung(message) | ProbeFailure::Unknown(message) => message,
        }
    }
}

pub(super) async fn connect(host: &str, port: u32) -> Result<TcpStream, ProbeFailure> {
    let port = u16::try_from(port).map_err(|_| ProbeFailure::Failed(format!("{port} is not a port number")))?;
    let host = host_or_localhost(host);
    TcpStream::connect((host, port))
        .await
        .map_err(|error| ProbeFailure::Failed(format!("connect {host}:{port}: {error}")))
}

pub(super) fn host_or_localhost(host: &str) -> &str {
    if host.is_empty() { "127.0.0.1" } else { host }
}

/// Formats `host:port` for use in a URL, with brackets around an IPv6 address.
pub(super) fn url_authority(host: &str, port: u32) -> String {
    let host = host_or_localhost(host);
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
