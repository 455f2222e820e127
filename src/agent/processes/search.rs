//! Finds the processes that belong to leases that have ended.
//!
//! There are six kinds of proof, strongest first:
//!
//! 1. The process is in the lease's cgroup.
//! 2. It descends from the lease's supervisor, which adopts all the job's orphans.
//! 3. It is an orphan that the agent adopted from a killed supervisor.
//! 4. Its initial environment has the lease's *mark*. This is ignored if it runs as another worker's user, whose jobs
//!    can forge a mark.
//! 5. It runs as the user that only this worker's jobs have.
//! 6. It is newer than the lease, and its cwd, root, executable or a file open for writing is in the lease's
//!    directories. This only counts if the job had no dedicated user, and could therefore ask the agent's user's
//!    daemons to start a process. Any other process in those directories is a *bystander*, which is left alone.
//!
//! A process that exits during a scan may leave a child that the scan misses. If that child could belong to the scope
//! (an orphan's parent reveals nothing), the scan is inconclusive and not `sure`. On a host that forks constantly, no
//! scan would ever be sure. However, a job with a dedicated user cannot leave its cgroup, which reliably reports
//! whether it is empty, and that user's other processes can be killed atomically (see `sandbox::kill_user`). After
//! that, a scan that shows none of the user's processes is sure.
//!
//! Most of a host's processes are much older than the lease, and each is checked for a mark only once. A process has
//! its mark from the start, because nothing is started for a worker during a search, and it cannot descend from a job
//! that started later. An old, unmarked process is therefore only checked as a bystander. Processes whose environments
//! could not be read are retried on every scan: a non-root agent sees many, and some are unreadable even to root.
//!
//! # Invariants
//!
//! * The results never include a process of a later token than the scope's, this process, its ancestors or a kernel
//!   thread.
//! * Unreadable processes are counted.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use parking_lot::Mutex;

use crate::host::{LeasePaths, MARK, WorkerPaths};
use crate::os::cgroup::Cgroup;
use crate::os::listing::Listing;
use crate::os::process::{Id, Process};
use crate::os::{listing, orphans, process};
use crate::sandbox::root::ROOT_DIRECTORY;
use crate::supervisor;
use crate::supervisor::{SupervisorRecord, executions, finished};

/// A cache of the processes that are known not to belong to a worker's jobs, so that later scans need not read their
/// environments again. The key is the prefix of the environment entry that identifies that worker's processes.
static UNRELATED_PROCESSES: Mutex<BTreeMap<Vec<u8>, UnrelatedProcesses>> = Mutex::new(BTreeMap::new());

/// The processes that a complete scan showed not to have the environment variable that marks a worker's jobs.
#[derive(Debug, Clone, Default)]
struct UnrelatedProcesses {
    /// A process start time, in clock ticks since boot. Processes that started earlier do not belong to the worker's
    /// jobs, except possibly those in `unread`.
    before: u64,
    /// The older processes whose environments could not be read, and which must therefore be checked again.
    unread: HashSet<Id>,
}

/// The leases and cleaning runs of one worker whose processes are searched for, selected by a range of fencing tokens.
#[derive(Debug, Clone)]
pub(crate) struct ProcessSearchScope {
    /// The worker's paths.
    pub(crate) roots: WorkerPaths,
    /// The range of fencing tokens of the leases and cleaning runs to include.
    pub(crate) tokens: RangeInclusive<u64>,
}

