//! The test cluster: three replicas, agents with their workers, a client, and the checks that run after each test.
//!
//! # Invariants
//!
//! * No process or file of a cluster outlives its test, whatever the test does.
//! * A test passes only if, at the end, every worker is Available, all replicas have the same state, and no guarantee
//!   was violated.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use remuda_client::execution::{Execution, Output};
use remuda_client::{Acquire, Client, LeaseKey, Patience};
use remuda_testbed::Ports;
use remuda_tests::guarantees::history::{Call, Effect};
use remuda_tests::wall::{self, WallClock};
use remuda_wire::v1;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::history::{CallStart, Recorder};
use crate::links::Links;
use crate::permit::Permit;
use crate::process::Process;
use crate::shape;
pub(crate) use crate::shape::ClusterOptions;
use crate::transition_log;

/// Timeouts and intervals. The timeouts allow for a heavily loaded machine, so a passing test stays far below them.
pub(crate) mod limits {
    use std::time::Duration;

    /// The timeout for a whole test.
    pub(crate) const TEST: Duration = Duration::from_secs(90);
    /// The timeout for anything that a test waits for, such as an election, the first cleaning or a replica catching
    /// up.
    pub(crate) const WAIT: Duration = Duration::from_secs(30);
    /// The interval at which a test polls for a condition.
    pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(30);
    /// The time that a process gets to exit after it is asked to stop.
    pub(crate) const STOP: Duration = Duration::from_secs(15);
}

/// The pool that all workers of the real agents belong to.
pub(crate) const POOL: &str = "pools/default";
/// The number of replicas in a test cluster.
pub(crate) const REPLICAS: u16 = 3;

/// A running test cluster. The field order matters: processes must be dropped before their ports and directory.
pub(crate) struct Cluster {
    pub(crate) replicas: Vec<Process>,
    pub(crate) agents: Vec<Process>,
    pub(crate) client: Client,
    /// The proxies between the replicas, present if `ClusterOptions::proxied` is set.
    pub(crate) links: Option<Links>,
    /// The fake wall clock of each replica. Empty unless `ClusterOptions::fake_clocks` is set.
    pub(crate) clocks: Vec<WallClock>,
    pub(crate) ports: Ports,
    recorder: Recorder,
    directory: TempDir,
    workers: usize,
    jobs: AtomicU64,
    passed: bool,
}

/// Runs `test` on a new cluster, and then checks the cluster's final state and recorded history.
pub(crate) fn with_cluster(options: ClusterOptions, test: impl AsyncFnOnce(&mut Cluster) -> Result<()>) {
    run_on_new_cluster(options, async |cluster| {
        test(cluster).await?;
        cluster.check_guarantees().await
    });
}

/// Runs `test` on a new cluster without the final checks. Use this for tests that permanently remove a replica or block
/// writes.
pub(crate) fn with_unchecked_cluster(options: ClusterOptions, test: impl AsyncFnOnce(&mut Cluster) -> Result<()>) {
    run_on_new_cluster(options, test);
}

