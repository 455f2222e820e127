//! Pulls an image for a lease: asks its registry what the name refers to, and fetches the layers that the store lacks.
//!
//! Dropping a pull kills its processes. The layers that it completed stay in the store for the next attempt.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, PipeReader};
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use remuda_client::execution::RegistryLogin;
use remuda_wire::image::{DOCKER_HUB, ImageName};
use remuda_wire::v1::CleaningPlan;
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::sync::{Notify, watch};

use super::PullError;
use super::PullErrorKind::{AccessDenied, DiskFull, Failed, Invalid, NotFound, TooLarge};
use super::download::{DOWNLOADER_ARGUMENT, DownloaderReply, DownloaderSetup, Request};
use super::extract::{ExtractLimits, ExtractedLayer};
use super::lookups::{AskDownloader, LookupKey, TagLookupCache};
use super::manifest::{Blob, ResolvedImage};
use super::store::{self, Layer};
use super::unpack::{self, UnpackResult, UnpackSpec};
use crate::directories::aside;
use crate::host::{Host, LeasePaths, MARK};
use crate::os::cgroup::Cgroup;
use crate::os::{orphans, record};
use crate::sandbox::root::Image;
use crate::sandbox::{HIDDEN, HelperTask, Launcher};

/// The name of the lease's subdirectory for pulling images. It holds the layer that is being unpacked, and the hard
/// links that protect the image's layers from eviction. The cgroup of the pull's helper processes has the same name.
const PULL_DIRECTORY: &str = "pull";

mod limits {
    use std::time::Duration;

    /// How often to check whether another job has finished pulling a layer, or whether evicted layers have been
    /// deleted.
    pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(25);
    /// How long a pull that ran out of disk space waits for evicted layers to be deleted.
    pub(super) const DELETION_TIMEOUT: Duration = Duration::from_secs(120);
    /// The size of the pipe between the processes that download and unpack a layer, which lets them work concurrently.
    pub(super) const PIPE_BYTES: usize = 1 << 20;
    /// The free disk space that a pool is assumed to require until the agent has seen its cleaning plan. These are the
    /// health check's defaults for free bytes, thousandths of free space and thousandths of free inodes.
    pub(super) const DEFAULT_MIN_FREE: [u64; 3] = [256 << 20, 20, 20];
}

/// The progress of pulling a container image.
#[derive(Debug, Clone, Default)]
pub(crate) struct PullProgress {
    pub(crate) downloaded_bytes: u64,
    /// The total size of the layer blobs that must be downloaded because this host does not have them.
    pub(crate) total_bytes: u64,
    pub(crate) warning: Option<String>,
    /// The registry's error, if it was unavailable and the pull fell back to the image that the name last referred to.
    pub(crate) outage: Option<PullError>,
}

/// Pulls images for all of an agent's workers.
pub(crate) struct ImagePuller {
    lookups: TagLookupCache,
    /// The free disk space that each pool requires, by pool ID: free bytes, thousandths of free space and thousandths
    /// of free inodes.
    min_free: Mutex<HashMap<String, [u64; 3]>>,
    /// A signal that wakes the background task that syncs new layers and deletes evicted ones.
    maintenance: Arc<Notify>,
}

impl ImagePuller {
    pub(crate) fn new(maintenance: &Arc<Notify>) -> Self {
        Self { lookups: TagLookupCache::default(), min_free: Mutex::default(), maintenance: Arc::clone(maintenance) }
    }

    /// Notes how much disk space a pool's health check requires. Pulls leave twice as much free.
    pub(crate) fn note_plan(&self, pool: &str, plan: &CleaningPlan) {
        let min_free = [plan.disk_free_bytes, plan.disk_free_permille, plan.inodes_free_permille];
        self.min_free.lock().insert(pool.to_owned(), min_free);
    }

