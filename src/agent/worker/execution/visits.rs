//! Visits, which give an account access to a job on the cluster's authority, without the lease's secret.
//!
//! The agent verifies a visit with the cluster when it is first presented, and every two seconds while it is in use.
//! The visit ends when the cluster rejects it, when the cluster has not confirmed it for a while, or after an hour by
//! this host's clock. Its processes are then killed.
//!
//! # Invariants
//!
//! * A visitor can access only the commands of its own visit.
//! * A visitor's processes never outlive the agent's knowledge of the visit. A restarted agent kills all that it finds.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use remuda_client::Error;
use remuda_wire::agent::v1::LeaseProof;
use remuda_wire::reasons;
use remuda_wire::v1::CheckVisitRequest;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::refusal::refusal_error;
use super::{Executions, grant, run_blocking_io};
use crate::host::LeasePaths;
use crate::os::process;
use crate::processes::ProcessSearchScope;
use crate::supervisor::commands::VISITOR_COMMAND_ID_PREFIX;
use crate::supervisor::{VISITOR_PROCESS_ENV_VARIABLE, executions, supervisor_record};
use crate::worker::link::is_refusal;

mod limits {
    use std::time::Duration;

    /// The interval at which the agent asks the cluster whether a caller's temporary access to a job (a visit) is still
    /// valid.
    pub(super) const ACCESS_RECHECK_INTERVAL: Duration = Duration::from_secs(2);
    /// How long a caller's temporary access to a job (a visit) lasts without confirmation from the cluster. This is
    /// longer than a leader election.
    pub(super) const ACCESS_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(15);
    /// The maximum duration of a caller's temporary access to a job (a visit). The cluster has the same limit, but its
    /// clock stops while it has no leader.
    pub(super) const MAX_VISIT_DURATION: Duration = Duration::from_secs(3_600);
    /// The maximum number of scans for the processes that a visiting caller started, which may fork while they are
    /// being killed.
    pub(super) const MAX_KILL_SCANS: u32 = 20;
}

/// Limits concurrent requests to the cluster to verify temporary access to jobs, because they are made on behalf of
/// unauthenticated callers.
static ACCESS_LOOKUP_PERMITS: Semaphore = Semaphore::const_new(16);

/// The grants of temporary access to jobs (visits) that are in use, keyed by worker, epoch and the hash of the visit's
/// secret.
pub(super) type Visits = Mutex<HashMap<(String, u64, [u8; 32]), Arc<Visit>>>;

/// A visit, which is an account's temporary access to a job whose lease it does not hold, once the cluster has
/// confirmed it.
#[derive(Debug)]
pub(crate) struct Visit {
    /// The prefix of the execution IDs of the commands that the visiting caller starts.
    prefix: String,
    enters: bool,
    /// Whether a caller has used this access since the cluster last confirmed it.
    is_used: AtomicBool,
    /// Whether the visiting caller may have started processes.
    has_run: AtomicBool,
    pub(super) ended: CancellationToken,
}

impl Visit {
    /// Returns the full ID of a command of a caller with temporary access to the job, by adding that caller's prefix to
    /// `id`. Fails if the caller's access is read-only or no ID is given.
    pub(super) fn execution_id(&self, id: Option<&str>) -> Result<String, Status> {
        let message = if self.enters {
            "a caller that does not hold the lease can only use commands that have an id"
        } else {
            "your access to this job is read-only, so you cannot run commands in it"
        };
        let id = id.filter(|_| self.enters).ok_or_else(|| refusal_error(reasons::ROLE_MISSING, message, &[]))?;
        self.has_run.store(true, Ordering::Relaxed);
        Ok(format!("{}{id}", self.prefix))
    }

    /// Returns the value of the environment variable that identifies the processes started by this visiting caller.
    pub(super) fn mark(&self, lease: &LeasePaths) -> String {
        visitor_process_marker(lease, &self.prefix)
    }
}

fn visitor_process_marker(lease: &LeasePaths, prefix: &str) -> String {
    format!("{}/{prefix}", lease.mark())
}

pub(super) fn visit_ended_error() -> Status {
    refusal_error(reasons::VISIT_ENDED, "this visit to the job has ended", &[])
}

impl Executions {
    /// Verifies and returns the temporary access to a job (visit) that a caller presents. Returns `None` if the secret
    /// is not that of a visit.
    pub(super) async fn verify_visitor_access(&self, proof: &LeaseProof) -> Result<Option<Arc<Visit>>, Status> {
        if !proof.secret.starts_with(remuda_wire::VISIT_PREFIX) {
            return Ok(None);
        }

        let hash: [u8; 32] = Sha256::digest(&proof.secret).into();
        let key = (proof.worker.clone(), proof.epoch, hash);
        if let Some(known) = self.visits.lock().get(&key) {
            known.is_used.store(true, Ordering::Relaxed);
            return if known.ended.is_cancelled() { Err(visit_ended_error()) } else { Ok(Some(Arc::clone(known))) };
        }

        let _permit = ACCESS_LOOKUP_PERMITS.try_acquire().map_err(|_| grant::lease_not_seen_yet_error(proof))?;
        let enters = self.check_access_with_cluster(proof).await;
        let enters = enters.map_err(|error| {
            if is_refusal(&error) { visit_ended_error() } else { grant::lease_not_seen_yet_error(proof) }
        })?;

        let mut visits = self.visits.lock();
        let visit = visits.entry(key).or_insert_with(|| {
            let name = hex::encode(&hash[..8]);
            let prefix = format!("{VISITOR_COMMAND_ID_PREFIX}{name}-");
            let is_used = true.into();
            let has_run = false.into();
            let visit = Arc::new(Visit { prefix, enters, is_used, has_run, ended: CancellationToken::new() });

            let service = self.clone();
            let proof = proof.clone();
            let watched = Arc::clone(&visit);
            self.workers.context().tasks.spawn(async move {
                service.stop.run_until_cancelled(service.watch(&proof, &watched)).await;
                watched.ended.cancel();
                if watched.has_run.load(Ordering::Relaxed) {
                    service.kill_commands(&proof.worker, proof.epoch, &watched.prefix).await;
                }
                service.visits.lock().retain(|_, known| !Arc::ptr_eq(known, &watched));
            });
            visit
        });
        Ok(Some(Arc::clone(visit)))
    }

