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
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use remuda_client::Client;
use remuda_testbed::{Directory, Ports, Process, ReplicaOptions, ReplicaSet};
use remuda_tests::wall::{self, WallClock};
use remuda_wire::v1;
use rustix::process::Signal;

use crate::isolation::{self, TEST_ROOT};
use crate::kind::AgentSetup;
use crate::observer::ObservedPaths;
use crate::trial::Contained;

pub(crate) mod limits {
    use std::time::Duration;

    /// The timeout for anything that a test waits for. It allows for a heavily loaded machine.
    pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
    /// The interval at which tests poll for a condition.
    pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);
    /// How long an agent may take to shut down.
    pub(super) const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(15);
    /// The time that a job gets between SIGTERM and SIGKILL. Many kinds of job ignore SIGTERM, so this is most of their
    /// running time.
    pub(super) const STOP_GRACE: Duration = Duration::from_millis(300);
    /// The mount options of a setup's file system. A job must be able to fill it within a second, and it must hold the
    /// widest tree.
    pub(super) const TMPFS_OPTIONS: &str = "size=96m,nr_inodes=60k";
}

/// The uid of the unprivileged agents, which is that of `nobody`.
const UNPRIVILEGED_UID: u32 = 65_534;
/// The first port of the replicas. Fixed ports are safe, because the test has its own network namespace.
const FIRST_PORT: u16 = 20_000;

/// The running replicas and agents, and a client connected to them.
pub(crate) struct TestCluster {
    pub(crate) client: Client,
    agents: Vec<(AgentSetup, Process)>,
    set: ReplicaSet,
    /// The number of times that an agent setup has been created. It gives each new worker a unique name.
    setups_created: u32,
    /// The containment that each setup's jobs were found to have.
    contained: Vec<(AgentSetup, Contained)>,
    /// The setups whose agents use a fake clock that jobs can set.
    fake_clock: Vec<AgentSetup>,
}

/// Returns the root directory of an agent setup.
pub(crate) fn setup_dir(agent_setup: AgentSetup) -> PathBuf {
    Path::new(TEST_ROOT).join(agent_setup.name())
}

/// Returns the directory on the setup's file system that lies outside the worker and holds the guarded files.
pub(crate) fn outside(setup: AgentSetup) -> PathBuf {
    setup_dir(setup).join("outside")
}

/// Returns the directory in which jobs write their status.
pub(crate) fn status_dir() -> PathBuf {
    Path::new(TEST_ROOT).join("said")
}

/// Returns the worker's scratch directory, which the pool lists as an additional directory to clean.
pub(crate) fn scratch(setup: AgentSetup, worker: &str) -> PathBuf {
    setup_dir(setup).join("scratch").join(worker)
}

/// Returns the uid under which the setup's agent runs, or `None` if it runs as root.
pub(crate) fn user(setup: AgentSetup) -> Option<u32> {
    AgentSetup::USERS.contains(&setup).then_some(UNPRIVILEGED_UID)
}

/// Returns the directory that holds the fake clock files.
fn clocks() -> PathBuf {
    Path::new(TEST_ROOT).join("clocks")
}

/// Returns the path of the setup's fake clock, a file that contains an offset in seconds. Tests cannot change the real
/// clock, which the whole machine shares.
pub(crate) fn clock(setup: AgentSetup) -> PathBuf {
    clocks().join(setup.name()).with_added_extension("clock")
}

