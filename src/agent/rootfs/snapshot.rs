//! Takes a snapshot of the host's system files, or of a source directory, as the base of a root file system template.
//!
//! A snapshot is needed because an overlay over changing files shows a mix of old and new. The root user of a fresh
//! root can read its entire template, so a host snapshot only includes world-readable files.
//!
//! | Host files | In the snapshot |
//! |---|---|
//! | owned by packages outside /etc, /opt, /var and /usr/local | hard-linked, since updates replace them |
//! | the rest of /etc, /opt and /usr | copied, since people edit them in place, and may restrict one and add a secret |
//! | /var | only directories and the package managers' files |
//! | /home, /root, /srv | empty |
//!
//! A directory source is copied entirely, except for sockets and devices. Mounts in a source are only reported.
//! Copies use `copy_file_range`, which makes reflinks on file systems that have them.
//!
//! # Invariants
//!
//! * No symlink is followed, and each file is checked after it is opened, because a directory's owner can swap its
//!   entries.

use std::collections::HashMap;
use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use remuda_daemon::io_errors::with_context;
use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;

use super::owners::id_in_template;
use crate::directories::caches::open_directory;
use crate::os::{open, packages};
use crate::processes::{StepControl, StepError};
use crate::transfer::copy_content;

/// The host's top-level directories whose contents are included in a snapshot.
const INCLUDED_DIRECTORIES: [&str; 10] = ["bin", "etc", "lib", "lib32", "lib64", "libx32", "opt", "sbin", "usr", "var"];
/// The host's top-level directories that exist in a snapshot but are left empty.
const EMPTY_DIRECTORIES: [&str; 6] = ["boot", "home", "media", "mnt", "root", "srv"];
/// The parts of /var that are needed to install packages. The rest is the host's own data, and may be huge.
const INCLUDED_VAR_PATHS: [&str; 16] = [
    "cache/debconf",
    "lib/alternatives",
    "lib/apt",
    "lib/dnf",
    "lib/dpkg",
    "lib/gems",
    "lib/ghc",
    "lib/locales",
    "lib/pacman",
    "lib/pam",
    "lib/rpm",
    "lib/sgml-base",
    "lib/systemd/deb-systemd-helper-enabled",
    "lib/texmf",
    "lib/ucf",
    "lib/xml-core",
];
/// The paths whose contents no job gets from its template, because each root has its own.
const REPLACED_PATHS: [&str; 9] =
    ["dev", "etc/hostname", "etc/hosts", "etc/resolv.conf", "proc", "run", "sys", "tmp", "var/tmp"];
/// The locations of rpm's database. Every query writes there, so `packages` fingerprints the database instead.
const RPM_DIRECTORIES: [&str; 2] = ["usr/lib/sysimage/rpm", "var/lib/rpm"];
/// Restricted files that `su` and `sudo` need. The snapshot gets generated replacements.
const REGENERATED_ACCOUNT_FILES: [&str; 3] = ["etc/shadow", "etc/gshadow", "etc/sudoers"];
/// The maximum directory depth. Each level holds two open descriptors.
const MAX_DEPTH: usize = 200;

/// A directory tree to snapshot: the host's system or a source directory.
pub(super) struct SourceTree {
    top: PathBuf,
    /// The files that packages own, or `None` if the source is a plain directory.
    host: Option<packages::PackageFiles>,
    /// The device and inode numbers of the agent's own directories, which are excluded.
    excluded: Vec<(u64, u64)>,
}

/// The result of inspecting the source from which a template is built.
#[derive(Debug, Default)]
pub(super) struct SourceScan {
    /// A hash of the source, which detects changes that a job would notice.
    pub(super) fingerprint: String,
    /// The fingerprinted file that has changed last, with the Unix time of that change.
    pub(super) latest_change: Option<(i64, PathBuf)>,
    /// The host paths that were excluded because they are not world-readable.
    pub(super) restricted: Vec<PathBuf>,
    /// The absolute paths of the directories whose files are missing because they are on another file system.
    pub(super) mounts: Vec<PathBuf>,
}

impl SourceTree {
    pub(super) fn host(top: &Path, excluded: &[&Path]) -> Self {
        let excluded = excluded.iter().filter_map(|directory| fs::metadata(directory).ok());
        let excluded = excluded.map(|directory| (directory.dev(), directory.ino())).collect();
        Self { top: top.to_owned(), host: Some(packages::PackageFiles::read(top)), excluded }
    }

