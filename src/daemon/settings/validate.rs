//! Validates the tables of a settings file against the schema.
//!
//! Deserializing straight into a struct would stop at the first error and lose the line numbers. Walking the file finds
//! every error, and records the line of each key for later checks.

use toml::de::{DeTable, DeValue};
use toml::{Spanned, Table, Value};

use super::form::describe_value;
use super::{Form, Key, Origin, Problem, Schema, Settings, Unset, insert_at_path};

/// The state of a validation pass over one settings file.
pub(super) struct FileValidator<'a> {
    pub(super) schema: &'a Schema,
    /// Maps a byte offset in the file to its file name and line.
    pub(super) place: &'a dyn Fn(usize) -> Origin,
    pub(super) settings: &'a mut Settings,
    pub(super) problems: &'a mut Vec<Problem>,
}

impl FileValidator<'_> {
    /// Validates and stores the keys of one section. `prefix` is the section's path with a trailing dot, or empty for
    /// the top level.
    pub(super) fn validate_section(&mut self, prefix: &str, table: &DeTable<'_>) {
        for (name, value) in table {
            let path = format!("{prefix}{}", name.get_ref());
            let inside = format!("{path}.");
            self.record_origin(&path, name.span().start);

            // A quoted name that contains a dot is a single key, so it must not match a schema path, in which dots
            // separate sections.
            let known = self.schema.find(&path).filter(|_| !name.get_ref().contains('.'));
            match (known, value.get_ref()) {
                (Some(Key { form: Form::Tables, .. }), DeValue::Array(items)) => {
                    let tables =
                        items.iter().enumerate().map(|(i, item)| self.convert_list_entry(&path, i, item)).collect();
                    insert_at_path(&mut self.settings.values, &path, Value::Array(tables));
                }
                (Some(key), _) => {
                    if let Some(value) = self.convert_value(key, &path, value) {
                        insert_at_path(&mut self.settings.values, &path, value);
                    }
                }
                (None, DeValue::Table(table)) if self.schema.keys.iter().any(|key| key.path.starts_with(&inside)) => {
                    self.validate_section(&inside, table);
                }
                (None, _) => self.report_problem(&path, name.span().start, self.schema.unknown_key_message(&path)),
            }
        }
    }

    /// Validates and converts one entry in a list of tables.
    fn convert_list_entry(&mut self, list: &str, index: usize, item: &Spanned<DeValue<'_>>) -> Value {
        let offset = item.span().start;
        let path = format!("{list}[{index}]");
        self.record_origin(&path, offset);

        let mut row = Table::new();
        let DeValue::Table(table) = item.get_ref() else {
            self.report_problem(&path, offset, format!("must be a table, not {}", describe_value(item.get_ref())));
            return Value::Table(row);
        };

        for (name, value) in table {
            let offset = name.span().start;
            let path = format!("{path}.{}", name.get_ref());
            self.record_origin(&path, offset);
            match self.schema.find(&format!("{list}.{}", name.get_ref())) {
                Some(key) => {
                    row.extend(self.convert_value(key, &path, value).map(|value| (name.get_ref().to_string(), value)))
                }
                None => self.report_problem(
                    &path,
                    offset,
                    self.schema.unknown_key_message(&format!("{list}.{}", name.get_ref())),
                ),
            }
        }

        for key in self.schema.keys.iter().filter(|key| key.unset == Unset::Refused) {
            let name = key.path.strip_prefix(list).and_then(|rest| rest.strip_prefix('.'));
            if let Some(name) = name.filter(|name| !table.keys().any(|key| key.get_ref() == name)) {
                self.report_problem(&format!("{path}.{name}"), offset, format!("must be set. {}", key.meaning));
            }
        }

        Value::Table(row)
    }

    /// Converts the value of `key`. If it is invalid, records the problem and returns `None`.
    fn convert_value(&mut self, key: &Key, path: &str, value: &Spanned<DeValue<'_>>) -> Option<Value> {
        match key.form.convert(value) {
            Ok(value) => Some(value),
            Err(fault) => {
                self.report_problem(path, fault.at, fault.problem);
                None
            }
        }
    }

    fn record_origin(&mut self, path: &str, offset: usize) {
        self.settings.origins.insert(path.to_owned(), (self.place)(offset));
    }

    fn report_problem(&mut self, path: &str, offset: usize, problem: String) {
        self.problems.push(Problem { origin: (self.place)(offset), key: path.to_owned(), problem });
    }
}
