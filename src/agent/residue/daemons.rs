//! Determines whether a worker's jobs can use host daemons that start things on request, as in `docker run -d` or
//! `virsh start`.
//!
//! What such a daemon starts is not one of the job's processes, and outlives the job. Whether a job could have made the
//! request depends on who may write to the daemon's socket. The daemon itself may be started by the first request.
//!
//! ```text
//!   group `render`   has no daemon socket: containers that appear during a job belong to someone else
//!   group `docker`   has /run/docker.sock: Docker containers may be the job's, but virtual machines are not
//! ```
//!
//! # Invariants
//!
//! * Jobs that cannot use a daemon are never blamed for anything that it started.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;

use rustix::fs::Access;

use super::units;
use crate::host::WorkerPaths;

/// A container or VM daemon, or a set of daemons that work together.
struct ContainerDaemon {
    /// The daemon's systemd services.
    services: &'static [&'static str],
    /// The sockets on which the daemon accepts requests.
    sockets: &'static [&'static str],
    /// The group that may use the daemon, if it lets everyone connect and authorizes them afterwards.
    authorized_group: Option<&'static str>,
    /// The directories that have an entry for each of the daemon's containers, named by container ID.
    containers: &'static [&'static str],
}

const DOCKER: ContainerDaemon = ContainerDaemon {
    services: &["docker.service", "containerd.service", "snap.docker.dockerd.service"],
    sockets: &["run/docker.sock", "run/containerd/containerd.sock"],
    authorized_group: None,
    containers: &["var/lib/docker/containers", "var/snap/docker/common/var-lib-docker/containers"],
};
const PODMAN: ContainerDaemon = ContainerDaemon {
    services: &["podman.service"],
    sockets: &["run/podman/podman.sock"],
    authorized_group: None,
    containers: &["var/lib/containers/storage/overlay-containers"],
};
const INCUS: ContainerDaemon = ContainerDaemon {
    services: &["incus.service", "lxd.service", "snap.lxd.daemon.service"],
    sockets: &["var/lib/incus/unix.socket", "var/lib/lxd/unix.socket", "var/snap/lxd/common/lxd/unix.socket"],
    authorized_group: None,
    containers: &["var/lib/incus/containers", "var/lib/lxd/containers", "var/snap/lxd/common/lxd/containers"],
};
const LIBVIRT: ContainerDaemon = ContainerDaemon {
    services: &["libvirtd.service", "virtqemud.service", "virtlxcd.service"],
    sockets: &["run/libvirt/libvirt-sock", "run/libvirt/virtqemud-sock", "run/libvirt/virtlxcd-sock"],
    authorized_group: Some("libvirt"),
    containers: &[],
};
const CONTAINER_DAEMONS: [&ContainerDaemon; 4] = [&DOCKER, &PODMAN, &INCUS, &LIBVIRT];

/// A dedicated job user and its supplementary groups. Its primary group has the same number as its uid.
struct JobUser {
    uid: u32,
    groups: Vec<u32>,
}

/// Returns `true` if a worker's jobs can ask a daemon to start something. Jobs that run as the agent's user always can,
/// if only through cron.
pub(super) fn can_use_daemon(worker_paths: &WorkerPaths) -> bool {
    job_user(worker_paths)
        .is_none_or(|user| CONTAINER_DAEMONS.iter().any(|daemon| user.can_use_daemon(daemon, Path::new("/"))))
}

/// Returns `true` if a worker's jobs could have started this systemd unit. Root can start any unit. Other users can
/// start units in their own service manager, or through a daemon that they have access to.
pub(super) fn job_could_have_started_unit(worker_paths: &WorkerPaths, unit: &str) -> bool {
    let host = Path::new("/");
    let daemon = daemon_for_unit(unit);
    match job_user(worker_paths) {
        Some(user) => daemon.is_some_and(|daemon| user.can_use_daemon(daemon, host)),
        None => {
            let groups =
                || rustix::process::getgroups().unwrap_or_default().iter().map(|group| group.as_raw()).collect();
            let writes = |socket: &Path| rustix::fs::access(socket, Access::WRITE_OK).is_ok();
            rustix::process::geteuid().is_root()
                || unit.starts_with("user.slice/")
                || daemon.is_some_and(|daemon| daemon.accepts_requests(host, groups, writes))
        }
    }
}

/// Returns `true` if `service` is the daemon that runs `container`, and the container was created at or after `since`.
/// A client must then have requested it, whereas the daemon may restart an older container on its own.
pub(super) fn started_container_on_request(root: &Path, service: &str, container: &str, since: SystemTime) -> bool {
    let Some(daemon) = daemon_for_unit(container).filter(|daemon| daemon.services.contains(&last_component(service)))
    else {
        return false;
    };
    let id = units::container_id(last_component(container));
    let created = |directory: &&str| fs::symlink_metadata(root.join(directory).join(id?)).ok()?.created().ok();
    daemon.containers.iter().find_map(created).is_some_and(|created| created >= since)
}

fn job_user(worker_paths: &WorkerPaths) -> Option<JobUser> {
    worker_paths
        .uid()
        .map(|uid| JobUser { uid, groups: worker_paths.host().job_defaults().groups(worker_paths.worker()) })
}

/// Returns the container or VM daemon that starts systemd units with this kind of name.
fn daemon_for_unit(unit: &str) -> Option<&'static ContainerDaemon> {
    let name = last_component(unit);
    match () {
        () if name.starts_with("libpod") => Some(&PODMAN),
        () if name.starts_with("lxc.payload") => Some(&INCUS),
        () if name.starts_with("machine-") => Some(&LIBVIRT),
        () => units::container_id(name).map(|_| &DOCKER),
    }
}

