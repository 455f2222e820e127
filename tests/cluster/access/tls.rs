//! Tests TLS on real clusters: migrating from plain text without downtime, and rotating certificates and CAs under
//! load.
//!
//! The certificates are created with the CLI, as an operator would. Invalid certificates are tested in
//! `remuda-transport`.

use std::cell::Cell;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use remuda_client::Client;
use remuda_client::execution::Output;
use remuda_testbed::Process;
use remuda_wire::execution_endpoint::ExecutionEndpoint;
use remuda_wire::v1;

use crate::api::third_party_clients;
use crate::failover::stopped_leader::load;
use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, REPLICAS, limits, until, with_cluster};

/// The message that a replica or client logs after reloading its certificate files.
const RELOAD_MESSAGE: &str = "changed certificates are in use";

/// A directory with a CA and the certificates of all replicas.
struct Certificates(PathBuf);

impl Certificates {
    async fn make(terminal: &Terminal, directory: PathBuf) -> Result<Self> {
        let certificates = Self(directory);
        terminal.ok(&["cert", "ca", "--dir", &certificates.file("")]).await?;
        certificates.sign(terminal).await?;
        terminal.ok(&["cert", "show", "--dir", &certificates.file("")]).await?;
        Ok(certificates)
    }

    /// Issues a certificate for each replica, replacing any existing one.
    async fn sign(&self, terminal: &Terminal) -> Result<()> {
        for id in 1..=REPLICAS {
            terminal.ok(&["cert", "replica", &format!("replica-{id}"), "--dir", &self.file("")]).await?;
        }
        Ok(())
    }

    fn file(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    /// Returns the TLS settings for the replica with the given zero-based index.
    fn settings(&self, replica: usize) -> Vec<String> {
        let own = |ending: &str| self.file(&format!("replica-{}.{ending}", replica + 1));
        vec![
            format!("tls.cert={}", own("pem")),
            format!("tls.key={}", own("key")),
            format!("tls.ca={}", self.file("ca.pem")),
        ]
    }

    /// Returns a client that trusts this CA.
    fn client(&self, cluster: &Cluster) -> Result<Client> {
        Ok(Client::builder([cluster.endpoints()]).ca_file(self.0.join("ca.pem")).build()?)
    }

    /// Restarts the agent so that it trusts this CA and serves TLS itself.
    async fn start_agent(&self, cluster: &mut Cluster) -> Result<()> {
        let advertise = format!("advertise=https://{}", cluster.ports.executions(1));
        let ca = format!("ca={}", self.file("ca.pem"));
        restart_with_settings(&mut cluster.agents[0], &[ca, advertise]).await
    }
}

pub(crate) async fn restart_with_settings(process: &mut Process, settings: &[String]) -> Result<()> {
    process.stop(limits::STOP).await?;
    process.settings(&settings.iter().map(String::as_str).collect::<Vec<_>>());
    process.start("")
}

/// Restarts the replicas one at a time with new settings, while a client keeps acquiring and returning workers.
pub(crate) async fn rolling_restart(cluster: &mut Cluster, settings: impl Fn(usize) -> Vec<String>) -> Result<()> {
    for replica in 0..usize::from(REPLICAS) {
        let mut process = cluster.replicas.remove(replica);
        let done = Cell::new(false);
        let there = &*cluster;
        let done_there = &done;
        let starting = async {
            let started = async {
                restart_with_settings(&mut process, &settings(replica)).await?;
                there.wait_for_readiness(replica, 200).await
            }
            .await;
            done_there.set(true);
            started
        };
        let (started, calls) = tokio::join!(starting, load(there, &done));
        cluster.replicas.insert(replica, process);
        started?;
        calls.context("a client's call")?;
    }
    Ok(())
}

#[test]
fn enabling_tls_on_a_running_cluster_fails_no_calls() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let certificates = Certificates::make(&terminal, cluster.directory().join("certs")).await?;
        let ca = certificates.file("ca.pem");
        rolling_restart(cluster, |replica| [certificates.settings(replica), vec!["insecure=true".to_owned()]].concat())
            .await?;
        // The replicas now accept both TLS and plain text. Switch the agent to TLS while a job runs; the holder must
        // follow it to the new endpoint.
        let key = cluster.acquire().await?;
        let execution = cluster.start_job(&key, "sleep 2; echo done").await?;
        certificates.start_agent(cluster).await?;
        let mut attachment = execution.attach();
        loop {
            match attachment.next().await.context("the output ended without an exit")?? {
                Output::Exit(status) if status.code == 0 => break,
                Output::Exit(status) => bail!("the job ended with {status:?}"),
                _ => {}
            }
        }
        let request = v1::GetLeaseRequest { worker: key.worker.to_string(), read: None };
        let lease = cluster.client.request(request).await?.lease.context("a lease")?;
        let endpoint = ExecutionEndpoint::parse(&lease.execution_endpoint).context("an endpoint")?;
        ensure!(endpoint.certificate.is_some(), "{endpoint}");
        cluster.return_and_wait(&key).await?;
        let status = terminal.ok(&["cluster", "status"]).await?;
        ensure!(status.contains("PLAIN_TEXT"), "{status}");

