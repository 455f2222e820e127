//! Provides short paths to a job's directories.
//!
//! The path of a Unix socket is limited to 107 bytes, and programs create sockets below `TMPDIR`, `HOME` and
//! `XDG_RUNTIME_DIR`. These paths therefore must not contain pool and worker names.
//!
//! ```text
//! /run/remuda/{work, home, run, tmp}                       fixed paths, for jobs whose paths need not be valid on the
//!                                                          host
//! <state>/l/<tag>  ──> workers/<pool.worker>/leases        HOME=<state>/l/<tag>/<epoch>/home
//! <state>/t/<tag>  ──> workers/<pool.worker>/tmp           TMPDIR=<state>/t/<tag>/<epoch>
//! leases/c-<cache> ──> <epoch>                             HOME=<state>/l/<tag>/c-<cache>/home, if the job has a cache
//! <state>/l/<user> ──> the current job's HOME              the home in /etc/passwd, if the host has no namespaces
//! ```
//!
//! The fixed paths are the same for every job on every host. Compilers embed the working directory in their output, so
//! their caches hit only if it stays the same. The paths are not below `/tmp`, because install scripts often end with
//! `rm -rf /tmp/*`.
//!
//! The other paths are symlinks on the host, so a program outside the job finds the same directory, such as a Docker
//! daemon that is asked to mount `$HOME/.m2`. Inside the job's mount namespace they are real directories, because
//! programs resolve symlinks before they create a socket. The links hold no data and last as long as the state
//! directory.
//!
//! Build directories and virtual environments record their own path, so a cache must come back where it was. A job with
//! a cache therefore gets paths that are named after the cache instead of the epoch. They differ between caches, so
//! that a container that one team has left behind cannot restart into another team's job. Cleaning removes this link.
//!
//! # Invariants
//!
//! * The agent never follows these links, because a job that runs as the agent's user may have changed them.

use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::{fs, io};

use remuda_daemon::files;

use super::{LeasePaths, WorkerPaths};
use crate::sandbox::{self, user_names};

/// The parent of the fixed paths at which jobs see their directories. On the host, they are empty mount points.
const FIXED_PATHS_DIR: &str = "/run/remuda";

/// The possible lengths of a link's name. The shortest one that does not collide with another worker's link is used.
const LINK_NAME_LENGTHS: std::ops::RangeInclusive<usize> = 4..=64;

/// The name prefix of the symlinks, in a worker's `leases` directory, that let all jobs of one cache see their
/// directories at the same path.
pub(crate) const CACHE_LINK_PREFIX: &str = "c-";
/// The number of hexadecimal digits in the name of a cache's symlink. They come from the hash of the cache's name.
const CACHE_LINK_DIGITS: usize = 16;

/// The paths at which a job sees its directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ShortPaths {
    pub(crate) work: PathBuf,
    pub(crate) home: PathBuf,
    pub(crate) run: PathBuf,
    pub(crate) tmp: PathBuf,
    /// Each short path, paired with the real directory that it stands for.
    pub(crate) ends: Vec<(PathBuf, PathBuf)>,
}

impl ShortPaths {
    /// Chooses the paths at which a job sees its working, home, runtime and temporary directories. `links` holds pairs
    /// of a short alias and a real path. Each directory gets its first alias, or its real path if it has none.
    pub(crate) fn from_links(links: Vec<(PathBuf, PathBuf)>, lease: &LeasePaths) -> Self {
        let path = |directory: PathBuf| {
            let end = links.iter().find(|(_, real_path)| *real_path == directory);
            end.map_or(directory, |(end, _)| end.clone())
        };
        let [work, home, run, tmp] = [lease.work(), lease.home(), lease.run(), lease.tmp()].map(path);
        Self { work, home, run, tmp, ends: links }
    }
}

impl LeasePaths {
    /// Returns short alternative paths to the job's directories, creating them if needed. Falls back to the real paths
    /// if that fails.
    pub(crate) fn short_paths(&self) -> ShortPaths {
        static HAS_LOGGED_WARNING: Once = Once::new();
        let mut links = Vec::new();
        if self.roots.can_use_fixed_paths() {
            match self.fixed_paths() {
                Ok(same) => links.extend(same),
                Err(error) => HAS_LOGGED_WARNING.call_once(|| {
                    tracing::warn!(%error, "cannot give jobs fixed paths, so compiler caches will miss");
                }),
            }
        }

        match (self.create_short_link("l", "leases"), self.create_short_link("t", "tmp")) {
            (Ok(leases), Ok(temporaries)) => {
                let epoch = self.epoch.to_string();
                let lease = leases.join(&epoch);
                links.extend([
                    (lease.join("home"), self.home()),
                    (lease.join("run"), self.run()),
                    (temporaries.join(&epoch), self.tmp()),
                ]);
            }
            (Err(error), _) | (_, Err(error)) => {
                let worker = self.roots.worker();
                tracing::warn!(
                    worker,
                    %error,
                    "cannot create short paths for a job; its programs may fail to create Unix sockets"
                );
            }
        }
        ShortPaths::from_links(links, self)
    }

    /// Returns the paths at which a job sees its directories when it uses the named cache. If jobs have their own
    /// namespaces, all jobs that use this cache on this worker get the same working and home directory paths.
    pub(crate) fn short_paths_for_cache(&self, cache: &str) -> ShortPaths {
        let paths = self.short_paths();
        if cache.is_empty() || !self.roots.host.capabilities().namespaces || paths.work != self.work() {
            return paths;
        }
        match self.create_cache_link(cache) {
            Ok(link) => {
                let stable = vec![(link.join("work"), self.work()), (link.join("home"), self.home())];
                ShortPaths::from_links([stable, paths.ends].concat(), self)
            }
            Err(error) => {
                let worker = self.roots.worker();
                tracing::warn!(worker, %error, "cannot give a job's cache its earlier path; cached builds may fail");
                paths
            }
        }
    }