/// The result of searching the host for the processes of some of a worker's leases.
#[derive(Debug, Default)]
pub(crate) struct ProcessScan {
    /// The live processes that belong to the searched leases, each with the name of the method that identified it.
    pub(crate) processes: Vec<(Process, &'static str)>,
    /// The supervisor processes of the searched leases that are still alive.
    pub(crate) supervisors: Vec<Id>,
    /// Processes that use a lease's directories but do not belong to its job.
    pub(crate) bystanders: Vec<Process>,
    /// Descriptions of the killed supervisor processes whose jobs may have undetected survivors. Those jobs' processes
    /// could only be recognized by ancestry, which was lost when a process other than the agent adopted them.
    pub(crate) unknown_orphans: Vec<String>,
    /// The number of processes whose environment or files could not be read.
    pub(crate) unreadable: u64,
    /// Whether the scan covered every process alive at one instant. Only then does an empty result prove that none is
    /// left.
    pub(crate) sure: bool,
    /// The dedicated user that all jobs of the searched leases ran as, if any. A scan made after killing all of this
    /// user's processes is conclusive.
    pub(crate) user: Option<u32>,
    /// The start time of the newest process on the host. It is `None` if the scan may have missed a process, or if it
    /// saw one from a lease of this worker that was not being searched.
    newest: Option<u64>,
    /// The processes whose environments could not be checked for the variable that marks a job's processes.
    unread: HashSet<Id>,
}

impl ProcessScan {
    /// Returns `true` if the scan proves that no process of the searched leases is left.
    pub(crate) fn proves_no_processes_left(&self) -> bool {
        self.sure && self.processes.is_empty() && self.supervisors.is_empty()
    }
}

impl ProcessSearchScope {
    /// Returns the existing cgroups of the selected leases and cleaning runs.
    pub(crate) fn groups(&self) -> io::Result<Vec<Cgroup>> {
        let groups = self.roots.groups()?.into_iter();
        Ok(groups.filter(|(token, _)| self.tokens.contains(token)).map(|(_, group)| group).collect())
    }

    /// Returns the epochs of the selected leases that have a directory.
    pub(crate) fn epochs(&self) -> io::Result<Vec<u64>> {
        Ok(self.roots.epochs()?.into_iter().filter(|epoch| self.tokens.contains(epoch)).collect())
    }

    /// Returns `true` if the worker has no lease outside this scope. Its leases share one user, so only then do all of
    /// that user's processes belong to the scope.
    pub(super) fn covers_all_leases(&self) -> io::Result<bool> {
        Ok(*self.tokens.start() == 0 && self.roots.epochs()?.last().is_none_or(|newest| newest <= self.tokens.end()))
    }

    /// Returns the paths of every command (execution) of the selected leases.
    pub(super) fn executions(&self) -> io::Result<Vec<LeasePaths>> {
        let leases = self.epochs()?.into_iter().map(|epoch| self.roots.lease(epoch));
        Ok(leases.flat_map(|lease| executions::list_executions(&lease)).collect())
    }

    /// Finds the leases' processes by cgroup and ancestry only. This is cheap, and finds every process of most jobs.
    pub(crate) fn scan_by_cgroup_and_ancestry(&self) -> io::Result<ProcessScan> {
        ProcessSearch::for_cgroup_and_ancestry_scan(self)?.scan_by_cgroup_and_ancestry()
    }

    /// Finds the leases' processes by every method: cgroup, ancestry, marker environment variable, user and open files.
    pub(crate) fn scan_by_all_methods(&self) -> io::Result<ProcessScan> {
        ProcessSearch::new(self)?.scan_by_all_methods(false)
    }

    /// Finds the leases' processes by every method. Also lists bystanders, which are unrelated processes that use a
    /// lease's directories.
    pub(crate) fn scan_all_with_bystanders(&self) -> io::Result<ProcessScan> {
        ProcessSearch::new(self)?.scan_by_all_methods(true)
    }

    /// Repeats a process scan that found nothing, to confirm that the selected leases have no process left. As a
    /// shortcut, returns an empty result if the kernel says that the worker's dedicated user has no processes.
    pub(crate) fn confirm_empty_scan(&self) -> io::Result<ProcessScan> {
        match self.roots.uid() {
            Some(uid) if process::is_unused_user(uid) => Ok(ProcessScan { sure: true, ..ProcessScan::default() }),
            Some(_) | None => self.scan_by_all_methods(),
        }
    }

    /// Finds the leases' remaining processes, like [`Self::scan_by_all_methods`]. Call this after killing all processes
    /// of the jobs' dedicated user, [`ProcessScan::user`]. If there is such a user, the result counts as conclusive.
    pub(crate) fn scan_all_after_user_kill(&self) -> io::Result<ProcessScan> {
        let mut found = ProcessSearch::new(self)?.scan_by_all_methods(false)?;
        found.sure |= found.user.is_some();
        Ok(found)
    }

