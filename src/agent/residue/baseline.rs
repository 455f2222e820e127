//! Records a worker's state when it was last clean (its *baseline*), and finds anything left beyond that (*residue*).
//!
//! The baseline covers what belongs to the worker: the processes in its jobs' boundaries, the entries of its own
//! directories and the pool's extra ones, and the mounts below them. The host's other processes, users and directories
//! change for unrelated reasons, and only count as residue if a step of the plan checks them (see `snapshot`).
//!
//! Mounts at or below the extra directories are counted again before each job. The worker is clean at that point, so
//! they belong to the operator, and only additional ones are the job's. If jobs run as the agent's user, the same
//! applies to everything that user has on the host.
//!
//! # Invariants
//!
//! * A new baseline is only adopted from a comparison that found no residue, after a plan that covers every kind of
//!   residue.
//! * A mount in the worker's own directory is never treated as the operator's.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use remuda_daemon::io_errors::if_present;
use remuda_wire::v1::CleaningPlan;
use remuda_wire::v1::step::Kind;
use serde::{Deserialize, Serialize};

use crate::directories::attributes::AttributesByDirectory;
use crate::directories::{aside, attributes, links};
use crate::host::job_access::HostWriteAccess;
use crate::host::{WorkerPaths, oom};
use crate::os::mounts::Stacks;
use crate::os::process::Process;
use crate::os::{mounts, record};
use crate::processes::ProcessSearchScope;
use crate::residue::attribution::ChangeAttribution;
use crate::residue::snapshot::HostSnapshot;
use crate::residue::{SnapshotScope, activity, attribution, daemons, reported};

mod limits {
    /// The maximum number of entry names recorded per directory. A larger directory, such as a cache filled by a hook,
    /// is only partly compared.
    pub(super) const MAX_ENTRY_NAMES: usize = 10_000;
    /// The maximum number of leftover items that are reported as examples.
    pub(super) const MAX_LEFTOVER_EXAMPLES: usize = 6;
}

/// A snapshot of a worker's processes, mounts and files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Baseline {
    processes: BTreeSet<String>,
    /// The number of mounts at each mount point. See [`mounts::stacks`].
    #[serde(default)]
    mounted: Stacks,
    /// The directories of the pool's `cleaning.folders` setting whose mounts were recorded while the worker was clean.
    /// Nothing is known about the mounts in a directory that was added to the setting later.
    #[serde(default)]
    covered: BTreeSet<String>,
    /// The metadata of the worker's own and extra directories, under the same keys as their entries.
    #[serde(default)]
    tops: AttributesByDirectory,
    /// The entries of each directory. The worker's own directories are keyed by name, and extra directories by path.
    folders: BTreeMap<String, BTreeSet<String>>,
    /// The snapshot of the rest of the host, or `None` if no step of the plan checked it.
    #[serde(default)]
    around: Option<HostSnapshot>,
}

/// The leftovers found by comparing a worker with its recorded clean state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Residue {
    /// The number of leftover items.
    pub count: u64,
    /// Descriptions of the first few leftover items.
    pub examples: Vec<String>,
    /// Whether another of this agent's workers may be responsible for some of the leftovers.
    pub shared: bool,
}

/// The kinds of leftovers that a cleaning plan's steps are responsible for removing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PlanCoverage {
    processes: bool,
    mounts: bool,
    files: bool,
    temporaries: bool,
    extra: bool,
}

impl PlanCoverage {
    /// Determines which kinds of leftovers a cleaning plan removes. A plan with a hook is not responsible for the
    /// pool's extra directories, since the hook may fill them on purpose.
    pub(crate) fn by(plan: &CleaningPlan) -> Self {
        let has = |kind: Kind| plan.steps.iter().any(|step| step.kind() == kind);
        Self {
            processes: has(Kind::Strays),
            mounts: has(Kind::Mounts),
            files: has(Kind::Files) || has(Kind::Reset),
            temporaries: has(Kind::Temp) || has(Kind::Reset),
            extra: (has(Kind::Temp) || has(Kind::Reset)) && !has(Kind::Hook),
        }
    }

