//! Resolves `root.from` to the host's system, a directory, an archive or an image, and turns it into a template's base
//! layer.
//!
//! Every kind of source ends up as a directory in the agent's state directory. A source can therefore be on any file
//! system, and can be replaced while jobs run.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_wire::convert::root::HOST;

use super::snapshot::{self, SourceScan, SourceTree};
use super::store;
use crate::host::Host;
use crate::os::packages;
use crate::processes::{StepControl, StepError};
use crate::sandbox::root::BASE_LAYER;

/// The interval for checking whether the package manager has finished.
const PACKAGE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The source from which a root file system template is built, once it is known to exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TemplateSource {
    Host,
    Folder(PathBuf),
    File(PathBuf),
}

impl TemplateSource {
    /// Resolves the value of `root.from`. Fails if it is missing or not allowed.
    pub(super) fn resolve(from: &str, host: &Host) -> io::Result<Self> {
        if from == HOST {
            return Ok(Self::Host);
        }
        let with_context = |error: io::Error| io::Error::new(error.kind(), format!("root.from: {from}: {error}"));
        let path = fs::canonicalize(from).map_err(with_context)?;
        if !path.is_dir() {
            return Ok(Self::File(path));
        }
        reject_overlap_with_state_dir("root.from", &path, host)?;
        Ok(Self::Folder(path))
    }

    /// Returns a cheaply computed value that changes when a template's source does. It catches the usual changes, but
    /// not all of them.
    pub(super) fn source_change_indicator(from: &str) -> String {
        if from == HOST {
            return packages::database_fingerprint(Path::new("/"));
        }
        let Ok(found) = fs::metadata(from) else { return String::new() };
        let packages = packages::database_fingerprint(Path::new(from));
        format!("{} {} {}.{};{packages}", found.ino(), found.len(), found.ctime(), found.ctime_nsec())
    }

    /// Creates the directory `into` with a snapshot of the source, and returns its fingerprint. If the source is a
    /// single file, the caller must unpack it instead.
    pub(super) fn snapshot(
        &self,
        host: &Host,
        into: &Path,
        shown: &[String],
        control: &StepControl,
    ) -> Result<String, StepError> {
        let top = match self {
            Self::File(_) => return Ok(self.scan(host, None, control)?.fingerprint),
            Self::Folder(directory) => directory,
            Self::Host => Path::new("/"),
        };

        loop {
            // A snapshot of a half-finished installation would make the job's own installations fail.
            while packages::is_package_manager_running(top) {
                control.pause(PACKAGE_POLL_INTERVAL)?;
            }

            let before = packages::database_fingerprint(top);
            let scan = self.scan(host, Some(into), control)?;
            // Jobs use the previous template until this one is complete, which may never happen.
            scan.remove_restricted_files(host)?;
            scan.check_complete(shown)?;

            // If the packages changed during the walk, the snapshot may be inconsistent, so take it again.
            if !packages::is_package_manager_running(top) && packages::database_fingerprint(top) == before {
                return Ok(scan.fingerprint);
            }
            fs::remove_dir_all(into)?;
        }
    }

    /// Inspects the source's files, and copies them to the new directory `into` if that is given.
    pub(super) fn scan(
        &self,
        host: &Host,
        into: Option<&Path>,
        control: &StepControl,
    ) -> Result<SourceScan, StepError> {
        let root = Path::new("/");
        let (top, tree) = match self {
            Self::File(file) => {
                let fingerprint = Self::source_change_indicator(&file.to_string_lossy());
                return Ok(SourceScan { fingerprint, ..SourceScan::default() });
            }
            Self::Folder(directory) => (&**directory, SourceTree::from_directory(directory)),
            Self::Host => (root, SourceTree::host(root, &[host.state(), &store::templates_directory(host)?])),
        };

        let packages = packages::database_fingerprint(top);
        let scan = tree.walk(into, control)?;
        Ok(SourceScan { fingerprint: format!("{} {packages}", scan.fingerprint), ..scan })
    }
}

