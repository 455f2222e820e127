//! Takes snapshots of the host outside a worker's directories, where a job's leftovers can be identified at best by
//! their owner.
//!
//! A snapshot has one line per item, grouped by subject, and two snapshots are compared line by line. Anything that a
//! job could not reach is skipped (see `host::job_access`). For a worker with a dedicated user, only that user's items
//! are listed, and there must be none, whatever existed before. If jobs run as the agent's user, that user's items are
//! recorded before each job, and any new ones belong either to the job or to someone else (see `attribution`).
//!
//! ```text
//!   before a job: snapshot ──> baseline.json ──┐
//!   at its return:                snapshot ────┴──> differences, minus allowed ones ──> attribution ──> residue
//! ```
//!
//! # Invariants
//!
//! * A subject that was not in the earlier snapshot is not reported, unless the worker has a dedicated user.
//! * An item known to belong to another of this agent's workers is not attributed to this one.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::path::PathBuf;

use remuda_wire::v1::CleaningPlan;
use remuda_wire::v1::step::Kind;
use serde::{Deserialize, Serialize};

use super::activity::HostActivity;
use super::disk::{DiskGrowthLimits, DiskUsage};
use super::{daemons, guarded, ipc_objects, listeners, shared_directories, timers};
use crate::directories;
use crate::directories::aside;
use crate::host::WorkerPaths;
use crate::host::job_access::HostWriteAccess;
use crate::os::process::Id;
use crate::os::{mounts, process, record};
use crate::processes::{ProcessSearchScope, kept_files_record};

const SOCKETS_CATEGORY: &str = "sockets";
pub(super) const SYSV_IPC_CATEGORY: &str = "ipc";
const MESSAGE_QUEUES_CATEGORY: &str = "queues";
pub(super) const SHARED_MEMORY_CATEGORY: &str = "memory";
pub(super) const TEMP_FILES_CATEGORY: &str = "temporary";
pub(super) const CRONTABS_CATEGORY: &str = "timers";
pub(super) const OTHER_SCHEDULES_CATEGORY: &str = "schedules";
const PROCESSES_CATEGORY: &str = "processes";
pub(super) const ACTIVE_USERS_CATEGORY: &str = "users";
/// The category under which a host snapshot lists containers and systemd units that a user started.
pub(super) const SYSTEMD_UNITS_CATEGORY: &str = "units";
/// The category of differences in files and directories that jobs must not change.
const GUARDED_PATHS_CATEGORY: &str = "guarded";
/// The category of differences that report disk usage that has grown beyond its limit.
const DISK_USAGE_CATEGORY: &str = "disk";

/// The parts of the host that a cleaning plan checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SnapshotScope {
    pub(crate) objects: bool,
    pub(crate) sockets: bool,
    /// Whether to check every category of leftovers.
    pub(crate) everything: bool,
    /// The guarded paths, if jobs could still write to them.
    guarded: Vec<PathBuf>,
    allowed: Vec<String>,
    growth: DiskGrowthLimits,
    /// The pool's extra directories, as configured in the plan. The worker's user may own them, and they do not count
    /// as leftovers.
    folders: Vec<String>,
}

impl SnapshotScope {
    /// Determines which parts of the host to check from a cleaning plan's steps.
    pub(crate) fn from_plan(plan: &CleaningPlan) -> Self {
        let mut scope = Self { folders: plan.folders.clone(), ..Self::default() };
        let is_enforced = plan.isolation.as_ref().is_some_and(|isolation| isolation.enforced);
        for step in &plan.steps {
            scope.objects |= matches!(step.kind(), Kind::Ipc | Kind::Baseline);
            scope.sockets |= matches!(step.kind(), Kind::Sockets | Kind::Baseline);
            scope.everything |= step.kind() == Kind::Baseline;
            if let Some(rules) = &step.baseline {
                scope.guarded.extend(rules.guarded.iter().filter(|_| !is_enforced).map(PathBuf::from));
                scope.allowed.extend(rules.allowed.iter().cloned());
                let growth = &mut scope.growth;
                growth.bytes = rules.growth_bytes.or(growth.bytes);
                growth.inodes = rules.growth_inodes.or(growth.inodes);
            }
        }
        scope
    }

    /// Returns a scope that checks every category of leftovers, without any pool's protected paths, exceptions or disk
    /// limits.
    pub(crate) fn all_categories() -> Self {
        Self { objects: true, sockets: true, everything: true, ..Self::default() }
    }

