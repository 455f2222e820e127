//! Tests the limits of a visit to a job. The permissions of each role are tested in `scripts/job_permissions`.

use std::collections::HashMap;

use anyhow::Result;
use remuda_client::jobs::Logs;
use remuda_client::{Client, Error, LeaseKey, Secret};
use remuda_wire::agent::v1::{LeaseProof, ReadOutputRequest};
use remuda_wire::v1::{GetJobOutputRequest, ListWorkersRequest};

use remuda_tests::support::machine::Machine;

const ACCOUNT_HELPERS: &str = include_str!("helpers/job_permissions.sh");

/// Uses the client library to send requests that the CLI never makes but another program could.
#[tokio::test]
async fn read_only_visit_cannot_run_commands() -> Result<()> {
    let machine = Machine::with_dev(&["--secure", "--workers", "2"])?;
    machine.ok(&format!(
        "{ACCOUNT_HELPERS} account bot --role client; account operator --role operator
        for job in other seen; do remuda run -d --job $job -- sh -c 'echo $REMUDA_JOB; sleep 600'; done
        until remuda logs seen | grep seen; do sleep 0.2; done"
    ))?;
    let client = |token: &str| {
        let builder = Client::builder(machine.endpoints().split(',')).ca_file(machine.path("dev/certs/ca.pem"));
        builder.token_file(machine.path(token)).build()
    };
    let operator = client("operator.token")?;
    let other = client("bot.token")?;
    let mut leases = operator
        .list(ListWorkersRequest::default())
        .await?
        .workers
        .into_iter()
        .filter_map(|w| w.lease)
        .collect::<Vec<_>>();
    leases.sort_by(|one, other| one.job_id.cmp(&other.job_id));
    let worker = leases[1].worker.parse()?;
    let epoch = leases[1].epoch;
    let reason = |error: Option<Error>| error.map(|error| error.reason().to_owned()).unwrap_or_default();
    let start = async |key: &LeaseKey| {
        reason(operator.execution_with_id(key, "a").ok()?.start(vec!["true".into()], HashMap::new(), false).await.err())
            .into()
    };

    let read_key = operator.visit(&worker, epoch, false, "").await?;
    let exec_key = operator.visit(&worker, epoch, true, "").await?;
    let elsewhere = LeaseKey {
        worker: leases[0].worker.parse()?,
        epoch: leases[0].epoch,
        execution_endpoint: leases[0].execution_endpoint.clone(),
        ..exec_key.clone()
    };
    let started: [Option<String>; 3] = [start(&read_key).await, start(&exec_key).await, start(&elsewhere).await];
    assert_eq!(started.map(Option::unwrap), ["ROLE_MISSING", "", "VISIT_ENDED"]);
    assert_eq!(reason(operator.execution(&exec_key)?.signal(9).await.err()), "ROLE_MISSING", "the job's own command");
    assert_eq!(operator.renew(&exec_key, None).await?.refused, "STALE_LEASE");

    let lease = Some(LeaseProof {
        worker: worker.to_string(),
        epoch,
        secret: read_key.secret.bytes().to_vec(),
        granted_revision: 0,
    });
    let relayed = |list| GetJobOutputRequest {
        output: Some(ReadOutputRequest { lease: lease.clone(), ..Default::default() }),
        list,
    };
    assert_eq!(operator.request(relayed(true)).await?.commands.unwrap_or_default().commands.len(), 1);
    assert_eq!(
        operator.request(relayed(false)).await?.output.unwrap_or_default().stdout.unwrap_or_default().data,
        b"seen\n"
    );
    assert_eq!(reason(other.request(relayed(false)).await.err()), "VISIT_ENDED", "the visit is another account's");

    let guessed = Logs::new(&LeaseKey { secret: Secret::random(), ..read_key })?;
    assert_eq!(reason(guessed.commands().await.err()), "WRONG_SECRET");
    machine.ok(&format!(
        "{ACCOUNT_HELPERS} remuda stop seen; until remuda jobs seen | grep 'was clean'; do sleep 0.2; done"
    ))?;
    assert_eq!(reason(guessed.commands().await.err()), "WRONG_SECRET", "retained output must require the secret too");
    Ok(())
}
