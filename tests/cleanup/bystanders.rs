//! Runs processes of the agent's own user next to dirty jobs, and checks that cleaning sends them no signal.
//!
//! A seed chooses the agent, the dirty job and the bystanders of each run. A bystander is a shell that exits with zero
//! when its input ends, and with another status if it has received a signal.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::{self, TestCluster};
use crate::kind::{AgentSetup, Expected, Kind};
use crate::{catalog, trial};

const SETUPS: [AgentSetup; 4] = [AgentSetup::User, AgentSetup::BareUser, AgentSetup::Bare, AgentSetup::Strong];

/// The dirty jobs that are left out, because each takes a whole CPU or fills the disk.
const EXPENSIVE_KINDS: [&str; 2] = ["memory-hog", "output-that-never-ends"];

/// The ways in which a bystander uses the job's working directory, which is `$work`.
struct Role {
    name: &'static str,
    script: &'static str,
    /// Whether the bystander starts before the job.
    is_older: bool,
    /// Whether the receipt must name the bystander itself.
    is_named: bool,
}

const ROLES: [Role; 4] = [
    Role { name: "new shell in the directory", script: "cd $work", is_older: false, is_named: true },
    Role { name: "old shell in the directory", script: "cd $work", is_older: true, is_named: true },
    Role { name: "editor with an open file", script: "exec 3> $work/.notes.swp", is_older: false, is_named: true },
    Role {
        name: "process group of a busy shell in the directory",
        script: r#"(cd $work; trap 'exit 9' HUP TERM CONT; echo; while :; do ls > /dev/null 2>&1; done) &
            busy=$!; read -r _; kill -0 $busy || exit 8; kill -KILL $busy; wait; exit 0"#,
        is_older: true,
        is_named: false,
    },
];

struct Bystander {
    role: &'static Role,
    shell: Child,
}

impl Bystander {
    fn start(role: &'static Role, setup: AgentSetup) -> Result<Self> {
        let script = format!("trap 'exit 9' HUP INT TERM CONT; read -r work; {}; echo; read -r _; exit 0", role.script);
        let mut shell = Command::new("setsid");
        shell.args(["sh", "-c", &script]).current_dir("/").stdin(Stdio::piped()).stdout(Stdio::piped());
        if let Some(user) = cluster::user(setup) {
            shell.uid(user).gid(user);
        }
        Ok(Self { role, shell: shell.spawn()? })
    }

    /// Tells the bystander where the job works, and waits until it uses that directory.
    fn visit(&mut self, work: &Path) -> Result<()> {
        writeln!(self.shell.stdin.as_mut().context("the input")?, "{}", work.display())?;
        let ready = BufReader::new(self.shell.stdout.as_mut().context("the output")?).read_line(&mut String::new())?;
        ensure!(ready > 0, "the {} did not start", self.role.name);
        Ok(())
    }
}

/// Performs one run for each seed.
pub(crate) fn run(seeds: std::ops::Range<u64>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let cluster = TestCluster::start(SETUPS.into_iter(), Vec::new()).await?;
        for seed in seeds.clone() {
            run_seed(&cluster, seed).await.with_context(|| format!("seed {seed}"))?;
        }
        eprintln!("no bystander got a signal in {} runs", seeds.count());
        cluster.close().await
    })
}

async fn run_seed(cluster: &TestCluster, seed: u64) -> Result<()> {
    let mut random = StdRng::seed_from_u64(seed);
    let setup = SETUPS[random.random_range(0..SETUPS.len())];
    let is_cleaned = |kind: &&Kind| kind.expected == Expected::Cleaned && kind.expected_uncontained.is_none();
    let kinds = catalog::processes::KINDS.iter().filter(is_cleaned);
    let kinds: Vec<_> = kinds.filter(|kind| kind.runs_on(setup) && !EXPENSIVE_KINDS.contains(&kind.name)).collect();
    let kind = kinds[random.random_range(0..kinds.len())];
    let chosen = random.random_range(1..1_u32 << ROLES.len());
    let roles = || ROLES.iter().enumerate().filter(|(index, _)| chosen & (1 << index) != 0).map(|(_, role)| role);
    let start = |is_older| roles().filter(move |role| role.is_older == is_older).map(|it| Bystander::start(it, setup));

    cluster.available(setup).await?;
    let mut bystanders = start(true).collect::<Result<Vec<_>>>()?;
    let (key, _) = trial::run_job(cluster, setup, kind.script).await?;
    bystanders.extend(start(false).collect::<Result<Vec<_>>>()?);
    let work = work_directory(cluster, setup, key.epoch)?;
    bystanders.iter_mut().try_for_each(|bystander| bystander.visit(&work))?;

    let evidence = trial::evidence(&trial::return_worker(cluster, &key).await?);
    let context = format!("next to {} on {}: {evidence}", kind.name, setup.name());
    for Bystander { role, mut shell } in bystanders {
        let status = shell.wait()?;
        ensure!(status.success(), "the {} ended with {status} {context}", role.name);
        let is_named = evidence.contains(&format!("sh({})", shell.id()));
        ensure!(is_named || !role.is_named, "the {} was not reported {context}", role.name);
    }
    cluster.available(setup).await.map(drop).context(context)
}

fn work_directory(cluster: &TestCluster, setup: AgentSetup, epoch: u64) -> Result<PathBuf> {
    let worker = format!("{}.{}", setup.name(), cluster.worker_name(setup)?);
    Ok(cluster::setup_dir(setup).join(format!("state/workers/{worker}/leases/{epoch}/work")))
}