    /// Pulls an image, whose layers then stay in the store for as long as the lease's directory exists.
    pub(crate) async fn pull(
        &self,
        lease: &LeasePaths,
        name: &ImageName,
        login: Option<RegistryLogin>,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<Image, PullError> {
        if let Some(mut mirror) = PullSource::mirror(lease.roots().host(), name) {
            mirror.read_mirror_login(lease.roots().host()).await?;
            // The caller's login is meant for Docker Hub itself, where it is only used for images that the mirror does
            // not offer.
            match self.pull_from(mirror, lease, name, progress).await {
                Err(error) if login.is_some() && matches!(error.kind, NotFound | AccessDenied) => {}
                pulled => return pulled,
            }
        }
        self.pull_from(PullSource::origin(name, login), lease, name, progress).await
    }

    /// Returns the digest that a registry last reported for this name, even if that image could not be pulled.
    pub(crate) fn last_digest(&self, name: &ImageName) -> Option<String> {
        self.lookups.last_digest(name)
    }

    /// Returns the image that was last pulled with this name and login, without contacting its registry, and protects
    /// its layers from eviction. Returns `None` unless all of the layers are still on this host.
    ///
    /// No command may run in that image unless [`pull`](Self::pull) returns the same image.
    pub(crate) fn last_pulled(
        &self,
        lease: &LeasePaths,
        name: &ImageName,
        login: Option<&RegistryLogin>,
    ) -> Option<Image> {
        let host = lease.roots().host();
        let mut sources = PullSource::mirror(host, name).into_iter().chain([PullSource::origin(name, login.cloned())]);
        let (resolved, source) = sources.find_map(|source| Some((self.lookups.last_image(source.key)?, source)))?;
        let (layers, image) = locate_in_store(host, &source.registry, name, &resolved).ok()?;
        let directory = create_pull_directory(lease).ok()?;
        layers.iter().all(|layer| matches!(layer.pin(&directory), Ok(Some(_)))).then_some(image)
    }

    /// Allows the layers that were pinned for a lease to be evicted. No pull may be running for it.
    pub(crate) fn unpin_layers(lease: &LeasePaths) -> io::Result<()> {
        fs::remove_dir_all(lease.folder().join(PULL_DIRECTORY))
    }

    async fn pull_from(
        &self,
        PullSource { registry, repository, login, key }: PullSource,
        lease: &LeasePaths,
        name: &ImageName,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<Image, PullError> {
        let cgroup = lease.group().ok_or_else(|| io::Error::other("no cgroup"))?.child(PULL_DIRECTORY);
        let setup = DownloaderSetup {
            cgroup: cgroup.path().to_owned(),
            uid: lease.roots().claim_fresh_root_uid_range()?,
            registry,
            repository,
            reference: name.digest().or(name.tag()).unwrap_or_default().to_owned(),
            login,
        };
        let directory = create_pull_directory(lease)?;
        let mut pull = Pull { puller: self, lease, directory, cgroup, setup, downloader: None, progress };

        let resolved = pull.resolve(key, name).await?;
        let mut pulled = pull.fetch_layers(name, &resolved).await;
        if pulled.as_ref().is_err_and(|error| error.kind == DiskFull) && self.make_room(lease).await? {
            pull.downloader = None;
            pulled = pull.fetch_layers(name, &resolved).await;
        }

        if progress.borrow().total_bytes > 0 {
            self.maintenance.notify_one();
        }
        pulled
    }

    /// Evicts all unused layers and waits until they have been deleted. Returns `false` if there were none.
    async fn make_room(&self, lease: &LeasePaths) -> io::Result<bool> {
        let worker = lease.roots().clone();
        let evict_all = move || {
            let evicted = std::iter::from_fn(|| store::evict_oldest_layer(&worker).transpose());
            evicted.collect::<io::Result<Vec<_>>>()
        };
        if tokio::task::spawn_blocking(evict_all).await??.is_empty() {
            return Ok(false);
        }
        self.maintenance.notify_one();
        let started_at = Instant::now();
        while aside::has_pending_deletions(lease.roots().host())? && started_at.elapsed() < limits::DELETION_TIMEOUT {
            tokio::time::sleep(limits::POLL_INTERVAL).await;
        }
        Ok(true)
    }

    /// Returns the bytes and inodes that a pull must leave free on the disk of this directory.
    fn disk_reserve(&self, directory: &Path) -> io::Result<(u64, u64)> {
        let strictest = |one: [u64; 3], other: [u64; 3]| std::array::from_fn(|index| one[index].max(other[index]));
        let min_free = self.min_free.lock().values().copied().reduce(strictest);
        let [bytes, permille, inodes_permille] = min_free.unwrap_or(limits::DEFAULT_MIN_FREE);
        let disk = rustix::fs::statvfs(directory)?;
        let share = |all: u64, permille: u64| (all / 1000).saturating_mul(permille);
        let bytes = bytes.max(share(disk.f_blocks.saturating_mul(disk.f_frsize), permille));
        Ok((bytes.saturating_mul(2), share(disk.f_files, inodes_permille).saturating_mul(2)))
    }
}

/// A repository from which an image can be pulled, and the login for it.
struct PullSource {
    registry: String,
    repository: String,
    login: Option<(String, String)>,
    key: LookupKey,
}

impl PullSource {
    /// Returns the registry and repository that appear in the image's name, as opposed to a mirror.
    fn origin(name: &ImageName, login: Option<RegistryLogin>) -> Self {
        let login = login.map(|login| (login.username, login.password));
        let key = LookupKey::new(name.registry(), name, login.as_ref());
        Self { registry: name.registry().to_owned(), repository: name.repository().to_owned(), login, key }
    }

    /// Returns the configured Docker Hub mirror, as the first source to try for this image. Returns `None` if there is
    /// no mirror or the image is not from Docker Hub.
    ///
    /// The mirror's login is added later. All callers share that login, so it is not part of the lookup's cache key.
    fn mirror(host: &Host, name: &ImageName) -> Option<Self> {
        let mirror = host.job_defaults().images.docker_hub_mirror.as_ref().filter(|_| name.registry() == DOCKER_HUB)?;
        let location = format!("{mirror}/{}", name.repository());
        let (registry, repository) = location.split_once('/')?;
        let key = LookupKey::new(mirror, name, None);
        Some(Self { registry: registry.to_owned(), repository: repository.to_owned(), login: None, key })
    }

    /// Takes the login from the agent's `docker_hub_mirror_auth_file`, if that is set.
    async fn read_mirror_login(&mut self, host: &Host) -> Result<(), PullError> {
        let Some(file) = host.job_defaults().images.mirror_auth_file.clone() else { return Ok(()) };
        let (registry, repository) = (self.registry.clone(), self.repository.clone());
        let read = move || match RegistryLogin::from_file_for_repository(&file, &registry, &repository) {
            Ok(Some(login)) => Ok((login.username, login.password)),
            Ok(None) => Err(format!("{} has no login for {registry}/{repository}", file.display())),
            Err(error) => Err(error.message().to_owned()),
        };
        let login = tokio::task::spawn_blocking(read).await.map_err(io::Error::from)?;
        self.login = Some(login.map_err(|why| Failed.because(format_args!("docker_hub_mirror_auth_file: {why}")))?);
        Ok(())
    }
}

fn create_pull_directory(lease: &LeasePaths) -> io::Result<PathBuf> {
    let directory = lease.folder().join(PULL_DIRECTORY);
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    Ok(directory)
}

/// Returns the directories in which this host stores an image's layers, and the [`Image`] that refers to them. The
/// directories need not exist yet.
fn locate_in_store(
    host: &Host,
    registry: &str,
    name: &ImageName,
    resolved: &ResolvedImage,
) -> io::Result<(Vec<Layer>, Image)> {
    let store = store::directory(host)?;
    let owner = host.claim_uid_range(&store.join("ids"))?;
    let mut layers: Vec<Layer> = Vec::new();
    for blob in &resolved.layers {
        layers.push(Layer::new(&store, registry, layers.last(), &blob.digest));
    }
    let ResolvedImage { digest, env, .. } = resolved.clone();
    let directories = layers.iter().map(|layer| layer.0.clone()).collect();
    Ok((layers, Image { name: name.to_string(), digest, env, layers: directories, owner }))
}

/// One pull of an image from one registry.
struct Pull<'a> {
    puller: &'a ImagePuller,
    lease: &'a LeasePaths,
    directory: PathBuf,
    cgroup: Cgroup,
    setup: DownloaderSetup,
    /// The downloader, which is started when it is first needed.
    downloader: Option<Downloader>,
    progress: &'a watch::Sender<PullProgress>,
}

impl Drop for Pull<'_> {
    fn drop(&mut self) {
        // If this fails, cleaning kills the processes.
        let _ = self.cgroup.kill(true);
    }
}

