//! Tests commands whose output goes to a closed pipe, as with `head` or `grep -q`.

use anyhow::{Result, ensure};

use remuda_tests::support::machine::Machine;

/// Commands that print help, a list and a script without needing a cluster.
const COMMANDS: [&str; 3] = ["--help", "explain", "completions bash"];

#[test]
fn closed_stdout_pipe_is_not_an_error() -> Result<()> {
    let machine = Machine::bare()?;
    for command in COMMANDS {
        let (reader, writer) = std::io::pipe()?;
        drop(reader);
        let said = machine.command("remuda").args(command.split(' ')).stdout(writer).output()?;
        ensure!(said.status.success() && said.stderr.is_empty(), "remuda {command}: {said:?}");
    }
    Ok(())
}
