//! The types of setting values, and how they are parsed from TOML and from the text of variables and flags.
//!
//! # Invariants
//! * A value has the same meaning in the file as in a variable or flag.

use std::net::SocketAddr;
use std::path::Path;

use toml::de::{DeTable, DeValue};
use toml::{Spanned, Table, Value};

use crate::address::with_bracket_hint;
use crate::files;

/// A function that validates a string and returns a description of the problem if it is invalid.
pub type Check = fn(&str) -> Result<(), String>;

/// A function that validates a list of strings and returns a description of the problem if it is invalid.
pub type ListCheck = fn(&[String]) -> Result<(), String>;

/// The type of a setting's value and the constraints on it.
#[derive(Debug, Clone, Copy)]
pub enum Form {
    /// An integer within an inclusive range.
    Number {
        /// The smallest allowed value.
        min: u64,
        /// The largest allowed value.
        max: u64,
    },
    /// A boolean, written as `true` or `false`.
    Flag,
    /// A non-empty file system path. A leading `~` expands to the home directory.
    Path,
    /// A socket address, written as `ip:port`.
    Address,
    /// One of a fixed set of keywords.
    Word(&'static [&'static str]),
    /// A string that the given function validates.
    Text(Check),
    /// A list of strings. In a variable or flag, the items are separated by whitespace or by one of the characters in
    /// `between`.
    List {
        /// The characters that separate items, in addition to whitespace.
        between: &'static [char],
        /// The function that validates the list.
        check: ListCheck,
    },
    /// A list of TCP ports. In a variable or flag, they are separated by whitespace or commas.
    Ports,
    /// A table of strings. It can only be set in the file.
    Table,
    /// A TOML array of tables. The schema lists the tables' keys under this setting's path. It can only be set in the
    /// file.
    Tables,
}

/// The form of each item in [`Form::Ports`].
const PORT: Form = Form::Number { min: 1, max: u16::MAX as u64 };

/// A problem with a value in the settings file, and its byte offset.
pub(super) struct ValueError {
    pub(super) at: usize,
    pub(super) problem: String,
}

impl Form {
    /// Parses and validates the text of a variable, flag or default.
    pub(super) fn parse(&self, text: &str) -> Result<Value, String> {
        let checked = |check: &Check| check(text).map(|()| Value::String(text.to_owned()));
        match self {
            Form::Number { .. } => {
                text.parse().map_or_else(|_| self.invalid_value(text), |number| self.convert_number(number))
            }
            Form::Flag => text.parse().map(Value::Boolean).or_else(|_| self.invalid_value(text)),
            Form::Path | Form::Address | Form::Word(_) => self.convert_string(text),
            Form::Text(check) => checked(check),
            Form::List { between, check } => {
                let is_separator = |c: char| c.is_whitespace() || between.contains(&c);
                let items = text.split(is_separator).filter(|text| !text.is_empty());
                list_value(items.map(str::to_owned).collect(), *check)
            }
            Form::Ports => {
                let items = text.split([',', ' ']).filter(|text| !text.is_empty());
                items.map(|item| PORT.parse(item)).collect::<Result<_, _>>().map(Value::Array)
            }
            Form::Table | Form::Tables => Err("can only be set in the settings file".to_owned()),
        }
    }

    /// Validates and converts a value from the settings file. Lists of tables are not handled here, because their keys
    /// are defined by the schema.
    pub(super) fn convert(&self, toml_value: &Spanned<DeValue<'_>>) -> Result<Value, ValueError> {
        let at = toml_value.span().start;
        let value = match (self, toml_value.get_ref()) {
            (Form::Number { .. }, DeValue::Integer(number)) => {
                let digits = number.as_str().replace('_', "");
                u64::from_str_radix(&digits, number.radix())
                    .map_or_else(|_| self.invalid_value(&digits), |n| self.convert_number(n))
            }
            (Form::Flag, DeValue::Boolean(flag)) => Ok(Value::Boolean(*flag)),
            (Form::Path | Form::Address | Form::Word(_), DeValue::String(text)) => self.convert_string(text),
            (Form::Text(check), DeValue::String(text)) => check(text).map(|()| Value::String(text.to_string())),
            (Form::List { check, .. }, DeValue::Array(items)) => {
                let texts = items.iter().map(|item| self.require_string(item)).collect::<Result<Vec<_>, _>>()?;
                list_value(texts, *check)
            }
            (Form::Ports, DeValue::Array(items)) => {
                return items.iter().map(|item| PORT.convert(item)).collect::<Result<_, _>>().map(Value::Array);
            }
            (Form::Table, DeValue::Table(table)) => return self.convert_table(table),
            (Form::Number { .. } | Form::Flag, DeValue::String(text)) if self.parse(text).is_ok() => {
                Err(format!("must be written without quotes, as {text}"))
            }
            (_, other) => Err(format!("must be {}, not {}", self.expected_description(), describe_value(other))),
        };
        value.map_err(|problem| ValueError { at, problem })
    }