    /// Narrows the scope to what a cleaning step of this kind checks.
    pub(crate) fn for_step_kind(&self, kind: Kind) -> Self {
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

    /// Returns `true` if the plan limits the growth of disk usage.
    pub(crate) fn limits_disk_growth(&self) -> bool {
        self.growth.has_any_limit()
    }

    /// Returns the guarded paths that have changed since the `baseline` file was written.
    pub(super) fn guarded_changes(&self, baseline: &std::fs::Metadata) -> impl Iterator<Item = SnapshotDifference> {
        let changed = self.guarded.iter().filter(|path| guarded::has_changed(path, baseline));
        changed.map(|path| SnapshotDifference::new(GUARDED_PATHS_CATEGORY, mounts::shown(path)))
    }

    /// Returns `true` if the scope has nothing to check.
    pub(crate) fn is_empty(&self) -> bool {
        !self.objects && !self.sockets && !self.everything
    }
}

/// The state of the host outside a worker's directories, at one point in time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostSnapshot {
    /// The number of occurrences of each item, grouped by category, such as sockets or timers.
    subjects: BTreeMap<String, BTreeMap<String, u32>>,
    /// Always empty. Release 0.6.0 requires the field when an upgrade is rolled back.
    #[serde(skip_deserializing)]
    guarded: BTreeMap<String, String>,
    /// The disk usage, if the plan limits its growth.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    room: Option<DiskUsage>,
}

/// An item that has appeared, disappeared or changed between two snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotDifference {
    pub(crate) subject: String,
    pub(crate) thing: String,
}

impl SnapshotDifference {
    fn new(category: &str, item: impl Into<String>) -> Self {
        Self { subject: category.to_owned(), thing: item.into() }
    }

    /// Returns `true` if the item is a container or systemd unit. These have no owner.
    pub(crate) fn is_unit(&self) -> bool {
        self.subject == SYSTEMD_UNITS_CATEGORY
    }

    /// Returns `true` if someone other than the job may legitimately have made this change. That never applies to a
    /// pool's limit on disk growth.
    pub(super) fn may_be_caused_by_others(&self) -> bool {
        self.subject != DISK_USAGE_CATEGORY
    }
}

impl HostSnapshot {
    /// Takes a snapshot of the parts of the host that `scope` selects. Parts that the worker's jobs could not modify,
    /// according to `job_access`, are skipped.
    pub(crate) fn capture(
        worker_paths: &WorkerPaths,
        scope: &SnapshotScope,
        job_access: HostWriteAccess,
    ) -> io::Result<Self> {
        let mut snapshot = Self::default();
        let me = rustix::process::geteuid();
        let own = worker_paths.uid();
        let user = worker_paths.uid().unwrap_or(me.as_raw());

        if job_access == HostWriteAccess::Everything {
            snapshot.add_ipc_objects(scope, user)?;
            // Sockets and processes of the agent's user belong to other programs, because none of the worker's job
            // processes is alive. Only on a host without subreapers can a job's orphans leave its boundary.
            if own.is_some() || !worker_paths.host().capabilities().subreaper {
                snapshot.add_sockets_and_orphans(scope, worker_paths)?;
            }

            if scope.everything {
                let mut directories: Vec<PathBuf> =
                    scope.folders.iter().map(|directory| worker_paths.extra_directory(directory)).collect();
                directories.extend(directories::resolve_real_paths(&directories, worker_paths).unwrap_or_default());
                // The entries that cleaning has kept for a neighbor are not leftovers either.
                let mut shown: Vec<PathBuf> = record::read(&kept_files_record(worker_paths))?.unwrap_or_default();
                shown.extend(directories.iter().map(|directory| mounts::shown(directory).into()));
                let is_pool_directory = |thing: &str| {
                    shown.iter().any(|directory| directory.starts_with(shared_directories::strip_owner_uid(thing)))
                };

                for (category, shared) in [
                    (SHARED_MEMORY_CATEGORY, &shared_directories::SHARED_MEMORY_DIRECTORIES[..]),
                    (TEMP_FILES_CATEGORY, &shared_directories::TEMP_DIRECTORIES[..]),
                ] {
                    let found = shared_directories::entries_owned_by(user, shared)?;
                    snapshot.add(category, found.into_iter().filter(|thing| !is_pool_directory(thing)));
                }
                snapshot.add(ACTIVE_USERS_CATEGORY, shared_directories::active_user_entries(own)?);
            }
        }

        if scope.everything && daemons::can_use_daemon(worker_paths) {
            // Skip units that the worker's jobs could not have started.
            let activity = HostActivity::since_job_start(worker_paths)?;
            let ordered =
                activity.job_startable_units().filter(|unit| daemons::job_could_have_started_unit(worker_paths, unit));
            snapshot.add(SYSTEMD_UNITS_CATEGORY, ordered.cloned());
        }

        if scope.everything && job_access != HostWriteAccess::Nothing {
            // A job running as root can write any user's files.
            let is_writable_by_job = |owner: u32| owner == user || (own.is_none() && me.is_root());
            for (category, locations) in [
                (CRONTABS_CATEGORY, &timers::CRONTAB_LOCATIONS[..]),
                (OTHER_SCHEDULES_CATEGORY, &timers::SCHEDULE_LOCATIONS),
            ] {
                let files = timers::list_files(locations)?.into_iter();
                snapshot.add(category, files.filter(|(owner, _)| is_writable_by_job(*owner)).map(|(_, line)| line));
            }
        }

        if scope.everything {
            // The holder of a lease-only worker does not use the agent's disk.
            let limits_growth =
                scope.growth.has_any_limit() && !worker_paths.host().job_defaults().workers_are_elsewhere;
            // Files awaiting deletion are not growth, but their size is unknown, so skip the measurement.
            if limits_growth && !aside::has_pending_deletions(worker_paths.host())? {
                snapshot.room =
                    Some(DiskUsage::at(&worker_paths.folder())?.without(worker_paths.host().archive().usage()));
            }
        }
        Ok(snapshot)
    }

