//! Records and restores the metadata of directories that cleaning empties but keeps: the worker's own and the pool's
//! extra ones.
//!
//! A job may change such a directory's permissions or owner, make it immutable, remove it or replace it. It may also
//! leave state that emptying does not remove: extended attributes (which can hold arbitrary data), default ACLs and
//! inode flags. The metadata is recorded before each job, while the worker is clean, and restored afterwards.
//!
//! # Invariants
//!
//! * No symlink is followed in any component of the path.
//! * Only metadata that was recorded is restored.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, Gid, IFlags, Mode, OFlags, Uid, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::os::open;
use crate::processes::StepEvidence;

/// The recorded metadata of a directory. Fields that an older agent did not record are `None`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DirectoryAttributes {
    mode: u32,
    owner: u32,
    group: u32,
    /// The directory's inode flags, limited to [`USER_SETTABLE_INODE_FLAGS`].
    #[serde(default)]
    flags: Option<u32>,
    /// The extended attributes by name, including the access and default ACLs.
    #[serde(default)]
    attributes: Option<BTreeMap<String, Vec<u8>>>,
}

/// Directory metadata, keyed by the name that the worker's baseline (its recorded clean state) uses for each directory.
pub(crate) type AttributesByDirectory = BTreeMap<String, DirectoryAttributes>;

/// The inode flags that users can set on a directory; the others describe the filesystem's storage format. The
/// immutable and append-only flags are excluded, because cleaning always removes them.
const USER_SETTABLE_INODE_FLAGS: IFlags = IFlags::COMPRESSED
    .union(IFlags::DIRSYNC)
    .union(IFlags::JOURNALING)
    .union(IFlags::NOATIME)
    .union(IFlags::NOCOW)
    .union(IFlags::NODUMP)
    .union(IFlags::PROJECT_INHERIT)
    .union(IFlags::SYNC)
    .union(IFlags::TOPDIR)
    // FS_CASEFOLD_FL, which makes names case-insensitive.
    .union(IFlags::from_bits_retain(0x4000_0000));

/// The inode flags that prevent changes to a directory.
const WRITE_PROTECTION_FLAGS: IFlags = IFlags::IMMUTABLE.union(IFlags::APPEND);

/// The extended attributes that the kernel maintains itself, based on a file's contents.
const KERNEL_MANAGED_ATTRIBUTES: [&str; 2] = ["security.ima", "security.evm"];

/// The maximum size of a file's list of attribute names, and of one value (XATTR_LIST_MAX, XATTR_SIZE_MAX).
const MAX_ATTRIBUTE_BYTES: usize = 65_536;

impl DirectoryAttributes {
    /// Returns `true` if this metadata matches the recorded metadata. Fields that were not recorded are ignored.
    pub(crate) fn matches_recorded(&self, recorded: &Self) -> bool {
        (self.mode, self.owner, self.group) == (recorded.mode, recorded.owner, recorded.group)
            && (recorded.flags.is_none() || self.flags == recorded.flags)
            && (recorded.attributes.is_none() || self.attributes == recorded.attributes)
    }

    /// Takes over the fields of `now` that differ from `before`.
    pub(crate) fn adopt_changes(&mut self, before: &Self, now: &Self) {
        fn adopt<T: Clone + PartialEq>(field: &mut T, before: &T, now: &T) {
            if before != now {
                field.clone_from(now);
            }
        }
        adopt(&mut self.mode, &before.mode, &now.mode);
        adopt(&mut self.owner, &before.owner, &now.owner);
        adopt(&mut self.group, &before.group, &now.group);
        adopt(&mut self.flags, &before.flags, &now.flags);
        adopt(&mut self.attributes, &before.attributes, &now.attributes);
    }
}

