//! Adjusts the `--help` output: groups the top-level commands by task, hides the global options in subcommand help, and
//! unwraps paragraphs so that clap can wrap them to the terminal's width.
//!
//! These adjustments only apply to the command line being parsed. Completions, man pages and the generated reference
//! use the unmodified definition.

use std::ffi::OsString;

use clap::Command;

use super::GLOBAL_OPTIONS_HEADING;

/// The maximum width of help output, in columns.
pub(super) const MAX_HELP_WIDTH: usize = 110;

/// The headings of the top-level help, each with the commands listed under it.
const COMMAND_GROUPS: [(&str, &[&str]); 8] = [
    ("Run jobs", &["run", "exec", "shell", "cp", "runners"]),
    ("Manage jobs", &["jobs", "logs", "stop", "fetch"]),
    ("Hold a worker across commands", &["acquire", "enter", "renew", "return"]),
    ("Connect to a cluster", &["login", "logout"]),
    ("Manage pools and workers", &["pool", "worker", "hosts", "returns", "events", "traces", "needs", "console"]),
    ("Administer the cluster", &["cluster", "account", "cert", "backup", "recover", "bench"]),
    ("Start Remuda", &["dev", "join", "server", "agent"]),
    ("Get help", &["explain", "completions", "help"]),
];

/// The note that replaces the global options in subcommand help, where they would take up most of the space.
const GLOBAL_OPTIONS_NOTE: &str =
    "For --cluster, --endpoints, --ca, --token-file, --proxy and --output see `remuda --help`.";

/// The description of a command that a client-only build lacks.
const OMITTED_COMMAND_NOTE: &str = "Not included in this client-only build";

/// Adapts the help text to the arguments. Global options are hidden for a subcommand. The text is reflowed only if the
/// user asks for help.
pub(super) fn adapt_help_to_args(command: Command, argv: &[OsString]) -> Command {
    let own_args = || argv.iter().skip(1).take_while(|word| *word != "--");
    let is_subcommand = own_args().any(|word| command.find_subcommand(word).is_some());
    // If the global options were not hidden, usage lines would show those set by environment variables as required.
    let command = command.mut_args(|arg| if is_subcommand && arg.is_global_set() { arg.hide(true) } else { arg });
    let wants_help = own_args().any(|word| ["-h", "--help", "help"].iter().any(|flag| word == flag));
    let wants_version = own_args().any(|word| word == "--version" || word == "-V");

    // clap also prints the top-level help when the subcommand is missing.
    let command = if wants_help || !(is_subcommand || wants_version) { group_commands(command) } else { command };
    if wants_help { reflow_after_help(command, false) } else { command }
}

/// Makes the top-level help list the subcommands under the headings in [`COMMAND_GROUPS`].
///
/// clap supports only one heading for subcommands, so each group is rendered separately and placed in the help
/// template.
fn group_commands(command: Command) -> Command {
    // Building adds the `help` subcommand.
    let mut built = command.clone();
    built.build();
    let style = *command.get_styles().get_header();
    let render_group = |&(heading, names): &(&str, &'static [&'static str])| {
        let entries = names.iter().filter_map(|&name| {
            let about = built.find_subcommand(name)?.get_about()?;
            let is_omitted = crate::daemon::OMITTED_COMMANDS.contains(&name);
            Some(Command::new(name).about(if is_omitted { OMITTED_COMMAND_NOTE.into() } else { about.clone() }))
        });
        let mut group = Command::new("group")
            .disable_help_subcommand(true)
            .subcommands(entries)
            .max_term_width(MAX_HELP_WIDTH)
            .help_template("{subcommands}");
        format!("{style}{heading}:{style:#}\n{}\n", group.render_help().ansi())
    };
    let groups: String = COMMAND_GROUPS.iter().map(render_group).collect();
    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{groups}{style}{GLOBAL_OPTIONS_HEADING}:{style:#}\n\
         {{options}}{{after-help}}"
    ))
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
    use clap::CommandFactory as _;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn every_visible_subcommand_is_in_exactly_one_group() {
        let mut root = Cli::command();
        root.build();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = COMMAND_GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn top_level_help_lists_commands_under_their_headings() {
        for line in ["remuda --help", "remuda -h", "remuda help"] {
            let argv: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let help =
                adapt_help_to_args(Cli::command(), &argv).try_get_matches_from(&argv).expect_err(line).to_string();
            for (heading, names) in COMMAND_GROUPS {
                let (_, rest) = help.split_once(&format!("\n{heading}:\n")).expect(heading);
                let section = rest.split("\n\n").next().unwrap_or_default();
                // The continuation lines of a description are indented further than the names.
                let listed = section.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
                assert_eq!(listed.filter(|name| !name.is_empty()).collect::<Vec<_>>(), names, "{help}");
            }
            assert!(help.contains("--endpoints") && help.contains("Exit status:"), "{help}");
        }
    }

    #[test]
    fn unwraps_prose_but_not_examples() {
        assert_eq!(unwrap_paragraphs("a\nb\n\nExamples:\n  c\n  d\ne"), "a b\n\nExamples:\n  c\n  d\ne");
    }
}