impl TestCluster {
    /// Starts the replicas and one agent per setup, and waits until each agent has an Available worker. The setups in
    /// `fake_clock` get a clock that jobs can set.
    pub(crate) async fn start(setups: impl Iterator<Item = AgentSetup>, fake_clock: Vec<AgentSetup>) -> Result<Self> {
        std::fs::create_dir_all(status_dir())?;
        std::fs::create_dir_all(clocks())?;
        isolation::run_shell(&format!("chmod 1777 {}", status_dir().display()))?;

        let directory = Directory::new_in(Path::new(TEST_ROOT), "cluster-")?;
        let ports = Ports::block(FIRST_PORT).context("the replicas' ports are in use")?;
        // Some agents run as an ordinary user.
        let tables = "[access]\nrequired = false\n[storage]\ndisk_reserve_bytes = 0\n";
        let options = ReplicaOptions { tables, ..ReplicaOptions::default() };
        let mut set = ReplicaSet::new(&isolation::program(), directory, ports, options)?;
        for replica in &mut set.replicas {
            start(replica, None)?;
        }

        let client = Client::new(&set.endpoints)?;
        let mut farm = Self { client, set, agents: Vec::new(), setups_created: 0, contained: Vec::new(), fake_clock };
        let mut wanted: Vec<AgentSetup> = Vec::new();
        for agent_setup in setups {
            if !wanted.contains(&agent_setup) {
                wanted.push(agent_setup);
            }
        }
        for agent_setup in wanted {
            farm.make_pool(agent_setup).await?;
            farm.create_setup(agent_setup).await?;
        }
        Ok(farm)
    }

