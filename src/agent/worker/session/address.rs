//! Chooses the address to advertise for an agent that listens on a wildcard address.
//!
//! The agent advertises the source address of its route to the replicas, which ignores unrelated interfaces such as
//! container bridges. It looks the route up for each session, because the network may not be ready when the agent
//! starts, and the address can change.

use std::io;
use std::net::{IpAddr, SocketAddr};

use remuda_wire::execution_endpoint::ExecutionEndpoint;
use tokio::net::{UdpSocket, lookup_host};

/// Replaces a wildcard address in `endpoint` with the address from which this host reaches `replicas`, which are URLs.
/// Returns any other endpoint unchanged.
pub(super) async fn resolve_wildcard(endpoint: &str, replicas: &[String]) -> io::Result<String> {
    let Some(mut parsed) = ExecutionEndpoint::parse(endpoint) else { return Ok(endpoint.to_owned()) };
    let Some(listen) = parsed.address.parse::<SocketAddr>().ok().filter(|address| address.ip().is_unspecified()) else {
        return Ok(endpoint.to_owned());
    };
    let source = source_address(listen.ip(), replicas).await?;
    if source.is_loopback() {
        tracing::warn!(
            "this agent reaches the replicas over loopback, so it advertises an address that only this host can \
             reach: set `advertise`, or use the replicas' network addresses in `endpoints`"
        );
    }
    parsed.address = SocketAddr::new(source, listen.port()).to_string();
    Ok(parsed.to_string())
}

/// Returns the first source address toward a replica on which a listener on `wildcard` accepts connections. A loopback
/// address is the last resort, because one of the replicas may run on this host.
async fn source_address(wildcard: IpAddr, replicas: &[String]) -> io::Result<IpAddr> {
    let mut loopback = None;
    let mut failure = io::Error::other("the replicas have no IPv4 address");
    for url in replicas {
        let address = url.split_once("://").map_or(url.as_str(), |(_, address)| address).trim_end_matches('/');
        let targets: Vec<SocketAddr> = match lookup_host(address).await {
            Ok(targets) => targets.filter(|target| target.is_ipv4() || wildcard.is_ipv6()).collect(),
            Err(error) => {
                failure = io::Error::new(error.kind(), format!("{address}: {error}"));
                continue;
            }
        };
        for target in targets {
            match route_source(wildcard, target).await {
                Ok(source) if source.is_loopback() => loopback = loopback.or(Some(source)),
                Ok(source) => return Ok(source),
                Err(error) => failure = io::Error::new(error.kind(), format!("{address}: {error}")),
            }
        }
    }
    loopback.ok_or(failure)
}

/// Asks the kernel which source address it would use for `target`. Connecting a UDP socket sends nothing.
async fn route_source(wildcard: IpAddr, target: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((wildcard, 0)).await?;
    socket.connect(target).await?;
    Ok(socket.local_addr()?.ip().to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_wildcard_is_replaced_and_the_certificate_is_kept() {
        let replicas = ["http://[::1]:7400".to_owned(), "https://127.0.0.1:7400/".to_owned()];
        let secure = |address: &str| format!("https://{address}#sha256:{}", "a5".repeat(32));
        assert_eq!(resolve_wildcard(&secure("0.0.0.0:7500"), &replicas).await.unwrap(), secure("127.0.0.1:7500"));
        for fixed in ["http://10.0.0.7:7500", "http://runner-1:7500"] {
            assert_eq!(resolve_wildcard(fixed, &replicas).await.unwrap(), fixed);
        }
        let error = resolve_wildcard("http://0.0.0.0:7500", &replicas[..1]).await.unwrap_err();
        assert!(error.to_string().contains("no IPv4 address"), "{error}");
    }
}
