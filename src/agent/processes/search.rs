//! Which processes belong to leases that are over.
//!
//! Six kinds of proof, strongest first: the lease's group; descent from its supervisor, which adopts all its orphans; being
//! an orphan of a supervisor that was killed, which the agent has adopted; the lease's mark in the environment that the
//! process was started with, unless its user is another worker's, whose jobs may write there what they like; the user that
//! only the worker's jobs have; a cwd, root, executable or file open for writing in the lease's folders, by a process
//! that is younger than the lease. An older process in the lease's folders is a bystander: counted, not touched.
//!
//! A process that ends during a scan may have left a child that the scan does not show. Where that can have been one of the
//! scope's (an orphan's parent says nothing about it), the scan proves nothing and is not `sure`. On a host where processes
//! fork without end no scan ever would be. A job with a user of the worker's own cannot leave its group, which says for sure
//! whether it is empty; and what else that user has is ended at once (see `sandbox::sweep`). After that a scan that shows
//! none of the user's processes is sure.
//!
//! Most processes of a host were there long before the lease. That one of them has no mark is found out once: a mark is there
//! from the beginning, since nothing is started for a worker while its processes are searched for. Nor can it come from a job
//! that began later. So it is only looked at as a bystander. Those whose marks could not be read are tried again each time: an
//! agent that is not root meets many, and a host may have some that not even root may read.
//!
//! Invariants
//! * Nothing of a token above the scope's is ever among them, nor this process, its ancestors, or a kernel thread.
//! * What could not be read is counted.
//!
//! Never here: signals.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use parking_lot::Mutex;

use crate::host::{LeasePaths, MARK, Roots};
use crate::os::cgroup::Cgroup;
use crate::os::listing::Listing;
use crate::os::process::{Id, Process};
use crate::os::{listing, orphans, process};
use crate::sandbox::root::ROOT;
use crate::supervisor;
use crate::supervisor::{SupervisorRecord, executions, finished};

/// By what a worker's marks begin with: who has none of them.
static UNMARKED: Mutex<BTreeMap<Vec<u8>, Unmarked>> = Mutex::new(BTreeMap::new());

/// What a whole scan has shown of a worker's marks.
#[derive(Debug, Clone, Default)]
struct Unmarked {
    /// Who began before that time has none of them.
    before: u64,
    /// But for these, who could not be read.
    unread: HashSet<Id>,
}

/// The leases (and runs) of a worker by their tokens.
#[derive(Debug, Clone)]
pub(crate) struct Scope {
    /// Whose.
    pub(crate) roots: Roots,
    /// Which of them.
    pub(crate) tokens: RangeInclusive<u64>,
}

/// What was found.
#[derive(Debug, Default)]
pub(crate) struct ProcessScan {
    /// Living processes that belong to the scope, with the proof.
    pub(crate) processes: Vec<(Process, &'static str)>,
    /// Supervisors of the scope that live.
    pub(crate) supervisors: Vec<Id>,
    /// Older processes that only look in.
    pub(crate) bystanders: Vec<Process>,
    /// Supervisors that were killed, of jobs that only descent ties to their lease, and whose orphans went elsewhere.
    pub(crate) unknown_orphans: Vec<String>,
    /// Processes whose environment or files could not be read.
    pub(crate) unreadable: u64,
    /// Whether all processes that lived at one moment were looked at: only then does an empty result prove anything.
    pub(crate) sure: bool,
    /// The user that all of the scope's jobs had, and no other process has: a scan after its processes were ended is sure.
    pub(crate) user: Option<u32>,
    /// When the newest process began, if all were listed, and none had a mark of the worker's beyond the scope.
    newest: Option<u64>,
    /// Those whose marks could not be read.
    unread: HashSet<Id>,
}

impl ProcessScan {
    /// Whether no process is left, for sure.
    pub(crate) fn proves_empty(&self) -> bool {
        self.sure && self.processes.is_empty() && self.supervisors.is_empty()
    }
}

impl Scope {
    /// The groups of the scope that exist.
    pub(crate) fn groups(&self) -> io::Result<Vec<Cgroup>> {
        let groups = self.roots.groups()?.into_iter();
        Ok(groups.filter(|(token, _)| self.tokens.contains(token)).map(|(_, group)| group).collect())
    }

