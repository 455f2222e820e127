//! Completes an `agent.toml` that an image or a boot script has written before the host's first `remuda join`.
//!
//! The invite and the options decide the settings that they name, and all others are kept.

use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::files::{NewFile, SECRET_FILE_MODE, read_if_present};
use super::settings::{is_from_join, is_template};
use crate::args::JoinArgs;
use crate::error::Failure;

/// A settings file that `remuda join` did not write, and with which no agent has run.
pub(super) struct Preset {
    path: PathBuf,
    text: String,
    settings: Table,
    pub(super) state_dir: PathBuf,
}

impl Preset {
    /// Reads the file at `path`. Returns `None` if it is missing, is the package's `template` or is not a preset.
    pub(super) fn read(path: &Path, template: &str, default_state_dir: &Path) -> Result<Option<Self>, Failure> {
        let text = read_if_present(path)?.filter(|text| !is_template(text, template) && !is_from_join(text));
        Ok(text.and_then(|text| {
            let settings: Table = text.parse().ok()?;
            let state_dir = settings.get("state_dir").and_then(Value::as_str).map_or(default_state_dir, Path::new);
            let state_dir = path.parent()?.join(state_dir);
            (!state_dir.join("agent.json").exists()).then(|| Self { path: path.to_owned(), text, settings, state_dir })
        }))
    }

    /// Returns the pool of the first workers, if the file names one.
    pub(super) fn pool(&self) -> Option<&str> {
        self.settings.get("workers")?.get(0)?.get("pool")?.as_str()
    }

    /// Returns a copy of the file to keep, because completing it drops its comments.
    pub(super) fn backup(&self) -> NewFile {
        NewFile {
            path: self.path.with_extension("toml.original"),
            text: self.text.clone(),
            mode: SECRET_FILE_MODE,
            owner: None,
        }
    }

    /// Returns the file's settings, completed with those that `join` has `generated` from `args`.
    pub(super) fn complete(&self, generated: &str, args: &JoinArgs) -> Result<String, Failure> {
        let generated: Table = generated.parse().expect("generated settings are valid TOML");
        let mut settings = self.settings.clone();

        if let Some(Value::Array(tables)) = settings.get_mut("workers") {
            self.complete_workers(tables, &generated["workers"][0], args)?;
        }
        for (key, value) in generated {
            let is_only_a_default =
                matches!(&*key, "state_dir" | "workers") || (key == "listen" && args.listen.is_none());
            if !is_only_a_default || !settings.contains_key(&key) {
                settings.insert(key, value);
            }
        }
        Ok(settings.to_string())
    }

    fn complete_workers(&self, tables: &mut [Value], generated: &Value, args: &JoinArgs) -> Result<(), Failure> {
        let count_of = |table: &Value| table.get("count").and_then(Value::as_integer).unwrap_or(1);
        let declared = tables.iter().map(count_of).fold(0, i64::saturating_add);
        match (&mut *tables, args.workers.map(i64::from)) {
            ([Value::Table(only)], Some(count)) => {
                only.insert("count".to_owned(), count.into());
            }
            (_, Some(count)) if count != declared => {
                let path = self.path.display();
                return Err(Failure::usage(format!(
                    "the tables in {path} declare {declared} workers, but --workers is {count}"
                )));
            }
            _ => {}
        }

        for table in tables.iter_mut().filter_map(Value::as_table_mut) {
            if args.pool.is_some() || !table.contains_key("pool") {
                table.insert("pool".to_owned(), generated["pool"].clone());
            }
            if let Some(Value::Table(given)) = generated.get("labels")
                && let Value::Table(labels) = table.entry("labels").or_insert_with(|| Table::new().into())
            {
                labels.extend(given.clone());
            }
        }
        Ok(())
    }
}
