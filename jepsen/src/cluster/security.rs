//! Sets up certificates and the harness's accounts for a cluster that requires TLS and authentication.
//!
//! The executable under test creates the certificates, as it does for operators. The first accounts are created through
//! a replica's admin socket, where root needs no account.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_client::{AccessToken, CallOptions, Client, ClientBuilder, Secret};
use remuda_wire::v1;

use super::fabric::address;
use super::sandbox::{run_tool, scratch_directory};
use super::{admin_link_address, eventually, limits, node};

/// Returns the path of a file in the certificate directory, which all processes of a run share.
fn file(name: &str) -> PathBuf {
    scratch_directory().join("certs").join(name)
}

/// The name of the agents' account, and of the file that holds its token.
const JOIN_ACCOUNT: &str = "join";

/// Returns `true` if curl is installed. It is needed to read admin ports over TLS.
pub(crate) fn has_curl() -> bool {
    run_tool("curl --version").is_ok()
}

/// Configures a client builder with an access token and the cluster's CA.
pub(crate) fn with_credentials(client: ClientBuilder, token: AccessToken) -> ClientBuilder {
    client.ca_file(file("ca.pem")).token(token)
}

/// Generates an access token, and the request that creates its account with access to all pools.
pub(crate) fn account(name: &str, role: v1::Role) -> (AccessToken, v1::CreateAccountRequest) {
    let token = AccessToken::new(name.into(), *Secret::random().bytes());
    let request = v1::CreateAccountRequest {
        name: name.to_owned(),
        role: role.into(),
        pools: vec!["*".to_owned()],
        secret_sha256: token.hash().0.to_vec(),
        ..Default::default()
    };
    (token, request)
}

/// The harness's admin account, which all clients except the guests use.
#[derive(Debug, Clone)]
pub(crate) struct Security {
    token: AccessToken,
    request: v1::CreateAccountRequest,
}

impl Security {
    /// Creates a CA and a certificate for each of the replicas.
    pub(crate) fn make(remuda: &Path, replicas: u64) -> Result<Self> {
        let certify = |args: &[&str]| {
            let mut command = Command::new(remuda);
            command.arg("cert").args(args).arg("--dir").arg(file("")).stdin(Stdio::null());
            let output = command.output().with_context(|| format!("cannot run {}", remuda.display()))?;
            let stderr = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "remuda cert {}: {}", args.join(" "), stderr.trim());
            anyhow::Ok(())
        };
        certify(&["ca"])?;
        for id in 1..=replicas {
            certify(&["replica", &address(node(id)), &admin_link_address(id)])?;
        }
        let (token, request) = account("harness", v1::Role::Admin);
        Ok(Self { token, request })
    }

    /// Returns the TLS and access settings for a replica.
    pub(super) fn replica_settings(id: u64) -> String {
        let own = |ending: &str| file(&format!("{}.{ending}", address(node(id))));
        format!(
            "[tls]\ncert = {:?}\nkey = {:?}\nca = {:?}\n[access]\nrequired = true\n",
            own("pem"),
            own("key"),
            file("ca.pem")
        )
    }

    /// Returns the TLS and access settings for an agent.
    pub(super) fn agent_settings() -> String {
        format!("ca = {:?}\njoin_file = {:?}\n", file("ca.pem"), file(JOIN_ACCOUNT))
    }

    /// Configures a client builder with the harness's credentials.
    pub(super) fn authenticate(&self, client: ClientBuilder) -> ClientBuilder {
        with_credentials(client, self.token.clone())
    }

    /// Creates the harness's account and the account with which agents join.
    pub(super) async fn make_accounts(&self, socket: &Path) -> Result<()> {
        let client = Client::new([format!("unix:{}", socket.display())])?;
        let (join, agents) = account(JOIN_ACCOUNT, v1::Role::Join);
        std::fs::write(file(JOIN_ACCOUNT), join.text())?;
        for request in [&self.request, &agents] {
            let create =
                async || Ok(client.request_with(CallOptions::within(limits::REQUEST_TIMEOUT), request.clone()).await?);
            eventually(&format!("the creation of the account {}", request.name), create).await?;
        }
        Ok(())
    }

    /// Fetches `path` from an admin port over TLS with curl, as an operator would.
    pub(super) async fn admin_get(&self, address: &str, path: &str, limit: Duration) -> Result<String> {
        let url = format!("https://{address}{path}");
        let mut curl = tokio::process::Command::new("curl");
        curl.args(["--silent", "--show-error", "--fail", "--cacert"]).arg(file("ca.pem"));
        curl.args(["--header", &format!("authorization: {}", self.token.header()), &url]);
        // The machine's HTTP proxy, if any, is not reachable from the sandbox.
        curl.env("no_proxy", "*").stdin(Stdio::null()).kill_on_drop(true);
        let output =
            tokio::time::timeout(limit, curl.output()).await.with_context(|| format!("{url}: request timed out"))??;
        ensure!(output.status.success(), "{url}: {}", String::from_utf8_lossy(&output.stderr).trim());
        String::from_utf8(output.stdout).context("the HTTP response is not valid UTF-8")
    }
}
