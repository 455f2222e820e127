//! Stores root file system templates on disk, and records which one each pool's jobs get.
//!
//! ```text
//!   templates/<key>-<time>/{base, prepared, template.json, used}      key: a digest of the source and `prepare`
//!             <key>-new/                                              while it is being built, under <key>.lock
//!   workers/<pool>._root/kept/{root.json, <template>}                 the pool's current template and its settings
//! ```
//!
//! Each pool or root that needs a template keeps a hard link to its `used` file. The reference count therefore cannot
//! be wrong after a crash, and several agents can share the directory, as they do under `remuda dev`.
//!
//! # Invariants
//!
//! * A template gets its final name only once it is completely on disk.
//! * Only root may enter the directory, because templates contain setuid programs that do not get the host's updates.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use prost::Message as _;
use remuda_daemon::io_errors::{ignore_not_found, with_context};
use remuda_daemon::locked_file::LockedFile;
use remuda_wire::v1::RootSettings;
use serde::{Deserialize, Serialize};

use crate::directories::aside::set_aside_for_deletion;
use crate::failpoint;
use crate::host::{Host, WorkerPaths};
use crate::os::record;
use crate::processes::{StepControl, StepError};
use crate::sandbox::root::Image;

/// The subdirectory of the agent's state directory that holds the templates.
pub(super) const TEMPLATES_DIRECTORY: &str = "templates";
const RECORD_FILE: &str = "template.json";
const REFERENCE_COUNT_FILE: &str = "used";
/// The file that marks a template from which files have been removed since it was built.
const ALTERED_FILE: &str = "altered";
/// The builder's reference to a template that a worker has yet to try.
const CANDIDATE_FILE: &str = "candidate";
/// The file that names a pool's current template. It is in the persistent (`kept`) directory of the pool's template
/// builder.
const CURRENT_TEMPLATE_FILE: &str = "root.json";
/// The delay between attempts to take a lock that another pool or agent holds.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A template on disk, from which jobs' fresh root file systems are created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Template {
    pub(super) folder: PathBuf,
    pub(super) made: SystemTime,
    /// The source's fingerprint when the template was built (see `TemplateSource::scan`).
    pub(super) fingerprint: String,
    pub(super) is_of_host: bool,
    /// How long the pool's `root.prepare` command took, and the first uid of the range that owns its files. `None` if
    /// there was no such command.
    pub(super) prepared: Option<(Duration, u32)>,
    /// The container image on which the template is based, if any. A template with an image has no base layer, so
    /// earlier releases cannot use it by mistake.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) image: Option<Image>,
}

/// The template from which a pool's jobs get their root file systems, and the settings with which it passed its test.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CurrentTemplate {
    pub(crate) settings: RootSettings,
    pub(super) template: Template,
}

/// Returns the directory that holds all templates, creating it if needed.
pub(super) fn templates_directory(host: &Host) -> io::Result<PathBuf> {
    let directory = host.state().join(TEMPLATES_DIRECTORY);
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    fs::canonicalize(directory)
}

/// Returns the name prefix shared by all templates built from these settings.
pub(super) fn template_name_prefix(settings: &RootSettings) -> String {
    let inputs = match settings.image.as_str() {
        "" => serde_json::json!([settings.from, settings.fetch, settings.prepare]),
        image => serde_json::json!([image, settings.prepare]),
    };
    blake3::hash(inputs.to_string().as_bytes()).to_hex()[..16].to_owned()
}

/// Waits for the lock named `key` in the directory of the templates.
pub(super) async fn lock(directory: &Path, key: &str, control: &StepControl) -> Result<LockedFile, StepError> {
    loop {
        if let Some(lock) = try_lock_template(directory, key)? {
            return Ok(lock);
        }
        control.check()?;
        tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
    }
}

/// Takes the lock for building and removing templates whose settings hash to `key`. Returns `None` if someone else
/// holds it.
fn try_lock_template(directory: &Path, key: &str) -> io::Result<Option<LockedFile>> {
    let lock = File::options().append(true).create(true).open(directory.join(format!("{key}.lock")))?;
    match lock.try_lock() {
        Ok(()) => Ok(Some(LockedFile(lock))),
        Err(fs::TryLockError::WouldBlock) => Ok(None),
        Err(fs::TryLockError::Error(error)) => Err(error),
    }
}

/// Returns the directory in which the next template whose settings hash to `key` is built.
pub(super) fn build_directory(directory: &Path, key: &str) -> PathBuf {
    directory.join(format!("{key}-new"))
}

/// Lists all complete templates.
pub(super) fn list_templates(directory: &Path) -> Vec<Template> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let directories =
        entries.map(|entry| entry.path()).filter(|directory| !directory.to_string_lossy().ends_with("-new"));
    directories.filter_map(|directory| Template::load_from(&directory)).collect()
}

/// Returns the most recently built template whose settings hash to `key`.
pub(super) fn newest_template(directory: &Path, key: &str) -> Option<Template> {
    list_templates(directory)
        .into_iter()
        .filter(|template| name_prefix_of(&template.folder) == key)
        .max_by_key(|template| template.made)
}

fn name_prefix_of(template: &Path) -> String {
    let name = template.file_name().unwrap_or_default().to_string_lossy();
    name.split('-').next().unwrap_or_default().to_owned()
}

impl Template {
    pub(super) fn load_from(directory: &Path) -> Option<Self> {
        let template: Self = record::read(&directory.join(RECORD_FILE)).ok().flatten()?;
        Some(Self { folder: directory.to_owned(), ..template })
    }

