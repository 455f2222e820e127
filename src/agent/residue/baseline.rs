//! What was there when a worker was last clean, and what is there beyond it.
//!
//! What belongs to the worker is in it: processes by group and mark, the entries of its own folders and of the pool's
//! further ones, the mounts below. The host's other processes, users and folders come and go for reasons of their own, and
//! are no residue, unless a step of the plan looks at them (see `snapshot`).
//!
//! Mounts at and in the further folders are counted once more before each job: the worker is clean then, so they are the
//! operator's. Only what is there beyond that afterwards is a job's. Where jobs have the agent's user, the same goes for
//! what that user has on the host.
//!
//! Invariants
//! * A baseline is taken over only from a comparison without residue, after a plan that answers for every kind of it.
//! * No mount in the worker's own folder is ever the operator's.
//!
//! Never here: removing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use remuda_wire::v1::CleaningPlan;
use remuda_wire::v1::step::Kind;
use serde::{Deserialize, Serialize};

use crate::folders::attributes::AttributesByFolder;
use crate::folders::{aside, attributes, links};
use crate::host::reach::Reach;
use crate::host::{Roots, oom};
use crate::os::mounts::Stacks;
use crate::os::{mounts, record};
use crate::processes::Scope;
use crate::residue::attribution::Attribution;
use crate::residue::snapshot::HostSnapshot;
use crate::residue::{SnapshotScope, activity, attribution, daemons, reported};

mod limits {
    /// Names kept of one folder; a cache that a hook fills may be large, and one that is larger is compared in part.
    pub(super) const NAMES: usize = 10_000;
    /// Examples of residue.
    pub(super) const EXAMPLES: usize = 6;
}

/// A worker's belongings at one time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Baseline {
    processes: BTreeSet<String>,
    /// Mounts by point; see [`mounts::stacks`].
    #[serde(default)]
    mounted: Stacks,
    /// The further folders that were looked at: nothing is known of mounts in others.
    #[serde(default)]
    covered: BTreeSet<String>,
    /// What these folders themselves are, by the same names.
    #[serde(default)]
    tops: AttributesByFolder,
    /// Entries by folder: the worker's own parts by name, the further ones by path.
    folders: BTreeMap<String, BTreeSet<String>>,
    /// What of the host a plan's steps looked at; none where none did.
    #[serde(default)]
    around: Option<HostSnapshot>,
}

/// What is there beyond a baseline.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Residue {
    /// How many things.
    pub count: u64,
    /// Some of them.
    pub examples: Vec<String>,
    /// Whether other workers of this agent may have left something of what was found.
    pub shared: bool,
}

/// Which kinds of residue a plan's steps answer for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlanCoverage {
    processes: bool,
    mounts: bool,
    files: bool,
    temporaries: bool,
    further: bool,
}

impl PlanCoverage {
    /// By the kinds of its steps. Hooks may fill a further folder on purpose, so a plan with a hook does not answer for
    /// those.
    pub fn by(plan: &CleaningPlan) -> Self {
        let has = |kind: Kind| plan.steps.iter().any(|step| step.kind() == kind);
        Self {
            processes: has(Kind::Strays),
            mounts: has(Kind::Mounts),
            files: has(Kind::Files) || has(Kind::Reset),
            temporaries: has(Kind::Temp) || has(Kind::Reset),
            further: (has(Kind::Temp) || has(Kind::Reset)) && !has(Kind::Hook),
        }
    }

    /// Whether what is left after such a plan is what a clean worker has.
    fn is_whole(self) -> bool {
        self.processes && self.mounts && self.files && self.temporaries
    }
}

/// The parts of a worker's folder whose entries count, with the rest of the worker's folder as an empty name.
const PARTS: [&str; 4] = ["", "leases", "aside", "tmp"];

/// The worker's own folders, which stay, by the names that they have among the tops.
const OWN: [&str; 5] = ["", "leases", "aside", "tmp", "kept"];

impl Baseline {
    /// Looks at what belongs to the worker up to token `run`.
    pub fn take(roots: &Roots, run: u64, folders: &[PathBuf], coverage: PlanCoverage) -> io::Result<Self> {
        let scope = Scope { roots: roots.clone(), tokens: 0..=run };
        // After the step against processes only commands of the plan were run, each of which ends with a search of its own.
        let found = if coverage.processes { scope.anyone_again() } else { scope.everyone() }?;
        let processes = found.processes.iter().map(|(process, proof)| format!("{} by {proof}", process.shown()));
        let mut mounted = mounts::at_or_below(folders)?;
        mounted.extend(mounts::below(&[roots.folder()])?);
        let mut listed = BTreeMap::new();
        for part in PARTS {
            listed.insert(part.to_owned(), names(&roots.folder().join(part))?);
        }
        // What waits there to be deleted is out of every job's reach.
        if let (Some(names), Ok(folder)) = (listed.get_mut("aside"), File::open(roots.aside())) {
            names.retain(|name: &String| {
                let name = CString::new(name.as_str());
                !name.is_ok_and(|name| aside::is_closed(roots.host(), folder.as_fd(), &name))
            });
        }
        for folder in folders {
            listed.insert(mounts::shown(folder), names(folder)?);
        }
        let covered = folders.iter().map(|folder| mounts::shown(folder)).collect();
        Ok(Self {
            processes: processes.collect(),
            mounted: mounts::stacks(&mounted),
            covered,
            tops: look_at_tops(roots, folders)?,
            folders: listed,
            around: None,
        })
    }

