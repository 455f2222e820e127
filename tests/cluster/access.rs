//! Tests accounts on real clusters: permissions, enabling authentication on a running cluster, and revoking access.

mod browser;
mod callers;
mod log;
mod neighbors;
mod scoped_lists;
mod silent;
pub(crate) mod tls;

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use remuda_client::{AccessToken, CallOptions, Client, WatchOptions, with_access_token};
use remuda_testbed::settings;
use remuda_wire::v1;
use remuda_wire::v1::cluster_service_client::ClusterServiceClient;

use crate::access::tls::{restart_with_settings, rolling_restart};
use crate::api::third_party_clients;
use crate::failover::retried_writes::get;
use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, REPLICAS, limits, until, with_cluster, with_unchecked_cluster};
use crate::fixture::fake_agent::{FakeAgent, pool_spec, wait_for_state, worker};
use crate::fixture::metrics::counter;

/// The setting that makes a replica reject callers without an account.
const REQUIRE_ACCOUNTS: &str = "access.required=true";
/// The number of seconds in a day.
const DAY: i64 = 86_400;

/// Creates an account and returns its access token.
async fn account(client: &Client, name: &str, role: v1::Role, pools: &[&str]) -> Result<AccessToken> {
    let token = AccessToken::new(name.into(), rand::random());
    let request = v1::CreateAccountRequest {
        name: name.into(),
        role: role.into(),
        pools: pools.iter().map(ToString::to_string).collect(),
        secret_sha256: token.hash().0.to_vec(),
        ..Default::default()
    };
    client.request(request).await.with_context(|| name.to_owned())?;
    Ok(token)
}

/// Creates an account and returns a client that calls only the first replica with it.
async fn client_of_new_account(cluster: &Cluster, name: &str, role: v1::Role, pools: &[&str]) -> Result<Client> {
    let token = account(&cluster.client, name, role, pools).await?;
    Ok(Client::builder([cluster.endpoint(0)]).fixed().token(token).build()?)
}

