//! Lets `remuda return` and `remuda enter` tell an enclosing `remuda acquire -- CMD` that CMD has returned a worker
//! itself.
//!
//! CMD inherits the path of a file that gets one line for each such lease. The file is among the user's stored leases,
//! because CMD may delete its temporary files at any time.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::Path;
use std::process::Command;

use remuda_client::LeaseKey;
use tempfile::{Builder, NamedTempFile};

use crate::state::lease_file;

/// The variable that names the file.
const FILE_VARIABLE: &str = "REMUDA_OWN_RETURNS";

/// The list of the leases that CMD has returned. Its file is deleted when it is dropped.
pub(super) struct OwnReturns(NamedTempFile);

impl OwnReturns {
    /// Creates an empty list. It is put in `fallback_directory` if the user has no directory for leases.
    pub(super) fn create(fallback_directory: &Path) -> io::Result<Self> {
        let create_in = |directory: &Path| Builder::new().prefix(".returns-").tempfile_in(directory);
        let directory = lease_file::prepare_directory(None).and_then(|()| lease_file::default_directory());
        let among_leases = directory.ok().and_then(|directory| create_in(&directory).ok());
        among_leases.map_or_else(|| create_in(fallback_directory), Ok).map(Self)
    }

    pub(super) fn pass_to(&self, command: &mut Command) {
        command.env(FILE_VARIABLE, self.0.path());
    }

    /// Returns `true` if CMD has reported the return of this lease, even if the file has been deleted since.
    pub(super) fn contains(&self, key: &LeaseKey) -> bool {
        let mut file = self.0.as_file();
        let mut text = String::new();
        let read = file.rewind().and_then(|()| file.read_to_string(&mut text));
        read.is_ok() && text.split_inclusive('\n').any(|line| line == line_for(&key.worker, key.epoch))
    }
}

/// Tells an enclosing `remuda acquire -- CMD`, if there is one, that this process has returned a lease.
pub(crate) fn report_own_return(worker: &impl Display, epoch: impl Display) {
    if let Some(path) = std::env::var_os(FILE_VARIABLE) {
        // After a failure, `remuda acquire` still notices that the lease file has been removed.
        let line = line_for(worker, epoch);
        let _ = File::options().append(true).open(path).and_then(|mut file| file.write_all(line.as_bytes()));
    }
}

fn line_for(worker: &impl Display, epoch: impl Display) -> String {
    format!("{worker} {epoch}\n")
}
