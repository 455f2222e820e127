//! The `remuda dev` command, which runs a whole cluster on this machine by starting this executable as replicas and
//! agents.
//!
//! ```text
//!   remuda dev ─pipe─> remuda server x N ─> D/logs/replica-i.log   D/dev.json: running processes, replaced atomically
//!       │ └─────pipe─> remuda agent  x M ─> D/logs/agent-j.log     D/config/*.toml: each child's configuration
//!       └─ stdout: the client endpoints, then `ready`; on a terminal, suggested commands
//! ```
//!
//! The pipe is each child's standard input. Nothing is written to it, but it closes when this process exits, which
//! tells the child to stop. The cluster uses no features that a manually started cluster lacks.

mod children;
mod config;
mod environment;
mod job_setup;
mod network;
mod port_owner;
mod ports;
mod process_list;
mod root;
mod startup;
mod tokens;
mod tools;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_client::{CallOptions, Client};
use remuda_daemon::{escape, log};
use remuda_wire::v1::{
    self, CreatePoolRequest, GetPoolRequest, GetTimeRequest, ListWorkersRequest, Pool, PoolSpec, RootSettings,
    UpdatePoolRequest, Worker, worker::State,
};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use crate::args::{DEFAULT_ENDPOINTS, DevArgs};
use crate::daemon;
use crate::error::Failure;
use crate::output::formatting::format_count;
use crate::output::tables::summarize_worker_state;
use crate::output::{self, terminal};
use crate::signals::TerminationSignals;
use children::ChildSupervisor;
use ports::PortBlock;
use startup::{STARTUP_TIMEOUT, WorkerDeadline};

/// Timeouts and sizes for a development cluster.
mod limits {
    use std::time::Duration;

    /// How long a shutdown waits for the pools' settings. The replicas may all be down.
    pub(super) const POOL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
    /// The cache size limit per worker in bytes, which is enough for a project and its build output.
    pub(super) const MAX_CACHE_BYTES: u64 = 10 << 30;
    /// The interval at which readiness is polled during startup.
    pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
}

/// The name of the pool that all workers join.
const POOL_NAME: &str = "default";

/// The settings for giving each job a throwaway root file system, or the reason why jobs do not get one.
type FreshRootChoice = Result<RootSettings, String>;

/// The cluster's data directory: either one that the user chose, which is kept, or a temporary one.
enum DataDir {
    /// A directory chosen by the user. It stays locked while this process runs, because its files hold this cluster's
    /// addresses.
    Given {
        path: PathBuf,
        _lock: File,
    },
    Temporary(tempfile::TempDir),
}

impl DataDir {
    fn create(given: Option<PathBuf>) -> Result<Self, Failure> {
        let to_failure = |e: std::io::Error| Failure::other(format!("cannot create the data directory: {e}"));
        match given {
            Some(path) => {
                std::fs::create_dir_all(&path).map_err(to_failure)?;
                let (path, lock) = (path.canonicalize().map_err(to_failure)?, File::open(&path).map_err(to_failure)?);
                // Ignore other errors, because some file systems do not support locks.
                if flock(&lock, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
                    return Err(Failure::other(format!("{} is in use by another `remuda dev`", path.display())));
                }
                Ok(Self::Given { path, _lock: lock })
            }
            None => Ok(Self::Temporary(tempfile::Builder::new().prefix("remuda-dev-").tempdir().map_err(to_failure)?)),
        }
    }

    fn path(&self) -> &Path {
        match self {
            Self::Given { path, .. } => path,
            Self::Temporary(directory) => directory.path(),
        }
    }

    fn close(self) {
        if let Self::Temporary(directory) = self {
            let path = directory.path().to_owned();
            if let Err(error) = directory.close() {
                log::say(&format!("warning: cannot remove {}: {error}", path.display()));
            }
        }
    }
}

