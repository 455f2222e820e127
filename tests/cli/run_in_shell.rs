//! Tests that `remuda run` behaves like any other program in a shell: with unusual arguments, in loops, in the
//! background, under `nohup`, at a terminal shared with a pager, and on signals.

use anyhow::{Context as _, Result, ensure};

use remuda_tests::support::machine::{Machine, until};

/// The command prefix that runs a job on a worker.
const RUN: &str = "remuda run --pool default --wait 30s --";

#[test]
fn run_behaves_like_a_local_command_in_a_shell() -> Result<()> {
    let machine = Machine::with_dev(&[])?;
    arguments_reach_the_job_unchanged(&machine).context("words")?;
    usage_mistakes_get_a_hint(&machine).context("mistakes")?;
    a_loop_keeps_the_input_that_its_commands_do_not_read(&machine).context("a loop over a list")?;
    a_command_gets_all_the_input_that_it_reads(&machine).context("much input")?;
    a_command_under_nohup_outlives_its_terminal(&machine).context("`nohup`")?;
    a_command_in_the_background_does_not_read_the_terminal(&machine).context("`&` at a terminal")?;
    job_reads_terminal_lines_but_leaves_keys_to_a_pager(&machine).context("a pager")?;
    application_signals_are_forwarded_to_the_job(&machine).context("`kill`")?;
    interrupt_ends_a_pipeline_and_a_second_one_forces_the_job_to_stop(&machine).context("Ctrl-C")?;
    suspended_run_reports_its_expired_lease(&machine).context("a closed lid")
}

