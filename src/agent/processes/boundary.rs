//! Lists the processes inside the boundaries of a worker's jobs and hooks. No other process is ever signaled.
//!
//! The supervisor records a job's boundary before it starts the job. It is the first of these that the host allows:
//!
//! | Boundary       | Its members are killed by  | None is left once               |
//! |----------------|----------------------------|---------------------------------|
//! | cgroup         | `cgroup.kill`              | the cgroup has been removed     |
//! | PID namespace  | killing its init process   | that process has exited         |
//! | dedicated user | `sandbox::kill_user`       | the user has no live process    |
//! | subreaper      | `subreaper::kill_children` | it has exited without a child   |
//!
//! A hook has a cgroup or a subreaper. A job also has the later boundaries that its host allows, so one that leaves its
//! cgroup is still found below its supervisor. A subreaper is the only boundary that can be *lost*, by being killed.
//!
//! A scan can miss a process that forks and exits. It therefore only decides who gets a signal, and is never the proof.
//!
//! # Invariants
//!
//! * A scan never includes a process of a later token than the scope's, or this process.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::RangeInclusive;
use std::{fs, io};

use crate::host::{LeasePaths, WorkerPaths};
use crate::os::cgroup::Cgroup;
use crate::os::process::{Id, Process};
use crate::os::{process, record, subreaper};
use crate::sandbox::root::ROOT_DIRECTORY;
use crate::supervisor::{self, SupervisorRecord, executions, finished};

/// The file in a worker's `kept` directory that lists the killed subreapers that a cleaning run has reported.
const REPORTED_LOSSES_FILE: &str = "lost";

/// The leases and cleaning runs of one worker whose processes are searched for, selected by a range of fencing tokens.
#[derive(Debug, Clone)]
pub(crate) struct ProcessSearchScope {
    /// The worker's paths.
    pub(crate) roots: WorkerPaths,
    /// The range of fencing tokens of the leases and cleaning runs to include.
    pub(crate) tokens: RangeInclusive<u64>,
}

/// The live processes inside the boundaries of a scope.
#[derive(Debug, Default)]
pub(crate) struct ProcessScan {
    /// The processes of jobs and hooks. The daemons of a fresh root are left out, because they outlast the job.
    pub(crate) processes: Vec<Process>,
    /// The supervisors and init processes. Each exits by itself once it has no children.
    pub(crate) supervisors: Vec<Id>,
    /// The init processes of the jobs that have a PID namespace but no cgroup.
    pub(super) namespace_inits: Vec<Id>,
    /// The supervisors that are the only boundary of their job or hook.
    pub(super) subreapers: Vec<Id>,
}

impl ProcessScan {
    /// Returns `true` if the scan found neither a job's process nor a supervisor.
    pub(super) fn is_empty(&self) -> bool {
        self.processes.is_empty() && self.supervisors.is_empty()
    }

    /// Returns the processes of the command that `supervisor` runs.
    pub(super) fn processes_of(&self, supervisor: Id) -> Vec<Process> {
        let supervisors = self.supervisors.iter().filter_map(|id| process::read(id.pid).ok()?);
        let tree: Vec<_> = supervisors.chain(self.processes.iter().cloned()).collect();
        let descendants = process::descendants(&tree, &[supervisor]);
        self.processes.iter().filter(|it| descendants.contains(&it.id)).cloned().collect()
    }
}

impl ProcessSearchScope {
    /// Returns the existing cgroups of the selected leases and cleaning runs.
    pub(crate) fn groups(&self) -> io::Result<Vec<Cgroup>> {
        let groups = self.roots.groups()?.into_iter();
        Ok(groups.filter(|(token, _)| self.tokens.contains(token)).map(|(_, group)| group).collect())
    }

    /// Returns the selected leases that have a directory.
    pub(super) fn leases(&self) -> io::Result<Vec<LeasePaths>> {
        let epochs = self.roots.epochs()?.into_iter().filter(|epoch| self.tokens.contains(epoch));
        Ok(epochs.map(|epoch| self.roots.lease(epoch)).collect())
    }

    /// Returns the paths of every command (execution) of the selected leases.
    pub(super) fn executions(&self) -> io::Result<Vec<LeasePaths>> {
        Ok(self.leases()?.iter().flat_map(executions::list_executions).collect())
    }

    /// Returns the worker's dedicated user if it has any process, even a zombie. The worker's leases share that user,
    /// so this is `None` unless the scope covers all of them.
    pub(super) fn active_user(&self) -> io::Result<Option<u32>> {
        let uid = self.roots.uid().filter(|uid| *self.tokens.start() == 0 && !process::is_unused_user(*uid));
        let has_newer_lease = uid.is_some() && self.roots.epochs()?.last() > Some(self.tokens.end());
        Ok(uid.filter(|_| !has_newer_lease))
    }

