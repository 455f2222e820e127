//! Detects which isolation and cleanup features this host supports, by trying each of them.
//!
//! The agent reports the supported and the missing capabilities when it opens a session. Every receipt also lists the
//! missing ones, with the fallback that the agent uses for each. To test the fallbacks on a host that supports
//! everything, disable capabilities with a variable such as `REMUDA_WITHOUT=cgroup,openat2`.
//!
//! `shm` and `ipc`, the ability to remove POSIX shared memory and System V objects, are derived from other
//! capabilities. Such an object is identified only by its owner, so it can be cleaned up only if the worker has a
//! dedicated user or the job has its own namespaces.
//!
//! # Invariants
//!
//! * A capability is present only if this process has tested it successfully.
//! * The lists of present and missing capabilities are sorted, and together they always equal [`NAMES`].

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::process::PidfdFlags;

use crate::os::cgroup;
use crate::sandbox::{JobDefaults, keyrings};

/// The sorted names of all host capabilities, which are the isolation and cleanup features that the agent tests for.
pub(crate) const NAMES: &[&str] = &[
    "cgroup",
    "cgroup-kill",
    "ipc",
    "keyrings",
    "namespaces",
    "openat2",
    "own-uid",
    "pidfd",
    "root",
    "shm",
    "subreaper",
];

/// The paths at which to look for `ipcrm`. The agent's `PATH` is not used.
const IPCRM_PATHS: [&str; 3] = ["/usr/bin/ipcrm", "/bin/ipcrm", "/usr/local/bin/ipcrm"];

/// Options for opening a host: the capabilities to disable, the user ID range and the defaults for jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Switches {
    without: Vec<String>,
    uids_from: Option<u32>,
    job_defaults: JobDefaults,
}

impl Switches {
    /// Creates options that disable the named capabilities. Returns an error message if a name is unknown.
    pub(crate) fn without<'a>(names: impl IntoIterator<Item = &'a str>) -> Result<Self, String> {
        let without: Vec<String> = names.into_iter().map(str::to_owned).collect();
        match without.iter().find(|name| !NAMES.contains(&name.as_str())) {
            Some(unknown) => {
                Err(format!("`{unknown}` is not a host capability; the valid names are {}", NAMES.join(", ")))
            }
            None => Ok(Self { without, ..Self::default() }),
        }
    }

    /// Sets the first user ID for jobs.
    pub(crate) fn with_uids_from(self, uids_from: Option<u32>) -> Self {
        Self { uids_from, ..self }
    }

    /// Returns the first user ID for jobs, or `None` if the agent should pick a range.
    pub(crate) fn uids_from(&self) -> Option<u32> {
        self.uids_from
    }

    /// Sets the defaults that the operator has configured for jobs.
    pub(crate) fn with_job_defaults(self, job_defaults: JobDefaults) -> Self {
        Self { job_defaults, ..self }
    }

    pub(crate) fn job_defaults(&self) -> &JobDefaults {
        &self.job_defaults
    }

    /// Returns `true` unless the settings let jobs write to the whole host.
    pub(crate) fn protects_host(&self) -> bool {
        let shares_all = self.job_defaults.shared_paths.iter().any(|path| path == Path::new("/"));
        self.allows("own-uid") && self.allows("namespaces") && !shares_all
    }

    pub(crate) fn allows(&self, name: &str) -> bool {
        !self.without.iter().any(|absent| absent == name)
    }
}

/// The isolation and cleanup features that this host supports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Capabilities {
    /// Whether the agent runs as root.
    pub root: bool,
    /// The cgroup v2 directory in which the agent can create cgroups, if there is one.
    pub cgroup: Option<PathBuf>,
    /// Whether a whole cgroup can be killed with a single write to `cgroup.kill` (Linux 5.14).
    pub cgroup_kill: bool,
    /// Whether the kernel can resolve paths beneath a directory without following symlinks (Linux 5.6).
    pub openat2: bool,
    /// Whether processes can be signalled through a pidfd, which is safe against PID reuse (Linux 5.3).
    pub pidfd: bool,
    /// Whether a job's orphaned processes are reparented to its supervisor.
    pub subreaper: bool,
    /// Whether each worker's jobs run as a dedicated user.
    pub own_uid: bool,
    /// Whether jobs get their own mount, PID and IPC namespaces.
    pub namespaces: bool,
    /// Whether a job's System V IPC objects can be removed.
    pub ipc: bool,
    /// Whether jobs can be prevented from leaving keys in the kernel's keyrings.
    pub keyrings: bool,
}