impl SourceScan {
    /// Fails if a template would lack the files of a mount. `shown` has the directories that jobs get from the host.
    pub(super) fn check_complete(&self, shown: &[String]) -> io::Result<()> {
        let missing = self.mounts.iter().find(|mount| !shown.iter().any(|directory| mount.starts_with(directory)));
        let Some(mount) = missing.map(|mount| mount.display()) else { return Ok(()) };
        Err(io::Error::other(format!(
            "root.from: {mount} is another file system, which is not copied: unmount it, add it to root.show, or use \
             an archive as the source"
        )))
    }

    /// Removes the files that the host has restricted from all templates that are copies of the host.
    pub(super) fn remove_restricted_files(&self, host: &Host) -> io::Result<()> {
        // An error in one template must not leave the files readable in the others.
        let mut removed = Ok(());
        for template in store::list_templates(&store::templates_directory(host)?).iter().filter(|it| it.is_of_host) {
            let base = template.folder.join(BASE_LAYER);
            removed =
                removed.and(snapshot::remove_restricted_files(&base, &self.restricted, || template.mark_altered()));
        }
        removed
    }
}

/// Rejects a directory that contains the agent's state directory or is inside it, under any path. That includes `/`.
pub(super) fn reject_overlap_with_state_dir(setting: &str, directory: &Path, host: &Host) -> io::Result<()> {
    let identity = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let contains = |outer: &Path, inner: &Path| inner.ancestors().any(|above| identity(above) == identity(outer));
    if contains(directory, host.state()) || contains(host.state(), directory) {
        let message =
            format!("{setting}: {} overlaps the agent's state_dir, which contains secrets", directory.display());
        return Err(io::Error::other(message));
    }
    Ok(())
}

/// Returns the command that unpacks an archive or image into a directory. It fails for an archive that
/// ends between two members, which `tar` accepts.
pub(super) fn unpack_command(file: &Path, into: &Path) -> io::Result<Vec<String>> {
    let has = |at: u64, magic: &[u8; 4]| {
        let mut found = [0; 4];
        io::Result::Ok(File::open(file)?.read_exact_at(&mut found, at).is_ok() && found == *magic)
    };
    let is_image = has(0, b"hsqs")? || has(1024, b"\xe2\xe1\xf5\xe0")?;
    let image = r#"mkdir -p "$2.image" && mount -n -o loop,ro,nodev,nosuid "$1" "$2.image" && cp -a "$2.image/." "$2""#;
    let archive =
        r#"tar --extract --numeric-owner --same-permissions --xattrs-include=security.capability -f "$1" -C "$2""#;
    let checked = format!(
        r#"end=$(LANGUAGE=C {archive} --block-number) || exit
        case $end in *"End of File"*) echo "the archive is truncated: it has no end marker" >&2; exit 1; esac"#
    );

    let arguments = if is_image { &["unshare", "--mount", "sh", "-c", image][..] } else { &["sh", "-c", &checked] };
    let paths = [file, into].map(|path| path.to_string_lossy().into_owned());
    Ok(arguments.iter().chain(&["sh"]).map(|word| (*word).to_owned()).chain(paths).collect())
}

/// Rejects a template's base layer that is not a root file system, explaining the likely mistake.
pub(super) fn check_base_layer(base: &Path, from: &str) -> io::Result<()> {
    let has = |names: &[&str]| names.iter().any(|name| base.join(name).symlink_metadata().is_ok());
    let why = match () {
        () if has(&["bin", "usr", "sbin", "nix"]) => return Ok(()),
        () if has(&["manifest.json", "oci-layout"]) => "has layers, as `docker save` writes them: use `docker export`",
        () => "has no bin or usr directory at its top level, so it is not a root file system",
    };
    Err(io::Error::other(format!("root.from: {from} {why}")))
}
