//! Errors in settings, and the file and line, variable or flag that caused them.

use std::fmt;
use std::path::PathBuf;

/// An error from reading or validating settings.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The settings file cannot be read.
    #[error("{}: {source}", path.display())]
    Unreadable {
        /// The path of the settings file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// One or more settings are invalid.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    Problems(Vec<Problem>),
    /// The schema does not match the struct that it fills, which is a bug in the program.
    #[error("a bug in remuda: the settings do not match their schema: {0}")]
    Schema(toml::de::Error),
}

/// A problem with one setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The file and line, environment variable or flag that set the invalid value.
    pub origin: Origin,
    /// The key of the setting, or `TOML` for a syntax error in the file.
    pub key: String,
    /// A description of the problem.
    pub problem: String,
}

/// The source of a setting's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// A line in the settings file.
    File {
        /// The path of the settings file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
    },
    /// The settings file as a whole. Used for a key that is set neither in the file nor elsewhere.
    Whole(PathBuf),
    /// An environment variable.
    Variable(String),
    /// A command-line flag.
    Flag,
    /// The key is not set anywhere, and there is no settings file.
    Nowhere,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Whole(path) => write!(f, "{}", path.display()),
            Self::Variable(name) => f.write_str(name),
            Self::Flag => f.write_str("flag"),
            Self::Nowhere => f.write_str("settings"),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.origin, self.key, self.problem)
    }
}

/// Returns the line number, starting at 1, of the byte at `offset` in `text`.
pub fn line(text: &str, offset: usize) -> usize {
    text.as_bytes()[..offset.min(text.len())].iter().filter(|byte| **byte == b'\n').count() + 1
}

/// Describes a TOML syntax error in `text`. If its line has an invisible character, as text copied from a web page
/// often does, the description names it.
pub fn describe_syntax_error(text: &str, error: &toml::de::Error) -> String {
    let index = line(text, error.span().map_or(0, |span| span.start)) - 1;
    let is_invisible = |c: &char| (c.is_whitespace() && !c.is_ascii()) || matches!(c, '\u{200b}' | '\u{feff}');

    match text.lines().nth(index).and_then(|line| line.chars().find(is_invisible)).map(u32::from) {
        Some(code) => format!("{}; this line has the invisible character U+{code:04X}, so retype it", error.message()),
        None => error.message().to_owned(),
    }
}
