//! Provides the fresh root file system for a worker's next lease, either in advance while the worker is free or when
//! the lease's first command arrives.
//!
//! A root created in advance is stored as if it were a lease whose token is that of the last cleaning run. The next run
//! therefore removes it like any other lease, whether or not a job used it, and the agent does not need to remember it.
//!
//! # Invariants
//!
//! * A live root has never served an earlier lease, because every cleaning run includes the `stop` step, which kills
//!   it.
//! * A job only gets a root created in advance if a new one would be identical.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use remuda_wire::v1::RootSettings;
use remuda_wire::v1::root_settings::Network;

use super::host_directories;
use super::store::{self, CurrentTemplate, Template};
use crate::config::is_reserved_variable;
use crate::directories::aside::set_aside_for_deletion;
use crate::host::{LeasePaths, MARK, WorkerPaths, outcome_file};
use crate::os::{orphans, record};
use crate::processes::Target;
use crate::sandbox::root::{
    HOME_DIRECTORY, Image, LOCK_FILE, LeaseRootFs, NetworkConfig, ROOT_DIRECTORY, RootCreationResult, RootSpec,
    SPEC_FILE, check_network_and_files,
};
use crate::sandbox::{HelperTask, user_names};
use crate::{directories, failpoint, supervisor};

/// A search path for the root user that works on every distribution.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Checks, without creating one, that this host supports fresh root file systems. The error says what is missing.
pub(super) fn check_host_supports_fresh_roots(worker_paths: &WorkerPaths) -> io::Result<()> {
    let capabilities = worker_paths.host().capabilities();
    Err(io::Error::other(match () {
        () if !capabilities.root => "a fresh root needs an agent that runs as root",
        () if !capabilities.own_uid || !capabilities.namespaces => {
            "a fresh root needs containment = \"strongest\", and an agent that runs on the host itself"
        }
        () if capabilities.cgroup.is_none() => "a fresh root needs cgroup v2, and cgroup = \"auto\"",
        () if !capabilities.cgroup_kill || !capabilities.openat2 => "a fresh root needs Linux 5.19",
        () => return Ok(()),
    }))
}

/// Builds the specification of a fresh root file system for this worker, without the pool's extra directories.
pub(crate) fn build_root_spec(
    worker_paths: &WorkerPaths,
    CurrentTemplate { settings, template }: &CurrentTemplate,
) -> io::Result<RootSpec> {
    Ok(RootSpec {
        template: template.folder.clone(),
        prepared_by: template.prepared.map(|(_, ids)| ids),
        start: settings.start.clone(),
        ..build_common_spec(worker_paths, settings, template.image.clone(), template.is_of_host)?
    })
}

/// Builds the parts of a fresh root file system's specification that do not depend on a template. That is all for a
/// job's own image, to which the pool's `prepare` and `start` do not apply.
pub(super) fn build_common_spec(
    worker_paths: &WorkerPaths,
    settings: &RootSettings,
    image: Option<Image>,
    is_of_host: bool,
) -> io::Result<RootSpec> {
    check_host_supports_fresh_roots(worker_paths)?;
    let host = worker_paths.host();
    let worker = worker_paths.worker();

    host_directories::check_shown(host, &settings.show)?;
    let show: Vec<PathBuf> = settings.show.iter().map(PathBuf::from).collect();

    // The host's tools would hide those of an image, and may need the host's libraries.
    let tools = if image.is_some() { Vec::new() } else { host.job_defaults().tools() };
    let tools = tools.into_iter().filter(|tool| !show.iter().any(|it| tool.starts_with(it)));
    let show = [show.clone(), tools.collect()].concat();

    // The builder's name starts with an underscore, which is not valid in a host name.
    let host_name = worker.rsplit('/').next().unwrap_or(worker).trim_start_matches('_').to_owned();

    let mut path: Vec<String> = Vec::new();
    let own = supervisor::accessible_search_path(&std::env::var("PATH").unwrap_or_default(), &show);
    // On another system, only the directories that are mounted from the host have the host's programs.
    let is_from_host = |directory: &&str| is_of_host || show.iter().any(|it| Path::new(directory).starts_with(it));
    for directory in own.split(':').filter(is_from_host).chain(DEFAULT_PATH.split(':')) {
        if directory.starts_with('/') && !path.iter().any(|known| known == directory) {
            path.push(directory.to_owned());
        }
    }

    let defaults = [
        ("PATH", path.join(":").as_str()),
        ("HOME", HOME_DIRECTORY),
        ("USER", "root"),
        ("LOGNAME", "root"),
        ("SHELL", user_names::LOGIN_SHELL),
        ("LANG", "C.UTF-8"),
        // GitHub's runner refuses to run as root without this.
        ("RUNNER_ALLOW_RUNASROOT", "1"),
        ("REMUDA_WORKER", worker),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()));

    let given = supervisor::configured_environment(worker_paths, image.as_ref());
    let given = given.into_iter().filter(|(name, _)| !is_reserved_variable(name));
    let env: BTreeMap<_, _> =
        defaults.into_iter().chain(given).chain(host.job_defaults().metadata_variables(worker)).collect();

    Ok(RootSpec {
        image,
        ids: worker_paths.claim_fresh_root_uid_range()?,
        network: match settings.network() {
            Network::None => NetworkConfig::loopback_only(&host_name),
            network => NetworkConfig::of_host(network != Network::Host, &host_name),
        },
        host_name,
        show,
        devices: worker_paths.visible_devices(),
        size_bytes: settings.size_bytes,
        processes: host.job_defaults().process_limit(),
        memory: worker_paths.memory_limit(),
        cpus: worker_paths.cpu_limit(),
        env,
        ..RootSpec::default()
    })
}

