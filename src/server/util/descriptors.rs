//! Manages this process's limit on open file descriptors.
//!
//! Shells and container runtimes set a soft limit of 1,024 for the sake of programs that use `select`, and let a
//! process raise it. Connections and database files share the limit, and the databases must never run out.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for the databases and for connections to other replicas.
const RESERVED_DESCRIPTORS: u64 = 320;
/// The number of components, other than the client port, that get a share of the file descriptors for their
/// connections: the admin port, the peer port and the relay.
const AUXILIARY_USERS: u64 = 3;

/// Raises the soft limit on open files to the hard limit.
pub(crate) fn raise_open_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return;
    }
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, limit = current, "cannot raise the limit of open files");
    }
}

/// Returns how many client connections may be open at once, at most `wanted`.
pub(crate) fn connection_limit(wanted: usize) -> usize {
    let current = getrlimit(Resource::Nofile).current;
    current.map_or(wanted, |current| usize::try_from(available_for_connections(current)).unwrap_or(wanted).min(wanted))
}

/// Returns how many connections the admin port, the peer port and the relay may each have.
pub(crate) fn auxiliary_connection_limit() -> usize {
    auxiliary_share(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)) as usize
}

/// Returns the number of connections that the admin port, the peer port and the relay each get out of `files`
/// descriptors. This is a sixteenth, but at least the 64 that suffice for seven replicas, and at most 1,024.
fn auxiliary_share(files: u64) -> u64 {
    (files / 16).clamp(64, 1_024)
}

/// Returns how many of `files` descriptors are available for client connections.
fn available_for_connections(files: u64) -> u64 {
    files.saturating_sub(RESERVED_DESCRIPTORS + AUXILIARY_USERS * auxiliary_share(files)).max(files / 4).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_files_to_the_databases() {
        assert_eq!([1 << 20, 1_024, 600, 100, 0].map(available_for_connections), [(1 << 20) - 3_392, 512, 150, 25, 1]);
        assert_eq!(connection_limit(1), 1);
    }
}
