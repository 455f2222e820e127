//! Parses an image's index, manifest and configuration, and checks that this host can use the image.

use std::collections::BTreeMap;

use remuda_wire::image::is_sha256_digest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::PullError;
use super::PullErrorKind::Invalid;
use crate::config::is_reserved_variable;

/// The kinds of manifests that [`Manifest`] can hold, as the value of an `Accept` header.
pub(super) const MEDIA_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json";

mod limits {
    /// The maximum number of layers in an image. Docker allows fewer, and their names must fit in an overlay's mount
    /// options.
    pub(super) const MAX_LAYERS: usize = 128;
    /// The maximum size of an image's configuration, which includes its build history.
    pub(super) const MAX_CONFIG_BYTES: u64 = 8 << 20;
    /// The maximum total size of an image's environment variables. It equals the kernel's limit for a single variable.
    pub(super) const MAX_ENV_BYTES: usize = 128 << 10;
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
pub(super) struct Manifest {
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

impl Descriptor {
    /// Returns `false` for an entry of an unknown type, which the reader of an index must ignore.
    fn is_manifest(&self) -> bool {
        self.media_type.is_empty() || MEDIA_TYPES.split(", ").any(|known| known == self.media_type)
    }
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

impl Manifest {
    pub(super) fn parse(json: &[u8]) -> Result<Self, PullError> {
        parse(json, "manifest")
    }

    /// Returns the digests of the entries that may suit this host, best first, or `None` if this is not an index.
    pub(super) fn digests_for_host(&self) -> Option<Vec<String>> {
        let host = Platform::of_host().name();
        let mut entries: Vec<_> = self.manifests.as_ref()?.iter().filter(|entry| entry.is_manifest()).collect();
        entries.retain(|entry| entry.platform.as_ref().is_none_or(|platform| platform.name() == host));
        // The lowest variant needs the fewest CPU features. An entry without a platform is for any, and comes last.
        entries.sort_by_key(|&entry| (entry.platform.is_none(), entry.platform.as_ref().map(|it| &it.variant)));
        Some(entries.into_iter().map(|entry| entry.blob.digest.clone()).collect())
    }

    /// Returns the error for an index that has no entry for this host.
    pub(super) fn missing_platform_error(&self) -> PullError {
        let entries = self.manifests.iter().flatten().filter(|entry| entry.is_manifest());
        let offered: Vec<_> = entries.filter_map(|entry| entry.platform.as_ref()).collect();
        if offered.is_empty() { Invalid.because("its index lists no image") } else { wrong_platform_error(&offered) }
    }

    /// Returns the blobs of the image's configuration and of its layers.
    pub(super) fn into_blobs(self) -> Result<(Blob, Vec<Blob>), PullError> {
        let (Some(config), Some(layers)) = (self.config, self.layers) else {
            return Err(Invalid.because("its manifest is not that of an OCI image or of a Docker image of schema 2"));
        };
        let layers = check_layers(layers)?;
        if config.blob.size > limits::MAX_CONFIG_BYTES {
            return Err(Invalid.because("its configuration is larger than 8 MiB"));
        }
        Ok((config.blob, layers))
    }
}

/// Returns the environment variables in an image's configuration. Fails if the image is for another platform.
pub(super) fn environment(config_json: &[u8]) -> Result<BTreeMap<String, String>, PullError> {
    let ImageConfig { platform, config } = parse(config_json, "configuration")?;
    if !platform.architecture.is_empty() && platform.name() != Platform::of_host().name() {
        return Err(wrong_platform_error(&[&platform]));
    }
    parse_env(&config.and_then(|config| config.env).unwrap_or_default())
}

fn wrong_platform_error(offered: &[&Platform]) -> PullError {
    // Build attestations are listed as the platform unknown/unknown.
    let names: Vec<_> = offered.iter().filter(|platform| platform.os != "unknown").map(|it| it.name()).collect();
    Invalid.because(format_args!("it is built for {}, not for {}", names.join(", "), Platform::of_host().name()))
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

pub(super) fn check_digest(digest: &str) -> Result<(), PullError> {
    is_sha256_digest(digest).then_some(()).ok_or_else(|| Invalid.because("it has a digest that is not SHA-256"))
}
