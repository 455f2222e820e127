//! Settings from a file, the environment and flags, read against a schema.
//!
//! A schema lists every key once, with its form, its default and its meaning. Each layer is read against it: the TOML file,
//! then variables `PREFIX__SECTION__KEY`, then flags; a later layer replaces what an earlier one says. All problems are
//! reported at once, each with file and line, variable or flag, and with its key: an operator who starts a process on twenty
//! machines should not find them one by one.
//!
//! ```text
//!   file ──────┐  walked once, with lines
//!   variables ─┼──> checked against the schema ──> one table, and where each value stands ──> a struct ──> its rules
//!   flags ─────┘                                                                              (serde)      (the owner's)
//! ```
//!
//! Invariants
//! * What [`Schema::read`] returns has only keys of the schema, each of its form, and every key that has to be there.
//! * A wrong value is reported even where a later layer replaces it: the file should be right by itself.
//!
//! Never here: the keys; each process has its own.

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
mod walk;

pub use form::{Check, Form, ListCheck};
pub use problem::{ConfigError, Origin, Problem, line};
pub use quotes::unquote;

/// One setting.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    /// Its path, for example `raft.heartbeat_ms`. A key of a list of tables begins with the list's path and a dot.
    pub path: &'static str,
    /// What its value must look like.
    pub form: Form,
    /// What follows when it is set nowhere.
    pub unset: Unset,
    /// What it means.
    pub meaning: &'static str,
}

/// What follows when a key is set nowhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unset {
    /// The process does not start.
    Refused,
    /// It has this value, written as in a flag.
    Default(&'static str),
    /// It has no value.
    Allowed,
}

/// All settings of one kind of process.
#[derive(Debug, Clone, Copy)]
pub struct Schema {
    /// Every key there is.
    pub keys: &'static [Key],
    /// What its variables begin with, up to the two underscores: `REMUDA_SERVER__` + `RAFT__HEARTBEAT_MS`.
    pub prefix: &'static str,
}

/// Declares settings once: a [`Schema`], and the structs that it fills.
///
/// A field is `name: Type = form, unset;`. Its comment is the key's meaning, which users read in the reference. `in` gives what the
/// keys of a struct begin with. The fields after `..` hold other structs, and are no keys.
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

/// Where settings come from, in the order in which they lie over each other.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The file; `-` is standard input.
    pub file: Option<PathBuf>,
    /// The environment; only what begins with the schema's prefix counts, and only what is not empty.
    pub environment: Vec<(OsString, OsString)>,
    /// Keys with values; of two for one key the later counts.
    pub flags: Vec<(String, String)>,
}

impl Sources {
    /// This file, this process's environment, and these flags.
    pub fn of_process(file: Option<&Path>, flags: Vec<(String, String)>) -> Self {
        Self { file: file.map(Path::to_path_buf), environment: std::env::vars_os().collect(), flags }
    }
}

/// Values that are of their forms, and where each of them stands.
#[derive(Debug)]
pub struct Settings {
    values: Table,
    origins: BTreeMap<String, Origin>,
    file: Option<PathBuf>,
}

impl Schema {
    /// Reads all layers.
    ///
    /// # Errors
    /// The file cannot be read, or everything that is wrong in any layer.
    pub fn read(&self, sources: &Sources) -> Result<Settings, ConfigError> {
        let mut settings = self.defaults();
        let mut problems = Vec::new();
        if let Some(path) = &sources.file {
            let unreadable = |source| ConfigError::Unreadable { path: files::name(path).to_path_buf(), source };
            let text = files::read(path).map_err(unreadable)?;
            let named = files::name(path);
            settings.file = Some(named.to_path_buf());
            self.read_file(&named, &text, &mut settings, &mut problems);
        }
        // Scripts, CI systems and unit files set what they do not know to nothing.
        for (name, value) in sources.environment.iter().filter(|(_, value)| !value.is_empty()) {
            let Some(key) = name.to_str().and_then(|name| name.strip_prefix(self.prefix)) else { continue };
            let key = key.to_ascii_lowercase().replace("__", ".");
            let origin = Origin::Variable(name.to_string_lossy().into_owned());
            let value = value.to_str().ok_or_else(|| "must be UTF-8".to_owned());
            let value = value.and_then(|value| self.unquote(&key, value));
            if value == Ok("") {
                continue;
            }
            settings.lay(&key, value.and_then(|value| self.parse(&key, value)), origin, &mut problems);
        }
        for (key, value) in &sources.flags {
            let value = self.unquote(key, value).and_then(|value| self.parse(key, value));
            settings.lay(key, value, Origin::Flag, &mut problems);
        }
        for key in self.keys.iter().filter(|key| key.unset == Unset::Refused && !self.is_nested(key.path)) {
            // A value that was refused is there, however wrong.
            if !settings.origins.contains_key(key.path) {
                problems.push(settings.problem(key.path, format!("must be set. {}", key.meaning)));
            }
        }
        if problems.is_empty() { Ok(settings) } else { Err(ConfigError::Problems(problems)) }
    }