    /// Returns `true` if the plan cleans everything, so that whatever remains can be recorded as the worker's new clean
    /// state.
    fn is_complete(self) -> bool {
        self.processes && self.mounts && self.files && self.temporaries
    }
}

/// The subdirectories of a worker's directory whose entries are compared. The empty name is the worker's directory
/// itself.
const COMPARED_DIRECTORIES: [&str; 4] = ["", "leases", "aside", "tmp"];

/// The worker's own directories whose metadata is recorded and restored. The empty name is the worker's directory
/// itself.
const WORKER_OWNED_DIRECTORIES: [&str; 5] = ["", "leases", "aside", "tmp", "kept"];

impl Baseline {
    /// Takes a snapshot of the worker's processes, mounts and files, including the pool's extra `directories`. It omits
    /// the processes of leases that are newer than the cleaning run with the fencing token `run_token`.
    pub(crate) fn take(
        worker_paths: &WorkerPaths,
        run_token: u64,
        directories: &[PathBuf],
        _coverage: PlanCoverage,
    ) -> io::Result<Self> {
        let scope = ProcessSearchScope { roots: worker_paths.clone(), tokens: 0..=run_token };
        let found = scope.scan(None)?;
        let processes = found.processes.iter().map(Process::shown);

        let mut mounted = mounts::at_or_below(directories)?;
        mounted.extend(mounts::below(&[worker_paths.folder()])?);

        let mut listed = BTreeMap::new();
        for part in COMPARED_DIRECTORIES {
            listed.insert(part.to_owned(), entry_names(&worker_paths.folder().join(part))?);
        }
        // Ignore entries that are awaiting deletion, since no job can reach them.
        if let (Some(names), Ok(directory)) = (listed.get_mut("aside"), File::open(worker_paths.aside())) {
            names.retain(|name: &String| {
                let name = CString::new(name.as_str());
                !name.is_ok_and(|name| aside::is_inaccessible(worker_paths.host(), directory.as_fd(), &name))
            });
        }
        for directory in directories {
            listed.insert(mounts::shown(directory), entry_names(directory)?);
        }

        let covered = directories.iter().map(|directory| mounts::shown(directory)).collect();
        Ok(Self {
            processes: processes.collect(),
            mounted: mounts::stacks(&mounted),
            covered,
            tops: read_directory_attributes(worker_paths, directories)?,
            folders: listed,
            around: None,
        })
    }

    /// Returns the leftovers: the processes, mounts and files that are in this snapshot but not in `before`. Only the
    /// kinds that the cleaning plan removes, according to `coverage`, are compared.
    pub(crate) fn beyond(&self, before: &Self, coverage: PlanCoverage) -> Residue {
        let mut residue = Residue::default();
        if coverage.processes {
            residue.add("process", self.processes.difference(&before.processes));
        }
        if coverage.mounts {
            let given = |point: &String| before.mounted.get(point).copied().unwrap_or(0);
            residue.add(
                "mount",
                self.mounted.iter().filter(|(point, count)| **count > given(point)).map(|(point, _)| point),
            );
        }

        if coverage.temporaries {
            // Only directories whose metadata was recorded earlier are compared.
            let changed = before
                .tops
                .iter()
                .filter(|(name, was)| !self.tops.get(*name).is_some_and(|now| now.matches_recorded(was)));
            let is_inspected =
                |name: &String| self.covered.contains(name) || WORKER_OWNED_DIRECTORIES.contains(&name.as_str());
            residue.add("folder itself", changed.map(|(name, _)| name).filter(|name| is_inspected(name)));
        }

        let none = BTreeSet::new();
        for (directory, names) in &self.folders {
            let is_covered = match directory.as_str() {
                "" | "leases" | "aside" => coverage.files,
                "tmp" => coverage.temporaries,
                _ => coverage.extra,
            };
            if is_covered {
                let listed = before.folders.get(directory).unwrap_or(&none);
                // A directory that contains an operator's mount cannot be removed.
                let has_operator_mount = |name: &String| {
                    before.mounted.keys().any(|point| contains_mount_point(&Path::new(directory).join(name), point))
                };
                residue.add(directory, names.difference(listed).filter(|name| !has_operator_mount(name)));
            }
        }
        residue
    }
}

