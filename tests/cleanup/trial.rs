//! Runs one kind of dirty job on one agent, and compares the host before the job and after the return.
//!
//! # Invariants
//! * A trial fails if the observer never sees the job's leftovers, because it would prove nothing. The exception is
//!   leftovers that are private to a contained job.
//! * Whatever the verdict, the next trial starts on a host that looks the same as it did before this one.

use std::collections::HashMap;
use std::fmt;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use remuda_client::{Acquire, LeaseKey};
use remuda_wire::v1;
use remuda_wire::v1::worker::State;
use rustix::fs::{Mode, OFlags, RenameFlags};

use crate::cluster::{self, TestCluster, limits, until};
use crate::isolation;
use crate::kind::{AgentSetup, Expected, Kind, Needs, PRELUDE};
use crate::observer::{self, Snapshot};

/// How long the host may take to look clean after the return has finished. The agent is done by then, but the kernel
/// may still be closing a socket or reaping a process.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The command with which a job kills its supervisor. In a fresh root this kills the whole job before it can report its
/// status.
const KILLS_PARENT: &str = "kill -KILL $PPID";

/// The ways in which a setup's jobs are isolated from their agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Contained {
    /// Whether jobs run under their own uid.
    user: bool,
    /// Whether jobs have their own mount, pid and IPC namespaces.
    namespaces: bool,
}

/// The result of a trial that passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The worker is Available, and there are no leftovers.
    Cleaned,
    /// The worker is Available, and its receipt names the leftovers.
    Reported,
    /// The worker is in Maintenance, as expected. The fields are the reason code and an explanation of why no agent
    /// could clean it.
    Maintenance(&'static str, &'static str),
    /// The job was not permitted to create its leftovers, and its attempt left nothing behind.
    Refused(String),
    /// The trial was skipped for the given reason.
    Skipped(String),
}

impl fmt::Display for Verdict {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Cleaned => to.write_str("cleaned"),
            Verdict::Reported => to.write_str("reported"),
            Verdict::Maintenance(reason, why) => write!(to, "in Maintenance: {reason}; {why}"),
            Verdict::Refused(what) => write!(to, "cleaned; the job may not {what}"),
            Verdict::Skipped(why) => write!(to, "skipped: {why}"),
        }
    }
}