    fn convert_number(&self, number: u64) -> Result<Value, String> {
        match (self, i64::try_from(number)) {
            (Form::Number { min, max }, Ok(value)) if (*min..=*max).contains(&number) => Ok(Value::Integer(value)),
            _ => self.invalid_value(&number.to_string()),
        }
    }

    fn convert_string(&self, text: &str) -> Result<Value, String> {
        let is_valid = match self {
            Form::Path if !text.is_empty() && !text.contains('\0') => return path_value(text),
            Form::Path => false,
            Form::Address => text.parse::<SocketAddr>().is_ok(),
            Form::Word(words) => words.contains(&text),
            _ => true,
        };
        match self {
            _ if is_valid => Ok(Value::String(text.to_owned())),
            Form::Address => self.invalid_value(text).map_err(|problem| with_bracket_hint(problem, text)),
            _ => self.invalid_value(text),
        }
    }

    fn convert_table(&self, table: &DeTable<'_>) -> Result<Value, ValueError> {
        let entries =
            table.iter().map(|(name, value)| Ok((name.get_ref().to_string(), self.require_string(value)?.into())));
        entries.collect::<Result<Table, _>>().map(Value::Table)
    }

    /// Returns an item of a list or table as a string, or fails if it has another type.
    fn require_string(&self, item: &Spanned<DeValue<'_>>) -> Result<String, ValueError> {
        match item.get_ref() {
            DeValue::String(text) => Ok(text.to_string()),
            other => {
                let problem =
                    format!("must be {}, but contains {}", self.expected_description(), describe_value(other));
                Err(ValueError { at: item.span().start, problem })
            }
        }
    }

    fn invalid_value<T>(&self, text: &str) -> Result<T, String> {
        Err(format!("must be {}, not {text:?}", self.expected_description()))
    }

    fn expected_description(&self) -> String {
        match self {
            Form::Number { min, max } => format!("a whole number from {min} to {max}"),
            Form::Flag => "true or false".to_owned(),
            Form::Path => "a path".to_owned(),
            Form::Address => "an address of the form ip:port".to_owned(),
            Form::Word(words) => format!("one of {}", words.join(", ")),
            Form::Text(_) => "a string".to_owned(),
            Form::List { .. } => "a list of strings".to_owned(),
            Form::Ports => "a list of ports".to_owned(),
            Form::Table => "a table of strings".to_owned(),
            Form::Tables => "a list of tables".to_owned(),
        }
    }
}

/// Converts `text` to a path value, expanding a leading `~` to the current user's home directory.
fn path_value(text: &str) -> Result<Value, String> {
    let located = files::locate(Path::new(text))?;
    let located = located.into_os_string().into_string();
    located.map(Value::String).map_err(|_| "is in a home directory whose path is not valid UTF-8".to_owned())
}

fn list_value(texts: Vec<String>, check: ListCheck) -> Result<Value, String> {
    check(&texts).map(|()| Value::Array(texts.into_iter().map(Value::String).collect()))
}

/// Formats a value from the settings file for an error message.
pub(super) fn describe_value(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => format!("{text:?}"),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(flag) => flag.to_string(),
        DeValue::Datetime(moment) => moment.to_string(),
        DeValue::Array(_) => "a list".to_owned(),
        DeValue::Table(_) => "a table".to_owned(),
    }
}