    pub(super) fn from_directory(top: &Path) -> Self {
        Self { top: top.to_owned(), host: None, excluded: Vec::new() }
    }

    /// Walks the whole source tree of a template. If `into` is given, also creates that directory and writes the
    /// snapshot there.
    pub(super) fn walk(&self, into: Option<&Path>, control: &StepControl) -> Result<SourceScan, StepError> {
        let from = open_directory(CWD, &self.top)?;
        let to = into.map(|into| fs::create_dir(into).and_then(|()| open_directory(CWD, into))).transpose()?;
        let mut walk = SnapshotWalk {
            system: self,
            control,
            seen: SourceScan::default(),
            hash: 0,
            snapshot: to.as_ref(),
            copies: HashMap::new(),
        };
        walk.add_hash(&self.top);
        walk.visit_directory((&from, to.as_ref()), Path::new(""))?;
        if let (Some(into), Some(_)) = (into, &self.host) {
            write_account_files(into)?;
        }
        Ok(SourceScan { fingerprint: format!("{:x}", walk.hash), ..walk.seen })
    }
}

struct SnapshotWalk<'a> {
    system: &'a SourceTree,
    control: &'a StepControl,
    seen: SourceScan,
    hash: u64,
    /// The top directory of the snapshot, if one is being made.
    snapshot: Option<&'a OwnedFd>,
    /// The path of the first copy of each file that has several names, by device and inode.
    copies: HashMap<(u64, u64), PathBuf>,
}

/// A source directory, and the matching directory of the snapshot if one is being made.
type DirectoryPair<'a> = (&'a OwnedFd, Option<&'a OwnedFd>);

