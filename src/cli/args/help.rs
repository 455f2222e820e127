//! Adjusts the `--help` output: hides the global options in subcommand help, and unwraps paragraphs so that clap can
//! wrap them to the terminal's width.

use std::ffi::OsString;

use clap::Command;

/// The note that replaces the global options in subcommand help, where they would take up most of the space.
const GLOBAL: &str = "For --endpoints, --ca, --token-file and --output see `remuda --help`.";

/// Adapts the help and usage text of `command` to the command-line arguments in `words`.
pub(super) fn for_words(command: Command, words: &[OsString]) -> Command {
    let ours = || words.iter().skip(1).take_while(|word| *word != "--");
    let is_below = ours().any(|word| command.find_subcommand(word).is_some());
    // If the global options were not hidden, usage lines would show those set by environment variables as required.
    let command = command.mut_args(|arg| if is_below && arg.is_global_set() { arg.hide(true) } else { arg });
    if ours().any(|word| ["-h", "--help", "help"].iter().any(|asks| word == asks)) {
        flowing(command, false)
    } else {
        command
    }
}

fn flowing(command: Command, is_below: bool) -> Command {
    let notes = command.get_after_help().map(|notes| paragraphs(&notes.to_string()));
    let notes: Vec<String> = notes.into_iter().chain(is_below.then(|| GLOBAL.to_owned())).collect();
    command.after_help(notes.join("\n\n")).mut_subcommands(|below| flowing(below, true))
}

/// Joins the lines of each paragraph into one line. Indented lines, such as examples, are left unchanged.
fn paragraphs(text: &str) -> String {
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
    fn prose_flows_and_examples_stay() {
        assert_eq!(paragraphs("a\nb\n\nExamples:\n  c\n  d\ne"), "a b\n\nExamples:\n  c\n  d\ne");
    }
}
