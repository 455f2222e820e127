//! Reads settings from a file, environment variables and flags, and validates them against a schema.
//!
//! A schema lists every key once, with its type ([`Form`]), default and description. The layers are read in order: the
//! TOML file, then variables named `PREFIX__SECTION__KEY`, then flags. A later layer overrides an earlier one. All
//! problems are reported together, each with its key and its file and line, variable or flag, so that an operator does
//! not have to find them one at a time.
//!
//! ```text
//!   file ──────┐  parsed once, with line numbers
//!   variables ─┼─> checked against the schema ─> one table, with each value's origin ─> a struct ─> its own checks
//!   flags ─────┘                                                                        (serde)     (by the caller)
//! ```
//!
//! # Invariants
//! * The result of [`Schema::read`] contains every required key, no unknown keys, and only valid values.
//! * An invalid value is reported even if a later layer overrides it, because the file should be valid by itself.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use toml::de::DeTable;
use toml::{Table, Value};

use crate::files;

mod form;
mod problem;
mod quotes;
#[cfg(test)]
mod tests;
mod validate;

pub use form::{Check, Form, ListCheck};
pub use problem::{ConfigError, Origin, Problem, describe_syntax_error, line};
pub use quotes::unquote;

/// The definition of one setting in a schema.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    /// The dotted path of the setting, such as `raft.heartbeat_ms`. A key inside a list of tables is prefixed with the
    /// list's path and a dot.
    pub path: &'static str,
    /// The type of the value and the constraints on it.
    pub form: Form,
    /// The behavior when this setting is not given in the file, an environment variable or a flag.
    pub unset: Unset,
    /// The description shown to users.
    pub meaning: &'static str,
}

/// The behavior of a setting that is not given in the file, an environment variable or a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unset {
    /// The setting is required, and the process does not start without it.
    Refused,
    /// The setting takes this default value, written as it would be in a flag.
    Default(&'static str),
    /// The setting is optional and has no default.
    Allowed,
}

/// The definitions of all settings for one kind of process.
#[derive(Debug, Clone, Copy)]
pub struct Schema {
    /// All keys that the schema allows.
    pub keys: &'static [Key],
    /// The prefix of the environment variables, including its two trailing underscores. For example,
    /// `REMUDA_SERVER__RAFT__HEARTBEAT_MS` has the prefix `REMUDA_SERVER__`.
    pub prefix: &'static str,
}