impl SnapshotWalk<'_> {
    fn visit_directory(&mut self, (from, to): DirectoryPair<'_>, path: &Path) -> Result<(), StepError> {
        self.control.check()?;
        let device = rustix::fs::fstat(from).map_err(io::Error::from)?.st_dev;
        for entry in rustix::fs::Dir::read_from(from).map_err(io::Error::from)? {
            let entry = entry.map_err(io::Error::from)?;
            let name = entry.file_name();
            let path = path.join(OsStr::from_bytes(entry.file_name().to_bytes()));
            if matches!(name.to_bytes(), b"." | b"..") {
                continue;
            }
            match self.visit_entry((from, to), name, &path, device) {
                // The entry was deleted while we were reading the directory.
                Err(StepError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {}
                Err(StepError::Io(error)) if error.raw_os_error().is_some() => {
                    let path = self.system.top.join(path);
                    return Err(with_context(path.display(), error).into());
                }
                done => done?,
            }
        }
        Ok(())
    }

    fn visit_entry(
        &mut self,
        (from, to): DirectoryPair<'_>,
        name: &CStr,
        path: &Path,
        device: u64,
    ) -> Result<(), StepError> {
        let found = rustix::fs::statat(from, name, AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from)?;
        let kind = FileType::from_raw_mode(found.st_mode);
        if !self.is_included(path, kind) || self.system.excluded.contains(&(found.st_dev, found.st_ino)) {
            return Ok(());
        }

        match kind {
            FileType::Directory => {
                self.add_to_fingerprint(path, &found);
                let made = |to: &OwnedFd| {
                    rustix::fs::mkdirat(to, name, Mode::RWXU)?;
                    open_directory(to, name)
                };
                let to = to.map(made).transpose()?;

                if self.should_descend(path, found.st_dev == device) {
                    let inner = open_directory(from, name)?;
                    if self.is_accessible(rustix::fs::fstat(&inner).map_err(io::Error::from)?.st_mode, 0o005) {
                        self.visit_directory((&inner, to.as_ref()), path)?;
                    } else {
                        self.seen.restricted.push(path.to_owned());
                    }
                } else if found.st_dev != device && self.needs_contents(path, found.st_mode) {
                    let point = self.system.top.join(path);
                    let is_empty = fs::read_dir(&point).is_ok_and(|mut entries| entries.next().is_none());
                    self.seen.mounts.extend((!is_empty).then_some(point));
                }
                Ok(to.map_or(Ok(()), |to| copy_metadata(&to, &found))?)
            }
            FileType::Symlink => {
                let target = rustix::fs::readlinkat(from, name, Vec::new()).map_err(io::Error::from)?;
                if self.is_fingerprinted(path) {
                    self.add_hash(&(path, &target, found.st_uid, found.st_gid));
                }

                let Some(to) = to else { return Ok(()) };
                let user = Uid::from_raw(id_in_template(found.st_uid));
                let group = Gid::from_raw(id_in_template(found.st_gid));
                let linked = rustix::fs::symlinkat(target, to, name)
                    .and_then(|()| rustix::fs::chownat(to, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW));
                Ok(linked.map_err(io::Error::from)?)
            }
            FileType::RegularFile if to.is_none() && self.is_accessible(found.st_mode, 0o004) => {
                self.add_to_fingerprint(path, &found);
                Ok(())
            }
            FileType::RegularFile => Ok(self.visit_file((from, to), name, path)?),
            FileType::Fifo if self.system.host.is_none() => {
                self.add_hash(&(path, found.st_mode, found.st_uid, found.st_gid));
                Ok(to.map_or(Ok(()), |to| copy_fifo(&found, to, name))?)
            }
            _ => Ok(()),
        }
    }

    fn visit_file(&mut self, (from, to): DirectoryPair<'_>, name: &CStr, path: &Path) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::openat(from, name, flags, Mode::empty())?);
        let found = rustix::fs::fstat(&file)?;

        let is_binary = || {
            let mut first = [0; 4];
            file.read_exact_at(&mut first, 0).is_ok() && first == *b"\x7fELF"
        };
        // Some programs, such as Red Hat's `sudo`, are executable but not readable.
        let is_system_program = || self.is_linked(path) && found.st_mode & 0o111 != 0 && is_binary();
        let is_open = self.is_accessible(found.st_mode, 0o004) || is_system_program();
        if !is_open || FileType::from_raw_mode(found.st_mode) != FileType::RegularFile {
            self.seen.restricted.push(path.to_owned());
            return Ok(());
        }

        self.add_to_fingerprint(path, &found);
        let Some(to) = to else { return Ok(()) };

        if keeps_owner(&found) && self.is_linked(path) {
            match rustix::fs::linkat(&file, c"", to, name, AtFlags::EMPTY_PATH) {
                // The file is immutable or on another file system, so copy it instead.
                Err(Errno::XDEV | Errno::MLINK | Errno::PERM | Errno::ROFS) => {}
                linked => return Ok(linked?),
            }
        }

        // Names that share a file in the source share its copy: a busybox system has hundreds of names for one program.
        let identity = (found.st_dev, found.st_ino);
        if let (Some(snapshot), Some(first)) = (self.snapshot, self.copies.get(&identity))
            && rustix::fs::linkat(snapshot, first, to, name, AtFlags::empty()).is_ok()
        {
            return Ok(());
        }
        copy_file(&file, &found, to, name)?;
        if found.st_nlink > 1 {
            self.copies.insert(identity, path.to_owned());
        }
        Ok(())
    }

    fn is_accessible(&self, mode: u32, required_mode_bits: u32) -> bool {
        self.system.host.is_none() || mode & required_mode_bits == required_mode_bits
    }

    fn is_included(&self, path: &Path, kind: FileType) -> bool {
        let Some(owned) = &self.system.host else { return true };
        match path.strip_prefix("var") {
            Ok(below) if is_below(below, &INCLUDED_VAR_PATHS) => true,
            Ok(_) if kind == FileType::RegularFile => false,
            Ok(below) => below.iter().count() <= 2 || owned.has(path),
            Err(_) => is_below(path, &INCLUDED_DIRECTORIES) || is_below(path, &EMPTY_DIRECTORIES),
        }
    }

    /// Returns `true` if the walk should descend into this directory. `is_same_device` says whether it is on its
    /// parent's file system.
    fn should_descend(&self, path: &Path, is_same_device: bool) -> bool {
        let is_any =
            |directories: &[&str]| self.system.host.is_some() && directories.iter().any(|it| path == Path::new(it));
        let is_system = is_any(&INCLUDED_DIRECTORIES) || is_any(&["usr/local", "var/cache", "var/lib", "var/log"]);
        (is_same_device || is_system) && !is_any(&EMPTY_DIRECTORIES) && path.iter().count() < MAX_DEPTH
    }

    /// Returns `true` if jobs would miss the files of this directory. The host's data and secrets are left out anyway.
    fn needs_contents(&self, path: &Path, mode: u32) -> bool {
        let is_data = is_below(path, &EMPTY_DIRECTORIES)
            || path.strip_prefix("var").is_ok_and(|below| !is_below(below, &INCLUDED_VAR_PATHS));
        !is_below(path, &REPLACED_PATHS) && self.is_accessible(mode, 0o005) && !(self.system.host.is_some() && is_data)
    }

    /// Returns `true` for a host's file that is hard-linked instead of copied, because only package updates change it.
    fn is_linked(&self, path: &Path) -> bool {
        self.system.host.as_ref().is_some_and(|owned| owned.has(path))
            && !is_below(path, &["etc", "opt", "var", "usr/local"])
    }

    fn is_fingerprinted(&self, path: &Path) -> bool {
        self.system.host.is_none() || !(is_below(path, &REPLACED_PATHS) || is_below(path, &RPM_DIRECTORIES))
    }

    /// Adds a file or directory to the fingerprint.
    fn add_to_fingerprint(&mut self, path: &Path, stat: &Stat) {
        if !self.is_fingerprinted(path) {
            return;
        }
        self.add_hash(&(path, stat.st_mode, id_in_template(stat.st_uid), id_in_template(stat.st_gid)));
        if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
            return;
        }

        // Reproducible builds fix the modification time, so two versions of a file can have the same time and size.
        // The ctime tells them apart, unless a snapshot's hard link may have changed it.
        let content = (path, stat.st_size, stat.st_mtime, stat.st_mtime_nsec);
        let changed_at = if self.is_linked(path) || (self.system.host.is_some() && stat.st_nlink > 1) {
            self.add_hash(&(content, stat.st_ino));
            stat.st_mtime
        } else {
            self.add_hash(&(content, stat.st_ctime, stat.st_ctime_nsec));
            stat.st_ctime
        };
        if self.seen.latest_change.as_ref().is_none_or(|(latest, _)| changed_at > *latest) {
            self.seen.latest_change = Some((changed_at, self.system.top.join(path)));
        }
    }

    fn add_hash(&mut self, value: &impl std::hash::Hash) {
        let mut hasher = std::hash::DefaultHasher::new();
        value.hash(&mut hasher);
        // Add the hashes, so that the order of the entries does not matter.
        self.hash = self.hash.wrapping_add(std::hash::Hasher::finish(&hasher));
    }
}

