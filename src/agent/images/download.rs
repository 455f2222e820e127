//! The *downloader*: the helper process that talks to an image's registry.
//!
//! The agent controls the downloader through a socket that serves as standard input. It sends a [`DownloaderSetup`]
//! followed by [`Request`]s, and receives [`DownloaderReply`]s. Each message is one line of JSON. The downloader writes
//! layers to standard output, where the unpacker reads them. It runs under the first user ID of the worker's fresh
//! roots, so that the host's firewall rules for jobs apply to it.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::PullError;
use super::manifest::{Blob, ResolvedImage};
use super::registry::{Challenge, Registry, RetryPolicy};
use super::repository::Repository;
use crate::os::cgroup::Cgroup;
use crate::sandbox::privileges;

/// The argument after [`HIDDEN`](crate::sandbox::HIDDEN) that starts the downloader.
pub(crate) const DOWNLOADER_ARGUMENT: &str = "download-image";

mod limits {
    use std::time::Duration;

    /// The memory limit of the process that downloads images. It streams layers, so it needs far less than this.
    pub(super) const MEMORY_BYTES: u64 = 256 << 20;
    /// The time between two reports of a transfer's progress.
    pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
}

/// The first message to the downloader. It has no `Debug`, because it holds a password.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct DownloaderSetup {
    pub(super) cgroup: PathBuf,
    pub(super) uid: u32,
    pub(super) registry: String,
    pub(super) repository: String,
    /// The image's digest if its name has one, or else its tag.
    pub(super) reference: String,
    /// The user name and password.
    pub(super) login: Option<(String, String)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Ask the registry which digest the image's name refers to. `challenge` is the authentication challenge from an
    /// earlier pull. `has_fallback` means that the agent can use a cached image instead, so the request should give up
    /// early.
    Check { has_fallback: bool, challenge: Option<Challenge> },
    /// Read the manifests and the configuration of the image with this digest.
    Resolve { digest: String },
    /// Check that the repository contains this blob.
    Confirm(Blob),
    /// Write this blob to standard output, and verify it.
    Download(Blob),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum DownloaderReply {
    Checked {
        digest: String,
        challenge: Option<Challenge>,
    },
    Resolved(ResolvedImage),
    /// The number of bytes of the current blob that have been downloaded. Further replies follow.
    Progress(u64),
    Done,
    Failed(PullError),
}

/// Runs the downloader until the agent closes its standard input or a request fails.
pub(crate) fn downloader_main() -> ExitCode {
    let Ok(socket) = io::stdin().as_fd().try_clone_to_owned().map(File::from) else { return ExitCode::FAILURE };
    let Err(error) = serve(&socket) else { return ExitCode::SUCCESS };
    let _ = send_reply(&socket, &DownloaderReply::Failed(error));
    ExitCode::FAILURE
}

fn send_reply(mut socket: &File, reply: &DownloaderReply) -> io::Result<()> {
    socket.write_all(&[serde_json::to_vec(reply)?, b"\n".to_vec()].concat())
}

fn serve(socket: &File) -> Result<(), PullError> {
    let mut lines = BufReader::new(socket).lines();
    let setup: DownloaderSetup =
        serde_json::from_str(&lines.next().transpose()?.unwrap_or_default()).map_err(io::Error::from)?;
    Cgroup::at(setup.cgroup.clone()).enter()?;
    super::limit_memory(limits::MEMORY_BYTES)?;

    // Load the trusted certificates first, since only root may be able to read them. No other thread exists yet.
    let trusted = rustls_native_certs::load_native_certs().certs;
    let registry = Registry::new(&setup.registry, &setup.repository, setup.login, trusted)?;
    let mut repository = Repository::new(registry, setup.reference, RetryPolicy::standard());
    privileges::become_user(setup.uid, &[])?;
    rustix::thread::set_no_new_privs(true).map_err(io::Error::from)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    for line in lines {
        let request = serde_json::from_str(&line?).map_err(io::Error::from)?;
        let mut reported_at = Instant::now();
        let write = |chunk: &[u8], received| {
            if reported_at.elapsed() > limits::PROGRESS_INTERVAL {
                reported_at = Instant::now();
                send_reply(socket, &DownloaderReply::Progress(received))?;
            }
            output.write_all(chunk)
        };
        let reply = runtime.block_on(execute(&mut repository, &request, RetryPolicy::with_fallback(), write))?;
        send_reply(socket, &reply)?;
    }
    Ok(())
}

/// Carries out one of the agent's requests to the image downloader. `fallback_policy` limits the retries of a digest
/// lookup when a cached image could be used instead. `write` receives the chunks of a downloaded blob.
pub(super) async fn execute(
    repository: &mut Repository,
    request: &Request,
    fallback_policy: RetryPolicy,
    write: impl FnMut(&[u8], u64) -> io::Result<()>,
) -> Result<DownloaderReply, PullError> {
    match request {
        Request::Check { has_fallback, challenge } => {
            repository.registry.challenge.clone_from(challenge);
            let digest = repository.current_digest(has_fallback.then_some(fallback_policy)).await?;
            Ok(DownloaderReply::Checked { digest, challenge: repository.registry.challenge.clone() })
        }
        Request::Resolve { digest } => repository.resolve(digest.clone()).await.map(DownloaderReply::Resolved),
        Request::Confirm(blob) => repository.confirm(blob).await.map(|()| DownloaderReply::Done),
        Request::Download(blob) => repository.download(blob, write).await.map(|()| DownloaderReply::Done),
    }
}