    /// What holds where nothing is set, without the keys that have to be.
    pub fn defaults(&self) -> Settings {
        let mut settings = Settings { values: Table::new(), origins: BTreeMap::new(), file: None };
        for key in self.keys {
            if let Unset::Default(text) = key.unset {
                put(&mut settings.values, key.path, key.form.parse(text).expect("a default is of its key's form"));
            }
        }
        settings
    }

    fn read_file(&self, path: &Path, text: &str, settings: &mut Settings, problems: &mut Vec<Problem>) {
        let (table, errors) = DeTable::parse_recoverable(text);
        let place = |at: usize| Origin::File { path: path.to_path_buf(), line: problem::line(text, at) };
        for error in &errors {
            let origin = place(error.span().map_or(0, |span| span.start));
            problems.push(Problem { origin, key: "TOML".to_owned(), problem: error.message().to_owned() });
        }
        // What is left of a broken file would be blamed for what it cannot help.
        if errors.is_empty() {
            let mut walk = walk::Walk { schema: self, place: &place, settings, problems };
            walk.section("", table.get_ref());
        }
    }

    /// Removes the quotes around the value of a variable or a flag.
    fn unquote<'a>(&self, path: &str, text: &'a str) -> Result<&'a str, String> {
        match self.find(path) {
            Some(Key { form: Form::Path, .. }) => quotes::unquote_path(path, text),
            _ => Ok(unquote(text)),
        }
    }

    /// A value of a variable or a flag.
    fn parse(&self, path: &str, text: &str) -> Result<Value, String> {
        let key = self.find(path).ok_or_else(|| self.unknown(path))?;
        if self.is_nested(path) {
            return Err("can only be given in the file".to_owned());
        }
        key.form.parse(text)
    }

    fn find(&self, path: &str) -> Option<&'static Key> {
        self.keys.iter().find(|key| key.path == path)
    }

    /// Whether the key stands in each table of a list.
    fn is_nested(&self, path: &str) -> bool {
        let lists = self.keys.iter().filter(|key| matches!(key.form, Form::Tables));
        lists.map(|list| list.path).any(|list| path.strip_prefix(list).is_some_and(|rest| rest.starts_with('.')))
    }

    /// The problem of a key that there is not; names a similar one.
    fn unknown(&self, path: &str) -> String {
        let last = |path: &str| path.rsplit('.').next().unwrap_or_default().to_owned();
        let word = last(path);
        let near = |key: &&Key| last(key.path).starts_with(&word) || word.starts_with(&last(key.path));
        let near = self.keys.iter().find(|key| word.len() > 2 && near(key));
        near.map_or_else(
            || "is not a setting".to_owned(),
            |key| format!("is not a setting; did you mean `{}`?", key.path),
        )
    }
}

impl Settings {
    /// The settings as the struct that the schema describes.
    ///
    /// # Errors
    /// The struct and the schema disagree: a defect of this program.
    pub fn build<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        Value::Table(self.values.clone()).try_into().map_err(ConfigError::Schema)
    }

    /// Fails where the owner's rules found something; each finding is a key and what is wrong with it.
    ///
    /// # Errors
    /// The findings, each where its key was set.
    pub fn judge<K: AsRef<str>>(&self, found: impl IntoIterator<Item = (K, String)>) -> Result<(), ConfigError> {
        let problems: Vec<_> = found.into_iter().map(|(key, problem)| self.problem(key.as_ref(), problem)).collect();
        if problems.is_empty() { Ok(()) } else { Err(ConfigError::Problems(problems)) }
    }

    /// Lays one value over what is there.
    fn lay(&mut self, key: &str, value: Result<Value, String>, origin: Origin, problems: &mut Vec<Problem>) {
        match value {
            Ok(value) => put(&mut self.values, key, value),
            Err(problem) => problems.push(Problem { origin: origin.clone(), key: key.to_owned(), problem }),
        }
        self.origins.insert(key.to_owned(), origin);
    }

    /// A problem with `key` where it was set, or where what is around it was.
    fn problem(&self, key: &str, problem: String) -> Problem {
        let mut around = key;
        let origin = loop {
            match (self.origins.get(around), around.rfind(['.', '['])) {
                (Some(origin), _) => break origin.clone(),
                (None, Some(end)) => around = &around[..end],
                (None, None) => break self.file.clone().map_or(Origin::Nowhere, Origin::Whole),
            }
        };
        Problem { origin, key: key.to_owned(), problem }
    }
}

/// Sets the value at a path, making the tables on the way.
fn put(table: &mut Table, path: &str, value: Value) {
    match path.split_once('.') {
        None => {
            table.insert(path.to_owned(), value);
        }
        Some((section, rest)) => {
            let section = table.entry(section).or_insert_with(|| Value::Table(Table::new()));
            put(section.as_table_mut().expect("a schema's sections are no values"), rest, value);
        }
    }
}
