//! Tests managing jobs: listing failures, reading output, stopping a hung job and running one detached. A reference in
//! parentheses names the bug report against another tool that a case is based on.
//!
//! Access control is tested in `job_permissions.rs`, and host failures in `job_host_failures.rs`.

use anyhow::Result;

use remuda_tests::support::machine::Machine;

#[test]
fn finished_job_is_listed_with_its_status_and_output() -> Result<()> {
    let failed = "remuda run --wait-clean --job make-k3f9 -- sh -c 'echo 40 passed; exit 2' > /dev/null";
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            "at a terminal",
            &format!("{failed}; typed 'remuda jobs; remuda jobs make-k3f9; remuda logs'"),
            "JOB        STATE       WORKER       SINCE  TOOK  BY{}\nmake-k3f9  failed (2)  default/w-1  {}s{}s  {}\n\
             make-k3f9 failed with status 2 after {}s.\n  command  sh -c 'echo 40 passed; exit 2'\n  used     CPU {}\n  worker   default/w-1 on {}\n  \
             waited   {}\n  since    20{}\n  until    20{}\n  return   the worker was clean again\n  output   10 B: remuda logs make-k3f9\n  by       {}@{}\n\
             $ sh -c 'echo 40 passed; exit 2'\n40 passed\nremuda: make-k3f9 failed with status 2 after {}s\n",
        ),
        (
            "in a pipe",
            "remuda jobs --failed -o jsonl | grep -o '\"exitCode\":2\\|\"state\":\"[A-Z_]*\"'; remuda logs make-k3f9; echo $?; remuda logs -f make-k3f9; echo $?",
            "\"exitCode\":2\n\"state\":\"STATE_FAILED\"\n40 passed\n0\n40 passed\n2\n",
        ),
        (
            "one name again and again",
            "for n in 1 2 3; do remuda run --job nightly -- echo night $n > /dev/null; done; remuda logs nightly
            remuda logs $(remuda jobs nightly | grep -o '^nightly@[0-9]*' | tail -n 1); remuda jobs -n 2 | grep -c nightly",
            "night 3\nnight 1\n2\n",
        ),
        (
            "both streams, a last line without its end (docker-java/docker-java#1841), and bytes that are no text",
            "head -c 3000000 /dev/urandom > bytes; printf last >> bytes
            remuda run -- sh -c 'cat; echo said >&2' < bytes > /dev/null 2> apart; remuda logs 2> errors | cmp - bytes; cat errors",
            "said\n",
        ),
        (
            "the last lines (cloudfoundry/log-cache-cli#18, uutils/coreutils#9102), and a reader that leaves",
            "remuda run -- seq 2000000 > /dev/null; remuda logs --tail 2; remuda logs -f -n 1; remuda logs -f -n 0
            remuda logs | head -n 1; echo ${PIPESTATUS[0]}",
            "1999999\n2000000\n2000000\n1\n0\n",
        ),
        (
            "a terminal gets colours, and nothing that it would act on",
            r"remuda run -- printf '\033[31mred\033[0m\033]52;c;eA==\007\033[6n\n' > /dev/null
            raw 'remuda logs' | tail -n 1 | cat -v; remuda logs | cat -v",
            "^[[31mred^[[0m^M\n^[[31mred^[[0m^[]52;c;eA==^G^[[6n\n",
        ),
        (
            "several commands under one lease",
            "remuda acquire -- sh -c 'remuda exec --id a -- echo kept; remuda exec -- echo shown; remuda cp README :; exit 4' > /dev/null
            remuda logs -f; echo $?",
            "$ echo kept\nkept\n$ echo shown\nremuda: this command's output was not kept; it went only to its caller\n4\n",
        ),
        (
            "a lease that nobody renews",
            "remuda acquire --job idle --ttl 1s --wait 1m > /dev/null 2>&1; when 'remuda jobs idle | grep expired'; remuda logs idle; echo $?",
            "error: the job ran no such command{}\nhint: {}\nreason: OUTPUT_NOT_KEPT\n3\n",
        ),
        (
            "a name that nobody knows",
            "for command in jobs logs stop fetch; do remuda $command nosuch; echo $?; done | sort -u; remuda exec nosuch -- true",
            "error: there is no job nosuch{}\nerror: there is no job nosuch{}\nerror: there is no job nosuch{}\nerror: there is no job nosuch{}\n3\n\
             error: no lease file for nosuch{}\n",
        ),
        (
            "a password stays on the host, and one in a variable not even there",
            "SECRET=in-the-variable remuda run --wait-clean --env SECRET -- true in-the-command
            grep -rl in-the-command ~/dev | sed 's/.*jobs.[0-9]*/jobs/'; grep -rl in-the-variable ~/dev ~/.local; remuda events 2> /dev/null | grep in-the",
            "jobs/job.json\n",
        ),
        (
            "the next job reads none of it",
            "remuda run -- sh -c \"cat $(echo ~/dev/*/jobs/*/job.json) 2> /dev/null | wc -c\"",
            "0\n",
        ),
    ])
}

