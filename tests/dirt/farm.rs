//! The test cluster for the dirty-job tests: three replicas, and one agent with one worker for each agent setup in use.
//!
//! Each setup has its own file system, which is small enough for a job to fill. It holds the agent's state, the pool's
//! scratch directory and the guarded files that no job may change.
//!
//! # Invariants
//! * After a trial fails, its setup is destroyed and recreated before the next trial.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use remuda_client::Client;
use remuda_testbed::{Process, settings};
use remuda_tests::wall::{self, WallClock};
use remuda_wire::v1;
use rustix::process::Signal;

use crate::isolation::{self, ROOM};
use crate::kind::Home;
use crate::observer::Places;
use crate::trial::Contained;

pub(crate) mod limits {
    use std::time::Duration;

    /// The timeout for anything that a test waits for. It allows for a heavily loaded machine.
    pub(crate) const WAIT: Duration = Duration::from_secs(30);
    /// The interval at which tests poll for a condition.
    pub(crate) const ASK: Duration = Duration::from_millis(20);
    /// How long an agent may take to shut down.
    pub(super) const STOP: Duration = Duration::from_secs(15);
    /// The time that a job gets between SIGTERM and SIGKILL. Many kinds of job ignore SIGTERM, so this is most of their
    /// running time.
    pub(super) const GRACE: Duration = Duration::from_millis(300);
    /// The mount options of a setup's file system. A job must be able to fill it within a second, and it must hold the
    /// widest tree.
    pub(super) const HOME: &str = "size=96m,nr_inodes=60k";
}

/// The uid of the unprivileged agents, which is that of `nobody`.
const USER: u32 = 65_534;
/// The number of replicas. A single replica would not exercise the leader's quorum communication.
const REPLICAS: u16 = 3;

/// The running replicas and agents, and a client connected to them.
pub(crate) struct Farm {
    pub(crate) client: Client,
    replicas: Vec<Process>,
    agents: Vec<(Home, Process)>,
    /// The number of times that an agent setup has been created. It gives each new worker a unique name.
    made: u32,
    /// The containment that each setup's jobs were found to have.
    contained: Vec<(Home, Contained)>,
    /// The setups whose agents use a fake clock that jobs can set.
    clocked: Vec<Home>,
}

/// Returns the root directory of an agent setup.
pub(crate) fn home(home: Home) -> PathBuf {
    Path::new(ROOM).join(home.name())
}

/// Returns the directory on the setup's file system that lies outside the worker and holds the guarded files.
pub(crate) fn outside(of: Home) -> PathBuf {
    home(of).join("outside")
}

/// Returns the directory in which jobs write their status.
pub(crate) fn said() -> PathBuf {
    Path::new(ROOM).join("said")
}

/// Returns the worker's scratch directory, which the pool lists as an additional directory to clean.
pub(crate) fn scratch(of: Home, worker: &str) -> PathBuf {
    home(of).join("scratch").join(worker)
}

/// Returns the uid under which the setup's agent runs, or `None` if it runs as root.
pub(crate) fn user(of: Home) -> Option<u32> {
    Home::USERS.contains(&of).then_some(USER)
}

/// Returns the directory that holds the fake clock files.
fn clocks() -> PathBuf {
    Path::new(ROOM).join("clocks")
}

/// Returns the path of the setup's fake clock, a file that contains an offset in seconds. Tests cannot change the real
/// clock, which the whole machine shares.
pub(crate) fn clock(of: Home) -> PathBuf {
    clocks().join(of.name()).with_added_extension("clock")
}

impl Farm {
    /// Starts the replicas and one agent per setup, and waits until each agent has an Available worker. The setups in
    /// `fake_clock` get a clock that jobs can set.
    pub(crate) async fn start(homes: impl Iterator<Item = Home>, clocked: Vec<Home>) -> Result<Self> {
        std::fs::create_dir_all(said())?;
        std::fs::create_dir_all(clocks())?;
        isolation::tool(&format!("chmod 1777 {}", said().display()))?;
        let mut replicas = (1..=REPLICAS).map(replica).collect::<Result<Vec<_>>>()?;
        for replica in &mut replicas {
            start(replica, None)?;
        }
        let client = Client::new((1..=REPLICAS).map(|id| address(id, CLIENT)))?;
        let mut farm = Self { client, replicas, agents: Vec::new(), made: 0, contained: Vec::new(), clocked };
        let mut wanted: Vec<Home> = Vec::new();
        for home in homes {
            if !wanted.contains(&home) {
                wanted.push(home);
            }
        }
        for home in wanted {
            farm.make_pool(home).await?;
            farm.settle(home).await?;
        }
        Ok(farm)
    }

