//! Tests commands whose output goes to a closed pipe, as with `head` or `grep -q`, or to a full disk.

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

#[test]
fn full_disk_on_stdout_is_reported() -> Result<()> {
    let machine = Machine::bare()?;
    for command in COMMANDS {
        let said = machine.types(&format!("remuda {command} > /dev/full"))?;
        let named = said.err.starts_with("error: cannot write to stdout: No space left on device");
        ensure!(said.status.code() == Some(1) && named, "remuda {command}: {said:?}");
    }
    Ok(())
}

#[test]
fn exit_status_is_kept_when_stderr_is_unwritable() -> Result<()> {
    let machine = Machine::bare()?;
    for (command, status) in [
        ("explain NO_SUCH_REASON", 3),
        ("worker list --endpoints ''", 2),
        ("worker drain", 2),
        ("run --pool", 125),
        ("renew --lease-file nosuch", 3),
        ("server --set replica_id=x", 2),
    ] {
        for redirection in ["2> /dev/full", "2>&-"] {
            let said = machine.types(&format!("remuda {command} {redirection}"))?;
            ensure!(said.status.code() == Some(status), "remuda {command} {redirection}: {said:?}");
        }
    }
    Ok(())
}