/// Prepends `--token-file FILE` to the command-line arguments.
fn with_token_file<'a>(file: &'a str, args: &[&'a str]) -> Vec<&'a str> {
    [&["--token-file", file][..], args].concat()
}

/// Restarts all replicas with `access.required` enabled.
fn restart_requiring_accounts(cluster: &mut Cluster) -> Result<()> {
    cluster.replicas.iter_mut().try_for_each(|replica| replica.kill())?;
    cluster.replicas.iter_mut().try_for_each(|replica| {
        replica.settings(&[REQUIRE_ACCOUNTS]);
        replica.start("")
    })
}

/// Restarts all replicas with `access.required` enabled, and switches the cluster's client to the `admin` token.
async fn require_accounts(cluster: &mut Cluster, admin: AccessToken) -> Result<()> {
    restart_requiring_accounts(cluster)?;
    cluster.switch_client(Client::builder([cluster.endpoints()]).token(admin).build()?);
    cluster.all_available().await.map(drop)
}

/// Creates the first admin account through a replica's local socket, as an operator would, and returns the path of the
/// token file.
async fn first_admin(cluster: &Cluster, terminal: &Terminal) -> Result<String> {
    let file = cluster.directory().join("admin.token").display().to_string();
    let socket = format!("unix:{}", cluster.directory().join("replica-1/admin.sock").display());
    let args = ["account", "create", "admin", "--role", "admin", "--out", &file, "--endpoints", &socket];
    until("the first account", limits::WAIT, async || terminal.ok(&args).await.map(Some)).await?;
    Ok(file)
}

#[test]
fn enabling_accounts_on_a_running_cluster_fails_no_calls() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let file = first_admin(cluster, &terminal).await?;
        cluster.switch_client(Client::builder([cluster.endpoints()]).token_file(&file).build()?);
        // The agent keeps running without any account configuration.
        rolling_restart(cluster, |_| vec![REQUIRE_ACCOUNTS.to_owned()]).await?;

        terminal.fails(6, "TOKEN_NEEDED", &["worker", "list"]).await?;
        let log = third_party_clients::log(cluster).await?;
        ensure!(log.as_ref().is_none_or(|log| log.contains(r#""revision""#)), "{log:?}");
        terminal.ok(&with_token_file(&file, &["run", "--pool", "default", "--wait", "20s", "--", "true"])).await?;
        let listed = terminal.ok(&with_token_file(&file, &["account", "list"])).await?;
        ensure!(listed.contains("admin") && !listed.contains("remuda_"), "{listed}");
        // The benchmark's simulated agents use the account of the user who runs it.
        let bench = ["bench", "cycle", "--clients", "2", "--count", "10", "--workers", "4", "--agents", "2"];
        terminal.ok(&with_token_file(&file, &bench)).await?;
        check_account_is_listed(&cluster.client).await?;

        check_account_rotation(cluster, &terminal, &file).await
    });
}

/// Checks that `ListAccounts` and `WhoAmI` both report an account as it was created.
async fn check_account_is_listed(client: &Client) -> Result<()> {
    let token = AccessToken::new("shown".into(), rand::random());
    let request = v1::CreateAccountRequest {
        name: "shown".into(),
        role: v1::Role::Join.into(),
        pools: vec!["ci".into(), "gpu-*".into()],
        secret_sha256: token.hash().0.to_vec(),
        lifetime: Some(prost_types::Duration { seconds: DAY, nanos: 0 }),
        uses: Some(3),
        team: "web".into(),
    };
    client.request(request.clone()).await?;
    let listed = client.list(v1::ListAccountsRequest { page_size: 1, ..Default::default() }).await?.accounts;
    ensure!(listed.len() > 1 && listed.is_sorted_by_key(|account| account.name.clone()), "{listed:?}");
    let listed = listed.into_iter().find(|account| account.name == request.name).context("it is not listed")?;
    let own = Client::builder(client.endpoints().urls()).token(token).build()?;
    let told = own.request(v1::WhoAmIRequest {}).await?.account.context("its owner has no account")?;
    for shown in [listed, told] {
        let made = shown.created_at.context("when it was made")?;
        let ends = shown.expires_at.context("its end")?;
        let now = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
        ensure!(made.seconds.abs_diff(now) < 60 && ends.seconds.abs_diff(now + DAY) < 60, "{now}: {shown:?}");
        let expected = v1::Account {
            name: request.name.clone(),
            role: request.role,
            pools: request.pools.clone(),
            uses: request.uses,
            team: request.team.clone(),
            created_by: "accounts/admin".into(),
            ..shown.clone()
        };
        ensure!(shown == expected, "got {shown:?}, expected {expected:?}");
    }
    Ok(())
}

/// Checks that no call fails when a client's account is replaced, because the client rereads its token file.
async fn check_account_rotation(cluster: &Cluster, terminal: &Terminal, file: &str) -> Result<()> {
    let new = format!("{file}.new");
    terminal.fails(4, "OWN_ACCOUNT", &with_token_file(file, &["account", "remove", "admin"])).await?;
    terminal.ok(&with_token_file(file, &["account", "create", "admin-2", "--role", "admin", "--out", &new])).await?;
    fs::rename(&new, file)?;
    terminal.ok(&with_token_file(file, &["account", "remove", "admin"])).await?;
    for _ in 0..3 {
        cluster.acquire_and_return().await?;
    }
    Ok(())
}

/// Requests a backup from a replica and reads the stream to its end.
async fn back_up(client: &Client) -> Result<(), remuda_client::Error> {
    let call_options = CallOptions::default();
    let asked = client.call(&call_options, |attempt| async move {
        ClusterServiceClient::new(attempt.channel).save_backup(with_access_token(v1::SaveBackupRequest {})).await
    });
    let mut parts = asked.await?.answer;
    while parts.message().await.map_err(|status| remuda_client::Error::from_status(&status))?.is_some() {}
    Ok(())
}

/// Builds a request to renew a lease that does not exist. For an authorized caller the RPC succeeds, and only this
/// renewal is refused.
fn renewal_of_unknown_lease() -> v1::RenewLeasesRequest {
    let worker = "pools/default/workers/w-1".to_owned();
    v1::RenewLeasesRequest { renewals: vec![v1::Renewal { worker, epoch: 1, secret: vec![1; 32], ttl: None }] }
}

#[test]
fn every_replica_rejects_a_removed_account_immediately() {
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        for round in 0..8 {
            let name = format!("guest-{round}");
            let token = account(&cluster.client, &name, v1::Role::Admin, &["*"]).await?;
            let own: Result<Vec<_>, _> = (0..usize::from(REPLICAS))
                .map(|replica| Client::builder([cluster.endpoint(replica)]).fixed().token(token.clone()).build())
                .collect();
            let own = own?;
            for client in &own {
                client.request(v1::GetClusterStatusRequest {}).await?;
            }
            let options = WatchOptions { from: remuda_client::WatchStart::Revision(1), ..Default::default() };
            let mut watch = own[round % own.len()].watch(options);
            watch.next().await.context("an event")??;
            let watching = async {
                while let Some(part) = watch.next().await {
                    part?;
                }
                Ok::<_, remuda_client::Error>(())
            };
            let removing = async {
                cluster
                    .client
                    .request(v1::RemoveAccountRequest { name: name.clone(), keep_jobs: true, ..Default::default() })
                    .await?;
                for (replica, client) in own.iter().enumerate() {
                    // Only the first call finds the replica still lagging, so vary which kind of call comes first.
                    let first = match round % 3 {
                        0 => client.request(v1::ListWorkersRequest::default()).await.err(),
                        1 => client.request(renewal_of_unknown_lease()).await.err(),
                        _ => back_up(client).await.err(),
                    };
                    let name = "pools/default/workers/w-1".to_owned();
                    let write = client.write(v1::UncordonWorkerRequest { name, ..Default::default() }).await.err();
                    let refused = [&first, &write].map(|error| error.as_ref().is_some_and(|e| e.is("TOKEN_UNKNOWN")));
                    ensure!(refused == [true, true], "replica {replica}: {first:?} {write:?}");
                }
                anyhow::Ok(())
            };
            let (watched, removed) = tokio::join!(tokio::time::timeout(limits::WAIT, watching), removing);
            removed?;
            let watched = watched.context("a watch goes on under a removed account")?;
            ensure!(watched.as_ref().is_err_and(|error| error.is("TOKEN_UNKNOWN")), "{watched:?}");
        }
        check_waiting_call_is_revoked(cluster).await
    });
}