impl Residue {
    fn add<'a>(&mut self, what: &str, found: impl Iterator<Item = &'a String>) {
        for name in found {
            self.count += 1;
            if self.examples.len() < limits::MAX_LEFTOVER_EXAMPLES {
                self.examples.push(format!("{what} {name}"));
            }
        }
    }
}

fn contains_mount_point(path: &Path, point: &str) -> bool {
    Path::new(point).starts_with(path)
}

/// Updates the worker's recorded clean state before a job starts. The worker must be clean.
///
/// This accepts the mounts in the extra directories as the operator's, accepts whatever the job's user already has on
/// the host, and records the metadata of the directories that cleaning keeps.
pub(crate) fn update_baseline_before_job(worker_paths: &WorkerPaths, directories: &[PathBuf]) -> io::Result<()> {
    let file = worker_paths.folder().join("baseline.json");
    let before = record::read::<Baseline>(&file)?;
    let mut now = before.clone().unwrap_or_else(pristine_baseline);
    now.mounted = mounts::stacks(&mounts::at_or_below(directories)?);
    now.covered = directories.iter().map(|directory| mounts::shown(directory)).collect();
    now.tops = read_directory_attributes(worker_paths, directories)?;
    oom::skip_earlier_oom_kills(worker_paths)?;
    if daemons::can_use_daemon(worker_paths) {
        let around = HostSnapshot::capture(
            worker_paths,
            &SnapshotScope::all_categories(),
            HostWriteAccess::for_next_job(worker_paths),
        )?;
        now.around.get_or_insert_default().update_items(around);
        activity::record_cpu_times(worker_paths)?;
    }
    if before.as_ref() == Some(&now) {
        return Ok(());
    }
    record::write(&file, &now)
}

/// Accepts the present state of the guarded paths. No job may have run since the worker was last clean.
pub(crate) fn accept_guarded_paths(worker_paths: &WorkerPaths) -> io::Result<()> {
    let file = if_present(File::open(worker_paths.folder().join("baseline.json")))?;
    file.map_or(Ok(()), |file| file.set_modified(std::time::SystemTime::now()))
}

/// Applies `change` to the mounts and the directories' metadata in the worker's baseline, if it has one.
pub(crate) fn edit_directories(
    worker_paths: &WorkerPaths,
    change: impl FnOnce(&mut Stacks, &mut AttributesByDirectory),
) -> io::Result<()> {
    let file = worker_paths.folder().join("baseline.json");
    let Some(mut baseline) = record::read::<Baseline>(&file)? else { return Ok(()) };
    change(&mut baseline.mounted, &mut baseline.tops);
    record::write(&file, &baseline)
}

/// Reads the metadata of the worker's own and extra directories, skipping any that do not exist.
fn read_directory_attributes(worker_paths: &WorkerPaths, directories: &[PathBuf]) -> io::Result<AttributesByDirectory> {
    let own = WORKER_OWNED_DIRECTORIES.iter().map(|part| ((*part).to_owned(), own_directory(worker_paths, part)));
    let extra = directories.iter().map(|directory| (mounts::shown(directory), directory.clone()));
    let mut found = AttributesByDirectory::new();
    for (name, directory) in own.chain(extra) {
        found.extend(attributes::read_attributes(&directory)?.map(|top| (name, top)));
    }
    Ok(found)
}

