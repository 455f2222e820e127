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

use crate::farm::{self, Farm, limits, until};
use crate::isolation;
use crate::kind::{End, Home, Kind, Needs, PRELUDE};
use crate::observer::{self, Sight};

/// How long the host may take to look clean after the return has finished. The agent is done by then, but the kernel
/// may still be closing a socket or reaping a process.
const SETTLING: Duration = Duration::from_secs(3);

/// The command with which a job kills its supervisor. In a fresh root this kills the whole job before it can report its
/// status.
const KILLS_PARENT: &str = "kill -KILL $PPID";

/// The ways in which a setup's jobs are isolated from their agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Contained {
    /// Whether jobs run under their own uid.
    user: bool,
    /// Whether jobs have their own mount, pid and IPC namespaces.
    spaces: bool,
}

/// The result of a trial that passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The worker is Available, and there are no leftovers.
    Cleaned,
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
            Verdict::Maintenance(reason, why) => write!(to, "in Maintenance: {reason}; {why}"),
            Verdict::Refused(what) => write!(to, "cleaned; the job may not {what}"),
            Verdict::Skipped(why) => write!(to, "skipped: {why}"),
        }
    }
}

/// Runs one kind of dirty job on one agent setup, and checks the result of its return.
pub(crate) async fn trial(farm: &mut Farm, home: Home, kind: &Kind) -> Result<Verdict> {
    farm.available(home).await?;
    let contained = contained(farm, home).await?;
    let is_fresh = home == Home::Fresh;
    if kind.needs == Needs::Containment && !(contained.user && contained.spaces) && !is_fresh {
        return Ok(Verdict::Skipped("jobs share a uid and namespaces with the agent".to_owned()));
    }
    let mut spec = Farm::spec(home);
    (kind.configure_pool)(&mut spec);
    if let Some(cleaning) = spec.cleaning.as_mut().filter(|cleaning| is_fresh && !cleaning.steps.is_empty()) {
        let (name, timeout) = ("root".to_owned(), Duration::from_secs(1).try_into().ok());
        cleaning.steps.insert(1, v1::Step { name, kind: v1::step::Kind::Root.into(), timeout, ..Default::default() });
    }
    let kind = &Kind {
        end: if contained == Contained::default() { kind.loose.unwrap_or(kind.end) } else { kind.end },
        ..*kind
    };
    let special = spec != Farm::spec(home);
    if special {
        farm.set(home, spec).await?;
    }
    if kind.rehearsed {
        let (key, _) = soil(farm, home, "dirty").await.context("a job that does nothing")?;
        let returned = return_worker(farm, &key).await?;
        farm.available(home).await.with_context(|| evidence(&returned))?;
    }
    let places = farm.places();
    // A new agent builds a trial root from its template. Wait until the kernel has collected the zombies and keys from
    // that.
    let is_over =
        |sight: &Sight| !is_fresh || !sight.iter().any(|it| it.starts_with("zombie") || it.starts_with("keys"));
    let before = until("a quiet host", async || Ok(Some(observer::look(&places)?).filter(is_over))).await?;
    let (key, word) = soil(farm, home, kind.script).await?;
    let accomplice = if kind.accomplice { Some(Accomplice::begin(home)?) } else { None };
    // Only the processes and the directory of a fresh root are visible from the host.
    let has_process = kind.seen.starts_with("process dirt") && !kind.script.contains(KILLS_PARENT);
    let shows = !is_fresh || kind.homes == [Home::Fresh] || has_process;
    if word == "dirty" && shows && (kind.hidden.is_empty() || !contained.spaces) {
        wait_for_leftovers(farm, kind, &before).await?;
    }
    let returned = return_worker(farm, &key).await;
    let swaps = accomplice.map_or(1, Accomplice::stop);
    ensure!(swaps > 0, "nothing was swapped while the folder was deleted");
    let returned = returned?;
    let worker = farm.worker(home).await?;
    // Leftovers disappear together with a fresh root, so only failing hooks and health checks can lead to Maintenance
    // there.
    let is_gone = is_fresh && !kind.is_of_checks();
    let verdict = if word == "dirty" && !is_gone {
        judge(farm, kind, &before, &returned, &worker).await?
    } else {
        ensure!(worker.state() == State::Available, "after a job that did nothing: {:?}", worker.maintenance);
        alike(farm, &before).await.context("AVAILABLE WITH LEFTOVERS from the job's failed attempt")?;
        Verdict::Cleaned
    };
    if special {
        farm.set(home, Farm::spec(home)).await?;
    }
    if let Verdict::Maintenance(..) = verdict {
        repair(farm, home, kind, &worker).await?;
    }
    // The agent may accept a new baseline after a repair, but the observer still expects the original snapshot.
    alike(farm, &before).await.context("afterwards")?;
    Ok(match word.split_once(' ') {
        Some(("lacks", what)) => Verdict::Skipped(format!("this host has no {what}")),
        Some(("refused", what)) => Verdict::Refused(what.to_owned()),
        _ => verdict,
    })
}

