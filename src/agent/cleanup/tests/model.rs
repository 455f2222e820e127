//! Compares the walker with a reference implementation on random trees.
//!
//! Each seed generates the same tree twice. The walker empties one copy. A simple path-based reference empties the
//! other, which is safe because nothing modifies these trees concurrently. Neither may cross a mount, so mount points
//! and their parents remain. The remaining entries and the counts must be equal.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, IFlags, Mode, OFlags};
use rustix::mount::UnmountFlags;

use super::*;
use crate::host::fixtures::skip;

mod limits {
    /// The number of trees tested, each with and without `openat2`.
    pub(super) const TREES: u64 = 150;
    /// The upper bound for the random number of entries in a tree.
    pub(super) const MAX_ENTRIES: usize = 120;
    /// The maximum number of mount points in a tree.
    pub(super) const MAX_MOUNTS: usize = 3;
    /// The depth of a chain of nested directories. It exceeds the number that the walker keeps open.
    pub(super) const CHAIN_DEPTH: usize = 50;
}

/// An xorshift64* generator, which gives the same sequence for a seed on every platform.
pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        let drawn = self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33;
        usize::try_from(drawn).expect("a 31-bit number fits in a usize") % bound
    }

    /// Returns a unique file name with unusual bytes. Most are short, and some are close to the maximum length.
    fn name(&mut self, number: usize) -> OsString {
        let length = if self.below(10) == 0 { 240 } else { self.below(6) };
        let mut bytes: Vec<u8> =
            (0..length).map(|_| [b'a', b'.', b' ', b'\n', b'-', 0xff, 0x80][self.below(7)]).collect();
        bytes.extend(number.to_string().into_bytes());
        OsString::from_vec(bytes)
    }
}

/// A generated tree. Dropping it removes its mounts and restores its permissions.
pub(super) struct Tree {
    pub(super) top: PathBuf,
    mounts: Vec<PathBuf>,
    made: usize,
}

impl Drop for Tree {
    fn drop(&mut self) {
        for point in &self.mounts {
            let _ = rustix::mount::unmount(point, UnmountFlags::DETACH);
        }
        make_accessible(&self.top, &[]);
    }
}

/// Generates the tree for a seed in a new directory.
pub(super) fn generate_tree(seed: u64, place: &Path, name: &str, guarded: &Path, may_mount: bool) -> Tree {
    let mut random = Random(seed);
    let mut tree = Tree { top: place.join(name), mounts: Vec::new(), made: 0 };
    fs::create_dir(&tree.top).unwrap();

    let mut directories = vec![tree.top.clone()];
    let mut closed = Vec::new();
    let count = random.below(limits::MAX_ENTRIES);
    while tree.made < count {
        let parent = directories[random.below(directories.len())].clone();
        let path = parent.join(random.name(tree.made));
        tree.made += 1;
        match random.below(12) {
            0 | 1 => fs::write(&path, "x").unwrap(),
            2 => symlink(guarded, &path).unwrap(),
            3 => symlink(["..", "/", "loop", "/proc/self/cwd"][random.below(4)], &path).unwrap(),
            4 => fs::hard_link(guarded.join("file"), &path).unwrap(),
            5 => rustix::fs::mkfifoat(CWD, &path, Mode::RUSR).unwrap(),
            6 => {
                // Binding fails if the path is too long for a socket address.
                if UnixListener::bind(&path).is_err() {
                    fs::write(&path, "x").unwrap();
                }
            }
            7 => {
                // Create a whiteout device, which usually needs no privileges. Fall back to a regular file.
                if rustix::fs::mknodat(CWD, &path, FileType::CharacterDevice, Mode::RUSR, 0).is_err() {
                    fs::write(&path, "x").unwrap();
                }
            }
            8 if may_mount && tree.mounts.len() < limits::MAX_MOUNTS => {
                fs::create_dir(&path).unwrap();
                rustix::mount::mount_bind(guarded, &path).unwrap();
                tree.mounts.push(path);
            }
            9 => chain(&mut tree, &mut directories, path),
            _ => {
                fs::create_dir(&path).unwrap();
                closed.extend((random.below(2) == 0).then(|| (path.clone(), random.below(0o1000) as u32)));
                directories.push(path);
            }
        }
    }

    // Restrict the innermost directories first, because they become unreachable once their parent is restricted.
    for (path, mode) in closed.iter().rev() {
        fs::set_permissions(path, fs::Permissions::from_mode(*mode)).unwrap();
        if random.below(4) == 0 {
            flag(path, IFlags::IMMUTABLE);
        }
    }
    tree
}