/// Returns the path and the metadata recorded before the last job for each of the worker's own and extra directories.
/// Directories without a record are skipped.
pub(crate) fn recorded_directory_attributes(
    worker_paths: &WorkerPaths,
    directories: &[PathBuf],
) -> io::Result<Vec<(PathBuf, attributes::DirectoryAttributes)>> {
    let recorded = record::read::<Baseline>(&worker_paths.folder().join("baseline.json"))?.unwrap_or_default().tops;
    let own = WORKER_OWNED_DIRECTORIES.iter().map(|part| ((*part).to_owned(), own_directory(worker_paths, part)));
    let extra = directories.iter().map(|directory| (mounts::shown(directory), directory.clone()));
    Ok(own.chain(extra).filter_map(|(name, directory)| Some((directory, recorded.get(&name)?.clone()))).collect())
}

fn own_directory(worker_paths: &WorkerPaths, part: &str) -> PathBuf {
    if part.is_empty() { worker_paths.folder() } else { worker_paths.folder().join(part) }
}

/// Returns the mounts at or below the pool's extra `directories` that cleaning must keep, because the host's operator
/// made them. These are the ones that existed before the last job. In a directory that no job of this worker has had
/// access to, all mounts are kept.
pub(crate) fn operator_mounts(worker_paths: &WorkerPaths, directories: &[PathBuf]) -> io::Result<Stacks> {
    let before =
        record::read::<Baseline>(&worker_paths.folder().join("baseline.json"))?.unwrap_or_else(pristine_baseline);
    let mut given = before.mounted;
    let unknown: Vec<PathBuf> =
        directories.iter().filter(|directory| !before.covered.contains(&mounts::shown(directory))).cloned().collect();
    for (point, count) in mounts::stacks(&mounts::at_or_below(&unknown)?) {
        given.entry(point).or_insert(count);
    }
    let own = worker_paths.folder();
    given.retain(|point, _| !Path::new(point).starts_with(&own));
    Ok(given)
}

/// Returns the host's snapshot from before the worker's job or from when it was last clean, or `None` if none was
/// taken.
pub(crate) fn stored_host_snapshot(worker_paths: &WorkerPaths) -> io::Result<Option<HostSnapshot>> {
    Ok(record::read::<Baseline>(&worker_paths.folder().join("baseline.json"))?.and_then(|stored| stored.around))
}

/// Takes a snapshot of the parts of the host that `scope` selects, and compares it with the one from when the worker
/// was clean. Returns the differences, grouped by who may have caused them, and the new snapshot.
pub(crate) fn host_differences(
    worker_paths: &WorkerPaths,
    scope: &SnapshotScope,
) -> io::Result<(ChangeAttribution, HostSnapshot)> {
    let before = stored_host_snapshot(worker_paths)?;
    let own_user = worker_paths.uid().is_some();
    let job_access = HostWriteAccess::widest_since_last_clean(worker_paths)?;
    let now = HostSnapshot::capture(worker_paths, scope, job_access)?;
    let mut differences = now.differences_from(before.as_ref(), own_user, scope);
    if !activity::has_cpu_time_record(worker_paths)? {
        // No job has run since the worker was clean, so someone else started any new units.
        differences.retain(|difference| !difference.is_unit());
    }
    // Anything owned by the worker's dedicated user belongs to the worker.
    let (sure, doubtful): (Vec<_>, Vec<_>) =
        differences.into_iter().partition(|difference| own_user && !difference.is_unit());
    let mut found = attribution::attribute_changes(worker_paths, doubtful, stored_host_snapshot)?;
    found.residue.extend(sure);
    if let Ok(baseline) = worker_paths.folder().join("baseline.json").metadata() {
        found.residue.extend(scope.guarded_changes(&baseline));
    }
    Ok((found, now))
}

/// Compares the host with the worker's recorded clean state, retrying while there are leftovers and `should_retry`
/// returns `true`. This avoids reporting items that are in the middle of being removed.
pub(crate) fn host_differences_after_retries<E: From<io::Error>>(
    worker_paths: &WorkerPaths,
    scope: &SnapshotScope,
    mut should_retry: impl FnMut() -> Result<bool, E>,
) -> Result<(ChangeAttribution, HostSnapshot), E> {
    loop {
        let (found, now) = host_differences(worker_paths, scope)?;
        if found.residue.is_empty() || !should_retry()? {
            reported::record_reported_leftovers(worker_paths, &found.residue)?;
            return Ok((found, now));
        }
    }
}