/// Checks that a `GetReturn` call that is waiting fails as soon as the caller's account is removed.
async fn check_waiting_call_is_revoked(cluster: &Cluster) -> Result<()> {
    const WORKER: &str = "pools/puppets/workers/v-1";
    const GET_RETURN_METRIC: &str =
        r#"grpc_server_started_total{grpc_service="remuda.v1.LeaseService",grpc_method="GetReturn""#;
    let client = &cluster.client;
    let spec = Some(pool_spec());
    client.write(v1::CreatePoolRequest { pool_id: "puppets".into(), spec, ..Default::default() }).await?;
    let fake_agent = FakeAgent::join(client, "puppet-asked", &[WORKER.to_owned()]).await?;
    let name = worker(client, WORKER).await?.last_return;
    let token = account(client, "curious", v1::Role::Viewer, &["*"]).await?;
    let own = Client::builder([cluster.endpoint(0)]).fixed().token(token).build()?;
    let waiting = tokio::spawn(async move {
        let wait = Some(prost_types::Duration { seconds: 20, nanos: 0 });
        own.request_with(CallOptions::waiting(limits::WAIT), v1::GetReturnRequest { name, wait, read: None }).await
    });
    until("the call to wait", limits::WAIT, async || Ok((counter(cluster, 0, GET_RETURN_METRIC)? > 0.0).then_some(())))
        .await?;
    client.request(v1::RemoveAccountRequest { name: "curious".into(), keep_jobs: true, ..Default::default() }).await?;
    let ended = waiting.await?.map(|answered| answered.answer);
    ensure!(ended.as_ref().is_err_and(|error| error.is("TOKEN_UNKNOWN")), "{ended:?}");
    fake_agent.clean(WORKER).await
}