#[test]
fn logs_interleave_both_streams_and_leave_the_terminal_readable() -> Result<()> {
    // Each step waits until the previous one's output has reached the agent.
    let steps = r#"job=$(remuda run -d -- sh -c 'next() { until [ -e $1 ]; do sleep 0.02; done; }
            echo a; next a; echo B >&2; next B; echo c; next c; echo D >&2; next D; echo e; next e')
        for step in a B c D e; do when "remuda logs $job 2>&1 | grep -x $step"; [ $step = e ] || remuda exec $job -- touch $step; done
        logs() { remuda logs $job "$@" 2>&1 | grep -x . | xargs; }"#;
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            "the order while the job runs, in its last lines and from the archive, with the streams kept apart",
            &format!(
                "{steps}; logs; logs --tail 2; remuda stop $job > /dev/null; when 'remuda worker list | grep Available'
                logs; logs -f; remuda logs $job 2> /dev/null | xargs"
            ),
            "a B c D e\nB c D e\na B c D e\na B c D e\na c e\n",
        ),
        (
            "colors are reset before a note and at the end, and only on a terminal",
            r#"remuda run --job hides -- sh -c 'printf "\033[8m"; exit 1' > /dev/null; raw 'remuda logs hides' | tail -n 2 | cat -v
            remuda run --job red -- printf '\033[31mred' > /dev/null; raw 'remuda logs red 2> /dev/null' | cat -v; echo; remuda logs red | cat -v"#,
            "^[[8m^[[0m^M\nremuda: hides failed with status 1 after {}\n^[[31mred^[[0m\n^[[31mred",
        ),
        (
            "colors are reset after a signal",
            r#"job=$(remuda run -d -- sh -c 'printf "\033[8mhidden"; exec sleep 600')
            raw "echo \$\$ > pid; exec remuda logs -f $job 2> /dev/null" > shown & when 'grep hidden shown'
            kill $(cat pid); wait; cat -v shown; remuda stop $job > /dev/null"#,
            "^[[8mhidden^[[0m",
        ),
    ])
}

#[test]
fn job_can_be_entered_and_stopped_by_name() -> Result<()> {
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            "one that hangs",
            "remuda run --job hangs -- sh -c 'echo here > core; echo begun; exec sleep 600' > said 2>&1 & when 'grep begun said'
            remuda logs hangs; remuda exec hangs -- cat core; remuda cp hangs:core .; cat core
            remuda stop hangs --reason 'it hangs'; wait $!; echo $?; grep error said; remuda stop hangs; remuda exec hangs -- true",
            "begun\nhere\nhere\nhangs is stopped; default/w-1 is cleaned and offered again.\n125\n\
             error: hangs was stopped after {}: it hangs\nhangs was stopped after {}: it hangs.\n\
             error: hangs was stopped after {}, and its worker is cleaned; use `remuda logs` to see its output\n",
        ),
        (
            "its last words, to who follows it (containerd/nerdctl#1207, ExaWorks/psij-python#470)",
            "job=$(remuda run -d -- sh -c 'trap \"echo bye; exit 0\" TERM; echo up; sleep 600 & wait')
            remuda logs -f $job > said & when 'grep up said'; remuda stop $job > /dev/null; wait $!; echo $?; cat said; remuda jobs $job | head -n 1",
            "125\nup\nbye\nsh-{} was stopped after {}\n",
        ),
        (
            "twice at once, while it ignores SIGTERM (cBio/cbio-cluster#25)",
            "job=$(remuda run -d -- sh -c 'trap \"\" TERM; echo up; exec sleep 600'); when \"remuda logs $job | grep up\"
            remuda stop $job > /dev/null & remuda stop $job > /dev/null; echo $?; wait $!; echo $?; remuda run -- echo next",
            "0\n0\nnext\n",
        ),
        (
            "one that waits (cedadev/nlds#158)",
            "remuda run --job queued --selector no=such -- true 2> said & when 'remuda jobs queued'
            remuda logs queued; remuda stop queued; wait $!; echo $?; grep '^error\\|^hint' said",
            "error: queued waits for a worker of default: none has no=such\nqueued is no longer waiting.\n125\nerror: queued was stopped while it waited{}\n\
             hint: nothing has run; repeat the command to wait again\n",
        ),
        (
            "two of one name",
            "for n in 1 2; do remuda run --job twin --selector no=such -- true 2> /dev/null & done; when '[ $(remuda jobs | grep -c twin) = 2 ]'
            remuda stop twin 2> said; echo $?; remuda stop $(grep -o 'twin@[0-9]*' said); wait",
            "2\ntwin is no longer waiting.\ntwin is no longer waiting.\n",
        ),
        (
            "Ctrl-C ends the looking",
            "job=$(remuda run -d -- sleep 600); timeout -s INT 1 remuda logs -f $job; remuda jobs $job | head -n 1; remuda stop $job > /dev/null",
            "sleep-{} has run for {}\n",
        ),
        (
            "a job of another user, in a cluster that does not know who calls",
            "job=$(remuda run -d -- sleep 600); export XDG_STATE_HOME=$PWD/other
            remuda logs $job 2>&1 | head -n 1; remuda exec $job -- true 2>&1 | head -n 1; remuda stop $job > /dev/null",
            "error: without accounts, only the client that started a job can access it{}\nerror: without accounts, only the client that started a job can access it{}\n",
        ),
    ])
}