    /// Returns the default settings of a setup's pool. A kind of job may override them.
    pub(crate) fn spec(of: Home) -> v1::PoolSpec {
        let millis = |millis: u64| Duration::from_millis(millis).try_into().ok();
        let (is_fresh, shown) = (of == Home::Fresh, |folder: PathBuf| folder.display().to_string());
        let root = v1::RootSettings {
            from: format!("{ROOM}/system"),
            show: vec!["/usr".to_owned(), "/etc/alternatives".to_owned(), shown(outside(of))],
            // Create roots on demand, so that the observer sees none between jobs.
            on_demand: true,
            ..Default::default()
        };
        v1::PoolSpec {
            root: is_fresh.then_some(root),
            lease: Some(v1::LeaseSettings {
                ttl: millis(60_000),
                stop_grace: limits::GRACE.try_into().ok(),
                ..Default::default()
            }),
            cleaning: Some(v1::CleaningSettings {
                // Allow one attempt, so that a retry cannot hide a failed cleaning.
                attempts: 1,
                folders: [home(of).join("scratch/{worker}")]
                    .into_iter()
                    .chain(is_fresh.then(said))
                    .map(shown)
                    .collect(),
                ..Default::default()
            }),
            // The test file system is smaller than the default free-space threshold.
            health: Some(v1::HealthSettings { disk_free_bytes: Some(8 << 20), ..Default::default() }),
            // Disable retries, so that a worker stays in Maintenance while the test inspects it.
            maintenance: Some(v1::MaintenanceSettings { retries: Some(0), ..Default::default() }),
            ..Default::default()
        }
    }

    /// Replaces the settings of a setup's pool.
    pub(crate) async fn set(&self, of: Home, spec: v1::PoolSpec) -> Result<()> {
        let pool = v1::Pool { name: pool(of), spec: Some(spec), ..Default::default() };
        self.client.write(v1::UpdatePoolRequest { pool: Some(pool), ..Default::default() }).await?;
        Ok(())
    }

    async fn make_pool(&self, of: Home) -> Result<()> {
        until("a leader and a pool", async || {
            let spec = Some(Self::spec(of));
            let request = v1::CreatePoolRequest { pool_id: of.name().into(), spec, ..Default::default() };
            match self.client.write(request).await {
                Err(error) if error.code() != tonic::Code::AlreadyExists => Err(error.into()),
                _ => Ok(Some(())),
            }
        })
        .await
    }

    /// Creates a setup's file system, starts its agent and waits until its worker is Available.
    async fn settle(&mut self, of: Home) -> Result<()> {
        self.made += 1;
        let (folder, name) = (home(of), format!("w-{}", self.made));
        std::fs::create_dir_all(&folder)?;
        isolation::tool(&match of {
            // Older kernels do not support id-mapped mounts on tmpfs, so use ext4.
            Home::Fresh => format!(
                "mkdir -p {ROOM}/system/etc {ROOM}/system/usr {ROOM}/system/var/spool/cron/crontabs && cd {ROOM}/system && \
                 cp -P --remove-destination /etc/passwd /etc/group etc && for link in bin lib lib64 sbin; do ln -sfn usr/$link $link; done && \
                 mkdir -p var/spool/cron/atjobs etc/cron.daily etc/systemd/system && truncate -s 128M ../{name}.img && \
                 mkfs.ext4 -qm0 -b 4096 -N 60000 ../{name}.img && mount -o loop ../{name}.img {}",
                folder.display()
            ),
            _ => format!("mount -t tmpfs -o mode=755,{} remuda-dirt {}", limits::HOME, folder.display()),
        })?;
        let guarded = outside(of).join("guarded");
        for folder in [&guarded, &scratch(of, &name), &folder.join("state")] {
            std::fs::create_dir_all(folder)?;
        }
        std::fs::write(guarded.join("file"), "precious")?;
        isolation::tool(&format!("chmod 1777 {} {}", outside(of).display(), scratch(of, &name).display()))?;
        let user = user(of);
        if user.is_some() {
            isolation::tool(&format!("chown -R {USER}:{USER} {f}/state {f}/scratch", f = folder.display()))?;
        }
        let mut text = format!(
            "endpoints = {:?}\nstate_dir = \"{}\"\n[[workers]]\npool = \"{}\"\nname = \"{name}\"\n\
             labels = {{ made = \"{name}\" }}\n",
            (1..=REPLICAS).map(|id| address(id, CLIENT)).collect::<Vec<_>>(),
            folder.join("state").display(),
            of.name(),
        );
        if of.is_bare() {
            text.insert_str(0, "cgroup = \"off\"\ncontainment = \"off\"\n");
        }
        let mut agent = Process::new(&isolation::program(), "agent", &name, Path::new(ROOM), &text)?;
        if self.clocked.contains(&of) {
            agent.set(clock_of(of)?);
        }
        start(&mut agent, user)?;
        self.agents.retain(|(home, _)| *home != of);
        self.agents.push((of, agent));
        self.available(of).await.map(drop)
    }