    /// Epochs of the scope that have a folder.
    pub(crate) fn epochs(&self) -> io::Result<Vec<u64>> {
        Ok(self.roots.epochs()?.into_iter().filter(|epoch| self.tokens.contains(epoch)).collect())
    }

    /// All executions of these leases.
    pub(super) fn executions(&self) -> io::Result<Vec<LeasePaths>> {
        let leases = self.epochs()?.into_iter().map(|epoch| self.roots.lease(epoch));
        Ok(leases.flat_map(|lease| executions::all(&lease)).collect())
    }

    /// By group and by descent: cheap, and all there is for most jobs.
    pub(crate) fn family(&self) -> io::Result<ProcessScan> {
        Search::of_family(self)?.family()
    }

    /// By every kind of proof.
    pub(crate) fn everyone(&self) -> io::Result<ProcessScan> {
        Search::new(self)?.everyone(false)
    }

    /// The same, and who only looks in.
    pub(crate) fn everyone_and_bystanders(&self) -> io::Result<ProcessScan> {
        Search::new(self)?.everyone(true)
    }

    /// The same, after a scan that found none. Where the worker's jobs have a user of their own, a process that was
    /// missed has it, and the kernel says whether any has.
    pub(crate) fn anyone_again(&self) -> io::Result<ProcessScan> {
        match self.roots.uid() {
            Some(uid) if process::is_unused_user(uid) => Ok(ProcessScan { sure: true, ..ProcessScan::default() }),
            Some(_) | None => self.everyone(),
        }
    }

    /// The same as [`Self::everyone`], after all that [`ProcessScan::user`] had was ended.
    pub(crate) fn everyone_after_a_sweep(&self) -> io::Result<ProcessScan> {
        let mut found = Search::new(self)?.everyone(false)?;
        found.sure |= found.user.is_some();
        Ok(found)
    }

    /// Notes that after this scan, which left nobody, the marks of the same processes need not be read again.
    pub(super) fn remember(&self, found: &ProcessScan) {
        if let (0, true, Some(newest)) = (*self.tokens.start(), found.proves_empty(), found.newest) {
            UNMARKED.lock().insert(self.roots.mark_prefix(), Unmarked { before: newest, unread: found.unread.clone() });
        }
    }

    /// All processes; only named are those that are known not to belong to these leases. While anybody has the worker's user, it
    /// may be whoever.
    fn listing(&self, records: &[SupervisorRecord]) -> io::Result<Listing> {
        if self.roots.uid().is_some_and(|uid| !process::is_unused_user(uid)) {
            return process::all();
        }
        let Unmarked { before, unread } = UNMARKED.lock().get(&self.roots.mark_prefix()).cloned().unwrap_or_default();
        let since = records.iter().map(|record| record.supervisor.start).fold(before, u64::min);
        let mut listing = listing::began_since(since)?;
        let (again, older) = listing.older.into_iter().partition(|id| unread.contains(id));
        listing.older = older;
        for id in again {
            listing.processes.extend(process::read(id.pid)?.filter(|process| process.id == id));
        }
        Ok(listing)
    }

    /// The user that only the jobs of these leases have.
    fn user(&self, records: &[SupervisorRecord]) -> Option<u32> {
        self.roots.uid().filter(|uid| records.iter().all(|record| record.uid == Some(*uid)))
    }