impl Pull<'_> {
    /// Resolves an image name to the image's digest, layers and environment, using this pull's registry login. `key`
    /// identifies the name and login in the cache of earlier lookups.
    async fn resolve(&mut self, key: LookupKey, name: &ImageName) -> Result<ResolvedImage, PullError> {
        let (resolved, outage) = self.puller.lookups.resolve(key, name, self).await?;
        if let Some(error) = outage {
            self.progress.send_modify(|progress| {
                progress.warning = Some(format!("{error}; using {name} as it was last seen, {}", resolved.digest));
                progress.outage = Some(error);
            });
            // The downloader exits after a failure.
            self.downloader = None;
        }
        Ok(resolved)
    }

    /// Downloads the layers of an image that this host lacks, and protects all of its layers from eviction.
    async fn fetch_layers(&mut self, name: &ImageName, resolved: &ResolvedImage) -> Result<Image, PullError> {
        let host = self.lease.roots().host();
        let (layers, image) = locate_in_store(host, &self.setup.registry, name, resolved)?;
        let owner = image.owner;
        let missing: Vec<_> = layers.iter().map(|layer| layer.size().is_none()).collect();
        let sizes = resolved.layers.iter().zip(&missing).filter(|(_, is_missing)| **is_missing);
        let total_bytes = sizes.map(|(blob, _)| blob.size).fold(0, u64::saturating_add);
        let mut room = store::capacity(host)?;
        if total_bytes > room {
            return Err(TooLarge.because(format_args!("it is larger than the agent's image_bytes of {room}")));
        }
        self.progress.send_modify(|progress| (progress.downloaded_bytes, progress.total_bytes) = (0, total_bytes));
        for (index, blob) in resolved.layers.iter().enumerate() {
            let before = self.progress.borrow().downloaded_bytes;
            room = room.saturating_sub(self.fetch_layer(&layers[index], &layers[..index], blob, owner, room).await?);
            let downloaded = if missing[index] { before.saturating_add(blob.size) } else { before };
            self.progress.send_modify(|progress| progress.downloaded_bytes = downloaded);
        }
        Ok(image)
    }

    /// Protects one image layer from eviction, and returns its size. If this host lacks the layer, first downloads it
    /// or waits for the job that is doing so.
    async fn fetch_layer(
        &mut self,
        layer: &Layer,
        parents: &[Layer],
        blob: &Blob,
        owner: u32,
        max_bytes: u64,
    ) -> Result<u64, PullError> {
        let marker = layer.repository_marker(&self.setup.repository);
        let mut lock = None;
        loop {
            if let Some(bytes) = layer.pin(&self.directory)? {
                // Anyone can push a manifest that lists the digests of someone else's private layers.
                if !marker.exists() {
                    self.ask(&Request::Confirm(blob.clone())).await?;
                    File::create(marker)?;
                }
                return Ok(bytes);
            }

            // After taking the lock, check the store once more: its previous holder may just have added the layer.
            if lock.is_some() {
                break;
            }
            lock = layer.try_lock()?;
            if lock.is_none() {
                tokio::time::sleep(limits::POLL_INTERVAL).await;
            }
        }

        let (reserved_bytes, reserved_inodes) = self.puller.disk_reserve(&self.directory)?;
        let spec = UnpackSpec {
            cgroup: self.setup.cgroup.clone(),
            owner,
            parents: parents.iter().map(|parent| parent.0.clone()).collect(),
            limits: ExtractLimits { blob_bytes: blob.size, max_bytes, reserved_bytes, reserved_inodes },
        };

        let staging = self.directory.join(uuid::Uuid::new_v4().simple().to_string());
        let inserted =
            self.download_and_unpack(blob, &spec, &staging).await.and_then(|ExtractedLayer { bytes, warning }| {
                self.progress.send_modify(|progress| progress.warning = progress.warning.take().or(warning));
                let holder = (self.directory.as_path(), self.lease.roots());
                layer.insert(&staging.join(unpack::LAYER_DIRECTORY), bytes, parents.last(), holder)?;
                File::create(marker)?;
                Ok(bytes)
            });

        // If this fails, the directory is removed with the lease.
        let _ = aside::set_aside_for_deletion(&staging, self.lease.roots());
        inserted
    }

    /// Streams a layer's blob from the downloader process to a new process that unpacks it. Fails if either process
    /// fails.
    async fn download_and_unpack(
        &mut self,
        blob: &Blob,
        spec: &UnpackSpec,
        staging: &Path,
    ) -> Result<ExtractedLayer, PullError> {
        DirBuilder::new().mode(0o700).create(staging)?;
        fs::create_dir(staging.join(unpack::LAYER_DIRECTORY))?;
        record::write_unsynced(&staging.join(unpack::SPEC_FILE), spec)?;

        let task = HelperTask::UnpackLayer { directory: staging.to_owned() };
        let mut command = self.lease.roots().host().launcher().command(&task)?;
        command.stdin(self.downloader().await?.output.try_clone()?).stdout(Stdio::piped());
        let unpacker = spawn_helper(command, self.lease)?;
        let unpacked = async {
            let output = unpacker.wait_with_output().await?.stdout;
            let crashed = |_| Invalid.because("the unpacker was killed or ran out of memory on one of its layers");
            serde_json::from_slice::<UnpackResult>(&output).map_err(crashed)?
        };

        let request = Request::Download(blob.clone());
        let mut downloaded = std::pin::pin!(self.ask(&request));
        let mut unpacked = std::pin::pin!(unpacked);
        tokio::select! {
            biased;
            result = &mut downloaded => {
                result?;
                unpacked.await
            }
            result = &mut unpacked => match result {
                Ok(extracted) => downloaded.await.map(|_| extracted),
                // A broken download also makes the unpacker fail, and is the better explanation.
                Err(error) => match tokio::time::timeout(limits::POLL_INTERVAL * 10, downloaded).await {
                    Ok(Err(cause)) if error.kind == Invalid => Err(cause),
                    _ => Err(error),
                },
            },
        }
    }

    async fn downloader(&mut self) -> io::Result<&mut Downloader> {
        let downloader = match self.downloader.take() {
            Some(downloader) => downloader,
            None => {
                self.cgroup.create()?;
                Downloader::start(&self.setup, self.lease).await?
            }
        };
        Ok(self.downloader.insert(downloader))
    }
}