    /// Lists the processes inside the boundaries. `hook` is the subreaper of a hook that may not have recorded itself.
    ///
    /// A process is the job's if it is in the lease's cgroup, descends from a supervisor or a recorded main process, or
    /// runs as the worker's dedicated user once no supervisor is left. In a fresh root, only descendants are listed. The
    /// root's own daemons are killed later, with the cgroup.
    pub(crate) fn scan(&self, hook: Option<Id>) -> io::Result<ProcessScan> {
        let records: Vec<_> = self.supervisor_records()?.into_iter().map(|(_, record)| record).collect();
        let alive = |ids: BTreeSet<Id>| ids.into_iter().filter(|id| process::is_alive(*id)).collect::<Vec<_>>();

        let of_jobs = records.iter().filter(|record| self.has_only_subreaper(record)).map(|record| record.supervisor);
        let subreapers = alive(self.subreapers()?.iter().map(|record| record.id).chain(of_jobs).chain(hook).collect());
        let recorded = records.iter().flat_map(|record| [Some(record.supervisor), record.init]).flatten();
        let supervisors = alive(recorded.chain(subreapers.iter().copied()).collect());
        let inits = records.iter().filter(|record| !record.grouped).filter_map(|record| record.init);
        let namespace_inits = inits.filter(|init| supervisors.contains(init)).collect();
        let mains = alive(records.iter().filter_map(|record| record.main).collect());
        let ancestors = [&supervisors[..], &mains].concat();

        let mut members: HashSet<Id> = mains.into_iter().collect();
        let mut candidates = Vec::new();
        for group in self.groups()?.into_iter().filter(|group| group.populated().unwrap_or(true)) {
            let has_fresh_root = group.child(ROOT_DIRECTORY).exists();
            for pid in group.processes()? {
                let Some(process) = process::read(pid)? else { continue };
                members.extend((!has_fresh_root).then_some(process.id));
                candidates.push(process);
            }
        }

        // Listing the whole host is slow, so do it only if needed. A job with a dedicated user cannot leave its cgroup,
        // and the user's other processes can wait until the job is gone.
        let is_confined = subreapers.is_empty() && records.iter().all(|record| record.grouped && record.uid.is_some());
        let user = if supervisors.is_empty() { self.active_user()? } else { None };
        let may_have_left_cgroup = !is_confined && !ancestors.is_empty();
        if user.is_some() || may_have_left_cgroup {
            let in_cgroups: HashSet<Id> = candidates.iter().map(|process| process.id).collect();
            for process in process::all()?.processes.into_iter().filter(|process| !in_cgroups.contains(&process.id)) {
                let has_user = user.is_some_and(|uid| process::has_user(process.id.pid, uid).unwrap_or(false));
                members.extend(has_user.then_some(process.id));
                candidates.push(process);
            }
        }
        members.extend(process::descendants(&candidates, &ancestors));

        let own = rustix::process::getpid().as_raw_nonzero().get();
        candidates.retain(|it| it.is_alive() && it.id.pid != own && !supervisors.contains(&it.id));
        candidates.retain(|process| members.remove(&process.id));
        Ok(ProcessScan { processes: candidates, supervisors, namespace_inits, subreapers })
    }

    /// Returns the subreapers that were killed while they were the only boundary of a job or hook, with its fencing
    /// token. They are remembered for [`accept_lost_boundaries`].
    pub(super) fn report_lost_boundaries(&self) -> io::Result<BTreeMap<Id, u64>> {
        // A subreaper that finishes deletes its record before it exits.
        let killed = self.subreapers()?.into_iter().filter(|it| !process::is_alive(it.id) && it.path.exists());
        let mut lost: BTreeMap<Id, u64> = killed.map(|record| (record.id, record.token)).collect();

        for (execution, record) in self.supervisor_records()? {
            // The marker is the weaker evidence, because a job can keep its supervisor from writing it.
            let depends_on_marker = self.has_only_subreaper(&record) && !record.has_subreaper_record;
            if depends_on_marker && finished::was_supervisor_killed(&execution, &record) {
                lost.insert(record.supervisor, record.epoch);
            }
        }

        if !lost.is_empty() {
            record::write_unsynced(&self.roots.kept().join(REPORTED_LOSSES_FILE), &Vec::from_iter(lost.keys()))?;
        }
        Ok(lost)
    }

    /// Records on behalf of a supervisor that none of its processes is left.
    pub(super) fn record_finished(&self, supervisor: Id) -> io::Result<()> {
        for (execution, _) in self.supervisor_records()?.iter().filter(|(_, record)| record.supervisor == supervisor) {
            finished::write_finished_marker(&execution.records());
        }
        self.subreapers()?.iter().filter(|record| record.id == supervisor).try_for_each(|it| fs::remove_file(&it.path))
    }

    /// Returns the records of the supervisor processes that were started for the selected leases since the host booted.
    pub(super) fn supervisor_records(&self) -> io::Result<Vec<(LeasePaths, SupervisorRecord)>> {
        let boot = process::boot_id()?;
        let records = self.executions()?.into_iter().filter_map(|execution| {
            // A job that can damage this record has a cgroup or is listed among the subreapers.
            let record = supervisor::supervisor_record(&execution).ok().flatten()?;
            (record.boot_id == boot).then_some((execution, record))
        });
        Ok(records.collect())
    }

    fn subreapers(&self) -> io::Result<Vec<subreaper::Record>> {
        Ok(self.roots.subreapers()?.into_iter().filter(|record| self.tokens.contains(&record.token)).collect())
    }

    fn has_only_subreaper(&self, record: &SupervisorRecord) -> bool {
        let has_user = record.uid.is_some() && record.uid == self.roots.uid();
        !record.grouped && record.init.is_none() && !has_user
    }
}

/// Forgets the lost boundaries that were reported for this worker. Call this when an operator resumes it, and thereby
/// confirms that their processes are gone.
pub(crate) fn accept_lost_boundaries(worker: &WorkerPaths) -> io::Result<()> {
    let file = worker.kept().join(REPORTED_LOSSES_FILE);
    let Some(reported) = record::read::<Vec<Id>>(&file)? else { return Ok(()) };
    let scope = ProcessSearchScope { roots: worker.clone(), tokens: 0..=u64::MAX };

    reported.into_iter().try_for_each(|supervisor| scope.record_finished(supervisor))?;
    fs::remove_file(file)
}
