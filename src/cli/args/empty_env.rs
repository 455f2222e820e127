//! Prepares the environment variables that clap reads. Empty ones count as unset, because scripts and CI systems often
//! set unknown values to the empty string.

use std::ffi::{OsStr, OsString};

use clap::Arg;
use clap::builder::Resettable;
use remuda_client::endpoints;

/// The variables that provide the defaults of flags.
const FLAG_VARIABLES: [&str; 9] = [
    "REMUDA_CACERT",
    "REMUDA_CLUSTER",
    "REMUDA_ENDPOINTS",
    "REMUDA_GIT",
    "REMUDA_HOST_TIMEOUT",
    "REMUDA_LEASE",
    "REMUDA_OUTPUT",
    "REMUDA_PROXY",
    "REMUDA_TOKEN_FILE",
];

/// Removes quotes and whitespace from the variables of flags. This changes the environment, because clap reads it
/// directly, and must happen before the process starts its first thread.
pub(super) fn clean_flag_variables() {
    for name in FLAG_VARIABLES.into_iter().filter(|name| std::env::var_os(name).is_some()) {
        crate::os::set_variable_at_startup(name, remuda_wire::variables::read(name).unwrap_or_default());
    }
}

/// Makes `command` ignore the environment variables that are empty in this process.
pub(super) fn ignore_empty_env(mut command: clap::Command) -> clap::Command {
    // Visiting all arguments is slow, and usually no variable is empty.
    let mut values = FLAG_VARIABLES.iter().filter_map(|name| std::env::var(name).ok());
    if !values.any(|value| value.is_empty() || endpoints::is_empty_list(&value)) {
        return command;
    }

    command.build();
    ignore_empty_env_with(command, &|name: &OsStr| std::env::var_os(name))
}

fn ignore_empty_env_with(command: clap::Command, variable: &impl Fn(&OsStr) -> Option<OsString>) -> clap::Command {
    let command = command.mut_args(|arg| {
        let value = arg.get_env().and_then(variable);
        if value.is_some_and(|value| is_empty_value(&arg, &value)) {
            arg.env(Resettable::<clap::builder::OsStr>::Reset)
        } else {
            arg
        }
    });
    command.mut_subcommands(|command| ignore_empty_env_with(command, variable))
}

/// Returns `true` if `value` is empty or is a list with no entries. The only list that can come from a variable is the
/// endpoint list.
fn is_empty_value(arg: &Arg, value: &OsStr) -> bool {
    value.is_empty() || arg.get_value_delimiter().is_some() && value.to_str().is_some_and(endpoints::is_empty_list)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::args::Cli;

    fn built_command() -> clap::Command {
        let mut command = Cli::command();
        command.build();
        command
    }

    #[test]
    fn the_variable_of_every_flag_is_cleaned() {
        fn check(command: &clap::Command) {
            for name in command.get_arguments().filter_map(Arg::get_env) {
                assert!(FLAG_VARIABLES.iter().any(|listed| name == *listed), "{}", name.display());
            }
            command.get_subcommands().for_each(check);
        }
        check(&built_command());
    }

    #[test]
    fn empty_variables_are_ignored_in_every_command() {
        let reset =
            |value: &'static str| ignore_empty_env_with(built_command(), &move |_: &OsStr| Some(OsString::from(value)));
        fn with_variables(command: &clap::Command) -> Vec<String> {
            let own = command.get_arguments().filter(|arg| arg.get_env().is_some()).map(|arg| arg.get_id().to_string());
            own.chain(command.get_subcommands().flat_map(with_variables)).collect()
        }
        assert_eq!(with_variables(&reset("")), [""; 0]);
        for nothing in [",", " , ", "\"\""] {
            assert!(!with_variables(&reset(nothing)).contains(&"endpoints".to_owned()), "{nothing}");
        }
        let all = with_variables(&reset("x"));
        assert!(["endpoints", "output", "lease_file"].iter().all(|name| all.iter().any(|one| one == name)), "{all:?}");
    }
}
