//! Finds out whether a fake agent was ever without a session, which changes the states that a script expects.

use remuda_client::{CallOptions, Client, Error};
use remuda_wire::v1;

/// Returns `true` if the cluster's events show that the agent's previous session was still live when `opened` began.
///
/// Testing the previous session beforehand would not be enough, because it can expire while the request is in flight.
pub(super) async fn replaced_live_session(
    client: &Client,
    options: CallOptions,
    opened: &v1::OpenSessionResponse,
) -> Result<bool, Error> {
    let before_revision = opened.header.as_ref().map_or(0, |header| header.revision + 1);
    // A page never splits a revision, so this returns all events of the one that opened the session.
    let request = v1::ListEventsRequest { before_revision, page_size: 1, routine: true, ..Default::default() };
    let events = client.request_with(options, request).await?.answer.events;

    let replacement = format!(", session {}, replaces ", opened.session);
    Ok(events.iter().any(|event| event.kind == "SESSION_OPENED" && event.detail.contains(&replacement)))
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Duration;

    use anyhow::Result;
    use remuda_testbed::wait::until_async;
    use remuda_testbed::{Dev, Directory};
    use remuda_tests::support::program;

    use super::*;

    const WORKER: &str = "pools/default/workers/fake";

    async fn open_session(client: &Client, incarnation: u64) -> Result<v1::OpenSessionResponse> {
        let request = v1::OpenSessionRequest {
            agent_id: "fake-agent".into(),
            machine_id: "fake-agent".into(),
            agent_key: vec![7; 32],
            boot_id: "boot".into(),
            execution_endpoint: "http://127.0.0.1:9".into(),
            workers: vec![v1::SessionWorker { name: WORKER.into(), ..Default::default() }],
            incarnation,
            ..Default::default()
        };
        Ok(client.request_with(CallOptions::default().with_effect(), request).await?.answer)
    }

    #[tokio::test]
    async fn a_new_session_does_not_hide_that_the_previous_one_expired() -> Result<()> {
        let directory = Directory::new("jepsen-sessions")?;
        let cluster = Dev::start(Command::new(program::path()), directory.path(), &[])?;
        let client = Client::new(&cluster.endpoints)?;

        open_session(&client, 1).await?;
        let in_time = open_session(&client, 2).await?;

        until_async("the session to expire", Duration::from_secs(60), async || {
            let request = v1::GetWorkerRequest { name: WORKER.into(), read: None };
            let worker = client.request_with(CallOptions::default(), request).await?.answer.worker;
            Ok(worker.filter(|worker| worker.state() == v1::worker::State::Lost))
        })
        .await?;
        let too_late = open_session(&client, 3).await?;

        assert!(replaced_live_session(&client, CallOptions::default(), &in_time).await?);
        assert!(!replaced_live_session(&client, CallOptions::default(), &too_late).await?);
        cluster.stop()
    }
}
