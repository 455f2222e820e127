//! Visits: somebody is let into a job by the cluster's word, in place of the lease's secret.
//!
//! The cluster is asked when a visit is first presented, and again every two seconds while it is in use. It ends here when the cluster
//! says so, or has not confirmed it for a while, and after an hour by this host's clock. Its processes are killed then.
//!
//! Invariants
//! * A visitor reaches only the commands of its own visit.
//! * No visitor's process outlives the agent's knowledge of the visit: an agent that starts ends all that it finds.
//!
//! Never here: who may visit; the cluster decides that.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use remuda_client::Error;
use remuda_wire::agent::v1::LeaseProof;
use remuda_wire::v1::CheckVisitRequest;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::refusal::refused;
use super::{Executions, blocking, grant};
use crate::host::LeasePaths;
use crate::os::process;
use crate::supervisor::commands::VISITOR;
use crate::supervisor::{VISIT_MARK, executions, supervisor_record};
use crate::worker::link::is_refusal;

mod limits {
    use std::time::Duration;

    /// Between two questions to the cluster.
    pub(super) const CHECK: Duration = Duration::from_secs(2);
    /// Without an answer: longer than an election.
    pub(super) const UNCONFIRMED: Duration = Duration::from_secs(15);
    /// The cluster's own limit, whose clock stands still without a leader.
    pub(super) const LONGEST: Duration = Duration::from_secs(3_600);
    /// Searches for the processes of a visit: they may fork meanwhile.
    pub(super) const SEARCHES: u32 = 20;
}

/// Callers for whom the cluster is asked at the same time: none of them has proved anything yet.
static ASKING: Semaphore = Semaphore::const_new(16);

/// The visits that are in use, by worker, epoch and the hash of their secrets.
pub(super) type Visits = Mutex<HashMap<(String, u64, [u8; 32]), Arc<Visit>>>;

/// A visit that the cluster has confirmed.
#[derive(Debug)]
pub struct Visit {
    /// What the ids of its commands begin with.
    prefix: String,
    enters: bool,
    /// It was presented since it was last confirmed.
    is_used: AtomicBool,
    /// It may have processes.
    has_run: AtomicBool,
    pub(super) ended: CancellationToken,
}

impl Visit {
    /// The id that a command of the visitor's has under the lease.
    pub(super) fn id_of(&self, id: Option<&str>) -> Result<String, Status> {
        let words = if self.enters { "a visitor has only commands with an id" } else { "this visit is only to read" };
        let id =
            id.filter(|_| self.enters).ok_or_else(|| refused(Code::PermissionDenied, "ROLE_MISSING", words, &[]))?;
        self.has_run.store(true, Ordering::Relaxed);
        Ok(format!("{}{id}", self.prefix))
    }

    /// What its processes are known by.
    pub(super) fn mark(&self, lease: &LeasePaths) -> String {
        mark(lease, &self.prefix)
    }
}

fn mark(lease: &LeasePaths, prefix: &str) -> String {
    format!("{}/{prefix}", lease.mark())
}

pub(super) fn ended() -> Status {
    refused(Code::PermissionDenied, "VISIT_ENDED", "this visit to the job has ended", &[])
}

impl Executions {
    /// The visit that a caller presents; none for any other secret.
    pub(super) async fn visit(&self, proof: &LeaseProof) -> Result<Option<Arc<Visit>>, Status> {
        if !proof.secret.starts_with(remuda_wire::VISIT_PREFIX) {
            return Ok(None);
        }
        let hash: [u8; 32] = Sha256::digest(&proof.secret).into();
        let key = (proof.worker.clone(), proof.epoch, hash);
        if let Some(known) = self.visits.lock().get(&key) {
            known.is_used.store(true, Ordering::Relaxed);
            return if known.ended.is_cancelled() { Err(ended()) } else { Ok(Some(Arc::clone(known))) };
        }
        let _asking = ASKING.try_acquire().map_err(|_| grant::not_seen(proof))?;
        let enters = self.ask(proof).await;
        let enters = enters.map_err(|error| if is_refusal(&error) { ended() } else { grant::not_seen(proof) })?;
        let mut visits = self.visits.lock();
        let visit = visits.entry(key).or_insert_with(|| {
            let name: String = hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
            let (prefix, is_used, has_run) = (format!("{VISITOR}{name}-"), true.into(), false.into());
            let visit = Arc::new(Visit { prefix, enters, is_used, has_run, ended: CancellationToken::new() });
            let (service, proof, watched) = (self.clone(), proof.clone(), Arc::clone(&visit));
            self.workers.context().tasks.spawn(async move {
                service.stop.run_until_cancelled(service.watch(&proof, &watched)).await;
                watched.ended.cancel();
                if watched.has_run.load(Ordering::Relaxed) {
                    service.end_commands(&proof.worker, proof.epoch, &watched.prefix).await;
                }
                service.visits.lock().retain(|_, known| !Arc::ptr_eq(known, &watched));
            });
            visit
        });
        Ok(Some(Arc::clone(visit)))
    }