/// Leases the setup's worker, runs `script` on it and waits until the job reports its status. Returns the lease key and
/// that status.
async fn soil(farm: &Farm, home: Home, script: &str) -> Result<(LeaseKey, String)> {
    let said = farm::said().join("word");
    for entry in std::fs::read_dir(farm::said())? {
        std::fs::remove_file(entry?.path())?;
    }
    let pool = format!("pools/{}", home.name());
    let mut acquire = Acquire::new(pool, format!("job-{}", rand::random::<u64>()).parse()?).wait(limits::WAIT);
    acquire.selector = format!("made={}", farm.worker_name(home)?);
    acquire.ttl = Some(2 * limits::WAIT);
    let (key, _) = farm.client.acquire_unheld(&acquire).await.context("acquire")?;
    let worker = key.worker.bare().to_owned();
    let path = std::env::var("PATH").unwrap_or_default();
    let env = HashMap::from([
        ("SAID".to_owned(), farm::said().display().to_string()),
        ("OUTSIDE".to_owned(), farm::outside(home).display().to_string()),
        ("SCRATCH".to_owned(), farm::scratch(home, &worker).display().to_string()),
        ("CLOCK".to_owned(), farm::clock(home).display().to_string()),
        ("PATH".to_owned(), path),
    ]);
    let is_fresh = home == Home::Fresh;
    let tools = format!(
        "mkdir {0} && mount -t mqueue dirt {0} && ln -s /usr/bin/setpriv /mnt/setuid || exit 1\n",
        isolation::QUEUES
    );
    let command =
        ["sh", "-c", &format!("{PRELUDE}{}{script}", if is_fresh { &tools } else { "" })].map(str::to_owned).to_vec();
    let execution = farm.client.execution(&key)?;
    execution.start(command, env, false).await.context("start of the job")?;
    let word = until("the job to report its status", async || {
        let is_over = is_fresh && script.contains(KILLS_PARENT) && execution.standing().await?.exit.is_some();
        Ok(std::fs::read_to_string(&said).ok().or_else(|| is_over.then(|| "dirty".to_owned())))
    });
    let word = word.await;
    let word = match word {
        Ok(word) => word.trim().to_owned(),
        Err(error) => {
            let standing = execution.standing().await;
            return Err(error.context(format!("the job: {standing:?}")));
        }
    };
    ensure!(word == "dirty" || word.contains(' '), "the job said {word:?}");
    Ok((key, word))
}

/// Waits until the observer actually sees the job's leftovers, rather than relying on the job's own report.
async fn wait_for_leftovers(farm: &Farm, kind: &Kind, before: &Sight) -> Result<()> {
    let places = farm.places();
    let begun = Instant::now();
    loop {
        let during = observer::differences(before, &observer::look(&places)?);
        if during.iter().any(|line| line.contains(kind.seen)) {
            return Ok(());
        }
        ensure!(begun.elapsed() < SETTLING, "the observer does not see {:?} but {during:#?}", kind.seen);
        tokio::time::sleep(limits::ASK).await;
    }
}

/// Returns the worker and waits for the return to finish.
async fn return_worker(farm: &Farm, key: &LeaseKey) -> Result<v1::Return> {
    let name = farm.client.begin_return(key, v1::JobOutcome::Success).await.context("return")?;
    Ok(farm.client.wait_return(&name, 2 * limits::WAIT).await?)
}

async fn judge(
    farm: &Farm,
    kind: &Kind,
    before: &Sight,
    returned: &v1::Return,
    worker: &v1::Worker,
) -> Result<Verdict> {
    match worker.state() {
        State::Available => {
            alike(farm, before).await.with_context(|| format!("AVAILABLE WITH LEFTOVERS; {}", evidence(returned)))?;
            ensure!(kind.end == End::Cleaned, "cleaned, instead of {:?}; {}", kind.end, evidence(returned));
            Ok(Verdict::Cleaned)
        }
        State::Maintenance => {
            let found = worker.maintenance.clone().context("a reason")?;
            let End::Maintenance { reason, names, why } = kind.end else {
                bail!("in Maintenance ({} {}): {}", found.reason, found.subject, evidence(returned))
            };
            ensure!(
                found.reason == reason,
                "in Maintenance for {}, not {reason}: {}",
                found.reason,
                evidence(returned)
            );
            let text = format!("{} {} {}", found.subject, found.evidence, evidence(returned));
            ensure!(text.contains(names), "the evidence does not mention {names:?}: {text}");
            Ok(Verdict::Maintenance(reason, why))
        }
        other => bail!("{other:?}: {}", evidence(returned)),
    }
}

