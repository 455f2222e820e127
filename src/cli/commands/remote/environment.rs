//! Parses `--env`, which passes environment variables to a remote command.
//!
//! # Invariants
//!
//! * Each requested variable that has a value is either passed unchanged or refused.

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
            Some((name, value)) => (name, Ok(value.to_owned())),
            None => (set.as_str(), std::env::var(set)),
        };
        if is_reserved_variable(name) {
            return Err(Failure::usage(format!(
                "--env {name} is reserved for the agent; set it in the command, as in -- env {name}=.. CMD"
            )));
        }

        match value {
            Ok(value) => drop(env.insert(name.to_owned(), value)),
            Err(VarError::NotPresent) => {
                streams::print_note(format_args!("remuda: --env {name} has no effect: it is not set locally"));
            }
            Err(VarError::NotUnicode(_)) => {
                return Err(Failure::usage(format!("--env {name}: its local value is not UTF-8")));
            }
        }
    }
    Ok(env)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_given_or_passed_on() {
        let assignments = ["A=1".to_owned(), "B=x=y".to_owned(), "PATH".to_owned(), "NO_SUCH_VARIABLE".to_owned()];
        let env = parse_env_args(&assignments).expect("the settings are valid");
        assert_eq!((env["A"].as_str(), env["B"].as_str(), env.len()), ("1", "x=y", 3));
        assert!(env.contains_key("PATH"));
        assert!(parse_env_args(&["=1".to_owned()]).is_err());
        assert!(parse_env_args(&["REMUDA_WORKER=w".to_owned()]).is_err());
    }
}
