//! The user namespace of a root, in which a range of the host's ids appears as those from 0 on.
//!
//! A namespace is made by a process that enters it. The maker cannot yet, so a helper does, and ends once the maker has it open.
//!
//! Never here: which range a worker has, see `host::root_ids`.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::process::{ExitCode, Stdio};

use rustix::fs::{Gid, Uid};
use rustix::thread::UnshareFlags;

use super::Tried as _;
use crate::sandbox::{HelperTask, Launcher};

/// Ids of a root. Archives and images have owners far above 65,535, and `useradd` gives each user 65,536 more for containers.
pub(crate) const IDS: u32 = 1 << 20;

const ENTERED: &str = "entered";

/// A user namespace, and a network that belongs to it.
pub(super) struct Namespaces {
    pub(super) user: File,
    pub(super) network: Option<File>,
}

impl Namespaces {
    /// Makes one in which the ids from `outside` on appear as those from `inside` on.
    pub(super) fn make(inside: u32, outside: u32, network: bool) -> io::Result<Self> {
        let mut command = Launcher::again().command(&HelperTask::HoldNamespaces { network })?;
        let mut holder = command.env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut said = String::new();
        holder.stdout.take().map(|mut said_by| said_by.read_to_string(&mut said)).transpose()?;
        let process = format!("/proc/{}", holder.id());
        let opened = || {
            if said != ENTERED {
                return Err(io::Error::other(format!("the kernel gives no user namespace: {said}")));
            }
            for map in ["uid_map", "gid_map"] {
                fs::write(format!("{process}/{map}"), format!("{inside} {outside} {IDS}"))
                    .tried("the agent must run as root on the host itself: it cannot map ids")?;
            }
            let open = |name: &str| File::open(format!("{process}/ns/{name}"));
            Ok(Self { user: open("user")?, network: network.then(|| open("net")).transpose()? })
        };
        let opened = opened();
        holder.wait()?;
        opened
    }
}

/// What the helper does: enters new namespaces, says so, and stays until its input ends.
pub(crate) fn hold_namespaces(network: bool) -> ExitCode {
    let flags = if network { UnshareFlags::NEWUSER | UnshareFlags::NEWNET } else { UnshareFlags::NEWUSER };
    let said = crate::sandbox::unshare(flags).map_or_else(|error| error.to_string(), |()| ENTERED.to_owned());
    let held = || {
        io::stdout().write_all(said.as_bytes())?;
        io::stdout().flush()?;
        rustix::stdio::dup2_stdout(rustix::stdio::stdin())?;
        io::stdin().read_to_end(&mut Vec::new())
    };
    ExitCode::from(u8::from(held().is_err()))
}

/// Makes this process the root of the user namespace that it is in, with nothing left of the host's root.
pub(super) fn become_root() -> io::Result<()> {
    rustix::thread::set_thread_groups(&[])
        .and_then(|()| rustix::thread::set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT))
        .and_then(|()| rustix::thread::set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT))
        .tried("become root")?;
    crate::os::syscalls::join_new_keyring().tried("a keyring of its own")
}