    /// Caches the fact that the host's current processes do not belong to this worker, so that later scans need not
    /// read their environments. Does nothing unless `found` proves that the worker's leases have no process left.
    pub(super) fn remember_unrelated_processes(&self, found: &ProcessScan) {
        if let (0, true, Some(newest)) = (*self.tokens.start(), found.proves_no_processes_left(), found.newest) {
            UNRELATED_PROCESSES.lock().insert(
                self.roots.process_marker_prefix(),
                UnrelatedProcesses { before: newest, unread: found.unread.clone() },
            );
        }
    }

    /// Returns approximately when a scan last proved that the worker's jobs had no process left, or zero if none has.
    /// The value is the start time of the host's newest process at that scan, in clock ticks since boot.
    pub(crate) fn last_complete_scan(&self) -> u64 {
        UNRELATED_PROCESSES.lock().get(&self.roots.process_marker_prefix()).map_or(0, |unrelated| unrelated.before)
    }

    /// Lists the host's processes. To save time, those known not to belong to the selected leases are listed by ID
    /// only. That shortcut is not taken while any process runs as the worker's dedicated user.
    fn list_processes(&self, records: &[SupervisorRecord]) -> io::Result<Listing> {
        if self.roots.uid().is_some_and(|uid| !process::is_unused_user(uid)) {
            return process::all();
        }
        let UnrelatedProcesses { before, unread } =
            UNRELATED_PROCESSES.lock().get(&self.roots.process_marker_prefix()).cloned().unwrap_or_default();
        let since = records.iter().map(|record| record.supervisor.start).fold(before, u64::min);
        let mut listing = listing::list_processes_since(since)?;
        let (to_retry, older) = listing.older.into_iter().partition(|id| unread.contains(id));
        listing.older = older;
        for id in to_retry {
            listing.processes.extend(process::read(id.pid)?.filter(|process| process.id == id));
        }
        Ok(listing)
    }

    /// Returns the worker's dedicated user, if all jobs of the selected leases ran as it.
    fn dedicated_uid(&self, records: &[SupervisorRecord]) -> Option<u32> {
        self.roots.uid().filter(|uid| records.iter().all(|record| record.uid == Some(*uid)))
    }

    /// Returns the records of the supervisor processes that were started for the selected leases since the host booted.
    fn supervisor_records(&self) -> io::Result<Vec<SupervisorRecord>> {
        let boot = process::boot_id()?;
        let mut found = Vec::new();
        for execution in self.executions()? {
            // Skip an unreadable record, since the other kinds of proof still apply.
            let record = supervisor::supervisor_record(&execution).ok().flatten();
            found.extend(record.filter(|record| record.boot_id == boot));
        }
        Ok(found)
    }
}

/// The state of one scan of the host's processes.
struct ProcessSearch<'a> {
    scope: &'a ProcessSearchScope,
    all: Vec<Process>,
    own_ancestors: HashSet<process::Pid>,
    records: Vec<SupervisorRecord>,
    found: ProcessScan,
    seen: HashSet<Id>,
    /// Processes that predate the lease and are known to be unrelated to the worker.
    older: Vec<Id>,
    /// Processes that start or supervise another worker's jobs.
    other_workers: HashSet<Id>,
}

impl<'a> ProcessSearch<'a> {
    fn new(scope: &'a ProcessSearchScope) -> io::Result<Self> {
        let records = scope.supervisor_records()?;
        // List processes after reading the records, so that any process in a record is either listed or already gone.
        let listing = scope.list_processes(&records)?;
        Ok(Self::from_listing(scope, records, listing, &process::ancestry()?))
    }

    /// Prepares a search for the leases' processes by cgroup and ancestry. If no process can leave its cgroup, the rest
    /// of the host is not listed.
    fn for_cgroup_and_ancestry_scan(scope: &'a ProcessSearchScope) -> io::Result<Self> {
        let records = scope.supervisor_records()?;
        let ancestors = process::ancestry()?;
        // The caller empties and removes the cgroups, and none of the job's processes can be outside them.
        if scope.dedicated_uid(&records).is_none() || !records.iter().all(|record| record.grouped) {
            return Ok(Self::from_listing(scope, records, process::all()?, &ancestors));
        }
        let mut processes = ancestors.clone();
        for id in records.iter().flat_map(|record| [Some(record.supervisor), record.init, record.main]).flatten() {
            processes.extend(process::read(id.pid)?);
        }
        Ok(Self::from_listing(scope, records, Listing { processes, older: Vec::new(), settled: true }, &ancestors))
    }