#[test]
fn detached_job_runs_without_a_client() -> Result<()> {
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            "overnight, for longer than its lease lasts without a renewal",
            "echo 'sleep 3; mkdir out; echo 7 > out/report; echo done; exit 3' > soak.sh; mkdir below
            typed 'remuda run . --detach --job soak --ttl 2s --fetch out -- sh soak.sh'; when 'remuda jobs soak | grep failed'
            remuda logs -f soak; echo $?; cd below; remuda fetch; cat ../out/report; remuda jobs soak | grep results",
            "default/w-1: soak, {}\ndefault/w-1: follow it with `remuda logs -f soak`, and get its files with `remuda fetch`\nsoak\ndone\n3\nout/report\n7\n  results  remuda fetch soak\n",
        ),
        (
            "followed from its start to its end (docker/for-linux#575, moby/moby#36626)",
            "remuda logs -f $(remuda run -d -- sh -c 'for i in 1 2 3; do echo line $i; sleep 0.2; done'); echo $?",
            "line 1\nline 2\nline 3\n0\n",
        ),
        (
            "a program that is not there (neuro-inc/apolo-cli#1059)",
            "remuda run -d --job typo -- nosuch; echo $?; remuda logs -f typo; echo $?",
            "typo\nremuda: the job could not be started: NOT_FOUND{}\n127\nremuda: the job could not be started: NOT_FOUND{}\n127\n",
        ),
        (
            "a program that is there, without its interpreter",
            "echo '#!/opt/missing/perl' > tool; chmod +x tool; remuda run . -- ./tool; echo $?
            remuda acquire --wait 20s -- sh -c 'remuda cp tool :; remuda exec -- ./tool; echo $?' 2>&1 | tail -n 2",
            "remuda: {}NOT_FOUND: ./tool needs the interpreter /opt/missing/perl, which does not exist on the worker\n127\n\
             remuda: {}NOT_FOUND: ./tool needs the interpreter /opt/missing/perl, which does not exist on the worker\n127\n",
        ),
        (
            "`fetch` waits for the end, and replaces nothing that was changed here meanwhile",
            "remuda run . -d --job late --fetch README --fetch nosuch -- sh -c 'until [ -e go ]; do sleep 0.05; done; echo job > README'
            sleep 0.1; echo mine > README; remuda fetch late > said 2>&1 & remuda exec late -- touch go 2> /dev/null; wait $!; echo $?; cat README README.late; grep -c nosuch said",
            "late\n0\nmine\njob\n1\n",
        ),
        (
            "a job that is stopped keeps what it saves at SIGTERM",
            "remuda run -d --job saves --fetch state -- sh -c 'trap \"echo saved > state; exit\" TERM; echo up; sleep 600 & wait'
            when 'remuda logs saves | grep up'; remuda stop saves > /dev/null & remuda fetch saves; wait; cat state",
            "saves\nstate\nsaved\n",
        ),
        (
            "so does a process that the job left in the background",
            "remuda run -d --job leaves --fetch state -- sh -c '(trap \"echo saved > state; exit\" TERM; touch up; sleep 600 & wait) &
                until [ -e up ]; do sleep 0.05; done'
            remuda fetch leaves; cat state",
            "leaves\nstate\nsaved\n",
        ),
        (
            "nothing to fetch",
            "remuda fetch $(remuda run -d -- true); echo $?",
            "error: true-{} has left no results: {}\n3\n",
        ),
        (
            "its secret goes with the lease",
            "remuda logs -f $(remuda run -d -- true); when 'remuda worker list | grep Available'; when '! find ~/dev -name detached.json | grep .'; echo gone",
            "gone\n",
        ),
    ])
}

#[test]
fn lease_identifies_its_cluster_even_without_an_explicit_pool() -> Result<()> {
    // If the lease did not identify its cluster, every later command would have to renew it first to find out.
    Machine::with_dev(&["--workers", "2"])?.shows(&[(
        "the secrets of two leases begin alike",
        "remuda acquire --lease-file a > /dev/null 2>&1; remuda acquire --pool default --lease-file b > /dev/null 2>&1
        grep -ho '\"secret\": \".\\{16\\}' a b | uniq | wc -l",
        "1\n",
    )])
}