    /// Records of the leases that were taken on in this boot.
    fn records(&self) -> io::Result<Vec<SupervisorRecord>> {
        let boot = process::boot_id()?;
        let mut found = Vec::new();
        for execution in self.executions()? {
            // A record that cannot be read leaves the other kinds of proof.
            let record = supervisor::supervisor_record(&execution).ok().flatten();
            found.extend(record.filter(|record| record.boot_id == boot));
        }
        Ok(found)
    }
}

/// One look at the whole host.
struct Search<'a> {
    scope: &'a Scope,
    all: Vec<Process>,
    spared: HashSet<process::Pid>,
    records: Vec<SupervisorRecord>,
    found: ProcessScan,
    seen: HashSet<Id>,
    /// Who began before the lease, and is known to have nothing to do with the worker.
    older: Vec<Id>,
    /// Those that another worker's jobs are started and watched by.
    anothers: HashSet<Id>,
}

impl<'a> Search<'a> {
    fn new(scope: &'a Scope) -> io::Result<Self> {
        let records = scope.records()?;
        // Read after the records: a process that these speak of is then in the list, or gone.
        let listing = scope.listing(&records)?;
        Ok(Self::among(scope, records, listing, &process::ancestry()?))
    }

    /// Where no process can leave the groups, those outside need no look.
    fn of_family(scope: &'a Scope) -> io::Result<Self> {
        let records = scope.records()?;
        let line = process::ancestry()?;
        // The caller empties and removes the groups, and no process of the family is elsewhere.
        if scope.user(&records).is_none() || !records.iter().all(|record| record.grouped) {
            return Ok(Self::among(scope, records, process::all()?, &line));
        }
        let mut processes = line.clone();
        for id in records.iter().flat_map(|record| [Some(record.supervisor), record.init, record.main]).flatten() {
            processes.extend(process::read(id.pid)?);
        }
        Ok(Self::among(scope, records, Listing { processes, older: Vec::new(), settled: true }, &line))
    }

    /// `line`: this process and those it descends from.
    fn among(scope: &'a Scope, records: Vec<SupervisorRecord>, listing: Listing, line: &[Process]) -> Self {
        let Listing { processes: all, older, settled } = listing;
        let spared = process::ancestors_in(line);
        let newest = all.iter().map(|process| process.id.start).chain(older.iter().map(|id| id.start)).max();
        let (user, newest) = (scope.user(&records), newest.filter(|_| settled));
        let found = ProcessScan { sure: settled, user, newest, ..ProcessScan::default() };
        Self { scope, all, spared, records, found, seen: HashSet::new(), older, anothers: HashSet::new() }
    }

    fn family(mut self) -> io::Result<ProcessScan> {
        self.look_at_supervisors();
        self.look_at_groups(true)?;
        self.look_at_descent();
        Ok(self.found)
    }

    fn everyone(mut self, bystanders: bool) -> io::Result<ProcessScan> {
        self.look_at_supervisors();
        self.look_at_groups(false)?;
        self.look_at_descent();
        self.look_at_orphans();
        let users = self.users();
        self.look_at_marks();
        self.look_at_users(&users)?;
        self.look_at_ties(bystanders);
        self.look_at_descent_of_found();
        self.found.sure &= self.all_stayed();
        Ok(self.found)
    }

    fn look_at_supervisors(&mut self) {
        let living: HashSet<Id> =
            self.all.iter().filter(|process| process.is_alive()).map(|process| process.id).collect();
        // The first process of namespaces ends by itself too, when the last one in them did.
        let ours = self.records.iter().flat_map(|record| [Some(record.supervisor), record.init]).flatten();
        self.found.supervisors.extend(ours.filter(|id| living.contains(id)));
        self.seen.extend(self.found.supervisors.iter().copied());
    }

    /// `spares_roots`: of a fresh root only the job counts, by descent. Its network and its daemons serve the job to the end.
    fn look_at_groups(&mut self, spares_roots: bool) -> io::Result<()> {
        let mut groups = Vec::new();
        for group in self.scope.groups()? {
            // Mostly the job is over, and one file says so of all groups below.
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
            let is_spared = spares_roots && group.child(ROOT).exists();
            for pid in group.processes()? {
                if is_spared {
                    self.all.extend(if by_pid.contains_key(&pid) { None } else { process::read(pid)? });
                } else if let Some(process) = by_pid.get(&pid) {
                    self.add(process.clone(), "cgroup");
                } else if let Some(process) = process::read(pid)? {
                    self.add(process, "cgroup");
                }
            }
        }
        Ok(())
    }