        cluster.switch_client(certificates.client(cluster)?);
        rolling_restart(cluster, |replica| certificates.settings(replica)).await?;
        let status = terminal.ok(&["cluster", "status", "--ca", &ca]).await?;
        ensure!(!status.contains("PLAIN_TEXT"), "{status}");
        terminal.ok(&["run", "--pool", "default", "--wait", "20s", "--ca", &ca, "--", "true"]).await?;
        let output = terminal.fails(7, "TLS_FAILED", &["worker", "list"]).await?;
        ensure!(output.contains("this port takes TLS only"), "{output}");
        let other = Certificates::make(&terminal, cluster.directory().join("other")).await?.file("ca.pem");
        let output = terminal.fails(7, "TLS_FAILED", &["worker", "list", "--ca", &other]).await?;
        ensure!(output.contains("not signed by a CA that is trusted here"), "{output}");
        // Check TLS with a third-party client as well.
        let services = third_party_clients::services(&cluster.endpoint(0), Some(&ca)).await?;
        ensure!(
            services.is_none_or(|services| services.contains("remuda.v1.WorkerService")),
            "reflection over TLS does not list WorkerService"
        );
        Ok(())
    });
}

/// Waits until each replica has reloaded its certificates for both incoming and outgoing connections. Only log output
/// after the offsets in `lengths` counts.
async fn wait_for_reload(cluster: &Cluster, lengths: &[usize]) -> Result<()> {
    for (replica, length) in cluster.replicas.iter().zip(lengths) {
        until("changed certificates to be read", limits::WAIT, async || {
            let log = replica.log();
            let lines = log[*length..].lines().filter(|line| line.contains(RELOAD_MESSAGE) && line.contains("ca.pem"));
            Ok((lines.count() >= 2).then_some(()))
        })
        .await?;
    }
    Ok(())
}

/// Renews all certificates, and then replaces their CA.
async fn rotate_certificates(cluster: &Cluster, terminal: &Terminal, old: &Certificates) -> Result<()> {
    let lengths = || cluster.replicas.iter().map(|replica| replica.log().len()).collect::<Vec<_>>();
    let before = lengths();
    old.sign(terminal).await?;
    wait_for_reload(cluster, &before).await?;

    let new = Certificates::make(terminal, cluster.directory().join("new")).await?;
    let [old_ca, new_ca] = [old, &new].map(|certificates| fs::read_to_string(certificates.file("ca.pem")));
    let old_ca = old_ca?;
    let new_ca = new_ca?;
    let before = lengths();
    fs::write(old.file("ca.pem"), old_ca + &new_ca)?;
    wait_for_reload(cluster, &before).await?;

    let before = lengths();
    for name in (1..=REPLICAS).flat_map(|id| ["key", "pem"].map(|ending| format!("replica-{id}.{ending}"))) {
        fs::copy(new.file(&name), old.file(&name))?;
    }
    wait_for_reload(cluster, &before).await?;

    let before = lengths();
    fs::write(old.file("ca.pem"), new_ca)?;
    wait_for_reload(cluster, &before).await
}

#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn rotating_certificates_and_the_ca_fails_no_calls() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let certificates = Certificates::make(&terminal, cluster.directory().join("certs")).await?;
        for replica in &mut cluster.replicas {
            replica.kill()?;
        }
        for (number, replica) in cluster.replicas.iter_mut().enumerate() {
            let settings = certificates.settings(number);
            replica.settings(&settings.iter().map(String::as_str).collect::<Vec<_>>());
            replica.start("")?;
        }
        cluster.switch_client(certificates.client(cluster)?);
        certificates.start_agent(cluster).await?;
        cluster.all_available().await?;

        let done = Cell::new(false);
        let changing = async {
            let changed = rotate_certificates(cluster, &terminal, &certificates).await;
            done.set(true);
            changed
        };
        let (changed, calls) = tokio::join!(changing, load(cluster, &done));
        changed?;
        calls.context("a client's call")?;
        // Run a job, which opens new connections to both a replica and the agent.
        let ca = certificates.file("ca.pem");
        terminal.ok(&["run", "--pool", "default", "--wait", "20s", "--ca", &ca, "--", "true"]).await.map(drop)
    });
}