pub(crate) async fn run_dev_command(args: DevArgs) -> ExitCode {
    match run_cluster(args).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

async fn run_cluster(args: DevArgs) -> Result<(), Failure> {
    let mut signals = TerminationSignals::new()?;
    daemon::set_close_on_exec_for_inherited_fds()?;
    let ports = PortBlock::from_base_port(args.base_port)?;
    tokio::select! {
        free = ports.ensure_free(args.replicas, args.workers) => free?,
        _ = signals.next() => return Ok(()),
    }
    let directory = DataDir::create(args.data_dir.clone())?;
    log::say(&format!("data and logs: {}", directory.path().display()));
    let children = Arc::new(ChildSupervisor::new(directory.path().to_owned(), !args.no_restart)?);

    let mut client = None;
    let result = tokio::select! {
        result = start_cluster(&args, &ports, directory.path(), &children) => match result {
            Ok(connected) => {
                client = Some(connected);
                tokio::select! {
                    _ = signals.next() => Ok(()),
                    why = children.wait_for_startup_failure() => Err(why),
                }
            }
            Err(failure) => Err(failure),
        },
        why = children.wait_for_startup_failure() => Err(why),
        _ = signals.next() => Ok(()),
    };

    children.stop(longest_stop_grace(client).await.unwrap_or_default()).await;
    directory.close();
    result
}

/// Returns the longest `lease.stop_grace` of any pool, or `None` if no replica responds at once.
async fn longest_stop_grace(client: Option<Client>) -> Option<Duration> {
    let read = Some(v1::ReadOptions { consistency: v1::Consistency::Stale.into(), ..Default::default() });
    let request = v1::ListPoolsRequest { read, ..Default::default() };
    let listed = tokio::time::timeout(limits::POOL_LOOKUP_TIMEOUT, client?.list(request)).await.ok()?.ok()?;
    listed.pools.into_iter().filter_map(|pool| pool.spec?.lease?.stop_grace?.try_into().ok()).max()
}

/// Starts the replicas and agents, announces the cluster once every worker is in service, and returns a client for it.
async fn start_cluster(
    args: &DevArgs,
    ports: &PortBlock,
    directory: &Path,
    children: &Arc<ChildSupervisor>,
) -> Result<Client, Failure> {
    let secure = args.secure.then(|| config::create_certificates(directory)).transpose()?;
    let ca = secure.as_ref().map(|certificates| certificates.ca.as_path());
    for id in 1..=args.replicas {
        children.start(config::configure_replica(directory, ports, id, args.replicas, secure.as_ref())?);
    }

    let endpoints: Vec<String> = (1..=args.replicas).map(|id| ports.client_address(id)).collect();
    // Programs read the endpoints followed by `ready`. An interactive user gets suggested commands instead.
    let is_interactive = terminal::stdout_is_terminal();
    for endpoint in endpoints.iter().filter(|_| !is_interactive) {
        print_line(endpoint);
    }

    let mut variables = Vec::from_iter(
        endpoints_env_assignment(&endpoints).filter(|_| is_interactive || terminal::stderr_is_terminal()),
    );
    if remuda_client::Login::name_from_env().is_some() {
        // The suggested commands would otherwise go to the saved login's cluster.
        variables.push("REMUDA_CLUSTER=".to_owned());
    }

    let mut client = Client::builder(&endpoints);
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    if let Some(ca) = ca {
        tokens::create_accounts(directory, deadline).await?;
        let token = directory.join(tokens::ADMIN_TOKEN_FILE);
        variables.push(format!("REMUDA_CACERT='{}' REMUDA_TOKEN_FILE='{}'", ca.display(), token.display()));
        client = client.ca_file(ca).token_file(token);
    }

    if !variables.is_empty() && !is_interactive {
        log::say(&format!("clients need: export {}", variables.join(" ")));
    }

    let client = client.build()?;
    wait_for_replica(&client, args.replicas, deadline).await?;
    let mut root =
        create_pool(&client, root::choose_fresh_root(args.root.as_deref(), directory), args.root.is_some(), deadline)
            .await?;
    if is_interactive && root.is_ok() {
        log::say("preparing the jobs' root file systems, which is slow the first time; `--root off` skips this");
    }

    root::share_root_templates(directory, args.workers)
        .map_err(|error| Failure::other(format!("{}: {error}", directory.display())))?;
    let job_setup = job_setup::prepare(args.tools, &root, directory);
    let mut job_settings = config::job_settings(&job_setup.tools, ports.addresses(args.replicas, args.workers));
    let shortfalls = config::accept_shortfalls(directory, args.workers, &mut job_settings)?;
    for id in 1..=args.workers {
        children.start(config::configure_agent(directory, ports, id, &endpoints, &job_settings, secure.as_ref())?);
    }

    if let Some(reason) = wait_for_workers(&client, args.workers, directory).await? {
        // Only fall back to running without a fresh root if the user did not ask for or customize one.
        if args.root.is_some()
            || root.as_ref().is_ok_and(|root| !root.prepare.is_empty() || !root.start.is_empty() || root.from != "host")
        {
            return Err(Failure::other(format!("no fresh root: {reason}\nuse `--root off` to start without one")));
        }
        root = Err(reason);
        set_fresh_root_source(&client, None).await?;
        wait_for_workers(&client, args.workers, directory).await?;
    }

    children.mark_ready();
    let console = format!("http://{}/console/", ports.admin_address(1));
    let jobs = [vec![root::describe_fresh_root(&root)], job_setup.description, shortfalls].concat();
    if is_interactive {
        // The link contains a token, so it is shown only in a terminal.
        let console = tokens::sign_in_link(&client, directory, &console, args.secure).await.unwrap_or_else(|failure| {
            log::say(&format!("warning: the console will not show job output: {}", failure.message()));
            console.clone()
        });
        print_line(&welcome_message(args, &console, &jobs.join("\n"), &variables));
    } else {
        log::say(&format!("console: {console}"));
        jobs.iter().for_each(|line| log::say(line));
        print_line("ready");
    }
    Ok(client)
}

/// Builds the welcome message, which describes the cluster and suggests commands to try.
fn welcome_message(args: &DevArgs, console: &str, jobs: &str, variables: &[String]) -> String {
    let replicas = format_count(args.replicas.into(), "replica");
    let workers = format_count(args.workers.into(), "worker");
    let own = std::env::current_exe().ok();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).find_map(|directory| directory.join("remuda").canonicalize().ok());
    let directory = own.as_deref().filter(|_| found != own).and_then(Path::parent);
    let path = directory.map(|directory| format!("PATH='{}':\"$PATH\"", directory.display()));
    let exports: String = path.iter().chain(variables).map(|variable| format!("  export {variable}\n")).collect();
    format!(
        "{replicas} and {workers} are ready on this machine. Press Ctrl-C to stop.\n{jobs}\nConsole: {console}\n\
         In another terminal:\n{exports}  remuda run -- echo hello\n  \
         remuda run --git . -- make test    # in one of your projects"
    )
}

