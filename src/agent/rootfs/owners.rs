//! Changes the owner of a template's files if their user or group ID is too high to be mapped into a job's root file
//! system.
//!
//! Archives and directories may belong to users of a directory service, whose IDs are beyond a root's range. Not even
//! the job's root user could change such files, so they become its own, as with `tar --no-same-owner`. They lose
//! their setuid and setgid bits, which would otherwise grant root's privileges.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;

use crate::processes::{StepControl, StepError};
use crate::sandbox::root::MAPPED_UID_COUNT;

/// Maps a file's user or group ID to the one that it gets in a root file system template. IDs that are too high to
/// exist in a job's user namespace become 0, and others are unchanged.
pub(super) fn id_in_template(id: u32) -> u32 {
    if id < MAPPED_UID_COUNT { id } else { 0 }
}

/// Changes file owners and groups to root where their IDs are too high to exist in a job's user namespace. `top` is the
/// directory of an unpacked archive or image, which nothing else may be changing.
pub(super) fn replace_unmapped_owners(top: &Path, control: &StepControl) -> Result<(), StepError> {
    let mut pending = vec![top.to_owned()];
    while let Some(path) = pending.pop() {
        let found = fs::symlink_metadata(&path)?;
        let (user, group) = (id_in_template(found.uid()), id_in_template(found.gid()));
        if (user, group) != (found.uid(), found.gid()) {
            lchown(&path, Some(user), Some(group))?;
        }
        if found.is_dir() {
            control.check()?;
            for entry in fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        }
    }
    Ok(())
}
