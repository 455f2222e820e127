//! Wraps the two ioctls that have no safe interface: creating a TUN device and shutting down a file system.
//!
//! This is the only module of the crate that may use unsafe code.
//!
//! # Invariants
//! * Each ioctl's argument has the size and layout that the kernel's header defines.
#![allow(unsafe_code, reason = "ioctl has no safe form for these two requests")]

use std::fs::{File, OpenOptions};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use rustix::ioctl::{Opcode, Setter, ioctl};

/// `TUNSETIFF` from linux/if_tun.h: `_IOW('T', 202, int)`.
const TUN_SET_INTERFACE: Opcode = 0x4004_54ca;
/// `IFF_TUN | IFF_NO_PI`, which selects raw IP packets without an extra header.
const TUN_PACKETS: u16 = 0x0001 | 0x1000;
/// `EXT4_IOC_SHUTDOWN` from fs/ext4/ext4.h: `_IOR('X', 125, __u32)`.
const EXT4_SHUTDOWN: Opcode = 0x8004_587d;
/// `EXT4_GOING_FLAGS_NOLOGFLUSH`, which discards all unwritten data, including the journal's.
const WITHOUT_FLUSH: u32 = 2;
/// The size of an interface name, including its terminating NUL.
const INTERFACE_NAME_SIZE: usize = 16;

/// The kernel's 40-byte `struct ifreq`: a name followed by a union, of which only the flags are used.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; INTERFACE_NAME_SIZE],
    flags: u16,
    rest: [u8; 22],
}

/// Creates a TUN device in the current thread's network namespace. The device is removed when the file is closed.
pub(crate) fn open_tun(name: &str) -> Result<File> {
    ensure!(name.len() < INTERFACE_NAME_SIZE, "{name} is too long for an interface");
    let tun = OpenOptions::new().read(true).write(true).open("/dev/net/tun").context("cannot open /dev/net/tun")?;
    let mut request = InterfaceRequest { name: [0; INTERFACE_NAME_SIZE], flags: TUN_PACKETS, rest: [0; 22] };
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    // SAFETY: TUNSETIFF reads a struct ifreq, which `InterfaceRequest` is, and keeps no pointer to it.
    let set = unsafe { ioctl(&tun, Setter::<TUN_SET_INTERFACE, _>::new(request)) };
    set.with_context(|| format!("cannot create the TUN device {name}"))?;
    Ok(tun)
}

/// Shuts down the ext4 file system at `mount` without flushing, as in a power cut.
pub(crate) fn cut_power(mount: &Path) -> Result<()> {
    let root = File::open(mount).with_context(|| format!("cannot open {}", mount.display()))?;
    // SAFETY: EXT4_IOC_SHUTDOWN reads one __u32 and keeps no pointer to it.
    let cut = unsafe { ioctl(&root, Setter::<EXT4_SHUTDOWN, u32>::new(WITHOUT_FLUSH)) };
    cut.with_context(|| format!("cannot shut down the file system at {}", mount.display()))
}