fn run_on_new_cluster(options: ClusterOptions, test: impl AsyncFnOnce(&mut Cluster) -> Result<()>) {
    let _permit = Permit::take();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let done = runtime.block_on(async {
        let work = async {
            let mut cluster = Cluster::start(options).await?;
            test(&mut cluster).await?;
            cluster.close().await
        };
        tokio::time::timeout(limits::TEST, work).await.unwrap_or_else(|_| bail!("not done after {:?}", limits::TEST))
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    if let Err(error) = done {
        panic!("{error:?}");
    }
}

/// Polls `poll` until it returns `Some`, for at most `timeout`. Errors are retried, and the last one is returned on
/// timeout.
pub(crate) async fn until<T>(
    what: &str,
    timeout: Duration,
    mut poll: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<T> {
    let began = Instant::now();
    let mut last = None;
    loop {
        match tokio::time::timeout(timeout, poll()).await {
            Ok(Ok(Some(answer))) => return Ok(answer),
            Ok(Ok(None)) => {}
            Ok(Err(error)) => last = Some(error),
            Err(_) => {}
        }
        if began.elapsed() > timeout {
            return Err(last.unwrap_or_else(|| anyhow!("not yet")).context(format!("waited {timeout:?} for {what}")));
        }
        tokio::time::sleep(limits::POLL_INTERVAL).await;
    }
}

impl Cluster {
    async fn start(options: ClusterOptions) -> Result<Self> {
        let place = options.place.map_or_else(std::env::temp_dir, Path::to_owned);
        let directory = tempfile::Builder::new().prefix("remuda-cluster-").tempdir_in(place)?;
        let ports = Ports::take()?;
        let links = if options.proxied { Some(Links::serve(directory.path(), &ports).await?) } else { None };
        let replicas: Result<Vec<_>> =
            (1..=REPLICAS).map(|id| shape::replica(directory.path(), &ports, id, options)).collect();
        let mut replicas = replicas?;
        let mut clocks = Vec::new();
        if options.fake_clocks {
            let library = wall::library().context("there is no libfaketime")?;
            for replica in &mut replicas {
                let clock = WallClock::new(directory.path(), &replica.name)?;
                replica.set(clock.environment(&library));
                clocks.push(clock);
            }
        }
        let mut workers = 0;
        let mut agents = Vec::new();
        for (id, count) in (1..).zip(options.agents) {
            agents.push(shape::agent(directory.path(), &ports, id, workers + 1..=workers + count)?);
            workers += count;
        }
        if let Some(program) = options.program {
            replicas.iter_mut().chain(&mut agents).for_each(|process| process.upgrade(program.to_owned()));
        }
        let client = Client::new((1..=REPLICAS).map(|id| ports.client(id)))?;
        let recorder = Recorder::new(&client);
        let mut cluster = Self {
            replicas,
            agents,
            client,
            links,
            clocks,
            ports,
            recorder,
            directory,
            workers: usize::from(workers),
            jobs: AtomicU64::new(0),
            passed: false,
        };
        for replica in &mut cluster.replicas {
            replica.start(options.replica_failpoints)?;
        }
        cluster.make_pool((options.pool)(cluster.directory.path())).await?;
        for agent in &mut cluster.agents {
            agent.start(options.agent_failpoints)?;
        }
        cluster.all_available().await?;
        Ok(cluster)
    }

    async fn make_pool(&self, spec: v1::PoolSpec) -> Result<()> {
        until("a leader and a pool", limits::WAIT, async || {
            let spec = Some(spec.clone());
            let request = v1::CreatePoolRequest { pool_id: "default".into(), spec, ..Default::default() };
            match self.client.write(request).await {
                Err(error) if error.code() != tonic::Code::AlreadyExists => Err(error.into()),
                _ => Ok(Some(())),
            }
        })
        .await
    }

    /// Waits until every worker is Available.
    pub(crate) async fn all_available(&self) -> Result<Vec<v1::Worker>> {
        until("every worker to be Available", limits::WAIT, async || {
            let request = v1::ListWorkersRequest { parent: POOL.into(), page_size: 100, ..Default::default() };
            let workers = self.client.list(request).await?.workers;
            let states: Vec<_> = workers.iter().map(|worker| (worker.name.clone(), worker.state())).collect();
            let all = states.len() == self.workers && states.iter().all(|(_, s)| *s == v1::worker::State::Available);
            ensure!(all, "{states:?}");
            Ok(Some(workers))
        })
        .await
    }

    /// Replaces the cluster's client, for example after a change that locks the old one out. Only calls made from this
    /// point on are recorded and checked.
    pub(crate) fn switch_client(&mut self, client: Client) {
        self.recorder = Recorder::new(&client);
        self.client = client;
    }

    /// Waits until the cluster reports a leader other than `except`, and returns its zero-based index.
    pub(crate) async fn leader(&self, except: Option<usize>) -> Result<usize> {
        until("a leader", limits::WAIT, async || {
            let status = self.client.ask(v1::GetClusterStatusRequest {}).await?;
            let leader = usize::try_from(status.leader_id)?.checked_sub(1);
            Ok(leader.filter(|leader| Some(*leader) != except))
        })
        .await
    }

    /// Returns the client endpoint of the replica with the given zero-based index.
    pub(crate) fn endpoint(&self, replica: usize) -> String {
        self.ports.client(u16::try_from(replica).expect("three replicas") + 1)
    }

    /// Returns the client endpoints of all replicas, separated by commas as the CLI expects.
    pub(crate) fn endpoints(&self) -> String {
        (0..usize::from(REPLICAS)).map(|replica| self.endpoint(replica)).collect::<Vec<_>>().join(",")
    }

    /// Returns the temporary directory that contains all files of this cluster.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Acquires a worker for a new job with a one-minute lease that is not renewed.
    pub(crate) async fn acquire(&self) -> Result<LeaseKey> {
        self.acquire_for(Duration::from_secs(60)).await
    }

    /// Acquires a worker for a new job with a lease of `ttl` that is not renewed.
    pub(crate) async fn acquire_for(&self, ttl: Duration) -> Result<LeaseKey> {
        let job = format!("job-{}", self.jobs.fetch_add(1, Ordering::Relaxed));
        let wait = Duration::from_secs(20);
        let mut acquire = Acquire::new(POOL, job.parse()?).wait(wait);
        acquire.ttl = Some(ttl);
        let asked = self.recorder.call_start();
        let (key, _) = self.client.acquire_unheld(&acquire).await.context("acquire")?;
        self.record_acquire(asked, &key, wait);
        Ok(key)
    }

    /// Records a successful acquire in the history.
    pub(crate) fn record_acquire(&self, asked: CallStart, key: &LeaseKey, wait: Duration) {
        let call = Call::Acquire {
            pool: "default".into(),
            job: key.job.to_string(),
            wait_ms: u64::try_from(wait.as_millis()).expect("short"),
            any: true,
        };
        let effect = Effect::Granted { worker: key.worker.to_string(), epoch: key.epoch };
        self.recorder.record_success(asked, call, key.granted_revision, effect, 0);
    }

    /// Returns a worker without waiting for it to be cleaned, and records the call in the history.
    pub(crate) async fn begin_return(&self, key: &LeaseKey) -> Result<v1::ReturnWorkerResponse> {
        let request = v1::ReturnWorkerRequest {
            worker: key.worker.to_string(),
            job_id: key.job.to_string(),
            epoch: key.epoch,
            secret: key.secret.bytes().to_vec(),
            outcome: v1::JobOutcome::Success.into(),
            request: None,
            exit_code: None,
            not_started: false,
        };
        let asked = self.recorder.call_start();
        let answered = self.client.write_with(Patience::within(limits::WAIT), request).await.context("return")?;
        let header = answered.answer.header.clone().context("every answer has a header")?;
        let call = Call::Return {
            worker: key.worker.to_string(),
            job: key.job.to_string(),
            epoch: key.epoch,
            declared: false,
        };
        // The response must carry the revision at which the return began, even after retries and leader changes.
        let events = self.events_of("WORKER_RETURNING", key).await?;
        let began = events.iter().find(|event| event.return_name == answered.answer.return_name);
        let began =
            began.with_context(|| format!("{} was acknowledged and has no event", answered.answer.return_name))?;
        ensure!(began.revision == header.revision, "{header:?} {began:?}");
        let effect = Effect::Returned { return_id: key.epoch };
        self.recorder.record_success(asked, call, header.revision, effect, header.served_by);
        Ok(answered.answer)
    }

    /// Waits until the return has finished, and returns its record.
    pub(crate) async fn wait_for_return(&self, return_name: &str) -> Result<v1::Return> {
        Ok(self.client.finish_return(return_name, limits::WAIT).await?)
    }

    /// Returns the start timestamp for a call that the test makes and records itself.
    pub(crate) fn call_start(&self) -> CallStart {
        self.recorder.call_start()
    }

    /// Starts a shell script as the lease's job.
    pub(crate) async fn start_job(&self, key: &LeaseKey, script: &str) -> Result<Execution> {
        let execution = self.client.execution(key)?;
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        execution.start(command, Default::default(), false).await.context("start of the job")?;
        Ok(execution)
    }

    /// Runs a shell script as the lease's job and waits for it to exit. Fails if the exit code is not 0.
    pub(crate) async fn run_job(&self, key: &LeaseKey, script: &str) -> Result<()> {
        let execution = self.start_job(key, script).await?;
        let mut attachment = execution.attach();
        while let Some(part) = attachment.next().await {
            if let Output::Exit(status) = part? {
                ensure!(status.code == 0, "the job ended with {status:?}");
                return Ok(());
            }
        }
        bail!("the job's output ended without its exit")
    }

    /// Waits for the leader's next tick entry, so that nothing is written during the following second. If no deadline
    /// is pending, ticks are ten seconds apart.
    pub(crate) async fn tick(&self) -> Result<()> {
        let revision = async || -> Result<u64> {
            let answer = self.client.ask(v1::ListPoolsRequest::default()).await?;
            Ok(answer.header.context("every answer has a header")?.revision)
        };
        let before = revision().await?;
        until("a tick", limits::WAIT, async || Ok((revision().await? > before).then_some(()))).await
    }

    /// Returns all events that the cluster has recorded so far.
    pub(crate) async fn events(&self) -> Result<Vec<v1::Event>> {
        crate::history::all_events(&self.client).await
    }

    /// Returns the events of the given kind for the lease's worker.
    pub(crate) async fn events_of(&self, kind: &str, key: &LeaseKey) -> Result<Vec<v1::Event>> {
        let worker = key.worker.to_string();
        Ok(self.events().await?.into_iter().filter(|event| event.kind == kind && event.worker == worker).collect())
    }

    /// Waits until all replicas report the same revision and digest. All replicas must be running, and nothing may
    /// write meanwhile.
    pub(crate) async fn wait_for_convergence(&self) -> Result<()> {
        until("all replicas to have one state", limits::WAIT, async || {
            let status = self.client.ask(v1::GetClusterStatusRequest {}).await?;
            let states: Vec<_> = status.replicas.iter().map(|replica| (replica.applied, &replica.digest)).collect();
            let alike = states.len() == usize::from(REPLICAS) && states.windows(2).all(|pair| pair[0] == pair[1]);
            ensure!(alike && !states[0].1.is_empty(), "{states:?}");
            Ok(Some(()))
        })
        .await
    }

    /// Waits for the cluster to settle, and then checks the transition logs and the recorded history against the
    /// guarantees.
    async fn check_guarantees(&self) -> Result<()> {
        let workers = self.all_available().await?;
        self.wait_for_convergence().await?;
        let events = self.events().await?;
        // Skip the log check if a replica was restarted, since a leader may have died before logging some transitions.
        if self.replicas.iter().all(|replica| replica.pids().len() == 1) {
            // A replica logs a transition shortly after applying it, so the check may need retries.
            until("every transition to be logged", limits::WAIT, async || {
                transition_log::check(&self.replicas, &events).map(Some)
            })
            .await?;
        }
        self.recorder.check_guarantees(events, &workers)
    }

    /// Stops all processes and checks that none are left behind.
    async fn close(mut self) -> Result<()> {
        for agent in self.agents.iter_mut().filter(|agent| agent.runs()) {
            agent.signal(Signal::TERM)?;
        }
        for agent in self.agents.iter_mut().filter(|agent| agent.runs()) {
            let status = agent.ended(limits::STOP).await?;
            ensure!(status.success(), "{} ended with {status}", agent.name);
        }
        for replica in &mut self.replicas {
            replica.kill()?;
        }
        let left = leftovers(self.directory.path());
        ensure!(left.is_empty(), "left behind: {left:?}");
        self.passed = true;
        Ok(())
    }

    fn format_logs(&self) -> String {
        let mut text = String::new();
        for process in self.replicas.iter().chain(&self.agents) {
            let _ = writeln!(text, "---- {} marks {:?}\n{}", process.name, process.marks(), process.tail());
        }
        text
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !self.passed {
            eprintln!("{}", self.format_logs());
        }
        for process in self.agents.iter_mut().chain(&mut self.replicas) {
            let _ = process.kill();
        }
        if !self.clocks.is_empty() {
            self.replicas.iter().flat_map(Process::pids).copied().for_each(wall::forget);
        }
        if self.passed {
            return;
        }
        // Supervisors and jobs are designed to outlive their agent, so they must be killed separately.
        for pid in leftovers(self.directory.path()) {
            if let Some(pid) = rustix::process::Pid::from_raw(pid) {
                let _ = rustix::process::kill_process(pid, Signal::KILL);
            }
        }
    }
}

/// Returns the PIDs of processes whose working directory is inside `directory` or whose command line mentions it.
pub(crate) fn leftovers(directory: &Path) -> Vec<i32> {
    let name = directory.display().to_string();
    let processes = procfs::process::all_processes().into_iter().flatten().flatten();
    let ours = processes.filter(|process| {
        let there = process.cwd().is_ok_and(|cwd| cwd.starts_with(directory));
        there || process.cmdline().is_ok_and(|args| args.iter().any(|word| word.contains(&name)))
    });
    ours.map(|process| process.pid).collect()
}

/// Returns the PIDs of processes whose command line contains `word`.
pub(crate) fn processes_with(word: &str) -> Vec<i32> {
    let processes = procfs::process::all_processes().into_iter().flatten().flatten();
    let ours = processes.filter(|process| process.cmdline().is_ok_and(|args| args.iter().any(|w| w.contains(word))));
    ours.map(|process| process.pid).collect()
}
