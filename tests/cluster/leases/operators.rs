//! Tests operator actions on workers through the CLI, with real agents.
//!
//! The effect of each action in each state is covered by the registry's scripts.

use anyhow::{Context as _, Result, ensure};
use remuda_wire::v1::{self, worker::State};
use serde_json::Value;

use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};
use crate::fixture::fake_agent::{FakeAgent, pool_spec, wait_for_state, worker};

/// Acquires a worker through the CLI, and returns its ID and full name.
async fn acquire(terminal: &Terminal, job: &str) -> Result<(String, String)> {
    acquire_for(terminal, job, "1m").await
}

async fn acquire_for(terminal: &Terminal, job: &str, ttl: &str) -> Result<(String, String)> {
    let args = ["acquire", "--pool", "default", "--job", job, "--wait", "20s", "--ttl", ttl];
    let answer = terminal.json(&args).await?;
    let name = answer["lease"]["worker"].as_str().context("a worker")?.to_owned();
    let id = name.rsplit('/').next().context("a name")?.to_owned();
    Ok((id, name))
}

/// Returns the cause of the worker's most recent return.
async fn cause(cluster: &Cluster, name: &str) -> Result<String> {
    let events = cluster.events().await?;
    let last = events.into_iter().rfind(|event| event.kind == "WORKER_RETURNING" && event.worker == name);
    Ok(last.context("it was returned")?.cause)
}

/// Returns the worker's state from a JSON response.
fn state(answer: &Value) -> &str {
    answer["worker"]["state"].as_str().unwrap_or_default()
}

#[test]
fn a_cordoned_worker_is_not_leased_until_it_is_uncordoned() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let answer = terminal.json(&["worker", "cordon", "w-1", "--reason", "to look", "--actor", "me"]).await?;
        ensure!(state(&answer) == "STATE_READY", "{answer}");
        let cordon = &answer["worker"]["cordon"];
        ensure!(cordon["actor"] == "me" && cordon["reason"] == "to look", "{answer}");
        let (other, _) = acquire(&terminal, "first").await?;
        ensure!(other == "w-2", "the cordoned worker was leased");
        let none = ["acquire", "--pool", "default", "--job", "second"];
        terminal.fails(5, "NO_AVAILABLE_WORKER", &none).await?;
        terminal.fails(4, "OTHERS_ORDERS", &["worker", "uncordon", "w-1"]).await?;
        let answer = terminal.json(&["worker", "uncordon", "w-1", "--actor", "me"]).await?;
        ensure!(answer["worker"]["cordon"].is_null() && !state(&answer).is_empty(), "{answer}");
        wait_for_state(&cluster.client, "pools/default/workers/w-1", State::Available).await?;
        // Use a short TTL, because a drain waits for the time that was already granted.
        let (id, _) = acquire_for(&terminal, "second", "4s").await?;
        ensure!(id == "w-1", "{id} was leased");
        check_drain(cluster, &terminal).await?;
        check_maintenance(cluster, &terminal).await?;
        check_error_statuses(&terminal).await
    });
}

/// Checks draining with both workers leased: one lease ends at the drain's deadline, and the other immediately.
async fn check_drain(cluster: &Cluster, terminal: &Terminal) -> Result<()> {
    let name = |id: &str| format!("pools/default/workers/{id}");
    terminal.ok(&["worker", "drain", "w-1", "--deadline", "2s", "--reason", "new disk", "--actor", "me"]).await?;
    let renewed = terminal.json(&["renew", "w-1"]).await?;
    ensure!(
        renewed["results"][0]["draining"]["actor"] == "me",
        "the renewal does not say who drained the worker: {renewed}"
    );
    let ready = wait_for_state(&cluster.client, &name("w-1"), State::Ready).await?;
    ensure!(ready.cordon.is_some(), "{ready:?}");
    ensure!(cause(cluster, &name("w-1")).await? == "DRAINED");
    terminal.fails(4, "LEASE_ENDED", &["return", "w-1", "--job", "second"]).await?;

    let answer = terminal.json(&["worker", "drain", "w-2", "--now", "--then", "maintenance"]).await?;
    ensure!(["STATE_BUSY", "STATE_CLEANING", "STATE_MAINTENANCE"].contains(&state(&answer)), "{answer}");
    let out = wait_for_state(&cluster.client, &name("w-2"), State::Maintenance).await?;
    ensure!(out.maintenance.as_ref().is_some_and(|why| why.reason == "OPERATOR"), "{out:?}");
    ensure!(cause(cluster, &name("w-2")).await? == "DRAINED");
    terminal.fails(4, "LEASE_ENDED", &["renew", "w-2"]).await?;
    terminal.ok(&["worker", "uncordon", "w-1", "--actor", "me"]).await?;
    for args in [["worker", "resume", "w-2"], ["worker", "uncordon", "w-2"]] {
        terminal.ok(&args).await?;
    }
    cluster.all_available().await?;
    Ok(())
}