    /// Creates a symlink to this lease's directory, with a name derived from `cache`. Returns a short path that leads
    /// through that symlink.
    fn create_cache_link(&self, cache: &str) -> io::Result<PathBuf> {
        let name = format!("{CACHE_LINK_PREFIX}{}", &blake3::hash(cache.as_bytes()).to_hex()[..CACHE_LINK_DIGITS]);
        let link = self.roots.leases().join(&name);
        // The link exists if an earlier attempt to start the job has failed. Any other problem makes `symlink` fail.
        let _ = fs::remove_file(&link);
        symlink(self.epoch.to_string(), link)?;
        Ok(self.create_short_link("l", "leases")?.join(name))
    }

    fn fixed_paths(&self) -> io::Result<Vec<(PathBuf, PathBuf)>> {
        let directories = [("work", self.work()), ("home", self.home()), ("run", self.run()), ("tmp", self.tmp())];
        let links = directories.into_iter().map(|(name, directory)| {
            let end = Path::new(FIXED_PATHS_DIR).join(name);
            files::make_private_folder(&end).map(|()| (end, directory))
        });
        let links = links.collect::<io::Result<_>>()?;
        if fs::metadata(FIXED_PATHS_DIR)?.mode() & 0o001 == 0 {
            let message = format!("{FIXED_PATHS_DIR} is not accessible to other users");
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
        }
        Ok(links)
    }

    /// Returns the path of a symlink with a short name that points to the worker's subdirectory named `part`. The link
    /// is created, if it is missing, in the subdirectory `directory` of the agent's state directory.
    fn create_short_link(&self, directory: &str, part: &str) -> io::Result<PathBuf> {
        let directory = self.roots.host.state.join(directory);
        let target = Path::new("../workers").join(&*self.roots.name).join(part);
        match fs::create_dir(&directory) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        if self.roots.uid.is_some() {
            sandbox::make_traversable(&directory)?;
        }

        // Workers' hashes can share a prefix, so try a longer name if the link belongs to another worker.
        let hash = blake3::hash(self.roots.name.as_bytes()).to_hex();
        for length in LINK_NAME_LENGTHS {
            let link = directory.join(&hash[..length]);
            match symlink(&target, &link) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
            if fs::read_link(&link).is_ok_and(|existing| existing == target) {
                return Ok(link);
            }
        }

        Err(io::Error::other(format!(
            "cannot create a short link in {}: all candidate names are taken",
            directory.display()
        )))
    }
}

impl WorkerPaths {
    /// Names the worker's dedicated user in the host's /etc/passwd if the host refuses to create the namespaces in
    /// which a job would get its own copy. The entry's home directory is a link, which is pointed at `home`.
    pub(crate) fn name_user_on_host(&self, home: Option<&Path>) {
        let lacks_namespaces = self.host.switches.allows("namespaces") && !self.host.capabilities().namespaces;
        let Some(uid) = self.uid.filter(|_| lacks_namespaces) else { return };
        let link = self.host.state.join("l").join(user_names::user_name(Some(uid)));

        let linked = home.map_or(Ok(()), |home| {
            let _ = fs::remove_file(&link);
            symlink(home, &link)
        });
        if let Err(error) = linked.and_then(|()| user_names::add_user_to_host(uid, &link)) {
            let worker = self.worker();
            tracing::warn!(worker, %error, "cannot add the jobs' user to /etc/passwd, so programs such as ssh will fail");
        }
    }

    /// Returns `true` if the worker's jobs have their own namespaces and user, and no supplementary groups.
    ///
    /// A group such as `docker` would let them pass paths to a daemon, which resolves them on the host.
    fn can_use_fixed_paths(&self) -> bool {
        let has_view = self.uid.is_some() && self.host.capabilities().namespaces;
        has_view && self.host.job_defaults().groups(&self.worker).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use crate::host::fixtures::TestHost;

    #[test]
    fn paths_are_short_regardless_of_pool_and_worker_names() {
        let bench = TestHost::uncontained(&[]);
        let host = bench.roots.host();
        let name = |letter: &str| format!("pools/{0}/workers/{0}", letter.repeat(63));
        let ways = ["a", "b"].map(|letter| host.roots(&name(letter)).unwrap().lease(u64::MAX).short_paths());
        for ways in &ways {
            for path in [&ways.home, &ways.run, &ways.tmp] {
                let length = path.as_os_str().len() - host.state().as_os_str().len();
                assert!(length <= 33, "{}", path.display());
            }
        }
        assert_ne!(ways[0].home, ways[1].home);
        let again = host.roots(&name("a")).unwrap().lease(u64::MAX);
        assert_eq!(again.short_paths(), ways[0]);
        std::fs::create_dir_all(again.home()).unwrap();
        assert_eq!(std::fs::canonicalize(&ways[0].home).unwrap(), again.home());
        // Simulate another user replacing the link.
        let taken = ways[0].home.ancestors().nth(2).unwrap();
        std::fs::remove_file(taken).unwrap();
        std::os::unix::fs::symlink("/", taken).unwrap();
        let round = again.short_paths();
        assert!(round.home != ways[0].home && std::fs::canonicalize(&round.home).unwrap() == again.home());
    }
}
