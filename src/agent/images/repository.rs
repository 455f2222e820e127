//! Fetches an image's manifests and blobs from its repository, retrying temporary failures and verifying the results.
//!
//! # Invariants
//!
//! * Blobs are requested by digest only, so the URLs in a manifest are never followed.
//! * Only `GET` decides whether something exists and may be read, because some registries refuse `HEAD`.

use std::io::{self, Write as _};

use remuda_wire::image::is_sha256_digest;
use reqwest::header::{ACCEPT, CONTENT_RANGE, HeaderMap, HeaderValue, RANGE};
use reqwest::{Method, Response, StatusCode};
use sha2::{Digest as _, Sha256};

use super::PullError;
use super::PullErrorKind::{Failed, Invalid, NotFound};
use super::manifest::{self, Blob, Manifest, ResolvedImage, check_digest};
use super::registry::{Backoff, Failure, Registry, RetryPolicy, read_body};

/// The number of bytes that an interrupted download must have received to be resumed immediately, with its retry count
/// reset. Requiring progress bounds the number of requests for a blob.
const MIN_PROGRESS_BYTES: u64 = 64 << 10;

/// The maximum number of nested image indexes to search for this host's manifest. Build tools nest one or two.
const MAX_NESTED_INDEXES: usize = 16;

/// The repository of one image.
pub(super) struct Repository {
    pub(super) registry: Registry,
    /// The image's digest if its name has one, or else its tag.
    reference: String,
    policy: RetryPolicy,
    /// The manifest that [`Self::current_digest`] had to download, if any.
    fetched: Option<FetchedManifest>,
}

struct FetchedManifest {
    json: Vec<u8>,
    digest: String,
    /// The digest in the response's header, which a registry that rewrites manifests gets wrong.
    reported_digest: Option<String>,
}

impl Repository {
    pub(super) fn new(registry: Registry, reference: String, policy: RetryPolicy) -> Self {
        Self { registry, reference, policy, fetched: None }
    }

    /// Returns the digest that the image's name refers to now. Fails unless the login may pull it. If `policy` is
    /// given, it overrides the repository's retry policy.
    pub(super) async fn current_digest(&mut self, policy: Option<RetryPolicy>) -> Result<String, PullError> {
        let policy = policy.unwrap_or(self.policy);
        let reference = self.reference.clone();
        let mut backoff = Backoff::new(policy);
        // Docker Hub does not count HEAD against its rate limit.
        let request = (Method::HEAD, &*format!("manifests/{reference}"));
        match self.registry.send(request, &manifest_headers(), policy.timeout).await {
            Ok(_) if is_sha256_digest(&reference) => return Ok(reference),
            Ok(response) => {
                if let Some(digest) = reported_digest(&response) {
                    return Ok(digest);
                }
            }
            Err(failure) if failure.status.is_some() && !failure.is_temporary => {}
            Err(failure) => backoff.wait(failure).await?,
        }
        let fetched = self.fetch_manifest(&reference, backoff).await?;
        Ok(self.fetched.insert(fetched).digest.clone())
    }

    /// Downloads the manifests and the configuration of the image with `reported_digest`. The result carries the digest
    /// of the manifest that was actually served, which may differ from what the container registry reported.
    pub(super) async fn resolve(&mut self, reported_digest: String) -> Result<ResolvedImage, PullError> {
        let FetchedManifest { json, digest, .. } = self.fetch_top_manifest(&reported_digest).await?;
        let manifest = self.find_manifest_for_host(Manifest::parse(&json)?).await?;

        let (config, layers) = manifest.into_blobs()?;
        let mut json = Vec::new();
        self.download(&config, |chunk, _| json.write_all(chunk)).await?;
        Ok(ResolvedImage { digest, layers, env: manifest::environment(&json)? })
    }

    /// Searches an index and those nested in it, depth first. Returns `manifest` itself if it is not an index.
    async fn find_manifest_for_host(&mut self, mut manifest: Manifest) -> Result<Manifest, PullError> {
        let mut pending = Vec::new();
        let mut indexes = 0;
        while let Some(candidates) = manifest.digests_for_host() {
            if indexes > MAX_NESTED_INDEXES {
                return Err(Invalid.because(format_args!("it has more than {MAX_NESTED_INDEXES} nested indexes")));
            }
            indexes += 1;

            pending.extend(candidates.into_iter().rev());
            let digest = pending.pop().ok_or_else(|| manifest.missing_platform_error())?;
            check_digest(&digest)?;
            manifest = Manifest::parse(&self.fetch_manifest(&digest, Backoff::new(self.policy)).await?.json)?;
        }
        Ok(manifest)
    }

    /// Fetches the image's top-level manifest, which is an index for a multi-platform image. `digest` must come from
    /// [`Self::current_digest`].
    async fn fetch_top_manifest(&mut self, digest: &str) -> Result<FetchedManifest, PullError> {
        if let Some(fetched) = self.fetched.take().filter(|fetched| fetched.digest == digest) {
            return Ok(fetched);
        }
        match self.fetch_manifest(digest, Backoff::new(self.policy)).await {
            // Some caches know a manifest only by its tag. Their response must not be an earlier image of that tag.
            Err(error) if matches!(error.kind, NotFound | Invalid) && self.reference != digest => {
                let fetched = self.fetch_manifest(&self.reference.clone(), Backoff::new(self.policy)).await?;
                let is_current = fetched.digest == digest || fetched.reported_digest.as_deref() == Some(digest);
                is_current.then_some(fetched).ok_or(error)
            }
            fetched => fetched,
        }
    }