/// Adds the leftovers that were reported to the operator, if they still exist, to the worker's recorded clean state, so
/// that they are not reported again. Called once the operator has resumed the worker.
pub(crate) fn add_reported_leftovers_to_baseline(worker_paths: &WorkerPaths) -> io::Result<()> {
    let file = worker_paths.folder().join("baseline.json");
    let named = reported::read_reported_leftovers(worker_paths)?;
    if let (false, Some(mut stored)) = (named.is_empty(), record::read::<Baseline>(&file)?) {
        let now = HostSnapshot::capture(
            worker_paths,
            &SnapshotScope::all_categories(),
            HostWriteAccess::widest_since_last_clean(worker_paths)?,
        )?;
        stored.around.get_or_insert_default().accept(named, &now);
        record::write(&file, &stored)?;
    }
    links::accept_link_targets(worker_paths)?;
    reported::clear_reported_leftovers(worker_paths)
}

/// Compares the worker and the `scope` parts of the host with the recorded clean state, and returns the leftovers.
///
/// If there are no leftovers, the current state becomes the baseline. The host's part is updated after any plan, but
/// the worker's only after a plan with full coverage.
pub(crate) fn compare_and_update_baseline<E: From<io::Error>>(
    worker_paths: &WorkerPaths,
    run_token: u64,
    directories: &[PathBuf],
    coverage: PlanCoverage,
    scope: &SnapshotScope,
    should_retry: impl FnMut() -> Result<bool, E>,
) -> Result<Residue, E> {
    let file = worker_paths.folder().join("baseline.json");
    let stored = record::read::<Baseline>(&file)?;
    let mut before = stored.clone().unwrap_or_else(pristine_baseline);
    before.mounted = operator_mounts(worker_paths, directories)?;
    before.folders.entry(String::new()).or_default().extend(AGENT_CREATED_ENTRIES.map(str::to_owned));

    let mut now = Baseline::take(worker_paths, run_token, directories, coverage)?;
    let mut residue = now.beyond(&before, coverage);

    let around =
        if scope.is_empty() { None } else { Some(host_differences_after_retries(worker_paths, scope, should_retry)?) };
    if let Some((found, _)) = &around {
        residue.shared = found.shared;
        for difference in &found.residue {
            residue.add(&difference.subject, std::iter::once(&difference.thing));
        }
    }

    now.around = around.map(|(_, now)| now);
    if let Some(around) = &mut now.around {
        around.inherit_disk_usage(before.around.as_ref());
    }
    if !coverage.is_complete() {
        now = Baseline { around: now.around, ..stored.clone().unwrap_or_else(pristine_baseline) };
    }

    if residue.count == 0 && (coverage.is_complete() || now.around.is_some()) && stored.as_ref() != Some(&now) {
        record::write(&file, &now)?;
    }
    if residue.count == 0 && scope.everything {
        activity::clear_cpu_time_record(worker_paths)?;
    }
    Ok(residue)
}

/// The entries that the agent itself creates in a worker's directory.
const AGENT_CREATED_ENTRIES: [&str; 5] = ["aside", "baseline.json", "kept", "leases", "tmp"];

/// Returns the clean state of a worker that contains only what the agent created.
fn pristine_baseline() -> Baseline {
    Baseline {
        folders: BTreeMap::from([(String::new(), BTreeSet::from(AGENT_CREATED_ENTRIES.map(str::to_owned)))]),
        ..Baseline::default()
    }
}

fn entry_names(directory: &Path) -> io::Result<BTreeSet<String>> {
    let Some(entries) = if_present(std::fs::read_dir(directory))? else { return Ok(BTreeSet::new()) };
    let names =
        entries.take(limits::MAX_ENTRY_NAMES).map(|entry| Ok(entry?.file_name().as_bytes().escape_ascii().to_string()));
    names.collect()
}

#[cfg(test)]
mod tests;