    /// Asks the cluster whether the caller has temporary access to the job. Returns `true` if the caller may run
    /// commands, and `false` if it may only read.
    async fn check_access_with_cluster(&self, proof: &LeaseProof) -> Result<bool, Error> {
        let LeaseProof { worker, epoch, secret, .. } = proof.clone();
        let response = self.workers.context().link.ask_once(CheckVisitRequest { worker, epoch, secret }).await?;
        Ok(response.visit.is_some_and(|visit| visit.enters))
    }

    /// Periodically verifies a caller's temporary access to a job with the cluster. Returns when the access has ended
    /// or is no longer in use.
    async fn watch(&self, proof: &LeaseProof, visit: &Visit) {
        let began = Instant::now();
        let mut confirmed = Instant::now();
        let is_open = || {
            let status = self.workers.handle(&proof.worker).map(crate::worker::WorkerHandle::status);
            status.is_some_and(|status| status.borrow().lease.as_ref().is_some_and(|lease| lease.epoch == proof.epoch))
        };

        while began.elapsed() < limits::MAX_VISIT_DURATION && confirmed.elapsed() < limits::ACCESS_CONFIRMATION_TIMEOUT
        {
            tokio::time::sleep(limits::ACCESS_RECHECK_INTERVAL).await;
            {
                let mut visits = self.visits.lock();
                let is_used = visit.is_used.swap(false, Ordering::Relaxed);
                // The table and this task hold one reference each, so any further reference belongs to a call in
                // progress.
                let is_this_visit = |known: &Arc<Visit>| std::ptr::eq(&**known, visit);
                let is_held = visits.values().any(|known| is_this_visit(known) && Arc::strong_count(known) > 2);
                let may_have_processes = visit.has_run.load(Ordering::Relaxed) && is_open();
                if !(is_used || is_held || may_have_processes) {
                    // If the visit is presented again, it is verified again.
                    visits.retain(|_, known| !is_this_visit(known));
                    return;
                }
            }

            match self.check_access_with_cluster(proof).await {
                Ok(_) => confirmed = Instant::now(),
                Err(error) if is_refusal(&error) => return,
                Err(_) => {}
            }
        }
    }

    /// Kills the processes of all commands whose execution IDs start with `prefix`.
    pub(super) async fn kill_commands(&self, worker: &str, epoch: u64, prefix: &str) {
        let (Ok(lease), Some(handle)) = (self.lease(worker, epoch, None), self.workers.handle(worker)) else { return };
        // Take the gate, because a command may be starting.
        let _gate = handle.gate().await;
        let prefix = prefix.to_owned();
        // `run_blocking_io` logs any failure. Surviving processes are killed when the lease ends.
        let _ = run_blocking_io(move || kill_visitor_processes(&lease, &prefix)).await;
    }
}

fn kill_visitor_processes(lease: &LeasePaths, prefix: &str) -> io::Result<()> {
    let mut commands = executions::list_executions(lease);
    commands.retain(|command| command.execution_id().is_some_and(|id| id.starts_with(prefix)));
    if commands.is_empty() {
        return Ok(());
    }

    let boot = process::boot_id()?;
    let records = commands.iter().filter_map(|command| supervisor_record(command).ok()?);
    let main_processes: Vec<_> =
        records.filter(|record| record.boot_id == boot).filter_map(|record| record.main).collect();
    let entry = format!("{VISITOR_PROCESS_ENV_VARIABLE}={}", visitor_process_marker(lease, prefix));
    let scope = ProcessSearchScope { roots: lease.roots().clone(), tokens: 0..=lease.epoch() };

    for _ in 0..limits::MAX_KILL_SCANS {
        // A process outside the job's boundary may have been given the visitor's environment, but is not the visitor's.
        let mut inside: HashSet<_> = scope.scan(None)?.processes.iter().map(|process| process.id.pid).collect();
        for group in scope.groups()? {
            inside.extend(group.processes()?);
        }
        let has_jobs_user = |pid| lease.roots().uid().is_some_and(|uid| process::has_user(pid, uid).unwrap_or(false));
        let mut all = process::all()?.processes;
        all.retain(|process| inside.contains(&process.id.pid) || has_jobs_user(process.id.pid));

        let is_marked = |pid| process::environment_entry(pid, entry.as_bytes()).is_ok_and(|found| found.is_some());
        let living = all.iter().filter(|process| process.is_alive());
        let found: Vec<_> =
            living.map(|process| process.id).filter(|id| main_processes.contains(id) || is_marked(id.pid)).collect();
        if found.is_empty() {
            break;
        }

        for id in process::descendants(&all, &found).into_iter().chain(found) {
            // The process may already have exited.
            let _ = process::signal(id, rustix::process::Signal::KILL, false);
        }
    }
    Ok(())
}