    /// What is here and not in `before`, as far as it is answered for.
    pub fn beyond(&self, before: &Self, coverage: PlanCoverage) -> Residue {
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
            // One that nothing was noted of may be as it likes.
            let changed =
                before.tops.iter().filter(|(name, was)| !self.tops.get(*name).is_some_and(|now| now.is_still(was)));
            let there = |name: &String| self.covered.contains(name) || OWN.contains(&name.as_str());
            residue.add("folder itself", changed.map(|(name, _)| name).filter(|name| there(name)));
        }
        let none = BTreeSet::new();
        for (folder, names) in &self.folders {
            let counts = match folder.as_str() {
                "" | "leases" | "aside" => coverage.files,
                "tmp" => coverage.temporaries,
                _ => coverage.further,
            };
            if counts {
                let listed = before.folders.get(folder).unwrap_or(&none);
                // A folder on the way to an operator's mount cannot go.
                let leads =
                    |name: &String| before.mounted.keys().any(|point| leads_to(&Path::new(folder).join(name), point));
                residue.add(folder, names.difference(listed).filter(|name| !leads(name)));
            }
        }
        residue
    }
}

impl Residue {
    fn add<'a>(&mut self, what: &str, found: impl Iterator<Item = &'a String>) {
        for name in found {
            self.count += 1;
            if self.examples.len() < limits::EXAMPLES {
                self.examples.push(format!("{what} {name}"));
            }
        }
    }
}

fn leads_to(path: &Path, point: &str) -> bool {
    Path::new(point).starts_with(path)
}

/// Takes the mounts at and in the further folders as the operator's, what the job's user has on the host as others', and
/// notes what the folders that stay are. Only for a clean worker: before its job begins.
pub(crate) fn before_a_job(roots: &Roots, folders: &[PathBuf]) -> io::Result<()> {
    let file = roots.folder().join("baseline.json");
    let before = record::read::<Baseline>(&file)?;
    let mut now = before.clone().unwrap_or_else(pristine);
    now.mounted = mounts::stacks(&mounts::at_or_below(folders)?);
    now.covered = folders.iter().map(|folder| mounts::shown(folder)).collect();
    now.tops = look_at_tops(roots, folders)?;
    oom::pass_over(roots)?;
    if daemons::may_ask(roots) {
        let around = HostSnapshot::look(roots, &SnapshotScope::subjects(), Reach::of_jobs(roots))?;
        now.around.get_or_insert_default().renew(around);
        activity::note(roots)?;
        super::installed::note(roots)?;
    }
    if before.as_ref() == Some(&now) {
        return Ok(());
    }
    record::write(&file, &now)
}

/// What the worker's own folders and the further ones are, each where there is one.
fn look_at_tops(roots: &Roots, folders: &[PathBuf]) -> io::Result<AttributesByFolder> {
    let own = OWN.iter().map(|part| ((*part).to_owned(), own_folder(roots, part)));
    let further = folders.iter().map(|folder| (mounts::shown(folder), folder.clone()));
    let mut found = AttributesByFolder::new();
    for (name, folder) in own.chain(further) {
        found.extend(attributes::look(&folder)?.map(|top| (name, top)));
    }
    Ok(found)
}

/// What the worker's own folders and the further ones were before the last job, as far as that was noted, with where each
/// is.
pub(crate) fn noted_tops(
    roots: &Roots,
    folders: &[PathBuf],
) -> io::Result<Vec<(PathBuf, attributes::FolderAttributes)>> {
    let noted = record::read::<Baseline>(&roots.folder().join("baseline.json"))?.unwrap_or_default().tops;
    let own = OWN.iter().map(|part| ((*part).to_owned(), own_folder(roots, part)));
    let further = folders.iter().map(|folder| (mounts::shown(folder), folder.clone()));
    Ok(own.chain(further).filter_map(|(name, folder)| Some((folder, noted.get(&name)?.clone()))).collect())
}

fn own_folder(roots: &Roots, part: &str) -> PathBuf {
    if part.is_empty() { roots.folder() } else { roots.folder().join(part) }
}

/// Mounts at and in the pool's further folders that are the operator's: those that were there before the last job, and
/// those in folders that no job of this worker was given yet.
pub(crate) fn given_mounts(roots: &Roots, folders: &[PathBuf]) -> io::Result<Stacks> {
    let before = record::read::<Baseline>(&roots.folder().join("baseline.json"))?.unwrap_or_else(pristine);
    let mut given = before.mounted;
    let unknown: Vec<PathBuf> =
        folders.iter().filter(|folder| !before.covered.contains(&mounts::shown(folder))).cloned().collect();
    for (point, count) in mounts::stacks(&mounts::at_or_below(&unknown)?) {
        given.entry(point).or_insert(count);
    }
    let own = roots.folder();
    given.retain(|point, _| !Path::new(point).starts_with(&own));
    Ok(given)
}

