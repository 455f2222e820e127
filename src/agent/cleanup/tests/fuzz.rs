//! Fuzzes the walker with random trees that other threads modify while they are being deleted.
//!
//! A seed determines the tree and the modifications. The opponent threads hold directories open, as a job's leftover
//! processes would, and create, rename, exchange, link, chmod and remove entries in them for a short time. Whatever
//! they do, the walk must end, nothing outside the tree may change, and a final walk must leave nothing.
//!
//! The normal test suite runs a small sample. `make fuzz` runs for `REMUDA_FUZZ_SECONDS`, starting at
//! `REMUDA_FUZZ_SEED`. Races cannot be replayed, so the coverage-guided `make fuzz-guided` applies all modifications
//! before the walk starts.

#![allow(unexpected_cfgs, reason = "`fuzzing` is the conventional cfg of fuzzer builds")]

use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, RenameFlags};

use super::model::{Random, generate_tree};
use super::*;

mod limits {
    use std::time::Duration;

    /// The number of trees in a normal test run, which takes about a second.
    pub(super) const SAMPLE_TREES: u64 = 40;
    /// The default duration of a long fuzzing run.
    pub(super) const DEFAULT_FUZZ_DURATION: Duration = Duration::from_secs(600);
    /// How long the opponents modify a tree. This is longer than an undisturbed walk takes.
    pub(super) const MUTATION_DURATION: Duration = Duration::from_millis(8);
    /// The number of threads that modify a tree during a walk.
    pub(super) const MUTATOR_THREADS: usize = 3;
    /// The number of directories that each opponent holds open.
    pub(super) const OPEN_DIRECTORIES: usize = 6;
}

/// Opens the top of a tree and some random directories in it, for one opponent.
fn open_random_directories(top: &Path, random: &mut Random) -> Vec<OwnedFd> {
    let mut directories = vec![top.to_path_buf()];
    let mut place = 0;
    while place < directories.len() && directories.len() < 200 {
        let entries = fs::read_dir(&directories[place]).into_iter().flatten().flatten();
        directories.extend(entries.filter(|e| e.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()));
        place += 1;
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    let open = |path: &Path| rustix::fs::open(path, flags, Mode::empty()).ok();
    let mut chosen: Vec<OwnedFd> = open(top).into_iter().collect();
    chosen.extend((1..limits::OPEN_DIRECTORIES).filter_map(|_| open(&directories[random.below(directories.len())])));
    chosen
}

/// Makes one random modification. Returns `true` if it succeeded.
fn change(directories: &[OwnedFd], guarded: &Path, random: &mut Random) -> bool {
    const NAMES: [&str; 6] = ["a", "b", "c", "inner", "-", "\u{1f40e}"];
    let mut name = || NAMES[random.below(NAMES.len())];
    let one = name();
    let other = name();
    let here = &directories[random.below(directories.len())];
    let there = &directories[random.below(directories.len())];
    let done = match random.below(12) {
        0 | 1 => rustix::fs::mkdirat(here, one, Mode::RWXU),
        2 => rustix::fs::symlinkat(guarded, here, one),
        3 => rustix::fs::symlinkat("..", here, one),
        4 | 5 => rustix::fs::renameat_with(here, one, there, other, RenameFlags::EXCHANGE),
        6 => rustix::fs::renameat_with(here, one, there, other, RenameFlags::NOREPLACE),
        7 => rustix::fs::linkat(CWD, guarded.join("file"), here, one, AtFlags::empty()),
        8 => rustix::fs::unlinkat(here, one, AtFlags::empty()),
        9 => revoke_permissions(here, one),
        10 => {
            let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
            rustix::fs::openat(here, one, flags, Mode::RUSR).map(drop)
        }
        _ => rustix::fs::mkfifoat(here, one, Mode::RUSR),
    };
    done.is_ok()
}

/// Repeatedly exchanges a non-empty directory with a symlink to `guarded`.
fn swap(here: &OwnedFd, guarded: &Path) -> bool {
    let _ = rustix::fs::mkdirat(here, "inner", Mode::RWXU);
    // Use a descriptor, because the name may refer to the symlink at this moment.
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    if let Ok(inner) = rustix::fs::openat(here, "inner", flags, Mode::empty()) {
        let _ = rustix::fs::mkdirat(&inner, "a", Mode::RWXU);
    }
    let _ = rustix::fs::symlinkat(guarded, here, "spare");
    (0..4).all(|_| rustix::fs::renameat_with(here, "inner", here, "spare", RenameFlags::EXCHANGE).is_ok())
}

/// Removes all permissions from a directory, without following symlinks.
fn revoke_permissions(here: &OwnedFd, name: &str) -> rustix::io::Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = rustix::fs::openat(here, name, flags, Mode::empty())?;
    rustix::fs::chmod(format!("/proc/self/fd/{}", directory.as_raw_fd()), Mode::empty())
}

/// Returns the paths, modes and contents of the guarded directory, which must never change.
fn snapshot(guarded: &Path) -> Vec<(String, u32, Vec<u8>)> {
    let mut seen = Vec::new();
    for place in ["", "file", "inner", "inner/file"].map(|name| guarded.join(name)) {
        let status = fs::symlink_metadata(&place).unwrap();
        let bytes = if status.is_file() { fs::read(&place).unwrap() } else { Vec::new() };
        seen.push((place.display().to_string(), status.mode(), bytes));
    }
    let entries = |directory: &Path| fs::read_dir(directory).unwrap().count();
    assert_eq!((entries(guarded), entries(&guarded.join("inner"))), (2, 1));
    seen
}