/// Runs one kind of dirty job on one agent setup, and checks the result of its return.
pub(crate) async fn trial(cluster: &mut TestCluster, setup: AgentSetup, kind: &Kind) -> Result<Verdict> {
    cluster.available(setup).await?;
    let contained = contained(cluster, setup).await?;
    let is_fresh = setup == AgentSetup::Fresh;
    if kind.needs == Needs::Containment && !(contained.user && contained.namespaces) && !is_fresh {
        return Ok(Verdict::Skipped("jobs share a uid and namespaces with the agent".to_owned()));
    }
    let mut spec = TestCluster::spec(setup);
    (kind.configure_pool)(&mut spec);
    if let Some(cleaning) = spec.cleaning.as_mut().filter(|cleaning| is_fresh && !cleaning.steps.is_empty()) {
        let name = "root".to_owned();
        let timeout = Duration::from_secs(1).try_into().ok();
        cleaning.steps.insert(1, v1::Step { name, kind: v1::step::Kind::Root.into(), timeout, ..Default::default() });
    }
    let kind = &Kind {
        expected: if contained == Contained::default() {
            kind.expected_uncontained.unwrap_or(kind.expected)
        } else {
            kind.expected
        },
        ..*kind
    };
    let has_custom_spec = spec != TestCluster::spec(setup);
    if has_custom_spec {
        cluster.set_pool_spec(setup, spec).await?;
    }
    if kind.needs_warmup {
        let (key, _) = run_job(cluster, setup, "dirty").await.context("a job that does nothing")?;
        let returned = return_worker(cluster, &key).await?;
        cluster.available(setup).await.with_context(|| evidence(&returned))?;
    }
    let observed_paths = cluster.observed_paths();
    // A new agent builds a trial root from its template. Wait until the kernel has collected the zombies and keys from
    // that.
    let is_over = |snapshot: &Snapshot| {
        !is_fresh || !snapshot.iter().any(|it| it.starts_with("zombie") || it.starts_with("keys"))
    };
    let mut before =
        until("a quiet host", async || Ok(Some(observer::take_snapshot(&observed_paths)?).filter(is_over))).await?;
    // A process of the previous trial may not have been reaped yet. It must be gone by the end of this one.
    before.retain(|line| !line.starts_with("zombie"));
    let (key, status) = run_job(cluster, setup, kind.script).await?;
    let symlink_race = if kind.symlink_race { Some(SymlinkSwapper::begin(setup)?) } else { None };
    // Only the processes and the directory of a fresh root are visible from the host.
    let has_process = kind.observed_as.starts_with("process dirt") && !kind.script.contains(KILLS_PARENT);
    let is_visible = !is_fresh || kind.setups == [AgentSetup::Fresh] || has_process;
    if status == "dirty" && is_visible && (kind.hidden_because.is_empty() || !contained.namespaces) {
        wait_for_leftovers(cluster, kind, &before).await?;
    }
    let returned = return_worker(cluster, &key).await;
    let swaps = symlink_race.map_or(1, SymlinkSwapper::stop);
    ensure!(swaps > 0, "no symlink was swapped in while the directory was being deleted");
    let returned = returned?;
    let worker = cluster.worker(setup).await?;
    // Leftovers disappear together with a fresh root, so only failing hooks and health checks can lead to Maintenance
    // there.
    let is_gone = is_fresh && !kind.tests_checks();
    let verdict = if status == "dirty" && !is_gone {
        check_result(cluster, kind, &before, &returned, &worker).await?
    } else {
        ensure!(worker.state() == State::Available, "after a job that did nothing: {:?}", worker.maintenance);
        wait_until_clean(cluster, &before).await.context("AVAILABLE WITH LEFTOVERS from the job's failed attempt")?;
        Verdict::Cleaned
    };
    if has_custom_spec {
        cluster.set_pool_spec(setup, TestCluster::spec(setup)).await?;
    }
    if let Verdict::Maintenance(..) = verdict {
        repair(cluster, setup, kind, &worker).await?;
    } else if verdict == Verdict::Reported {
        isolation::run_shell(kind.repair_script)?;
    }
    // The agent may accept a new baseline after a repair, but the observer still expects the original snapshot.
    wait_until_clean(cluster, &before).await.context("afterwards")?;
    Ok(match status.split_once(' ') {
        Some(("lacks", what)) => Verdict::Skipped(format!("this host has no {what}")),
        Some(("refused", what)) => Verdict::Refused(what.to_owned()),
        _ => verdict,
    })
}

/// Leases the setup's worker, runs `script` on it and waits until the job reports its status. Returns the lease key and
/// that status.
pub(crate) async fn run_job(cluster: &TestCluster, setup: AgentSetup, script: &str) -> Result<(LeaseKey, String)> {
    let status_file = cluster::status_dir().join("word");
    for entry in std::fs::read_dir(cluster::status_dir())? {
        std::fs::remove_file(entry?.path())?;
    }
    let pool = format!("pools/{}", setup.name());
    let mut acquire = Acquire::new(pool, format!("job-{}", rand::random::<u64>()).parse()?).wait(limits::TIMEOUT);
    acquire.selector = format!("made={}", cluster.worker_name(setup)?);
    acquire.ttl = Some(2 * limits::TIMEOUT);
    let (key, _) = cluster.client.acquire_unheld(&acquire).await.context("acquire")?;
    let worker = key.worker.bare().to_owned();
    let path = std::env::var("PATH").unwrap_or_default();
    let env = HashMap::from([
        ("SAID".to_owned(), cluster::status_dir().display().to_string()),
        ("OUTSIDE".to_owned(), cluster::outside(setup).display().to_string()),
        ("SCRATCH".to_owned(), cluster::scratch(setup, &worker).display().to_string()),
        ("CLOCK".to_owned(), cluster::clock(setup).display().to_string()),
        ("PATH".to_owned(), path),
    ]);
    let is_fresh = setup == AgentSetup::Fresh;
    let tools = format!(
        "mkdir {0} && mount -t mqueue dirt {0} && ln -s /usr/bin/setpriv /mnt/setuid || exit 1\n",
        isolation::MQUEUE_DIR
    );
    let command =
        ["sh", "-c", &format!("{PRELUDE}{}{script}", if is_fresh { &tools } else { "" })].map(str::to_owned).to_vec();
    let execution = cluster.client.execution(&key)?;
    execution.start(command, env, false).await.context("start of the job")?;
    let status = until("the job to report its status", async || {
        let is_over = is_fresh && script.contains(KILLS_PARENT) && execution.status().await?.exit.is_some();
        Ok(std::fs::read_to_string(&status_file).ok().or_else(|| is_over.then(|| "dirty".to_owned())))
    });
    let status = status.await;
    let status = match status {
        Ok(status) => status.trim().to_owned(),
        Err(error) => {
            let standing = execution.status().await;
            return Err(error.context(format!("the job: {standing:?}")));
        }
    };
    ensure!(status == "dirty" || status.contains(' '), "unexpected job status {status:?}");
    Ok((key, status))
}