/// Reads a directory's current metadata. Returns `None` if there is no directory at the path.
pub(crate) fn read_attributes(directory: &Path) -> io::Result<Option<DirectoryAttributes>> {
    match rustix::fs::open(directory, PATH_HANDLE_FLAGS, Mode::empty()) {
        Ok(handle) => read_metadata(&handle).map(Some),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Restores a directory's recorded metadata without touching its contents. Creates an empty directory if it is missing
/// or was replaced.
pub(crate) fn restore_attributes(
    directory: &Path,
    recorded: &DirectoryAttributes,
    openat2: bool,
    evidence: &mut StepEvidence,
) -> io::Result<()> {
    let shown = || directory.as_os_str().as_bytes().escape_ascii().to_string();
    let (Some(parent), Some(name)) = (directory.parent(), directory.file_name()) else { return Ok(()) };
    let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{} is gone", parent.display()));
    let parent = open::open_directory(parent, openat2)?.ok_or_else(missing)?;
    let handle = match open_child(&parent, name) {
        Ok(handle) => handle,
        Err(error @ (Errno::NOENT | Errno::NOTDIR | Errno::LOOP)) => {
            if error != Errno::NOENT {
                rustix::fs::unlinkat(&parent, name, AtFlags::empty())?;
            }
            rustix::fs::mkdirat(&parent, name, Mode::RWXU)?;
            evidence.note("made-again", shown());
            open_child(&parent, name)?
        }
        Err(error) => return Err(error.into()),
    };

    let path = CString::new(open::proc_path(handle.as_fd()))?;
    let before = read_metadata(&handle)?;
    // Clearing flags requires opening the directory, which may first need its permissions restored. Flags can make the
    // chmod fail, but root can open the directory regardless.
    if before.mode & 0o700 != 0o700 {
        let _ = rustix::fs::chmod(&path, Mode::RWXU);
    }

    let reopened = open::reopen(handle.as_fd(), OFlags::DIRECTORY);
    let flags = |file| rustix::fs::ioctl_getflags(file).unwrap_or(IFlags::empty());
    let is_accessible = before.mode & 0o700 == 0o700
        && reopened.as_ref().is_ok_and(|file| !flags(file).intersects(WRITE_PROTECTION_FLAGS));
    if is_accessible && before.matches_recorded(recorded) {
        return Ok(());
    }

    let mut changed = false;
    if let Ok(file) = &reopened
        && flags(file).intersects(WRITE_PROTECTION_FLAGS)
    {
        rustix::fs::ioctl_setflags(file, flags(file) - WRITE_PROTECTION_FLAGS)?;
        changed = true;
    }

    if let Some(recorded) = &recorded.attributes {
        restore_xattrs(&path, recorded)?;
    }
    let current = read_metadata(&handle)?;
    if (current.owner, current.group) != (recorded.owner, recorded.group) {
        rustix::fs::chown(&path, Some(Uid::from_raw(recorded.owner)), Some(Gid::from_raw(recorded.group)))?;
    }

    // Set the mode last, because changing the owner or the ACLs also changes it.
    if read_metadata(&handle)?.mode != recorded.mode {
        rustix::fs::chmod(&path, Mode::from_raw_mode(recorded.mode))?;
    }

    if let (Ok(file), Some(recorded)) = (&reopened, recorded.flags)
        && flags(file).intersection(USER_SETTABLE_INODE_FLAGS).bits() != recorded
    {
        match rustix::fs::ioctl_setflags(
            file,
            (flags(file) - USER_SETTABLE_INODE_FLAGS) | IFlags::from_bits_retain(recorded),
        ) {
            // Some flags can only be changed on an empty directory.
            Ok(()) | Err(Errno::NOTEMPTY) => {}
            Err(error) => return Err(error.into()),
        }
    }

    if changed || !before.matches_recorded(recorded) {
        evidence.note("set-right", shown());
    }
    Ok(())
}

const PATH_HANDLE_FLAGS: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

fn open_child(parent: &OwnedFd, name: &OsStr) -> Result<OwnedFd, Errno> {
    rustix::fs::openat(parent, name, PATH_HANDLE_FLAGS, Mode::empty())
}

fn read_metadata(handle: &OwnedFd) -> io::Result<DirectoryAttributes> {
    let status = rustix::fs::fstat(handle)?;
    let flags = open::reopen(handle.as_fd(), OFlags::DIRECTORY).and_then(|file| rustix::fs::ioctl_getflags(&file));
    let xattrs = read_xattrs(&CString::new(open::proc_path(handle.as_fd()))?)?;
    Ok(DirectoryAttributes {
        mode: status.st_mode & 0o7777,
        owner: status.st_uid,
        group: status.st_gid,
        flags: flags.ok().map(|flags| flags.intersection(USER_SETTABLE_INODE_FLAGS).bits()),
        attributes: xattrs
            .map(|xattrs| xattrs.into_iter().map(|(name, value)| (xattr_name_to_string(&name), value)).collect()),
    })
}

/// Returns the name under which an extended attribute is recorded. Records are text, so the conversion is lossy.
fn xattr_name_to_string(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Reads the extended attributes at a path. Returns `None` if they are unsupported or cannot be listed.
fn read_xattrs(path: &CStr) -> io::Result<Option<BTreeMap<Vec<u8>, Vec<u8>>>> {
    let mut names = Vec::new();
    match rustix::fs::listxattr_query(path) {
        Ok(0) => return Ok(Some(BTreeMap::new())),
        Ok(_) => names.resize(MAX_ATTRIBUTE_BYTES, 0),
        Err(Errno::OPNOTSUPP | Errno::ACCESS | Errno::PERM) => return Ok(None),
        Err(error) => return Err(error.into()),
    }
    let length = rustix::fs::listxattr(path, &mut names[..])?;
    let mut found = BTreeMap::new();
    let mut value = vec![0; MAX_ATTRIBUTE_BYTES];
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        if KERNEL_MANAGED_ATTRIBUTES.iter().any(|managed| managed.as_bytes() == name) {
            continue;
        }
        match rustix::fs::getxattr(path, name, &mut value[..]) {
            Ok(length) => drop(found.insert(name.to_vec(), value[..length].to_vec())),
            // This user cannot read the attribute, and so cannot set it either.
            Err(Errno::NODATA | Errno::ACCESS | Errno::PERM | Errno::OPNOTSUPP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Some(found))
}

/// Removes extended attributes that were not recorded, and resets those whose values changed.
fn restore_xattrs(path: &CStr, recorded: &BTreeMap<String, Vec<u8>>) -> io::Result<()> {
    let current = read_xattrs(path)?.unwrap_or_default();
    for name in current.keys().filter(|name| !recorded.contains_key(&xattr_name_to_string(name))) {
        rustix::fs::removexattr(path, name.as_slice())?;
    }
    let current: BTreeMap<_, _> =
        current.into_iter().map(|(name, value)| (xattr_name_to_string(&name), value)).collect();
    for (name, value) in recorded.iter().filter(|(name, value)| current.get(*name) != Some(*value)) {
        rustix::fs::setxattr(path, name.as_str(), value, XattrFlags::empty())?;
    }
    Ok(())
}