    /// Whether the visitor may enter, if the visit lasts.
    async fn ask(&self, proof: &LeaseProof) -> Result<bool, Error> {
        let LeaseProof { worker, epoch, secret, .. } = proof.clone();
        let answer = self.workers.context().link.ask_once(CheckVisitRequest { worker, epoch, secret }).await?;
        Ok(answer.visit.is_some_and(|visit| visit.enters))
    }

    /// Returns when the visit has ended, or nothing of it is left here.
    async fn watch(&self, proof: &LeaseProof, visit: &Visit) {
        let (began, mut confirmed) = (Instant::now(), Instant::now());
        let is_open = || {
            let status = self.workers.handle(&proof.worker).map(crate::worker::WorkerHandle::status);
            status.is_some_and(|status| status.borrow().lease.as_ref().is_some_and(|lease| lease.epoch == proof.epoch))
        };
        while began.elapsed() < limits::LONGEST && confirmed.elapsed() < limits::UNCONFIRMED {
            tokio::time::sleep(limits::CHECK).await;
            {
                let mut visits = self.visits.lock();
                let is_used = visit.is_used.swap(false, Ordering::Relaxed);
                // Beside the table and this task, each call that is under way has it.
                let mine = |known: &Arc<Visit>| std::ptr::eq(&**known, visit);
                let is_held = visits.values().any(|known| mine(known) && Arc::strong_count(known) > 2);
                if !(is_used || is_held || (visit.has_run.load(Ordering::Relaxed) && is_open())) {
                    // Whoever presents it again is asked about anew.
                    visits.retain(|_, known| !mine(known));
                    return;
                }
            }
            match self.ask(proof).await {
                Ok(_) => confirmed = Instant::now(),
                Err(error) if is_refusal(&error) => return,
                Err(_) => {}
            }
        }
    }

    /// Kills the processes of the visitors' commands whose ids begin so.
    pub(super) async fn end_commands(&self, worker: &str, epoch: u64, prefix: &str) {
        let (Ok(lease), Some(handle)) = (self.lease(worker, epoch, None), self.workers.handle(worker)) else { return };
        // One may be starting.
        let (_gate, prefix) = (handle.gate().await, prefix.to_owned());
        // A failure is logged, and what is left ends with the lease.
        let _ = blocking(move || kill(&lease, &prefix)).await;
    }
}

fn kill(lease: &LeasePaths, prefix: &str) -> io::Result<()> {
    let mut commands = executions::all(lease);
    commands.retain(|command| command.execution_id().is_some_and(|id| id.starts_with(prefix)));
    if commands.is_empty() {
        return Ok(());
    }
    let boot = process::boot_id()?;
    let records = commands.iter().filter_map(|command| supervisor_record(command).ok()?);
    let firsts: Vec<_> = records.filter(|record| record.boot_id == boot).filter_map(|record| record.main).collect();
    let entry = format!("{VISIT_MARK}={}", mark(lease, prefix));
    for _ in 0..limits::SEARCHES {
        let all = process::all()?.processes;
        let is_marked = |pid| process::environment_entry(pid, entry.as_bytes()).is_ok_and(|found| found.is_some());
        let living = all.iter().filter(|process| process.is_alive());
        let found: Vec<_> =
            living.map(|process| process.id).filter(|id| firsts.contains(id) || is_marked(id.pid)).collect();
        if found.is_empty() {
            break;
        }
        for id in process::descendants(&all, &found).into_iter().chain(found) {
            // It may have ended by itself.
            let _ = process::signal(id, rustix::process::Signal::KILL, false);
        }
    }
    Ok(())
}
