//! Lists the systemd units and containers running on the host, by their cgroups.
//!
//! A job can ask a daemon to start something, with `docker run -d`, `systemd-run` or `virsh start`. The result is not
//! one of the job's processes: its parent is the daemon, it has none of the job's environment, and it has a new cgroup.
//! The host's own services and timers also start during a job, so a new cgroup alone proves little. However, those have
//! a persistent unit file, whereas anything that a user requested is transient or a container.
//!
//! ```text
//!   system.slice/cron.service                     the host's: it has a unit file
//!   system.slice/docker-<id>.scope   docker/<id>  requested: a container
//!   system.slice/run-u7.service                   requested: its unit file is in /run/systemd/transient
//!   user.slice/user-1000.slice/session-3.scope    a login session
//!   kubepods.slice                                managed by the kubelet, and ignored
//! ```
//!
//! # Invariants
//!
//! * Nothing below this agent's own cgroup is listed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::os::cgroup::Cgroup;
use crate::os::{cgroup, mounts};

/// The directories under /run that hold transient unit files, for the system and for a user.
const TRANSIENT_UNIT_DIRECTORIES: [&str; 2] = ["systemd/transient", "user/{uid}/systemd/transient"];

/// The name prefixes of transient units that still belong to the host: the scopes that snaps move into, and services
/// that D-Bus starts on demand.
const HOST_TRANSIENT_PREFIXES: [&str; 2] = ["snap.", "dbus-:"];

mod limits {
    /// The maximum number of cgroups to inspect. A typical host has a few hundred.
    pub(super) const MAX_CGROUPS: usize = 20_000;
    /// The maximum depth of nested slices and container directories.
    pub(super) const MAX_CGROUP_DEPTH: usize = 8;
    /// The length of a container ID.
    pub(super) const CONTAINER_ID_LENGTH: usize = 64;
}

/// The classification of a systemd unit when searching for a job's leftovers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnitKind {
    /// A service that belongs to the host.
    Service,
    /// A container or transient unit that a user requested.
    Requested,
    /// A user's login session.
    Session,
}

/// A systemd unit or container that has running processes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunningUnit {
    pub(crate) kind: UnitKind,
    /// The CPU time that the unit has used, in microseconds, or `None` if the kernel does not report it.
    pub(crate) used: Option<u64>,
}

/// The paths needed to list the host's systemd units.
#[derive(Debug, Clone)]
pub(crate) struct UnitPaths {
    /// The mount point of cgroup v2.
    groups: PathBuf,
    /// The runtime directory, normally /run.
    run: PathBuf,
    /// The agent's own cgroup.
    own: Option<PathBuf>,
    uid: u32,
}

impl UnitPaths {
    /// Returns the paths for this host, or `None` if it has no cgroup v2.
    pub(crate) fn of_host() -> io::Result<Option<Self>> {
        let uid = rustix::process::geteuid().as_raw();
        let mount = mounts::read()?.into_iter().find(|mount| mount.kind == b"cgroup2");
        let own = cgroup::own_cgroup();
        Ok(mount.map(|mount| Self { groups: mount.point, run: PathBuf::from("/run"), own, uid }))
    }

    /// Lists all running systemd units and containers, keyed by cgroup path.
    pub(crate) fn units(&self) -> io::Result<BTreeMap<String, RunningUnit>> {
        let mut found = BTreeMap::new();
        let mut pending = vec![(PathBuf::new(), 0)];
        let mut seen = 0;
        while let Some((group, depth)) = pending.pop() {
            let entries = match fs::read_dir(self.groups.join(&group)) {
                Ok(entries) => entries,
                // The cgroup was removed, or we may not read it.
                Err(_) if depth > 0 => continue,
                Err(error) => return Err(error),
            };

            for entry in entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
                let Ok(name) = entry.file_name().into_string() else { continue };
                let group = group.join(&name);
                seen += 1;
                if seen > limits::MAX_CGROUPS || name.starts_with("kubepods") || name.starts_with("remuda-") {
                    continue;
                }

                let contains_agent = self.own.as_ref().is_some_and(|own| own.starts_with(&group));
                let own_manager = name == format!("user@{}.service", self.uid);
                match self.kind(&name) {
                    Some(kind) if !contains_agent && !own_manager => {
                        let path = self.groups.join(&group);
                        if Cgroup::at(path.clone()).populated().unwrap_or(false) {
                            found.insert(mounts::shown(&group), RunningUnit { kind, used: cpu_time_micros(&path) });
                        }
                    }
                    Some(_) if !own_manager => {}
                    Some(_) | None if depth < limits::MAX_CGROUP_DEPTH => pending.push((group, depth + 1)),
                    Some(_) | None => {}
                }
            }
        }
        Ok(found)
    }

    /// Classifies a cgroup by its name. Returns `None` for one that only contains other cgroups.
    fn kind(&self, name: &str) -> Option<UnitKind> {
        if container_id(name).is_some() {
            return Some(UnitKind::Requested);
        }
        let is_unit = name.ends_with(".service") || name.ends_with(".scope");
        is_unit.then(|| match () {
            () if name.starts_with("session-") => UnitKind::Session,
            () if HOST_TRANSIENT_PREFIXES.iter().any(|own| name.starts_with(own)) => UnitKind::Service,
            () if self.is_transient(name) => UnitKind::Requested,
            () => UnitKind::Service,
        })
    }

    fn is_transient(&self, name: &str) -> bool {
        let directories =
            TRANSIENT_UNIT_DIRECTORIES.iter().map(|directory| directory.replace("{uid}", &self.uid.to_string()));
        directories.map(|directory| self.run.join(directory).join(name)).any(|file| file.is_file())
    }

    #[cfg(test)]
    pub(crate) fn for_test(groups: &Path, run: &Path, own: &str) -> Self {
        Self { groups: groups.to_owned(), run: run.to_owned(), own: Some(own.into()), uid: 1000 }
    }
}

