//! Keeps two workers from emptying the same extra directory, even if they belong to different agents on this host.
//!
//! A claim is the name of an abstract Unix socket. Unlike a lock on the directory, it does not keep a disk from being
//! unmounted, and cannot block a job that locks its working directory. The name has a short hash for each component of
//! the path, so one directory contains another if its name is a prefix of the other's.
//!
//! # Invariants
//!
//! * A name is bound before the others are listed, so two overlapping claims never both succeed.

use std::collections::BTreeMap;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;

use crate::os::kernel;

const NAME_PREFIX: &str = "remuda-dir/";
/// The number of hexadecimal digits for each component of a path.
const DIGITS_PER_COMPONENT: usize = 8;
/// The number of components that fit into a socket's name. A deeper path shares its last hash among the rest.
const MAX_COMPONENTS: usize = 12;

/// The directories that each of the agent's workers has claimed.
#[derive(Debug, Default)]
pub(crate) struct FolderClaims(Mutex<BTreeMap<String, BTreeMap<String, UnixDatagram>>>);

impl FolderClaims {
    /// Replaces a worker's claims with these directories, given by their real paths. Fails if one of them overlaps the
    /// directory of another worker.
    pub(crate) fn claim(&self, worker: &str, directories: &[PathBuf]) -> io::Result<()> {
        // A directory whose parent is missing cannot be emptied either.
        let wanted: BTreeMap<_, _> = directories.iter().filter_map(|it| Some((claim_name(it).ok()?, it))).collect();
        let mut claims = self.0.lock();
        let own = claims.entry(worker.to_owned()).or_default();
        own.retain(|name, _| wanted.contains_key(name));

        for (name, directory) in &wanted {
            if own.contains_key(name) {
                continue;
            }
            let socket = match UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(shared_error(directory)),
                bound => bound?,
            };

            let sockets = kernel::read_text("/proc/net/unix")?;
            let mut others = sockets.lines().filter_map(|line| Some(line.split_once(" @")?.1));
            let overlaps = |other: &str| other.starts_with(name) || name.starts_with(other);
            if others.any(|other| other.starts_with(NAME_PREFIX) && !wanted.contains_key(other) && overlaps(other)) {
                return Err(shared_error(directory));
            }
            own.insert(name.clone(), socket);
        }
        Ok(())
    }
}

/// Names a directory by the identity of each parent on its path, so that equal paths in two containers differ.
fn claim_name(directory: &Path) -> io::Result<String> {
    let mut parts: Vec<&Path> = directory.ancestors().collect();
    parts.reverse();
    if parts.len() > MAX_COMPONENTS + 1 {
        parts.drain(MAX_COMPONENTS..parts.len() - 1);
    }

    let mut name = NAME_PREFIX.to_owned();
    for (parent, child) in parts.iter().filter_map(|part| part.parent().zip(part.file_name())) {
        let parent = fs::metadata(parent)?;
        let identity = [&parent.dev().to_le_bytes()[..], &parent.ino().to_le_bytes(), child.as_bytes()].concat();
        name.push_str(&blake3::hash(&identity).to_hex()[..DIGITS_PER_COMPONENT]);
    }
    Ok(name)
}

fn shared_error(directory: &Path) -> io::Error {
    // The path comes last, because long evidence is truncated at the end.
    let message = format!("shared with another worker on this host, give each its own: {}", directory.display());
    io::Error::new(io::ErrorKind::InvalidInput, message)
}
