//! Tests that the chaos run for managed hosts can find bugs. The tests of the product are in `scripts/managed_hosts`.

use std::time::Duration;

use anyhow::{Result, ensure};
use remuda_tests::support::machine::Machine;
use remuda_tests::support::program;

const CHAOS_RUN: &str =
    r#"exec 2>&1; for file in common managed_hosts ../managed_hosts/chaos; do source "$HELPERS/$file.sh"; done"#;
/// The one violation that is found after the faults have stopped. The provider records the others during the faults.
const FINAL_CHECK_FAILURE: &str = "the machines differ from the hosts";

#[test]
#[ignore = "needs the executable with planted bugs; run it with `make chaos-bugs`"]
fn the_chaos_run_catches_each_planted_host_bug() -> Result<()> {
    for (bug, violation) in [
        ("create-twice", "was created twice"),
        ("read-before-list", "was deleted in STATE_"),
        ("delete-under-lease", "was deleted during a job"),
        ("keep-strays", FINAL_CHECK_FAILURE),
    ] {
        let arguments = ["--secure", "--workers", "0", "--replicas", "3"];
        let mut machine = Machine::with_dev_in(&[("REMUDA_MUTANT", bug)], &arguments)?;
        machine.set_variable("HELPERS", program::repository().join("tests/cli/helpers"));
        machine.script_timeout = Duration::from_secs(240);
        if violation != FINAL_CHECK_FAILURE {
            machine.set_variable("AWAITED_VIOLATION", violation);
        }

        // If the run times out, its output is in the error.
        let output = machine.types(CHAOS_RUN).map_or_else(|error| format!("{error:#}"), |output| output.out);
        ensure!(output.contains(violation), "{bug} was not caught: {output}");
    }
    Ok(())
}
