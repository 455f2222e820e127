//! Tests typical user sessions, both in an 80-column terminal and in a pipe: running a project, waiting for a worker
//! and holding one for a while. A reference in parentheses names the bug report against another tool that a case is
//! based on.

use anyhow::Result;

use remuda_tests::support::machine::{HOST_SNAPSHOT_TIMEOUT, Machine};

const CREATE_PROJECT: &str = r#"printf 'test: cart.o\n\t@echo 40 passed | tee report.xml; grep -q mended cart.c\ncart.o: cart.c\n\tcp cart.c $@\n' > Makefile
    touch cart.c; printf '*.o\nreport.xml\n' > .gitignore"#;

#[test]
fn runs_a_project_and_fetches_its_result() -> Result<()> {
    let session = |how: &str| {
        format!(
            "{CREATE_PROJECT}; {how} 'remuda run . -- make test; echo $?'; echo mended > cart.c
            {how} 'remuda run . --fetch report.xml -- make test'; cat report.xml"
        )
    };
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            "at a terminal",
            &session("typed"),
            "default/w-{}: make-{}, 4 files sent ({} B, {} s), without .git (see --git)\ncp cart.c cart.o\n40 passed\nmake: *** {} Error 1\n2\n\
             default/w-{}: make-{}, 1 of 4 files changed, without .git (see --git)\ncp cart.c cart.o\n40 passed\ndefault/w-{}: report.xml fetched\n40 passed\n",
        ),
        (
            "in a pipe",
            &session("eval"),
            "cp cart.c cart.o\n40 passed\nmake: *** {} Error 1\n2\ncp cart.c cart.o\n40 passed\n40 passed\n",
        ),
        (
            "a worker for a while",
            &format!(
                "{CREATE_PROJECT}; echo mended > cart.c
                typed 'remuda acquire; remuda exec . -- make -s test; remuda cp :cart.o .; remuda return'; cat cart.o"
            ),
            "default/w-{} is yours {}\n{}default/w-{}: {}4 files sent ({}), without .git (see --git)\n40 passed\ndefault/w-{} is clean again ({} s).\nmended\n",
        ),
        (
            "a shell with nothing held",
            "(when 'remuda jobs | grep running'; echo 'ls; exit 3') | typed 'remuda shell .; echo status $?' | tail -n 3 | grep -o 'README\\|status.*'
            when 'remuda jobs | grep -c running | grep -x 0'",
            "README\nstatus 3\n",
        ),
        ("a script", "remuda acquire -- sh -c 'remuda exec . -- cat README; exit 4'; echo $?", "x\n4\n"),
    ])
}

#[test]
fn detached_job_can_be_listed_entered_and_followed() -> Result<()> {
    let session = |how: &str, enter: &str| {
        format!(
            r#"echo 'echo begun; until [ -e go ]; do sleep 0.05; done; echo done; exit 3' > soak.sh
            {how} 'remuda run . --detach --job soak -- sh soak.sh'; when 'remuda logs soak | grep begun'
            remuda run --job pytest --wait 1m -- true 2> /dev/null & when 'remuda jobs | grep pytest.*waiting'
            {how} 'remuda jobs' | head -n 3 | tr -s ' ' | cut -d ' ' -f 1-3; {how} 'remuda stop pytest'; wait
            {how} 'remuda {enter} soak -- touch go' > /dev/null 2>&1; {how} 'remuda logs -f soak; echo $?'"#
        )
    };
    let listed = "JOB STATE WORKER\npytest waiting default\nsoak running default/w-1\npytest is no longer waiting.\n";
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            "at a terminal",
            &session("typed", "shell"),
            &format!(
                "default/w-1: soak, 2 files sent ({{}}), without .git (see --git)\ndefault/w-1: follow it with `remuda logs -f soak`{{}}\nsoak\n{listed}\
                 $ sh soak.sh\nbegun\ndone\n$ touch go\nremuda: this command's output was not kept; it went only to its caller\n\
                 remuda: soak failed with status 3 after {{}}\n3\n"
            ),
        ),
        ("in a pipe", &format!("remuda run --wait-clean -- true; {}", session("eval", "exec")), &format!("soak\n{listed}$ sh soak.sh\nbegun\ndone\n$ touch go\n3\n")),
    ])
}