/// Creates a chain of nested directories, and makes the innermost one a candidate parent for later entries.
fn chain(tree: &mut Tree, directories: &mut Vec<PathBuf>, mut path: PathBuf) {
    fs::create_dir(&path).unwrap();
    // Limit the nesting of chains, or paths would become too long for the reference implementation.
    if path.as_os_str().len() < 1000 {
        for _ in 0..limits::CHAIN_DEPTH {
            path.push("c");
            fs::create_dir(&path).unwrap();
            tree.made += 1;
        }
    }
    directories.push(path);
}

/// Sets an inode flag if the file system and the test's privileges allow it.
fn flag(path: &Path, flag: IFlags) {
    if let Ok(file) = rustix::fs::open(path, OFlags::RDONLY | OFlags::NOFOLLOW, Mode::empty())
        && let Ok(flags) = rustix::fs::ioctl_getflags(&file)
    {
        let _ = rustix::fs::ioctl_setflags(&file, flags | flag);
    }
}

/// Clears immutable flags and restores permissions throughout a tree, so that it can be traversed by path. Skips mount
/// points.
fn make_accessible(directory: &Path, mounts: &[PathBuf]) {
    // An ordinary user needs the permissions to open the directory, while root must first clear the flag.
    let _ = fs::set_permissions(directory, fs::Permissions::from_mode(0o700));
    let Ok(file) = rustix::fs::open(directory, OFlags::RDONLY | OFlags::NOFOLLOW, Mode::empty()) else { return };
    if let Ok(flags) = rustix::fs::ioctl_getflags(&file) {
        let _ = rustix::fs::ioctl_setflags(&file, flags - IFlags::IMMUTABLE);
    }
    let _ = fs::set_permissions(directory, fs::Permissions::from_mode(0o700));
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) && !mounts.contains(&path) {
            make_accessible(&path, mounts);
        }
    }
}

/// The reference implementation. Removes everything except mount points and their parents, and returns the number of
/// entries removed.
fn reference_remove(directory: &Path, mounts: &[PathBuf]) -> u64 {
    let mut gone = 0;
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if mounts.contains(&path) {
            continue;
        }
        if fs::symlink_metadata(&path).unwrap().is_dir() {
            gone += reference_remove(&path, mounts);
            gone += u64::from(fs::remove_dir(&path).is_ok());
        } else {
            fs::remove_file(&path).unwrap();
            gone += 1;
        }
    }
    gone
}

/// Collects every remaining path, relative to the top of the tree. Does not descend into mount points.
fn collect_remaining(tree: &Tree, directory: &Path, found: &mut BTreeSet<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        found.insert(path.strip_prefix(&tree.top).unwrap().to_path_buf());
        if !tree.mounts.contains(&path) && fs::symlink_metadata(&path).unwrap().is_dir() {
            collect_remaining(tree, &path, found);
        }
    }
}

