//! The `remuda dev` command, which runs a whole cluster on this machine by starting this executable as replicas and
//! agents.
//!
//! ```text
//!   remuda dev ──pipe──> remuda server x N  ──log──> D/logs/replica-i.log    D/dev.json: running processes, replaced atomically
//!       │ └──────pipe──> remuda agent  x M  ──log──> D/logs/agent-j.log      D/config/*.toml: each child's configuration
//!       └─ stdout: the client endpoints, then `ready`; on a terminal, suggested commands
//! ```
//!
//! The pipe is each child's standard input. Nothing is written to it, but it closes when this process exits, which
//! tells the child to stop. The cluster uses no features that a manually started cluster lacks.

mod children;
mod config;
mod environment;
mod holder;
mod ports;
mod process_list;
mod root;
mod tokens;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_client::{Client, Patience};
use remuda_daemon::{escape, log};
use remuda_wire::v1::{
    CreatePoolRequest, GetPoolRequest, GetTimeRequest, ListWorkersRequest, Pool, PoolSpec, RootSettings,
    UpdatePoolRequest, Worker, worker::State,
};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use crate::args::{DEFAULT_ENDPOINTS, DevArgs};
use crate::cells::count;
use crate::daemon;
use crate::failure::Failure;
use crate::signals::Signals;
use crate::tables::about;
use crate::{output, terminal};
use children::Children;
use ports::Ports;

/// Timeouts and sizes for a development cluster.
mod limits {
    use std::time::Duration;

    /// The time allowed for every worker to become Available after startup, sized for a heavily loaded machine.
    pub(super) const READY: Duration = Duration::from_secs(180);
    /// The cache size limit per worker in bytes, which is enough for a project and its build output.
    pub(super) const CACHE: u64 = 10 << 30;
    /// The interval at which readiness is polled during startup.
    pub(super) const LOOK: Duration = Duration::from_millis(50);
}

/// The name of the pool that all workers join.
const POOL: &str = "default";

/// The fresh root settings for the pool's jobs, or the reason why they have no fresh root.
type Root = Result<RootSettings, String>;

/// The cluster's data directory: either one that the user chose, which is kept, or a temporary one.
enum Folder {
    /// A directory chosen by the user. It stays locked while this process runs, because its files hold this cluster's
    /// addresses.
    Given {
        path: PathBuf,
        _lock: File,
    },
    Temporary(tempfile::TempDir),
}

impl Folder {
    fn make(given: Option<PathBuf>) -> Result<Self, Failure> {
        let bad = |e: std::io::Error| Failure::other(format!("cannot create the data directory: {e}"));
        match given {
            Some(path) => {
                std::fs::create_dir_all(&path).map_err(bad)?;
                let (path, lock) = (path.canonicalize().map_err(bad)?, File::open(&path).map_err(bad)?);
                // Ignore other errors, because some file systems do not support locks.
                if flock(&lock, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
                    return Err(Failure::other(format!("{} is in use by another `remuda dev`", path.display())));
                }
                Ok(Self::Given { path, _lock: lock })
            }
            None => Ok(Self::Temporary(tempfile::Builder::new().prefix("remuda-dev-").tempdir().map_err(bad)?)),
        }
    }

    fn path(&self) -> &Path {
        match self {
            Self::Given { path, .. } => path,
            Self::Temporary(folder) => folder.path(),
        }
    }

    fn close(self) {
        if let Self::Temporary(folder) = self {
            let path = folder.path().to_owned();
            if let Err(error) = folder.close() {
                log::say(&format!("warning: cannot remove {}: {error}", path.display()));
            }
        }
    }
}

pub(crate) async fn dev(args: DevArgs) -> ExitCode {
    match serve(args).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

async fn serve(args: DevArgs) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
    daemon::keep_open_files()?;
    let ports = Ports::take(args.base_port)?;
    tokio::select! {
        free = ports.check(args.replicas, args.workers) => free?,
        _ = signals.next() => return Ok(()),
    }
    let folder = Folder::make(args.data_dir.clone())?;
    log::say(&format!("data and logs: {}", folder.path().display()));
    let children = Arc::new(Children::new(folder.path().to_owned(), !args.no_restart)?);
    let result = tokio::select! {
        result = bring_up(&args, &ports, folder.path(), &children) => match result {
            Ok(()) => tokio::select! {
                _ = signals.next() => Ok(()),
                why = children.hopeless() => Err(why),
            },
            Err(failure) => Err(failure),
        },
        why = children.hopeless() => Err(why),
        _ = signals.next() => Ok(()),
    };
    children.stop().await;
    folder.close();
    result
}