    /// Returns the default settings of a setup's pool. A kind of job may override them.
    pub(crate) fn spec(setup: AgentSetup) -> v1::PoolSpec {
        let millis = |millis: u64| Duration::from_millis(millis).try_into().ok();
        let is_fresh = setup == AgentSetup::Fresh;
        let shown = |directory: PathBuf| directory.display().to_string();
        let root = v1::RootSettings {
            from: format!("{TEST_ROOT}/system"),
            show: vec!["/usr".to_owned(), "/etc/alternatives".to_owned(), shown(outside(setup))],
            // Create roots on demand, so that the observer sees none between jobs.
            on_demand: true,
            ..Default::default()
        };
        v1::PoolSpec {
            root: is_fresh.then_some(root),
            lease: Some(v1::LeaseSettings {
                ttl: millis(60_000),
                stop_grace: limits::STOP_GRACE.try_into().ok(),
                ..Default::default()
            }),
            cleaning: Some(v1::CleaningSettings {
                // Allow one attempt, so that a retry cannot hide a failed cleaning.
                attempts: 1,
                folders: [setup_dir(setup).join("scratch/{worker}")]
                    .into_iter()
                    .chain(is_fresh.then(status_dir))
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
    pub(crate) async fn set_pool_spec(&self, setup: AgentSetup, spec: v1::PoolSpec) -> Result<()> {
        let pool = v1::Pool { name: pool(setup), spec: Some(spec), ..Default::default() };
        self.client.write(v1::UpdatePoolRequest { pool: Some(pool), ..Default::default() }).await?;
        Ok(())
    }

    async fn make_pool(&self, setup: AgentSetup) -> Result<()> {
        until("a leader and a pool", async || {
            let spec = Some(Self::spec(setup));
            let request = v1::CreatePoolRequest { pool_id: setup.name().into(), spec, ..Default::default() };
            match self.client.write(request).await {
                Err(error) if error.code() != tonic::Code::AlreadyExists => Err(error.into()),
                _ => Ok(Some(())),
            }
        })
        .await
    }

    /// Creates a setup's file system, starts its agent and waits until its worker is Available.
    async fn create_setup(&mut self, setup: AgentSetup) -> Result<()> {
        self.setups_created += 1;
        let directory = setup_dir(setup);
        let name = format!("w-{}", self.setups_created);
        std::fs::create_dir_all(&directory)?;
        isolation::run_shell(&match setup {
            // Older kernels do not support id-mapped mounts on tmpfs, so use ext4.
            AgentSetup::Fresh => format!(
                "mkdir -p {TEST_ROOT}/system/etc {TEST_ROOT}/system/usr {TEST_ROOT}/system/var/spool/cron/crontabs && \
                 cd {TEST_ROOT}/system && cp -P --remove-destination /etc/passwd /etc/group etc && \
                 for link in bin lib lib64 sbin; do ln -sfn usr/$link $link; done && \
                 mkdir -p var/spool/cron/atjobs etc/cron.daily etc/systemd/system && truncate -s 128M ../{name}.img && \
                 mkfs.ext4 -qm0 -b 4096 -N 60000 ../{name}.img && mount -o loop ../{name}.img {}",
                directory.display()
            ),
            _ => format!("mount -t tmpfs -o mode=755,{} remuda-dirt {}", limits::TMPFS_OPTIONS, directory.display()),
        })?;
        let guarded = outside(setup).join("guarded");
        for directory in [&guarded, &scratch(setup, &name), &directory.join("state")] {
            std::fs::create_dir_all(directory)?;
        }
        std::fs::write(guarded.join("file"), "precious")?;
        isolation::run_shell(&format!("chmod 1777 {} {}", outside(setup).display(), scratch(setup, &name).display()))?;
        let user = user(setup);
        if user.is_some() {
            isolation::run_shell(&format!(
                "chown -R {UNPRIVILEGED_UID}:{UNPRIVILEGED_UID} {f}/state {f}/scratch",
                f = directory.display()
            ))?;
        }
        let mut text = format!(
            "endpoints = {:?}\nstate_dir = \"{}\"\n[[workers]]\npool = \"{}\"\nname = \"{name}\"\n\
             labels = {{ made = \"{name}\" }}\n",
            self.set.endpoints,
            directory.join("state").display(),
            setup.name(),
        );
        let shared = [status_dir(), outside(setup), isolation::MQUEUE_DIR.into()];
        text.insert_str(0, &format!("shared_paths = {shared:?}\n"));
        if setup.is_bare() {
            text.insert_str(0, "cgroup = \"off\"\ncontainment = \"off\"\n");
        }
        let mut agent = Process::new(&isolation::program(), "agent", &name, self.set.directory(), &text)?;
        if self.fake_clock.contains(&setup) {
            agent.set(fake_clock_env(setup)?);
        }
        start(&mut agent, user)?;
        self.agents.retain(|(agent_setup, _)| *agent_setup != setup);
        self.agents.push((setup, agent));
        self.available(setup).await.map(drop)
    }

    /// Destroys a setup after a failed trial, including its processes and mounts, and creates it again.
    pub(crate) async fn recreate_setup(&mut self, setup: AgentSetup) -> Result<()> {
        let Some(index) = self.agents.iter().position(|(agent_setup, _)| *agent_setup == setup) else {
            bail!("this agent setup is not running")
        };
        let (_, mut agent) = self.agents.remove(index);
        eprintln!("---- end of the agent's log\n{}", agent.tail());
        agent.kill()?;
        let state = setup_dir(setup).join("state").display().to_string();
        // Inside the test's pid namespace, every process other than the cluster's own belongs to the failed trial.
        let cluster_pids: Vec<u32> = self.processes();
        until("the failed trial's processes to end", async || {
            let mut left = 0;
            for pid in pids()? {
                if !cluster_pids.contains(&pid) {
                    left += 1;
                    let _ = rustix::process::Pid::from_raw(i32::try_from(pid)?)
                        .map(|pid| rustix::process::kill_process(pid, Signal::KILL));
                }
            }
            Ok((left == 0).then_some(()))
        })
        .await
        .with_context(|| state)?;
        self.set_pool_spec(setup, Self::spec(setup)).await?;
        // The recursive unmount also removes any mounts that the job left.
        isolation::run_shell(&format!("umount -R -l {}", setup_dir(setup).display()))?;
        isolation::run_shell(
            "find /tmp /var/tmp /dev/shm /var/spool -mindepth 1 -not -path '/var/spool/cron*' -delete",
        )?;
        self.create_setup(setup).await
    }

    /// Returns the pids of the agents, the replicas, this process and process 1.
    fn processes(&self) -> Vec<u32> {
        let agents = self.agents.iter().filter_map(|(_, agent)| agent.pid());
        let replicas = self.set.replicas.iter().filter_map(Process::pid);
        agents.chain(replicas).chain([1, std::process::id()]).collect()
    }

    /// Waits until the setup's worker is Available, and returns it.
    pub(crate) async fn available(&self, setup: AgentSetup) -> Result<v1::Worker> {
        until("an Available worker", async || {
            let worker = self.worker(setup).await?;
            ensure!(worker.state() == v1::worker::State::Available, "{worker:#?}");
            Ok(Some(worker))
        })
        .await
    }

    /// Returns the setup's current worker, which is the most recently created one.
    pub(crate) async fn worker(&self, setup: AgentSetup) -> Result<v1::Worker> {
        let request = v1::ListWorkersRequest { parent: pool(setup), page_size: 100, ..Default::default() };
        let workers = self.client.list(request).await?.workers;
        let name = format!("{}/workers/{}", pool(setup), self.worker_name(setup)?);
        let worker = workers.into_iter().find(|worker| worker.name == name);
        worker.context("no worker yet")
    }

    /// Returns the name of the setup's current worker. The agents of its earlier workers have been killed.
    pub(crate) fn worker_name(&self, setup: AgentSetup) -> Result<&str> {
        let (_, agent) = self.agents.iter().find(|(agent_setup, _)| *agent_setup == setup).context("an agent")?;
        Ok(&agent.name)
    }

    /// Returns the containment of the setup's jobs, or `None` if it has not been detected yet.
    pub(crate) fn contained(&self, setup: AgentSetup) -> Option<Contained> {
        self.contained.iter().find(|(agent_setup, _)| *agent_setup == setup).map(|(_, known)| *known)
    }

    /// Caches the detected containment of the setup's jobs.
    pub(crate) fn set_contained(&mut self, setup: AgentSetup, contained: Contained) {
        self.contained.push((setup, contained));
    }

    /// Returns the locations that the observer has to inspect.
    pub(crate) fn observed_paths(&self) -> ObservedPaths {
        let setups: Vec<AgentSetup> = self.agents.iter().map(|(agent_setup, _)| *agent_setup).collect();
        ObservedPaths {
            folders: setups
                .iter()
                .flat_map(|setup| [outside(*setup), setup_dir(*setup).join("scratch")])
                .chain([clocks()])
                .collect(),
            workers: setups.iter().map(|setup| setup_dir(*setup).join("state/workers")).collect(),
            group: isolation::group(),
        }
    }

    /// Stops all agents and replicas.
    pub(crate) async fn close(mut self) -> Result<()> {
        for (_, agent) in &mut self.agents {
            agent.stop(limits::AGENT_STOP_TIMEOUT).await?;
        }
        self.set.directory.discard_logs();
        Ok(())
    }
}

/// Returns the environment variables that make an agent use the setup's fake clock, which starts with no offset.
/// Returns none if libfaketime is missing, in which case the job reports that it lacks it.
fn fake_clock_env(setup: AgentSetup) -> Result<Vec<(&'static str, OsString)>> {
    let Some(library) = wall::library() else {
        ensure!(std::env::var_os("CI").is_none(), "there is no libfaketime; `.ci/deps integration` installs it");
        return Ok(Vec::new());
    };
    Ok(WallClock::new(&clocks(), setup.name())?.environment(&library))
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

fn pool(setup: AgentSetup) -> String {
    format!("pools/{}", setup.name())
}

fn pids() -> Result<Vec<u32>> {
    let names = std::fs::read_dir("/proc")?.flatten().map(|entry| entry.file_name());
    Ok(names.filter_map(|name| name.to_str()?.parse().ok()).collect())
}

/// Polls until the closure returns a value. Errors are retried, and the last one is returned on timeout.
pub(crate) async fn until<T>(what: &str, poll: impl AsyncFnMut() -> Result<Option<T>>) -> Result<T> {
    remuda_testbed::wait::until_async(what, limits::TIMEOUT, poll).await
}