/// What the host was when the worker was last clean, or before its job; none where there was no look.
pub(crate) fn known_around(roots: &Roots) -> io::Result<Option<HostSnapshot>> {
    Ok(record::read::<Baseline>(&roots.folder().join("baseline.json"))?.and_then(|stored| stored.around))
}

/// How the host differs from what it was, of what is wanted, with what it is now.
pub(crate) fn differences_around(roots: &Roots, wanted: &SnapshotScope) -> io::Result<(Attribution, HostSnapshot)> {
    let (before, own_user) = (known_around(roots)?, roots.uid().is_some());
    let now = HostSnapshot::look(roots, wanted, Reach::since_clean(roots)?)?;
    let mut differences = now.beyond(before.as_ref(), own_user, wanted);
    if !activity::is_noted(roots)? {
        // No job has run since the worker was clean: what is new others have ordered.
        differences.retain(|difference| !difference.is_unit());
    }
    // What a user of the worker's own has is the worker's.
    let (sure, doubtful): (Vec<_>, Vec<_>) =
        differences.into_iter().partition(|difference| own_user && !difference.is_unit());
    let mut found = attribution::attribute(roots, doubtful, known_around)?;
    found.residue.extend(sure);
    Ok((found, now))
}

/// The same, looked at for as long as something differs and `again` holds: what is being removed at the moment is
/// no residue.
pub(crate) fn lasting_differences<E: From<io::Error>>(
    roots: &Roots,
    wanted: &SnapshotScope,
    mut again: impl FnMut() -> Result<bool, E>,
) -> Result<(Attribution, HostSnapshot), E> {
    loop {
        let (found, now) = differences_around(roots, wanted)?;
        if found.residue.is_empty() || !again()? {
            reported::note(roots, &found.residue)?;
            return Ok((found, now));
        }
    }
}

/// Takes what was named to an operator, who has resumed the worker since, as being in order, as far as it is still there.
pub(crate) fn accept_named(roots: &Roots) -> io::Result<()> {
    let (file, named) = (roots.folder().join("baseline.json"), reported::read(roots)?);
    if let (false, Some(mut stored)) = (named.is_empty(), record::read::<Baseline>(&file)?) {
        let now = HostSnapshot::look(roots, &SnapshotScope::subjects(), Reach::since_clean(roots)?)?;
        stored.around.get_or_insert_default().accept(named, &now);
        record::write(&file, &stored)?;
    }
    links::accept(roots)?;
    reported::forget(roots)
}

/// Compares the worker with its baseline, and the host as far as it is `wanted`. Without residue, what is there now becomes
/// the baseline: of the worker after a whole plan, of the host after any.
pub(crate) fn compare_and_accept<E: From<io::Error>>(
    roots: &Roots,
    run: u64,
    folders: &[PathBuf],
    (coverage, wanted): (PlanCoverage, &SnapshotScope),
    again: impl FnMut() -> Result<bool, E>,
) -> Result<Residue, E> {
    let file = roots.folder().join("baseline.json");
    let stored = record::read::<Baseline>(&file)?;
    let mut before = stored.clone().unwrap_or_else(pristine);
    before.mounted = given_mounts(roots, folders)?;
    before.folders.entry(String::new()).or_default().extend(MADE.map(str::to_owned));
    let mut now = Baseline::take(roots, run, folders, coverage)?;
    let mut residue = now.beyond(&before, coverage);
    let around = if wanted.is_nothing() { None } else { Some(lasting_differences(roots, wanted, again)?) };
    if let Some((found, _)) = &around {
        residue.shared = found.shared;
        for difference in &found.residue {
            residue.add(&difference.subject, std::iter::once(&difference.thing));
        }
    }
    now.around = around.map(|(_, now)| now);
    if let Some(around) = &mut now.around {
        around.keep_room(before.around.as_ref());
    }
    if !coverage.is_whole() {
        now = Baseline { around: now.around, ..stored.clone().unwrap_or_else(pristine) };
    }
    if residue.count == 0 && (coverage.is_whole() || now.around.is_some()) && stored.as_ref() != Some(&now) {
        record::write(&file, &now)?;
    }
    if residue.count == 0 && wanted.everything {
        activity::forget(roots)?;
    }
    Ok(residue)
}

/// What the agent itself makes in a worker's folder.
const MADE: [&str; 5] = ["aside", "baseline.json", "kept", "leases", "tmp"];

/// A worker that has nothing but what the agent made.
fn pristine() -> Baseline {
    Baseline {
        folders: BTreeMap::from([(String::new(), BTreeSet::from(MADE.map(str::to_owned)))]),
        ..Baseline::default()
    }
}

fn names(folder: &Path) -> io::Result<BTreeSet<String>> {
    let entries = match std::fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        Err(error) => return Err(error),
    };
    let names = entries.take(limits::NAMES).map(|entry| Ok(entry?.file_name().as_bytes().escape_ascii().to_string()));
    names.collect()
}

#[cfg(test)]
mod tests;