/// Starts the replicas and agents, and announces the cluster once every worker is Available.
async fn bring_up(args: &DevArgs, ports: &Ports, folder: &Path, children: &Arc<Children>) -> Result<(), Failure> {
    let secure = args.secure.then(|| config::certificates(folder)).transpose()?;
    let ca = secure.as_ref().map(|certificates| certificates.ca.as_path());
    for id in 1..=args.replicas {
        children.start(config::replica(folder, ports, id, args.replicas, secure.as_ref())?);
    }
    let endpoints: Vec<String> = (1..=args.replicas).map(|id| ports.client(id)).collect();
    // Programs read the endpoints followed by `ready`. An interactive user gets suggested commands instead.
    let is_watched = terminal::shows_results();
    for endpoint in endpoints.iter().filter(|_| !is_watched) {
        say(endpoint);
    }
    let mut variables = Vec::from_iter(elsewhere(&endpoints).filter(|_| is_watched || terminal::shows_notes()));
    let (mut client, until) = (Client::builder(&endpoints), Instant::now() + limits::READY);
    if let Some(ca) = ca {
        tokens::make(folder, until).await?;
        let token = folder.join(tokens::ADMIN);
        variables.push(format!("REMUDA_CACERT='{}' REMUDA_TOKEN_FILE='{}'", ca.display(), token.display()));
        client = client.ca_file(ca).token_file(token);
    }
    if !variables.is_empty() && !is_watched {
        log::say(&format!("clients need: export {}", variables.join(" ")));
    }
    let client = client.build()?;
    wait_for_replica(&client, args.replicas, until).await?;
    let mut root = make_pool(&client, root::choose(args.root.as_deref(), folder), args.root.is_some(), until).await?;
    if is_watched && root.is_ok() {
        log::say("preparing fresh roots, which takes a while the first time; use `--root off` to skip this");
    }
    root::share_templates(folder, args.workers)
        .map_err(|error| Failure::other(format!("{}: {error}", folder.display())))?;
    for id in 1..=args.workers {
        children.start(config::agent(folder, ports, id, &endpoints, secure.as_ref())?);
    }
    if let Some(lacks) = wait_for_workers(&client, args.workers, until).await? {
        // Only fall back to running without a fresh root if the user did not ask for or customize one.
        if args.root.is_some()
            || root.as_ref().is_ok_and(|root| !root.prepare.is_empty() || !root.start.is_empty() || root.from != "host")
        {
            return Err(Failure::other(format!("no fresh root: {lacks}\nuse `--root off` to start without one")));
        }
        root = Err(lacks);
        set_root(&client, None).await?;
        wait_for_workers(&client, args.workers, until).await?;
    }
    children.all_well();
    let console = format!("http://{}/console/", ports.admin(1));
    if is_watched {
        say(&welcome(args, &console, &root::line(&root), &variables));
    } else {
        log::say(&format!("console: {console}"));
        log::say(&root::line(&root));
        say("ready");
    }
    Ok(())
}

/// Builds the welcome message, which describes the cluster and suggests commands to try.
fn welcome(args: &DevArgs, console: &str, root: &str, variables: &[String]) -> String {
    let (replicas, workers) = (count(args.replicas.into(), "replica"), count(args.workers.into(), "worker"));
    let own = std::env::current_exe().ok();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).find_map(|folder| folder.join("remuda").canonicalize().ok());
    let folder = own.as_deref().filter(|_| found != own).and_then(Path::parent);
    let path = folder.map(|folder| format!("PATH='{}':\"$PATH\"", folder.display()));
    let exports: String = path.iter().chain(variables).map(|variable| format!("  export {variable}\n")).collect();
    format!(
        "{replicas} and {workers} are ready on this machine. Press Ctrl-C to stop.\n{root}\nConsole: {console}\nIn another terminal:\n{exports}  \
         remuda run -- echo hello\n  remuda run . -- make test    # in one of your projects"
    )
}

/// Returns the `REMUDA_ENDPOINTS` assignment that clients need, or `None` if they would already reach this cluster.
fn elsewhere(endpoints: &[String]) -> Option<String> {
    let asked = std::env::var("REMUDA_ENDPOINTS").ok().filter(|asked| !asked.is_empty());
    let asked = asked.as_deref().unwrap_or(DEFAULT_ENDPOINTS);
    let found = endpoints.iter().any(|endpoint| asked.contains(endpoint));
    (!found).then(|| format!("REMUDA_ENDPOINTS={}", endpoints.join(",")))
}

/// Prints a line to stdout. The cluster keeps running if stdout is closed or its disk is full.
fn say(line: &str) {
    if let Err(Failure::Other(why)) = output::line(line) {
        log::say(&format!("warning: {why}"));
    }
}

/// Waits until a replica responds. Polls at a fixed interval, because the client's own backoff would delay startup.
async fn wait_for_replica(client: &Client, replicas: u16, until: Instant) -> Result<(), Failure> {
    let each_once = Patience { attempts: replicas.into(), ..Patience::default() };
    while let Err(error) = client.ask_with(each_once.clone(), GetTimeRequest {}).await {
        again(error, until).await?;
    }
    Ok(())
}