impl Capabilities {
    /// Detects which isolation and cleanup features the host supports, by testing each one that `switches` does not
    /// disable.
    ///
    /// `contain(own_uid, namespaces)` tests one combination of containment mechanisms.
    pub(crate) fn detect(switches: &Switches, contain: &dyn Fn(bool, bool) -> io::Result<()>) -> Self {
        let root = switches.allows("root") && rustix::process::geteuid().is_root();
        let Isolation { own_uid, namespaces } =
            strongest_containment(root && switches.allows("own-uid"), switches.allows("namespaces"), contain);
        let cgroup = switches.allows("cgroup").then(cgroup::usable_base).flatten();
        let kill = cgroup.as_deref().is_some_and(cgroup::has_kill);
        Self {
            root,
            own_uid,
            namespaces,
            // Keyrings are blocked together with gaining new privileges, which is allowed when `own-uid` is disabled.
            keyrings: switches.allows("keyrings") && switches.allows("own-uid") && keyrings::can_block_keyring_calls(),
            ipc: switches.allows("ipc") && (namespaces || (own_uid && find_ipcrm().is_some())),
            cgroup_kill: switches.allows("cgroup-kill") && kill,
            cgroup,
            openat2: switches.allows("openat2") && has_openat2(),
            pidfd: switches.allows("pidfd") && has_pidfd(),
            subreaper: switches.allows("subreaper") && rustix::process::child_subreaper().is_ok(),
        }
    }

    /// Returns the sorted names of the supported capabilities.
    pub(crate) fn present(&self) -> Vec<String> {
        self.capability_names(true)
    }

    /// Returns the sorted names of the missing capabilities.
    pub(crate) fn missing(&self) -> Vec<String> {
        self.capability_names(false)
    }

    /// Describes each isolation or cleanup feature that the host lacks, and what the agent does instead, in one line
    /// each. The lines are included in cleaning receipts.
    pub(crate) fn shortfalls(&self) -> Vec<String> {
        let shortfalls = self.missing().into_iter().map(|name| match fallback_description(&name) {
            Some(fallback) => format!("{name}: {fallback}"),
            None => name,
        });
        shortfalls.collect()
    }

    fn capability_names(&self, wanted: bool) -> Vec<String> {
        let all = [
            ("cgroup", self.cgroup.is_some()),
            ("cgroup-kill", self.cgroup_kill),
            ("ipc", self.ipc),
            ("keyrings", self.keyrings),
            ("namespaces", self.namespaces),
            ("openat2", self.openat2),
            ("own-uid", self.own_uid),
            ("pidfd", self.pidfd),
            ("root", self.root),
            ("shm", self.own_uid || self.namespaces),
            ("subreaper", self.subreaper),
        ];
        debug_assert!(all.iter().map(|(name, _)| name).eq(NAMES), "one entry per name, in order");
        all.iter().filter(|(_, present)| *present == wanted).map(|(name, _)| (*name).to_owned()).collect()
    }
}

fn fallback_description(name: &str) -> Option<&'static str> {
    match name {
        "cgroup" => Some("a job's processes are bounded by its namespaces, its user or its supervisor"),
        "cgroup-kill" => Some("processes are killed one by one until none is left"),
        "ipc" | "shm" => {
            Some("leftovers of this kind have no known owner, so they are only reported and keep the worker out of use")
        }
        "keyrings" => Some("jobs can leave keys in the kernel and read those of earlier jobs; nothing removes them"),
        "namespaces" => Some("leftovers outside a job's directories are identified by the user that owns them"),
        "own-uid" => Some("jobs run as the agent's user, and have the same access"),
        "openat2" => Some("paths are opened one directory at a time, without following symlinks"),
        "pidfd" => Some("a process's start time is compared before each signal"),
        "root" => Some("only processes and files of the agent's user can be cleaned up"),
        "subreaper" => Some("orphaned processes outside a cgroup or namespace are reported but not killed"),
        _ => None,
    }
}