    /// Prepares to search `listing` for the processes of the leases in `scope`. `records` describes those leases'
    /// supervisor processes, and `ancestors` holds this process and its ancestors.
    fn from_listing(
        scope: &'a ProcessSearchScope,
        records: Vec<SupervisorRecord>,
        listing: Listing,
        ancestors: &[Process],
    ) -> Self {
        let Listing { processes: all, older, settled } = listing;
        let own_ancestors = process::ancestors_in(ancestors);
        let newest = all.iter().map(|process| process.id.start).chain(older.iter().map(|id| id.start)).max();
        let user = scope.dedicated_uid(&records);
        let newest = newest.filter(|_| settled);
        let found = ProcessScan { sure: settled, user, newest, ..ProcessScan::default() };
        Self { scope, all, own_ancestors, records, found, seen: HashSet::new(), older, other_workers: HashSet::new() }
    }

    fn scan_by_cgroup_and_ancestry(mut self) -> io::Result<ProcessScan> {
        self.add_supervisors();
        self.add_matches_by_cgroup(true)?;
        self.add_matches_by_ancestry();
        Ok(self.found)
    }

    fn scan_by_all_methods(mut self, bystanders: bool) -> io::Result<ProcessScan> {
        self.add_supervisors();
        self.add_matches_by_cgroup(false)?;
        self.add_matches_by_ancestry();
        self.add_adopted_orphans();
        let users = self.user_ids_by_process();
        self.add_matches_by_env_marker();
        self.add_matches_by_user(&users)?;
        self.add_matches_by_open_paths(bystanders);
        self.add_descendants_of_matches();
        self.found.sure &= self.unrelated_orphans_are_alive();
        Ok(self.found)
    }

    fn add_supervisors(&mut self) {
        let living: HashSet<Id> =
            self.all.iter().filter(|process| process.is_alive()).map(|process| process.id).collect();
        // A sandbox's init process counts as a supervisor, because it too exits once the job's last process has.
        let ours = self.records.iter().flat_map(|record| [Some(record.supervisor), record.init]).flatten();
        self.found.supervisors.extend(ours.filter(|id| living.contains(id)));
        self.seen.extend(self.found.supervisors.iter().copied());
    }

    /// Adds the processes in the leases' cgroups to the search results. If `spare_root_daemons` is set, this skips the
    /// cgroups of jobs that have a fresh root file system, whose network and daemons must keep running until the job
    /// ends.
    fn add_matches_by_cgroup(&mut self, spare_root_daemons: bool) -> io::Result<()> {
        let mut groups = Vec::new();
        for group in self.scope.groups()? {
            // Usually the job has ended, and one file confirms that for the whole cgroup subtree.
            if group.populated()? {
                groups.push(group);
            }
        }
        if groups.is_empty() {
            return Ok(());
        }

        let by_pid: HashMap<process::Pid, Process> =
            self.all.iter().map(|process| (process.id.pid, process.clone())).collect();
        for group in groups {
            let is_spared = spare_root_daemons && group.child(ROOT_DIRECTORY).exists();
            for pid in group.processes()? {
                if is_spared {
                    self.all.extend(if by_pid.contains_key(&pid) { None } else { process::read(pid)? });
                } else if let Some(process) = by_pid.get(&pid) {
                    self.add_match(process.clone(), "cgroup");
                } else if let Some(process) = process::read(pid)? {
                    self.add_match(process, "cgroup");
                }
            }
        }
        Ok(())
    }

    fn add_matches_by_ancestry(&mut self) {
        let roots: Vec<Id> =
            self.records.iter().flat_map(|record| [Some(record.supervisor), record.main]).flatten().collect();
        let descendants = process::descendants(&self.all, &roots);
        let mains: HashSet<Id> = self.records.iter().filter_map(|record| record.main).collect();
        for process in self.all.clone() {
            if descendants.contains(&process.id) || mains.contains(&process.id) {
                self.add_match(process, "tree");
            }
        }
    }

