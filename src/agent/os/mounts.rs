//! Reads the mounts that this process sees from /proc/self/mountinfo.
//!
//! The kernel sends notifications for mounts and unmounts, but not when a directory that contains a mount is renamed.
//! The table is therefore read every time, except in [`reusing_table`], whose caller knows when that may happen.
//!
//! # Invariants
//!
//! * Mount points are returned unescaped, including those that are not UTF-8.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{AtFlags, CWD, FileType, Mode, StatxAttributes, StatxFlags};

use crate::os::kernel;

/// An entry of the mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The mount point.
    pub point: PathBuf,
    /// The filesystem's type.
    pub kind: Vec<u8>,
    /// The filesystem's device number, as `major:minor`.
    pub device: Vec<u8>,
    /// The directory within the filesystem that appears at the mount point.
    pub root: PathBuf,
}

const OWN_TABLE: &str = "/proc/self/mountinfo";

/// The state of a thread that is in [`reusing_table`].
struct TableReuse {
    /// The directory in which the thread renames entries itself.
    renames_in: PathBuf,
    /// The last table, and a file that was opened before it was read. The kernel reports changes through that file.
    last: Option<(Rc<[Mount]>, File)>,
}

thread_local! {
    static TABLE_REUSE: RefCell<Option<TableReuse>> = const { RefCell::new(None) };
}

/// Runs `work`, during which this thread reads the mount table again only if something was mounted or unmounted.
///
/// `work` may rename entries below `renames_in`. It must call [`forget_table`] whenever anything else that contains a
/// mount may have been renamed.
pub(crate) fn reusing_table<T>(renames_in: PathBuf, work: impl FnOnce() -> T) -> T {
    /// Ends the reuse even after a panic, because the thread may belong to a pool.
    struct Guard;
    impl Drop for Guard {
        fn drop(&mut self) {
            TABLE_REUSE.set(None);
        }
    }

    let _guard = Guard;
    TABLE_REUSE.set(Some(TableReuse { renames_in, last: None }));
    work()
}

/// Makes this thread read the mount table again when it next needs it.
pub(crate) fn forget_table() {
    TABLE_REUSE.with_borrow_mut(|reuse| reuse.iter_mut().for_each(|reuse| reuse.last = None));
}

fn own_table() -> io::Result<Rc<[Mount]>> {
    TABLE_REUSE.with_borrow_mut(|reuse| {
        let Some(reuse) = reuse else { return read_table(OWN_TABLE).map(Rc::from) };
        let is_unchanged = |file: &File| {
            rustix::event::poll(&mut [PollFd::new(file, PollFlags::PRI)], Some(&Timespec::default())) == Ok(0)
        };
        if let Some((table, file)) = &reuse.last
            && is_unchanged(file)
        {
            return Ok(Rc::clone(table));
        }

        reuse.last = None;
        let file = File::open(OWN_TABLE)?;
        let table: Rc<[Mount]> = read_table(OWN_TABLE)?.into();
        if !table.iter().any(|mount| is_below(&mount.point, &reuse.renames_in)) {
            reuse.last = Some((Rc::clone(&table), file));
        }
        Ok(table)
    })
}

/// Returns all mounts, oldest first.
pub(crate) fn read() -> io::Result<Vec<Mount>> {
    Ok(own_table()?.to_vec())
}

/// Returns the mount points of the mounts that are not read-only.
pub(crate) fn writable_points() -> io::Result<Vec<PathBuf>> {
    let table = kernel::read(OWN_TABLE)?;
    let is_writable = |line: &&[u8]| line.split(|byte| *byte == b' ').nth(5).is_some_and(|it| it.starts_with(b"rw"));
    Ok(table.split(|byte| *byte == b'\n').filter(is_writable).filter_map(parse).map(|mount| mount.point).collect())
}

