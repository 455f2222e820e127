//! The names of the environment variables that describe a worker. Jobs, hooks and the command of `remuda acquire` all
//! receive them under the same names.

/// The prefix of every variable that Remuda sets.
pub const PREFIX: &str = "REMUDA_";

/// Environment variables that configure the `remuda` CLI. They are not reserved, because jobs may use the CLI
/// themselves.
const CLI_ENV_VARIABLES: [&str; 5] =
    ["REMUDA_ENDPOINTS", "REMUDA_CACERT", "REMUDA_OUTPUT", "REMUDA_LOG", "REMUDA_LOG_FORMAT"];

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