    fn add_ipc_objects(&mut self, scope: &SnapshotScope, user: u32) -> io::Result<()> {
        if !scope.objects {
            return Ok(());
        }
        let mut found = Vec::new();
        for kind in ipc_objects::SYSV_KINDS {
            let objects = ipc_objects::list_sysv_objects(kind)?;
            found.extend(
                objects.iter().filter(|object| object.belongs_to(user)).map(ipc_objects::SysvObject::description),
            );
        }
        self.add(SYSV_IPC_CATEGORY, found);
        if let Some(queues) = ipc_objects::MessageQueues::open()? {
            let queues = queues.list()?.into_iter().filter(|queue| queue.owner == user);
            let shown = queues.map(|queue| format!("/{} of {}", queue.name.to_bytes().escape_ascii(), queue.owner));
            self.add(MESSAGE_QUEUES_CATEGORY, shown);
        }
        Ok(())
    }

    fn add_sockets_and_orphans(&mut self, scope: &SnapshotScope, worker_paths: &WorkerPaths) -> io::Result<()> {
        let own = worker_paths.uid();
        let others =
            if own.is_some() || !scope.sockets { HashSet::new() } else { other_workers_processes(worker_paths)? };
        if scope.sockets {
            self.add(SOCKETS_CATEGORY, list_sockets(own, &others)?);
        }
        if scope.everything && own.is_none() {
            self.add(PROCESSES_CATEGORY, list_orphans(&others)?);
        }
        Ok(())
    }

    fn add(&mut self, category: &str, items: impl IntoIterator<Item = String>) {
        let category = self.subjects.entry(category.to_owned()).or_default();
        for thing in items {
            *category.entry(thing).or_insert(0) += 1;
        }
    }

    /// Returns `true` if the snapshot contains this item.
    pub(super) fn has(&self, difference: &SnapshotDifference) -> bool {
        self.subjects.get(&difference.subject).is_some_and(|items| items.contains_key(&difference.thing))
    }

    /// Updates this snapshot of the clean host with the `reported` differences, so that they are not reported again.
    /// Differences that no longer appear in the current snapshot `now` are skipped, so that their repair does not count
    /// as a change.
    pub(crate) fn accept(&mut self, reported: Vec<SnapshotDifference>, now: &Self) {
        for difference in reported {
            match difference
                .thing
                .strip_suffix(REMOVED_ITEM_SUFFIX)
                .map(|thing| SnapshotDifference::new(&difference.subject, thing))
            {
                Some(gone) if !now.has(&gone) => {
                    self.subjects.entry(gone.subject).or_default().remove(&gone.thing);
                }
                None if now.has(&difference) => self.add(&difference.subject, [difference.thing]),
                Some(_) | None => {}
            }
        }
    }

    /// Carries the disk usage over from `before` if this snapshot did not measure it.
    pub(crate) fn inherit_disk_usage(&mut self, before: Option<&Self>) {
        self.room = self.room.or(before.and_then(|before| before.room));
    }

