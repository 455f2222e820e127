//! Tests `remuda exec` and `remuda shell`, both alongside a running job and on a worker that was only acquired.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use remuda_tests::support::machine::{Machine, end, until};

/// A script that acquires a worker and stores its lease in a file.
const ACQUIRE: &str =
    "export REMUDA_LEASE=$PWD/lease.json; remuda acquire --pool default --job build --wait 30s > /dev/null 2>&1";

#[test]
fn exec_and_shell_work_with_and_without_a_running_job() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    exec_can_inspect_a_hung_job(&machine).context("`remuda run` elsewhere")?;
    commands_run_in_sequence_under_one_lease(&machine).context("`remuda acquire`")?;
    command_is_stopped_when_its_output_cannot_be_written(&machine).context("a full disk")?;
    shell_gets_a_terminal_and_restores_the_local_one(&machine).context("`remuda shell`")?;
    keys_typed_before_a_shell_starts_arrive_unchanged(&machine).context("Ctrl-D typed ahead")?;
    named_shell_survives_closing_its_terminal(&machine).context("`remuda shell --id`")
}

/// Returns the process ID of the first agent of the machine's `remuda dev`.
fn agent_pid(machine: &Machine) -> Result<Pid> {
    let running: serde_json::Value = serde_json::from_slice(&std::fs::read(machine.path("dev/dev.json"))?)?;
    let children = running["children"].as_array().context("children")?;
    let agent = children.iter().find(|child| child["role"] == "agent").context("an agent")?;
    agent["pid"].as_i64().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)).context("a process")
}

/// The lease outlives these commands, so nothing else would end them. The agent is paused to make its response late.
#[test]
fn interrupted_command_is_ended_although_its_agent_responds_late() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    let agent = agent_pid(&machine)?.as_raw_nonzero();
    let interrupt = |command: &str, signals: &str| {
        format!(
            r#"{ACQUIRE}; echo 'echo $$ > pid; exec remuda {command} -- sh -c "trap \"\" INT TERM; echo up; exec sleep 98763"' > start
            script -qefc 'exec sh start' /dev/null > out & when 'grep up out'
            kill -STOP {agent}; for name in {signals}; do kill -$name $(cat pid); done; sleep 1; kill -CONT {agent}; wait $!; echo $?
            when "remuda exec -n -- sh -c '! grep -a 9876[3] /proc/[0-9]*/cmdline'"; remuda return > /dev/null"#
        )
    };
    machine
        .shows(&[("exec", &interrupt("exec -n", "INT TERM"), "130\n"), ("shell", &interrupt("shell", "TERM"), "143\n")])
}

fn exec_can_inspect_a_hung_job(machine: &Machine) -> Result<()> {
    let mut job = machine.command("remuda");
    job.args(["run", "--pool", "default", "--", "sh", "-c", "echo clue > file; until [ -e go ]; do sleep 0.05; done"]);
    let mut job = job.stdin(Stdio::null()).spawn()?;
    // `remuda exec` finds the lease by the worker's name as soon as the lease exists.
    until("the job's file", || Ok(machine.types("remuda exec w-1 -- cat file")?.out == "clue\n"))?;
    // The file ends the job, so the lease may end before this command does.
    machine.types("remuda exec w-1 -- touch go")?;
    ensure!(end(&mut job, "remuda run")?.success(), "it ends well");
    let said = machine.types("remuda exec w-1 -- true")?;
    ensure!(said.status.code() == Some(125) && said.err.contains("no lease file for w-1"), "{said:?}");
    Ok(())
}

