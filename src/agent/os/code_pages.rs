//! Periodically releases the agent's resident code pages.
//!
//! The agent shares its binary with the replica and the CLI, and startup touches much of that code. The kernel keeps
//! those pages resident until another process needs the memory, which on a worker's host is the job. Pages that are
//! needed again are reloaded from the page cache.

#![expect(unsafe_code, reason = "there is no safe call for it; see `release`")]

use std::io;
use std::time::Duration;

use rustix::mm::Advice;

use crate::os::kernel;

/// The time between releases. After each one, an idle agent spends a few milliseconds faulting a few hundred pages back
/// in.
const RELEASE_INTERVAL: Duration = Duration::from_secs(60);

/// Releases the code pages periodically, until the future is dropped or a release fails.
pub(crate) async fn release_always() {
    let mut ticks = tokio::time::interval(RELEASE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if let Err(error) = release() {
            tracing::warn!(%error, "cannot release unused program code: the agent keeps some megabytes more in memory");
            return;
        }
    }
}

/// Releases every file-backed code page.
fn release() -> io::Result<()> {
    for line in kernel::text("/proc/self/maps")?.lines() {
        let Some((from, length)) = parse_code_mapping(line) else { continue };
        // SAFETY: The pages are file-backed and read-only, so the next access sees the same bytes. The mapping itself
        // stays in place.
        unsafe { rustix::mm::madvise(std::ptr::with_exposed_provenance_mut(from), length, Advice::LinuxDontNeed)? };
    }
    Ok(())
}

/// Parses a line of `/proc/self/maps` (`start-end permissions offset device inode path`). Returns the address and
/// length if the mapping is file-backed code.
fn parse_code_mapping(line: &str) -> Option<(usize, usize)> {
    let mut fields = line.split_ascii_whitespace();
    let (range, permissions, inode) = (fields.next()?, fields.next()?, fields.nth(2)?);
    let (from, until) = range.split_once('-')?;
    let (from, until) = (usize::from_str_radix(from, 16).ok()?, usize::from_str_radix(until, 16).ok()?);
    (permissions == "r-xp" && inode != "0").then_some((from, until.checked_sub(from)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_only_file_backed_code() {
        let code = "7f10a000-7f10c000 r-xp 00002000 fe:00 4711 /usr/bin/remuda";
        assert_eq!(parse_code_mapping(code), Some((0x7f10_a000, 0x2000)));
        for other in ["rw-p 00002000 fe:00 4711 /usr/bin/remuda", "r--p 0 fe:00 4711 /x", "r-xp 0 00:00 0 [vdso]"] {
            assert_eq!(parse_code_mapping(&format!("7f10a000-7f10c000 {other}")), None);
        }
    }

    #[test]
    fn releasing_code_reduces_resident_memory() {
        let code = || {
            let maps = kernel::text("/proc/self/smaps").unwrap();
            let mut of_code = false;
            let mut kilobytes = 0;
            for line in maps.lines() {
                if line.split(' ').next().is_some_and(|range| range.contains('-')) {
                    of_code = parse_code_mapping(line).is_some();
                }
                let resident = line.strip_prefix("Rss:").filter(|_| of_code);
                kilobytes += resident.map_or(0, |size| size.trim_end_matches("kB").trim().parse::<u64>().unwrap());
            }
            kilobytes
        };
        let before = code();
        release().unwrap();
        let after = code();
        assert!(after < before, "{after} kB of {before} kB are left");
    }
}
