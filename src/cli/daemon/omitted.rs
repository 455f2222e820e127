//! Replaces `included.rs` in a client-only build, which has neither the server nor the agent.

use std::process::ExitCode;
use std::time::Duration;

use crate::args::{Command, Context};
use crate::error::EXIT_USAGE;
use crate::output::streams::print_note;

/// The subcommands that this build lacks.
pub(crate) const OMITTED_COMMANDS: &[&str] =
    &["dev", "server", "agent", "join", "backup", "recover", "bench", "generate"];

/// Returns `None`, because only agents start helper processes.
pub(crate) fn run_as_helper() -> Option<ExitCode> {
    None
}

/// Returns immediately, because this build opens no databases.
pub(crate) fn wait_until_databases_close(_timeout: Duration) {}

/// Reports that this build lacks the command.
pub(crate) async fn run_command(_context: &Context, _command: Command) -> ExitCode {
    print_note("error: this command needs the server or the agent, which this client-only build of remuda leaves out");
    print_note("hint: on Linux, install the remuda package, or build remuda without --no-default-features");
    ExitCode::from(EXIT_USAGE)
}