    /// Downloads a manifest by tag or by digest, and verifies it in the latter case.
    async fn fetch_manifest(&mut self, reference: &str, mut backoff: Backoff) -> Result<FetchedManifest, PullError> {
        let path = format!("manifests/{reference}");
        let timeout = backoff.policy.timeout;
        let (reported_digest, json) = loop {
            let attempt = async {
                let response = self.registry.send((Method::GET, &path), &manifest_headers(), timeout).await?;
                Ok((reported_digest(&response), read_body(response, timeout).await?))
            };
            match attempt.await {
                Ok(fetched) => break fetched,
                Err(failure) => backoff.wait(failure).await?,
            }
        };
        let digest = format_digest(Sha256::new_with_prefix(&json));
        if is_sha256_digest(reference) && digest != reference {
            return Err(Invalid.because(format_args!("the manifest {reference} does not match its digest")));
        }
        Ok(FetchedManifest { json, digest, reported_digest })
    }

    /// Checks that the login may download a blob from this repository, by starting to do so.
    pub(super) async fn confirm(&mut self, blob: &Blob) -> Result<(), PullError> {
        check_digest(&blob.digest)?;
        let mut backoff = Backoff::new(self.policy);
        while let Err(failure) = self.open_blob(blob, 0).await {
            backoff.wait(failure).await?;
        }
        Ok(())
    }

    /// Passes each chunk of a blob to `write`, with the number of bytes received so far. Resumes a broken transfer, and
    /// verifies the blob's size and digest.
    pub(super) async fn download(
        &mut self,
        blob: &Blob,
        mut write: impl FnMut(&[u8], u64) -> io::Result<()>,
    ) -> Result<(), PullError> {
        check_digest(&blob.digest)?;

        let mut hash = Sha256::new();
        let mut received = 0;
        let mut backoff = Backoff::new(self.policy);
        loop {
            let offset = received;
            let transfer = self.transfer(blob, offset, |chunk| {
                hash.update(chunk);
                received += chunk.len() as u64;
                write(chunk, received)
            });
            match transfer.await {
                Ok(()) => break,
                Err(failure) if failure.is_temporary && received - offset >= MIN_PROGRESS_BYTES => {
                    backoff = Backoff::new(self.policy);
                }
                Err(failure) => backoff.wait(failure).await?,
            }
        }

        (blob.digest == format_digest(hash)).then_some(()).ok_or_else(|| corrupt_blob_error(blob))
    }

    /// Makes one attempt to pass the rest of a blob, from `offset`, to `write`.
    async fn transfer(
        &mut self,
        blob: &Blob,
        offset: u64,
        mut write: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), Failure> {
        let (mut response, mut position) = match self.open_blob(blob, offset).await {
            // Some servers refuse ranges instead of ignoring them.
            Err(failure) if offset > 0 && failure.status.is_some() && !failure.is_temporary => {
                self.open_blob(blob, 0).await?
            }
            opened => opened?,
        };

        let timeout = self.policy.timeout;
        while position < blob.size {
            let chunk = tokio::time::timeout(timeout, response.chunk()).await.map_err(|_| {
                Failure::temporary(format_args!("the registry has sent nothing for {} seconds", timeout.as_secs()))
            })?;
            let chunk = chunk.map_err(Failure::broken)?;
            let chunk = chunk.ok_or_else(|| Failure::temporary("the download broke: the response ended early"))?;

            // A registry that ignores the range sends the beginning again.
            let repeated = usize::try_from(offset.saturating_sub(position)).unwrap_or(usize::MAX).min(chunk.len());
            position += chunk.len() as u64;
            if position > blob.size {
                return Err(corrupt_blob_error(blob).into());
            }
            write(&chunk[repeated..])?;
        }
        Ok(())
    }

    /// Requests a blob from `offset`. Returns the response and the position at which it starts, which may be earlier.
    async fn open_blob(&mut self, blob: &Blob, offset: u64) -> Result<(Response, u64), Failure> {
        let range = HeaderValue::try_from(format!("bytes={offset}-")).ok().filter(|_| offset > 0);
        let headers = range.map(|range| (RANGE, range)).into_iter().collect();
        let request = (Method::GET, &*format!("blobs/{}", blob.digest));
        let response = match self.registry.send(request, &headers, self.policy.timeout).await {
            Err(failure) if failure.error.kind == NotFound => return Err(missing_blob_error(blob).into()),
            response => response?,
        };
        if response.status() == StatusCode::PARTIAL_CONTENT {
            let start = range_start(&response).unwrap_or(offset);
            let wrong_range = || Failed.because("the registry sent another part of a blob than was requested").into();
            return (start <= offset).then_some((response, start)).ok_or_else(wrong_range);
        }
        if response.content_length().is_some_and(|length| length != blob.size) {
            return Err(corrupt_blob_error(blob).into());
        }
        Ok((response, 0))
    }
}

fn manifest_headers() -> HeaderMap {
    HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(manifest::MEDIA_TYPES))])
}

fn reported_digest(response: &Response) -> Option<String> {
    let digest = response.headers().get("docker-content-digest")?.to_str().ok()?;
    is_sha256_digest(digest).then(|| digest.to_owned())
}

fn range_start(response: &Response) -> Option<u64> {
    let range = response.headers().get(CONTENT_RANGE)?.to_str().ok()?;
    range.strip_prefix("bytes ")?.split_once('-')?.0.parse().ok()
}

pub(super) fn format_digest(hash: Sha256) -> String {
    format!("sha256:{}", hex::encode(hash.finalize()))
}

fn corrupt_blob_error(blob: &Blob) -> PullError {
    Invalid.because(format_args!("the blob {} is corrupt: it does not have that digest and size", blob.digest))
}

fn missing_blob_error(blob: &Blob) -> PullError {
    Invalid.because(format_args!("its repository does not contain the blob {} (HTTP 404)", blob.digest))
}