/// A combination of the mechanisms that isolate jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Isolation {
    own_uid: bool,
    namespaces: bool,
}

/// Returns the strongest combination of the allowed mechanisms that works on this host.
fn strongest_containment(own_uid: bool, namespaces: bool, contain: &dyn Fn(bool, bool) -> io::Result<()>) -> Isolation {
    // Prefer a dedicated user alone to namespaces alone, in which the job would run as root.
    let both = Isolation { own_uid, namespaces };
    let mut modes = vec![both, Isolation { namespaces: false, ..both }, Isolation { own_uid: false, ..both }];
    modes.retain(|mode| *mode != Isolation::default());
    modes.dedup();

    let works = |&Isolation { own_uid, namespaces }: &Isolation| {
        let message = "this containment mode does not work on this host; falling back to a weaker one";
        contain(own_uid, namespaces)
            .inspect_err(|error| tracing::warn!(own_uid, namespaces, %error, "{message}"))
            .is_ok()
    };
    modes.into_iter().find(works).unwrap_or_default()
}

/// Returns the path of `ipcrm`, or `None` if it is not installed.
pub(crate) fn find_ipcrm() -> Option<PathBuf> {
    IPCRM_PATHS.iter().map(PathBuf::from).find(|path| path.is_file())
}

fn has_openat2() -> bool {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve =
        ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    let Ok(root) = rustix::fs::open("/", flags, Mode::empty()) else { return false };
    rustix::fs::openat2(&root, ".", flags, Mode::empty(), resolve).is_ok()
}

fn has_pidfd() -> bool {
    rustix::process::pidfd_open(rustix::process::getpid(), PidfdFlags::empty()).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn always_works(_own_uid: bool, _namespaces: bool) -> io::Result<()> {
        Ok(())
    }

    #[test]
    fn every_capability_is_either_present_or_missing() {
        let found = Capabilities::detect(&Switches::default(), &always_works);
        let mut all = found.present();
        all.extend(found.missing());
        all.sort();
        assert_eq!(all, NAMES);
    }

    #[test]
    fn switches_disable_capabilities() {
        let switches = Switches::without(NAMES.iter().copied()).unwrap();
        let found = Capabilities::detect(&switches, &|_, _| panic!("no capability must be tested"));
        assert_eq!(found.missing(), NAMES);
        assert!(found.shortfalls().iter().all(|line| line.contains(": ")), "each shortfall must name its fallback");
        assert!(Switches::without(["cgruop"]).unwrap_err().contains("cgruop"));
    }

    #[test]
    fn picks_the_strongest_containment_that_works() {
        let refused = || Err(io::Error::other("not here"));
        // Each case lists whether these work: both mechanisms, the user alone, and namespaces alone.
        let cases = [
            ([true, true, true], (true, true)),
            ([false, true, true], (true, false)),
            ([false, false, true], (false, true)),
            ([false, false, false], (false, false)),
        ];

        for ([both, user, spaces], (own_uid, namespaces)) in cases {
            let tried = |own_uid, namespaces| {
                let works = match (own_uid, namespaces) {
                    (true, true) => both,
                    (true, false) => user,
                    (false, _) => spaces,
                };
                if works { Ok(()) } else { refused() }
            };
            assert_eq!(strongest_containment(true, true, &tried), Isolation { own_uid, namespaces });
        }

        assert_eq!(
            strongest_containment(false, true, &|own_uid, _| if own_uid { refused() } else { Ok(()) }),
            Isolation { own_uid: false, namespaces: true }
        );
        assert_eq!(
            strongest_containment(true, false, &|_, ns| if ns { refused() } else { Ok(()) }),
            Isolation { own_uid: true, namespaces: false }
        );
    }
}