/// Declares a [`Schema`] together with the structs that it fills.
///
/// Each field is written as `name: Type = form, unset;`, and its doc comment becomes the key's description in the
/// reference manual. The literal after `in` is the prefix of the struct's keys. Fields after `..` hold nested structs
/// and are not keys themselves.
#[macro_export]
macro_rules! settings {
    (
        $(#[$about:meta])* pub const $schema:ident = $variables:literal;
        $(
            $(#[$attribute:meta])*
            pub struct $name:ident in $section:literal {
                $($(#[doc = $doc:literal])+ $(#[serde $serde:tt])? $field:ident: $type:ty = $form:expr, $unset:expr;)*
                $(.. $($(#[$inner_attribute:meta])* $inner:ident: $inner_type:ty;)+)?
            }
        )+
    ) => {
        $(#[$about])*
        pub const $schema: $crate::settings::Schema = $crate::settings::Schema {
            prefix: $variables,
            keys: &[$($($crate::settings::Key {
                path: concat!($section, stringify!($field)),
                form: $form,
                unset: $unset,
                meaning: concat!($($doc),+).trim_ascii(),
            },)*)+],
        };
        $(
            $(#[$attribute])*
            #[serde(deny_unknown_fields)]
            #[allow(rustdoc::bare_urls, reason = "the comments are texts for users")]
            pub struct $name {
                $($(#[doc = $doc])+ $(#[serde $serde])? pub $field: $type,)*
                $($($(#[$inner_attribute])* pub $inner: $inner_type,)+)?
            }
        )+
    };
}

/// The sources of settings, from lowest to highest precedence.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The path of the settings file, or `-` for standard input.
    pub file: Option<PathBuf>,
    /// The environment variables. Only non-empty variables that begin with the schema's prefix are used.
    pub environment: Vec<(OsString, OsString)>,
    /// The key-value pairs given as flags. If a key occurs twice, the later value wins.
    pub flags: Vec<(String, String)>,
}

impl Sources {
    /// Combines `file` and `flags` with the environment of the current process.
    pub fn of_process(file: Option<&Path>, flags: Vec<(String, String)>) -> Self {
        Self { file: file.map(Path::to_path_buf), environment: std::env::vars_os().collect(), flags }
    }
}

/// Validated settings, with the file, variable or flag that set each one.
#[derive(Debug)]
pub struct Settings {
    values: Table,
    origins: BTreeMap<String, Origin>,
    file: Option<PathBuf>,
}

impl Schema {
    /// Reads and validates the settings from all sources.
    ///
    /// # Errors
    /// Fails if the file cannot be read. Otherwise, returns all problems found in any layer.
    pub fn read(&self, sources: &Sources) -> Result<Settings, ConfigError> {
        let mut settings = self.defaults();
        let mut problems = Vec::new();

        if let Some(path) = &sources.file {
            let unreadable = |source| ConfigError::Unreadable { path: files::name(path).to_path_buf(), source };
            let text = files::read(path).map_err(unreadable)?;
            let display_name = files::name(path);
            settings.file = Some(display_name.to_path_buf());
            self.read_file(&display_name, &text, &mut settings, &mut problems);
        }

        // Treat empty variables as unset, because scripts, CI systems and unit files set unknown values to the empty
        // string.
        for (name, value) in sources.environment.iter().filter(|(_, value)| !value.is_empty()) {
            let Some(key) = name.to_str().and_then(|name| name.strip_prefix(self.prefix)) else { continue };
            let key = key.to_ascii_lowercase().replace("__", ".");
            let origin = Origin::Variable(name.to_string_lossy().into_owned());
            let value = value.to_str().ok_or_else(|| "must be UTF-8".to_owned());
            let value = value.and_then(|value| self.unquote(&key, value));
            if value == Ok("") {
                continue;
            }
            settings.override_setting(&key, value.and_then(|value| self.parse(&key, value)), origin, &mut problems);
        }

        for (key, value) in &sources.flags {
            let value = self.unquote(key, value).and_then(|value| self.parse(key, value));
            settings.override_setting(key, value, Origin::Flag, &mut problems);
        }

        for key in self.keys.iter().filter(|key| key.unset == Unset::Refused && !self.is_in_table_list(key.path)) {
            // A key with an invalid value has already been reported, so do not also report it as missing.
            if !settings.origins.contains_key(key.path) {
                problems.push(settings.problem(key.path, format!("must be set. {}", key.meaning)));
            }
        }

        if problems.is_empty() { Ok(settings) } else { Err(ConfigError::Problems(problems)) }
    }

    /// Returns the default settings. Keys without a default are left out, even if they are required.
    pub fn defaults(&self) -> Settings {
        let mut settings = Settings { values: Table::new(), origins: BTreeMap::new(), file: None };
        for key in self.keys {
            if let Unset::Default(text) = key.unset {
                insert_at_path(
                    &mut settings.values,
                    key.path,
                    key.form.parse(text).expect("the schema's default values are valid"),
                );
            }
        }
        settings
    }

    fn read_file(&self, path: &Path, text: &str, settings: &mut Settings, problems: &mut Vec<Problem>) {
        let (table, errors) = DeTable::parse_recoverable(text);
        let place = |at: usize| Origin::File { path: path.to_path_buf(), line: problem::line(text, at) };
        for error in &errors {
            let origin = place(error.span().map_or(0, |span| span.start));
            problems.push(Problem { origin, key: "TOML".to_owned(), problem: describe_syntax_error(text, error) });
        }
        // Skip validation after a syntax error, because the partially parsed file would cause misleading errors.
        if errors.is_empty() {
            let mut walk = validate::FileValidator { schema: self, place: &place, settings, problems };
            walk.validate_section("", table.get_ref());
        }
    }

    /// Removes the whitespace and quotes around the value of a variable or a flag.
    fn unquote<'a>(&self, path: &str, text: &'a str) -> Result<&'a str, String> {
        match self.find(path) {
            Some(Key { form: Form::Path, .. }) => quotes::unquote_path(path, text),
            _ => Ok(unquote(text.trim())),
        }
    }

    /// Parses the value of a variable or flag for the key `path`.
    fn parse(&self, path: &str, text: &str) -> Result<Value, String> {
        let key = self.find(path).ok_or_else(|| self.unknown_key_message(path))?;
        if self.is_in_table_list(path) {
            return Err("can only be set in the settings file".to_owned());
        }
        key.form.parse(text)
    }

    fn find(&self, path: &str) -> Option<&'static Key> {
        self.keys.iter().find(|key| key.path == path)
    }

    /// Returns `true` if the setting `path` is a field inside a TOML array of tables.
    fn is_in_table_list(&self, path: &str) -> bool {
        let lists = self.keys.iter().filter(|key| matches!(key.form, Form::Tables));
        lists.map(|list| list.path).any(|list| path.strip_prefix(list).is_some_and(|rest| rest.starts_with('.')))
    }

    /// Returns the error message for an unknown key, suggesting a similar key if there is one.
    fn unknown_key_message(&self, path: &str) -> String {
        let last = |path: &str| path.rsplit('.').next().unwrap_or_default().to_owned();
        let word = last(path);
        let similar = |key: &&Key| last(key.path).starts_with(&word) || word.starts_with(&last(key.path));
        let similar = self.keys.iter().find(|key| word.len() > 2 && similar(key));
        similar.map_or_else(
            || "is not a setting".to_owned(),
            |key| format!("is not a setting; did you mean `{}`?", key.path),
        )
    }
}

impl Settings {
    /// Deserializes the settings into the struct that the schema describes.
    ///
    /// # Errors
    /// Fails if the struct does not match the schema, which is a bug in the program.
    pub fn build<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        Value::Table(self.values.clone()).try_into().map_err(ConfigError::Schema)
    }

    /// Converts the results of the caller's own validation into an error. Each item of `key_problems` is a key and a
    /// description of its problem.
    ///
    /// # Errors
    /// If `key_problems` is not empty, returns its problems, each with the location at which the key was set.
    pub fn judge<K: AsRef<str>>(&self, key_problems: impl IntoIterator<Item = (K, String)>) -> Result<(), ConfigError> {
        let problems: Vec<_> =
            key_problems.into_iter().map(|(key, problem)| self.problem(key.as_ref(), problem)).collect();
        if problems.is_empty() { Ok(()) } else { Err(ConfigError::Problems(problems)) }
    }

    /// Returns `true` if a file, variable or flag has set `key`, and `false` if it has its default.
    pub fn is_set(&self, key: &str) -> bool {
        self.origins.contains_key(key)
    }

    /// Overrides the setting `key` with `value`, or records a problem if the value is invalid.
    fn override_setting(
        &mut self,
        key: &str,
        value: Result<Value, String>,
        origin: Origin,
        problems: &mut Vec<Problem>,
    ) {
        match value {
            Ok(value) => insert_at_path(&mut self.values, key, value),
            Err(problem) => problems.push(Problem { origin: origin.clone(), key: key.to_owned(), problem }),
        }
        self.origins.insert(key.to_owned(), origin);
    }

    /// Creates a validation error for the setting `key`. The error points to where the key was set or, failing that, to
    /// its closest enclosing table or list.
    fn problem(&self, key: &str, problem: String) -> Problem {
        let mut enclosing = key;
        let origin = loop {
            match (self.origins.get(enclosing), enclosing.rfind(['.', '['])) {
                (Some(origin), _) => break origin.clone(),
                (None, Some(end)) => enclosing = &enclosing[..end],
                (None, None) => break self.file.clone().map_or(Origin::Nowhere, Origin::Whole),
            }
        };
        Problem { origin, key: key.to_owned(), problem }
    }
}

/// Sets the value at the dotted `path`, creating intermediate tables as needed.
fn insert_at_path(table: &mut Table, path: &str, value: Value) {
    match path.split_once('.') {
        None => {
            table.insert(path.to_owned(), value);
        }
        Some((section, rest)) => {
            let section = table.entry(section).or_insert_with(|| Value::Table(Table::new()));
            insert_at_path(section.as_table_mut().expect("a section of the schema is always a table"), rest, value);
        }
    }
}
