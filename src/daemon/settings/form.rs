//! What values look like, in the file and as text.
//!
//! Invariants
//! * Both ways give the same value: a flag and the file cannot mean different things.
//!
//! Never here: which key takes which form.

use std::net::SocketAddr;
use std::path::Path;

use toml::de::{DeTable, DeValue};
use toml::{Spanned, Table, Value};

use crate::address::with_bracket_hint;
use crate::files;

/// Says what is wrong with a text, if anything.
pub type Check = fn(&str) -> Result<(), String>;

/// Says what is wrong with a list of texts, if anything.
pub type ListCheck = fn(&[String]) -> Result<(), String>;

/// What a value must look like.
#[derive(Debug, Clone, Copy)]
pub enum Form {
    /// A whole number within bounds.
    Number {
        /// The least.
        min: u64,
        /// The most.
        max: u64,
    },
    /// `true` or `false`.
    Flag,
    /// A path of the file system, not empty. `~` is the home folder.
    Path,
    /// `ip:port`.
    Address,
    /// One of a few words.
    Word(&'static [&'static str]),
    /// A text that this check accepts.
    Text(Check),
    /// A list of texts that this check accepts; in variables and flags one text, cut at white space and at these characters.
    List {
        /// What else stands between two of them.
        between: &'static [char],
        /// What they must be.
        check: ListCheck,
    },
    /// A table of texts; only in the file.
    Table,
    /// A list of tables, whose keys the schema lists under this one's path; only in the file.
    Tables,
}

/// What is wrong with a value of the file, and at which byte.
pub(super) struct Fault {
    pub(super) at: usize,
    pub(super) problem: String,
}

impl Form {
    /// The value that a text means.
    pub(super) fn parse(&self, text: &str) -> Result<Value, String> {
        let checked = |check: &Check| check(text).map(|()| Value::String(text.to_owned()));
        match self {
            Form::Number { .. } => text.parse().map_or_else(|_| self.refuse(text), |number| self.number(number)),
            Form::Flag => text.parse().map(Value::Boolean).or_else(|_| self.refuse(text)),
            Form::Path | Form::Address | Form::Word(_) => self.string(text),
            Form::Text(check) => checked(check),
            Form::List { between, check } => {
                let cut = |c: char| c.is_whitespace() || between.contains(&c);
                let items = text.split(cut).filter(|text| !text.is_empty());
                list(items.map(str::to_owned).collect(), *check)
            }
            Form::Table | Form::Tables => Err("can only be given in the file".to_owned()),
        }
    }

    /// The value that stands in the file. A list of tables is not read here: its keys are the schema's.
    pub(super) fn convert(&self, found: &Spanned<DeValue<'_>>) -> Result<Value, Fault> {
        let at = found.span().start;
        let value = match (self, found.get_ref()) {
            (Form::Number { .. }, DeValue::Integer(number)) => {
                let digits = number.as_str().replace('_', "");
                u64::from_str_radix(&digits, number.radix()).map_or_else(|_| self.refuse(&digits), |n| self.number(n))
            }
            (Form::Flag, DeValue::Boolean(flag)) => Ok(Value::Boolean(*flag)),
            (Form::Path | Form::Address | Form::Word(_), DeValue::String(text)) => self.string(text),
            (Form::Text(check), DeValue::String(text)) => check(text).map(|()| Value::String(text.to_string())),
            (Form::List { check, .. }, DeValue::Array(items)) => {
                let texts = items.iter().map(|item| self.text(item)).collect::<Result<Vec<_>, _>>()?;
                list(texts, *check)
            }
            (Form::Table, DeValue::Table(table)) => return self.table(table),
            (_, other) => Err(format!("must be {}, not {}", self.wanted(), shown(other))),
        };
        value.map_err(|problem| Fault { at, problem })
    }

    fn number(&self, number: u64) -> Result<Value, String> {
        match (self, i64::try_from(number)) {
            (Form::Number { min, max }, Ok(value)) if (*min..=*max).contains(&number) => Ok(Value::Integer(value)),
            _ => self.refuse(&number.to_string()),
        }
    }

    fn string(&self, text: &str) -> Result<Value, String> {
        let fits = match self {
            Form::Path if !text.is_empty() && !text.contains('\0') => return path(text),
            Form::Path => false,
            Form::Address => text.parse::<SocketAddr>().is_ok(),
            Form::Word(words) => words.contains(&text),
            _ => true,
        };
        match self {
            _ if fits => Ok(Value::String(text.to_owned())),
            Form::Address => self.refuse(text).map_err(|problem| with_bracket_hint(problem, text)),
            _ => self.refuse(text),
        }
    }

    fn table(&self, table: &DeTable<'_>) -> Result<Value, Fault> {
        let entries = table.iter().map(|(name, value)| Ok((name.get_ref().to_string(), self.text(value)?.into())));
        entries.collect::<Result<Table, _>>().map(Value::Table)
    }

    /// A text within a list or a table.
    fn text(&self, item: &Spanned<DeValue<'_>>) -> Result<String, Fault> {
        match item.get_ref() {
            DeValue::String(text) => Ok(text.to_string()),
            other => {
                let problem = format!("must be {}, but holds {}", self.wanted(), shown(other));
                Err(Fault { at: item.span().start, problem })
            }
        }
    }

    fn refuse<T>(&self, text: &str) -> Result<T, String> {
        Err(format!("must be {}, not {text:?}", self.wanted()))
    }

    fn wanted(&self) -> String {
        match self {
            Form::Number { min, max } => format!("a whole number from {min} to {max}"),
            Form::Flag => "true or false".to_owned(),
            Form::Path => "a path".to_owned(),
            Form::Address => "an address of the form ip:port".to_owned(),
            Form::Word(words) => format!("one of {}", words.join(", ")),
            Form::Text(_) => "a string".to_owned(),
            Form::List { .. } => "a list of strings".to_owned(),
            Form::Table => "a table of strings".to_owned(),
            Form::Tables => "a list of tables".to_owned(),
        }
    }
}

/// A path; one that begins with `~` lies in the home folder of the process's user.
fn path(text: &str) -> Result<Value, String> {
    let located = files::locate(Path::new(text))?;
    let located = located.into_os_string().into_string();
    located.map(Value::String).map_err(|_| "lies in a home folder whose name is not UTF-8".to_owned())
}

fn list(texts: Vec<String>, check: ListCheck) -> Result<Value, String> {
    check(&texts).map(|()| Value::Array(texts.into_iter().map(Value::String).collect()))
}

/// A value of the file as a message shows it.
pub(super) fn shown(value: &DeValue<'_>) -> String {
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
