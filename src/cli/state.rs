//! The files that commands keep on the user's machine, such as lease files and temporary directories.

pub(crate) mod active_leases;
pub(crate) mod atomic_file;
pub(crate) mod lease_file;
pub(crate) mod lease_lookup;
pub(crate) mod scratch;
pub(crate) mod shell_leases;
