//! Finds the endpoints and CA certificate that `remuda account create --invite` puts in an invite.
//!
//! A new cluster has no account with which to create the first one. If no cluster is selected, the command therefore
//! uses the admin socket of the replica on this machine.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_client::{AccessToken, CallOptions, Client, Error, Login, reason};
use remuda_daemon::files;
use remuda_wire::v1::GetClusterStatusRequest;

use crate::args::{AccountCreateArgs, Context, RoleArg};
use crate::error::Failure;
use crate::invite::{self, Credentials};

/// The settings of the replica on this machine, as the package and `remuda join` install them.
const LOCAL_SETTINGS: &str = "/etc/remuda/server.toml";
/// How long to wait for the cluster, which may still be forming if its last replica has only just joined.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);
const CERTIFICATE_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

/// The parts of an invite that are the same for every account.
pub(crate) struct InviteTemplate {
    pub(super) endpoints: Vec<String>,
    ca: String,
}

impl InviteTemplate {
    /// Connects to the cluster and prepares the invites for an account with these options.
    pub(super) async fn prepare(context: &Context, args: &AccountCreateArgs) -> Result<(Client, Self), Failure> {
        let local = if context.has_default_connection() { LocalReplica::find()? } else { None };
        let client = match &local {
            Some(replica) => Client::new([replica.socket_endpoint()])?,
            None => context.client()?,
        };
        let ca = match (context.ca_text()?, &local) {
            (Some(ca), _) => ca,
            (None, Some(replica)) => replica.read_ca()?,
            (None, None) => read_ca_of_socket(&client)?,
        };
        // Hosts are usually in the replicas' network, whereas colleagues connect the way that the admin does. The first
        // response would add the leader to the client's endpoints.
        let own = if args.role == RoleArg::Join { Vec::new() } else { client.endpoints().urls() };
        let status = client.request_with(CallOptions::within(CLUSTER_TIMEOUT), GetClusterStatusRequest {}).await;
        let replicas = status.map_err(|error| explain_failure(error, local.is_some()))?.answer.replicas;
        let mut endpoints: Vec<String> = args.advertise.iter().map(|endpoint| endpoint.trim().to_owned()).collect();
        if endpoints.is_empty() {
            let replicas = replicas.into_iter().map(|replica| replica.client_endpoint).collect();
            endpoints = choose_endpoints(&own, replicas);
        }
        Ok((client, Self::new(endpoints, &ca)?))
    }

    /// Creates a template for invites to the cluster with these endpoints and CA certificates (PEM). Fails if a client
    /// cannot be configured with them.
    pub(crate) fn new(mut endpoints: Vec<String>, ca: &str) -> Result<Self, Failure> {
        endpoints.retain(|endpoint| !endpoint.is_empty());
        let ca = only_certificates(ca);
        Client::builder(&endpoints).ca(&ca).build()?;
        Ok(Self { endpoints, ca })
    }

    /// Returns `true` if an existing invite is for this template's cluster. Its endpoints may be outdated.
    pub(super) fn matches(&self, invite: &Login) -> bool {
        invite::is_same_ca(invite.ca(), &self.ca)
    }

    /// Returns a copy of this invite template with different endpoints for the same cluster.
    pub(crate) fn at(&self, endpoints: Vec<String>) -> Self {
        Self { endpoints, ca: self.ca.clone() }
    }

    /// Returns the invite for the account that `token` belongs to.
    pub(crate) fn encode(&self, token: &AccessToken) -> String {
        Credentials::Invite(Login::new(self.endpoints.clone(), self.ca.clone(), token.clone())).encode()
    }
}

/// Chooses the endpoints to put in an invite. If the caller connects only through other addresses than the replicas',
/// such as a load balancer's, returns the caller's `own` endpoints. Otherwise returns `replicas`. A Unix socket or
/// loopback address in `own` is never passed on, because it would be useless on another machine.
fn choose_endpoints(own: &[String], replicas: Vec<String>) -> Vec<String> {
    let own = own.iter().map(|url| url.split_once("://").map_or(url.as_str(), |(_, rest)| rest).trim_end_matches('/'));
    let own: Vec<String> = own.map(str::to_owned).collect();
    let is_local = |endpoint: &str| {
        endpoint.starts_with("unix:")
            || endpoint.starts_with("localhost:")
            || endpoint.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
    };
    let is_indirect = |endpoint: &String| !is_local(endpoint) && !replicas.contains(endpoint);
    if !own.is_empty() && own.iter().all(is_indirect) { own } else { replicas }
}

