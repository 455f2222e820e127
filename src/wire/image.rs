//! Parses the names of container images, and matches them against a pool's allowlist.
//!
//! Names are normalized as Docker does it: `python` is `docker.io/library/python:latest`. Replicas, agents and clients
//! all use this module, so that they agree on which image a name refers to.

use std::fmt;
use std::str::FromStr;

use sha2::{Digest as _, Sha256};

/// The container registry that is assumed if an image name does not start with a host.
pub const DOCKER_HUB: &str = "docker.io";
/// The entry of `root.allowed_images` that allows every image.
pub const ANY_IMAGE: &str = "*";
/// The text that an agent appends to a command's `NOT_FOUND` failure if the job runs in an image.
pub const NOT_FOUND_IN_IMAGE: &str = " in the image";

/// The maximum length of a registry and repository together, as in Docker.
const MAX_REPOSITORY_BYTES: usize = 255;
/// The maximum length of a tag, from the OCI distribution specification.
const MAX_TAG_BYTES: usize = 128;
/// The maximum length of the readable part of the job label `image`. It leaves room for a hash in the 63 bytes of a
/// label value.
const LABEL_TEXT_BYTES: usize = 56;

/// The normalized name of a container image, such as `docker.io/library/python:3.12`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageName {
    registry: String,
    repository: String,
    tag: Option<String>,
    digest: Option<String>,
}

/// The reason why text is not the name of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be an image name such as python:3.12 or ghcr.io/acme/ci:41, but {0}")]
pub struct InvalidImageName(&'static str);

impl FromStr for ImageName {
    type Err = InvalidImageName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let require = |condition: bool, problem| condition.then_some(()).ok_or(InvalidImageName(problem));
        require(!text.contains("://"), "it starts with a URL scheme")?;

        let (rest, digest) = text.split_once('@').map_or((text, None), |(rest, digest)| (rest, Some(digest)));
        let (name, tag) = match rest.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (rest, None),
        };
        let (registry, path) = match name.split_once('/') {
            Some((first, path)) if looks_like_registry(first) => (normalize_registry(first), path),
            _ => (DOCKER_HUB.to_owned(), name),
        };

        require(name.len() <= MAX_REPOSITORY_BYTES, "it is longer than 255 characters")?;
        require(is_registry(&registry), "its registry is not of the form HOST or HOST:PORT")?;
        require(
            path.split('/').all(is_path_component),
            "its repository is not made of lower-case letters and digits, separated by `.`, `_`, `-` or `/`",
        )?;
        require(tag.is_none_or(is_tag), "its tag is not 1 to 128 letters, digits, `.`, `_` and `-`")?;
        require(digest.is_none_or(is_sha256_digest), "its digest is not `sha256:` and 64 hexadecimal digits")?;

        let is_official = registry == DOCKER_HUB && !path.contains('/');
        Ok(Self {
            registry,
            repository: if is_official { format!("library/{path}") } else { path.to_owned() },
            tag: tag.or(digest.is_none().then_some("latest")).map(str::to_owned),
            digest: digest.map(str::to_owned),
        })
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.repository)?;
        self.tag.iter().try_for_each(|tag| write!(f, ":{tag}"))?;
        self.digest.iter().try_for_each(|digest| write!(f, "@{digest}"))
    }
}

impl ImageName {
    /// Returns the registry's host, with its port if the name has one.
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// Returns the image's path in its registry, such as `library/python`.
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// Returns the tag, or `None` if the name has only a digest.
    pub fn tag(&self) -> Option<&str> {
        self.tag.as_deref()
    }

    /// Returns the digest, which takes precedence over the tag, or `None` if the name has none.
    pub fn digest(&self) -> Option<&str> {
        self.digest.as_deref()
    }

    /// Returns `true` if an entry of a pool's `root.allowed_images` admits this image. Entries match whole path
    /// components, so `ghcr.io/acme` does not admit `ghcr.io/acme-x/ci`.
    pub fn is_allowed_by(&self, allowed_images: &[String]) -> bool {
        let path = format!("{}/{}/", self.registry, self.repository);
        allowed_images.iter().any(|entry| entry == ANY_IMAGE || path.starts_with(&format!("{entry}/")))
    }

    /// Returns a short form of the image's name for the job label `image`, such as `python-3.12-3f2a9c`. It ends in a
    /// hash of the full name, which is not itself a valid label value.
    pub fn label_value(&self) -> String {
        let last = self.repository.rsplit('/').next().unwrap_or_default();
        let mut text = self.tag.as_ref().map_or_else(|| last.to_owned(), |tag| format!("{last}-{tag}"));
        text.truncate(LABEL_TEXT_BYTES);
        let hash = Sha256::digest(self.to_string());
        format!("{text}-{}", hex::encode(&hash[..3]))
    }
}

/// Returns `true` if `entry` is valid in `root.allowed_images`: `*`, or a normalized registry with an optional path.
pub fn is_allowlist_entry(entry: &str) -> bool {
    let registry = entry.split('/').next().unwrap_or_default();
    let is_normalized = looks_like_registry(registry) && normalize_registry(registry) == registry;
    let is_prefix = is_normalized && is_registry_with_path(entry);
    entry == ANY_IMAGE || (is_prefix && entry.len() <= MAX_REPOSITORY_BYTES)
}