/// Starts creating the fresh root file system for a worker's next lease, and returns its directory. `folders` are the
/// pool's extra directories.
pub(super) fn create_root_in_advance(
    Target { roots, run, .. }: &Target,
    current: &CurrentTemplate,
    folders: &[String],
) -> io::Result<PathBuf> {
    let further = existing_extra_directories(roots, folders)?;
    start_root_creation(&roots.lease(*run), &RootSpec { further, ..build_root_spec(roots, current)? })
}

/// Returns the template of the worker's latest root file system, or `None` if it has no root that uses one.
pub(super) fn template_of_latest_root(worker_paths: &WorkerPaths) -> Option<Template> {
    let spec_of = |token| record::read::<RootSpec>(&root_directory(&worker_paths.lease(token)).join(SPEC_FILE)).ok()?;
    let spec = worker_paths.epochs().ok()?.into_iter().rev().find_map(spec_of)?;
    if spec.template.as_os_str().is_empty() { None } else { Template::load_from(&spec.template) }
}

/// Returns those of the pool's extra directories that exist for this worker.
pub(super) fn existing_extra_directories(worker_paths: &WorkerPaths, folders: &[String]) -> io::Result<Vec<PathBuf>> {
    let directories = directories::resolve_extra_directories(folders, worker_paths)?;
    Ok(directories.into_iter().filter(|directory| directory.is_dir()).collect())
}

/// Gives a lease a fresh root file system that matches `spec`. Reuses one that was prepared in advance, or else starts
/// to create one, and does not wait for it to be ready. Safe to retry after a failure or crash, until the lease's first
/// command starts.
pub(crate) fn assign_root(
    lease: &LeasePaths,
    spec: RootSpec,
    directories: &[PathBuf],
    has_caches: bool,
) -> io::Result<LeaseRootFs> {
    let roots = lease.roots();
    let spec = RootSpec { further: supervisor::chown_extra_directories(roots, directories, Some(spec.ids))?, ..spec };

    // Reuse a root that was prepared in advance if it matches, and discard all others.
    let mut reusable = None;
    for token in roots.epochs()?.into_iter().rev().filter(|token| *token <= lease.epoch()).map(|it| roots.lease(it)) {
        let directory = root_directory(&token);
        let is_same = record::read::<RootSpec>(&directory.join(SPEC_FILE))
            .is_ok_and(|made| made.as_ref() == Some(&spec))
            && host_directories::are_unchanged(&directory, &spec);
        if reusable.is_none() && is_same && (is_root_being_created(&directory) || check_root_usable(&directory).is_ok())
        {
            reusable = Some(token);
        } else if directory.exists() {
            discard_unused_root(&token)?;
        }
    }

    let token = reusable.map_or_else(|| start_root_creation(lease, &spec).map(|_| lease.clone()), Ok)?;
    let group = token.group().map(|group| group.path().to_owned()).unwrap_or_default();
    let directory = root_directory(&token);
    let outcome = outcome_file(&lease.work());
    Ok(LeaseRootFs { folder: directory, group, spec, lease: lease.folder(), outcome, has_caches })
}