    fn look_at_descent(&mut self) {
        let roots: Vec<Id> =
            self.records.iter().flat_map(|record| [Some(record.supervisor), record.main]).flatten().collect();
        let descendants = process::descendants(&self.all, &roots);
        let mains: HashSet<Id> = self.records.iter().filter_map(|record| record.main).collect();
        for process in self.all.clone() {
            if descendants.contains(&process.id) || mains.contains(&process.id) {
                self.add(process, "tree");
            }
        }
    }

    /// A supervisor that was killed had taken in its job's orphans, who are the agent's children now, if it was this agent
    /// that had started it.
    fn look_at_orphans(&mut self) {
        let roots = &self.scope.roots;
        let me = process::own().ok();
        let (mut ours, mut unknown_orphans) = (false, Vec::new());
        // A group or a user of its own shows all processes of a job; in namespaces none outlives the supervisor.
        let by_descent = |record: &&SupervisorRecord| !record.grouped && record.init.is_none() && roots.uid().is_none();
        for record in self.records.iter().filter(by_descent) {
            let execution = roots.lease(record.epoch).execution(record.execution.as_deref());
            if finished::was_killed(&execution, record) {
                match orphans::orphans(&[]) {
                    Some(_) if record.parent.is_some() && record.parent == me => ours = true,
                    _ => unknown_orphans.push(format!("{} of lease {}", record.supervisor.pid, record.epoch)),
                }
            }
        }
        self.found.unknown_orphans = unknown_orphans;
        let (mark, own_mark) = (format!("{MARK}=").into_bytes(), roots.mark_prefix());
        for orphan in orphans::orphans(&self.all).filter(|_| ours).unwrap_or_default() {
            // One that says whose it is, and is another's, is that one's.
            let of_another = matches!(process::environment_entry(orphan.id.pid, &mark), Ok(Some(_)))
                && !matches!(process::environment_entry(orphan.id.pid, &own_mark), Ok(Some(_)));
            if !of_another {
                self.add(orphan, "orphan");
            }
        }
    }

    /// What a supervisor has taken in is its child, whether or not the record still says that it is one: it may have been
    /// found by its mark alone.
    fn look_at_descent_of_found(&mut self) {
        let roots: Vec<Id> = self.found.processes.iter().map(|(process, _)| process.id).collect();
        let descendants = process::descendants(&self.all, &roots);
        for process in self.all.clone() {
            if descendants.contains(&process.id) {
                self.add(process, "tree");
            }
        }
    }