/// Returns `true` if `path` is one of `paths`, or inside one.
fn is_below(path: &Path, paths: &[&str]) -> bool {
    paths.iter().any(|top| path.starts_with(top))
}

/// Copies a file into `directory` with its holes, owner, mode, modification time and capabilities.
fn copy_file(mut file: &File, stat: &Stat, directory: &OwnedFd, name: &CStr) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let mut copy = File::from(rustix::fs::openat(directory, name, flags, Mode::RUSR)?);
    let metadata = file.metadata()?;
    if metadata.blocks() * 512 >= metadata.len() {
        io::copy(&mut file, &mut copy)?;
    } else if rustix::fs::ioctl_ficlone(&copy, file).is_err() {
        // A sparse file such as /var/log/lastlog can be larger than the disk.
        copy_content(file, &copy, metadata.len())?;
    }
    let copy = OwnedFd::from(copy);
    copy_metadata(&copy, stat)?;
    let mut capabilities = [0; 64];
    if let Ok(length) = rustix::fs::fgetxattr(file, c"security.capability", &mut capabilities) {
        let _ = rustix::fs::fsetxattr(&copy, c"security.capability", &capabilities[..length], XattrFlags::empty());
    }
    Ok(())
}

/// Creates a FIFO in `directory` with the owner, mode and modification time in `stat`.
fn copy_fifo(stat: &Stat, directory: &OwnedFd, name: &CStr) -> io::Result<()> {
    rustix::fs::mknodat(directory, name, FileType::Fifo, Mode::RUSR, 0)?;
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    copy_metadata(&rustix::fs::openat(directory, name, flags, Mode::empty())?, stat)
}

