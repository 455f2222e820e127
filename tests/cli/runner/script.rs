//! Parses a script file into its directives, cases and expected output.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

/// A parsed script file.
#[derive(Debug, Default)]
pub(crate) struct Script {
    /// The shell code before the first case, which runs at the start of every case.
    pub(crate) preamble: String,
    /// The directives and cases, in the order in which they run.
    pub(crate) steps: Vec<Step>,
    /// Whether the script runs only if ignored tests are requested.
    pub(crate) is_slow: bool,
}

/// A directive or a case.
#[derive(Debug)]
pub(crate) enum Step {
    /// Loads this file from `tests/cli/helpers` in all later steps.
    Use(String),
    /// Skips the test unless this shell command succeeds. In CI, the test fails instead.
    Requires(String),
    /// Skips the test unless this shell command succeeds, even in CI.
    OnlyIf(String),
    /// Sets these `NAME=VALUE` shell words as environment variables.
    Env(String),
    /// Runs this shell command in the home directory.
    Setup(String),
    /// Starts `remuda dev` with these shell words as arguments.
    Dev(String),
    /// Stops `remuda dev`.
    StopDev,
    /// Starts an agent with this settings file, which runs until the test ends.
    Agent(String),
    /// Sets the time limit of each later step.
    Timeout(Duration),
    /// Gives each later case its own mount, network and UTS namespaces.
    Unshare,
    Case(Case),
}

/// Commands that run in one shell.
#[derive(Debug)]
pub(crate) struct Case {
    pub(crate) name: String,
    pub(crate) blocks: Vec<Block>,
}

/// Consecutive commands, and the output that follows them.
#[derive(Debug)]
pub(crate) struct Block {
    /// The number of the block's first line in the file.
    pub(crate) line: usize,
    pub(crate) commands: String,
    pub(crate) expected: Vec<String>,
}

impl Script {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut script = Self::default();
        for (number, line) in (1..).zip(text.lines()) {
            script.add_line(number, line).with_context(|| format!("line {number}"))?;
        }

        ensure!(script.cases().next().is_some(), "the script has no case; start one with `## NAME`");
        for case in script.cases() {
            let has_check = case.blocks.iter().any(|block| !block.expected.is_empty());
            ensure!(has_check, "the case \"{}\" expects nothing; add its output or `#> [exit 0]`", case.name);
        }
        Ok(script)
    }

    fn cases(&self) -> impl Iterator<Item = &Case> {
        self.steps.iter().filter_map(|step| if let Step::Case(case) = step { Some(case) } else { None })
    }

    fn add_line(&mut self, number: usize, line: &str) -> Result<()> {
        let unindented = line.trim_start();
        let is_indented_markup = unindented != line && (unindented.starts_with("#>") || unindented.starts_with("#:"));
        ensure!(!is_indented_markup, "expected output and directives must not be indented");

        if let Some(directive) = line.strip_prefix("#:") {
            self.add_directive(directive.trim())?;
        } else if let Some(name) = line.strip_prefix("## ") {
            self.steps.push(Step::Case(Case { name: name.to_owned(), blocks: Vec::new() }));
        } else if let Some(Step::Case(case)) = self.steps.last_mut() {
            case.add_line(number, line)?;
        } else {
            let is_outside_case = line.starts_with("#>") || (is_command(line) && self.cases().next().is_some());
            ensure!(!is_outside_case, "this line is outside a case; start one with `## NAME`");
        }

        if self.cases().next().is_none() {
            self.preamble.extend([line, "\n"]);
        }
        Ok(())
    }

    fn add_directive(&mut self, directive: &str) -> Result<()> {
        let (name, argument) = directive.split_once(' ').unwrap_or((directive, ""));
        let argument = argument.to_owned();

        let step = match name {
            "use" => Step::Use(argument),
            "requires" => Step::Requires(argument),
            "only-if" => Step::OnlyIf(argument),
            "env" => Step::Env(argument),
            "setup" => Step::Setup(argument),
            "dev" => Step::Dev(argument),
            "stop-dev" => Step::StopDev,
            "agent" => Step::Agent(argument),
            "timeout" => Step::Timeout(Duration::from_secs(argument.parse().context("expected a number of seconds")?)),
            "unshare" => Step::Unshare,
            "slow" => {
                self.is_slow = true;
                return Ok(());
            }
            _ => bail!("unknown directive `{name}`"),
        };
        self.steps.push(step);
        Ok(())
    }
}

impl Case {
    fn add_line(&mut self, number: usize, line: &str) -> Result<()> {
        if let Some(output) = line.strip_prefix("#>") {
            let block = self.blocks.last_mut().context("expected output must follow a command")?;
            block.expected.push(output.strip_prefix(' ').unwrap_or(output).to_owned());
        } else if let Some(block) = self.blocks.last_mut().filter(|block| block.expected.is_empty()) {
            block.commands.extend([line, "\n"]);
        } else if is_command(line) {
            self.blocks.push(Block { line: number, commands: format!("{line}\n"), expected: Vec::new() });
        }
        Ok(())
    }
}

/// Returns `true` unless the line is blank or a comment.
fn is_command(line: &str) -> bool {
    line.trim_start().starts_with(|first| first != '#')
}
