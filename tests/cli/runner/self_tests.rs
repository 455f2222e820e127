//! Tests that the runner rejects scripts that are wrong, since every other test here depends on it.

use std::path::Path;

use libtest_mimic::{Failed, Trial};

use crate::run::run;
use crate::script::Script;

/// Wrong scripts, each with a name and a part of the error that it must cause.
const WRONG_SCRIPTS: &[(&str, &str, &str)] = &[
    ("different_output", "## a\necho one\n#> two", "#> one"),
    ("additional_output", "## a\nseq 2\n#> {}", "#> 2"),
    ("output_on_stderr", "## a\necho one >&2\n#> [exit 0]", "#> one"),
    ("output_of_another_command", "## a\nseq 2\n#> 1\ntrue\n#> 2", "line 4"),
    ("output_after_the_last_check", "## a\ntrue\n#> [exit 0]\necho late", "#> late"),
    ("output_of_an_exit_trap", "## a\ntrap 'echo late' EXIT\n#> [exit 0]", "#> late"),
    ("missing_newline", "## a\nprintf one\n#> one", "[no newline]"),
    ("failure_behind_a_wildcard", "## a\nfalse\n#> {}", "[exit 1]"),
    ("failure_behind_any_lines", "## a\nseq 2; false\n#> {...}", "[exit 1]"),
    ("early_exit", "## a\nexit 0\n#> [exit 0]", "the shell exited"),
    ("failure_before_a_good_case", "## a\nfalse\n#> [exit 0]\n## b\ntrue\n#> [exit 0]", "## a"),
    ("unknown_command", "# A.\n## a\nseq 2\n#> 1\n#> 2\n\nno-such-command", "wrong.sh: line 7"),
    ("endless_command", "#: timeout 1\n## a\nsleep 600\n#> [exit 0]", "still running"),
    ("failed_setup", "#: setup false\n## a\ntrue\n#> [exit 0]", "Setup"),
    ("unknown_directive", "#: deve\n## a\ntrue\n#> [exit 0]", "unknown directive"),
    ("indented_output", "## a\ntrue\n#> [exit 0]\n  #> one", "indented"),
    ("command_outside_a_case", "## a\ntrue\n#> [exit 0]\n#: timeout 5\nfalse", "outside a case"),
    ("case_without_a_check", "## a\ntrue", "expects nothing"),
    ("script_without_a_case", "true", "no case"),
];

pub(crate) fn all() -> Vec<Trial> {
    let test =
        |&(name, script, error)| Trial::test(format!("runner_rejects::{name}"), move || fails_with(script, error));
    WRONG_SCRIPTS.iter().map(test).collect()
}

fn fails_with(script: &str, expected_error: &str) -> Result<(), Failed> {
    match Script::parse(script).and_then(|script| run(&script, Path::new("wrong.sh"))) {
        Err(error) if format!("{error:#}").contains(expected_error) => Ok(()),
        Err(error) => Err(format!("expected an error with `{expected_error}`, but got: {error:#}").into()),
        Ok(_) => Err("the script passed".into()),
    }
}
