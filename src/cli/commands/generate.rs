//! Generates the reference in `docs/reference/` and the man pages from the definitions that the program itself uses.
//!
//! `make reference` writes the reference, and `make package` writes the man pages. The tests in `docs/` fail if the
//! committed reference differs from the generated one. The description of each setting, flag, metric and reason lives
//! next to its definition.

mod commands;
mod errors;
mod metrics;
mod page;
mod pools;
mod settings;

use std::io;
use std::path::Path;

use clap::CommandFactory as _;

use crate::args::{Cli, GenerateCommand};
use crate::error::Failure;

/// Returns the file name and contents of each reference page.
pub(crate) fn reference_pages() -> [(&'static str, String); 5] {
    [
        ("command-line.md", commands::render_page()),
        ("errors.md", errors::render_page()),
        ("metrics.md", metrics::render_page()),
        ("pool-settings.md", pools::render_page()),
        ("settings.md", settings::render_page()),
    ]
}

/// Writes the reference or the man pages into a directory, creating it if necessary.
pub(crate) fn generate_docs(command: &GenerateCommand) -> Result<(), Failure> {
    let (GenerateCommand::Reference { directory } | GenerateCommand::Man { directory }) = command;
    let write = || match command {
        GenerateCommand::Reference { .. } => {
            reference_pages().iter().try_for_each(|(name, text)| std::fs::write(directory.join(name), text))
        }
        GenerateCommand::Man { .. } => {
            let mut root = Cli::command().disable_help_subcommand(true);
            root.build();
            write_man_pages(&root, directory)
        }
    };
    let written = std::fs::create_dir_all(directory).and_then(|()| write());
    written.map_err(|error| Failure::other(format!("{}: {error}", directory.display())))
}

/// Writes the man pages for a command and all its visible subcommands.
fn write_man_pages(command: &clap::Command, directory: &Path) -> io::Result<()> {
    let source = concat!("Remuda ", env!("CARGO_PKG_VERSION"));
    clap_mangen::Man::new(command.clone()).source(source).manual("Remuda").generate_to(directory)?;
    command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set())
        .try_for_each(|subcommand| write_man_pages(subcommand, directory))
}