impl AskDownloader for Pull<'_> {
    /// Sends a request to the downloader and returns its final reply, publishing its progress in the meantime.
    async fn ask(&mut self, request: &Request) -> Result<DownloaderReply, PullError> {
        let progress = self.progress;
        let before = progress.borrow().downloaded_bytes;
        let downloader = self.downloader().await?;
        // If the downloader has already failed, its reply says why.
        let _ = downloader.send(request).await;
        loop {
            let mut line = String::new();
            let _ = downloader.socket.read_line(&mut line).await;
            match serde_json::from_str(&line) {
                Ok(DownloaderReply::Progress(bytes)) => progress.send_modify(|it| it.downloaded_bytes = before + bytes),
                Ok(DownloaderReply::Failed(error)) => return Err(error),
                Ok(reply) => return Ok(reply),
                Err(_) => return Err(Failed.because("the downloader was killed or ran out of memory on a response")),
            }
        }
    }
}

/// The agent's side of a downloader process, which is killed when this is dropped.
struct Downloader {
    _process: Child,
    socket: BufReader<UnixStream>,
    /// The pipe to which the process writes blobs.
    output: PipeReader,
}

impl Downloader {
    async fn start(setup: &DownloaderSetup, lease: &LeasePaths) -> io::Result<Self> {
        let (socket, theirs) = std::os::unix::net::UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let (output, writer) = io::pipe()?;
        // A smaller pipe is only slower.
        let _ = rustix::pipe::fcntl_setpipe_size(&writer, limits::PIPE_BYTES);
        // The supervisor executable has no HTTP client, which keeps it quick to start.
        let mut command = Launcher::new("/proc/self/exe", [HIDDEN, DOWNLOADER_ARGUMENT]).bare_command();
        command.stdin(OwnedFd::from(theirs)).stdout(writer);
        let socket = BufReader::new(UnixStream::from_std(socket)?);
        let mut downloader = Self { _process: spawn_helper(command, lease)?, socket, output };
        downloader.send(setup).await?;
        Ok(downloader)
    }

    async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let line = serde_json::to_string(message)? + "\n";
        self.socket.write_all(line.as_bytes()).await
    }
}

fn spawn_helper(command: Command, lease: &LeasePaths) -> io::Result<Child> {
    let mut command = tokio::process::Command::from(command);
    command.env(MARK, lease.mark()).current_dir("/").stderr(Stdio::null()).process_group(0).kill_on_drop(true);
    orphans::spawn_tracked_child(|| command.spawn(), |child| child.id())
}
