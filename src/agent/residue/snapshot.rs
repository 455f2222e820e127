//! What of the host lies around a worker, outside its folders: where a job may leave something that has an owner at best.
//!
//! A look is a line for each thing, by subject; two looks are compared line by line. Of what a job could not reach nothing
//! is looked at (see `host::reach`). A worker with a user of its own is asked for that user's things alone, and there may
//! be none, whatever was before. Where jobs have the agent's user, that user's things are noted before each job; what is
//! there beyond them afterwards is the job's or another's (see `attribution`).
//!
//! ```text
//!   before a job: look ──> baseline.json ──┐
//!   at its return:                look ────┴──> differences, less what is allowed ──> whose ──> residue
//! ```
//!
//! Invariants
//! * Of what was not looked at before nothing is said, unless the user is the worker's own.
//! * What is known to be another worker's of this agent is not this one's.
//!
//! Never here: removing anything.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::path::PathBuf;

use remuda_wire::v1::CleaningPlan;
use remuda_wire::v1::step::Kind;
use serde::{Deserialize, Serialize};

use super::activity::Activity;
use super::disk::{DiskGrowth, DiskUsage};
use super::{daemons, guarded, ipc_objects, listeners, shared_folders, timers, unit_files};
use crate::folders;
use crate::folders::aside;
use crate::host::Roots;
use crate::host::reach::Reach;
use crate::os::process::Id;
use crate::os::{mounts, process};
use crate::processes::Scope;

const SOCKETS: &str = "sockets";
pub(super) const OBJECTS: &str = "ipc";
const QUEUES: &str = "queues";
pub(super) const MEMORY: &str = "memory";
pub(super) const TEMPORARY: &str = "temporary";
pub(super) const TIMERS: &str = "timers";
pub(super) const SCHEDULES: &str = "schedules";
/// The word for files and links that have something start with the host.
pub(super) const UNIT_FILES: &str = "unit-files";
const PROCESSES: &str = "processes";
pub(super) const USERS: &str = "users";
/// The word for containers and units that run because a user has ordered them.
pub(super) const UNITS: &str = "units";
/// The word for files and folders that no job may change.
const GUARDED: &str = "guarded";
/// The word for a disk that is fuller than it may be.
const ROOM: &str = "disk";

/// What a plan wants looked at.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SnapshotScope {
    pub(crate) objects: bool,
    pub(crate) sockets: bool,
    /// Every subject.
    pub(crate) everything: bool,
    guarded: Vec<PathBuf>,
    allowed: Vec<String>,
    growth: DiskGrowth,
    /// The pool's further folders, as the plan names them: these may be the worker's user's, and stay.
    folders: Vec<String>,
}

impl SnapshotScope {
    /// By the kinds of a plan's steps.
    pub(crate) fn by(plan: &CleaningPlan) -> Self {
        let mut wanted = Self { folders: plan.folders.clone(), ..Self::default() };
        for step in &plan.steps {
            wanted.objects |= matches!(step.kind(), Kind::Ipc | Kind::Baseline);
            wanted.sockets |= matches!(step.kind(), Kind::Sockets | Kind::Baseline);
            wanted.everything |= step.kind() == Kind::Baseline;
            if let Some(rules) = &step.baseline {
                wanted.guarded.extend(rules.guarded.iter().map(PathBuf::from));
                wanted.allowed.extend(rules.allowed.iter().cloned());
                let growth = &mut wanted.growth;
                growth.bytes = rules.growth_bytes.or(growth.bytes);
                growth.inodes = rules.growth_inodes.or(growth.inodes);
            }
        }
        wanted
    }

    /// All subjects, and nothing that a pool names.
    pub(crate) fn subjects() -> Self {
        Self { objects: true, sockets: true, everything: true, ..Self::default() }
    }

    /// Of it, what a step of this kind looks at.
    pub(crate) fn of_kind(&self, kind: Kind) -> Self {
        match kind {
            Kind::Baseline => self.clone(),
            kind => Self {
                objects: kind == Kind::Ipc,
                sockets: kind == Kind::Sockets,
                allowed: self.allowed.clone(),
                ..Self::default()
            },
        }
    }

    /// Whether the disk may grow by so much only.
    pub(crate) fn bounds_growth(&self) -> bool {
        self.growth.is_bounded()
    }

    /// Whether there is nothing to look at.
    pub(crate) fn is_nothing(&self) -> bool {
        !self.objects && !self.sockets && !self.everything
    }
}

/// One look.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostSnapshot {
    /// How often each thing is there, by subject.
    subjects: BTreeMap<String, BTreeMap<String, u32>>,
    /// What guarded files and folders are.
    guarded: BTreeMap<String, String>,
    /// How full the disk is, where that is compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    room: Option<DiskUsage>,
}

/// One thing that is there and was not, or is not there or not the same and was.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Difference {
    pub(crate) subject: String,
    pub(crate) thing: String,
}

impl Difference {
    fn new(subject: &str, thing: impl Into<String>) -> Self {
        Self { subject: subject.to_owned(), thing: thing.into() }
    }