    /// Adds to the search results the job processes that were orphaned when their supervisor process was killed. This
    /// only finds them if this agent process started the supervisor, and has therefore adopted them.
    fn add_adopted_orphans(&mut self) {
        let roots = &self.scope.roots;
        let me = process::own().ok();
        let mut ours = false;
        let mut unknown_orphans = Vec::new();

        // A cgroup or a dedicated user already identifies all of a job's processes, and in namespaces none outlives the
        // supervisor.
        let by_descent = |record: &&SupervisorRecord| !record.grouped && record.init.is_none() && roots.uid().is_none();
        for record in self.records.iter().filter(by_descent) {
            let execution = roots.lease(record.epoch).execution(record.execution.as_deref());
            if finished::was_supervisor_killed(&execution, record) {
                match orphans::adopted_orphans(&[]) {
                    Some(_) if record.parent.is_some() && record.parent == me => ours = true,
                    _ => unknown_orphans.push(format!("{} of lease {}", record.supervisor.pid, record.epoch)),
                }
            }
        }
        self.found.unknown_orphans = unknown_orphans;

        let mark = format!("{MARK}=").into_bytes();
        let own_mark = roots.process_marker_prefix();
        for orphan in orphans::adopted_orphans(&self.all).filter(|_| ours).unwrap_or_default() {
            // Leave an orphan alone if its mark says that it belongs to another worker.
            let is_other_workers = matches!(process::environment_entry(orphan.id.pid, &mark), Ok(Some(_)))
                && !matches!(process::environment_entry(orphan.id.pid, &own_mark), Ok(Some(_)));
            if !is_other_workers {
                self.add_match(orphan, "orphan");
            }
        }
    }

    /// Adds the descendants of all processes found so far to the search results. This catches the children of a
    /// supervisor process that has no record on disk and was only recognized by its environment.
    fn add_descendants_of_matches(&mut self) {
        let roots: Vec<Id> = self.found.processes.iter().map(|(process, _)| process.id).collect();
        let descendants = process::descendants(&self.all, &roots);
        for process in self.all.clone() {
            if descendants.contains(&process.id) {
                self.add_match(process, "tree");
            }
        }
    }

    /// Returns each process's user IDs. The map is empty unless the worker has a dedicated user that some process runs
    /// as.
    fn user_ids_by_process(&mut self) -> HashMap<Id, Vec<u32>> {
        if self.scope.roots.uid().is_none_or(process::is_unused_user) {
            return HashMap::new();
        }
        let mut users = HashMap::new();
        for process in &self.all {
            match process::users(process.id.pid) {
                Ok(found) => drop(users.insert(process.id, found)),
                Err(_) => self.found.unreadable += 1,
            }
        }
        users
    }

    fn add_matches_by_env_marker(&mut self) {
        let roots = &self.scope.roots;
        let prefix = roots.process_marker_prefix();
        let any_mark = format!("{MARK}=").into_bytes();
        // Trust marks only on processes of the worker's user or the agent's, which runs supervisors and hooks.
        let trusted_users = roots.uid().map(|uid| [uid, rustix::process::geteuid().as_raw()]);

        for process in self.all.clone() {
            let pid = process.id.pid;
            if trusted_users.is_some_and(|trusted_users| {
                process::effective_user(pid).is_some_and(|user| !trusted_users.contains(&user))
            }) {
                continue;
            }

            match process::Environment::of(pid) {
                Ok(environment) => match environment.entry(&prefix) {
                    Some(token) => {
                        let token = std::str::from_utf8(token).ok().and_then(|token| token.parse().ok());
                        if token.is_some_and(|token| self.scope.tokens.contains(&token)) {
                            self.add_match(process, "mark");
                        } else {
                            self.found.newest = None;
                        }
                    }
                    // A job could forge another worker's mark, but its user still identifies it.
                    None if roots.uid().is_some() && environment.entry(&any_mark).is_some() => {
                        self.other_workers.insert(process.id);
                    }
                    None => {}
                },
                Err(_) => {
                    self.found.unread.insert(process.id);
                    self.found.unreadable += 1;
                }
            }
        }
    }

    /// Adds all processes of the worker's dedicated user to the search results. `users` holds each process's user IDs.
    /// Does nothing unless the search covers all of the worker's leases, because they share that user.
    fn add_matches_by_user(&mut self, users: &HashMap<Id, Vec<u32>>) -> io::Result<()> {
        let Some(uid) = self.scope.roots.uid() else { return Ok(()) };
        if !self.scope.covers_all_leases()? {
            self.found.user = None;
            return Ok(());
        }
        for process in self.all.clone() {
            if users.get(&process.id).is_some_and(|users| users.contains(&uid)) {
                self.add_match(process, "user");
            }
        }
        Ok(())
    }

