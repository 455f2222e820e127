//! Populates the /dev of a job's fresh root file system with the host devices that an ordinary job could open, with the
//! same access.
//!
//! The device nodes belong to the host's root user, which is unmapped inside the root, so a job cannot widen its
//! access. It cannot create nodes either.

use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{CWD, FileType, Mode};
use serde::{Deserialize, Serialize};

/// The standard symlinks in /dev.
const DEV_SYMLINKS: [(&str, &str); 5] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
];
/// The entries of /dev that each fresh root file system gets its own instance of.
const PRIVATE_DEV_ENTRIES: [&str; 4] = ["pts", "ptmx", "shm", "mqueue"];
/// The maximum depth of directories in /dev, as in `bus/usb/001`.
const MAX_DEV_DEPTH: u32 = 4;

/// A device node to create in a job's fresh root file system.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Device {
    /// The node's path, relative to /dev.
    path: PathBuf,
    is_block: bool,
    number: u64,
    /// The read and write permission bits, as one octal digit of a mode.
    access: u32,
}

impl Device {
    /// Returns the path of the node on the host.
    pub(crate) fn host_path(&self) -> PathBuf {
        Path::new("/dev").join(&self.path)
    }

    /// Returns a sorted list of the devices in a host's /dev that everyone, or one of these groups, can open.
    pub(crate) fn list_accessible(dev: &Path, groups: &[u32]) -> Vec<Self> {
        let mut found = Vec::new();
        let mut pending = vec![(PathBuf::new(), MAX_DEV_DEPTH)];
        while let Some((directory, depth)) = pending.pop() {
            for entry in fs::read_dir(dev.join(&directory)).into_iter().flatten().flatten() {
                let path = directory.join(entry.file_name());
                let is_own = PRIVATE_DEV_ENTRIES.iter().any(|own| path == Path::new(own));
                let Some(node) = entry.metadata().ok().filter(|_| !is_own) else { continue };

                let access = (if groups.contains(&node.gid()) { node.mode() >> 3 } else { node.mode() }) & 0o7;
                let kind = node.file_type();
                if kind.is_dir() && access & 0o1 != 0 && depth > 0 {
                    pending.push((path, depth - 1));
                } else if (kind.is_char_device() || kind.is_block_device()) && access & 0o6 != 0 {
                    found.push(Self {
                        path,
                        is_block: kind.is_block_device(),
                        number: node.rdev(),
                        access: access & 0o6,
                    });
                }
            }
        }

        found.sort();
        found
    }
}

/// Populates an empty /dev. Its directories and symlinks get `owner` as their user and group.
pub(super) fn populate_dev(dev: &Path, devices: &[Device], owner: u32) -> io::Result<()> {
    let set_owner = |path: &Path| lchown(path, Some(owner), Some(owner));
    set_owner(dev)?;
    for device in devices {
        let path = dev.join(&device.path);
        fs::create_dir_all(path.parent().unwrap_or(dev))?;
        device.path.ancestors().skip(1).try_for_each(|directory| set_owner(&dev.join(directory)))?;
        let kind = if device.is_block { FileType::BlockDevice } else { FileType::CharacterDevice };
        create_device_node(&path, kind, device.number, device.access * 0o111)?;
    }
    for (name, target) in DEV_SYMLINKS {
        symlink(target, dev.join(name))?;
        set_owner(&dev.join(name))?;
    }
    Ok(())
}

/// Creates a device node with exactly this mode, regardless of the umask.
pub(super) fn create_device_node(path: &Path, kind: FileType, number: u64, mode: u32) -> io::Result<()> {
    rustix::fs::mknodat(CWD, path, kind, Mode::empty(), number)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_gets_the_same_device_access_as_an_ordinary_job() {
        let host = tempfile::tempdir().unwrap();
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(host.path().join("dri")).unwrap();
        let nodes =
            [("null", 0o666, 0), ("kmsg", 0o644, 0), ("kvm", 0o660, 7), ("vda", 0o660, 6), ("dri/card", 0o640, 7)];
        for (name, mode, group) in nodes {
            let path = host.path().join(name);
            if create_device_node(&path, FileType::CharacterDevice, rustix::fs::makedev(1, 3), mode).is_err() {
                return crate::host::fixtures::skip("no right to make devices");
            }
            lchown(&path, None, Some(group)).unwrap();
        }
        populate_dev(root.path(), &Device::list_accessible(host.path(), &[7]), 5000).unwrap();
        let found = nodes
            .map(|(name, ..)| fs::metadata(root.path().join(name)).ok().map(|node| (node.mode() & 0o777, node.uid())));
        assert_eq!(found, [Some((0o666, 0)), Some((0o444, 0)), Some((0o666, 0)), None, Some((0o444, 0))]);
    }
}
