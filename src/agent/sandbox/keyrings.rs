//! Blocks a job's access to the kernel's keyrings with a seccomp filter.
//!
//! Keys are neither files nor process memory. A user's keys outlive all of the user's processes, and session keys are
//! inherited, so a job would get its agent's. Namespaces do not isolate them. Calls that add, find or read a key
//! therefore fail as they would on a kernel without keyrings, and common programs then store their keys in files.
//!
//! The filter covers every calling convention of the kernel, since 32-bit and 64-bit programs use different system call
//! numbers.
//!
//! # Invariants
//!
//! * Every system call unrelated to keys is allowed.

use std::io;

use rustix::io::Errno;
use seccompiler::sock_filter;

/// The architecture ID (see linux/audit.h) and the number of `add_key` for each architecture. `request_key` and
/// `keyctl` have the next two numbers.
const ADD_KEY_SYSCALL_NUMBERS: [(u32, u32); 5] =
    [(0xc000_003e, 248), (0x4000_0003, 286), (0xc000_00b7, 217), (0x4000_0028, 309), (0xc000_00f3, 217)];

/// The bit that is set in x32 system call numbers, which otherwise match those of x86-64.
const X32_SYSCALL_BIT: u32 = 0x4000_0000;

/// Classic BPF and seccomp constants, from linux/bpf_common.h and linux/seccomp.h.
mod code {
    pub(super) const LOAD_WORD: u16 = 0x20;
    pub(super) const AND: u16 = 0x54;
    pub(super) const JUMP_IF_EQUAL: u16 = 0x15;
    pub(super) const JUMP_IF_ABOVE: u16 = 0x25;
    pub(super) const JUMP_IF_AT_LEAST: u16 = 0x35;
    pub(super) const RETURN: u16 = 0x06;

    pub(super) const SYSCALL_NUMBER_OFFSET: u32 = 0;
    pub(super) const ARCHITECTURE_OFFSET: u32 = 4;

    pub(super) const ALLOW: u32 = 0x7fff_0000;
    pub(super) const ERROR: u32 = 0x0005_0000;
}

/// Permanently blocks the keyring calls for this thread and its children. This also sets `no_new_privs`.
pub(crate) fn block_keyring_calls() -> io::Result<()> {
    seccompiler::apply_filter(&seccomp_filter()).map_err(io::Error::other)
}

/// Returns `true` if the kernel supports the filter, by trying it on a temporary thread.
pub(crate) fn can_block_keyring_calls() -> bool {
    std::thread::spawn(block_keyring_calls).join().is_ok_and(|refused| refused.is_ok())
}

fn seccomp_filter() -> Vec<sock_filter> {
    let instruction = |code, jt, jf, k| sock_filter { code, jt, jf, k };
    let mut filter = vec![instruction(code::LOAD_WORD, 0, 0, code::ARCHITECTURE_OFFSET)];
    for (architecture, first) in ADD_KEY_SYSCALL_NUMBERS {
        filter.extend([
            // If the architecture does not match, skip the rest of this block.
            instruction(code::JUMP_IF_EQUAL, 0, 6, architecture),
            instruction(code::LOAD_WORD, 0, 0, code::SYSCALL_NUMBER_OFFSET),
            instruction(code::AND, 0, 0, !X32_SYSCALL_BIT),
            instruction(code::JUMP_IF_AT_LEAST, 0, 2, first),
            instruction(code::JUMP_IF_ABOVE, 1, 0, first + 2),
            instruction(code::RETURN, 0, 0, code::ERROR | Errno::NOSYS.raw_os_error().unsigned_abs()),
            instruction(code::RETURN, 0, 0, code::ALLOW),
        ]);
    }
    filter.push(instruction(code::RETURN, 0, 0, code::ALLOW));
    filter
}
