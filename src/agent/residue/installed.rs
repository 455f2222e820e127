//! Reports the packages and users that a job running as the host's root added, changed or removed.
//!
//! These changes persist for the next job, so the return lists them. The worker stays in service. A job in a fresh
//! root cannot make such changes.
//!
//! # Invariants
//!
//! * Changes between two jobs are never reported. Changes during an automatic host update are only reported as
//!   `unattributed`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::activity::{self, HostActivity};
use crate::host::WorkerPaths;
use crate::os::{packages, record};
use crate::processes::StepEvidence;

/// A system's installed packages and users.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PackagesAndUsers {
    stamp: String,
    /// The installed packages, as `name version`.
    packages: BTreeSet<String>,
    users: BTreeSet<String>,
}

impl PackagesAndUsers {
    /// Reads the system's packages and users. Reuses the package list from `before` if the package database is
    /// unchanged.
    fn read_packages_and_users(system: &Path, before: Option<&Self>) -> Self {
        let stamp = packages::database_fingerprint(system);
        let same = before.filter(|before| before.stamp == stamp);
        let packages = same.map_or_else(|| packages::installed_packages(system), |before| before.packages.clone());
        let table = fs::read(system.join("etc/passwd")).unwrap_or_default();
        let table = String::from_utf8_lossy(&table);
        let users = table.lines().filter_map(|line| line.split_once(':')).map(|(name, _)| name.to_owned()).collect();
        Self { stamp, packages, users }
    }

    /// Adds the packages and users that changed since `before` to the cleaning step's report. Set
    /// `had_automatic_update` if an automatic host update ran in between.
    fn report_changes(&self, before: &Self, had_automatic_update: bool, evidence: &mut StepEvidence) {
        let name = |item: &str| item.split(' ').next().unwrap_or_default().to_owned();
        for (subject, now, was) in
            [("packages", &self.packages, &before.packages), ("users", &self.users, &before.users)]
        {
            let names: BTreeSet<String> = now.iter().map(|item| name(item)).collect();
            let gone = was.iter().map(|item| name(item)).filter(|item| !names.contains(item));
            for item in now.difference(was).cloned().chain(gone.map(|item| format!("{item} is gone"))) {
                match had_automatic_update {
                    true => evidence.note("unattributed", format!("{subject} {item}")),
                    false => evidence.note(&format!("{subject}-changed"), item),
                }
            }
        }
    }
}

/// Records the host's packages and users, if the job about to start runs as root.
pub(super) fn record_packages_and_users(worker_paths: &WorkerPaths) -> io::Result<()> {
    if !job_runs_as_root(worker_paths) {
        return Ok(());
    }
    let before = read_recorded_packages_and_users(worker_paths);
    let now = PackagesAndUsers::read_packages_and_users(Path::new("/"), before.as_ref());
    if before.as_ref() == Some(&now) { Ok(()) } else { record::write(&record_path(worker_paths), &now) }
}

/// Adds the packages and users that changed since the worker's job started to the cleaning step's report.
pub(crate) fn report_changes(worker_paths: &WorkerPaths, evidence: &mut StepEvidence) -> io::Result<()> {
    if job_runs_as_root(worker_paths)
        && activity::has_cpu_time_record(worker_paths)?
        && let Some(before) = read_recorded_packages_and_users(worker_paths)
        && let now = PackagesAndUsers::read_packages_and_users(Path::new("/"), Some(&before))
        && now != before
    {
        now.report_changes(
            &before,
            !HostActivity::since_job_start(worker_paths)?.automatic_updates().is_empty(),
            evidence,
        );
    }
    Ok(())
}

fn job_runs_as_root(worker_paths: &WorkerPaths) -> bool {
    worker_paths.uid().is_none() && rustix::process::geteuid().is_root()
}

fn read_recorded_packages_and_users(worker_paths: &WorkerPaths) -> Option<PackagesAndUsers> {
    record::read(&record_path(worker_paths)).ok().flatten()
}

fn record_path(worker_paths: &WorkerPaths) -> PathBuf {
    worker_paths.kept().join("installed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_installed_upgraded_and_removed_packages() {
        let system = tempfile::tempdir().unwrap();
        ["etc", "var/lib/dpkg"].iter().for_each(|directory| fs::create_dir_all(system.path().join(directory)).unwrap());
        let read_packages_and_users = |packages: &[(&str, &str, &str)], users: &str| {
            let one = |(name, status, version): &(_, _, _)| {
                format!("Package: {name}\nStatus: {status}\nVersion: {version}\n\n")
            };
            fs::write(system.path().join("var/lib/dpkg/status"), packages.iter().map(one).collect::<String>()).unwrap();
            fs::write(system.path().join("etc/passwd"), users).unwrap();
            PackagesAndUsers::read_packages_and_users(system.path(), None)
        };

        let there = "install ok installed";
        let gone = "deinstall ok config-files";
        let before =
            read_packages_and_users(&[("curl", there, "7"), ("make", there, "4"), ("vim", there, "9")], "root:x\n");
        let now = read_packages_and_users(
            &[("curl", there, "8"), ("jq", there, "1"), ("make", there, "4"), ("vim", gone, "9")],
            "root:x\njoe:x\n",
        );

        let evidence_text = |had_automatic_update| {
            let mut evidence = StepEvidence::default();
            now.report_changes(&before, had_automatic_update, &mut evidence);
            evidence.text()
        };
        assert_eq!(evidence_text(false), "packages-changed=3 [curl 8, jq 1, vim is gone]; users-changed=1 [joe]");
        assert!(evidence_text(true).starts_with("unattributed=4 [packages curl 8, "));
    }
}