/// Checks each way into Maintenance, followed by a resume: immediately, after the return, with a hold, and by a job
/// that declares the worker broken.
async fn check_maintenance(cluster: &Cluster, terminal: &Terminal) -> Result<()> {
    let answer = terminal.json(&["worker", "maintenance", "w-1", "--reason", "new disk", "--actor", "me"]).await?;
    ensure!(state(&answer) == "STATE_MAINTENANCE", "{answer}");
    let maintenance = &answer["worker"]["maintenance"];
    ensure!(maintenance["actor"] == "me" && maintenance["actorReason"] == "new disk", "{answer}");
    let answer = terminal.json(&["worker", "resume", "w-1", "--actor", "me"]).await?;
    ensure!(!["", "STATE_MAINTENANCE"].contains(&state(&answer)), "{answer}");
    cluster.all_available().await?;

    let (id, name) = acquire(terminal, "third").await?;
    let answer = terminal.json(&["worker", "maintenance", &id]).await?;
    ensure!(state(&answer) == "STATE_BUSY" && answer["worker"]["cordon"]["then"] == "MAINTENANCE", "{answer}");
    terminal.fails(10, "OPERATOR", &["return", &id, "--job", "third"]).await?;
    wait_for_state(&cluster.client, &name, State::Maintenance).await?;
    terminal.ok(&["worker", "resume", &id]).await?;
    cluster.all_available().await?;

    let (id, name) = acquire(terminal, "fourth").await?;
    terminal.ok(&["worker", "maintenance", &id, "--hold", "--now"]).await?;
    let held = wait_for_state(&cluster.client, &name, State::Maintenance).await?;
    ensure!(held.maintenance.as_ref().is_some_and(|why| why.reason == "HELD"), "{held:?}");
    ensure!(cause(cluster, &name).await? == "REVOKED");
    terminal.ok(&["worker", "resume", &id]).await?;
    cluster.all_available().await?;

    let (id, name) = acquire(terminal, "fifth").await?;
    terminal.ok(&["return", &id, "--job", "fifth", "--outcome", "broken"]).await?;
    let broken = wait_for_state(&cluster.client, &name, State::Maintenance).await?;
    ensure!(broken.maintenance.as_ref().is_some_and(|why| why.reason == "DECLARED_BROKEN"), "{broken:?}");
    terminal.ok(&["worker", "resume", &id]).await?;
    cluster.all_available().await?;
    Ok(())
}

/// Checks that invalid commands exit with the documented status codes.
async fn check_error_statuses(terminal: &Terminal) -> Result<()> {
    let (leased, _) = acquire(terminal, "sixth").await?;
    terminal.fails(4, "WRONG_STATE", &["worker", "resume", &leased]).await?;
    terminal.ok(&["return", &leased, "--job", "sixth"]).await?;
    terminal.fails(4, "WRONG_STATE", &["worker", "release", "w-1"]).await?;
    terminal.fails(3, "w-9", &["worker", "get", "w-9"]).await?;
    terminal.fails(3, "WORKER_NOT_FOUND", &["worker", "cordon", "pools/default/workers/w-9"]).await?;
    terminal.fails(3, "POOL_NOT_FOUND", &["worker", "list", "--pool", "nowhere"]).await?;
    terminal.fails(2, "--deadline", &["worker", "drain", "w-1"]).await?;
    terminal.fails(2, "selector", &["worker", "list", "--selector", "a in"]).await?;
    terminal.fails(4, "POOL_NOT_EMPTY", &["pool", "delete", "default"]).await?;
    Ok(())
}