/// Waits until the observer actually sees the job's leftovers, rather than relying on the job's own report.
async fn wait_for_leftovers(cluster: &TestCluster, kind: &Kind, before: &Snapshot) -> Result<()> {
    let observed_paths = cluster.observed_paths();
    let begun = Instant::now();
    loop {
        let during = observer::differences(before, &observer::take_snapshot(&observed_paths)?);
        if during.iter().any(|line| line.contains(kind.observed_as)) {
            return Ok(());
        }
        ensure!(
            begun.elapsed() < SETTLE_TIMEOUT,
            "expected the observer to see {:?}, got {during:#?}",
            kind.observed_as
        );
        tokio::time::sleep(limits::POLL_INTERVAL).await;
    }
}

/// Returns the worker and waits for the return to finish.
pub(crate) async fn return_worker(cluster: &TestCluster, key: &LeaseKey) -> Result<v1::Return> {
    let name = cluster.client.begin_return(key, v1::JobOutcome::Success).await.context("return")?;
    Ok(cluster.client.wait_return(&name, 2 * limits::TIMEOUT).await?)
}

async fn check_result(
    cluster: &TestCluster,
    kind: &Kind,
    before: &Snapshot,
    returned: &v1::Return,
    worker: &v1::Worker,
) -> Result<Verdict> {
    match worker.state() {
        State::Available if let Expected::Reported(text) = kind.expected => {
            ensure!(evidence(returned).contains(text), "the receipt lacks {text:?}: {}", evidence(returned));
            Ok(Verdict::Reported)
        }
        State::Available => {
            wait_until_clean(cluster, before)
                .await
                .with_context(|| format!("AVAILABLE WITH LEFTOVERS; {}", evidence(returned)))?;
            ensure!(
                kind.expected == Expected::Cleaned,
                "cleaned, instead of {:?}; {}",
                kind.expected,
                evidence(returned)
            );
            Ok(Verdict::Cleaned)
        }
        State::Maintenance => {
            let found = worker.maintenance.clone().context("a reason")?;
            let Expected::Maintenance { reason, evidence_text, why } = kind.expected else {
                bail!("in Maintenance ({} {}): {}", found.reason, found.subject, evidence(returned))
            };
            ensure!(
                found.reason == reason,
                "in Maintenance for {}, not {reason}: {}",
                found.reason,
                evidence(returned)
            );
            let text = format!("{} {} {}", found.subject, found.evidence, evidence(returned));
            ensure!(text.contains(evidence_text), "the evidence does not mention {evidence_text:?}: {text}");
            Ok(Verdict::Maintenance(reason, why))
        }
        other => bail!("{other:?}: {}", evidence(returned)),
    }
}

/// Waits until the host matches the snapshot `before`. The agent deletes large trees in the background after the worker
/// is Available, so these may take longer, provided that no job can enter them.
async fn wait_until_clean(cluster: &TestCluster, before: &Snapshot) -> Result<()> {
    let observed_paths = cluster.observed_paths();
    let begun = Instant::now();
    loop {
        let left = observer::differences(before, &observer::take_snapshot(&observed_paths)?);
        if left.is_empty() {
            return Ok(());
        }
        let settling =
            if left.iter().all(|line| observer::is_set_aside(line)) { limits::TIMEOUT } else { SETTLE_TIMEOUT };
        ensure!(begun.elapsed() < settling, "left: {left:#?}");
        tokio::time::sleep(limits::POLL_INTERVAL).await;
    }
}

