//! Tests that a Rust program learns the same about its leases as the command of `remuda acquire` does.

use anyhow::{Result, ensure};
use remuda_client::{Acquire, Client};
use remuda_testbed::settings;
use remuda_tests::support::machine::{Machine, until};

#[tokio::test]
async fn rust_leases_expose_labels_and_annotations() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "0"])?;
    machine.ok("remuda pool create db")?;
    let settings = settings::agent(&[machine.endpoints().to_owned()], &machine.path("agent"), "127.0.0.1:0");
    std::fs::write(machine.path("agent.toml"), settings + include_str!("helpers/acquire_command/workers.toml"))?;
    let _agent = machine.agent("agent.toml")?;
    until("two workers", || Ok(machine.ok("remuda worker list")?.matches("Available").count() == 2))?;

    let client = Client::new([machine.endpoints()])?;
    let mut leases = client.acquire_all(&Acquire::new("pools/db", "rust".parse()?), 2).await?;
    leases.sort_by_key(|lease| lease.worker().clone());
    ensure!(leases[0].labels()["engine-version"] == "16");
    ensure!(leases.iter().map(|lease| &lease.annotations()["db"]).eq(["t1", "t2"]));

    for lease in &leases {
        client.return_worker_to_pool(lease.worker(), lease.job()).await?;
    }
    Ok(())
}