    /// Destroys a setup after a failed trial, including its processes and mounts, and creates it again.
    pub(crate) async fn renew(&mut self, of: Home) -> Result<()> {
        let Some(place) = self.agents.iter().position(|(home, _)| *home == of) else { bail!("this agent setup is not running") };
        let (_, mut agent) = self.agents.remove(place);
        eprintln!("---- end of the agent's log\n{}", agent.tail());
        agent.kill()?;
        let state = home(of).join("state").display().to_string();
        // Inside the test's pid namespace, every process other than the cluster's own belongs to the failed trial.
        let mine: Vec<u32> = self.processes();
        until("the failed trial's processes to end", async || {
            let mut left = 0;
            for pid in pids()? {
                if !mine.contains(&pid) {
                    left += 1;
                    let _ = rustix::process::Pid::from_raw(i32::try_from(pid)?)
                        .map(|pid| rustix::process::kill_process(pid, Signal::KILL));
                }
            }
            Ok((left == 0).then_some(()))
        })
        .await
        .with_context(|| state)?;
        self.set(of, Self::spec(of)).await?;
        // The recursive unmount also removes any mounts that the job left.
        isolation::tool(&format!("umount -R -l {}", home(of).display()))?;
        isolation::tool("find /tmp /var/tmp /dev/shm /var/spool -mindepth 1 -not -path '/var/spool/cron*' -delete")?;
        self.settle(of).await
    }

    /// Returns the pids of the agents, the replicas, this process and process 1.
    fn processes(&self) -> Vec<u32> {
        let agents = self.agents.iter().filter_map(|(_, agent)| agent.pid());
        let replicas = self.replicas.iter().filter_map(Process::pid);
        agents.chain(replicas).chain([1, std::process::id()]).collect()
    }

    /// Waits until the setup's worker is Available, and returns it.
    pub(crate) async fn available(&self, of: Home) -> Result<v1::Worker> {
        until("an Available worker", async || {
            let worker = self.worker(of).await?;
            ensure!(worker.state() == v1::worker::State::Available, "{worker:#?}");
            Ok(Some(worker))
        })
        .await
    }

    /// Returns the setup's current worker, which is the most recently created one.
    pub(crate) async fn worker(&self, of: Home) -> Result<v1::Worker> {
        let request = v1::ListWorkersRequest { parent: pool(of), page_size: 100, ..Default::default() };
        let workers = self.client.list(request).await?.workers;
        let name = format!("{}/workers/{}", pool(of), self.worker_name(of)?);
        let worker = workers.into_iter().find(|worker| worker.name == name);
        worker.context("no worker yet")
    }

    /// Returns the name of the setup's current worker. The agents of its earlier workers have been killed.
    pub(crate) fn worker_name(&self, of: Home) -> Result<&str> {
        let (_, agent) = self.agents.iter().find(|(home, _)| *home == of).context("an agent")?;
        Ok(&agent.name)
    }

    /// Returns the containment of the setup's jobs, or `None` if it has not been detected yet.
    pub(crate) fn contained(&self, of: Home) -> Option<Contained> {
        self.contained.iter().find(|(home, _)| *home == of).map(|(_, known)| *known)
    }

