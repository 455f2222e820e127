//! The executions of a lease: its own command, and those with ids that run after or beside it.
//!
//! Each has a folder of records and streams: that of the lease's own command is the lease's folder, the others are in
//! `executions/<id>` below it.
//!
//! Invariants
//! * An id means one command for as long as the lease lasts.
//! * Records stay until the lease is cleaned, since its processes are found by them.
//!
//! Never here: starting or ending one.

use std::{fs, io};

use super::spec::Spec;
use super::{finished, spare, spool};
use crate::host::LeasePaths;
use crate::os::record;

/// The lease's own command, started or not, and every execution with an id.
pub(crate) fn all(lease: &LeasePaths) -> Vec<LeasePaths> {
    let entries = fs::read_dir(lease.executions()).into_iter().flatten().flatten();
    let named = entries.filter_map(|entry| entry.file_name().to_str().map(|id| lease.execution(Some(id))));
    std::iter::once(lease.execution(None)).chain(named).collect()
}

/// The digest of what was asked for under the id that is meant; none if the id is new.
pub(crate) fn digest(lease: &LeasePaths) -> io::Result<Option<String>> {
    Ok(record::read::<Spec>(&lease.records().join("spec.json"))?.map(|spec| spec.digest))
}

/// Removes what is kept of an execution's output and input. False: it has not ended, or something that it started may still
/// write there.
pub fn remove_output(lease: &LeasePaths) -> io::Result<bool> {
    if !finished::is_over(lease) {
        return Ok(false);
    }
    for stream in ["out", "err", "in"].map(|name| lease.records().join(name)) {
        spool::remove(&stream)?;
        spare::remove(&stream)?;
    }
    Ok(true)
}