#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn mass_silence_raises_an_alarm_but_one_silent_agent_is_lost() {
    const AGENT_COUNT: usize = 8;
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let client = cluster.client.clone();
        let spec = Some(pool_spec());
        client.write(v1::CreatePoolRequest { pool_id: "choir".into(), spec, ..Default::default() }).await?;
        let name = |at: usize| format!("pools/choir/workers/v-{at}");
        let mut fake_agents = Vec::new();
        for at in 0..AGENT_COUNT {
            let fake_agent = FakeAgent::join(&client, &format!("puppet-{at:03}"), &[name(at)]).await?;
            fake_agent.clean(&name(at)).await?;
            fake_agents.push(fake_agent);
        }
        // Six of the nine sessions send a last heartbeat at the same moment and then go silent.
        let leader = cluster.leader(None).await?;
        fake_agents.iter_mut().skip(2).for_each(FakeAgent::stop_heartbeats);
        futures_util::future::try_join_all(fake_agents.iter().skip(2).map(FakeAgent::beat)).await?;
        until("the alarm", limits::WAIT, async || {
            let alarms = crate::fixture::metrics::counter(cluster, leader, "remuda_mass_silence_alarms_total")?;
            Ok((alarms >= 1.0).then_some(()))
        })
        .await?;
        fake_agents.iter_mut().skip(2).for_each(FakeAgent::start_heartbeats);
        // A tick may have split the group, in which case up to three sessions end before the alarm is raised.
        let count_ended_sessions = async || Ok::<_, anyhow::Error>(count_ended_sessions(&cluster.events().await?));
        let early = count_ended_sessions().await?;
        ensure!(early <= 3, "{early} sessions were ended");
        for (at, fake_agent) in fake_agents.iter_mut().enumerate().skip(2) {
            if worker(&client, &name(at)).await?.state() == State::Lost {
                fake_agent.open().await?;
                fake_agent.clean(&name(at)).await?;
            }
        }

        // A single silent agent raises no alarm, and its session ends.
        fake_agents[0].stop_heartbeats();
        wait_for_state(&client, &name(0), State::Lost).await?;
        ensure!(count_ended_sessions().await? == early + 1, "more than one session was ended");

        check_release(&terminal, &mut fake_agents, &name(0)).await?;
        check_retire(cluster, &terminal, &fake_agents[2], &name(2)).await?;
        for at in [0, 1, 4, 5, 6, 7] {
            terminal.ok(&["worker", "retire", &name(at)]).await?;
        }
        terminal.ok(&["pool", "delete", "choir"]).await?;
        Ok(())
    });
}

/// Counts the `SESSION_ENDED` events.
fn count_ended_sessions(events: &[v1::Event]) -> usize {
    events.iter().filter(|event| event.kind == "SESSION_ENDED").count()
}

/// Checks that another agent can register a lost worker's name only after an operator has released it.
async fn check_release(terminal: &Terminal, fake_agents: &mut [FakeAgent], lost: &str) -> Result<()> {
    let client = fake_agents[1].client().clone();
    fake_agents[1].add_worker(lost);
    let refused = fake_agents[1].open().await?;
    ensure!(refused.len() == 1 && refused[0].refused == "ALREADY_REGISTERED", "{refused:?}");
    let answer = terminal.json(&["worker", "release", lost, "--reason", "its host burned"]).await?;
    ensure!(answer["worker"]["name"] == lost, "{answer}");
    let refused = fake_agents[1].open().await?;
    ensure!(refused.is_empty(), "{refused:?}");
    let taken = wait_for_state(&client, lost, State::Cleaning).await?;
    ensure!(taken.agent == fake_agents[1].session_request().agent_id, "{taken:?}");
    fake_agents[1].clean(lost).await?;
    wait_for_state(&client, lost, State::Available).await?;
    Ok(())
}

/// Checks that an available worker is retired immediately and a leased one when its lease ends, and that retirement is
/// final.
async fn check_retire(cluster: &Cluster, terminal: &Terminal, fake_agent: &FakeAgent, name: &str) -> Result<()> {
    let next = "pools/choir/workers/v-3";
    let answer = terminal.json(&["worker", "retire", next, "--reason", "old"]).await?;
    ensure!(
        answer["worker"]["state"] == "STATE_RETIRED" && answer["worker"]["retiredReason"] == "OPERATOR",
        "{answer}"
    );
    terminal.fails(4, "WRONG_STATE", &["worker", "uncordon", next]).await?;

    for other in ["v-0", "v-1", "v-4", "v-5", "v-6", "v-7"] {
        terminal.ok(&["worker", "cordon", other]).await?;
    }
    let args = ["acquire", "--pool", "choir", "--job", "last", "--ttl", "1m"];
    let leased = terminal.json(&args).await?;
    ensure!(leased["lease"]["worker"] == name, "{leased}");
    let answer = terminal.json(&["worker", "retire", name, "--now"]).await?;
    ensure!(answer["worker"]["state"] == "STATE_CLEANING", "{answer}");
    ensure!(cause(cluster, name).await? == "REVOKED");
    fake_agent.clean(name).await?;
    wait_for_state(&cluster.client, name, State::Retired).await?;
    Ok(())
}
