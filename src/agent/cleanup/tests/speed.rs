//! Benchmarks the walker against `rm -rf` on identical trees.
//!
//! The two take turns going first, and the result is the median ratio, which tolerates a busy machine. Each tree is
//! synced to disk before it is deleted, so that neither pays for writing it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::fs::{Mode, OFlags};

use super::*;

mod limits {
    /// The number of rounds. It is even, so that each side goes first equally often.
    pub(super) const ROUNDS: usize = 4;
    /// The maximum acceptable time for the walker, as a percentage of the time of `rm -rf`.
    pub(super) const MAX_PERCENT_OF_RM: u128 = 120;
}

/// Creates `directories` directories with `files` files each, and syncs them to disk.
fn create_tree(place: &Path, name: &str, directories: usize, files: usize) -> PathBuf {
    let top = place.join(name);
    for outer in 0..directories {
        let directory = top.join(outer.to_string());
        fs::create_dir_all(&directory).unwrap();
        for inner in 0..files {
            fs::write(directory.join(inner.to_string()), "x").unwrap();
        }
    }
    rustix::fs::sync();
    top
}

fn time_walker(top: &Path) -> u128 {
    let begun = Instant::now();
    let control = StepControl::new(Duration::from_secs(600), &CancellationToken::new());
    let mut walker = walk::TreeDeleter::new(&control, true);
    walker.empty_directory(rustix::fs::open(top, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap()).unwrap();
    fs::remove_dir(top).unwrap();
    begun.elapsed().as_micros()
}

fn time_rm(top: &Path) -> u128 {
    let begun = Instant::now();
    assert!(std::process::Command::new("rm").arg("-rf").arg(top).status().unwrap().success());
    begun.elapsed().as_micros()
}

/// Returns the walker's median time as a percentage of the time of `rm -rf`.
fn median_percent_of_rm(place: &Path, directories: usize, files: usize) -> u128 {
    let mut ratios = Vec::new();
    for round in 0..limits::ROUNDS {
        let ours = || time_walker(&create_tree(place, "ours", directories, files));
        let theirs = || time_rm(&create_tree(place, "theirs", directories, files));
        let (walker, rm) = if round % 2 == 0 {
            let walker = ours();
            (walker, theirs())
        } else {
            let rm = theirs();
            (ours(), rm)
        };
        println!("{directories} x {files} files in {}: the walker {walker} us, rm -rf {rm} us", place.display());
        ratios.push(walker * 100 / rm);
    }
    ratios.sort_unstable();
    let middle = ratios.len() / 2;
    (ratios[middle - 1] + ratios[middle]) / 2
}

/// Benchmarks 100,000 files, first spread over 100 directories and then in a single one.
fn compare(place: &Path) {
    let place = tempfile::tempdir_in(place).unwrap();
    let mut slow = Vec::new();
    for (directories, files) in [(100, 1_000), (1, 100_000)] {
        let percent = median_percent_of_rm(place.path(), directories, files);
        println!("{directories} x {files} files in {}: {percent} % of rm -rf", place.path().display());
        if percent > limits::MAX_PERCENT_OF_RM {
            slow.push(format!("{directories} x {files}: {percent} %"));
        }
    }
    assert!(slow.is_empty(), "more than {} % of rm -rf: {slow:?}", limits::MAX_PERCENT_OF_RM);
}

#[test]
#[ignore = "a measurement, for a release build on an idle machine; `make bench-delete`"]
fn a_hundred_thousand_files_in_memory_against_rm() {
    compare(Path::new("/dev/shm"));
}

/// Set `REMUDA_SPEED_FOLDER` to a directory on the disk to measure.
#[test]
#[ignore = "a measurement, for a release build on an idle machine; `make bench-delete`"]
fn a_hundred_thousand_files_on_disk_against_rm() {
    let disk = std::env::var_os("REMUDA_SPEED_FOLDER").filter(|directory| !directory.is_empty()).map(PathBuf::from);
    compare(&disk.unwrap_or_else(std::env::temp_dir));
}
