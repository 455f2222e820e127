//! Parses `--env`, which passes environment variables to a remote command.
//!
//! # Invariants
//!
//! * Each requested variable is either passed unchanged, or a warning explains why it is not.

use std::collections::HashMap;
use std::env::VarError;

use remuda_wire::variables::is_reserved_variable;

use crate::error::Failure;
use crate::output::streams;

/// Parses `--env` values. `NAME=VALUE` sets a variable, and `NAME` alone forwards its local value if it has one.
pub(crate) fn parse_env_args(assignments: &[String]) -> Result<HashMap<String, String>, Failure> {
    let mut env = HashMap::new();
    for set in assignments {
        let (name, value) = match set.split_once('=') {
            Some(("", _)) => return Err(Failure::usage(format!("--env {set}: must be NAME=VALUE or NAME"))),
            Some((name, value)) => (name, value.to_owned()),
            None => match std::env::var(set) {
                Ok(value) => (set.as_str(), value),
                Err(VarError::NotPresent) => {
                    streams::print_note(format_args!("remuda: --env {set} has no effect: it is not set locally"));
                    continue;
                }
                Err(VarError::NotUnicode(_)) => {
                    streams::print_note(format_args!(
                        "remuda: --env {set} has no effect: its local value is not UTF-8"
                    ));
                    continue;
                }
            },
        };

        if is_reserved_variable(name) {
            streams::print_note(format_args!(
                "remuda: --env {name} has no effect: that variable is reserved for the agent"
            ));
        }
        env.insert(name.to_owned(), value);
    }
    Ok(env)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_given_or_passed_on() {
        let assignments =
            ["A=1".to_owned(), "B=x=y".to_owned(), "PATH".to_owned(), "REMUDA_NO_SUCH_VARIABLE".to_owned()];
        let env = parse_env_args(&assignments).expect("the settings are valid");
        assert_eq!((env["A"].as_str(), env["B"].as_str(), env.len()), ("1", "x=y", 3));
        assert!(env.contains_key("PATH"));
        assert!(parse_env_args(&["=1".to_owned()]).is_err());
    }
}
