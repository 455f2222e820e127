//! Decides where `remuda join` puts its files, and installs them with the right owners and modes.

use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, chown, fchown};
use std::path::{Path, PathBuf};
use std::process::Command;

use remuda_daemon::atomic_file::folder_of;
use remuda_daemon::files;
use remuda_daemon::io_errors::if_present;
use remuda_transport::make;
use tempfile::NamedTempFile;

use super::Plan;
use crate::error::Failure;
use crate::invite;
use crate::output::streams::print_note;
use crate::state::atomic_file;

/// The mode of settings and certificates. The replica's user must be able to read them, whatever root's umask is.
pub(super) const PUBLIC_FILE_MODE: u32 = 0o644;
/// The mode of keys and tokens.
pub(super) const SECRET_FILE_MODE: u32 = 0o600;

/// The directories for settings and data.
pub(super) struct Layout {
    pub(super) settings_dir: PathBuf,
    /// The directory that contains the replica's and the agent's data directories.
    pub(super) data_root: PathBuf,
    /// Whether these are the directories that the packaged services use.
    pub(super) is_system: bool,
}

impl Layout {
    /// Returns the layout for `--dir`, or the system's directories if that option was not given.
    pub(super) fn new(directory: Option<&Path>) -> Result<Self, Failure> {
        let Some(directory) = directory else {
            if !rustix::process::geteuid().is_root() {
                return Err(Failure::usage(
                    "only root can write to /etc/remuda: use sudo, or choose a directory of your own with --dir",
                ));
            }
            return Ok(Self {
                settings_dir: "/etc/remuda".into(),
                data_root: "/var/lib/remuda".into(),
                is_system: true,
            });
        };
        let absolute = std::path::absolute(directory).ok().filter(|path| path.to_str().is_some());
        let absolute = absolute.ok_or_else(|| Failure::usage("--dir must be a path in UTF-8"))?;
        Ok(Self { settings_dir: absolute.clone(), data_root: absolute, is_system: false })
    }

    /// Returns the path of the CA certificate, which a replica and an agent on the same machine share.
    pub(super) fn ca_path(&self) -> PathBuf {
        self.settings_dir.join("ca.pem")
    }

    /// Returns the CA certificate file to write, or `None` if `ca` is installed already. Fails if another cluster's CA
    /// is installed. `source` says where `ca` came from, such as an invite, for the error message.
    pub(super) fn plan_ca(&self, ca: &str, source: &str) -> Result<Option<NewFile>, Failure> {
        let path = self.ca_path();
        match read_if_present(&path)? {
            None => Ok(Some(NewFile { path, text: ca.to_owned(), mode: PUBLIC_FILE_MODE, owner: None })),
            Some(installed) if invite::is_same_ca(&installed, ca) => {
                self.warn_about_missing_cas(&installed, ca, source);
                Ok(None)
            }
            Some(_) => Err(Failure::File(format!(
                "the {source} belongs to another cluster than this machine, whose CA is in {}. If the cluster's CA has \
                 been replaced since, get a new {source}. If the CA was lost, restore its directory from your backup, \
                 or follow \"Replace the CA\" in the manual's page on certificates. Keep {}, which may hold the \
                 cluster's only data",
                path.display(),
                self.data_root.display()
            ))),
        }
    }

    /// Warns about each `offered` CA that is not `installed`. Only the operator can add it, because an invite or a
    /// bundle does not show whether a CA is being introduced or has been withdrawn.
    fn warn_about_missing_cas(&self, installed: &str, offered: &str, source: &str) {
        let path = self.ca_path();
        let describe = |pem| make::describe_text(&path, pem).map(|(all, _)| all).unwrap_or_default();
        let installed = describe(installed);

        for ca in describe(offered) {
            if installed.iter().all(|known| known.fingerprint != ca.fingerprint) {
                print_note(format_args!(
                    "warning: the {source} has the CA {:?}, which was not added to {}. If the cluster is changing to \
                     that CA, append its certificate to the file",
                    ca.subject,
                    path.display()
                ));
            }
        }
    }
}

/// A user of this machine.
#[derive(Clone, Copy)]
pub(super) struct User {
    pub(super) name: &'static str,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl User {
    /// Looks up a user by running the `id` program, which also finds users from a directory service. Returns `None` if
    /// there is no such user.
    pub(super) fn find(name: &'static str) -> Option<Self> {
        let id = |flag| {
            let output = Command::new("id").args([flag, name]).output().ok()?;
            String::from_utf8(output.stdout).ok()?.trim().parse().ok()
        };
        Some(Self { name, uid: id("-u")?, gid: id("-g")? })
    }
}

/// A file that is about to be written.
pub(super) struct NewFile {
    pub(super) path: PathBuf,
    pub(super) text: String,
    pub(super) mode: u32,
    /// The file's owner, if that is not the current user.
    pub(super) owner: Option<User>,
}

impl NewFile {
    /// Writes the contents to a temporary file next to `target`.
    fn stage(&self, target: &Path) -> io::Result<NamedTempFile> {
        let mut file = NamedTempFile::new_in(folder_of(target))?;
        file.write_all(self.text.as_bytes())?;
        if let Some(owner) = self.owner {
            fchown(file.as_file(), Some(owner.uid), Some(owner.gid))?;
        }
        file.as_file().set_permissions(Permissions::from_mode(self.mode))?;
        file.as_file().sync_all()?;
        Ok(file)
    }
}

/// Reads a text file. Returns `None` if it does not exist.
pub(super) fn read_if_present(path: &Path) -> Result<Option<String>, Failure> {
    if_present(files::read(path)).map_err(|error| Failure::File(format!("cannot read {}: {error}", path.display())))
}

/// Writes the plan's files. All of them are written in full before the first is moved into place, so that a full disk
/// cannot leave a key without its certificate.
pub(super) fn install(layout: &Layout, plan: &Plan) -> Result<(), Failure> {
    let failed = |path: &Path, error: io::Error| Failure::other(format!("cannot write {}: {error}", path.display()));
    create_public_directory(&layout.settings_dir).map_err(|error| failed(&layout.settings_dir, error))?;
    let mut staged = Vec::new();
    for file in &plan.files {
        let target = atomic_file::resolve_target(&file.path)?;
        staged.push((file.stage(&target).map_err(|error| failed(&target, error))?, target));
    }
    // Without systemd, nothing else would create a data directory that the daemon's user can write to.
    if let Some(user) = plan.user.filter(|_| !plan.data_dir.exists()) {
        files::make_private_folder(&plan.data_dir)
            .and_then(|()| chown(&plan.data_dir, Some(user.uid), Some(user.gid)))
            .map_err(|error| failed(&plan.data_dir, error))?;
    }
    for (file, target) in staged {
        file.persist(&target).map_err(|error| failed(&target, error.error))?;
    }
    let synced = fs::File::open(&layout.settings_dir).and_then(|directory| directory.sync_all());
    synced.map_err(|error| failed(&layout.settings_dir, error))
}

/// Creates a directory that the users of the replica and of jobs can enter, unless it exists.
pub(super) fn create_public_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    files::make_private_folder(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o755))
}
