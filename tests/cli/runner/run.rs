//! Runs the steps of a script on a new machine.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use libtest_mimic::Completion;
use remuda_testbed::Ports;
use remuda_testbed::child::Background;
use remuda_tests::support::machine::Machine;
use remuda_tests::support::{program, tools};

use crate::script::{Case, Script, Step};
use crate::transcript;

/// The state of a running script. The processes come first, so that they stop before their ports are released.
struct Run {
    agents: Vec<Background>,
    machine: Machine,
    _ports: Ports,
    /// One line of shell code that loads the helpers.
    load_helpers: String,
    unshares: bool,
}

/// Runs a script. A case that fails does not stop the later ones, but a directive that fails does.
pub(crate) fn run(script: &Script, path: &Path) -> Result<Completion> {
    let mut run = Run::new()?;
    let mut failures = Vec::new();

    for step in &script.steps {
        match step {
            Step::Requires(condition) | Step::OnlyIf(condition) if run.shell(condition).is_err() => {
                if !failures.is_empty() {
                    break;
                }

                let reason = format!("the test requires `{condition}`");
                match step {
                    Step::Requires(_) => tools::skip(&reason),
                    _ => eprintln!("skipped: {reason}"),
                }
                return Ok(Completion::ignored_with(reason));
            }
            Step::Case(case) => {
                if let Err(error) = run.case(script, case, path) {
                    failures.push(format!("\n## {}\n{error:#}", case.name));
                }
            }
            directive => {
                if let Err(error) = run.directive(directive) {
                    failures.push(format!("\n{directive:?} failed: {error:#}"));
                    break;
                }
            }
        }
    }

    ensure!(failures.is_empty(), "{}", failures.concat());
    run.machine.home.discard_logs();
    Ok(Completion::Completed)
}

impl Run {
    fn new() -> Result<Self> {
        let ports = Ports::take()?;
        let mut machine = Machine::bare()?;
        machine.set_variable("REPOSITORY", program::repository());
        machine.set_variable("HELPERS", program::repository().join("tests/cli/helpers"));
        machine.set_variable("TOOLS", tools::directory());
        machine.set_variable("FIRST_PORT", ports.first().to_string());

        let load_helpers = r#"source "$HELPERS/common.sh";"#.to_owned();
        Ok(Self { agents: Vec::new(), machine, _ports: ports, load_helpers, unshares: false })
    }

    fn directive(&mut self, step: &Step) -> Result<()> {
        match step {
            Step::Use(name) => self.load_helpers += &format!(r#" source "$HELPERS/{name}.sh";"#),
            Step::Env(assignments) => {
                for assignment in self.expand(assignments)? {
                    let (name, value) = assignment.split_once('=').context("expected NAME=VALUE")?;
                    self.machine.set_variable(name, value);
                }
            }
            Step::Setup(command) => drop(self.shell(command)?),
            Step::Dev(arguments) => {
                let arguments = self.expand(arguments)?;
                self.machine.start_dev(&arguments.iter().map(String::as_str).collect::<Vec<_>>())?;
            }
            Step::StopDev => self.machine.stop_dev()?,
            Step::Agent(settings) => self.agents.push(self.machine.agent(settings)?),
            Step::Timeout(timeout) => self.machine.script_timeout = *timeout,
            Step::Unshare => self.unshares = true,
            Step::Requires(_) | Step::OnlyIf(_) | Step::Case(_) => {}
        }
        Ok(())
    }

    fn case(&self, script: &Script, case: &Case, path: &Path) -> Result<()> {
        let mut command = self.machine.command(if self.unshares { "unshare" } else { "bash" });
        let mut first_line = format!("exec 2>&1; {} begin_case; ", self.load_helpers);
        if self.unshares {
            command.args(["--mount", "--propagation", "private", "--net", "--uts", "bash"]);
            first_line += "ip link set lo up; ";
        }

        let program = first_line + &transcript::program(&script.preamble, case);
        let output = self.machine.capture(command.args(["-c", &program]).arg(path))?;
        transcript::check(case, &output.out)
    }

    /// Runs a command in the home directory with the helpers loaded, and returns its stdout.
    fn shell(&self, command: &str) -> Result<String> {
        self.machine.ok(&format!("{} {command}", self.load_helpers))
    }

    /// Lets the shell split and expand `words`.
    fn expand(&self, words: &str) -> Result<Vec<String>> {
        let expanded = self.shell(&format!(r#"for word in {words}; do printf '%s\0' "$word"; done"#))?;
        Ok(expanded.split_terminator('\0').map(str::to_owned).collect())
    }
}