fn arguments_reach_the_job_unchanged(machine: &Machine) -> Result<()> {
    let run = "remuda run --pool default";
    let endpoints = format!("{}\n", machine.endpoints());
    let job = "Test (é, 3.12) & more\n";
    for (lines, expected) in [
        (format!(r#"{RUN} printf '%s|' a '' 'b c' "$(printf 'x\ny')" '*' '$HOME' é"#), "a||b c|x\ny|*|$HOME|é|"),
        (format!("{RUN} sh -c 'echo $#' sh $(seq 100000)"), "100000\n"),
        // A job keeps running after closing its output, and has no terminal that it could block on.
        (format!("{RUN} sh -c 'exec >&- 2>&-; sleep 0.1; exit 3'; echo $?"), "3\n"),
        (format!("{RUN} sh -c 'read password < /dev/tty || echo none' 2> /dev/null"), "none\n"),
        (format!("{RUN} sh -c 'cat; exit 3' <&-; echo $?"), "3\n"),
        (format!("echo in | {RUN} cat /dev/stdin"), "in\n"),
        (format!("mkdir gone; cd gone; rmdir ../gone; {RUN} echo here"), "here\n"),
        (format!("{run} --job '{}' -- printenv REMUDA_JOB", job.trim()), job),
        (format!("{run} --env REMUDA_ENDPOINTS -- printenv REMUDA_ENDPOINTS"), endpoints.as_str()),
        // The status file can be a pipe other than stdout.
        (
            format!("{run} --status-file /dev/fd/3 -- echo out 3>&1 > out | grep -o 'jobStatus.:0'; cat out"),
            "jobStatus\":0\nout\n",
        ),
    ] {
        let said = machine.ok(&lines)?;
        ensure!(said == expected, "{lines}: {said}");
    }
    Ok(())
}

fn usage_mistakes_get_a_hint(machine: &Machine) -> Result<()> {
    machine.ok("echo 'echo hello' > build.sh; chmod +x build.sh")?;
    let run = "remuda run --pool default";
    let word = "word=$(head -c 100000 /dev/zero | tr '\\0' x)";
    for (lines, status, expected_hint) in [
        (format!("{RUN} 'echo hello'"), 127, "-- sh -c"),
        (format!("{RUN} ./build.sh"), 127, "remuda cp"),
        (format!("{run} echo hello"), 125, "-- <CMD>"),
        (format!("{word}; {RUN} true $(for n in $(seq 11); do echo $word; done)"), 125, "1048576"),
        (format!("export A=$(printf '\\377'); {run} --env A -- true"), 0, "not UTF-8"),
        (format!("{run} --env TMPDIR=/scratch -- true"), 0, "--env TMPDIR has no effect"),
        ("remuda run --pool Default -- true".to_owned(), 125, "[a-z]"),
    ] {
        let said = machine.types(&lines)?;
        ensure!(said.status.code() == Some(status) && said.err.contains(expected_hint), "{lines}: {said:?}");
    }
    Ok(())
}

fn a_loop_keeps_the_input_that_its_commands_do_not_read(machine: &Machine) -> Result<()> {
    machine.ok("printf 'a\\nb\\n' > list; seq 100000 > many")?;
    for (lines, expected) in [
        (format!("cat list | while read x; do {RUN} echo $x; done"), "a\nb\n"),
        (format!("while read x; do {RUN} echo $x; done < list"), "a\nb\n"),
        (
            "while read x; do remuda run -n --pool default --wait 30s -- sh -c \"cat; echo $x\"; done < list"
                .to_owned(),
            "a\nb\n",
        ),
        // The input is larger than a pipe's buffer.
        (format!("cat many | {{ read a; {RUN} true; read b; echo $a $b; }}"), "1 2\n"),
        // Bash reads the script itself from stdin, which is how CI runners start it.
        (format!("echo '{RUN} true; echo a\n{RUN} true\necho b' | bash"), "a\nb\n"),
        // The job reads only part of the input, and the rest stays available.
        (format!("cat list | {{ {RUN} head -c 2; echo -; cat; }}"), "a\n-\nb\n"),
        (format!("{{ {RUN} head -c 2; echo -; cat; }} < list"), "a\n-\nb\n"),
    ] {
        let said = machine.ok(&lines)?;
        ensure!(said == expected, "{lines}: {said}");
    }
    Ok(())
}

fn a_command_gets_all_the_input_that_it_reads(machine: &Machine) -> Result<()> {
    machine.ok("seq 1000000 > many")?;
    for lines in [
        format!("cat many | {RUN} md5sum"),
        format!("{RUN} md5sum < many"),
        format!("{{ head -c 10; sleep 1; cat; }} < many | {RUN} md5sum"),
        format!("cat many | {RUN} sh -c 'sleep 1; md5sum'"),
    ] {
        ensure!(machine.ok(&lines)? == machine.ok("md5sum < many")?, "{lines}");
    }
    let said = machine.ok(&format!("yes | {RUN} head -n 1"))?;
    ensure!(said == "y\n", "{said}");
    Ok(())
}

fn a_command_under_nohup_outlives_its_terminal(machine: &Machine) -> Result<()> {
    let said = machine.types(&format!(
        "nohup {RUN} sh -c 'echo begin; sleep 1; echo end' > out 2> err & \
         until grep -q begin out; do sleep 0.05; done; kill -HUP $!; wait $!; echo $?; cat out"
    ))?;
    ensure!(said.out == "0\nbegin\nend\n", "{said:?}");
    Ok(())
}

/// Runs `lines` in a terminal whose input is the output of the shell command `typed`. Returns the terminal's output.
fn at_a_terminal(machine: &Machine, typed: &str, lines: &str) -> Result<String> {
    std::fs::write(machine.path("typed.sh"), lines)?;
    machine.ok(&format!("{{ {typed}; }} | timeout 50 script -qec 'bash typed.sh' /dev/null"))
}

fn a_command_in_the_background_does_not_read_the_terminal(machine: &Machine) -> Result<()> {
    // Enable job control, as in an interactive shell.
    let lines =
        "set -m\nremuda run --pool default --wait 30s -- sh -c 'sleep 1; echo end' &\nwait $!; echo status $?\n";
    let said = at_a_terminal(machine, "echo typed; sleep 1", lines)?;
    ensure!(said.contains("end\r\nstatus 0"), "{said}");
    Ok(())
}

fn job_reads_terminal_lines_but_leaves_keys_to_a_pager(machine: &Machine) -> Result<()> {
    let said = at_a_terminal(machine, "echo one line; sleep 1", &format!("{RUN} head -n 1 | sed 's/^/got /'"))?;
    ensure!(said.contains("got one line"), "{said}");
    let pager = "{ stty -icanon -echo < /dev/tty; read ready; touch reads; head -c 20 < /dev/tty | tr k K; }";
    let lines = format!("{RUN} sh -c 'while :; do echo y; sleep 0.1; done' | {pager}\n");
    let typed = "until [ -e reads ]; do sleep 0.1; done; for i in $(seq 20); do printf k; sleep 0.05; done; sleep 1";
    let said = at_a_terminal(machine, typed, &lines)?;
    ensure!(said.contains(&"K".repeat(20)), "{said}");
    Ok(())
}

/// Checks that application signals are forwarded. For example, SIGUSR1 makes `dd` print its progress and SIGQUIT makes
/// Java dump its threads.
fn application_signals_are_forwarded_to_the_job(machine: &Machine) -> Result<()> {
    for signal in ["USR1", "USR2", "QUIT"] {
        let script = format!("trap \"echo {signal}; exit 5\" {signal}; echo up; while :; do sleep 0.05; done");
        // Background commands in a script ignore SIGQUIT unless job control is enabled.
        let said = machine.types(&format!(
            "rm -f out; set -m; {RUN} sh -c '{script}' > out < /dev/null & until grep -q up out; do sleep 0.05; done; \
             kill -{signal} $!; wait $!; echo $?; cat out"
        ))?;
        ensure!(said.out == format!("5\nup\n{signal}\n"), "{said:?}");
    }
    Ok(())
}

/// Ctrl-C signals the whole foreground process group, including programs such as `tee` that read the job's output.
fn interrupt_ends_a_pipeline_and_a_second_one_forces_the_job_to_stop(machine: &Machine) -> Result<()> {
    let up = "until grep -q up out 2> /dev/null; do sleep 0.05; done";
    let said = machine.types(&format!(
        "rm -f out; set -m; (trap : INT; {RUN} sh -c 'echo up; exec sleep 98762' | tee out; \
         echo ${{PIPESTATUS[0]}} > status) > /dev/null & {up}; kill -INT -- -$!; wait; cat status"
    ))?;
    ensure!(said.out == "130\n", "{said:?}");
    // Without the second interrupt, the command would have five seconds to exit.
    let said = machine.types(&format!(
        "rm -f out; {RUN} sh -c 'trap \"echo first\" INT; echo up; while :; do sleep 0.05; done' > out & {up}; \
         kill -INT $!; until grep -q first out; do sleep 0.05; done; \
         SECONDS=0; kill -INT $!; wait $!; echo $? $((SECONDS < 4))"
    ))?;
    ensure!(said.out == "130 1\n", "{said:?}");
    until("all workers to be back", || Ok(machine.ok("remuda worker list")?.matches("Available").count() == 2))
}

fn suspended_run_reports_its_expired_lease(machine: &Machine) -> Result<()> {
    let said = machine.types(
        "rm -f out; remuda run --pool default --wait 30s --ttl 1s -- sh -c 'echo up; sleep 98764' > out & \
         while ! grep -q up out && kill -0 $!; do sleep 0.05; done; kill -STOP $!; \
         while remuda worker list | grep -q Busy; do sleep 0.05; done; kill -CONT $!; wait $!",
    )?;
    ensure!(said.status.code() == Some(125) && said.err.contains("lease"), "{said:?}");
    Ok(())
}
