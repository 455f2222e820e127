//! Derives a project's job key, such as `web.shop-3f2a91c0`, the label that lets its jobs share caches. All clones of a
//! repository get the same key, and different projects get different keys.
//!
//! # Invariants
//!
//! * The key is a valid label value.
//! * The key does not depend on credentials in the remote URL, which CI systems change for every job.

use std::path::Path;

use remuda_daemon::labels::build_job_key;

/// Derives a project's cache key from its git remote URL, regardless of protocol or credentials. Returns `None` if the
/// remote is a local path.
pub(super) fn from_remote(address: &str) -> Option<String> {
    let (host, path) = match address.split_once("://") {
        Some((_, rest)) => rest.rsplit_once('@').map_or(rest, |(_, rest)| rest).split_once('/')?,
        // This is the scp-like form, `user@host:path`.
        None => address.split_once(':').filter(|(host, _)| !host.contains('/'))?,
    };
    let host = host.rsplit('@').next()?.split(':').next().filter(|host| !host.is_empty())?.to_lowercase();
    let path = path.split(['?', '#']).next()?.trim_matches('/').trim_end_matches(".git");
    Some(build_job_key(path, &blake3::hash(format!("{host}/{path}").as_bytes()).to_hex()))
}

/// Derives the cache key of a project that has no git remote from its directory. The hash `id` keeps apart projects
/// with a common name such as `backend`.
pub(super) fn from_directory(top: &Path, id: &blake3::Hash) -> String {
    build_job_key(&top.file_name().unwrap_or_default().to_string_lossy(), &id.to_hex())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_urls_of_a_repository_give_the_same_key() {
        let key = from_remote("https://git.example/web/shop").unwrap();
        assert!(key.starts_with("web.shop-"), "{key}");
        for same in [
            "git@git.example:web/shop.git",
            "ssh://git@git.example:2222/web/shop.git/",
            "https://ci-token:s3c/r@t@GIT.example/web/shop.git",
        ] {
            assert_eq!(from_remote(same).as_ref(), Some(&key), "{same}");
        }
        assert_ne!(from_remote("https://other.example/web/shop"), Some(key));
        for local in ["/srv/shop", "../a:b", "file:///srv/shop"] {
            assert_eq!(from_remote(local), None, "{local}");
        }
    }

    #[test]
    fn any_name_gives_a_valid_label_value() {
        for name in ["/a/my project", "/a/.ö", &"x".repeat(200)] {
            let key = from_directory(Path::new(name), &blake3::hash(b""));
            assert!(remuda_wire::selector::is_value(&key), "{key}");
        }
    }
}
