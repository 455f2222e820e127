//! Prepares the directories and the environment of an entered job, which runs as the caller of `remuda enter`.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::{fs, io};

use super::{chown_extra_directory, create_private_directories, guarded_paths, lease_variables};
use crate::host::{LeasePaths, job_access, outcome_file};
use crate::sandbox::{self, Caller, Containment, FilesystemView};
use crate::supervisor::JobSpec;
use crate::transfer::encode_argument;

/// Gives the lease's directories and the pool's extra `directories` to the caller, and returns the job's isolation
/// settings. Safe to retry until a command has started.
pub(super) fn create_directories(
    lease: &LeasePaths,
    directories: &[PathBuf],
    caller: &Caller,
    job: &JobSpec,
) -> io::Result<Containment> {
    let worker = lease.roots();
    let host = worker.host();
    let has_namespaces = host.capabilities().namespaces;
    let owner = rustix::process::geteuid().is_root().then_some((caller.uid, caller.gid));

    job_access::record_job_access(worker)?;
    for directory in [lease.work(), lease.tmp()] {
        fs::create_dir_all(&directory)?;
        sandbox::chown_to_job_user(&directory, owner.map(|(uid, _)| uid))?;
    }
    for directory in directories {
        if !chown_extra_directory(directory, owner, host.capabilities().openat2)? {
            return Err(io::Error::other(format!("cannot create {}", directory.display())));
        }
    }

    if has_namespaces {
        create_private_directories(lease)?;
    } else if owner.is_some() {
        let own = [worker.folder(), worker.leases(), worker.temporaries(), lease.folder()];
        let agents = [host.state().to_path_buf(), host.state().join("workers")];
        agents.iter().chain(&own).try_for_each(|directory| sandbox::make_traversable(directory))?;
    }

    let view = has_namespaces.then(|| FilesystemView {
        hidden: host.state().to_path_buf(),
        shown: vec![lease.work()],
        private: lease.folder(),
        hidden_devices: worker.hidden_devices(),
        folders: directories.to_vec(),
        guarded: guarded_paths(job),
        ..FilesystemView::default()
    });
    let caller = Some(Box::new(caller.clone()));
    Ok(Containment { view, caller, memory: worker.memory_limit(), cpus: worker.cpu_limit(), ..Containment::default() })
}

/// Returns the encoded environment of an entered command, and the directory in which it starts. That is the first of
/// the pool's extra `directories`, or the lease's own if there is none.
pub(super) fn environment_and_directory(
    lease: &LeasePaths,
    job: &JobSpec,
    directories: &[PathBuf],
    containment: &Containment,
) -> io::Result<(BTreeMap<String, String>, PathBuf)> {
    let work = directories.first().cloned().unwrap_or_else(|| lease.work());
    let ours = lease_variables(lease, &job.job, directories, &work, &outcome_file(&lease.work()))?;
    let mut env = job.env.clone();
    env.extend(ours.into_iter().map(|(name, value)| (name, encode_argument(value.as_bytes()))));

    let may_enter = |directory| {
        fs::metadata(directory).is_ok_and(|found| containment.caller.as_ref().is_some_and(|it| it.may_enter(&found)))
    };
    let lease_tmp = lease.tmp();
    let tmp = match containment.view {
        Some(_) => Some(PathBuf::from("/tmp")),
        None => lease_tmp.ancestors().all(may_enter).then(|| lease.short_paths().tmp),
    };
    // The caller's values would lead out of the job's directories. `pam_tmpdir` sets all four.
    for name in ["TMP", "TEMP", "TEMPDIR"].into_iter().filter(|name| job.env.contains_key(*name)).chain(["TMPDIR"]) {
        env.extend(tmp.as_ref().map(|tmp| (name.to_owned(), encode_argument(tmp.as_os_str().as_bytes()))));
    }
    env.insert("PWD".to_owned(), encode_argument(work.as_os_str().as_bytes()));
    Ok((env, work))
}
