//! Adjusts the `--help` output: hides the global options in subcommand help, and unwraps paragraphs so that clap can
//! wrap them to the terminal's width.

use std::ffi::OsString;

use clap::Command;

/// The note that replaces the global options in subcommand help, where they would take up most of the space.
const GLOBAL_OPTIONS_NOTE: &str = "For --endpoints, --ca, --token-file and --output see `remuda --help`.";

/// Adapts the help and usage text of `command` to the command-line arguments in `words`.
pub(super) fn adapt_to_args(command: Command, words: &[OsString]) -> Command {
    let own_args = || words.iter().skip(1).take_while(|word| *word != "--");
    let is_subcommand = own_args().any(|word| command.find_subcommand(word).is_some());
    // If the global options were not hidden, usage lines would show those set by environment variables as required.
    let command = command.mut_args(|arg| if is_subcommand && arg.is_global_set() { arg.hide(true) } else { arg });
    if own_args().any(|word| ["-h", "--help", "help"].iter().any(|flag| word == flag)) {
        reflow_after_help(command, false)
    } else {
        command
    }
}

fn reflow_after_help(command: Command, is_subcommand: bool) -> Command {
    let notes = command.get_after_help().map(|notes| unwrap_paragraphs(&notes.to_string()));
    let notes: Vec<String> = notes.into_iter().chain(is_subcommand.then(|| GLOBAL_OPTIONS_NOTE.to_owned())).collect();
    command.after_help(notes.join("\n\n")).mut_subcommands(|subcommand| reflow_after_help(subcommand, true))
}

/// Joins the lines of each paragraph into one line. Indented lines, such as examples, are left unchanged.
fn unwrap_paragraphs(text: &str) -> String {
    let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ');
    let mut lines: Vec<String> = Vec::new();
    for line in text.lines() {
        match lines.last_mut() {
            Some(last) if is_prose(last) && is_prose(line) => *last = format!("{last} {line}"),
            _ => lines.push(line.to_owned()),
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwraps_prose_but_not_examples() {
        assert_eq!(unwrap_paragraphs("a\nb\n\nExamples:\n  c\n  d\ne"), "a b\n\nExamples:\n  c\n  d\ne");
    }
}
