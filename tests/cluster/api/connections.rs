//! Tests how many connections a running job keeps, and how a replica behaves when it has no room for more.

use std::collections::HashSet;

use anyhow::{Context as _, Result, ensure};
use procfs::process::FDTarget;
use remuda_client::{CallOptions, Client};
use remuda_wire::v1;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};
use crate::fixture::metrics::counter;

/// Returns the number of connections from the process `pid` to the replicas.
fn connections_to_replicas(cluster: &Cluster, pid: Pid) -> Result<usize> {
    let endpoints = cluster.endpoints();
    let is_replica = |address: String| endpoints.split(',').any(|endpoint| endpoint.ends_with(&address));
    let sockets = procfs::net::tcp()?.into_iter().filter(|socket| is_replica(socket.remote_address.to_string()));
    let inodes: HashSet<u64> = sockets.map(|socket| socket.inode).collect();
    let files = procfs::process::Process::new(pid.as_raw_nonzero().get())?.fd()?.flatten();
    Ok(files.filter(|file| matches!(file.target, FDTarget::Socket(inode) if inodes.contains(&inode))).count())
}

#[test]
fn running_job_keeps_one_connection() {
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let job = terminal.begin(&["run", "--ttl", "9s", "--", "sleep", "600"])?;
        let pid = Pid::from_raw(job.id().context("the command has exited")?.try_into()?).context("a process id")?;
        until("the lease", limits::WAIT, async || {
            let worker = "pools/default/workers/w-1".to_owned();
            Ok(cluster.client.request(v1::GetLeaseRequest { worker, read: None }).await?.lease)
        })
        .await?;
        until("the idle connections to close", limits::WAIT, async || {
            let count = connections_to_replicas(cluster, pid)?;
            ensure!(count == 1, "{count} connections are open");
            Ok(Some(()))
        })
        .await?;
        kill_process(pid, Signal::TERM)?;
        terminal.end(job).await?;
        cluster.all_available().await.map(drop)
    });
}

#[test]
fn full_leader_refuses_connections_at_once_and_reports_it() {
    const LIMIT: u32 = 150;
    const SETTINGS_FRAME_TYPE: u8 = 4;
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        let leader = cluster.leader(None).await?;
        let pid = Pid::from_raw(cluster.replicas[leader].pid().context("the leader runs")?.try_into()?);
        let usual = getrlimit(Resource::Nofile).maximum;
        // A quarter of so few files is left for connections.
        prlimit(pid, Resource::Nofile, Rlimit { current: Some(u64::from(LIMIT) * 4), maximum: usual })?;
        let address = cluster.endpoint(leader).trim_start_matches("http://").to_owned();
        let mut connections = Vec::new();
        let mut connect = async || {
            let mut connection = TcpStream::connect(&address).await?;
            connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
            // A replica that accepts the connection sends its settings.
            let mut frame = [0; 4];
            let read = tokio::time::timeout(limits::WAIT, connection.read_exact(&mut frame)).await?;
            let is_accepted = read.is_ok() && frame[3] == SETTINGS_FRAME_TYPE;
            connections.push(connection);
            anyhow::Ok(is_accepted)
        };
        let mut accepted = 0;
        while connect().await? {
            accepted += 1;
            ensure!(accepted <= 2 * LIMIT, "the replica has no limit");
        }
        ensure!(counter(cluster, leader, "remuda_client_connection_limit")? == f64::from(LIMIT));
        ensure!(counter(cluster, leader, "remuda_client_connections_refused_total")? >= 1.0);

        until("a refusal that names the limit", limits::WAIT, async || {
            while connect().await? {}
            let options = CallOptions::once(limits::WAIT);
            let response =
                Client::fixed([cluster.endpoint(leader)])?.request_with(options, v1::GetTimeRequest {}).await;
            let Err(error) = response else { return Ok(None) };
            ensure!(error.message().contains("its connection limit of 150") && error.is_transient(), "{error:?}");
            Ok(Some(()))
        })
        .await?;

        Terminal::of(cluster)?.ok(&["run", "--", "true"]).await?;
        let follower = Client::fixed([cluster.endpoint((leader + 1) % 3)])?;
        until("a warning", limits::WAIT, async || {
            // Connections that do not respond to pings are dropped after a while.
            while connect().await? {}
            let checks = follower.request(v1::GetClusterStatusRequest {}).await?.checks;
            Ok(checks.into_iter().find(|check| check.name == "CONNECTIONS_HIGH" && check.problem.contains("of 150")))
        })
        .await?;

        prlimit(pid, Resource::Nofile, Rlimit { current: usual, maximum: usual })?;
        ensure!(connect().await?, "the higher limit does not apply");
        Ok(())
    });
}