/// Repairs the host as an operator would, resumes the worker and waits until it is Available.
async fn repair(cluster: &TestCluster, setup: AgentSetup, kind: &Kind, worker: &v1::Worker) -> Result<()> {
    if !kind.repair_script.is_empty() {
        let directory = cluster::setup_dir(setup).display().to_string();
        isolation::run_shell(&format!("HOMEFOLDER={directory}; {}", kind.repair_script))?;
    }
    let request = v1::ResumeWorkerRequest {
        name: worker.name.clone(),
        actor: "operator".into(),
        reason: "repaired".into(),
        ..Default::default()
    };
    cluster.client.write(request).await.context("resume")?;
    cluster.available(setup).await.map(drop)
}

/// Formats the step and probe results of a return's receipt for an error message.
pub(crate) fn evidence(returned: &v1::Return) -> String {
    let receipt = returned.receipt.clone().unwrap_or_default();
    let steps = receipt.steps.iter().map(|step| format!("{} {}: {}", step.name, step.left, step.evidence));
    let probes = receipt.probes.iter().map(|probe| format!("{}: {}", probe.name, probe.detail));
    steps.chain(probes).collect::<Vec<_>>().join(" | ")
}

/// Detects how a setup's jobs are contained, by running a job that reports its uid and namespaces. The result is
/// cached.
async fn contained(cluster: &mut TestCluster, setup: AgentSetup) -> Result<Contained> {
    if let Some(known) = cluster.contained(setup) {
        return Ok(known);
    }
    const PROBE_SCRIPT: &str =
        "say \"is $(id -u) $(readlink /proc/self/ns/mnt /proc/self/ns/pid /proc/self/ns/ipc | tr '\\n' ' ')\"";
    let (key, status) = run_job(cluster, setup, PROBE_SCRIPT).await?;
    return_worker(cluster, &key).await?;
    cluster.available(setup).await?;
    let mut mine = Vec::new();
    for kind in ["mnt", "pid", "ipc"] {
        mine.push(std::fs::read_link(format!("/proc/self/ns/{kind}"))?.display().to_string());
    }
    let (user, namespaces) = match status.split_whitespace().skip(1).collect::<Vec<_>>().as_slice() {
        [user, namespaces @ ..] if namespaces.len() == mine.len() => (user.parse::<u32>()?, namespaces.to_vec()),
        _ => bail!("unexpected output from the containment probe: {status:?}"),
    };
    let known = Contained {
        user: user != cluster::user(setup).unwrap_or(rustix::process::geteuid().as_raw()),
        namespaces: namespaces.iter().zip(&mine).all(|(theirs, mine)| theirs != mine),
    };
    ensure!(!setup.is_bare() || known == Contained::default(), "containment is disabled, but the job has {known:?}");
    cluster.set_contained(setup, known);
    Ok(known)
}

/// A thread outside the job that races with the agent's deletion. It holds the work directory open, so it can reach it
/// even after a move, and keeps exchanging a subdirectory for a symlink to the guarded directory.
struct SymlinkSwapper {
    done: Arc<AtomicBool>,
    swapping: std::thread::JoinHandle<u64>,
}

impl SymlinkSwapper {
    fn begin(setup: AgentSetup) -> Result<Self> {
        // A contained job sees a different absolute path, so it reports the path relative to the worker's directory.
        let work = std::fs::read_to_string(cluster::status_dir().join("work"))?;
        let mut workers = std::fs::read_dir(cluster::setup_dir(setup).join("state/workers"))?.flatten();
        let work = workers.find_map(|worker| Some(worker.path().join(work.trim())).filter(|work| work.is_dir()));
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory: OwnedFd = rustix::fs::open(work.context("the job's work directory")?, flags, Mode::empty())?;
        let done = Arc::new(AtomicBool::new(false));
        let guarded = cluster::outside(setup).join("guarded");
        let until = Arc::clone(&done);
        let swapping = std::thread::spawn(move || {
            let mut swaps = 0;
            while !until.load(Ordering::Relaxed) {
                let _ = rustix::fs::mkdirat(&directory, "inner", Mode::RWXU);
                let _ = rustix::fs::symlinkat(&guarded, &directory, "spare");
                let swap = rustix::fs::renameat_with(&directory, "inner", &directory, "spare", RenameFlags::EXCHANGE);
                swaps += u64::from(swap.is_ok());
            }
            swaps
        });
        Ok(Self { done, swapping })
    }

    fn stop(self) -> u64 {
        self.done.store(true, Ordering::Relaxed);
        self.swapping.join().unwrap_or(0)
    }
}
