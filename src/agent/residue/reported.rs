//! Remembers which of a job's leftovers on the host were reported, until an operator acts on them.
//!
//! If jobs run as the agent's user, nothing removes host changes beyond the baseline, and they may be legitimate. An
//! operator who resumes the worker has seen the report, so any reported items that still exist join the baseline. Items
//! that were never reported do not, however often the worker is resumed.

use std::path::PathBuf;
use std::{fs, io};

use super::snapshot::Difference;
use crate::host::Roots;
use crate::os::record;

/// Records the leftovers on the host that a cleaning run reported.
pub(crate) fn record_residue(roots: &Roots, found: &[Difference]) -> io::Result<()> {
    let things: Vec<&Difference> = found.iter().filter(|difference| difference.may_be_external()).collect();
    if things.is_empty() { Ok(()) } else { record::write(&record_path(roots), &things) }
}

/// Returns the leftovers on the host that were most recently reported.
pub(crate) fn read(roots: &Roots) -> io::Result<Vec<Difference>> {
    Ok(record::read(&record_path(roots))?.unwrap_or_default())
}

/// Deletes the record of reported leftovers, once an operator has accepted them or they have disappeared.
pub(crate) fn clear_record(roots: &Roots) -> io::Result<()> {
    match fs::remove_file(record_path(roots)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn record_path(roots: &Roots) -> PathBuf {
    roots.kept().join("named")
}