/// Extracts the container ID from a cgroup's name, which is `docker-<id>.scope` if systemd creates the cgroups, or just
/// `<id>` if the daemon does.
pub(super) fn container_id(name: &str) -> Option<&str> {
    let name = name.strip_suffix(".scope").unwrap_or(name);
    if let Some(id) = name.strip_prefix("lxc.payload") {
        return Some(id.trim_start_matches('.'));
    }
    let id = name.get(name.len().checked_sub(limits::CONTAINER_ID_LENGTH)?..)?;
    id.bytes().all(|byte| byte.is_ascii_hexdigit()).then_some(id)
}

/// Returns the CPU time used by every process that was ever in a cgroup, in microseconds.
fn cpu_time_micros(group: &Path) -> Option<u64> {
    cgroup::cpu_time(group)?.as_micros().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_requested_units_from_services_and_sessions() {
        let path = tempfile::tempdir().unwrap();
        let groups = path.path().join("groups");
        let run = path.path().join("run");
        let id = "0123456789abcdef".repeat(4);
        let populated = [
            "system.slice/cron.service",
            "system.slice/run-u7.service",
            &format!("system.slice/docker-{id}.scope"),
            &format!("docker/{id}"),
            "lxc.payload.vm",
            "user.slice/user-0.slice/session-3.scope",
            "user.slice/user-1000.slice/user@1000.service/app.slice/run-u1.service",
            "system.slice/remuda-agent.service",
            "system.slice/remuda-agent.service/remuda-1/ci.w-1-7/job/docker",
            &format!("kubepods.slice/cri-containerd-{id}.scope"),
            "system.slice/dbus-:1.3-org.x@0.service",
        ];

        for group in populated.iter().copied().chain(["system.slice/empty.service"]) {
            fs::create_dir_all(groups.join(group)).unwrap();
            let events = format!("populated {}\nfrozen 0\n", u8::from(group != "system.slice/empty.service"));
            fs::write(groups.join(group).join("cgroup.events"), events).unwrap();
            fs::write(groups.join(group).join("cpu.stat"), "usage_usec 12\nuser_usec 3\n").unwrap();
        }

        for file in [
            "systemd/transient/run-u7.service",
            "systemd/transient/dbus-:1.3-org.x@0.service",
            "user/1000/systemd/transient/run-u1.service",
        ] {
            fs::create_dir_all(run.join(file).parent().unwrap()).unwrap();
            fs::write(run.join(file), "[Unit]").unwrap();
        }

        let paths = UnitPaths::for_test(&groups, &run, "system.slice/remuda-agent.service");
        let found = paths.units().unwrap();
        let of =
            |kind| found.iter().filter(|(_, unit)| unit.kind == kind).map(|(name, _)| &name[..]).collect::<Vec<_>>();
        assert_eq!(of(UnitKind::Service), ["system.slice/cron.service", "system.slice/dbus-:1.3-org.x@0.service"]);
        assert_eq!(of(UnitKind::Session), ["user.slice/user-0.slice/session-3.scope"]);
        let ordered = [populated[3], populated[4], populated[2], populated[1], populated[6]];
        assert_eq!(of(UnitKind::Requested), ordered);
        assert!(found.values().all(|unit| unit.used == Some(12)));
    }

    #[test]
    fn does_not_list_the_agents_own_unit() {
        let Some(paths) = UnitPaths::of_host().unwrap() else { return crate::host::fixtures::skip("no cgroup v2") };
        let units = paths.units().unwrap();
        let own = cgroup::own_cgroup().unwrap_or_default();
        assert!(own.ancestors().all(|group| !units.contains_key(&mounts::shown(group))), "{units:?}");
    }
}
