//! Decides whether `remuda join` may replace a settings file.
//!
//! A generated file starts with a checksum of its remaining lines, which reveals any later edit.
//!
//! | Existing file | Result |
//! |---|---|
//! | None, or the package's commented template | It is replaced. |
//! | Generated and unchanged | It is regenerated, and options that were not given keep their values. |
//! | Edited, and uses the keys that `join` installs | It is kept or amended, unless options ask for other settings. |
//! | A host's, from before its agent first ran | It is completed, as `preset.rs` describes. |
//! | Anything else | The command fails. |

use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use remuda_daemon::settings::{ConfigError, Sources};

use super::files::{NewFile, PUBLIC_FILE_MODE, read_if_present};
use crate::error::Failure;
use crate::invite::checksum;

/// The text at the start of every settings file that `remuda join` generates. It is followed by a checksum of the
/// settings, which reveals later edits.
const HEADER: &str =
    "# Written by `remuda join`. You can edit this file, and `join` will then leave it alone. Checksum: ";
/// The checksums of the templates that earlier releases installed. An upgrade of the package leaves those in place.
const RELEASED_TEMPLATES: &[&str] = &[
    "f894c51bad37964a", // server.toml of 00c7b759
    "5629c75859d19d68", // agent.toml of 00c7b759
    "4b6116221e939334", // agent.toml of 382ab7a2
    "fb2161e36b049ece", // server.toml of 0.2.0
    "d3a9f32cfaac965b", // agent.toml of 0.2.0
    "2a95888895fb9b1d", // server.toml of 0.3.0
    "4fa3f2f796c6f2ae", // agent.toml of 0.3.0
    "5202c053b89ff02f", // server.toml of 0.4.0
    "ce25e9b47a806322", // agent.toml of 0.4.0
    "9b4fc31f8d266837", // agent.toml of 0.5.0
];

/// A daemon's settings file as it is before joining. `C` is the daemon's type for its settings.
pub(super) struct SettingsFile<C> {
    path: PathBuf,
    load: fn(&Sources) -> Result<C, ConfigError>,
    /// The file's text and settings, unless it is missing or is the package's template.
    existing: Option<(String, C)>,
}

impl<C: Clone> SettingsFile<C> {
    /// Creates a value with no existing settings, for a machine on which `remuda join` has not run before. `load` is
    /// the daemon's function for parsing and validating its settings.
    pub(super) fn unjoined(path: PathBuf, load: fn(&Sources) -> Result<C, ConfigError>) -> Self {
        Self { path, load, existing: None }
    }

    /// Reads the settings file at `path` with the parser `load`, and fails if it is invalid. An edited file must also
    /// pass `uses_joined_files`, which checks that it still uses the certificates and keys that `remuda join` installs.
    pub(super) fn read(
        path: PathBuf,
        template: &str,
        load: fn(&Sources) -> Result<C, ConfigError>,
        uses_joined_files: impl FnOnce(&C) -> bool,
    ) -> Result<Self, Failure> {
        let Some(text) = read_if_present(&path)?.filter(|text| !is_template(text, template)) else {
            return Ok(Self::unjoined(path, load));
        };
        let refuse = |reason: String| {
            Failure::File(format!(
                "{} was edited or comes from another release, so it is not overwritten. Move it away and repeat the \
                 command to get a new one. {reason}",
                path.display()
            ))
        };
        let config = load(&sources(&path)).map_err(|error| refuse(format!("It cannot be used as it is:\n{error}")))?;
        if !is_unedited(&text) && !uses_joined_files(&config) {
            return Err(refuse("It does not use the certificates and keys that `remuda join` installs.".to_owned()));
        }
        Ok(Self { path, load, existing: Some((text, config)) })
    }

    /// Returns the current settings, or `None` if this machine has not joined before.
    pub(super) fn current(&self) -> Option<&C> {
        self.existing.as_ref().map(|(_, config)| config)
    }

    /// Returns the settings that the daemon will have after `remuda join`, and the file to write if they change. A file
    /// that the user has edited is kept as it is.
    ///
    /// `generate` returns the new settings as TOML, given the previously generated ones. `has_options` tells whether
    /// the user asked for particular settings.
    pub(super) fn plan(
        &self,
        has_options: bool,
        generate: impl Fn(Option<&C>) -> Result<String, Failure>,
        notes: &mut Vec<String>,
    ) -> Result<(C, Option<NewFile>), Failure> {
        if let Some((text, config)) = self.existing.as_ref().filter(|(text, _)| !is_unedited(text)) {
            let path = self.path.display();
            // Repeating the command that generated the file is not a request for a change. That command took its
            // omitted options either from the defaults or from the file. Options that the file already satisfies
            // change nothing either.
            let is_original = |previous| generate(previous).map(|body| self.was_generated_as(&body));
            if has_options
                && !is_original(None)?
                && !is_original(Some(config))?
                && !has_settings(text, &generate(Some(config))?)
            {
                return Err(Failure::File(format!(
                    "{path} was edited, so it is not overwritten. Make the change in that file and restart the \
                     service, or repeat this command without --workers, --pool, --label, --listen, --admin and \
                     --advertise"
                )));
            }
            notes.push(format!("kept your edits to {path}"));
            return Ok((config.clone(), None));
        }

        let body = generate(self.current())?;
        let text = format!("{}\n{body}", header_for(&body));
        let config = self.validate(&text)?;
        let is_changed = self.existing.as_ref().is_none_or(|(existing, _)| *existing != text);
        Ok((config, is_changed.then(|| NewFile { path: self.path.clone(), text, mode: PUBLIC_FILE_MODE, owner: None })))
    }