/// Returns the `REMUDA_ENDPOINTS` assignment that clients need, or `None` if they would already reach this cluster.
fn endpoints_env_assignment(endpoints: &[String]) -> Option<String> {
    let configured = remuda_wire::variables::read_text("REMUDA_ENDPOINTS");
    let configured = configured.as_deref().unwrap_or(DEFAULT_ENDPOINTS);
    let found = endpoints.iter().any(|endpoint| configured.contains(endpoint));
    (!found).then(|| format!("REMUDA_ENDPOINTS={}", endpoints.join(",")))
}

/// Prints a line to stdout. The cluster keeps running if stdout is closed or its disk is full.
fn print_line(line: &str) {
    if let Err(Failure::Other(why)) = output::print_line(line) {
        log::say(&format!("warning: {why}"));
    }
}

/// Waits until a replica responds. Polls at a fixed interval, because the client's own backoff would delay startup.
async fn wait_for_replica(client: &Client, replicas: u16, deadline: Instant) -> Result<(), Failure> {
    let each_once = CallOptions { attempts: replicas.into(), ..CallOptions::default() };
    while let Err(error) = client.request_with(each_once.clone(), GetTimeRequest {}).await {
        pause_before_retry(error, deadline).await?;
    }
    Ok(())
}

/// Creates the development cluster's pool, and returns its settings for the jobs' root file systems. If the pool exists
/// from an earlier start, `root` is applied only if the user gave `--root` (`root_was_requested`).
async fn create_pool(
    client: &Client,
    root: FreshRootChoice,
    root_was_requested: bool,
    deadline: Instant,
) -> Result<FreshRootChoice, Failure> {
    loop {
        let description = "made by remuda dev".to_owned();
        let cache_bytes = limits::MAX_CACHE_BYTES;
        let spec = PoolSpec { description, cache_bytes, root: root.clone().ok(), ..Default::default() };
        let request = CreatePoolRequest { pool_id: POOL_NAME.to_owned(), spec: Some(spec), ..Default::default() };
        match client.write(request).await {
            Ok(_) => return Ok(root),
            Err(error) if error.code() == tonic::Code::AlreadyExists => break,
            Err(error) if error.code() == tonic::Code::InvalidArgument => return Err(error.into()),
            Err(error) => pause_before_retry(error, deadline).await?,
        }
    }

    if root_was_requested {
        set_fresh_root_source(client, root.as_ref().ok().map(|root| root.from.clone())).await?;
    }

    let pool = client.request(GetPoolRequest { name: format!("pools/{POOL_NAME}"), read: None }).await?.pool;
    let none = || root.err().unwrap_or_else(|| "use --root host to enable it".to_owned());
    Ok(pool.and_then(|pool| pool.spec?.root).ok_or_else(none))
}