fn last_component(unit: &str) -> &str {
    unit.rsplit('/').next().unwrap_or(unit)
}

impl ContainerDaemon {
    /// Returns `true` if a user can send requests to this daemon. `groups` returns the user's group IDs, and
    /// `may_write` says whether the user can write to a socket. `root` is the host's root directory.
    fn accepts_requests(&self, root: &Path, groups: impl Fn() -> Vec<u32>, may_write: impl Fn(&Path) -> bool) -> bool {
        let mut sockets = self.sockets.iter().map(|socket| root.join(socket));
        match self.authorized_group {
            Some(authorized_group) => {
                sockets.any(|socket| socket.exists())
                    && group_id(root, authorized_group).is_some_and(|number| groups().contains(&number))
            }
            None => sockets.any(|socket| may_write(&socket)),
        }
    }
}

impl JobUser {
    fn can_use_daemon(&self, daemon: &ContainerDaemon, root: &Path) -> bool {
        daemon.accepts_requests(root, || self.groups.clone(), |socket| self.may_write(root, socket))
    }

    /// Returns `true` if the permissions of a socket and its parent directories let this user write to it.
    fn may_write(&self, root: &Path, socket: &Path) -> bool {
        let mut parents = socket.ancestors().skip(1).take_while(|directory| directory.starts_with(root));
        self.has_permission(socket, 0o2) && parents.all(|directory| self.has_permission(directory, 0o1))
    }

    fn has_permission(&self, path: &Path, permission: u32) -> bool {
        let Ok(found) = fs::metadata(path) else { return false };
        let is_own_group = found.gid() == self.uid || self.groups.contains(&found.gid());
        let permissions = match () {
            () if found.uid() == self.uid => found.mode() >> 6,
            () if is_own_group => found.mode() >> 3,
            () => found.mode(),
        };
        permissions & permission != 0
    }
}

/// Looks up a group's ID in the host's `/etc/group`.
fn group_id(root: &Path, group: &str) -> Option<u32> {
    let table = fs::read_to_string(root.join("etc/group")).ok()?;
    let mut line = table.lines().map(|line| line.split(':')).find(|line| line.clone().next() == Some(group))?;
    line.nth(2)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    use super::*;
    use crate::host::fixtures::skip;

    const CONTAINER: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    #[test]
    fn only_members_of_a_daemons_group_are_suspected_of_its_containers() {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = temp_dir.path();
        for (file, mode) in [("run/docker.sock", 0o660), ("run/libvirt/libvirt-sock", 0o666), ("etc/group", 0o644)] {
            let directory = root.join(file).parent().unwrap().to_owned();
            fs::create_dir_all(&directory).unwrap();
            fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).unwrap();
            fs::write(root.join(file), "root:x:0:\nlibvirt:x:4712:joe\n").unwrap();
            fs::set_permissions(root.join(file), fs::Permissions::from_mode(mode)).unwrap();
        }
        fs::set_permissions(root, fs::Permissions::from_mode(0o755)).unwrap();
        if std::os::unix::fs::chown(root.join("run/docker.sock"), Some(0), Some(4711)).is_err() {
            return skip("no right to give a file away");
        }

        let access = |groups: &[u32]| {
            let user = JobUser { uid: 70_001, groups: groups.to_vec() };
            CONTAINER_DAEMONS.map(|daemon| user.can_use_daemon(daemon, root))
        };
        assert_eq!(access(&[106]), [false; 4], "a group for devices");
        assert_eq!(access(&[106, 4711]), [true, false, false, false]);
        assert_eq!(
            access(&[4712]),
            [false, false, false, true],
            "anyone may connect, but the daemon then denies access"
        );

        fs::set_permissions(root.join("run"), fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(access(&[4711]), [false; 4], "the socket's path is inaccessible");
    }

    #[test]
    fn identifies_the_daemon_from_a_unit_name() {
        let services = |unit: &str| daemon_for_unit(unit).map(|daemon| daemon.services[0]);
        assert_eq!(services(&format!("system.slice/docker-{CONTAINER}.scope")), Some("docker.service"));
        assert_eq!(services(&format!("docker/{CONTAINER}")), Some("docker.service"));
        assert_eq!(services(&format!("machine.slice/libpod-{CONTAINER}.scope")), Some("podman.service"));
        assert_eq!(services("machine.slice/machine-qemu\\x2d1\\x2dvm.scope"), Some("libvirtd.service"));
        assert_eq!(services("lxc.payload.vm"), Some("incus.service"));
        assert_eq!(services("system.slice/run-u7.service"), None);
    }

    #[test]
    fn only_new_containers_count_as_started_on_request() {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = temp_dir.path();
        let container = format!("system.slice/docker-{CONTAINER}.scope");
        let is_on_request = |service: &str, since| started_container_on_request(root, service, &container, since);
        let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1);
        assert!(!is_on_request("system.slice/docker.service", long_ago), "nothing is known of the container");
        let directory = root.join(DOCKER.containers[0]).join(CONTAINER);
        fs::create_dir_all(&directory).unwrap();
        if !fs::metadata(&directory).unwrap().created().is_ok_and(|created| created > long_ago) {
            return skip("the filesystem does not say when a folder was made");
        }
        assert!(
            is_on_request("system.slice/docker.service", long_ago)
                && is_on_request("system.slice/containerd.service", long_ago)
        );
        assert!(!is_on_request("system.slice/app.service", long_ago), "the service may have started the container");
        let later = SystemTime::now() + Duration::from_secs(60);
        assert!(!is_on_request("system.slice/docker.service", later), "the container restarts with Docker itself");
    }
}
