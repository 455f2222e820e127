//! Tests the lookups and the downloader against a mock registry, with skopeo as the reference for what can be pulled.
//! `tests/cli/scripts/images` covers the processes, the store and real registries.

mod conformance;
mod faults;
mod mock;
mod quirks;

use std::collections::HashSet;
use std::time::Duration;

use remuda_wire::image::ImageName;
use rustls::pki_types::CertificateDer;

use super::PullError;
use super::download::{self, DownloaderReply, Request};
use super::lookups::{AskDownloader, LookupKey, TagLookupCache};
use super::registry::{Registry, RetryPolicy};
use super::repository::Repository;
use mock::{MockRegistry, REPOSITORY};

/// Retries without waiting, and never times out on a slow machine.
const POLICY: RetryPolicy = RetryPolicy {
    timeout: Duration::from_secs(600),
    retries: 4,
    first_delay: Duration::ZERO,
    window: Duration::from_secs(600),
};

/// A downloader in the test's own process.
struct Downloader {
    repository: Repository,
    fallback_policy: RetryPolicy,
}

impl AskDownloader for Downloader {
    async fn ask(&mut self, request: &Request) -> Result<DownloaderReply, PullError> {
        download::execute(&mut self.repository, request, self.fallback_policy, |_, _| Ok(())).await
    }
}

/// The result of a successful pull.
#[derive(Debug, PartialEq, Eq)]
enum Pulled {
    /// The registry has confirmed this version of the image.
    Current(u8),
    /// The registry was unavailable, and this version was remembered.
    Remembered(u8),
}

/// A host that pulls from its own mock registry, which starts with version 1 of the image.
struct TestHost {
    registry: MockRegistry,
    /// The registry's host and certificate, if pulls use TLS.
    tls: Option<(String, CertificateDer<'static>)>,
    /// The digest that the last pull would show to its job.
    pulled_digest: String,
    lookups: TagLookupCache,
    stored_layers: HashSet<String>,
    login: Option<(String, String)>,
    policy: RetryPolicy,
    fallback_policy: RetryPolicy,
}

impl TestHost {
    async fn new() -> Self {
        let registry = MockRegistry::start().await;
        registry.push(1);
        Self {
            registry,
            tls: None,
            pulled_digest: String::new(),
            lookups: TagLookupCache::default(),
            stored_layers: HashSet::new(),
            login: Some(("ann".to_owned(), "secret".to_owned())),
            policy: POLICY,
            fallback_policy: POLICY,
        }
    }

    async fn with_cached_image() -> Self {
        let mut host = Self::new().await;
        assert_eq!(host.pull().await, Ok(Pulled::Current(1)));
        host
    }

    fn name(&self) -> ImageName {
        let host = self.tls.as_ref().map_or_else(|| self.registry.host(), |(host, _)| host.clone());
        format!("{host}/{REPOSITORY}:1").parse().unwrap()
    }

    /// Pulls the image. If it needs a new layer, it confirms the stored ones, as a pull from another repository would.
    async fn pull(&mut self) -> Result<Pulled, PullError> {
        let name = self.name();
        let trusted = self.tls.iter().map(|(_, certificate)| certificate.clone()).collect();
        let registry = Registry::new(name.registry(), REPOSITORY, self.login.clone(), trusted)?;
        let repository = Repository::new(registry, "1".to_owned(), self.policy);
        let mut downloader = Downloader { repository, fallback_policy: self.fallback_policy };
        let key = LookupKey::new(name.registry(), &name, self.login.as_ref());
        let (image, outage) = self.lookups.resolve(key, &name, &mut downloader).await?;
        if !image.layers.iter().all(|blob| self.stored_layers.contains(&blob.digest)) {
            for blob in &image.layers {
                let request =
                    if self.stored_layers.contains(&blob.digest) { Request::Confirm } else { Request::Download };
                downloader.ask(&request(blob.clone())).await?;
                self.stored_layers.insert(blob.digest.clone());
            }
        }
        self.pulled_digest = image.digest;
        let version = image.env["VERSION"].parse().unwrap();
        Ok(if outage.is_some() { Pulled::Remembered(version) } else { Pulled::Current(version) })
    }

    /// Returns `true` if skopeo can copy the image, or `None` if it is not installed.
    async fn skopeo_can_pull(&self) -> Option<bool> {
        let home = tempfile::tempdir().unwrap();
        let mut skopeo = tokio::process::Command::new("skopeo");
        skopeo.env_clear().env("PATH", std::env::var_os("PATH")?).env("HOME", home.path());
        // As root, skopeo would keep its cache in /var/lib.
        skopeo.env("_CONTAINERS_ROOTLESS_UID", "1").env("XDG_RUNTIME_DIR", home.path()).kill_on_drop(true);
        skopeo.args(["--insecure-policy", "copy", "--src-tls-verify=false", "--src-creds=ann:secret"]);
        skopeo.arg(format!("docker://{}", self.name())).arg(format!("dir:{}/image", home.path().display()));
        let output = tokio::time::timeout(POLICY.timeout, skopeo.output()).await.expect("skopeo must exit");
        if output.is_err() {
            assert!(std::env::var_os("CI").is_none(), "CI must have skopeo");
            eprintln!("skipped: the comparison with skopeo, which is not installed");
        }
        Some(output.ok()?.status.success())
    }
}