/// Sets the source from which each job's throwaway root file system is copied, or disables that feature if `from` is
/// `None`.
async fn set_fresh_root_source(client: &Client, from: Option<String>) -> Result<(), Failure> {
    let spec = PoolSpec { root: from.map(|from| RootSettings { from, ..Default::default() }), ..Default::default() };
    let pool = Some(Pool { name: format!("pools/{POOL_NAME}"), spec: Some(spec), ..Default::default() });
    let update_mask = Some(prost_types::FieldMask { paths: vec!["root.from".to_owned()] });
    client.write(UpdatePoolRequest { pool, update_mask, ..Default::default() }).await?;
    Ok(())
}

/// Waits until every worker has been Available or Busy. Returns `Some(reason)` early if a worker fails to set up the
/// root file system for its jobs.
async fn wait_for_workers(client: &Client, workers: u16, directory: &Path) -> Result<Option<String>, Failure> {
    let mut worker_deadline = WorkerDeadline::new(directory, Instant::now());
    let wanted: Vec<String> =
        (1..=workers).map(|id| format!("pools/{POOL_NAME}/workers/{}", config::worker_id(id))).collect();
    let mut reported = BTreeSet::new();
    let mut seen_in_service = BTreeSet::new();

    loop {
        let deadline = worker_deadline.update(Instant::now());
        let request =
            ListWorkersRequest { parent: format!("pools/{POOL_NAME}"), page_size: 1000, ..Default::default() };
        match client.list(request).await {
            Ok(list) => {
                // Jobs may be waiting already, so the workers need not be free, nor be seen in service all at once.
                let working = list.workers.iter().filter(|it| matches!(it.state(), State::Available | State::Busy));
                seen_in_service.extend(working.map(|worker| worker.name.clone()));
                let available = |name: &String| seen_in_service.contains(name);
                if wanted.iter().all(available) {
                    return Ok(None);
                }

                let mut out = list.workers.iter().filter_map(|worker| worker.maintenance.as_ref());
                if let Some(out) = out.find(|out| out.reason == "CLEANING_FAILED" && out.subject == "root") {
                    return Ok(Some(escape::line(&out.evidence).into_owned()));
                }

                for maintenance_notice in list.workers.iter().filter_map(maintenance_notice) {
                    if !reported.contains(&maintenance_notice) {
                        log::say(&maintenance_notice);
                        reported.insert(maintenance_notice);
                    }
                }

                if Instant::now() > deadline {
                    let late: Vec<_> = wanted.into_iter().filter(|name| !available(name)).collect();
                    let late = late.join(", ");
                    return Err(Failure::Unhealthy(format!(
                        "workers not available after {STARTUP_TIMEOUT:?}: {late}; see the logs in {}, which --data-dir \
                         keeps",
                        directory.join("logs").display()
                    )));
                }
                tokio::time::sleep(limits::POLL_INTERVAL).await;
            }
            Err(error) => pause_before_retry(error, deadline).await?,
        }
    }
}

/// Returns a message that explains why startup is delayed if `worker` is in Maintenance, and `None` otherwise.
fn maintenance_notice(worker: &Worker) -> Option<String> {
    let maintenance = worker.maintenance.as_ref().filter(|_| worker.state() == State::Maintenance)?;
    let evidence = if maintenance.evidence.is_empty() { "" } else { ": " };
    let line = format!(
        "waiting for {}, in maintenance: {}{evidence}{}",
        worker.name,
        summarize_worker_state(worker),
        maintenance.evidence
    );
    Some(escape::line(&line).into_owned())
}

/// Pauses before a retry, or returns `error` if the deadline has passed.
async fn pause_before_retry(error: impl Into<Failure>, deadline: Instant) -> Result<(), Failure> {
    if Instant::now() > deadline {
        return Err(error.into());
    }
    tokio::time::sleep(limits::POLL_INTERVAL).await;
    Ok(())
}

/// Sleeps for `duration`. Returns `false` if `token` is cancelled first.
async fn sleep_unless_cancelled(duration: Duration, token: &CancellationToken) -> bool {
    tokio::select! {
        () = tokio::time::sleep(duration) => true,
        () = token.cancelled() => false,
    }
}

#[cfg(test)]
mod tests {
    use remuda_wire::v1::Maintenance;

    use super::*;

    #[test]
    fn reports_only_workers_in_maintenance() {
        let mut worker = Worker { name: "pools/default/workers/w-1".into(), ..Default::default() };
        worker.set_state(State::Cleaning);
        assert_eq!(maintenance_notice(&worker), None);
        worker.set_state(State::Maintenance);
        let why = Maintenance { reason: "DISK_LOW".into(), evidence: "3 MB free".into(), ..Default::default() };
        worker.maintenance = Some(why);
        let line = "waiting for pools/default/workers/w-1, in maintenance: DISK_LOW: 3 MB free";
        assert_eq!(maintenance_notice(&worker).as_deref(), Some(line));
    }
}