    /// Validates `completed`, which is the user's own settings merged with those that `remuda join` has `generated`.
    /// Returns the parsed settings and the file to write. Its header has the checksum of `generated` alone, so a later
    /// `remuda join` treats the file as edited and preserves it.
    pub(super) fn plan_completion(&self, generated: &str, completed: &str) -> Result<(C, NewFile), Failure> {
        let text = format!("{}\n{completed}", header_for(generated));
        Ok((self.validate(&text)?, NewFile { path: self.path.clone(), text, mode: self.mode(), owner: None }))
    }

    /// Returns the mode of the existing file, which may have been made private because it contains secrets.
    pub(super) fn mode(&self) -> u32 {
        self.path.metadata().map_or(PUBLIC_FILE_MODE, |file| file.permissions().mode() & 0o777)
    }

    /// Returns `true` if `remuda join` first wrote the file with the settings `body`, whether or not it was edited.
    pub(super) fn was_generated_as(&self, body: &str) -> bool {
        self.existing.as_ref().is_some_and(|(text, _)| text.contains(&header_for(body)))
    }

    /// Returns the text of the file if someone has edited it.
    pub(super) fn edited_text(&self) -> Option<&str> {
        self.existing.as_ref().map(|(text, _)| text.as_str()).filter(|text| !is_unedited(text))
    }

    /// Validates `text`, an updated version of a settings file that the user has edited, and returns the file to write.
    pub(super) fn plan_amendment(&self, text: String) -> Result<NewFile, Failure> {
        self.validate(&text)?;
        Ok(NewFile { path: self.path.clone(), text, mode: PUBLIC_FILE_MODE, owner: None })
    }

    /// Validates the text of a settings file by loading it in the same way as the daemon.
    fn validate(&self, text: &str) -> Result<C, Failure> {
        let file = tempfile::NamedTempFile::new().and_then(|mut file| file.write_all(text.as_bytes()).map(|()| file));
        let file = file.map_err(|error| Failure::other(format!("cannot write a temporary file: {error}")))?;
        (self.load)(&sources(file.path())).map_err(|error| {
            let problems = error.to_string().replace(&*file.path().to_string_lossy(), &self.path.to_string_lossy());
            Failure::usage(format!("the new settings would be invalid:\n{problems}"))
        })
    }
}

/// Returns settings sources that consist only of the file at `path`. This process's environment variables are left out,
/// because the service will not see them.
fn sources(path: &Path) -> Sources {
    Sources { file: Some(path.to_owned()), ..Sources::default() }
}

/// Returns `true` if `text` is empty, or is the unedited `template` of this release or an earlier one.
pub(super) fn is_template(text: &str, template: &str) -> bool {
    text.trim().is_empty() || text == template || RELEASED_TEMPLATES.contains(&checksum(text.as_bytes()).as_str())
}

/// Returns `true` if the settings file `text` has every top-level setting of `wanted`, with the same value. A host's
/// `endpoints` are ignored, because no option sets them.
fn has_settings(text: &str, wanted: &str) -> bool {
    let (Ok(present), Ok(wanted)) = (text.parse::<toml::Table>(), wanted.parse::<toml::Table>()) else { return false };
    wanted.iter().all(|(key, value)| key == "endpoints" || present.get(key) == Some(value))
}

fn header_for(body: &str) -> String {
    format!("{HEADER}{}", checksum(body.as_bytes()))
}

/// Returns `true` if `remuda join` generated the settings file `text`, whether or not it has been edited since.
pub(super) fn is_from_join(text: &str) -> bool {
    text.contains(HEADER)
}

/// Returns `true` if the settings file `text` is exactly as `remuda join` generated it, according to the checksum in
/// its first line.
fn is_unedited(text: &str) -> bool {
    text.split_once('\n').is_some_and(|(header, body)| header == header_for(body))
}

/// Formats a path as a TOML string.
pub(super) fn toml_path(path: &Path) -> toml::Value {
    path.to_string_lossy().as_ref().into()
}