/// Returns `true` if `text` has the form `HOST` or `HOST:PORT`.
pub fn is_registry(text: &str) -> bool {
    let (host, port) = text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port)));
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let is_port = |port: &str| !port.starts_with(['+', '0']) && port.parse::<u16>().is_ok();
    host.split('.').all(is_label) && port.is_none_or(is_port)
}

/// Returns `true` if `text` has the form `HOST[:PORT][/PATH]`, where the path is the start of a repository's name.
pub fn is_registry_with_path(text: &str) -> bool {
    let mut parts = text.split('/');
    parts.next().is_some_and(is_registry) && parts.all(is_path_component)
}

/// Returns `true` if `text` is `sha256:` followed by 64 lower-case hexadecimal digits.
pub fn is_sha256_digest(text: &str) -> bool {
    let is_hash = |hex: &str| hex.len() == 64 && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    text.strip_prefix("sha256:").is_some_and(is_hash)
}

fn looks_like_registry(first_component: &str) -> bool {
    first_component == "localhost" || first_component.contains(['.', ':'])
}

fn normalize_registry(registry: &str) -> String {
    match registry.to_ascii_lowercase() {
        alias if alias == "index.docker.io" || alias == "registry-1.docker.io" => DOCKER_HUB.to_owned(),
        registry => registry,
    }
}

fn is_path_component(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.starts_with(is_plain) && text.ends_with(is_plain) && text.chars().all(|c| is_plain(c) || "._-".contains(c))
}

fn is_tag(text: &str) -> bool {
    (1..=MAX_TAG_BYTES).contains(&text.len())
        && !text.starts_with(['.', '-'])
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> ImageName {
        text.parse().unwrap()
    }

    #[test]
    fn normalizes_names_like_docker() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (text, normalized) in [
            ("python", "docker.io/library/python:latest"),
            ("python:3.12", "docker.io/library/python:3.12"),
            ("index.docker.io/python:3.12", "docker.io/library/python:3.12"),
            ("acme/ci", "docker.io/acme/ci:latest"),
            ("GHCR.io/acme/a/b:V_1", "ghcr.io/acme/a/b:V_1"),
            ("localhost/ci", "localhost/ci:latest"),
            ("localhost:5000", "docker.io/library/localhost:5000"),
            ("cache:5000/ci", "cache:5000/ci:latest"),
            (&format!("ci@{digest}"), &format!("docker.io/library/ci@{digest}")),
            (&format!("ci:1@{digest}"), &format!("docker.io/library/ci:1@{digest}")),
        ] {
            assert_eq!(name(text).to_string(), normalized);
            assert_eq!(name(normalized), name(text));
        }
    }

    #[test]
    fn rejects_malformed_names() {
        let long = "a".repeat(256);
        let sha512 = format!("ci@sha512:{}", "a".repeat(128));
        let paths = ["ghcr.io/acme/../other", "ghcr.io/acme//ci", "ghcr.io/", "/ci", "a.io/ci?x=1", "a.io/%2e%2e"];
        let hosts = ["docker://ci", "user@a.io/ci", "a.io:99999/ci", "a.io:/ci", "a.io#.b.io/ci"];
        let others = ["", "Python", "ci:", "ci:-1", "ci:é", "ci 1", "ci\n", "ci@sha256:abc", &long, &sha512];
        for text in paths.into_iter().chain(hosts).chain(others) {
            assert!(text.parse::<ImageName>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn allowlist_matches_whole_components() {
        let allowed = ["docker.io/library", "ghcr.io/acme", "quay.io/one/ci", "localhost"].map(str::to_owned);
        assert!(allowed.iter().all(|entry| is_allowlist_entry(entry)));
        for text in ["python:3.12", "ghcr.io/acme/a/b", "quay.io/one/ci:7", "localhost/ci"] {
            assert!(name(text).is_allowed_by(&allowed), "{text}");
        }
        for text in ["acme/ci", "ghcr.io/acme-x/ci", "quay.io/one/ci2", "localhost:22/ci", "ghcr.io.evil.io/acme/ci"] {
            assert!(!name(text).is_allowed_by(&allowed), "{text}");
            assert!(name(text).is_allowed_by(&[ANY_IMAGE.to_owned()]), "{text}");
        }
        for entry in ["", "python", "python:3.12", "ghcr.io/", "ghcr.io/*", "ghcr.io/ci:1", "index.docker.io"] {
            assert!(!is_allowlist_entry(entry), "{entry:?}");
        }
    }

    #[test]
    fn label_values_are_valid_and_distinguish_registries() {
        assert_eq!(name("python:3.12").label_value(), "python-3.12-9f39de");
        assert_ne!(name("a.io/ci").label_value(), name("b.io/ci").label_value());
        assert!(crate::selector::is_value(&name(&format!("ci:{}", "_".repeat(128))).label_value()));
    }
}