    /// Whether it is a container or a unit, which has no owner.
    pub(crate) fn is_unit(&self) -> bool {
        self.subject == UNITS
    }

    /// Whether it may be another's, and then be in order. What a pool has named for itself never is.
    pub(super) fn may_be_anothers(&self) -> bool {
        self.subject != GUARDED && self.subject != ROOM
    }
}

impl HostSnapshot {
    /// Looks at what counts for this worker, as far as its jobs have reached.
    pub(crate) fn look(roots: &Roots, wanted: &SnapshotScope, reach: Reach) -> io::Result<Self> {
        let mut around = Self::default();
        let me = rustix::process::geteuid();
        let (own, user) = (roots.uid(), roots.uid().unwrap_or(me.as_raw()));
        if reach == Reach::Everything {
            around.look_at_objects(wanted, user)?;
            // Sockets and processes of the agent's user belong to living programs, and no job of the worker lives: the agent
            // has adopted their orphans, and `strays` has ended them, unless the host cannot do that.
            if own.is_some() || !roots.host().capabilities().subreaper {
                around.look_at_processes(wanted, roots)?;
            }
            if wanted.everything {
                let mut folders: Vec<PathBuf> = wanted.folders.iter().map(|folder| roots.further(folder)).collect();
                folders.extend(folders::real(&folders, roots).unwrap_or_default());
                let shown: Vec<PathBuf> = folders.iter().map(|folder| mounts::shown(folder).into()).collect();
                let leads =
                    |thing: &str| shown.iter().any(|folder| folder.starts_with(shared_folders::without_owner(thing)));
                for (subject, shared) in
                    [(MEMORY, &shared_folders::MEMORY[..]), (TEMPORARY, &shared_folders::TEMPORARY[..])]
                {
                    let found = shared_folders::of(user, shared)?;
                    around.add(subject, found.into_iter().filter(|thing| !leads(thing)));
                }
                around.add(USERS, shared_folders::users(own)?);
            }
        }
        if wanted.everything && daemons::may_ask(roots) {
            // What its jobs cannot have ordered they have not.
            let activity = Activity::since(roots)?;
            let ordered = activity.job_startable_units().filter(|unit| daemons::may_order(roots, unit));
            around.add(UNITS, ordered.cloned());
        }
        if wanted.everything && reach != Reach::Nothing {
            // Root writes all users'.
            let counts = |owner: u32| owner == user || (own.is_none() && me.is_root());
            let listed =
                [(TIMERS, timers::tables()?), (SCHEDULES, timers::schedules()?), (UNIT_FILES, unit_files::all()?)];
            for (subject, files) in listed {
                around.add(subject, files.into_iter().filter(|file| counts(file.owner)).map(|file| file.shown));
            }
        }
        if wanted.everything {
            for path in &wanted.guarded {
                around.guarded.insert(mounts::shown(path), guarded::look(path)?);
            }
            // What waits to be deleted is no growth, and how much it is nobody knows.
            if wanted.growth.is_bounded() && !aside::has_pending_deletions(roots.host())? {
                around.room = Some(DiskUsage::at(&roots.folder())?.without(roots.host().archive().usage()));
            }
        }
        Ok(around)
    }

    fn look_at_objects(&mut self, wanted: &SnapshotScope, user: u32) -> io::Result<()> {
        if !wanted.objects {
            return Ok(());
        }
        let mut found = Vec::new();
        for kind in ipc_objects::KINDS {
            let objects = ipc_objects::of_kind(kind)?;
            found.extend(objects.iter().filter(|object| object.is_of(user)).map(ipc_objects::Object::shown));
        }
        self.add(OBJECTS, found);
        if let Some(queues) = ipc_objects::Queues::open()? {
            let queues = queues.list()?.into_iter().filter(|queue| queue.owner == user);
            let shown = queues.map(|queue| format!("/{} of {}", queue.name.to_bytes().escape_ascii(), queue.owner));
            self.add(QUEUES, shown);
        }
        Ok(())
    }

    fn look_at_processes(&mut self, wanted: &SnapshotScope, roots: &Roots) -> io::Result<()> {
        let own = roots.uid();
        let others = if own.is_some() || !wanted.sockets { HashSet::new() } else { of_others(roots)? };
        if wanted.sockets {
            self.add(SOCKETS, sockets(own, &others)?);
        }
        if wanted.everything && own.is_none() {
            self.add(PROCESSES, orphans(&others)?);
        }
        Ok(())
    }

    fn add(&mut self, subject: &str, things: impl IntoIterator<Item = String>) {
        let subject = self.subjects.entry(subject.to_owned()).or_default();
        for thing in things {
            *subject.entry(thing).or_insert(0) += 1;
        }
    }

    /// Whether this thing was there.
    pub(super) fn has(&self, difference: &Difference) -> bool {
        self.subjects.get(&difference.subject).is_some_and(|things| things.contains_key(&difference.thing))
    }

