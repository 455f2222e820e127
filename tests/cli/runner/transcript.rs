//! Turns a case into a shell program that marks the end of each block, and compares its output with the expected one.

use std::fmt::Write as _;

use anyhow::{Result, ensure};

use crate::script::{Block, Case};

/// What `end_block` in `helpers/common.sh` prints before the block's exit status and a newline.
const MARKER: &str = "\u{1e}end of block: ";

/// Returns the shell code of a case. Each command keeps its line number, so that the shell's errors point to it.
pub(crate) fn program(preamble: &str, case: &Case) -> String {
    let mut program = preamble.to_owned();
    for block in &case.blocks {
        program += &"\n".repeat(block.line - 1 - program.lines().count());
        program += &block.commands;
        program += "end_block\n";
    }
    program
}

/// Compares the output of a case's [`program`] with the expected output, and reports every block that differs.
pub(crate) fn check(case: &Case, output: &str) -> Result<()> {
    let mut differences = String::new();
    let mut remaining = output;

    for (index, block) in case.blocks.iter().enumerate() {
        let Some((printed, rest)) = remaining.split_once(MARKER) else {
            write!(
                differences,
                "\nline {}: the shell exited in\n{}after printing\n{remaining}",
                block.line, block.commands
            )?;
            break;
        };
        let (status, rest) = rest.split_once('\n').unwrap_or((rest, ""));
        remaining = rest;

        // What an exit trap prints belongs to the last block.
        let is_last = index + 1 == case.blocks.len();
        let actual = as_lines(block, &[printed, if is_last { rest } else { "" }].concat(), status);
        if !matches_lines(&actual, &block.expected) {
            let quote = |lines: &[String]| lines.iter().flat_map(|line| ["#> ", line, "\n"]).collect::<String>();
            let Block { line, commands, expected } = block;
            write!(differences, "\nline {line}:\n{commands}expected:\n{}actual:\n{}", quote(expected), quote(&actual))?;
        }
    }

    ensure!(differences.is_empty(), "{differences}");
    Ok(())
}

/// Returns a block's output and exit status as a script would state them.
fn as_lines(block: &Block, printed: &str, status: &str) -> Vec<String> {
    let mut lines: Vec<_> = printed
        .split_inclusive('\n')
        .map(|line| line.strip_suffix('\n').map_or_else(|| format!("{line} [no newline]"), str::to_owned))
        .collect();

    if status != "0" || block.expected.last().is_some_and(|line| line.starts_with("[exit ")) {
        lines.push(format!("[exit {status}]"));
    }
    lines
}

/// Returns `true` if the lines match the patterns, of which `{...}` matches any number of lines. Only a pattern that
/// starts with `[exit ` matches an exit status, so a wildcard never hides a failure.
fn matches_lines(lines: &[String], patterns: &[String]) -> bool {
    let is_status = |line: &String| line.starts_with("[exit ");

    match (lines, patterns) {
        (_, [pattern, later_patterns @ ..]) if pattern == "{...}" => {
            let skippable = lines.iter().take_while(|line| !is_status(line)).count();
            (0..=skippable).any(|skipped| matches_lines(&lines[skipped..], later_patterns))
        }
        ([line, later_lines @ ..], [pattern, later_patterns @ ..]) => {
            is_status(line) == is_status(pattern)
                && matches_line(line, pattern)
                && matches_lines(later_lines, later_patterns)
        }
        _ => lines.is_empty() && patterns.is_empty(),
    }
}

/// Returns `true` if `line` matches `pattern`, in which `{}` matches any text.
fn matches_line(line: &str, pattern: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once("{}") else { return line == pattern };
    let Some(line) = line.strip_prefix(prefix) else { return false };

    (0..=line.len()).filter_map(|start| line.get(start..)).any(|rest| matches_line(rest, pattern))
}
