//! The *maker*: a helper process that creates one fresh root file system for a job, records the result and exits.
//!
//! It does not depend on the agent, which may crash in the meantime. Its standard input holds the root's lock, so
//! anyone waiting for the root continues when the maker exits, however that happens. Cleaning removes whatever it
//! created, even after a failure.
//!
//! # Invariants
//!
//! * The maker enters the token's cgroup before it starts any process.

use std::fs;
use std::io::{self, Read as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::{ExitCode, Stdio};

use rustix::mount::{MountFlags, MountPropagationFlags};
use rustix::thread::{CapabilitySet, LinkNameSpaceType, UnshareFlags, move_into_link_name_space};

use super::first_process::READY_MESSAGE;
use super::ids::Namespaces;
use super::{
    ErrorContext as _, JOB_CGROUP_SYMLINK, RESULT_FILE, ROOT_DIRECTORY, RootCreationResult, RootSpec, SPEC_FILE,
    layers, network, resource_limits,
};
use crate::failpoint;
use crate::os::cgroup::Cgroup;
use crate::os::process::Id;
use crate::os::{process, record};
use crate::sandbox::{HelperTask, Launcher, privileges, unshare};

/// The cgroup controllers delegated to the job, where the host has them. Container engines use them for their own
/// cgroups.
const DELEGATED_CONTROLLERS: [&str; 5] = ["+memory", "+pids", "+cpu", "+cpuset", "+io"];

/// Creates the fresh root file system described in `directory`, in the cgroup `group`.
pub(crate) fn create_root_main(directory: &Path, group: &Path) -> ExitCode {
    let _ = rustix::process::setsid();
    let ready = create_root(directory, group)
        .and_then(|first| Ok(RootCreationResult::Ready { boot_id: process::boot_id()?, first }));
    let result = ready.unwrap_or_else(|error| RootCreationResult::Failed(error.to_string()));
    failpoint::hit("agent.root.before_record");
    ExitCode::from(u8::from(record::write_unsynced(&directory.join(RESULT_FILE), &result).is_err()))
}

fn create_root(directory: &Path, group: &Path) -> io::Result<Id> {
    let spec: RootSpec = record::read(&directory.join(SPEC_FILE))?.ok_or(io::ErrorKind::NotFound)?;
    rustix::process::umask(privileges::UMASK);
    enter_cgroups(&Cgroup::at(group.to_owned()), &spec).context("cgroup")?;
    std::os::unix::fs::symlink(group.join("job"), directory.join(JOB_CGROUP_SYMLINK))?;
    failpoint::hit("agent.root.after_group");
    let namespaces = Namespaces::create(0, &spec, spec.network.is_own)?;
    unshare(UnshareFlags::NEWNS).context("the agent must run as root on the host itself: it cannot mount")?;
    rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    let staging = directory.join("staging");
    fs::create_dir(&staging)?;
    rustix::mount::mount("tmpfs", &staging, "tmpfs", MountFlags::NOSUID, c"mode=0700").context("tmpfs")?;
    std::env::set_current_dir(&staging)?;
    layers::prepare_root_mounts(directory, &spec, &namespaces.user)?;
    failpoint::hit("agent.root.after_layers");
    if spec.network.needs_pasta() {
        network::allow_tun_access()?;
    }
    resource_limits::lift_hard_limits();

    // From here on we have no capabilities on the host, although we still own the files of its root user.
    rustix::thread::set_thread_groups(&[])?;
    move_into_link_name_space(namespaces.user.as_fd(), Some(LinkNameSpaceType::User))
        .context("enter the user namespace")?;
    let mut pasta = None;
    if let Some(namespace) = &namespaces.network {
        let start = || spec.network.start_pasta(namespace, (0, 0));
        pasta = spec.network.needs_pasta().then(start).transpose()?;
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).context("enter the network")?;
        network::configure_namespace()?;
        super::filter::drop_flagless_tcp_segments();
    }
    failpoint::hit("agent.root.after_network");
    unshare(UnshareFlags::NEWPID).context("create a pid namespace")?;
    privileges::keep_capabilities_on_exec(CapabilitySet::all())?;
    let mut command = Launcher::reexecuting_current_process().command(&HelperTask::FirstOfRoot {})?;
    let (mut reader, writer) = io::pipe()?;
    let mut first = command.env_clear().stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer).spawn()?;
    drop(command);
    failpoint::hit("agent.root.after_first");
    if let Some(Err(error)) = pasta.map(network::Pasta::wait_until_ready) {
        let _ = first.kill();
        return Err(error);
    }
    let id = process::read(first.id().cast_signed())?.map(|first| first.id);
    // Closing its input tells the first process that the network is ready.
    drop(first.stdin.take());
    let mut report = Vec::new();
    reader.read_to_end(&mut report)?;
    match (id, String::from_utf8_lossy(&report).trim()) {
        (Some(id), READY_MESSAGE) => Ok(id),
        (_, "" | READY_MESSAGE) => Err(io::Error::other("the init process of the fresh root was killed")),
        (_, why) => Err(io::Error::other(why.to_owned())),
    }
}

/// Moves this process, which creates the root file system, into its own cgroup, and creates the job's cgroup. The job's
/// cgroup has the limits, and everything below it is delegated to the job.
fn enter_cgroups(group: &Cgroup, spec: &RootSpec) -> io::Result<()> {
    // Do this while still in the agent's cgroup, which identifies the systemd unit.
    for name in DELEGATED_CONTROLLERS {
        crate::os::cgroup::enable_controller(group.path(), name);
    }
    group.child(ROOT_DIRECTORY).enter()?;
    let job = group.child("job");
    job.child("init").create()?;
    for own in ["", "cgroup.procs", "cgroup.subtree_control", "cgroup.threads"] {
        for group in [job.path(), job.child("init").path()] {
            chown(group.join(own), Some(spec.ids), Some(spec.ids))?;
        }
    }
    // Without the pids controller, only the user namespace has this limit (see `resource_limits`).
    let _ = fs::write(job.path().join("pids.max"), spec.processes.to_string());
    spec.cpus.iter().try_for_each(|limit| limit.apply(Some(group)))?;
    spec.memory.iter().try_for_each(|limit| limit.set(Some(&job)).and_then(|()| limit.enter()))
}
