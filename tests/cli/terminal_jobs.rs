//! Tests `-t`, which gives the command of `remuda run` or `remuda exec` a terminal.

use anyhow::Result;

use remuda_tests::support::machine::Machine;

#[test]
fn a_command_gets_a_terminal_only_on_request() -> Result<()> {
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            // `sed` holds its output back until it exits, unless it writes to a terminal.
            "a line appears while the job runs, keys reach the job, and results are fetched",
            r#"echo '(echo early; read word < /dev/tty; echo $word > out) | sed s/a/A/; stty size; exit 3' > job.sh; : > ../seen
            (when 'grep eArly ../seen'; printf 'typed\r'; when 'grep restored ../seen') |
                COLS='99 rows 33' raw 'mode=$(stty -g); remuda run -t . --fetch out -- sh job.sh; echo status $?
                    [ $mode = $(stty -g) ] && echo restored' > ../seen
            tr -d '\r' < ../seen | grep -v w-1:; cat out"#,
            "eArly\ntyped\n33 99\nstatus 3\nrestored\ntyped\n",
        ),
        (
            "Ctrl-C stops the job and the script around it, and nothing is fetched",
            r#": > ../seen; (when 'grep up ../seen'; printf '\3'; when 'remuda jobs | grep -c running | grep -x 0') |
                raw 'remuda run -t . --job stopped --fetch out -- sh -c "touch out; echo up; exec sleep 600"; touch next' > ../seen
            ls"#,
            "README\n",
        ),
        (
            "without a local terminal",
            "remuda run -- test -t 1; echo $?; remuda run -nt -e TERM=vt100 -- sh -c 'cat; test -t 1 && echo $TERM >&2'
            echo in | remuda run -it -- sh -c 'echo got $(cat)' | tail -n 1",
            "1\nvt100\r\ngot in\r\n",
        ),
        ("exec", "remuda acquire -- remuda exec -it . -- sh -c 'test -t 0 && cat README; exit 4'; echo $?", "x\r\n4\n"),
        ("a command that does not exist", "remuda run -t -- nosuch 2> /dev/null; echo $?", "nosuch: No such file{}\n127\n"),
        ("a detached job", "remuda run -dt -- true 2>&1 | grep -c 'cannot be used with'", "1\n"),
    ])
}