/// Creates the pool and returns its effective root settings. A pool from an earlier start keeps its settings unless
/// `--root` was given.
async fn make_pool(client: &Client, root: Root, is_asked: bool, until: Instant) -> Result<Root, Failure> {
    loop {
        let (description, cache_bytes) = ("made by remuda dev".to_owned(), limits::CACHE);
        let spec = PoolSpec { description, cache_bytes, root: root.clone().ok(), ..Default::default() };
        let request = CreatePoolRequest { pool_id: POOL.to_owned(), spec: Some(spec), ..Default::default() };
        match client.write(request).await {
            Ok(_) => return Ok(root),
            Err(error) if error.code() == tonic::Code::AlreadyExists => break,
            Err(error) if error.code() == tonic::Code::InvalidArgument => return Err(error.into()),
            Err(error) => again(error, until).await?,
        }
    }
    if is_asked {
        set_root(client, root.as_ref().ok().map(|root| root.from.clone())).await?;
    }
    let pool = client.ask(GetPoolRequest { name: format!("pools/{POOL}"), read: None }).await?.pool;
    let none = || root.err().unwrap_or_else(|| "use --root host to enable it".to_owned());
    Ok(pool.and_then(|pool| pool.spec?.root).ok_or_else(none))
}

/// Sets the source of the pool's fresh roots, or disables them if `from` is `None`.
async fn set_root(client: &Client, from: Option<String>) -> Result<(), Failure> {
    let spec = PoolSpec { root: from.map(|from| RootSettings { from, ..Default::default() }), ..Default::default() };
    let pool = Some(Pool { name: format!("pools/{POOL}"), spec: Some(spec), ..Default::default() });
    let update_mask = Some(prost_types::FieldMask { paths: vec!["root.from".to_owned()] });
    client.write(UpdatePoolRequest { pool, update_mask, ..Default::default() }).await?;
    Ok(())
}

/// Waits until every worker is Available. Returns `Some(reason)` early if a worker fails to set up its fresh root.
async fn wait_for_workers(client: &Client, workers: u16, until: Instant) -> Result<Option<String>, Failure> {
    let wanted: Vec<String> = (1..=workers).map(|id| format!("pools/{POOL}/workers/{}", config::worker(id))).collect();
    let mut reported = BTreeSet::new();
    loop {
        let request = ListWorkersRequest { parent: format!("pools/{POOL}"), page_size: 1000, ..Default::default() };
        match client.list(request).await {
            Ok(list) => {
                let available =
                    |name: &String| list.workers.iter().any(|w| w.name == *name && w.state() == State::Available);
                if wanted.iter().all(available) {
                    return Ok(None);
                }
                let mut out = list.workers.iter().filter_map(|worker| worker.maintenance.as_ref());
                if let Some(out) = out.find(|out| out.reason == "CLEANING_FAILED" && out.subject == "root") {
                    return Ok(Some(escape::line(&out.evidence).into_owned()));
                }
                for trouble in list.workers.iter().filter_map(trouble) {
                    if !reported.contains(&trouble) {
                        log::say(&trouble);
                        reported.insert(trouble);
                    }
                }
                if Instant::now() > until {
                    let late: Vec<_> = wanted.into_iter().filter(|name| !available(name)).collect();
                    let late = late.join(", ");
                    return Err(Failure::Unhealthy(format!("not available after {:?}: {late}", limits::READY)));
                }
                tokio::time::sleep(limits::LOOK).await;
            }
            Err(error) => again(error, until).await?,
        }
    }
}

/// Returns a message explaining the delay if `worker` is in Maintenance.
fn trouble(worker: &Worker) -> Option<String> {
    let maintenance = worker.maintenance.as_ref().filter(|_| worker.state() == State::Maintenance)?;
    let evidence = if maintenance.evidence.is_empty() { "" } else { ": " };
    let line =
        format!("waiting for {}, in maintenance: {}{evidence}{}", worker.name, about(worker), maintenance.evidence);
    Some(escape::line(&line).into_owned())
}

/// Pauses before a retry, or returns `error` if the deadline has passed.
async fn again(error: impl Into<Failure>, until: Instant) -> Result<(), Failure> {
    if Instant::now() > until {
        return Err(error.into());
    }
    tokio::time::sleep(limits::LOOK).await;
    Ok(())
}

/// Sleeps for `duration`. Returns `false` if `token` is cancelled first.
async fn pause(duration: Duration, token: &CancellationToken) -> bool {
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
    fn only_a_worker_in_maintenance_is_named_and_with_what_is_known_of_it() {
        let mut worker = Worker { name: "pools/default/workers/w-1".into(), ..Default::default() };
        worker.set_state(State::Cleaning);
        assert_eq!(trouble(&worker), None);
        worker.set_state(State::Maintenance);
        let why = Maintenance { reason: "DISK_LOW".into(), evidence: "3 MB free".into(), ..Default::default() };
        worker.maintenance = Some(why);
        let line = "waiting for pools/default/workers/w-1, in maintenance: DISK_LOW: 3 MB free";
        assert_eq!(trouble(&worker).as_deref(), Some(line));
    }
}
