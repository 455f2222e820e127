//! Creates the user namespace of a fresh root file system, which maps a range of host IDs to the IDs starting at 0.
//!
//! A namespace is created by a process that enters it. The maker process cannot do that yet, so a helper does, and
//! exits once the maker has opened the namespace. `host::root_ids` assigns each worker's range.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::process::{ExitCode, Stdio};

use rustix::fs::{Gid, Uid};
use rustix::thread::UnshareFlags;

use super::ErrorContext as _;
use crate::sandbox::{HelperTask, Launcher};

/// The number of user and group IDs in a fresh root file system. Archives and images use IDs far above 65,535, and
/// `useradd` reserves another 65,536 per user for containers.
pub(crate) const MAPPED_UID_COUNT: u32 = 1 << 20;

const NAMESPACES_ENTERED_MESSAGE: &str = "entered";

/// A user namespace and, optionally, a network namespace that it owns.
pub(super) struct Namespaces {
    pub(super) user: File,
    pub(super) network: Option<File>,
}

impl Namespaces {
    /// Creates a user namespace in which the host IDs starting at `first_host_uid` appear as those starting at
    /// `first_inner_uid`.
    pub(super) fn create(first_inner_uid: u32, first_host_uid: u32, network: bool) -> io::Result<Self> {
        let mut command = Launcher::reexecuting_current_process().command(&HelperTask::HoldNamespaces { network })?;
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
pub(crate) fn hold_namespaces(network: bool) -> ExitCode {
    let flags = if network { UnshareFlags::NEWUSER | UnshareFlags::NEWNET } else { UnshareFlags::NEWUSER };
    let report = crate::sandbox::unshare(flags)
        .map_or_else(|error| error.to_string(), |()| NAMESPACES_ENTERED_MESSAGE.to_owned());
    let held = || {
        io::stdout().write_all(report.as_bytes())?;
        io::stdout().flush()?;
        rustix::stdio::dup2_stdout(rustix::stdio::stdin())?;
        io::stdin().read_to_end(&mut Vec::new())
    };
    ExitCode::from(u8::from(held().is_err()))
}

/// Makes this process the root user of its user namespace, dropping the groups and keyring that it had on the host.
pub(super) fn become_root() -> io::Result<()> {
    rustix::thread::set_thread_groups(&[])
        .and_then(|()| rustix::thread::set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT))
        .and_then(|()| rustix::thread::set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT))
        .context("become root")?;
    crate::os::syscalls::join_new_keyring().context("create a session keyring")
}
