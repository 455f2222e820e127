//! What a cluster has that takes nobody without TLS and an account: certificates, and the tokens of those who belong to the
//! harness.
//!
//! The executable under test makes the certificates, as operators have it do. The first accounts are made at a replica's own
//! socket, where root needs none.
//!
//! Never here: accounts that are removed again, see `client/guest.rs`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_client::{AccessToken, Client, ClientBuilder, Patience, Secret};
use remuda_wire::v1;

use super::{limits, node, admin_link_address};
use crate::fabric::address;
use crate::sandbox::{room, tool};

/// Where its files are. All processes of a run see the same folders.
fn file(name: &str) -> PathBuf {
    room().join("certs").join(name)
}

/// The file with the token by which agents join.
const JOIN: &str = "join";

/// Whether the pages of admin ports can be read over TLS.
pub(crate) fn has_curl() -> bool {
    tool("curl --version").is_ok()
}

/// Adds an access token to a client in the making, and the CA of the cluster's certificates.
pub(crate) fn trusted(client: ClientBuilder, token: AccessToken) -> ClientBuilder {
    client.ca_file(file("ca.pem")).token(token)
}

/// A new access token, and the request for its account, which has all pools.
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

/// The harness's own account, under which all its clients call but the guests.
#[derive(Debug, Clone)]
pub(crate) struct Security {
    token: AccessToken,
    request: v1::CreateAccountRequest,
}

impl Security {
    /// Makes a CA, and certificates for so many replicas.
    pub(crate) fn make(remuda: &Path, replicas: u64) -> Result<Self> {
        let certify = |words: &[&str]| {
            let mut command = Command::new(remuda);
            command.arg("cert").args(words).arg("--dir").arg(file("")).stdin(Stdio::null());
            let output = command.output().with_context(|| format!("cannot run {}", remuda.display()))?;
            let said = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "remuda cert {}: {}", words.join(" "), said.trim());
            anyhow::Ok(())
        };
        certify(&["ca"])?;
        for id in 1..=replicas {
            certify(&["replica", &address(node(id)), &admin_link_address(id)])?;
        }
        let (token, request) = account("harness", v1::Role::Admin);
        Ok(Self { token, request })
    }

    /// What the settings of a replica say of it.
    pub(super) fn of_replica(id: u64) -> String {
        let own = |ending: &str| file(&format!("{}.{ending}", address(node(id))));
        format!(
            "[tls]\ncert = {:?}\nkey = {:?}\nca = {:?}\n[access]\nrequired = true\n",
            own("pem"),
            own("key"),
            file("ca.pem")
        )
    }

    /// What those of an agent say.
    pub(super) fn of_agent() -> String {
        format!("ca = {:?}\njoin_file = {:?}\n", file("ca.pem"), file(JOIN))
    }

    /// Lets a client in.
    pub(super) fn admit(&self, client: ClientBuilder) -> ClientBuilder {
        trusted(client, self.token.clone())
    }

    /// Makes the first accounts: the harness's own, and that by which agents join.
    pub(super) async fn make_accounts(&self, socket: &Path) -> Result<()> {
        let client = Client::new([format!("unix:{}", socket.display())])?;
        let (join, agents) = account(JOIN, v1::Role::Join);
        std::fs::write(file(JOIN), join.text())?;
        for request in [&self.request, &agents] {
            let began = Instant::now();
            while let Err(error) = client.ask_with(Patience::within(limits::REQUEST_TIMEOUT), request.clone()).await {
                ensure!(began.elapsed() < limits::SETTLE_TIMEOUT, "no leader made the account {}: {error}", request.name);
                tokio::time::sleep(limits::POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// The body of a page of an admin port. curl asks for it, as people do.
    pub(super) async fn admin_get(&self, address: &str, path: &str, limit: Duration) -> Result<String> {
        let url = format!("https://{address}{path}");
        let mut curl = tokio::process::Command::new("curl");
        curl.args(["--silent", "--show-error", "--fail", "--cacert"]).arg(file("ca.pem"));
        curl.args(["--header", &format!("authorization: {}", self.token.header()), &url]);
        // A proxy of this machine's is none of the sandbox.
        curl.env("no_proxy", "*").stdin(Stdio::null()).kill_on_drop(true);
        let output =
            tokio::time::timeout(limit, curl.output()).await.with_context(|| format!("{url}: no answer"))??;
        ensure!(output.status.success(), "{url}: {}", String::from_utf8_lossy(&output.stderr).trim());
        String::from_utf8(output.stdout).context("the answer is no text")
    }
}
