//! Parses and formats the endpoint at which an agent runs commands. The agent reports it to the registry, which
//! includes it in each lease.
//!
//! | format | transport |
//! |---|---|
//! | `http://host:port` | plaintext |
//! | `https://host:port#sha256:` and 64 hexadecimal digits | TLS, using the certificate with this SHA-256 fingerprint |
//!
//! The lease holder accepts only that certificate. It therefore does not need to trust a CA or a host name, and no
//! other agent can impersonate this one.

use std::fmt;

/// The address that an agent without a port advertises. The name never resolves, so clients of every release fall back
/// to the relay.
pub const OUTBOUND_ONLY_ADDRESS: &str = "outbound.invalid:1";
/// The capability of an agent that replicas reach by asking it to call back.
pub const CALLBACK_CAPABILITY: &str = "callback";

/// The address and optional certificate fingerprint that a client uses to connect to an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecutionEndpoint {
    /// The agent's address, as `host:port`.
    pub address: String,
    /// The SHA-256 fingerprint of the agent's TLS certificate, or `None` if the agent uses plaintext.
    pub certificate: Option<[u8; 32]>,
}

impl ExecutionEndpoint {
    /// Parses an endpoint. Returns `None` if `text` is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let (address, certificate) = match text.strip_prefix("https://") {
            Some(rest) => {
                let (address, digits) = rest.split_once("#sha256:")?;
                (address, Some(parse_fingerprint(digits)?))
            }
            None => (text.strip_prefix("http://")?, None),
        };
        let (host, port) = address.rsplit_once(':')?;
        let plain = !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || "/@?#".contains(c));
        let reachable = plain && port.parse::<u16>().is_ok_and(|port| port > 0);
        reachable.then(|| Self { address: address.to_owned(), certificate })
    }
}

impl fmt::Display for ExecutionEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(certificate) = &self.certificate else { return write!(f, "http://{}", self.address) };
        write!(f, "https://{}#sha256:{}", self.address, hex::encode(certificate))
    }
}

/// Parses a fingerprint. Capital digits are rejected, so that each endpoint has only one spelling.
fn parse_fingerprint(digits: &str) -> Option<[u8; 32]> {
    hex::FromHex::from_hex(digits).ok().filter(|bytes| hex::encode(bytes) == digits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_round_trip_and_malformed_ones_are_rejected() {
        let plain = ExecutionEndpoint { address: "[::1]:7500".to_owned(), certificate: None };
        assert_eq!(plain.to_string(), "http://[::1]:7500");
        let secure = ExecutionEndpoint { address: "h:1".to_owned(), certificate: Some([0xa5; 32]) };
        let text = secure.to_string();
        assert_eq!(text, format!("https://h:1#sha256:{}", "a5".repeat(32)));
        for endpoint in [plain, secure] {
            assert_eq!(ExecutionEndpoint::parse(&endpoint.to_string()), Some(endpoint));
        }
        let short = &text[..text.len() - 1];
        let long = format!("{text}00");
        let capital = text.replace('a', "A");
        for bad in ["", "h:1", "https://h:1", "https://h:1#sha256:", "http://h", "http://h:0", short, &long, &capital] {
            assert_eq!(ExecutionEndpoint::parse(bad), None, "{bad:?}");
        }
    }
}
