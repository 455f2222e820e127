//! The *downloader*: the helper process that talks to an image's registry.
//!
//! The agent controls the downloader through a socket that serves as standard input. It sends a [`Setup`] followed by
//! [`Request`]s, and receives [`Reply`]s. Each message is one line of JSON. The downloader writes layers to standard
//! output, where the unpacker reads them. It runs under the first user ID of the worker's fresh roots, so that the
//! host's firewall rules for jobs apply to it.
//!
//! # Invariants
//!
//! * A process serves one pull, because `oci-client` keeps using the first login that it was given for a registry.
//! * Blobs are requested by digest only, so the URLs in a manifest are never followed.
//! * Errors never quote the body of a response, which could come from a service that the caller may not read.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use futures_util::StreamExt as _;
use oci_client::client::{BlobResponse, ClientConfig, ClientProtocol};
use oci_client::errors::{OciDistributionError, OciErrorCode};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference, RegistryOperation, manifest};
use remuda_wire::image::is_sha256_digest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::PullError;
use super::PullErrorKind::{AccessDenied, Failed, Invalid, NotFound, Unavailable};
use crate::config::is_reserved_variable;
use crate::os::cgroup::Cgroup;
use crate::sandbox::privileges;

/// The argument after [`HIDDEN`](crate::sandbox::HIDDEN) that starts the downloader.
pub(crate) const DOWNLOADER_ARGUMENT: &str = "download-image";

mod limits {
    use std::time::Duration;

    /// The memory of the process. It streams layers, and needs a small part of this.
    pub(super) const MEMORY_BYTES: u64 = 256 << 20;
    /// The time without any data after which a transfer ends, so that it does not hold a shared layer's lock forever.
    pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
    /// How much earlier than this process the HTTP client may have started to measure a stall.
    pub(super) const STALL_TOLERANCE: Duration = Duration::from_secs(5);
    /// The timeout for connecting to a registry.
    pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
    /// The delays before each attempt to resume a broken transfer.
    pub(super) const RESUME_DELAYS: [Duration; 3] =
        [Duration::from_millis(250), Duration::from_secs(1), Duration::from_secs(3)];
    /// The time between two reports of a transfer's progress.
    pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
    /// The number of layers in an image. Docker allows fewer, and their names must fit in an overlay's mount options.
    pub(super) const MAX_LAYERS: usize = 128;
    /// The size of an image's configuration, which includes its build history.
    pub(super) const MAX_CONFIG_BYTES: u64 = 8 << 20;
    /// The total size of an image's environment variables, which is the kernel's limit for a single one.
    pub(super) const MAX_ENV_BYTES: usize = 128 << 10;
}

const MANIFEST_MEDIA_TYPES: [&str; 4] = [
    manifest::OCI_IMAGE_INDEX_MEDIA_TYPE,
    manifest::OCI_IMAGE_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_LIST_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_MEDIA_TYPE,
];

/// The first message to the downloader. It has no `Debug`, because it holds a password.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) cgroup: PathBuf,
    pub(super) uid: u32,
    pub(super) registry: String,
    pub(super) repository: String,
    pub(super) tag: Option<String>,
    pub(super) digest: Option<String>,
    /// The user name and password.
    pub(super) login: Option<(String, String)>,
}

impl Setup {
    /// Returns `true` if the registry is on this host, which is the only place where plain HTTP is used.
    pub(super) fn is_local(&self) -> bool {
        self.registry.split(':').next() == Some("localhost")
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Look up the image. The reply is `Done` if its digest is still `known`.
    Resolve { known: Option<String> },
    /// Check that the repository contains this blob.
    Confirm(Blob),
    /// Write this blob to standard output, and verify it.
    Download(Blob),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    Resolved(ResolvedImage),
    /// The number of bytes of the current blob that have been downloaded. Further replies follow.
    Progress(u64),
    Done,
    Failed(PullError),
}

/// The parts of an image's manifest and configuration that matter on this host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ResolvedImage {
    /// The digest that the name refers to, which is that of the index for a multi-platform image.
    pub(super) digest: String,
    pub(super) layers: Vec<Blob>,
    pub(super) env: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Blob {
    pub(super) digest: String,
    pub(super) size: u64,
}

/// An image manifest, or an index of manifests for several platforms.
#[derive(Deserialize)]
struct Manifest {
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

#[derive(Deserialize)]
struct Descriptor {
    #[serde(default, rename = "mediaType")]
    media_type: String,
    #[serde(flatten)]
    blob: Blob,
    platform: Option<Platform>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Platform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

#[derive(Deserialize)]
struct ImageConfig {
    #[serde(flatten)]
    platform: Platform,
    config: Option<ProcessConfig>,
}

#[derive(Deserialize)]
struct ProcessConfig {
    #[serde(rename = "Env")]
    env: Option<Vec<String>>,
}

impl Platform {
    fn of_host() -> Self {
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "x86" => "386",
            "aarch64" => "arm64",
            "powerpc64" => "ppc64le",
            "loongarch64" => "loong64",
            same => same,
        };
        Self { os: "linux".to_owned(), architecture: architecture.to_owned(), variant: None }
    }

