//! The `remuda console` command, which opens the web console in a browser.
//!
//! Every replica serves the console on its admin port and reports that address in the cluster status. Most listen only
//! on loopback, so the command picks the first one that is reachable from this machine.

use std::process::Stdio;
use std::time::Duration;

use remuda_wire::v1::{GetClusterStatusRequest, Replica};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::args::Context;
use crate::error::Failure;
use crate::output::{self, streams};

/// The timeout for connecting to a replica's admin port.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The environment variables that indicate a graphical session.
const DISPLAY_ENV_VARS: [&str; 2] = ["WAYLAND_DISPLAY", "DISPLAY"];

pub(crate) async fn open_console(context: &Context) -> Result<(), Failure> {
    let status = context.client()?.request(GetClusterStatusRequest {}).await?;
    let Some(endpoint) = find_reachable_endpoint(&status.replicas).await else {
        return Err(Failure::other(unreachable_message(&status.replicas)));
    };
    let address = format!("{endpoint}/console/");
    output::print_line(&address)?;
    let desktop = DISPLAY_ENV_VARS.iter().any(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()));
    if desktop && !open_in_browser(&address) {
        streams::print_note("could not start a browser: open this URL yourself");
    }
    Ok(())
}

/// Returns the first admin endpoint that accepts a connection.
async fn find_reachable_endpoint(replicas: &[Replica]) -> Option<&str> {
    for replica in replicas {
        let Some((_, address)) = replica.admin_endpoint.split_once("://") else { continue };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
        if matches!(connected, Ok(Ok(_))) {
            return Some(&replica.admin_endpoint);
        }
    }
    None
}

/// Returns the error message, with advice, for when no console is reachable from this machine.
fn unreachable_message(replicas: &[Replica]) -> String {
    let known = replicas.iter().find(|replica| replica.admin_endpoint.starts_with("http://127."));
    match known.and_then(|replica| replica.admin_endpoint.rsplit_once(':')) {
        Some((_, port)) => format!(
            "the replicas serve the console on loopback only; run `ssh -L {port}:127.0.0.1:{port} REPLICA` and open \
             http://127.0.0.1:{port}/console/"
        ),
        None => "cannot reach any replica's console from this machine; check the replicas' `listen.admin` setting"
            .to_owned(),
    }
}

/// Opens a URL with `xdg-open`, without waiting for it. Returns `false` if the program could not be started.
fn open_in_browser(address: &str) -> bool {
    let mut command = Command::new("xdg-open");
    command.arg(address).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn picks_first_reachable_admin_port() {
        let listen = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let at = |listener: &std::net::TcpListener| format!("http://{}", listener.local_addr().unwrap());
        let listener = listen();
        let address = at(&listener);
        let closed = at(&listen());
        let replica = |endpoint: &str| Replica { admin_endpoint: endpoint.to_owned(), ..Default::default() };
        let replicas = [replica(""), replica(&closed), replica(&address)];
        assert_eq!(find_reachable_endpoint(&replicas).await, Some(address.as_str()));
        assert_eq!(find_reachable_endpoint(&replicas[..2]).await, None);
        assert!(unreachable_message(&replicas[..2]).contains("ssh -L "));
        assert!(unreachable_message(&[]).contains("listen.admin"));
    }
}