    /// Caches the detected containment of the setup's jobs.
    pub(crate) fn know_contained(&mut self, of: Home, contained: Contained) {
        self.contained.push((of, contained));
    }

    /// Returns the locations that the observer has to inspect.
    pub(crate) fn places(&self) -> Places {
        let homes: Vec<Home> = self.agents.iter().map(|(home, _)| *home).collect();
        Places {
            folders: homes.iter().flat_map(|of| [outside(*of), home(*of).join("scratch")]).chain([clocks()]).collect(),
            workers: homes.iter().map(|of| home(*of).join("state/workers")).collect(),
            group: isolation::group(),
        }
    }

    /// Stops all agents and replicas.
    pub(crate) async fn close(mut self) -> Result<()> {
        for (_, agent) in &mut self.agents {
            agent.signal(Signal::TERM)?;
            let status = agent.ended(limits::STOP).await?;
            ensure!(status.success(), "{} ended with {status}", agent.name);
        }
        self.replicas.iter_mut().try_for_each(Process::kill)
    }
}

/// Returns the environment variables that make an agent use the setup's fake clock, which starts with no offset.
/// Returns none if libfaketime is missing, in which case the job reports that it lacks it.
fn clock_of(of: Home) -> Result<Vec<(&'static str, OsString)>> {
    let Some(library) = wall::library() else {
        ensure!(std::env::var_os("CI").is_none(), "there is no libfaketime; `.ci/deps check` installs it");
        return Ok(Vec::new());
    };
    Ok(WallClock::new(&clocks(), of.name())?.environment(&library))
}

/// The offset of the client port within each replica's port range. Fixed ports are safe, because the test has its own
/// network namespace.
const CLIENT: u16 = 1;
const PEER: u16 = 2;
const ADMIN: u16 = 3;

fn address(replica: u16, port: u16) -> String {
    format!("127.0.0.1:{}", 20_000 + 10 * replica + port)
}

/// Writes a replica's configuration and returns its process, which is not started yet.
fn replica(id: u16) -> Result<Process> {
    let founder = |id| settings::founder(id, &address(id, PEER), &address(id, CLIENT));
    let (founders, name): (Vec<_>, _) = ((1..=REPLICAS).map(founder).collect(), format!("replica-{id}"));
    let listen = [CLIENT, PEER, ADMIN].map(|port| address(id, port));
    let text = settings::replica(Some(id.into()), &Path::new(ROOM).join(&name), &founders, listen);
    let text = text + "[storage]\ndisk_reserve_bytes = 0\n";
    Process::new(&isolation::program(), "server", &name, Path::new(ROOM), &text)
}

/// Starts a process as `user`, or as the current user if that is `None`.
fn start(process: &mut Process, user: Option<u32>) -> Result<u32> {
    process.start_with(|command| {
        // Jobs inherit their agent's environment, so do not pass on this process's failpoint settings.
        for name in ["REMUDA_FAILPOINTS", "REMUDA_FAILPOINT_MARKS", "REMUDA_FAILPOINT_GATE"] {
            command.env_remove(name);
        }
        if let Some(user) = user {
            command.uid(user).gid(user);
        }
        command.current_dir("/")
    })
}

fn pool(of: Home) -> String {
    format!("pools/{}", of.name())
}

fn pids() -> Result<Vec<u32>> {
    let names = std::fs::read_dir("/proc")?.flatten().map(|entry| entry.file_name());
    Ok(names.filter_map(|name| name.to_str()?.parse().ok()).collect())
}

/// Polls until the closure returns a value. Errors are retried, and the last one is returned on timeout.
pub(crate) async fn until<T>(what: &str, mut ask: impl AsyncFnMut() -> Result<Option<T>>) -> Result<T> {
    let begun = Instant::now();
    let mut last = None;
    loop {
        match ask().await {
            Ok(Some(answer)) => return Ok(answer),
            Ok(None) => {}
            Err(error) => last = Some(error),
        }
        if begun.elapsed() > limits::WAIT {
            let last = last.unwrap_or_else(|| anyhow!("not yet"));
            return Err(last.context(format!("waited {:?} for {what}", limits::WAIT)));
        }
        tokio::time::sleep(limits::ASK).await;
    }
}