    fn name(&self) -> String {
        format!("{}/{}", self.os, self.architecture)
    }
}

fn wrong_platform_error(offered: &[&Platform]) -> PullError {
    // Build attestations are listed as the platform unknown/unknown.
    let names: Vec<_> = offered.iter().filter(|platform| platform.os != "unknown").map(|it| it.name()).collect();
    Invalid.because(format_args!("it is built for {}, not for {}", names.join(", "), Platform::of_host().name()))
}

/// Runs the downloader until the agent closes its standard input or a request fails.
pub(crate) fn downloader_main() -> ExitCode {
    let Ok(socket) = io::stdin().as_fd().try_clone_to_owned().map(File::from) else { return ExitCode::FAILURE };
    let Err(error) = serve(&socket) else { return ExitCode::SUCCESS };
    let _ = send_reply(&socket, &Reply::Failed(error));
    ExitCode::FAILURE
}

fn send_reply(mut socket: &File, reply: &Reply) -> io::Result<()> {
    socket.write_all(&[serde_json::to_vec(reply)?, b"\n".to_vec()].concat())
}

fn serve(socket: &File) -> Result<(), PullError> {
    let mut lines = BufReader::new(socket).lines();
    let setup: Setup = serde_json::from_str(&lines.next().transpose()?.unwrap_or_default()).map_err(io::Error::from)?;
    Cgroup::at(setup.cgroup.clone()).enter()?;
    super::limit_memory(limits::MEMORY_BYTES)?;
    // Load the trusted certificates first, since only root may be able to read them. No other thread exists yet.
    let registry = Registry::new(&setup)?;
    privileges::become_user(setup.uid, &[])?;
    rustix::thread::set_no_new_privs(true).map_err(io::Error::from)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let authenticated =
        runtime.block_on(registry.client.auth(&registry.image, &registry.auth, RegistryOperation::Pull));
    authenticated.map_err(registry_error)?;
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    for line in lines {
        let reply = match serde_json::from_str(&line?).map_err(io::Error::from)? {
            Request::Resolve { known } => runtime.block_on(registry.resolve(known))?,
            Request::Confirm(blob) => runtime.block_on(registry.confirm(&blob)).map(|()| Reply::Done)?,
            Request::Download(blob) => {
                let mut reported_at = Instant::now();
                runtime.block_on(registry.download(&blob, |chunk, received| {
                    if reported_at.elapsed() > limits::PROGRESS_INTERVAL {
                        reported_at = Instant::now();
                        send_reply(socket, &Reply::Progress(received))?;
                    }
                    output.write_all(chunk)
                }))?;
                Reply::Done
            }
        };
        send_reply(socket, &reply)?;
    }
    Ok(())
}

/// A connection to the repository of one image.
struct Registry {
    client: Client,
    image: Reference,
    auth: RegistryAuth,
}

impl Registry {
    fn new(setup: &Setup) -> Result<Self, PullError> {
        let _ = rustls::crypto::CryptoProvider::install_default((*remuda_transport::provider()).clone());
        let config = ClientConfig {
            protocol: if setup.is_local() { ClientProtocol::Http } else { ClientProtocol::Https },
            read_timeout: Some(limits::STALL_TIMEOUT),
            connect_timeout: Some(limits::CONNECT_TIMEOUT),
            user_agent: concat!("remuda/", env!("CARGO_PKG_VERSION")),
            ..ClientConfig::default()
        };
        let client = Client::try_from(config).map_err(|error| Failed.because(root_cause(&error)))?;
        let Setup { registry, repository, tag, digest, login, .. } = setup.clone();
        let image = match digest {
            Some(digest) => Reference::with_digest(registry, repository, digest),
            None => Reference::with_tag(registry, repository, tag.unwrap_or_default()),
        };
        let auth =
            login.map_or(RegistryAuth::Anonymous, |(username, password)| RegistryAuth::Basic(username, password));
        Ok(Self { client, image, auth })
    }

