//! Gives each worker's jobs their own sccache server.
//!
//! An sccache client sends its paths to whichever server listens at its address, and that server compiles the files
//! that it sees there. With the default port on a shared loopback, those would be the files of another job.

use std::collections::BTreeMap;
use std::path::Path;

use crate::host::WorkerPaths;

/// The variable with the path of the server's socket. Recent versions of sccache prefer it to the port.
const SOCKET_VARIABLE: &str = "SCCACHE_SERVER_UDS";
/// The variable with the server's port, which is the only address that the versions in many distributions accept.
const PORT_VARIABLE: &str = "SCCACHE_SERVER_PORT";

/// The first port for servers, just above those that Linux assigns to outgoing connections.
const FIRST_PORT: u32 = 61_000;
/// The number of ports. It is prime, so that the aligned user ID ranges of several agents map to different ports.
const PORT_COUNT: u32 = 4523;
/// The length of the longest path that a Unix socket can have.
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// Adds the address of the worker's server to a job's environment, unless that has an address already. `directory` is
/// private to the job.
pub(super) fn set_server_address(env: &mut BTreeMap<String, String>, worker: &WorkerPaths, directory: &Path) {
    if env.contains_key(SOCKET_VARIABLE) || env.contains_key(PORT_VARIABLE) {
        return;
    }

    env.insert(PORT_VARIABLE.to_owned(), (FIRST_PORT + worker.number_on_host() % PORT_COUNT).to_string());
    let socket = directory.join(".sccache").display().to_string();
    if socket.len() <= MAX_SOCKET_PATH_BYTES {
        env.insert(SOCKET_VARIABLE.to_owned(), socket);
    }
}