    /// Adds to the search results the processes that use a lease's directories and may have come from its job. If
    /// `list_bystanders` is set, other processes that use them are listed separately.
    ///
    /// Older processes are not leftovers. Their open files are not inspected, because on a busy host that would take
    /// longer than the rest of the cleaning run.
    fn add_matches_by_open_paths(&mut self, list_bystanders: bool) {
        let mut records = std::mem::take(&mut self.records);
        // A lease's age is that of its first execution.
        records.sort_unstable_by_key(|record| (record.epoch, record.supervisor.start));
        records.dedup_by_key(|record| record.epoch);

        for record in records {
            let lease = self.scope.roots.lease(record.epoch);
            let directories: [PathBuf; 3] = [lease.work(), lease.home(), lease.tmp()];
            let is_bystander =
                |id: &&Id| !self.own_ancestors.contains(&id.pid) && process::has_cwd_below(id.pid, &directories);
            let older = self.older.iter().filter(|_| list_bystanders).filter(is_bystander);
            self.found.bystanders.extend(older.filter_map(|id| process::read(id.pid).ok().flatten()));

            // A dedicated user identifies all of the job's processes, so any other may be an operator's shell.
            let has_dedicated_user = record.uid.is_some();
            if has_dedicated_user && !list_bystanders {
                continue;
            }

            for process in self.all.clone() {
                let younger = process.id.start >= record.supervisor.start;
                let is_candidate =
                    process.is_alive() && !self.seen.contains(&process.id) && !self.other_workers.contains(&process.id);
                if !is_candidate || !(younger || list_bystanders) {
                    continue;
                }
                if !younger {
                    if !self.own_ancestors.contains(&process.id.pid)
                        && process::has_cwd_below(process.id.pid, &directories)
                    {
                        self.found.bystanders.push(process);
                    }
                    continue;
                }

                match process::ties(process.id.pid, &directories) {
                    Ok(Some(_)) if has_dedicated_user => self.found.bystanders.push(process),
                    Ok(Some(tie)) => self.add_match(process, tie),
                    Ok(None) => {}
                    Err(_) => self.found.unreadable += 1,
                }
            }
        }
    }

    /// Returns `true` if all orphaned processes that the scan classified as unrelated to the job are still alive. One
    /// that has exited may have left a child that the scan missed.
    ///
    /// The child of a live, unrelated process is itself unrelated. A child of init or another subreaper could have come
    /// from anywhere.
    fn unrelated_orphans_are_alive(&self) -> bool {
        let own = rustix::process::getpid().as_raw_nonzero().get();
        let is_reaper = |pid: process::Pid| pid <= 1 || (pid != own && self.own_ancestors.contains(&pid));
        let mut unrelated = self.all.iter().filter(|process| process.is_alive() && !self.seen.contains(&process.id));
        unrelated.all(|process| !is_reaper(process.parent) || process::is_alive(process.id))
    }

    fn add_match(&mut self, process: Process, proof: &'static str) {
        let is_candidate = process.is_alive() && !process.kernel && !self.own_ancestors.contains(&process.id.pid);
        if is_candidate && self.seen.insert(process.id) {
            self.found.processes.push((process, proof));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::fixtures::TestHost;

    #[test]
    fn rereads_only_old_processes_that_were_unreadable() {
        let bench = TestHost::uncontained(&["cgroup"]);
        let scope = ProcessSearchScope { roots: bench.roots.clone(), tokens: 0..=1 };
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let id = process::read(child.id().try_into().unwrap()).unwrap().unwrap().id;
        let is_read = |unread| {
            UNRELATED_PROCESSES
                .lock()
                .insert(scope.roots.process_marker_prefix(), UnrelatedProcesses { before: u64::MAX, unread });
            scope.list_processes(&[]).unwrap().processes.iter().any(|process| process.id == id)
        };
        let results = (is_read(HashSet::new()), is_read(HashSet::from([id])));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(results, (false, true));
    }
}