    /// Returns `true` if the template has the files that `settings` describe, although its source may have changed.
    pub(super) fn is_for(&self, settings: &RootSettings) -> bool {
        name_prefix_of(&self.folder) == template_name_prefix(settings)
    }

    /// Records that the template no longer matches its fingerprint. An error is only logged, because restricted files
    /// must be removed even from a full disk.
    pub(super) fn mark_altered(&self) {
        if let Err(error) = File::create(self.folder.join(ALTERED_FILE)) {
            tracing::warn!(template = %self.folder.display(), %error, "cannot mark a template for a rebuild");
        }
    }

    pub(super) fn is_altered(&self) -> bool {
        self.folder.join(ALTERED_FILE).exists()
    }

    /// Keeps the template from being deleted until [`release_candidate`] is called.
    pub(super) fn keep_as_candidate(&self, builder_state_dir: &Path) -> io::Result<()> {
        add_template_reference(&self.folder, &builder_state_dir.join(CANDIDATE_FILE))
    }

    /// Syncs a newly built template and renames it to its final name.
    pub(super) fn complete(self) -> io::Result<Self> {
        record::write(&self.folder.join(RECORD_FILE), &self)?;
        // `prepare` wrote its files without syncing them.
        rustix::fs::syncfs(File::open(&self.folder)?)?;
        failpoint::hit("agent.template.before_rename");
        let since = self.made.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let directory = self.folder.with_file_name(format!("{}-{}", name_prefix_of(&self.folder), since.as_millis()));
        fs::rename(&self.folder, &directory)?;
        File::open(directory.parent().unwrap_or(&directory))?.sync_all()?;
        Ok(Self { folder: directory, ..self })
    }
}

/// Creates the directory for a new, empty template.
pub(super) fn create_template_directory(template: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(template)?;
    record::create_private_file(&template.join(REFERENCE_COUNT_FILE)).map(drop)
}

/// Creates `file` as a reference to a template, which is kept for as long as that file exists.
pub(super) fn add_template_reference(template: &Path, file: &Path) -> io::Result<()> {
    match fs::hard_link(template.join(REFERENCE_COUNT_FILE), file) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(with_context(template.display(), error)),
        _ => Ok(()),
    }
}

/// Discards the templates that are neither referenced nor being built. Returns `true` if there were any.
pub(crate) fn discard_unused_templates(host: &Arc<Host>) -> io::Result<bool> {
    let Ok(directory) = fs::canonicalize(host.state().join(TEMPLATES_DIRECTORY)) else { return Ok(false) };

    let mut has_discarded = false;
    for template in fs::read_dir(&directory)?.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()) {
        let is_unused = || !fs::metadata(template.join(REFERENCE_COUNT_FILE)).is_ok_and(|used| used.nlink() > 1);
        if is_unused()
            && let Some(_lock) = try_lock_template(&directory, &name_prefix_of(&template))?
            && is_unused()
            // Any worker's `aside` directory will do.
            && let Some(worker) = host.other_workers("")?.first()
        {
            tracing::info!(template = %template.display(), "deleting an unused root file system template");
            match set_aside_for_deletion(&template, worker) {
                Ok(()) => has_discarded = true,
                Err(error) => {
                    tracing::warn!(
                        template = %template.display(),
                        %error,
                        "cannot delete an unused root file system template"
                    )
                }
            }
        }
    }
    Ok(has_discarded)
}

impl CurrentTemplate {
    /// Loads the current template of a pool from the directories of its template builder. Returns `None` if there is
    /// none.
    pub(super) fn load(builder: &WorkerPaths) -> Option<Self> {
        let (settings, directory): (Vec<u8>, PathBuf) =
            record::read(&builder.kept().join(CURRENT_TEMPLATE_FILE)).ok().flatten()?;
        Some(Self { settings: RootSettings::decode(&settings[..]).ok()?, template: Template::load_from(&directory)? })
    }

    pub(super) fn save(&self, builder: &WorkerPaths) -> io::Result<()> {
        let directory = &self.template.folder;
        let held = builder.kept().join(directory.file_name().unwrap_or_default());
        add_template_reference(directory, &held)?;
        record::write(&builder.kept().join(CURRENT_TEMPLATE_FILE), &(self.settings.encode_to_vec(), directory))?;
        release_template_references(&builder.kept(), Some(&held))
    }

    /// Clears the record of a pool's current template, given the persistent directory of the pool's template builder.
    pub(super) fn remove(builder_state_dir: &Path) -> io::Result<()> {
        release_candidate(builder_state_dir)?;
        ignore_not_found(fs::remove_file(builder_state_dir.join(CURRENT_TEMPLATE_FILE)))?;
        release_template_references(builder_state_dir, None)
    }
}

/// Releases the template that a pool's builder has kept for a worker to try, if there is one.
pub(super) fn release_candidate(builder_state_dir: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(builder_state_dir.join(CANDIDATE_FILE)))
}

/// Removes the hard links by which a pool's builder keeps templates from being deleted, apart from `except`.
fn release_template_references(builder_state_dir: &Path, except: Option<&Path>) -> io::Result<()> {
    let files = fs::read_dir(builder_state_dir)?.flatten().map(|entry| entry.path());
    let is_hold = |file: &PathBuf| name_prefix_of(file).len() == 16 && Some(file.as_path()) != except;
    files.filter(is_hold).try_for_each(fs::remove_file)
}