    /// The users of each process, where the worker has one of its own and anybody has it.
    fn users(&mut self) -> HashMap<Id, Vec<u32>> {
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

    fn look_at_marks(&mut self) {
        let roots = &self.scope.roots;
        let (prefix, any_mark) = (roots.mark_prefix(), format!("{MARK}=").into_bytes());
        // A lease's own are the worker's or, as its supervisor and hooks, the agent's.
        let believed = roots.uid().map(|uid| [uid, rustix::process::geteuid().as_raw()]);
        for process in self.all.clone() {
            let pid = process.id.pid;
            if believed
                .is_some_and(|believed| process::effective_user(pid).is_some_and(|user| !believed.contains(&user)))
            {
                continue;
            }
            match process::Environment::of(pid) {
                Ok(environment) => match environment.entry(&prefix) {
                    Some(token) => {
                        let token = std::str::from_utf8(token).ok().and_then(|token| token.parse().ok());
                        if token.is_some_and(|token| self.scope.tokens.contains(&token)) {
                            self.add(process, "mark");
                        } else {
                            self.found.newest = None;
                        }
                    }
                    // A job could say so, too, and is known by its user.
                    None if roots.uid().is_some() && environment.entry(&any_mark).is_some() => {
                        self.anothers.insert(process.id);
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

    /// Where the worker has a user of its own, whatever that user has is a job's; of which one it does not say.
    fn look_at_users(&mut self, users: &HashMap<Id, Vec<u32>>) -> io::Result<()> {
        let Some(uid) = self.scope.roots.uid() else { return Ok(()) };
        let tokens = &self.scope.tokens;
        if *tokens.start() > 0 || self.scope.roots.epochs()?.last().is_some_and(|newest| newest > tokens.end()) {
            self.found.user = None;
            return Ok(());
        }
        for process in self.all.clone() {
            if users.get(&process.id).is_some_and(|users| users.contains(&uid)) {
                self.add(process, "user");
            }
        }
        Ok(())
    }

    /// One that is older than the lease is no leftover. What it has open is not looked at: on a host with much to do
    /// that takes longer than the rest of a return.
    fn look_at_ties(&mut self, bystanders: bool) {
        let mut records = std::mem::take(&mut self.records);
        // A lease is as old as its first execution.
        records.sort_unstable_by_key(|record| (record.epoch, record.supervisor.start));
        records.dedup_by_key(|record| record.epoch);
        for record in records {
            let lease = self.scope.roots.lease(record.epoch);
            let folders: [PathBuf; 3] = [lease.work(), lease.home(), lease.tmp()];
            let looks_in = |id: &&Id| !self.spared.contains(&id.pid) && process::is_in(id.pid, &folders);
            let older = self.older.iter().filter(|_| bystanders).filter(looks_in);
            self.found.bystanders.extend(older.filter_map(|id| process::read(id.pid).ok().flatten()));
            for process in self.all.clone() {
                let younger = process.id.start >= record.supervisor.start;
                let counts =
                    process.is_alive() && !self.seen.contains(&process.id) && !self.anothers.contains(&process.id);
                if !counts || !(younger || bystanders) {
                    continue;
                }
                if !younger {
                    if !self.spared.contains(&process.id.pid) && process::is_in(process.id.pid, &folders) {
                        self.found.bystanders.push(process);
                    }
                    continue;
                }
                match process::ties(process.id.pid, &folders) {
                    Ok(Some(tie)) => self.add(process, tie),
                    Ok(None) => {}
                    Err(_) => self.found.unreadable += 1,
                }
            }
        }
    }

    /// Whether those orphans that were judged innocent live on after they were looked at. A child of a living innocent is
    /// innocent itself. One that init, or who else takes orphans in, has for a parent may come from anywhere.
    fn all_stayed(&self) -> bool {
        let own = rustix::process::getpid().as_raw_nonzero().get();
        let takes_orphans = |pid: process::Pid| pid <= 1 || (pid != own && self.spared.contains(&pid));
        let mut judged = self.all.iter().filter(|process| process.is_alive() && !self.seen.contains(&process.id));
        judged.all(|process| !takes_orphans(process.parent) || process::is_alive(process.id))
    }

    fn add(&mut self, process: Process, proof: &'static str) {
        let counts = process.is_alive() && !process.kernel && !self.spared.contains(&process.id.pid);
        if counts && self.seen.insert(process.id) {
            self.found.processes.push((process, proof));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::trial::Bench;

    #[test]
    fn only_those_whose_marks_could_not_be_read_are_looked_at_again() {
        let bench = Bench::plain(&["cgroup"]);
        let scope = Scope { roots: bench.roots.clone(), tokens: 0..=1 };
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let id = process::read(child.id().try_into().unwrap()).unwrap().unwrap().id;
        let looks_at_it = |unread| {
            UNMARKED.lock().insert(scope.roots.mark_prefix(), Unmarked { before: u64::MAX, unread });
            scope.listing(&[]).unwrap().processes.iter().any(|process| process.id == id)
        };
        let looked = (looks_at_it(HashSet::new()), looks_at_it(HashSet::from([id])));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(looked, (false, true));
    }
}