/// Returns the secret part of the token stored in `file`.
fn secret(file: &Path) -> Result<String> {
    let token = fs::read_to_string(file)?;
    Ok(token.trim().rsplit_once('_').context("a token")?.1.to_owned())
}

#[test]
fn bootstraps_accounts_and_enrolls_an_agent_without_leaking_tokens() {
    with_unchecked_cluster(ClusterOptions { agents: &[], ..ClusterOptions::default() }, async |cluster| {
        restart_requiring_accounts(cluster)?;
        until("a replica to say that it is shut", limits::WAIT, async || {
            let (status, page) = get(cluster, 0, "/readyz")?;
            Ok((status == 503 && page.contains("account create admin")).then_some(()))
        })
        .await?;
        until("it to say that the port for replicas is open", limits::WAIT, async || {
            Ok(cluster.replicas[0].log().contains("needs no account: set `[tls]`").then_some(()))
        })
        .await?;
        let terminal = Terminal::of(cluster)?;
        let admin = first_admin(cluster, &terminal).await?;
        cluster.switch_client(Client::builder([cluster.endpoints()]).token_file(&admin).build()?);
        let join = cluster.directory().join("join").display().to_string();
        let args = ["account", "create", "hosts", "--role", "join", "--uses", "1", "--out", &join];
        terminal.ok(&with_token_file(&admin, &args)).await?;

        let agent = cluster.add_agent(&settings::worker("default", 1))?;
        agent.set([("REMUDA_TOKEN_FILE", admin.clone().into())]);
        agent.start("")?;
        until("the agent to be refused", limits::WAIT, async || {
            Ok(agent.log().contains("AGENT_NOT_ENROLLED").then_some(()))
        })
        .await?;
        restart_with_settings(agent, &[format!("join_file={join}"), "on_stop=finish".to_owned()]).await?;
        let job = with_token_file(&admin, &["run", "--pool", "default", "--wait", "20s", "--", "env"]);
        let environment = terminal.ok(&job).await?;
        ensure!(!environment.contains("REMUDA_TOKEN"), "{environment}");

        let accounts = terminal.json(&with_token_file(&admin, &["account", "list"])).await?.to_string();
        let events = terminal.json(&with_token_file(&admin, &["events", "--since", "1"])).await?.to_string();
        let mut places = vec![("accounts", accounts), ("events", events)];
        places.extend(cluster.replicas.iter().chain(&cluster.agents).map(|process| ("a log", process.log())));
        let [admin, join] = [&admin, &join].map(|file| secret(Path::new(file)));
        for secret in [admin?, join?] {
            let shown = places.iter().find(|(_, text)| text.contains(&secret));
            ensure!(shown.is_none(), "a token is shown in {shown:?}");
        }
        check_agent_retires_its_workers(cluster).await
    });
}

/// Checks that an agent that is shut down for good retires its own workers, using its own account.
async fn check_agent_retires_its_workers(cluster: &mut Cluster) -> Result<()> {
    let agent = cluster.agents.last_mut().context("an agent")?;
    agent.stop(limits::WAIT).await?;
    wait_for_state(&cluster.client, "pools/default/workers/w-1", v1::worker::State::Retired).await.map(drop)
}