/// A shell helper that starts a `remuda run` which has to wait, presses Ctrl-C once its status line appears, and prints
/// that line.
const WAIT_HELPER: &str = r#"waits() {
        : > ../seen; (when 'grep waiting ../seen'; printf '\3') | raw "remuda run $1 -- echo ran" > ../seen
        tr '\r' '\n' < ../seen | sed 's/\x1b\[K//; s/\^C//' | grep . | sort -u
    }"#;

#[test]
fn waiting_job_shows_why_it_waits() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    machine.ok("remuda acquire --job build-7 --ttl 10m")?;
    machine.shows(&[
        (
            "each reason has its words (hashicorp/waypoint#4279)",
            &format!(
                "{WAIT_HELPER}; waits; COLS=120 waits '--selector gpu=h100'
                remuda pool create empty > /dev/null; waits '--pool empty'; remuda pool delete empty > /dev/null"
            ),
            "waiting for a worker of default: place 1. 1 in use\n\
             waiting for a worker of default: none has gpu=h100. Labels there: arch={}os=linux\n\
             waiting for a worker of empty: the pool has no workers\n",
        ),
        (
            "a narrow terminal, and Ctrl-C (bombshell-dev/clack#132, earonesty/grun#1)",
            &format!("{WAIT_HELPER}; COLS=25 waits; when 'remuda jobs | grep -c waiting | grep -x 0'"),
            "waiting for a worker of…\n",
        ),
        (
            "a pipe gets no line that is drawn anew (pingcap/tiup#2657)",
            "remuda run --wait 2s -- echo ran; echo $?",
            "error: no worker of pools/default became free within 2s: 1 in use\nhint: `remuda jobs` {}\nreason: NO_AVAILABLE_WORKER\n125\n",
        ),
        (
            "the list, and one job",
            "remuda run --job test-1 --wait 1m -- true & when 'remuda jobs | grep test-1'
            typed 'remuda jobs' | tr -s ' '; typed 'remuda jobs test-1' | head -n 1; remuda jobs build-7 | head -n 2
            remuda jobs -o jsonl | wc -l; kill $!; wait; when 'remuda jobs | grep -c waiting | grep -x 0'",
            "JOB STATE WORKER SINCE TOOK BY ABOUT\ntest-1 waiting default {}s {} place 1{}\nbuild-7 running default/w-1 {}\n\
             test-1 has waited for a worker of default for {}s: place 1. 1 in use.\nbuild-7 has run for {}.\n  worker {}default/w-1 on {}\n2\n",
        ),
        (
            "names stay whole in a narrow table, and all of it in a pipe (rocky-data/rocky#2025)",
            "COLS=30 typed 'remuda worker list'; COLS=0 typed 'remuda worker list' | grep -c os=linux; remuda worker list | grep -c os=linux",
            "WORKER       STATE {}…\ndefault/w-1  Busy {}…\n1\n1\n",
        ),
        (
            "several pools (flux-framework/flux-core#4603)",
            "remuda return > /dev/null; remuda pool create b > /dev/null; remuda run -- echo 0; REMUDA_POOL=default remuda run -- echo 1
            export REMUDA_POOL=gone; remuda run --pool default -- echo 2; remuda run -- true 2>&1 | head -n 1",
            "0\n1\n2\n\
             error: pool gone not found: REMUDA_POOL names it; the cluster has b, default\n",
        ),
    ])
}

#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn waiting_job_shows_an_estimated_wait() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    for _ in 0..3 {
        machine.ok("remuda run -- sleep 20")?;
    }
    let lines = format!("{WAIT_HELPER}; remuda acquire --wait 1m > /dev/null 2>&1; waits | tail -n 1");
    machine.shows(&[("after three jobs", &lines, "waiting for a worker of default: place 1, about {}0 s. 1 in use\n")])
}

#[test]
fn dev_says_what_to_type_next() -> Result<()> {
    let mut machine = Machine::bare()?;
    // In a terminal, `remuda dev` defaults to `--root host` for the root user.
    machine.script_timeout = HOST_SNAPSHOT_TIMEOUT;
    machine.shows(&[(
        "its lines, typed in another terminal",
        "printf 'test:\\n\\t@echo tested\\n' > Makefile; (
            when 'grep \"remuda run --git [.]\" ../seen'; eval \"$(tr -d '\\r' < ../seen | grep '^  ')\" > ../said 2>&1; printf '\\3'
        ) | raw 'remuda dev --data-dir ../dev --base-port 0 --replicas 1 --workers 2' > ../seen
        grep -c 'Console: http://127.0.0.1:' ../seen; cat ../said",
        "1\nhello\ntested\n",
    )])
}
