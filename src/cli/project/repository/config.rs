//! Reads the user's git configuration, and builds the job's `.git/config` by copying a fixed list of harmless settings.

use super::refs::Refs;
use crate::error::Failure;
use crate::project::git::Git;

/// The settings that are copied, because they change what git reports or are needed to commit. None of them can hold a
/// secret or name a program.
const COPIED_SETTINGS: [&str; 10] = [
    "core.autocrlf",
    "core.eol",
    "core.filemode",
    "core.quotepath",
    "core.safecrlf",
    "core.symlinks",
    "core.whitespace",
    "diff.renames",
    "user.email",
    "user.name",
];

/// The settings that apply to a repository, in increasing order of precedence.
pub(super) struct Config(Vec<(String, String)>);

impl Config {
    pub(super) fn read(git: &Git) -> Result<Self, Failure> {
        let listed = git.stdout(&["config", "--list", "-z"], b"")?;
        let listed = String::from_utf8_lossy(&listed);
        let settings = listed.split_terminator('\0').map(|line| line.split_once('\n').unwrap_or((line, "true")));
        Ok(Self(settings.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()))
    }

    pub(super) fn values(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.values(key).last()
    }

    /// Returns each SUBSECTION for which `section.SUBSECTION.name` is set.
    fn subsections(&self, section: &str, name: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(move |(key, _)| {
            key.strip_prefix(section)?.strip_prefix('.')?.strip_suffix(name)?.strip_suffix('.')
        })
    }

    /// Returns the remotes from which a partial clone fetches the objects that it lacks.
    fn promisor_remotes(&self) -> impl Iterator<Item = &str> {
        let is_enabled = |remote: &&str| self.get(&format!("remote.{remote}.promisor")) != Some("false");
        self.subsections("remote", "promisor").filter(is_enabled).chain(self.get("extensions.partialclone"))
    }

    pub(super) fn is_partial_clone(&self) -> bool {
        self.promisor_remotes().next().is_some()
    }

    /// Returns `true` if a filter such as Git LFS is configured.
    pub(super) fn has_filters(&self) -> bool {
        self.subsections("filter", "clean").chain(self.subsections("filter", "process")).next().is_some()
    }

    /// Returns the size of an object ID in bytes.
    pub(super) fn object_id_bytes(&self) -> usize {
        if self.get("extensions.objectformat") == Some("sha256") { 32 } else { 20 }
    }

    /// Returns the text of the job's `.git/config`.
    pub(super) fn for_job(&self, git: &Git, refs: &Refs) -> String {
        let mut text = String::new();
        let mut set = |key: &str, value: &str| text.push_str(&format_setting(key, value));
        let format = self.get("extensions.objectformat").filter(|format| *format != "sha1");
        set("core.repositoryformatversion", if format.is_some() { "1" } else { "0" });
        format.into_iter().for_each(|format| set("extensions.objectformat", format));
        set("core.bare", "false");
        // Repacking would make the next run send the history again.
        set("gc.auto", "0");
        set("maintenance.auto", "false");
        // The default length of abbreviated IDs, as in `git describe`, depends on the number of objects.
        if let Some(short) = git.value(&["rev-parse", "--short", &"0".repeat(2 * self.object_id_bytes())]) {
            set("core.abbrev", &short.len().to_string());
        }

        let mut keys = Vec::from(COPIED_SETTINGS.map(str::to_owned));
        let mut url_keys = Vec::new();
        for remote in &refs.remotes {
            url_keys.push(format!("remote.{remote}.url"));
            keys.extend(["fetch", "partialclonefilter"].map(|name| format!("remote.{remote}.{name}")));
            if self.promisor_remotes().any(|promisor| promisor == remote) {
                set(&format!("remote.{remote}.promisor"), "true");
            }
        }
        for branch in refs.branches() {
            // A branch's remote may also be a URL, which is left out.
            let remote = self.get(&format!("branch.{branch}.remote"));
            if remote.is_some_and(|remote| remote == "." || refs.remotes.contains(remote)) {
                keys.extend(["remote", "merge"].map(|name| format!("branch.{branch}.{name}")));
            }
        }
        for submodule in self.subsections("submodule", "url") {
            url_keys.push(format!("submodule.{submodule}.url"));
            keys.extend(["active", "ignore"].map(|name| format!("submodule.{submodule}.{name}")));
        }
        for key in keys {
            self.values(&key).for_each(|value| set(&key, value));
        }
        for key in url_keys {
            self.values(&key).filter_map(without_credentials).for_each(|url| set(&key, &url));
        }
        text
    }
}

/// Formats one setting as a section of a configuration file.
fn format_setting(key: &str, value: &str) -> String {
    let quote = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"));
    let (section, name) = key.rsplit_once('.').unwrap_or_default();
    match section.split_once('.') {
        Some((section, subsection)) => format!("[{section} {}]\n\t{name} = {}\n", quote(subsection), quote(value)),
        None => format!("[{section}]\n\t{name} = {}\n", quote(value)),
    }
}

/// Removes the credentials and the query from a remote's URL. Returns `None` if they cannot be told from the rest, as
/// in the address of a remote helper.
fn without_credentials(url: &str) -> Option<String> {
    if url.split('/').next().is_some_and(|start| start.contains("::") && !start.contains('[')) {
        return None;
    }
    let Some((scheme, rest)) = url.split_once("://") else {
        // This is a local path or `user@host:path`, neither of which has a place for a password.
        return url.rsplit_once('@').is_none_or(|(user, _)| !user.contains(':')).then(|| url.to_owned());
    };
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    if path.contains('@') {
        return None;
    }
    let path = path.split(['?', '#']).next()?;
    Some(match authority.rsplit_once('@') {
        // Except with SSH, the user name is often a token.
        Some((user, host)) if scheme == "ssh" => format!("ssh://{}@{host}{path}", user.split(':').next()?),
        Some((_, host)) => format!("{scheme}://{host}{path}"),
        None => format!("{scheme}://{authority}{path}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_lose_their_credentials() {
        for (url, expected) in [
            ("https://ci:secret@git.example/web/shop.git", Some("https://git.example/web/shop.git")),
            ("https://secret@git.example:8443/shop", Some("https://git.example:8443/shop")),
            ("https://ci:se@cret@git.example/shop?token=secret#x", Some("https://git.example/shop")),
            ("ssh://git:secret@git.example/shop", Some("ssh://git@git.example/shop")),
            ("git@git.example:web/shop.git", Some("git@git.example:web/shop.git")),
            ("/srv/shop", Some("/srv/shop")),
            ("https://ci:se/cret@git.example/shop", None),
            ("ci:secret@git.example:shop", None),
            ("ext::sshpass -p secret ssh git.example %S shop", None),
        ] {
            assert_eq!(without_credentials(url).as_deref(), expected, "{url}");
        }
    }
}
