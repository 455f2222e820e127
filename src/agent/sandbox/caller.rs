//! Reads the identity of a process that calls `remuda enter`, and gives it to the command that is started for it.
//!
//! The command is a child of the supervisor, so it would otherwise inherit the agent's privileges. Everything here
//! comes from the kernel, and nothing from the caller's request.
//!
//! # Invariants
//!
//! * A caller is refused if the kernel confines it in a way that the command would escape, as in a container.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;

use rustix::fs::Mode;
use rustix::process::{Pid, Resource, Rlimit};
use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};
use tokio::net::unix::UCred;

use super::privileges;
use crate::os::process::Id;
use crate::os::{kernel, mounts, process, syscalls};

/// The resource limits, in the order in which /proc lists them.
const RESOURCES: [Resource; 16] = [
    Resource::Cpu,
    Resource::Fsize,
    Resource::Data,
    Resource::Stack,
    Resource::Core,
    Resource::Rss,
    Resource::Nproc,
    Resource::Nofile,
    Resource::Memlock,
    Resource::As,
    Resource::Locks,
    Resource::Sigpending,
    Resource::Msgqueue,
    Resource::Nice,
    Resource::Rtprio,
    Resource::Rttime,
];
/// The width of the first column of /proc/PID/limits, which holds a name with spaces.
const LIMIT_NAME_WIDTH: usize = 26;

/// The process that has asked to enter a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Caller {
    pub(crate) process: Id,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    groups: Vec<u32>,
    /// Whether the caller sees the agent's root file system through another mount namespace.
    pub(super) has_own_mounts: bool,
    /// The capabilities that a program of the caller can gain.
    capabilities: u64,
    no_new_privs: bool,
    umask: u32,
    nice: i32,
    /// The soft and hard value of each of the [`RESOURCES`]. `None` means unlimited.
    limits: Vec<(Option<u64>, Option<u64>)>,
}

/// The contents of /proc/PID/status.
struct ProcessStatus(String);

impl ProcessStatus {
    fn read(process: &str) -> io::Result<Self> {
        kernel::read_text(format!("/proc/{process}/status")).map(Self)
    }

    fn numbers(&self, field: &str, radix: u32) -> Vec<u64> {
        let line = self.0.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap_or_default();
        line.split_whitespace().filter_map(|number| u64::from_str_radix(number, radix).ok()).collect()
    }

    /// Returns the first number of a field, or zero if this kernel lacks the field.
    fn number(&self, field: &str, radix: u32) -> u64 {
        self.numbers(field, radix).first().copied().unwrap_or(0)
    }

    fn groups(&self) -> Vec<u32> {
        self.numbers("Groups", 10).into_iter().filter_map(|group| group.try_into().ok()).collect()
    }
}

impl Caller {
    /// Identifies the process `peer` at the other end of a socket. Fails if this agent cannot run a command with
    /// exactly that process's privileges. `has_namespaces` says whether jobs get their own namespaces.
    pub(crate) fn identify(peer: UCred, has_namespaces: bool) -> io::Result<Self> {
        let refuse = |why: &str| Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        let Some(peer_pid) = peer.pid().and_then(Pid::from_raw) else {
            return refuse(
                "the agent is in a container, and cannot see the caller: run `remuda enter` in that container",
            );
        };

        let (uid, gid, pid) = (peer.uid(), peer.gid(), peer_pid.to_string());
        let (status, own) = (ProcessStatus::read(&pid)?, ProcessStatus::read("self")?);
        let process = process::read(peer_pid.as_raw_nonzero().get())?.map(|process| process.id);
        let Some(process) = process.filter(|_| status.numbers("Uid", 10).get(1) == Some(&uid.into())) else {
            return refuse("the caller has exited or changed its user");
        };

        let (root, own_root) = (mounts::root_of(&pid)?, mounts::root_of("self")?);
        let user_map = |process: &str| kernel::read(format!("/proc/{process}/uid_map")).ok();
        if root.as_ref().map(|(_, it)| (&it.device, &it.root))
            != own_root.as_ref().map(|(_, it)| (&it.device, &it.root))
            || status.numbers("NSpid", 10).len() != own.numbers("NSpid", 10).len()
            || user_map(&pid) != user_map("self")
        {
            return refuse("the caller is in a container, a chroot or another job: run `remuda enter` on the host");
        }
        if ["Seccomp", "Seccomp_filters"].iter().any(|field| status.number(field, 10) > own.number(field, 10)) {
            return refuse("the caller has a seccomp filter, which the command would escape");
        }

        let is_root = rustix::process::geteuid().is_root();
        let has_own_mounts = root.map(|(id, _)| id) != own_root.map(|(id, _)| id);
        if has_own_mounts && !(is_root && has_namespaces) {
            return refuse("the caller has its own mount namespace, which only a root agent with namespaces can join");
        }

        let groups = status.groups();
        if !is_root && uid != rustix::process::geteuid().as_raw() {
            return refuse("the agent is not root, so only its own user can enter its workers");
        }
        let mut own_groups = own.groups().into_iter().chain([rustix::process::getegid().as_raw()]);
        if !is_root && own_groups.any(|group| group != gid && !groups.contains(&group)) {
            return refuse("the agent is not root and is in a group that the caller is not in");
        }

        // Root regains every capability of its bounding set when it executes a program.
        let permitted = if uid == 0 { status.number("CapPrm", 16) } else { u64::MAX };
        Ok(Self {
            process,
            uid,
            gid,
            groups,
            has_own_mounts,
            capabilities: status.number("CapBnd", 16) & permitted,
            no_new_privs: status.number("NoNewPrivs", 10) != 0,
            umask: status.number("Umask", 8).try_into().unwrap_or(privileges::UMASK.as_raw_mode()),
            nice: rustix::process::getpriority_process(Some(peer_pid))?,
            limits: read_limits(&pid)?,
        })
    }

