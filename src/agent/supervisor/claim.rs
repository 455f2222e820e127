//! Lets a supervisor process take exclusive responsibility for a job, so that each job gets exactly one supervisor.
//!
//! Holding the lease's lock, the supervisor checks that no other supervisor has claimed the job and that the lease has
//! not been stopped. It then allocates space for the later records, and finally writes `lease.json`.
//!
//! # Invariants
//!
//! * A job is only claimed if there is space to record its exit.

use std::fs::{File, OpenOptions};
use std::io;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::SystemTime;

use super::spec::ExecutionSpec;
use super::{SupervisorRecord, spare};
use crate::failpoint;
use crate::os::cgroup::{Cgroup, enable_memory_accounting};
use crate::os::record::ReservedRecord;
use crate::os::subreaper::OwnRecord;
use crate::os::{process, record};

/// Writes a line to the supervisor's log, ignoring errors such as a full disk.
pub(super) fn log_line(message: &str) {
    let _ = writeln!(io::stderr(), "{message}");
}

/// The resources that a supervisor holds once it has claimed a job.
pub(super) struct ClaimedJob {
    pub(super) spec: ExecutionSpec,
    pub(super) record: SupervisorRecord,
    pub(super) control: File,
    pub(super) slots: ReservedRecords,
    /// The record of this process as the job's only boundary, if it is that.
    pub(super) subreaper: Option<OwnRecord>,
}

/// The preallocated space for the records that the supervisor writes later.
pub(super) struct ReservedRecords {
    pub(super) lease: ReservedRecord,
    pub(super) exit: ReservedRecord,
}

/// Makes this process the only supervisor of the job whose records are in `directory`. Returns `None` if the job has no
/// specification file, another supervisor has claimed it, or its lease was stopped.
pub(super) fn claim_job(directory: &Path, lease: &Path) -> io::Result<Option<ClaimedJob>> {
    let _ = rustix::process::setsid();
    let _lock = super::close_lease::lock_lease_directory(lease)?;
    let mut records = ["lease.json", "exit.json"].into_iter();
    let settled = lease.join("stop").exists() || records.any(|name| directory.join(name).exists());
    let Some(spec) = record::read::<ExecutionSpec>(&directory.join("spec.json"))? else { return Ok(None) };
    if settled {
        return Ok(None);
    }

    // Open the FIFO before writing the record, because the agent may send signals and input as soon as it exists.
    let flags = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
    let control = OpenOptions::new().read(true).write(true).custom_flags(flags).open(directory.join("control"))?;

    // Linux has supported this since 3.4. The agent reports a host that refuses it.
    let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
    let grouped = spec.group.as_deref().is_some_and(|path| match set_up_cgroups(path) {
        Ok(()) => true,
        Err(error) => {
            log_line(&format!("{}: {error}; continuing without a cgroup", path.display()));
            false
        }
    });

    let is_only_boundary = !grouped && spec.containment.uid.is_none() && spec.containment.view.is_none();
    let subreaper = spec.subreaper_record.as_deref().filter(|_| is_only_boundary).map(OwnRecord::create).transpose()?;

    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let record = SupervisorRecord {
        worker: spec.worker.clone(),
        epoch: spec.epoch,
        execution: spec.execution.clone(),
        job: spec.job.clone(),
        boot_id: process::boot_id()?,
        supervisor: process::own()?,
        init: None,
        main: None,
        since_unix_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
        grouped,
        has_subreaper_record: subreaper.is_some(),
        uid: spec.containment.uid,
        minds_ends: true,
    };

    // Reserve disk space before the job starts, because it may fill the disk.
    let slot = |name: &str| ReservedRecord::prepare(&directory.join(name));
    for stream in ["out", "err"] {
        spare::reserve_output_space(&directory.join(stream))?;
    }
    let slots = ReservedRecords { lease: slot("lease.json")?, exit: slot("exit.json")? };

    record::write_unsynced(&directory.join("lease.json"), &record)?;
    notify_agent();
    failpoint::hit("agent.supervisor.after_record");
    Ok(Some(ClaimedJob { spec, record, control, slots, subreaper }))
}

/// Tells the agent that this supervisor has taken responsibility for the job, by closing the otherwise unused standard
/// output. The agent also polls, so this only makes it notice sooner.
fn notify_agent() {
    let null = OpenOptions::new().write(true).open("/dev/null");
    let _ = null.and_then(|null| Ok(rustix::stdio::dup2_stdout(null)?));
}

fn set_up_cgroups(path: &Path) -> io::Result<()> {
    let lease = Cgroup::at(path.to_path_buf());
    lease.child("job").create()?;
    lease.child("self").create()?;
    // systemd-oomd kills the largest leaf cgroup, and skips those without memory accounting.
    enable_memory_accounting(lease.path());
    lease.child("self").enter()
}