#[test]
fn walker_matches_the_reference_implementation() {
    let place = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    // Canonicalize the path, because mount points are compared by path.
    let directory = fs::canonicalize(place.path()).unwrap();
    let guarded = directory.join("guarded");
    fs::create_dir(&guarded).unwrap();
    fs::write(guarded.join("file"), "precious").unwrap();

    let point = directory.join("point");
    fs::create_dir(&point).unwrap();
    let may_mount = rustix::mount::mount_bind(&guarded, &point).is_ok();
    if may_mount {
        rustix::mount::unmount(&point, UnmountFlags::empty()).unwrap();
    } else {
        skip("no right to mount: trees without mounts only");
    }

    let mut kept = 0;
    let mut entries = 0;
    for seed in 1..=limits::TREES {
        for openat2 in [true, false] {
            let [ours, theirs] =
                ["ours", "theirs"].map(|name| generate_tree(seed, &directory, name, &guarded, may_mount));

            let control = StepControl::new(Duration::from_secs(60), &CancellationToken::new());
            let mut walker = walk::TreeDeleter::new(&control, openat2);
            let top = rustix::fs::open(&ours.top, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap();
            walker.empty_directory(top).unwrap();

            make_accessible(&theirs.top, &theirs.mounts);
            let gone = reference_remove(&theirs.top, &theirs.mounts);

            let [mut found, mut expected] = [BTreeSet::new(), BTreeSet::new()];
            make_accessible(&ours.top, &ours.mounts);
            collect_remaining(&ours, &ours.top, &mut found);
            collect_remaining(&theirs, &theirs.top, &mut expected);
            assert_eq!(found, expected, "seed {seed}, openat2 {openat2}: {}", walker.evidence.text());
            let counts = (walker.removed, walker.left);
            assert_eq!(counts, (gone, expected.len() as u64), "seed {seed}, openat2 {openat2}: (removed, left)");

            kept += expected.len();
            entries += ours.made;
            assert_eq!(fs::read_to_string(guarded.join("file")).unwrap(), "precious", "seed {seed}");

            drop((ours, theirs));
            assert_eq!(
                fs::metadata(guarded.join("file")).unwrap().nlink(),
                1,
                "seed {seed}: a hard link was left behind"
            );
            for name in ["ours", "theirs"] {
                fs::remove_dir_all(directory.join(name)).unwrap();
            }
        }
    }

    assert!(entries > 10_000, "the trees had {entries} entries");
    assert!(!may_mount || kept > 500, "mounts kept {kept} entries");
}

/// The walker must outlast a process that keeps refilling a directory for a while. Who wins each race depends on the
/// machine, so the test runs many rounds.
#[test]
fn walker_outlasts_a_process_that_refills_a_directory() {
    /// The minimum number of rounds, and the minimum total number of refills during walks.
    const MIN_ROUNDS_AND_REFILLS: (usize, u64) = (60, 20);

    // The number of rounds needed depends on scheduling, so allow plenty of time.
    let begun = std::time::Instant::now();
    let timeout = Duration::from_secs(60);
    let mut round = 0;
    let mut filled = 0;
    while (round < MIN_ROUNDS_AND_REFILLS.0 || filled < MIN_ROUNDS_AND_REFILLS.1) && begun.elapsed() < timeout {
        let place = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let inner = place.path().join("above/inner");
        fs::create_dir_all(&inner).unwrap();
        let directory = rustix::fs::open(&inner, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap();

        let (sender, receiver) = std::sync::mpsc::channel();
        let filling = std::thread::spawn(move || {
            let until = std::time::Instant::now() + Duration::from_millis(30);
            rustix::fs::mkdirat(&directory, "d", Mode::RWXU).unwrap();
            // Start the walk only when this thread is running. The first `mkdirat` does not count as a refill.
            sender.send(()).unwrap();
            let mut filled = 0_u64;
            while std::time::Instant::now() < until {
                filled += u64::from(rustix::fs::mkdirat(&directory, "d", Mode::RWXU).is_ok());
            }
            filled
        });

        let control = StepControl::new(Duration::from_secs(30), &CancellationToken::new());
        let mut walker = walk::TreeDeleter::new(&control, round % 2 == 0);
        let top = rustix::fs::open(place.path(), OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap();
        receiver.recv().unwrap();
        walker.empty_directory(top).unwrap();

        let left = (walker.left, fs::read_dir(place.path()).unwrap().count());
        assert_eq!(left, (0, 0), "round {round}: {}", walker.evidence.text());
        filled += filling.join().unwrap();
        round += 1;
    }

    assert!(
        filled >= MIN_ROUNDS_AND_REFILLS.1,
        "the directory was refilled during a walk only {filled} times in {round} rounds"
    );
}