    /// Returns `true` if the mode of a directory lets the caller enter it.
    pub(crate) fn may_enter(&self, directory: &Metadata) -> bool {
        let is_in_group = directory.gid() == self.gid || self.groups.contains(&directory.gid());
        let bit = match () {
            () if directory.uid() == self.uid => 0o100,
            () if is_in_group => 0o010,
            () => 0o001,
        };
        self.uid == 0 || directory.mode() & bit != 0
    }

    /// Gives this process the caller's limits, so that its children inherit them.
    pub(super) fn apply_limits(&self) -> io::Result<()> {
        rustix::process::umask(Mode::from_raw_mode(self.umask));
        // An agent without privileges cannot raise its priority or its limits. The command then gets the agent's.
        let _ = rustix::process::setpriority_process(None, self.nice);
        for (resource, (current, maximum)) in RESOURCES.into_iter().zip(self.limits.iter().copied()) {
            rustix::process::setrlimit(resource, Rlimit { current, maximum }).or_else(|_| {
                let maximum = rustix::process::getrlimit(resource).maximum;
                rustix::process::setrlimit(
                    resource,
                    Rlimit { current: current.into_iter().chain(maximum).min(), maximum },
                )
            })?;
        }

        if self.no_new_privs {
            rustix::thread::set_no_new_privs(true)?;
        }
        rustix::thread::clear_ambient_capability_set()?;
        privileges::drop_capabilities(false)?;
        for capability in (0..u64::BITS).map(|number| 1 << number).filter(|bit| self.capabilities & bit == 0) {
            let capability = CapabilitySet::from_bits_retain(capability);
            // The kernel reports an error for a capability that it does not know.
            if rustix::thread::capability_is_in_bounding_set(capability).unwrap_or(false) {
                rustix::thread::remove_capability_from_bounding_set(capability)?;
            }
        }
        Ok(())
    }

    /// Runs `work` on a thread that has the caller's user and groups. Processes that it starts inherit them.
    pub(super) fn impersonate<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let as_caller = || {
            if rustix::process::geteuid().is_root() {
                privileges::set_thread_identity(self.uid, self.gid, &self.groups)?;
            }
            // The agent's session keyring is not the caller's. A container's filter may forbid all calls on keys.
            let _ = syscalls::join_new_keyring();
            work()
        };
        let done =
            std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, as_caller).map(|it| it.join()));
        done?.unwrap_or_else(|_| Err(io::Error::other("the thread that acts as the caller panicked")))
    }
}

fn read_limits(process: &str) -> io::Result<Vec<(Option<u64>, Option<u64>)>> {
    let table = kernel::read_text(format!("/proc/{process}/limits"))?;
    let rows = table.lines().skip(1).map(|row| {
        let mut values = row.get(LIMIT_NAME_WIDTH..).unwrap_or_default().split_whitespace().map(|it| it.parse().ok());
        (values.next().flatten(), values.next().flatten())
    });
    Ok(rows.collect())
}
