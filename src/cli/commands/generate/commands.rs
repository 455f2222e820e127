//! Generates the command-line reference from the clap definitions.

use clap::{Arg, Command, CommandFactory as _};

use super::page::{Page, inline_code, to_markdown_sentence};
use crate::args::Cli;

const PAGE_INTRO: &str = "\
This page lists every `remuda` command and its arguments. `remuda COMMAND --help` prints the same information. \
See [Running jobs](../guides/running-jobs.md) for examples.";

/// Returns the command-line reference page as Markdown.
pub(super) fn render_page() -> String {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    let mut page = Page::new("Command line", PAGE_INTRO);
    page.section(2, "Flags of every command");
    add_argument_table(&mut page, root.get_arguments());
    for command in visible_subcommands(&root) {
        add_command(&mut page, 2, command);
    }
    page.section(2, "Exit status");
    add_help_notes(&mut page, &root);
    page.finish()
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set())
}

/// Adds a section for `command`, followed by sections for its subcommands.
fn add_command(page: &mut Page, depth: usize, command: &Command) {
    let text = |text: Option<&clap::builder::StyledStr>| text.map(ToString::to_string).unwrap_or_default();
    page.section(depth, command.get_bin_name().unwrap_or_else(|| command.get_name()));
    page.paragraph(&to_markdown_sentence(&text(command.get_about())));
    if !command.has_subcommands() {
        let usage = command.clone().render_usage().to_string();
        page.paragraph(&format!("```text\n{}\n```", usage.trim_start_matches("Usage: ").trim_end()));
        add_argument_table(page, command.get_arguments().filter(|argument| !argument.is_global_set()));
    }
    add_help_notes(page, command);
    for subcommand in visible_subcommands(command) {
        add_command(page, depth + 1, subcommand);
    }
}

/// Adds the notes that follow the arguments in a command's help.
fn add_help_notes(page: &mut Page, command: &Command) {
    if let Some(notes) = command.get_after_help() {
        page.paragraph(&format!("```text\n{notes}\n```"));
    }
}

fn add_argument_table<'a>(page: &mut Page, arguments: impl Iterator<Item = &'a Arg>) {
    let listed = arguments
        .filter(|argument| !argument.is_hide_set() && !["help", "version"].contains(&argument.get_id().as_str()));
    page.table(["Argument", "Default", "Meaning"], &listed.map(argument_row).collect::<Vec<_>>());
}

fn argument_row(argument: &Arg) -> [String; 3] {
    let takes_value = argument.get_num_args().is_some_and(|number| number.takes_values());
    let value = argument
        .get_value_names()
        .filter(|_| takes_value)
        .map(|names| names.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(" "))
        .unwrap_or_default();
    let flags =
        [argument.get_short().map(|short| format!("-{short}")), argument.get_long().map(|long| format!("--{long}"))];
    let flags: Vec<_> = flags.into_iter().flatten().collect();
    let name = if flags.is_empty() {
        inline_code(&value)
    } else {
        inline_code(format!("{} {value}", flags.join(", ")).trim_end())
    };

    let defaults = argument.get_default_values().iter().map(|value| value.to_string_lossy());
    let default = match defaults.collect::<Vec<_>>().join(",") {
        _ if argument.is_required_set() => "required".to_owned(),
        _ if !takes_value || argument.is_hide_default_value_set() => String::new(),
        default => inline_code(&default),
    };

    let mut meaning = to_markdown_sentence(&argument.get_help().map(ToString::to_string).unwrap_or_default());
    let choices: Vec<_> = argument
        .get_possible_values()
        .into_iter()
        .filter(|_| takes_value)
        .map(|choice| {
            let help = choice.get_help().map(|help| format!(" ({help})")).unwrap_or_default();
            inline_code(choice.get_name()) + &help
        })
        .collect();
    if !choices.is_empty() {
        meaning.push_str(&format!(" One of {}.", choices.join(", ")));
    }
    if let Some(variable) = argument.get_env() {
        meaning.push_str(&format!(" Variable: {}.", inline_code(&variable.to_string_lossy())));
    }
    [name, default, meaning]
}
