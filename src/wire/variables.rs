//! The names of the environment variables that describe a worker. Jobs, hooks and the command of `remuda acquire` all
//! receive them under the same names. Clients also read their own settings through this module.

use std::ffi::OsString;
use std::path::Path;

/// The prefix of every variable that Remuda sets.
pub const PREFIX: &str = "REMUDA_";

/// Environment variables that configure the `remuda` CLI. They are not reserved, because jobs may use the CLI
/// themselves.
const CLI_ENV_VARIABLES: [&str; 7] = [
    "REMUDA_ENDPOINTS",
    "REMUDA_PROXY",
    "REMUDA_CACERT",
    "REMUDA_HOST_TIMEOUT",
    "REMUDA_OUTPUT",
    "REMUDA_LOG",
    "REMUDA_LOG_FORMAT",
];

/// Reads an environment variable that configures a client. Returns `None` if it is unset or empty.
///
/// Surrounding whitespace and quotes are removed, because env files can have Windows line endings, and `docker run
/// --env-file` keeps quotes. They stay if they are part of an existing file's name.
pub fn read(name: &str) -> Option<OsString> {
    let value = std::env::var_os(name)?;
    let Some(text) = value.to_str() else { return Some(value) };

    let trimmed = text.trim();
    let inside = |quote: char| trimmed.strip_prefix(quote)?.strip_suffix(quote).filter(|inner| !inner.contains(quote));
    let cleaned = ['"', '\''].into_iter().find_map(inside).unwrap_or(trimmed).trim();
    if cleaned != text && Path::new(text).exists() {
        return Some(value);
    }
    (!cleaned.is_empty()).then(|| cleaned.into())
}

/// Reads a variable like [`read`], and replaces any bytes that are not UTF-8.
pub fn read_text(name: &str) -> Option<String> {
    read(name).map(|value| value.to_string_lossy().into_owned())
}

/// Returns `true` if only the agent may set this environment variable for a job.
pub fn is_reserved_variable(name: &str) -> bool {
    name == "TMPDIR" || (name.starts_with(PREFIX) && !CLI_ENV_VARIABLES.contains(&name))
}

/// Returns the variable that holds the label `key`. For example, `gpu-type` becomes `REMUDA_LABEL_GPU_TYPE`.
pub fn label_variable(key: &str) -> String {
    format!("{PREFIX}LABEL_{}", normalize(key))
}

/// Returns the variable that holds the annotation `key`.
pub fn annotation_variable(key: &str) -> String {
    format!("{PREFIX}ANNOTATION_{}", normalize(key))
}

fn normalize(key: &str) -> String {
    key.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' }).collect()
}