/// Returns `true` if a file has the same user and group in the template as in its source.
fn keeps_owner(stat: &Stat) -> bool {
    [stat.st_uid, stat.st_gid].into_iter().all(|id| id_in_template(id) == id)
}

/// Sets a file's or directory's owner, mode and timestamps from `stat`.
fn copy_metadata(file: &OwnedFd, stat: &Stat) -> io::Result<()> {
    fchown(file, Some(id_in_template(stat.st_uid)), Some(id_in_template(stat.st_gid)))?;
    let mut mode = Mode::from_raw_mode(stat.st_mode);
    if !keeps_owner(stat) && FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
        mode -= Mode::SUID | Mode::SGID;
    }
    rustix::fs::fchmod(file, mode)?;
    let time = Timespec { tv_sec: stat.st_mtime, tv_nsec: stat.st_mtime_nsec.try_into().unwrap_or(0) };
    Ok(rustix::fs::futimens(file, &Timestamps { last_access: time, last_modification: time })?)
}

/// Generates the files that `su`, `sudo` and `useradd` need, without the host's passwords or sudo rules.
fn write_account_files(snapshot: &Path) -> io::Result<()> {
    let Some(etc) = open::open_directory(&snapshot.join("etc"), true)? else { return Ok(()) };
    let etc = PathBuf::from(open::proc_path(etc.as_fd()));
    let table = |name: &str| fs::read_to_string(etc.join(name)).unwrap_or_default();
    let lines = |name: &str, rest: &str| -> String {
        table(name).lines().filter_map(|line| line.split_once(':')).map(|(who, _)| format!("{who}:{rest}\n")).collect()
    };
    let shadow = table("group").lines().find_map(|line| line.strip_prefix("shadow:")?.split(':').nth(1)?.parse().ok());
    let sudoers =
        "root ALL=(ALL:ALL) ALL\n%sudo ALL=(ALL:ALL) ALL\n%wheel ALL=(ALL:ALL) ALL\n#includedir /etc/sudoers.d\n";
    let mut files =
        vec![("shadow", lines("passwd", "*:19000:0:99999:7:::"), shadow), ("gshadow", lines("group", "*::"), shadow)];
    // Write `sudoers` only if sudo is installed. Otherwise, installing it later would prompt about the existing file.
    files.extend(etc.join("sudoers.d").exists().then(|| ("sudoers", sudoers.to_owned(), None)));
    for (name, text, group) in files.into_iter().filter(|(name, ..)| etc.join(name).symlink_metadata().is_err()) {
        let mode = if name == "sudoers" { 0o440 } else { 0o640 };
        let mut file = File::options().write(true).create_new(true).mode(mode).open(etc.join(name))?;
        file.write_all(text.as_bytes())?;
        fchown(&file, None, group)?;
        rustix::fs::fchmod(&file, Mode::from_raw_mode(mode))?;
    }
    Ok(())
}

/// Removes `restricted_paths` from a template's `snapshot` of the host. Calls `before_removal` for each entry that it
/// removes.
///
/// These paths are no longer world-readable on the host. If they stayed, jobs could read them until a new snapshot is
/// complete, which may never happen.
pub(super) fn remove_restricted_files(
    snapshot: &Path,
    restricted_paths: &[PathBuf],
    mut before_removal: impl FnMut(),
) -> io::Result<()> {
    for path in restricted_paths
        .iter()
        .filter(|path| !REGENERATED_ACCOUNT_FILES.iter().any(|rewritten| *path == Path::new(rewritten)))
    {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { continue };
        let Ok(Some(parent)) = open::open_directory(&snapshot.join(parent), true) else { continue };
        let there = Path::new(&open::proc_path(parent.as_fd())).join(name);
        let inside = match there.symlink_metadata() {
            Ok(found) if found.is_dir() => fs::read_dir(&there)?.flatten().map(|entry| entry.path()).collect(),
            Ok(_) => vec![there],
            Err(_) => Vec::new(),
        };
        for entry in inside {
            before_removal();
            tracing::info!(
                path = %path.display(),
                "removed a file from a template because it is no longer world-readable on the host"
            );
            if entry.symlink_metadata()?.is_dir() { fs::remove_dir_all(entry) } else { fs::remove_file(entry) }?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