fn walk_once(top: &Path, openat2: bool) -> (u64, String) {
    let control = StepControl::new(Duration::from_secs(60), &CancellationToken::new());
    let mut walker = walk::TreeDeleter::new(&control, openat2);
    let top = rustix::fs::open(top, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap();
    walker.empty_directory(top).unwrap();
    (walker.left, walker.evidence.text())
}

/// Creates the guarded directory, which the walker must not touch, inside `directory`.
fn create_guarded_directory(directory: &Path) -> PathBuf {
    let guarded = directory.join("guarded");
    fs::create_dir_all(guarded.join("inner")).unwrap();
    for name in ["file", "inner/file"] {
        fs::write(guarded.join(name), "precious").unwrap();
    }
    guarded
}

/// Tests trees starting at `seed` until `enough` returns `true`. Returns the number of trees and of concurrent
/// modifications.
fn rounds(seed: u64, mut enough: impl FnMut(u64) -> bool) -> (u64, u64) {
    let place = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let directory = fs::canonicalize(place.path()).unwrap();
    let guarded = create_guarded_directory(&directory);
    let before = snapshot(&guarded);

    let mut round = 0;
    let changes = Arc::new(AtomicU64::new(0));
    while !enough(round) {
        let round_seed = seed.wrapping_add(round);
        // The generator's state must not be zero, or it would stay zero.
        let mut random = Random(round_seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let tree = generate_tree(round_seed | 1, &directory, "tree", &guarded, false);

        let done = Arc::new(AtomicBool::new(false));
        let mut opponents = Vec::new();
        // Open all directories before any thread starts, because they are opened by path.
        let held: Vec<_> =
            (0..limits::MUTATOR_THREADS).map(|_| open_random_directories(&tree.top, &mut random)).collect();
        for (opponent, directories) in (0..).zip(held) {
            let guarded = guarded.clone();
            let done = done.clone();
            let changes = changes.clone();
            let mut random = Random(round_seed << 8 | opponent << 1 | 1_u64);
            opponents.push(std::thread::spawn(move || {
                let until = Instant::now() + limits::MUTATION_DURATION;
                while !done.load(Ordering::Relaxed) && Instant::now() < until {
                    // One opponent only swaps symlinks, which is the modification most likely to misdirect a walk.
                    let done = match opponent {
                        0 => swap(&directories[random.below(directories.len())], &guarded),
                        _ => change(&directories, &guarded, &mut random),
                    };
                    changes.fetch_add(u64::from(done), Ordering::Relaxed);
                }
            }));
        }

        let openat2 = round % 2 == 0;
        let (_, evidence) = walk_once(&tree.top, openat2);
        done.store(true, Ordering::Relaxed);
        for opponent in opponents {
            opponent.join().unwrap();
        }

        let (left, evidence_last) = walk_once(&tree.top, openat2);
        let there = fs::read_dir(&tree.top).unwrap().count();
        assert_eq!((left, there), (0, 0), "seed {round_seed}, openat2 {openat2}: {evidence}; then {evidence_last}");
        assert_eq!(
            snapshot(&guarded),
            before,
            "seed {round_seed}, openat2 {openat2}: files outside the tree changed: {evidence}"
        );

        drop(tree);
        fs::remove_dir(directory.join("tree")).unwrap();
        round += 1;
    }

    assert_eq!(fs::metadata(guarded.join("file")).unwrap().nlink(), 1, "a hard link was left behind");
    (round, changes.load(Ordering::Relaxed))
}

fn seed() -> u64 {
    std::env::var("REMUDA_FUZZ_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1)
}

#[test]
fn walks_survive_concurrent_modification() {
    let (rounds, changes) = rounds(seed(), |round| round >= limits::SAMPLE_TREES);
    assert!(changes > 10 * rounds, "only {changes} concurrent changes in {rounds} walks");
}

#[test]
#[ignore = "takes ten minutes; `make fuzz`"]
fn walks_that_somebody_works_against_for_long() {
    let seconds = std::env::var("REMUDA_FUZZ_SECONDS").ok().and_then(|text| text.parse().ok());
    let begun = Instant::now();
    let long = seconds.map_or(limits::DEFAULT_FUZZ_DURATION, Duration::from_secs);
    let (rounds, changes) = rounds(seed(), |_| begun.elapsed() >= long);
    println!("{rounds} walks with {changes} changes under them in {:?}, from seed {}", begun.elapsed(), seed());
}

/// Coverage-guided variant, in which every four input bytes select one modification of the tree.
#[cfg(fuzzing)]
#[test]
fn walks_by_what_they_reach() {
    let place = tempfile::tempdir().unwrap();
    let directory = fs::canonicalize(place.path()).unwrap();
    let guarded = create_guarded_directory(&directory);
    let top = directory.join("tree");
    let before = snapshot(&guarded);
    bolero::check!().for_each(|orders: &[u8]| {
        fs::create_dir(&top).unwrap();
        for order in orders.as_chunks::<4>().0 {
            let mut random = Random(u64::from(u32::from_le_bytes(*order)) << 1 | 1);
            change(&open_random_directories(&top, &mut random), &guarded, &mut random);
        }
        let (left, evidence) = walk_once(&top, orders.len() % 2 == 0);
        assert_eq!(left, 0, "{evidence}");
        assert_eq!(snapshot(&guarded), before, "files outside the tree changed: {evidence}");
        // This fails if anything is left in the tree.
        fs::remove_dir(&top).unwrap();
    });
}