fn commands_run_in_sequence_under_one_lease(machine: &Machine) -> Result<()> {
    let said = machine.ok(&format!(
        "{ACQUIRE}; echo in | remuda exec -- sh -c 'cat > file; exit 3'; echo $?; remuda exec -n -- cat file; \
         remuda exec -- nosuch 2> /dev/null; echo $?; remuda exec --id x --env A=b -- sh -c 'echo $A' | cat; \
         remuda exec --id x --env A=b -- sh -c 'echo $A' | cat; remuda exec --id x -- true 2> err; echo $?; \
         grep reason: err; remuda return > /dev/null"
    ))?;
    ensure!(said == "3\nin\n127\nb\nb\n125\nreason: EXECUTION_EXISTS\n", "{said}");
    // A second Ctrl-C ends a command that ignores the first.
    let count_sleepers = "cat /proc/[0-9]*/cmdline | tr \"\\0\" \" \" | grep -ac \"sleep 9876[5]\"";
    let said = machine.ok(&format!(
        "{ACQUIRE}; set -m; remuda exec -- sh -c 'trap \"\" INT; echo up; sleep 98765' > out & \
         until grep -q up out; do sleep 0.05; done; kill -INT $!; sleep 0.2; kill -INT $!; wait $!; echo $?; \
         until [ \"$(remuda exec -- sh -c '{count_sleepers}')\" = 0 ]; do sleep 0.1; done; remuda return > /dev/null"
    ))?;
    ensure!(said == "130\n", "{said}");
    Ok(())
}

fn command_is_stopped_when_its_output_cannot_be_written(machine: &Machine) -> Result<()> {
    let count_sleepers = "cat /proc/[0-9]*/cmdline | tr \"\\0\" \" \" | grep -ac \"sleep 9876[4]\"";
    let said = machine.ok(&format!(
        "{ACQUIRE}; remuda exec -n -- sh -c 'echo up; exec sleep 98764' > /dev/full; echo $?; \
         until [ \"$(remuda exec -n -- sh -c '{count_sleepers}')\" = 0 ]; do sleep 0.1; done; remuda return > /dev/null"
    ))?;
    ensure!(said == "125\n", "{said}");
    Ok(())
}

fn shell_gets_a_terminal_and_restores_the_local_one(machine: &Machine) -> Result<()> {
    let lines = format!(
        "{ACQUIRE}; stty rows 33 cols 99; stty -g > before; remuda shell; echo status $?; stty -g > after; \
         cmp before after && echo same; TERM=xterm-kitty remuda shell -- sh -c 'tput clear; echo is $TERM'; remuda return > /dev/null; echo over\n"
    );
    std::fs::write(machine.path("typed.sh"), lines)?;
    // Type each line only after the output of the previous one has appeared.
    let typed = "key() { until grep -q \"$1\" seen 2> /dev/null; do sleep 0.05; done; printf \"$2\"; }; \
         key '[$#] ' 'stty size; echo re\"\"ady\\r'; key ready 'echo he\"\"re; sleep 1000\\r'; key here '\\003'; \
         key '\\^C' 'exit 7\\r'; key over ''";
    let said = machine.ok(&format!("{{ {typed}; }} | timeout 50 script -qefc 'bash typed.sh' /dev/null | tee seen"))?;
    ensure!(said.contains("33 99") && said.contains("status 7") && said.contains("same"), "{said}");
    // The worker has no terminfo entry for this terminal, so the shell falls back to `xterm-256color`.
    ensure!(said.contains("is xterm-256color") && !said.contains("unknown terminal"), "{said}");
    Ok(())
}

fn keys_typed_before_a_shell_starts_arrive_unchanged(machine: &Machine) -> Result<()> {
    // Once the last key is echoed, all keys are waiting in the terminal's input queue.
    let lines = format!(
        "{ACQUIRE}; until grep -q END ahead; do sleep 0.05; done; \
         remuda shell -- sh -c 'echo got $(timeout --foreground 10 cat | od -An -tx1).'; remuda return > /dev/null; echo over\n"
    );
    std::fs::write(machine.path("typed.sh"), lines)?;
    let typed = "printf 'a\\nb\\004\\004END'; until grep -q over ahead 2> /dev/null; do sleep 0.05; done";
    let said =
        machine.ok(&format!("{{ {typed}; }} | timeout 50 script -qefc 'bash typed.sh' /dev/null | tee ahead"))?;
    ensure!(said.contains("got 61 0a 62."), "{said}");
    Ok(())
}