/// Returns the ID and the mount of the root directory of a process, given by its name in /proc. Two mount namespaces
/// never share an ID. Returns `None` if that directory is not a mount point, as in most chroots.
pub(crate) fn root_of(process: &str) -> io::Result<Option<(Vec<u8>, Mount)>> {
    let table = kernel::read(format!("/proc/{process}/mountinfo"))?;
    let id = |line: &[u8]| line.split(|byte| *byte == b' ').next().map(<[u8]>::to_vec);
    let mounts = table.split(|byte| *byte == b'\n').filter_map(|line| id(line).zip(parse(line)));
    Ok(mounts.rev().find(|(_, mount)| mount.point == Path::new("/")))
}

/// Returns `true` if `directory` or a part of it is bind-mounted in the mount namespace of any of these processes.
pub(crate) fn is_bind_source(directory: &Path, pids: impl Iterator<Item = i32>) -> io::Result<bool> {
    let own = read()?;
    let parents = own.iter().filter_map(|mount| Some((mount, directory.strip_prefix(&mount.point).ok()?)));
    let Some((parent, rest)) = parents.max_by_key(|(mount, _)| mount.point.as_os_str().len()) else { return Ok(false) };
    let in_filesystem = parent.root.join(rest);

    let namespace = |pid: i32| Some((std::fs::read_link(format!("/proc/{pid}/ns/mnt")).ok()?, pid));
    let namespaces: BTreeMap<_, _> = pids.filter_map(namespace).collect();
    let mut all = namespaces.values().filter_map(|pid| read_table(format!("/proc/{pid}/mountinfo")).ok()).flatten();
    Ok(all.any(|mount| mount.device == parent.device && mount.root.starts_with(&in_filesystem)))
}

