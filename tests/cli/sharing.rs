//! Tests pools shared by several teams: who gets the next worker, and how that is explained to each job. A reference in
//! parentheses names the bug report against another tool that a case is based on.

use anyhow::Result;

use remuda_tests::support::machine::Machine;

/// Shell helpers for the sharing tests.
///
/// * `hold NAME LABEL..` acquires a worker.
/// * `queue NAME LABEL..` waits for a worker in the background and holds it until the file `NAME.done` exists.
/// * `why NAME` prints the first line of the job's status.
const JOB_HELPERS: &str = r#"labels() { for label in "$@"; do echo "--job-label $label"; done; }
    hold() { remuda acquire --job "$1" --wait 30s --ttl 5m $(labels "${@:2}") > /dev/null 2>&1; }
    queue() {
        remuda acquire --job "$1" --wait 1m $(labels "${@:2}") -- sh -c "until [ -e $1.done ]; do sleep 0.05; done" &
        when "remuda jobs | grep '^$1 '"
    }
    runs() { when "remuda jobs | grep '^$1 *running'"; }
    why() { remuda jobs "$1" | head -n 1 | sed 's/ for a worker of default for [0-9]*s//'; }
    line() { remuda jobs "$1" | grep "^  $2 " | tr -s ' '; }"#;

#[test]
fn team_with_the_fewest_workers_goes_first_and_jobs_show_why() -> Result<()> {
    Machine::with_dev(&[])?.shows(&[(
        "a flood, and one person after it",
        &format!(
            "{JOB_HELPERS}; hold web-1 team=web; hold web-2 team=web; queue web-3 team=web; queue web-4 team=web; queue ann-1 team=ann; why ann-1
            typed 'remuda pool update default --set share_by=team'; why ann-1; why web-4
            remuda pool waiting -o json | grep -c '\"team\": \"ann\"'
            COLS=200 typed 'remuda pool waiting' | cut -d ' ' -f 1
            remuda pool waiting -o jsonl | grep -o '\"teamHas\":2' | wc -l
            remuda pool stats default | tail -n 5 | tr -s ' '
            remuda stop web-1 > /dev/null; runs ann-1; line ann-1 waited; line web-2 waited; why web-3
            touch ann-1.done web-3.done web-4.done; wait; line web-3 waited
            remuda stop web-2 > /dev/null; when 'remuda pool stats default | grep spare'; remuda pool stats default | tail -n 5 | tr -s ' '"
        ),
        "ann-1 has waited: place 3. 2 in use.\n\
         default: share_by: {} -> \"team\"\n\
         ann-1 has waited: place 1. 2 in use; team ann has none and is next.\n\
         web-4 has waited: place 3. 2 in use; team web has 2; first go 1 of team ann (has none), 1 of its own that came earlier.\n\
         2\nJOB\nann-1\nweb-3\nweb-4\n2\n\
         short 3 workers, for all jobs to begin within 5 min\n\n\
         TEAM HAS WAITING LONGEST WAIT LEASES WORKER TIME MADE WAY\nweb 2 2 {}s 0 0s 0\nann 0 1 {}s 0 0s 0\n \
         waited {}s: team ann had 0, and no team that waited had fewer\n waited no: the worker was free\n\
         web-3 has waited: place 1. 2 in use; team web has 1 and is next.\n \
         waited {}s: team web had 1, and no team that waited had fewer\n\
         to spare {} (no job for {}s)\n\nTEAM HAS WAITING LONGEST WAIT LEASES WORKER TIME MADE WAY\nweb 0 0 4 {}s 0\nann 0 0 1 {}s 0\n",
    )])
}

#[test]
fn job_held_back_by_a_limit_names_the_blocking_job() -> Result<()> {
    Machine::with_dev(&["--workers", "3"])?.shows(&[
        (
            "settings that cannot be meant",
            "remuda pool update default --set 'share_by=team=web' --set 'make_way=a in b' --set 'limits=[{each=\"repo\"}]' 2>&1 | grep -o 'spec[.]\\S*:'",
            "spec.make_way:\nspec.share_by:\nspec.limits[0].workers:\n",
        ),
        (
            "one deployment for each environment (buildkite/docs#2503, timgit/pg-boss#756)",
            &format!(
                "{JOB_HELPERS}; printf '[[pool]]\\nname = \"default\"\\n[[pool.limits]]\\njobs = \"env\"\\neach = \"env\"\\nworkers = 1\\n' > pools.toml
                remuda pool apply -f pools.toml > /dev/null; remuda pool get default --toml | remuda pool apply -f -
                hold deploy-1 env=prod; queue deploy-2 env=prod; why deploy-2; line deploy-2 behind
                remuda pool waiting -o json | grep -A 3 heldBackBy | tr -d ' \\n'; echo
                remuda run --wait 30s --job-label env=test -- echo other
                remuda run --wait 0s --job-label env=prod -- echo ran 2>&1 | head -n 1
                remuda run --wait 1s --job-label env=prod -- echo ran 2>&1 | head -n 1
                remuda acquire --count 2 --job-label env=test 2>&1 | grep -m 1 -o 'must not.*'
                remuda needs | grep -c POOL_TOO_SMALL
                remuda stop deploy-1 > /dev/null; runs deploy-2; line deploy-2 waited; touch deploy-2.done; wait"
            ),
            "pools/default unchanged\n\
             deploy-2 has waited: held back by a limit: at most 1 worker for env=prod.\n behind deploy-1\n\
             \"heldBackBy\":{\"each\":\"env\",\"jobs\":\"env=prod\",\"workers\":1\nother\n\
             error: a limit of pool default holds the job back: at most 1 worker for env=prod\n\
             error: no worker of pools/default became free within 1s: held back by a limit: at most 1 worker for env=prod\n\
             must not exceed the pool's limit: at most 1 worker for env=test\n0\n \
             waited {}s: it was first in line; it took the last room in a limit: at most 1 worker for env=prod\n",
        ),
    ])
}

#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn preemption_is_reported_to_both_jobs() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    machine.ok("remuda pool update default --set make_way=nightly --set lease.ttl=6s")?;
    machine.shows(&[(
        "it gets SIGTERM, however long a lease it has asked for",
        &format!(
            "{JOB_HELPERS}; remuda run --job night-1 --ttl 1h --wait 30s --job-label nightly=yes -- \
                sh -c 'trap \"echo saved; exit\" TERM; echo began; sleep 300 & wait' > night.txt 2>&1 & night=$!
            when 'grep began night.txt'; queue night-2 nightly=yes; queue build-1; why build-1; why night-2
            remuda pool waiting -o json | grep -o 'makesWay.*true\\|expectedWait'; remuda pool stats default -o json | grep -o 'workersMakingWay.*1'
            runs build-1; wait $night; echo $?; grep '^error' night.txt; remuda jobs night-1 | head -n 1; remuda logs night-1 2> /dev/null
            remuda pool stats default | grep 'made way' | tr -s ' '; touch build-1.done night-2.done; wait"
        ),
        "build-1 has waited: place 1{}. 1 in use; a job that makes way is stopped for it, unless another ends first.\n\
         night-2 has waited: place 2. 1 in use; it makes way, so it gets only a worker that no other job wants.\n\
         makesWay\": true\nexpectedWait\nworkersMakingWay\": 1\n125\nerror: night-1 was stopped after {}s to make way for build-1\n\
         night-1 was stopped after {}s to make way for build-1.\nbegan\nsaved\nmade way 1 of 2 leases\n",
    )])
}
