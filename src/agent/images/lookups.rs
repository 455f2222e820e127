//! Finds out which image a name refers to, and remembers the registries' responses for the next job and for outages.
//!
//! A lookup has two steps: checking the name's current digest, and reading that image's manifests if the digest is new.
//!
//! # Invariants
//!
//! * Only a failure of the first step falls back to a remembered image, and only for the login that was given it.
//! * An image is never the fallback once any later response has reported another digest for its name.

use std::collections::HashMap;
use std::time::Instant;

use parking_lot::Mutex;
use remuda_wire::image::ImageName;

use super::PullError;
use super::PullErrorKind::{Failed, Unavailable};
use super::download::{DownloaderReply, Request};
use super::manifest::ResolvedImage;
use super::registry::Challenge;

mod limits {
    use std::time::Duration;

    /// How long access to an image that is named by its digest is granted without asking the registry again.
    pub(super) const ACCESS_RECHECK_INTERVAL: Duration = Duration::from_secs(5 * 60);
    /// The maximum age of a cached image lookup that may still be used while the container registry is unavailable.
    pub(super) const MAX_RESPONSE_AGE: Duration = Duration::from_secs(24 * 3600);
    /// The maximum number of cached image lookups, which bounds the agent's memory use.
    pub(super) const MAX_RESPONSES: usize = 256;
}

/// Sends requests to the helper process that downloads an image from its registry.
pub(super) trait AskDownloader {
    /// Sends a request to the downloader, and returns its final reply.
    fn ask(&mut self, request: &Request) -> impl Future<Output = Result<DownloaderReply, PullError>> + Send;
}

/// Identifies a registry, an image's name and a login, without revealing the password.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LookupKey(blake3::Hash);

impl LookupKey {
    pub(super) fn new(registry: &str, name: &ImageName, login: Option<&(String, String)>) -> Self {
        Self(blake3::hash(serde_json::json!([registry, name.to_string(), login]).to_string().as_bytes()))
    }
}

/// The cached result of asking a container registry about one image name with one login.
#[derive(Clone)]
struct CachedTagLookup {
    name: ImageName,
    asked_at: Instant,
    /// The digest that the registry reported. It differs from the image's own if the registry rewrites manifests.
    digest: String,
    /// The image with that digest, or `None` if it has not been read yet or the registry has since refused the login.
    image: Option<ResolvedImage>,
    /// The registry's authentication challenge. Reusing it saves one request in the next lookup.
    challenge: Option<Challenge>,
}

/// A cache of the image that each name last referred to, by container registry and login.
#[derive(Default)]
pub(super) struct TagLookupCache(Mutex<HashMap<LookupKey, CachedTagLookup>>);

impl TagLookupCache {
    /// Returns the image that a name refers to. If the registry is unavailable and an earlier result is cached, returns
    /// that image together with the registry's error.
    pub(super) async fn resolve(
        &self,
        key: LookupKey,
        name: &ImageName,
        downloader: &mut impl AskDownloader,
    ) -> Result<(ResolvedImage, Option<PullError>), PullError> {
        let last = self.usable(key);
        if let Some(CachedTagLookup { asked_at, image: Some(image), .. }) = &last
            && name.digest().is_some()
            && asked_at.elapsed() < limits::ACCESS_RECHECK_INTERVAL
        {
            return Ok((image.clone(), None));
        }

        let asked_at = Instant::now();
        let has_fallback = last.as_ref().is_some_and(|last| last.image.is_some());
        let request = Request::Check { has_fallback, challenge: last.as_ref().and_then(|last| last.challenge.clone()) };
        let (digest, challenge) = match downloader.ask(&request).await {
            Ok(DownloaderReply::Checked { digest, challenge }) => (digest, challenge),
            Ok(reply) => return Err(unexpected_reply_error(&reply)),
            Err(error) => {
                self.update(key, |last| {
                    // The token service may have moved.
                    last.challenge = None;
                    last.image.take_if(|_| error.kind != Unavailable);
                });
                // Another job may have learned in the meantime that the tag has moved.
                return self.last_image(key).map(|image| (image, Some(error.clone()))).ok_or(error);
            }
        };

        // Record the digest before resolving it, so that no job falls back to the old image once the tag has moved.
        let image = last.filter(|last| last.digest == digest).and_then(|last| last.image);
        self.insert(
            key,
            CachedTagLookup { name: name.clone(), asked_at, digest: digest.clone(), image: image.clone(), challenge },
        );
        if let Some(image) = image {
            return Ok((image, None));
        }

        let image = match downloader.ask(&Request::Resolve { digest: digest.clone() }).await? {
            DownloaderReply::Resolved(image) => image,
            reply => return Err(unexpected_reply_error(&reply)),
        };
        self.update(key, |last| {
            if last.digest == digest {
                last.image = Some(image.clone());
            }
        });
        Ok((image, None))
    }

    /// Returns the cached result of the last lookup of the image name and login in `key`. Returns `None` if there is
    /// none, or if it is too old or known to be outdated.
    pub(super) fn last_image(&self, key: LookupKey) -> Option<ResolvedImage> {
        self.usable(key)?.image
    }

    /// Returns the digest from the most recent lookup of this image name, with any login. Unless the image's manifest
    /// has been downloaded, this is only what the container registry reported, and is unverified.
    pub(super) fn last_digest(&self, name: &ImageName) -> Option<String> {
        newest(&self.0.lock(), name)
            .map(|lookup| lookup.image.as_ref().map_or(&lookup.digest, |image| &image.digest).clone())
    }

    fn usable(&self, key: LookupKey) -> Option<CachedTagLookup> {
        let lookups = self.0.lock();
        let lookup = lookups.get(&key).filter(|lookup| lookup.asked_at.elapsed() < limits::MAX_RESPONSE_AGE)?;
        (newest(&lookups, &lookup.name)?.digest == lookup.digest).then(|| lookup.clone())
    }

    fn update(&self, key: LookupKey, change: impl FnOnce(&mut CachedTagLookup)) {
        if let Some(lookup) = self.0.lock().get_mut(&key) {
            change(lookup);
        }
    }

    /// Caches the result of an image lookup, unless the cache already has the result of a lookup that started later.
    /// Evicts the oldest entry if the cache is full.
    fn insert(&self, key: LookupKey, lookup: CachedTagLookup) {
        let mut lookups = self.0.lock();
        if lookups.get(&key).is_none_or(|known| known.asked_at <= lookup.asked_at) {
            lookups.insert(key, lookup);
        }
        if lookups.len() > limits::MAX_RESPONSES
            && let Some(oldest) = lookups.iter().min_by_key(|(_, lookup)| lookup.asked_at).map(|(key, _)| *key)
        {
            lookups.remove(&oldest);
        }
    }
}

fn newest<'a>(lookups: &'a HashMap<LookupKey, CachedTagLookup>, name: &ImageName) -> Option<&'a CachedTagLookup> {
    lookups.values().filter(|lookup| lookup.name == *name).max_by_key(|lookup| lookup.asked_at)
}

fn unexpected_reply_error(reply: &DownloaderReply) -> PullError {
    Failed.because(format_args!("the downloader replied with {reply:?}"))
}