fn read_table(path: impl AsRef<Path>) -> io::Result<Vec<Mount>> {
    Ok(kernel::read(path)?.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

/// Returns the paths at which a process in another mount namespace, such as a container, sees `directories` or parts of
/// them. The list is empty if the process shares this namespace or cannot be read.
pub(crate) fn paths_in_other_namespace(pid: i32, directories: &[PathBuf]) -> Vec<PathBuf> {
    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
    if namespace(&pid.to_string()).is_none_or(|other| Some(other) == namespace("self")) {
        return Vec::new();
    }
    let (Ok(own), Ok(other)) = (read(), read_table(format!("/proc/{pid}/mountinfo"))) else { return Vec::new() };

    let mut paths = Vec::new();
    for directory in directories {
        let parents = own.iter().filter_map(|mount| Some((mount, directory.strip_prefix(&mount.point).ok()?)));
        let Some((parent, rest)) = parents.max_by_key(|(mount, _)| mount.point.as_os_str().len()) else { continue };
        let in_filesystem = parent.root.join(rest);

        for mount in other.iter().filter(|mount| mount.device == parent.device) {
            match in_filesystem.strip_prefix(&mount.root) {
                Ok(rest) => paths.push(mount.point.join(rest)),
                Err(_) if mount.root.starts_with(&in_filesystem) => paths.push(mount.point.clone()),
                Err(_) => {}
            }
        }
    }
    paths
}

/// Returns the mounts strictly below any of `roots`, newest first, which is the order in which to unmount them.
pub(crate) fn below(roots: &[PathBuf]) -> io::Result<Vec<Mount>> {
    matching_mounts(roots, is_below)
}

/// Returns the mounts at or below any of `roots`, newest first.
pub(crate) fn at_or_below(roots: &[PathBuf]) -> io::Result<Vec<Mount>> {
    matching_mounts(roots, |point, root| point.starts_with(root))
}

fn matching_mounts(roots: &[PathBuf], matches_root: impl Fn(&Path, &Path) -> bool) -> io::Result<Vec<Mount>> {
    // Skip reading the table: most pools have no extra directories, and a host may have thousands of mounts.
    if roots.is_empty() {
        return Ok(Vec::new());
    }
    let is_match = |mount: &&Mount| roots.iter().any(|root| matches_root(&mount.point, root));
    Ok(own_table()?.iter().rev().filter(is_match).cloned().collect())
}

/// Returns `true` if `path` is a directory that its owner can fully access and that is not a mount point.
///
/// This takes one system call, whereas the mount table may have thousands of lines. It always returns `false` before
/// Linux 5.8, which does not report mount points.
pub(crate) fn is_accessible_plain_directory(path: &Path) -> bool {
    let wanted = StatxFlags::TYPE | StatxFlags::MODE;
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    rustix::fs::statx(CWD, path, flags, wanted).is_ok_and(|found| {
        let mode = u32::from(found.stx_mode);
        FileType::from_raw_mode(mode) == FileType::Directory
            && Mode::from_raw_mode(mode).contains(Mode::RWXU)
            && found.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT)
            && !found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
    })
}

/// The number of mounts stacked at each mount point, keyed by the path as formatted by [`shown`].
pub(crate) type Stacks = BTreeMap<String, u32>;

/// Counts the mounts at each mount point. A later mount at the same point hides the earlier ones.
pub(crate) fn stacks(found: &[Mount]) -> Stacks {
    let mut stacks = Stacks::new();
    for mount in found {
        *stacks.entry(shown(&mount.point)).or_default() += 1;
    }
    stacks
}

/// Returns the unexpected mounts in `found`, which must be ordered newest first. `given` says how many mounts are
/// expected at each mount point. Any newer ones that are stacked on top of those are unexpected.
pub(crate) fn beyond(found: Vec<Mount>, given: &Stacks) -> Vec<Mount> {
    let mut surplus = stacks(&found);
    for (point, count) in &mut surplus {
        *count = count.saturating_sub(given.get(point).copied().unwrap_or(0));
    }
    let is_surplus = |mount: &Mount| match surplus.get_mut(&shown(&mount.point)) {
        Some(count @ 1..) => {
            *count -= 1;
            true
        }
        Some(0) | None => false,
    };
    found.into_iter().filter(is_surplus).collect()
}

fn is_below(point: &Path, root: &Path) -> bool {
    point != root && point.starts_with(root)
}

/// Returns the other paths at which bind mounts expose `path` or its subdirectories. `path` must not contain symlinks.
pub(crate) fn elsewhere(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mounts = own_table()?;
    // Of several mounts at one point, this picks the newest, which hides the others.
    let enclosing = mounts.iter().filter(|mount| path.starts_with(&mount.point));
    let Some(here) = enclosing.max_by_key(|mount| mount.point.components().count()) else { return Ok(Vec::new()) };
    let inner = here.root.join(path.strip_prefix(&here.point).unwrap_or(path));
    let exposed_path = |mount: &Mount| match inner.strip_prefix(&mount.root) {
        Ok(rest) => Some(mount.point.join(rest)),
        Err(_) => mount.root.starts_with(&inner).then(|| mount.point.clone()),
    };
    let same = mounts.iter().filter(|mount| mount.device == here.device);
    Ok(same.filter_map(exposed_path).filter(|other| other != path).collect())
}

/// Parses a line of mountinfo. Its fields are: id, parent, device, root, mount point, options, optional fields up to
/// `-`, type, source, super options.
fn parse(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ').skip(2);
    let device = fields.next()?;
    let root = fields.next()?;
    let point = fields.next()?;
    let kind = fields.skip_while(|field| *field != b"-").nth(1)?;
    let path = |field| PathBuf::from(OsString::from_vec(unescape(field)));
    Some(Mount { point: path(point), kind: kind.to_vec(), device: device.to_vec(), root: path(root) })
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescape(text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, tail @ ..] = rest {
        let octal = |digit: &u8| (b'0'..=b'7').contains(digit).then(|| u32::from(digit - b'0'));
        let code = match rest {
            [b'\\', a, b, c, ..] => octal(a).zip(octal(b)).zip(octal(c)).map(|((a, b), c)| a * 64 + b * 8 + c),
            _ => None,
        };
        match code.and_then(|code| u8::try_from(code).ok()) {
            Some(byte) => {
                plain.push(byte);
                rest = &rest[4..];
            }
            None => {
                plain.push(*first);
                rest = tail;
            }
        }
    }
    plain
}

/// Formats a path for a cleaning step's report, escaping non-ASCII and control bytes.
pub(crate) fn shown(path: &Path) -> String {
    path.as_os_str().as_bytes().escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn mount_points_are_unescaped() {
        let line = b"36 35 98:0 /mnt1 /a\\040b\\134c\xff rw,noatime shared:1 master:2 - ext3 /dev/root rw";
        let mount = parse(line).unwrap();
        assert_eq!(mount.point.as_os_str().as_bytes(), b"/a b\\c\xff");
        assert_eq!(mount.kind, b"ext3");
        assert_eq!((&mount.device[..], mount.root.as_path()), (&b"98:0"[..], Path::new("/mnt1")));
    }

    #[test]
    fn beyond_returns_mounts_stacked_on_the_given_ones() {
        let mount = |point: &str, kind: &str| Mount {
            point: PathBuf::from(point),
            kind: kind.into(),
            device: b"0:1".to_vec(),
            root: PathBuf::from("/"),
        };
        // The mounts are ordered newest first.
        let found = vec![mount("/c/nfs", "tmpfs"), mount("/c/x", "ext4"), mount("/c/nfs", "nfs4")];
        let given = Stacks::from([("/c/nfs".to_owned(), 1), ("/c/gone".to_owned(), 2)]);
        let beyond = beyond(found, &given);
        assert_eq!(beyond, [mount("/c/nfs", "tmpfs"), mount("/c/x", "ext4")]);
    }

    #[test]
    fn accessibility_check_rejects_links_mount_points_and_restricted_modes() {
        let temp_dir = tempfile::tempdir().unwrap();
        let [directory, link] = ["folder", "link"].map(|name| temp_dir.path().join(name));
        assert!(!is_accessible_plain_directory(&directory), "the directory does not exist");
        std::fs::create_dir(&directory).unwrap();
        std::os::unix::fs::symlink(&directory, &link).unwrap();
        assert!(
            !is_accessible_plain_directory(&link)
                && !is_accessible_plain_directory(Path::new("/proc"))
                && !is_accessible_plain_directory(Path::new("/dev/null"))
        );
        let seen = is_accessible_plain_directory(&directory);
        std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o500)).unwrap();
        assert!(!is_accessible_plain_directory(&directory));
        let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
        let mut numbers = kernel.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse::<u32>().unwrap_or(0));
        let version = (numbers.next().unwrap(), numbers.next().unwrap());
        assert_eq!(
            seen,
            version >= (5, 8),
            "expected support from Linux 5.8 on, or each cleaning step reads all mounts"
        );
    }

    #[test]
    fn reused_table_shows_mounts_unmounts_and_renames() {
        let temp_dir = tempfile::tempdir().unwrap();
        let [own, other] = ["own", "other"].map(|name| temp_dir.path().join(name));
        let points =
            || -> Vec<_> { below(&[temp_dir.path().into()]).unwrap().into_iter().map(|it| it.point).collect() };

        reusing_table(own.clone(), || {
            // Other tests may be mounting something.
            assert!((0..1000).any(|_| Rc::ptr_eq(&own_table().unwrap(), &own_table().unwrap())));
            for directory in [&own, &other] {
                let [before, after] = ["before", "after"].map(|name| directory.join(name));
                std::fs::create_dir_all(before.join("point")).unwrap();
                if rustix::mount::mount_bind(before.join("point"), before.join("point")).is_err() {
                    return crate::host::fixtures::skip("no right to mount");
                }
                let mounted = points();

                std::fs::rename(&before, &after).unwrap();
                if *directory == other {
                    forget_table();
                }
                let renamed = points();

                rustix::mount::unmount(after.join("point"), rustix::mount::UnmountFlags::DETACH).unwrap();
                assert_eq!(
                    [mounted, renamed, points()],
                    [vec![before.join("point")], vec![after.join("point")], vec![]]
                );
            }
        });
        assert!(!Rc::ptr_eq(&own_table().unwrap(), &own_table().unwrap()));
    }

    #[test]
    fn below_is_strict_and_by_component() {
        assert!(is_below(Path::new("/a/b"), Path::new("/a")));
        assert!(!is_below(Path::new("/a"), Path::new("/a")));
        assert!(!is_below(Path::new("/ab"), Path::new("/a")));
        assert!(read().unwrap().iter().any(|mount| mount.point == Path::new("/proc")));
    }
}
