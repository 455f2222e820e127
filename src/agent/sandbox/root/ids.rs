//! Creates the user namespace of a fresh root file system, which maps a range of host IDs to the IDs starting at 0.
//!
//! A namespace is created by a process that enters it. The maker process cannot do that yet, so a helper does, and
//! exits once the maker has opened the namespace. `host::root_ids` assigns each worker's range.
//!
//! The namespace belongs to the first ID of that range. The kernel charges inotify instances, message queues, pending
//! signals and the like to the owner too, so with the host's root as the owner, one job could use up the share of all
//! other jobs and of the host's services.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::process::{ExitCode, Stdio};

use rustix::fs::{Gid, Uid};
use rustix::thread::UnshareFlags;

use super::{ErrorContext as _, RootSpec, resource_limits};
use crate::sandbox::{HelperTask, Launcher};

/// The number of user and group IDs in a fresh root file system. Archives and images use IDs far above 65,535, and
/// `useradd` reserves another 65,536 per user for containers.
pub(crate) const MAPPED_UID_COUNT: u32 = 1 << 20;

const NAMESPACES_ENTERED_MESSAGE: &str = "entered";

/// A user namespace and, optionally, a network namespace that it owns.
pub(crate) struct Namespaces {
    pub(crate) user: File,
    pub(super) network: Option<File>,
}

impl Namespaces {
    /// Creates a user namespace that maps the host's user and group IDs from `spec.ids` upwards to the IDs from
    /// `first_inner_uid` upwards. If `network` is set, also creates a network namespace.
    pub(crate) fn create(first_inner_uid: u32, spec: &RootSpec, network: bool) -> io::Result<Self> {
        let first_host_uid = spec.ids;
        let task = HelperTask::HoldNamespaces { owner: first_host_uid, processes: spec.processes, network };
        let mut command = Launcher::reexecuting_current_process().command(&task)?;
        let mut holder = command.env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut report = String::new();
        holder.stdout.take().map(|mut stdout| stdout.read_to_string(&mut report)).transpose()?;

        let process = format!("/proc/{}", holder.id());
        let opened = || {
            if report != NAMESPACES_ENTERED_MESSAGE {
                return Err(io::Error::other(format!("cannot create a user namespace: {report}")));
            }
            for map in ["uid_map", "gid_map"] {
                fs::write(format!("{process}/{map}"), format!("{first_inner_uid} {first_host_uid} {MAPPED_UID_COUNT}"))
                    .context(
                        "the agent must run as root on the host itself: it cannot map user ids into a fresh root",
                    )?;
            }
            let open = |name: &str| File::open(format!("{process}/ns/{name}"));
            Ok(Self { user: open("user")?, network: network.then(|| open("net")).transpose()? })
        };

        let opened = opened();
        holder.wait()?;
        opened
    }
}

/// Runs the helper task that enters new namespaces, reports that it has, and waits until its input closes.
pub(crate) fn hold_namespaces(owner: u32, processes: u64, network: bool) -> ExitCode {
    let flags = if network { UnshareFlags::NEWUSER | UnshareFlags::NEWNET } else { UnshareFlags::NEWUSER };
    let report = resource_limits::set_namespace_limits(processes)
        .and_then(|()| become_owner(owner))
        .and_then(|()| crate::sandbox::unshare(flags))
        .map_or_else(|error| error.to_string(), |()| NAMESPACES_ENTERED_MESSAGE.to_owned());
    let held = || {
        io::stdout().write_all(report.as_bytes())?;
        io::stdout().flush()?;
        rustix::stdio::dup2_stdout(rustix::stdio::stdin())?;
        io::stdin().read_to_end(&mut Vec::new())
    };
    ExitCode::from(u8::from(held().is_err()))
}

/// Switches this process to the user `owner`. It keeps its capabilities, because some hosts do not let an unprivileged
/// process create a user namespace.
fn become_owner(owner: u32) -> io::Result<()> {
    let owner = Uid::from_raw(owner);
    // The kernel only applies the process limit to the namespace if the real user is not root either.
    rustix::thread::set_thread_res_uid(owner, owner, Uid::ROOT).context("switch to the worker's user")?;
    let mut capabilities = rustix::thread::capabilities(None)?;
    capabilities.effective = capabilities.permitted;
    Ok(rustix::thread::set_capabilities(None, capabilities)?)
}

/// Makes this process the root user of its user namespace, dropping the groups and keyring that it had on the host.
pub(crate) fn become_root() -> io::Result<()> {
    rustix::thread::set_thread_groups(&[])
        .and_then(|()| rustix::thread::set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT))
        .and_then(|()| rustix::thread::set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT))
        .context("become root")?;
    crate::os::syscalls::join_new_keyring().context("create a session keyring")
}