/// Waits until the host matches the snapshot `before`. The agent deletes large trees in the background after the worker
/// is Available, so these may take longer, provided that no job can enter them.
async fn alike(farm: &Farm, before: &Sight) -> Result<()> {
    let places = farm.places();
    let begun = Instant::now();
    loop {
        let left = observer::differences(before, &observer::look(&places)?);
        if left.is_empty() {
            return Ok(());
        }
        let settling = if left.iter().all(|line| observer::is_set_aside(line)) { limits::WAIT } else { SETTLING };
        ensure!(begun.elapsed() < settling, "left: {left:#?}");
        tokio::time::sleep(limits::ASK).await;
    }
}

/// Repairs the host as an operator would, resumes the worker and waits until it is Available.
async fn repair(farm: &Farm, home: Home, kind: &Kind, worker: &v1::Worker) -> Result<()> {
    if !kind.undo.is_empty() {
        let folder = farm::home(home).display().to_string();
        isolation::tool(&format!("HOMEFOLDER={folder}; {}", kind.undo))?;
    }
    let request = v1::ResumeWorkerRequest {
        name: worker.name.clone(),
        actor: "operator".into(),
        reason: "repaired".into(),
        ..Default::default()
    };
    farm.client.write(request).await.context("resume")?;
    farm.available(home).await.map(drop)
}

/// Formats the step and probe results of a return's receipt for an error message.
fn evidence(returned: &v1::Return) -> String {
    let receipt = returned.receipt.clone().unwrap_or_default();
    let steps = receipt.steps.iter().map(|step| format!("{} {}: {}", step.name, step.left, step.evidence));
    let probes = receipt.probes.iter().map(|probe| format!("{}: {}", probe.name, probe.detail));
    steps.chain(probes).collect::<Vec<_>>().join(" | ")
}

/// Detects how a setup's jobs are contained, by running a job that reports its uid and namespaces. The result is
/// cached.
async fn contained(farm: &mut Farm, home: Home) -> Result<Contained> {
    if let Some(known) = farm.contained(home) {
        return Ok(known);
    }
    const LOOK: &str =
        "say \"is $(id -u) $(readlink /proc/self/ns/mnt /proc/self/ns/pid /proc/self/ns/ipc | tr '\\n' ' ')\"";
    let (key, word) = soil(farm, home, LOOK).await?;
    return_worker(farm, &key).await?;
    farm.available(home).await?;
    let mut mine = Vec::new();
    for kind in ["mnt", "pid", "ipc"] {
        mine.push(std::fs::read_link(format!("/proc/self/ns/{kind}"))?.display().to_string());
    }
    let (user, spaces) = match word.split_whitespace().skip(1).collect::<Vec<_>>().as_slice() {
        [user, spaces @ ..] if spaces.len() == mine.len() => (user.parse::<u32>()?, spaces.to_vec()),
        _ => bail!("unexpected output from the containment probe: {word:?}"),
    };
    let known = Contained {
        user: user != farm::user(home).unwrap_or(rustix::process::geteuid().as_raw()),
        spaces: spaces.iter().zip(&mine).all(|(theirs, mine)| theirs != mine),
    };
    ensure!(!home.is_bare() || known == Contained::default(), "containment is disabled, but the job has {known:?}");
    farm.know_contained(home, known);
    Ok(known)
}

/// A thread outside the job that races with the agent's deletion. It holds the work directory open, so it can reach it
/// even after a move, and keeps exchanging a subdirectory for a symlink to the guarded directory.
struct Accomplice {
    done: Arc<AtomicBool>,
    swapping: std::thread::JoinHandle<u64>,
}

impl Accomplice {
    fn begin(home: Home) -> Result<Self> {
        // A contained job sees a different absolute path, so it reports the path relative to the worker's directory.
        let work = std::fs::read_to_string(farm::said().join("work"))?;
        let mut workers = std::fs::read_dir(farm::home(home).join("state/workers"))?.flatten();
        let work = workers.find_map(|worker| Some(worker.path().join(work.trim())).filter(|work| work.is_dir()));
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let folder: OwnedFd = rustix::fs::open(work.context("the job's folder")?, flags, Mode::empty())?;
        let (done, guarded) = (Arc::new(AtomicBool::new(false)), farm::outside(home).join("guarded"));
        let until = Arc::clone(&done);
        let swapping = std::thread::spawn(move || {
            let mut swaps = 0;
            while !until.load(Ordering::Relaxed) {
                let _ = rustix::fs::mkdirat(&folder, "inner", Mode::RWXU);
                let _ = rustix::fs::symlinkat(&guarded, &folder, "spare");
                let swap = rustix::fs::renameat_with(&folder, "inner", &folder, "spare", RenameFlags::EXCHANGE);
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