/// Starts the helper process that creates a fresh root file system, and returns the root's directory.
pub(super) fn start_root_creation(lease_paths: &LeasePaths, spec: &RootSpec) -> io::Result<PathBuf> {
    let directory = root_directory(lease_paths);
    let group = lease_paths.group().ok_or_else(|| io::Error::other("no cgroup"))?;
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    // A job's own image has no template. The lease's directory pins its layers.
    if !spec.template.as_os_str().is_empty() {
        store::add_template_reference(&spec.template, &directory.join("template"))?;
    }
    host_directories::record_identities(&directory, spec)?;
    record::write_unsynced(&directory.join(SPEC_FILE), spec)?;
    let lock = record::create_private_file(&directory.join(LOCK_FILE))?;
    lock.lock()?;
    // Create the cgroup here, so that a helper that starts after cleaning has removed it exits.
    group.child(ROOT_DIRECTORY).create()?;
    failpoint::hit("agent.root.before_maker");
    let task = HelperTask::MakeRoot { folder: directory.clone(), group: group.path().to_owned() };
    let mut command = tokio::process::Command::from(lease_paths.roots().host().launcher().command(&task)?);
    command.env(MARK, lease_paths.mark()).current_dir("/").stdin(lock).stdout(Stdio::null()).stderr(Stdio::null());
    orphans::spawn_tracked_child(|| command.spawn(), |child| child.id())?;
    Ok(directory)
}

/// Returns `true` if the fresh root file system in this directory is still being created.
pub(super) fn is_root_being_created(directory: &Path) -> bool {
    let is_held = File::open(directory.join(LOCK_FILE)).is_ok_and(|lock| lock.try_lock_shared().is_err());
    is_held && RootCreationResult::read(directory).is_none()
}

/// Checks that the fresh root file system in this directory can be given to a job. The error says why it cannot.
pub(super) fn check_root_usable(directory: &Path) -> io::Result<()> {
    let killed = || io::Error::other("the process that was creating the fresh root was killed");
    match RootCreationResult::read(directory).ok_or_else(killed)? {
        RootCreationResult::Failed(why) => Err(io::Error::other(why)),
        made @ RootCreationResult::Ready { .. } => {
            let exited = || io::Error::other("the init process of the fresh root has exited");
            check_network_and_files(directory, made.live_init_process().ok_or_else(exited)?)
        }
    }
}

/// Returns `true` if creating a fresh root file system for this worker has failed since it was last cleaned.
pub(super) fn has_root_creation_failed(worker_paths: &WorkerPaths) -> bool {
    let failed = |token: &u64| {
        let directory = root_directory(&worker_paths.lease(*token));
        matches!(RootCreationResult::read(&directory), Some(RootCreationResult::Failed(_)))
    };
    worker_paths.epochs().unwrap_or_default().iter().any(failed)
}

/// Kills and removes the root file systems that were created in advance for a worker that is being retired or whose
/// agent is stopping. Does nothing if it has a job.
pub(crate) fn discard_unused_roots(worker_paths: &WorkerPaths) -> io::Result<()> {
    let tokens: Vec<LeasePaths> = worker_paths.epochs()?.into_iter().map(|token| worker_paths.lease(token)).collect();
    for token in &tokens {
        if supervisor::has_prepared_execution(token)? {
            return Ok(());
        }
    }
    tokens.iter().filter(|token| root_directory(token).exists()).try_for_each(discard_root_created_in_advance)
}

/// Kills and removes a root file system that was created in advance for the next job, with the directory and the cgroup
/// that hold it.
pub(super) fn discard_root_created_in_advance(token: &LeasePaths) -> io::Result<()> {
    discard_unused_root(token)?;
    // Remove these only if they are empty, since they may belong to a lease whose first command is about to arrive.
    let _ = (fs::remove_dir(token.folder()), token.group().map(|group| group.remove()));
    Ok(())
}

/// Kills the processes of an unused root file system and moves its directory aside for deletion.
pub(super) fn discard_unused_root(lease_paths: &LeasePaths) -> io::Result<()> {
    const KILL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
    // This tells the task that watches the root that it is not broken but being removed.
    let _ = fs::remove_file(root_directory(lease_paths).join(SPEC_FILE));
    if let Some(group) = lease_paths.group() {
        let started_at = std::time::Instant::now();
        for part in [ROOT_DIRECTORY, "job"].map(|name| group.child(name)) {
            while part.populated()? || part.remove().is_err() {
                part.kill(true)?;
                if started_at.elapsed() > KILL_TIMEOUT {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out killing an unused fresh root"));
                }
                std::thread::sleep(KILL_TIMEOUT / 5000);
            }
        }
    }
    set_aside_for_deletion(&root_directory(lease_paths), lease_paths.roots())
}

fn root_directory(lease_paths: &LeasePaths) -> PathBuf {
    lease_paths.folder().join(ROOT_DIRECTORY)
}