    /// Replaces this snapshot's lists of sockets, timers and other items with those of `newer`. The disk usage is left
    /// as it is.
    pub(crate) fn update_items(&mut self, newer: Self) {
        self.subjects = newer.subjects;
    }

    /// Returns what has changed on the host between the snapshot `before` and this one. Set `own_user` if the worker
    /// has a dedicated user. Everything that this user owns then counts as new, even if it is in `before`.
    pub(crate) fn differences_from(
        &self,
        before: Option<&Self>,
        own_user: bool,
        scope: &SnapshotScope,
    ) -> Vec<SnapshotDifference> {
        let mut found = Vec::new();
        let nothing = BTreeMap::new();
        for (category, items) in &self.subjects {
            let known = before.and_then(|before| before.subjects.get(category));
            // Units have no owner, so they are always compared with the earlier snapshot.
            let Some(known) = (if own_user && category != SYSTEMD_UNITS_CATEGORY { Some(&nothing) } else { known })
            else {
                continue;
            };
            let more = items.iter().filter(|(thing, count)| **count > known.get(*thing).copied().unwrap_or(0));
            found.extend(more.map(|(thing, _)| SnapshotDifference::new(category, thing)));

            // Report removals too: an operator's deleted timer will not run.
            let reports_removals = [CRONTABS_CATEGORY, OTHER_SCHEDULES_CATEGORY].contains(&category.as_str());
            let is_gone = |thing: &&String| !items.contains_key(*thing) && !timers::may_have_fired(thing);
            let gone = known.keys().filter(|thing| reports_removals && is_gone(thing));
            found.extend(gone.map(|thing| SnapshotDifference::new(category, format!("{thing}{REMOVED_ITEM_SUFFIX}"))));
        }

        if let (Some(now), Some(then)) = (self.room, before.and_then(|before| before.room)) {
            found.extend(
                now.exceeded_limits(then, scope.growth)
                    .into_iter()
                    .map(|description| SnapshotDifference::new(DISK_USAGE_CATEGORY, description)),
            );
        }

        found.retain(|difference| {
            let description = format!("{} {}", difference.subject, difference.thing);
            !scope.allowed.iter().any(|allowed| description.starts_with(allowed.trim()))
        });
        found
    }
}

/// The suffix added to the description of an item that has disappeared.
const REMOVED_ITEM_SUFFIX: &str = " is gone";

/// Returns the processes and supervisors of the agent's other workers.
fn other_workers_processes(worker_paths: &WorkerPaths) -> io::Result<HashSet<Id>> {
    let mut found = HashSet::new();
    for other in worker_paths.host().other_workers(worker_paths.worker())? {
        let theirs = ProcessSearchScope { roots: other, tokens: 0..=u64::MAX }.scan(None)?;
        found.extend(theirs.processes.iter().map(|process| process.id));
        found.extend(theirs.supervisors);
    }
    Ok(found)
}

fn list_sockets(own: Option<u32>, others: &HashSet<Id>) -> io::Result<Vec<String>> {
    let mut found = listeners::list_listeners()?;
    found.retain(|listener| own.is_none() || listener.uid == own);
    if !others.is_empty() {
        let holders = listeners::socket_holders(&found.iter().map(|listener| listener.inode).collect())?;
        let is_theirs = |inode: &u64| holders.get(inode).is_some_and(|all| all.iter().any(|p| others.contains(&p.id)));
        found.retain(|listener| !is_theirs(&listener.inode));
    }
    let shown = found.into_iter().map(|listener| match listener.uid {
        Some(uid) => format!("{} of {uid}", listener.shown),
        None => listener.shown,
    });
    Ok(shown.collect())
}

/// Lists the orphaned processes (such as daemons) of the agent's user, excluding those of other workers' jobs.
fn list_orphans(others: &HashSet<Id>) -> io::Result<Vec<String>> {
    let all = process::all()?.processes;
    let ancestors = process::ancestors_in(&all);
    let me = rustix::process::geteuid().as_raw();
    let own = rustix::process::getpid().as_raw_nonzero().get();
    let is_reaper = |parent: process::Pid| parent <= 1 || (parent != own && ancestors.contains(&parent));
    let orphaned = all.iter().filter(|process| {
        process.is_alive()
            && is_reaper(process.parent)
            && !ancestors.contains(&process.id.pid)
            && !others.contains(&process.id)
    });
    // If we cannot read a process's user, it belongs to someone else.
    let mine = orphaned.filter(|process| process::has_user(process.id.pid, me).unwrap_or(false));
    Ok(mine.map(process::Process::shown).collect())
}

#[cfg(test)]
mod tests;
