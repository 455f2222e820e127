//! Tests fetching result files with `--fetch`, including from failed jobs. A reference in parentheses names the bug
//! report against another tool that a case is based on.

use anyhow::Result;

use remuda_tests::support::machine::Machine;
use crate::fixture::root_host::RootHost;

#[test]
fn results_are_fetched_to_their_project_paths() -> Result<()> {
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            "the executable bit, there and back (codalab/codalab-worksheets#2099)",
            "printf '#!/bin/sh\\necho ok\\n' > s; remuda run . -- true; chmod +x s
            remuda run . --fetch copy -- sh -c './s && cp s copy'; ./copy",
            "ok\nok\n",
        ),
        (
            "the job fails, and one result is missing (openclaw/crabbox#1391)",
            "remuda run . --fetch absent --fetch report -- sh -c 'echo 3 failed > report; exit 23'; echo $?; cat report",
            "warning: on the worker: absent: no such file{}\n23\n3 failed\n",
        ),
        (
            "a subfolder (earthly/earthly#3531)",
            "mkdir t; touch t/f
            for status in 0 1; do remuda run t --fetch r -- sh -c \"touch r; exit $status\"; find . -name r -print -delete; done
            cd t; remuda run . --fetch ../target/o -- sh -c 'mkdir ../target; echo above > ../target/o'; cat ../target/o",
            "./t/r\n./t/r\nabove\n",
        ),
        (
            "what is in the folder here stays (earthly/earthly#512)",
            "echo out/ > .gitignore; mkdir out; touch out/notes; remuda run . --fetch out -- sh -c 'mkdir out; touch out/c'; ls out",
            "c\nnotes\n",
        ),
        (
            "the report of the run before (openclaw/crabbox#1492)",
            "echo report > .gitignore; remuda run . -- sh -c 'echo PASS > report; sleep 0.02'; remuda run . --fetch report -- false",
            "warning: on the worker: report: is left over from an earlier job; this job did not write it\n",
        ),
        (
            "a link on the way (actions/upload-artifact#134)",
            "remuda run . --fetch b/release/app -- sh -c 'mkdir -p b/x86; echo app > b/x86/app; ln -s x86 b/release'
            cat b/release/app",
            "app\n",
        ),
        (
            "patterns",
            "remuda run . --fetch '**/*.xml' -- sh -c 'mkdir -p a/b; touch t.xml a/b/u.xml a/v.txt'; find * -type f | sort",
            "README\na/b/u.xml\nt.xml\n",
        ),
        (
            "an edit here while a formatter runs there",
            "(when '[ -s ../up ]'; echo mine > README; echo) |
                remuda run . --job fmt --fetch . -- sh -c 'echo up; read x; echo formatted > README' > ../up
            cat README README.*",
            "warning: README: was modified locally during the job and was kept; the job's version is in README.{}\nmine\nformatted\n",
        ),
        (
            "a job's repository and its links to this machine",
            "cp .git/config ../config
            remuda run . --fetch . -- sh -c 'mkdir .git; echo x > .git/config; ln -s /etc etc; touch new'
            cmp .git/config ../config; ls",
            "warning: etc: is a link to /etc, outside the project, and is left out\nREADME\nnew\n",
        ),
        (
            "a path outside the project is refused before the job",
            "remuda run . --fetch ../x -- echo ran; echo $?",
            "error: {}\nhint: {}\n125\n",
        ),
    ])
}

#[test]
fn a_detached_job_that_is_killed_in_a_fresh_root_keeps_its_results() -> Result<()> {
    let Some(host) = RootHost::with_dev(None)? else { return Ok(()) };
    host.shows(&[(
        "it ignores SIGTERM, and its results are on a disk that goes with the root",
        "set_root lease.stop_grace=100ms cache_bytes=0 root.size_bytes=64MiB
        remuda run -d --wait 20s --job deaf --fetch state -- sh -c 'trap \"\" TERM; echo saved > state; echo up; sleep 600'
        when 'remuda logs deaf | grep up'; remuda stop deaf > /dev/null; remuda fetch deaf; cat state; job 'echo next'",
        "deaf\nstate\nsaved\nnext\n",
    )])
}
