//! Tests the current CLI and client library against single-replica clusters of each release.

use std::path::Path;

use anyhow::{Result, ensure};
use remuda_client::Client;
use remuda_testbed::{Ports, settings};
use remuda_wire::v1;

use super::releases;
use crate::fixture::cli::Terminal;
use crate::fixture::cluster::limits;
use crate::fixture::process::Process;
use remuda_tests::support::permit::Permit;
use remuda_tests::support::program;

/// Runs `test` with each of these executables, in a new directory and with a new block of ports.
pub(super) fn with_each(
    programs: impl Iterator<Item = &'static Path>,
    test: impl AsyncFn(&Path, &Path, &Ports) -> Result<()>,
) {
    let _permit = Permit::take();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for program in programs {
        let ports = Ports::take().expect("a block of ports is free");
        let directory = tempfile::Builder::new().prefix("remuda-cluster-").tempdir().unwrap();
        let result = runtime
            .block_on(async { tokio::time::timeout(limits::TEST, test(program, directory.path(), &ports)).await });
        if let Err(error) = result.expect("the test ends in time") {
            panic!("{}: {error:?}", program.display());
        }
    }
}

/// Starts a cluster of one replica that listens on the ports of `slot` and advertises the client address `advertised`.
/// Creates a pool called `both` in it.
pub(super) async fn start(
    program: &Path,
    directory: &Path,
    ports: &Ports,
    slot: u16,
    advertised: &str,
) -> Result<Process> {
    let name = format!("replica-{slot}");
    let founders = [settings::founder(1, &ports.peer(slot), advertised)];
    let settings = settings::replica(Some(1), &directory.join(&name), &founders, ports.listen(slot));
    let mut replica = Process::new("server", &name, directory, &settings)?;
    replica.upgrade(program.to_owned());
    replica.start("")?;
    let client = Client::fixed([ports.client(slot)])?;
    client.request_with(remuda_client::CallOptions::within(limits::WAIT), v1::GetTimeRequest {}).await?;
    client.write(v1::CreatePoolRequest { pool_id: "both".into(), ..Default::default() }).await?;
    Ok(replica)
}

async fn pools_at(endpoint: &str) -> Result<Vec<String>> {
    let pools = Client::fixed([endpoint])?.list(v1::ListPoolsRequest::default()).await?.pools;
    Ok(pools.into_iter().map(|pool| pool.name).collect())
}

/// Behind a port forward, the address that a replica advertises can lead to a different cluster on the client's machine.
#[test]
fn commands_ignore_an_advertised_address_that_leads_to_another_cluster() {
    let programs = releases::all().into_iter().filter_map(|release| release.program()).chain([program::path()]);
    with_each(programs, async |program, directory, ports| {
        let local = ports.client(1);
        let remote = ports.client(2);
        let _replicas =
            tokio::try_join!(start(program, directory, ports, 1, &local), start(program, directory, ports, 2, &local))?;
        let terminal = Terminal::with(program::path(), remote.clone(), directory)?;
        terminal.ok(&["pool", "create", "new"]).await?;
        terminal.ok(&["pool", "delete", "both"]).await?;
        let pools = (pools_at(&local).await?, pools_at(&remote).await?);
        ensure!(pools.0 == ["pools/both"] && pools.1 == ["pools/new"], "local and remote pools: {pools:?}");

        let both = Terminal::with(program::path(), format!("{local},{remote}"), directory)?;
        let output = both.run(&["cluster", "status", "--check"]).await?;
        ensure!(output.status == 10 && output.err.contains("different clusters"), "{output:?}");
        Ok(())
    });
}

/// The client verifies an advertised address before using it. This check must succeed against every release.
#[test]
fn a_client_follows_an_advertised_address_of_its_own_cluster() {
    let programs = releases::all().into_iter().filter_map(|release| release.program());
    with_each(programs, async |program, directory, ports| {
        let advertised = ports.client(1);
        let _replica = start(program, directory, ports, 1, &advertised).await?;
        let client = Client::new([advertised.replace("127.0.0.1", "localhost")])?;
        client.request(v1::GetTimeRequest {}).await?;
        let url = client.request_with(Default::default(), v1::GetTimeRequest {}).await?.url;
        ensure!(url == format!("http://{advertised}"), "{url}");
        Ok(())
    });
}

#[test]
fn jobs_are_listed_by_an_old_replica_while_another_endpoint_is_down() {
    let programs = releases::before("382ab7a2").into_iter().filter_map(|release| release.program());
    with_each(programs, async |program, directory, ports| {
        let _replica = start(program, directory, ports, 1, &ports.client(1)).await?;
        let terminal = Terminal::with(program::path(), format!("{},{}", ports.client(1), ports.client(2)), directory)?;
        terminal.ok(&["jobs"]).await?;
        for command in ["jobs", "logs", "stop"] {
            let output = terminal.run(&[command, "missing"]).await?;
            ensure!(output.err.contains("there is no job missing"), "{command}: {output:?}");
        }
        Ok(())
    });
}