    /// Takes these things as being in order, as far as they still are so `now`: what was put right meanwhile is not missed.
    pub(crate) fn accept(&mut self, named: Vec<Difference>, now: &Self) {
        for difference in named {
            match difference.thing.strip_suffix(GONE).map(|thing| Difference::new(&difference.subject, thing)) {
                Some(gone) if !now.has(&gone) => {
                    self.subjects.entry(gone.subject).or_default().remove(&gone.thing);
                }
                None if now.has(&difference) => self.add(&difference.subject, [difference.thing]),
                Some(_) | None => {}
            }
        }
    }

    /// Takes over how full the disk was, where this look has not compared that.
    pub(crate) fn keep_room(&mut self, before: Option<&Self>) {
        self.room = self.room.or(before.and_then(|before| before.room));
    }

    /// Takes the things of another look for this one's, and keeps what a pool has named.
    pub(crate) fn renew(&mut self, look: Self) {
        self.subjects = look.subjects;
    }

    /// What differs from `before`. `own_user`: what is looked at is the worker's own in any case.
    pub(crate) fn beyond(&self, before: Option<&Self>, own_user: bool, wanted: &SnapshotScope) -> Vec<Difference> {
        let mut found = Vec::new();
        let nothing = BTreeMap::new();
        for (subject, things) in &self.subjects {
            let known = before.and_then(|before| before.subjects.get(subject));
            // No unit says whose it is.
            let Some(known) = (if own_user && subject != UNITS { Some(&nothing) } else { known }) else { continue };
            let more = things.iter().filter(|(thing, count)| **count > known.get(*thing).copied().unwrap_or(0));
            found.extend(more.map(|(thing, _)| Difference::new(subject, thing)));
            // A timer of the operator's that is gone will not run, and a service without its link will not start.
            let starts = [TIMERS, SCHEDULES, UNIT_FILES].contains(&subject.as_str());
            let is_gone = |thing: &&String| !things.contains_key(*thing) && !timers::goes_by_itself(thing);
            let gone = known.keys().filter(|thing| starts && is_gone(thing));
            found.extend(gone.map(|thing| Difference::new(subject, format!("{thing}{GONE}"))));
        }
        for (path, is) in &self.guarded {
            if let Some(was) = before.and_then(|before| before.guarded.get(path)).filter(|was| *was != is) {
                found.push(Difference::new(GUARDED, format!("{path} is {is}; was {was}")));
            }
        }
        if let (Some(now), Some(then)) = (self.room, before.and_then(|before| before.room)) {
            found.extend(now.beyond(then, wanted.growth).into_iter().map(|words| Difference::new(ROOM, words)));
        }
        found.retain(|difference| {
            let words = format!("{} {}", difference.subject, difference.thing);
            !wanted.allowed.iter().any(|allowed| words.starts_with(allowed.trim()))
        });
        found
    }
}

/// What follows the name of a thing that was there and is not.
const GONE: &str = " is gone";

/// Processes and supervisors of the agent's other workers.
fn of_others(roots: &Roots) -> io::Result<HashSet<Id>> {
    let mut found = HashSet::new();
    for other in roots.host().others(roots.worker())? {
        let theirs = Scope { roots: other, tokens: 0..=u64::MAX }.everyone()?;
        found.extend(theirs.processes.iter().map(|(process, _)| process.id));
        found.extend(theirs.supervisors);
    }
    Ok(found)
}

fn sockets(own: Option<u32>, others: &HashSet<Id>) -> io::Result<Vec<String>> {
    let mut found = listeners::all()?;
    found.retain(|listener| own.is_none() || listener.uid == own);
    if !others.is_empty() {
        let holders = listeners::holders(&found.iter().map(|listener| listener.inode).collect())?;
        let is_theirs = |inode: &u64| holders.get(inode).is_some_and(|all| all.iter().any(|p| others.contains(&p.id)));
        found.retain(|listener| !is_theirs(&listener.inode));
    }
    let shown = found.into_iter().map(|listener| match listener.uid {
        Some(uid) => format!("{} of {uid}", listener.shown),
        None => listener.shown,
    });
    Ok(shown.collect())
}

/// Orphaned processes of the agent's user, as daemons are, but for those of others' jobs.
fn orphans(others: &HashSet<Id>) -> io::Result<Vec<String>> {
    let all = process::all()?.processes;
    let line = process::ancestors_in(&all);
    let me = rustix::process::geteuid().as_raw();
    let own = rustix::process::getpid().as_raw_nonzero().get();
    let takes_orphans = |parent: process::Pid| parent <= 1 || (parent != own && line.contains(&parent));
    let orphaned = all.iter().filter(|process| {
        process.is_alive()
            && takes_orphans(process.parent)
            && !line.contains(&process.id.pid)
            && !others.contains(&process.id)
    });
    // One whose user may not be seen is another's.
    let mine = orphaned.filter(|process| process::has_user(process.id.pid, me).unwrap_or(false));
    Ok(mine.map(process::Process::shown).collect())
}

#[cfg(test)]
mod tests;