    async fn resolve(&self, known: Option<String>) -> Result<Reply, PullError> {
        // This is a HEAD request, which Docker Hub does not count against its rate limit.
        let digest = self.client.fetch_manifest_digest(&self.image, &self.auth).await.map_err(registry_error)?;
        if known.as_ref() == Some(&digest) {
            return Ok(Reply::Done);
        }
        let mut manifest = self.manifest(&digest).await?;
        if let Some(index) = &manifest.manifests {
            manifest = self.manifest(&choose_manifest(index)?.blob.digest).await?;
        }
        let (Some(config), Some(layers)) = (manifest.config, manifest.layers) else {
            return Err(Invalid.because("its manifest is not that of an OCI image or of a Docker image of schema 2"));
        };
        let layers = check_layers(layers)?;
        if config.blob.size > limits::MAX_CONFIG_BYTES {
            return Err(Invalid.because("its configuration is larger than 8 MiB"));
        }
        let mut json = Vec::new();
        self.download(&config.blob, |chunk, _| json.write_all(chunk)).await?;
        let ImageConfig { platform, config } = parse(&json, "configuration")?;
        if !platform.architecture.is_empty() && platform.name() != Platform::of_host().name() {
            return Err(wrong_platform_error(&[&platform]));
        }
        let env = parse_env(&config.and_then(|config| config.env).unwrap_or_default())?;
        Ok(Reply::Resolved(ResolvedImage { digest, layers, env }))
    }

    async fn manifest(&self, digest: &str) -> Result<Manifest, PullError> {
        check_digest(digest)?;
        let reference = self.image.clone_with_digest(digest.to_owned());
        // The client verifies the manifest against the digest in the reference.
        let pulled = self.client.pull_manifest_raw(&reference, &self.auth, &MANIFEST_MEDIA_TYPES).await;
        parse(&pulled.map_err(registry_error)?.0, "manifest")
    }

    async fn confirm(&self, blob: &Blob) -> Result<(), PullError> {
        let exists = self.client.blob_exists(&self.image, &blob.digest).await.map_err(registry_error)?;
        exists.then_some(()).ok_or_else(|| missing_blob_error(blob))
    }

    /// Passes each chunk of a blob to `write`, with the number of bytes received so far. Resumes a broken transfer, and
    /// verifies the blob's size and digest.
    async fn download(
        &self,
        blob: &Blob,
        mut write: impl FnMut(&[u8], u64) -> io::Result<()>,
    ) -> Result<(), PullError> {
        check_digest(&blob.digest)?;
        let mut hash = Sha256::new();
        let mut received = 0;
        let mut delays = limits::RESUME_DELAYS.into_iter();
        loop {
            let mut active_at = Instant::now();
            let transfer = self.transfer(blob, received, |chunk| {
                hash.update(chunk);
                received += chunk.len() as u64;
                write(chunk, received).inspect(|()| active_at = Instant::now())
            });
            let Err(error) = transfer.await else { break };
            match delays.next() {
                _ if error.kind == NotFound => return Err(missing_blob_error(blob)),
                _ if active_at.elapsed() + limits::STALL_TOLERANCE >= limits::STALL_TIMEOUT => {
                    return Err(Unavailable.because("the registry has sent nothing for 60 seconds"));
                }
                Some(delay) if error.kind == Unavailable => tokio::time::sleep(delay).await,
                _ => return Err(error),
            }
        }
        let hex: String = hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
        (blob.digest == format!("sha256:{hex}")).then_some(()).ok_or_else(|| corrupt_blob_error(blob))
    }