fn named_shell_survives_closing_its_terminal(machine: &Machine) -> Result<()> {
    let lines = format!(
        "{ACQUIRE}; sh -c 'echo $$ > pid; exec env --default-signal=HUP remuda shell --id s'; echo left $?; \
         TERM=vt100 remuda shell --id s; echo status $?; remuda return > /dev/null; echo over\n"
    );
    std::fs::write(machine.path("typed.sh"), lines)?;
    // Reattaching to the shell replays its earlier output.
    let typed = "shows() { until [ \"$(grep -c \"$1\" again)\" -ge $2 ]; do sleep 0.05; done; }; touch again; \
         shows '[$#] ' 1; printf 'word=7; echo re\"\"ady\\r'; shows ready 1; kill -HUP $(cat pid); \
         shows ready 2; printf 'exit $word\\r'; shows over 1";
    let said =
        machine.ok(&format!("{{ {typed}; }} | timeout 50 script -qefc 'bash typed.sh' /dev/null | tee again"))?;
    ensure!(said.contains("left 129") && said.contains("status 7"), "{said}");
    Ok(())
}

/// A private tmux server that a test sends keys to and reads the screen of.
struct Screen<'a>(&'a Machine);

impl Screen<'_> {
    fn tmux(&self) -> Command {
        let mut tmux = self.0.command("tmux");
        tmux.args(["-S", "tmux", "-f", "/dev/null"]);
        tmux
    }

    fn run_tmux(&self, args: &[&str]) -> Result<String> {
        let said = self.tmux().args(args).output()?;
        ensure!(said.status.success(), "tmux {args:?}: {said:?}");
        Ok(String::from_utf8_lossy(&said.stdout).into_owned())
    }

    fn types(&self, keys: &[&str]) -> Result<()> {
        self.run_tmux(&[&["send-keys"][..], keys].concat()).map(drop)
    }

    fn shows(&self, text: &str) -> Result<()> {
        until(text, || Ok(self.run_tmux(&["capture-pane", "-p"])?.contains(text)))
    }
}

impl Drop for Screen<'_> {
    fn drop(&mut self) {
        let _ = self.tmux().arg("kill-server").output();
    }
}

/// Run this test with `cargo test -p remuda-tests --test cli -- --ignored editor_survives`.
#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn editor_survives_a_resize_and_a_ten_second_agent_stall() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    if !machine.types("command -v tmux && command -v vi")?.status.success() {
        ensure!(std::env::var_os("CI").is_none(), "there is no tmux or no vi; `.ci/deps integration` installs both");
        eprintln!("skipped: there is no tmux or no vi");
        return Ok(());
    }
    machine.ok(ACQUIRE)?;
    let screen = Screen(&machine);
    screen.run_tmux(&["new-session", "-d", "-x", "100", "-y", "30", "bash --norc"])?;
    screen.types(&["export REMUDA_LEASE=$PWD/lease.json; remuda shell; echo status $?", "Enter"])?;
    screen.types(&["PS1='there> '", "Enter"])?;
    screen.shows("\nthere>")?;
    screen.types(&["vi -u NONE file", "Enter"])?;
    screen.shows("\"file\" [New")?;
    screen.types(&["ifirst line", "Escape"])?;
    screen.run_tmux(&["resize-window", "-x", "70", "-y", "20"])?;
    for (asked, shown) in [(":set columns?", "columns=70"), (":set lines?", "lines=20")] {
        // The new window size may not have reached the worker yet.
        until(shown, || {
            screen.types(&[asked, "Enter"])?;
            Ok(screen.run_tmux(&["capture-pane", "-p"])?.contains(shown))
        })?;
    }

    let agent = agent_pid(&machine)?;
    kill_process(agent, Signal::STOP)?;
    screen.types(&["osecond line", "Escape"])?;
    // The length of the outage is what is being tested, so this has to be a real sleep.
    std::thread::sleep(Duration::from_secs(10));
    kill_process(agent, Signal::CONT)?;
    screen.shows("second line")?;
    screen.types(&[":wq", "Enter"])?;
    screen.types(&["cat file; exit 7", "Enter"])?;
    screen.shows("status 7")?;
    screen.types(&["stty -a | tr ' ' '\\n' | grep -cx -e icanon -e echo", "Enter"])?;
    screen.shows("\n2\n")?;
    machine.ok("remuda return --lease-file lease.json > /dev/null")?;
    Ok(())
}
