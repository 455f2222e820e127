//! Tests that the typed status of a host's root enters the log only once every replica can read it.

use anyhow::{Context as _, Result, ensure};
use remuda_client::Client;
use remuda_tests::support::program;
use remuda_wire::v1;

use super::clients::{start, with_each};
use super::releases;
use crate::fixture::cli::Terminal;
use crate::fixture::fake_agent::{self, FakeAgent};

/// Reports a worker's cleaning with `status`, and returns the status in the stored receipt.
async fn stored_status(agent: &FakeAgent, worker: &str, status: &v1::RootStatus) -> Result<Option<v1::RootStatus>> {
    let mut report = agent.report(worker).await?;
    report.receipt.as_mut().context("a receipt")?.steps[0].root = Some(status.clone());
    ensure!(agent.client().request(report).await?.accepted, "the report was not accepted");

    let name = fake_agent::worker(agent.client(), worker).await?.last_return;
    let stored = agent.client().request(v1::GetReturnRequest { name, ..Default::default() }).await?;
    Ok(stored.ret.and_then(|stored| stored.receipt).context("a stored receipt")?.steps.remove(0).root)
}

#[test]
fn root_status_is_left_out_until_the_upgrade_is_finished() {
    with_each(releases::program_of("0.5.0").into_iter(), async |old_program| {
        let mut set = start(old_program, None).await?;
        set.replicas[0].kill()?;
        set.replicas[0].program = program::path().to_owned();
        set.replicas[0].start("")?;

        let client = Client::fixed(&set.endpoints)?;
        let spec = Some(fake_agent::pool_spec());
        client.write(v1::CreatePoolRequest { pool_id: "ci".into(), spec, ..Default::default() }).await?;
        let names = ["pools/ci/workers/early", "pools/ci/workers/late"];
        let workers = names.map(|name| v1::SessionWorker { name: name.into(), ..Default::default() }).into();
        let agent = FakeAgent::join_with(&client, "root-agent", workers).await?;

        let status = v1::RootStatus { state: v1::root_status::State::BuildFailed.into(), problem: "no space".into() };
        assert_eq!(stored_status(&agent, names[0], &status).await?, None);

        Terminal::with(program::path(), set.ports.client(1), set.directory())?
            .ok(&["cluster", "finish-upgrade"])
            .await?;
        assert_eq!(stored_status(&agent, names[1], &status).await?, Some(status));
        Ok(())
    });
}