    /// Passes the rest of a blob, from `offset`, to `write`.
    async fn transfer(
        &self,
        blob: &Blob,
        offset: u64,
        mut write: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), PullError> {
        let digest = blob.digest.as_str();
        let response = match offset {
            0 => self.client.pull_blob_stream(&self.image, digest).await.map(BlobResponse::Full),
            _ => self.client.pull_blob_stream_partial(&self.image, digest, offset, None).await,
        };
        let (mut stream, mut position) = match response.map_err(registry_error)? {
            BlobResponse::Full(stream) => (stream, 0),
            BlobResponse::Partial(stream) => (stream, offset),
        };
        if stream.content_length.is_some_and(|length| position.saturating_add(length) != blob.size) {
            return Err(corrupt_blob_error(blob));
        }
        while position < blob.size {
            let chunk = stream.next().await.ok_or_else(|| corrupt_blob_error(blob))?;
            let chunk = chunk
                .map_err(|error| Unavailable.because(format_args!("the download broke: {}", root_cause(&error))))?;
            // A registry that ignores the range sends the beginning again.
            let repeated = usize::try_from(offset.saturating_sub(position)).unwrap_or(usize::MAX).min(chunk.len());
            position += chunk.len() as u64;
            if position > blob.size {
                return Err(corrupt_blob_error(blob));
            }
            write(&chunk[repeated..])?;
        }
        Ok(())
    }
}

/// Returns the entry of an index for this host. Of several variants it takes the lowest, which needs the fewest CPU
/// features.
fn choose_manifest(index: &[Descriptor]) -> Result<&Descriptor, PullError> {
    let offered = || index.iter().filter_map(|entry| Some((entry, entry.platform.as_ref()?)));
    let matching = offered().filter(|(_, platform)| platform.name() == Platform::of_host().name());
    let chosen = matching.min_by_key(|(_, platform)| platform.variant.as_ref()).map(|(entry, _)| entry);
    // An entry without a platform is for any platform.
    let chosen = chosen.or_else(|| index.iter().find(|entry| entry.platform.is_none()));
    chosen.ok_or_else(|| wrong_platform_error(&offered().map(|(_, platform)| platform).collect::<Vec<_>>()))
}

fn check_layers(layers: Vec<Descriptor>) -> Result<Vec<Blob>, PullError> {
    if !(1..=limits::MAX_LAYERS).contains(&layers.len()) {
        return Err(Invalid.because(format_args!("it has {} layers, not 1 to {}", layers.len(), limits::MAX_LAYERS)));
    }
    let check = |Descriptor { media_type, blob, .. }| {
        let is_layer = ["application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs."]
            .iter()
            .any(|prefix| media_type.starts_with(prefix));
        if !is_layer || media_type.ends_with("+encrypted") {
            return Err(Invalid.because(format_args!("it has a layer of the unsupported type {media_type:?}")));
        }
        check_digest(&blob.digest).map(|()| blob)
    };
    layers.into_iter().map(check).collect()
}

/// Returns the variables of an image's `ENV`, without those that only the agent may set.
fn parse_env(entries: &[String]) -> Result<BTreeMap<String, String>, PullError> {
    if entries.iter().map(|entry| entry.len() + 1).sum::<usize>() > limits::MAX_ENV_BYTES {
        return Err(Invalid.because("its environment variables are larger than 128 KiB"));
    }
    let pairs = entries.iter().filter(|entry| !entry.contains('\0')).filter_map(|entry| entry.split_once('='));
    let pairs = pairs.filter(|(name, _)| !name.is_empty() && *name != "HOME" && !is_reserved_variable(name));
    Ok(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

fn parse<T: DeserializeOwned>(json: &[u8], what: &str) -> Result<T, PullError> {
    serde_json::from_slice(json).map_err(|_| Invalid.because(format_args!("its {what} is malformed")))
}

fn check_digest(digest: &str) -> Result<(), PullError> {
    is_sha256_digest(digest).then_some(()).ok_or_else(|| Invalid.because("it has a digest that is not SHA-256"))
}

fn corrupt_blob_error(blob: &Blob) -> PullError {
    Invalid.because(format_args!("the blob {} is corrupt: it does not have that digest and size", blob.digest))
}

fn missing_blob_error(blob: &Blob) -> PullError {
    Invalid.because(format_args!("its repository does not contain the blob {}", blob.digest))
}

fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error).to_string()
}

fn registry_error(error: OciDistributionError) -> PullError {
    let status = match &error {
        OciDistributionError::AuthenticationFailure(_) => {
            return AccessDenied.because("the registry refused the login");
        }
        OciDistributionError::UnauthorizedError { .. } => 401,
        OciDistributionError::ServerError { code, .. } => *code,
        // The client keeps only the registry's error code, not the HTTP status.
        OciDistributionError::RegistryError { envelope, .. } => match envelope.errors.first().map(|it| &it.code) {
            Some(OciErrorCode::Unauthorized | OciErrorCode::Denied) => 403,
            Some(OciErrorCode::Toomanyrequests) => 429,
            Some(
                OciErrorCode::BlobUnknown
                | OciErrorCode::ManifestUnknown
                | OciErrorCode::NameUnknown
                | OciErrorCode::NotFound,
            ) => 404,
            _ => return Failed.because("the registry rejected the request"),
        },
        OciDistributionError::RequestError(request) => match request.status() {
            Some(status) => status.as_u16(),
            None => return Unavailable.because(format_args!("cannot reach the registry: {}", root_cause(request))),
        },
        OciDistributionError::DigestError(_) => return Invalid.because("a manifest or blob does not match its digest"),
        _ => return Failed.because("the response does not come from an OCI registry"),
    };
    match status {
        401 | 403 => AccessDenied.because(format_args!("the registry denied access (HTTP {status})")),
        404 => NotFound.because("the registry has no such image"),
        429 => Unavailable.because("the registry's rate limit is exceeded (HTTP 429)"),
        500.. => Unavailable.because(format_args!("the registry is failing (HTTP {status})")),
        _ => Failed.because(format_args!("the registry responded with HTTP {status}")),
    }
}
