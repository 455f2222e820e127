//! The job key of a project, such as `web.shop-3f2a91c0`: the same in each clone of a repository, and another for each other project.
//!
//! Invariants
//! * It is the value of a label, and has nothing of a password in an address. CI systems put a new one there for each job.
//!
//! Never here: whose caches a key leads to; the cluster adds the team.

use std::path::Path;

/// Letters before the hash, so that both fit into a label.
const NAME: usize = 50;

/// Of a project with this remote, however that is reached. None for a folder on this machine.
pub(super) fn of_remote(address: &str) -> Option<String> {
    let (host, path) = match address.split_once("://") {
        Some((_, rest)) => rest.rsplit_once('@').map_or(rest, |(_, rest)| rest).split_once('/')?,
        // As for scp.
        None => address.split_once(':').filter(|(host, _)| !host.contains('/'))?,
    };
    let host = host.rsplit('@').next()?.split(':').next().filter(|host| !host.is_empty())?.to_lowercase();
    let path = path.split(['?', '#']).next()?.trim_matches('/').trim_end_matches(".git");
    Some(key(path, &blake3::hash(format!("{host}/{path}").as_bytes())))
}

/// Of one without a remote. Its name alone would mix up all that are called `backend`.
pub(super) fn of_folder(top: &Path, id: &blake3::Hash) -> String {
    key(&top.file_name().unwrap_or_default().to_string_lossy(), id)
}

/// Of what has this name, and this hash to tell it from others of the name.
pub(crate) fn key(name: &str, hash: &blake3::Hash) -> String {
    let name = plain(name, NAME);
    format!("{}-{}", if name.is_empty() { "project" } else { &name }, &hash.to_hex()[..8])
}

/// What the value of a label can have of a text.
pub(crate) fn label_value(text: &str) -> String {
    plain(text, 63)
}

/// The last so many letters, with `.` for `/`, and `-` for others that a label cannot have.
fn plain(text: &str, most: usize) -> String {
    let plain = |letter: char| match letter {
        '/' => '.',
        _ if letter.is_ascii_alphanumeric() || "-_.".contains(letter) => letter,
        _ => '-',
    };
    let text: String = text.chars().map(plain).collect();
    text[text.len().saturating_sub(most)..].trim_matches(['-', '_', '.']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_way_to_a_repository_gives_its_key() {
        let key = of_remote("https://git.example/web/shop").expect("a remote");
        assert!(key.starts_with("web.shop-"), "{key}");
        for same in [
            "git@git.example:web/shop.git",
            "ssh://git@git.example:2222/web/shop.git/",
            "https://ci-token:s3c/r@t@GIT.example/web/shop.git",
        ] {
            assert_eq!(of_remote(same).as_ref(), Some(&key), "{same}");
        }
        assert_ne!(of_remote("https://other.example/web/shop"), Some(key));
        for local in ["/srv/shop", "../a:b", "file:///srv/shop"] {
            assert_eq!(of_remote(local), None, "{local}");
        }
    }

    #[test]
    fn any_name_gives_the_value_of_a_label() {
        for name in ["/a/my project", "/a/.ö", &"x".repeat(200)] {
            let key = of_folder(Path::new(name), &blake3::hash(b""));
            assert!(remuda_wire::selector::is_value(&key), "{key}");
        }
    }
}