/// The settings of the replica on this machine that are needed to create an invite.
struct LocalReplica {
    data_dir: PathBuf,
    /// The path of the CA that signs the replica's certificate for clients. It is `None` if the settings name no CA, or
    /// name a separate `tls.client_cert`, which another CA may have signed.
    ca: Option<PathBuf>,
}

impl LocalReplica {
    /// Reads the settings of the replica on this machine. Returns `None` if no replica is configured here.
    fn find() -> Result<Option<Self>, Failure> {
        let unreadable = |why: String| Failure::File(format!("cannot read {LOCAL_SETTINGS}: {why}"));
        let settings: toml::Table = match files::read(Path::new(LOCAL_SETTINGS)) {
            Ok(text) => text.parse().map_err(|error: toml::de::Error| unreadable(error.message().to_owned()))?,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(unreadable(error.to_string())),
        };
        let tls_path = |key: &str| Some(PathBuf::from(settings.get("tls")?.get(key)?.as_str()?));
        let ca = tls_path("ca").filter(|_| tls_path("client_cert").is_none());
        // The package installs this file on every machine, but only a replica's file lists the cluster.
        let data_dir =
            settings.get("data_dir").and_then(toml::Value::as_str).filter(|_| settings.contains_key("cluster"));
        Ok(data_dir.map(|data_dir| Self { data_dir: data_dir.into(), ca }))
    }

    fn socket_endpoint(&self) -> String {
        format!("unix:{}", self.data_dir.join("admin.sock").display())
    }

    fn read_ca(&self) -> Result<String, Failure> {
        if is_access_denied(&self.data_dir) {
            return Err(Failure::usage(
                "only root can use the replica on this machine without an account: use sudo, or select a saved login \
                 with --cluster",
            ));
        }
        let path = self.ca.as_deref().ok_or_else(missing_ca_error)?;
        files::read(path).map_err(|error| Failure::File(format!("cannot read {}: {error}", path.display())))
    }
}

/// Returns `true` if this user is not allowed to list `directory`.
fn is_access_denied(directory: &Path) -> bool {
    std::fs::read_dir(directory).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// Reads the CA certificate of the replica on this machine. Fails unless `client` connects through that replica's admin
/// socket.
fn read_ca_of_socket(client: &Client) -> Result<String, Failure> {
    let local = LocalReplica::find().ok().flatten();
    let local = local.filter(|replica| client.endpoints().urls() == [replica.socket_endpoint()]);
    local.ok_or_else(missing_ca_error)?.read_ca()
}

fn missing_ca_error() -> Failure {
    Failure::usage(
        "an invite needs the CA certificate of a cluster that uses TLS: select a saved login with --cluster, pass \
         --ca, or run this command as root on a replica",
    )
}

fn explain_failure(error: Error, is_local: bool) -> Failure {
    if is_local && (error.is(reason::UNREACHABLE) || error.is(reason::DEADLINE_PASSED)) {
        let hint = "a new cluster starts only when all its replicas have joined and can reach each other's peer ports; \
                    `journalctl -u remuda-server` shows what this one is waiting for";
        return Failure::Hinted { error, hint: hint.to_owned() };
    }
    error.into()
}

/// Extracts the certificates from PEM text, because a CA file may also contain the CA's private key.
fn only_certificates(pem: &str) -> String {
    let bodies = pem.split(CERTIFICATE_BEGIN).skip(1).filter_map(|rest| Some(rest.split_once(CERTIFICATE_END)?.0));
    let lines =
        bodies.flat_map(|body| [CERTIFICATE_BEGIN].into_iter().chain(body.split_whitespace()).chain([CERTIFICATE_END]));
    lines.flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use remuda_transport::make::{self, Validity};

    use super::*;

    #[test]
    fn invite_lists_the_balancer_through_which_it_was_created() {
        let choose = |own: &[&str]| {
            let own: Vec<String> = own.iter().map(|&url| url.to_owned()).collect();
            choose_endpoints(&own, vec!["r1:7400".to_owned(), "r2:7400".to_owned()]).join(" ")
        };
        assert_eq!(choose(&["https://lb.example:7400"]), "lb.example:7400");
        for direct in [&["https://r1:7400", "https://gone:7400"][..], &["unix:/a.sock"], &["https://[::1]:7400"], &[]] {
            assert_eq!(choose(direct), "r1:7400 r2:7400");
        }
    }

    #[test]
    fn private_key_in_the_ca_file_is_left_out() {
        let first = make::ca(Validity::days(1)).unwrap();
        let second = make::ca(Validity::days(1)).unwrap();
        let file = format!("# our CAs\n{}{}{}", first.cert, first.key, second.cert.replace('\n', "\r\n  "));
        assert_eq!(only_certificates(&file), first.cert + &second.cert);
    }
}
