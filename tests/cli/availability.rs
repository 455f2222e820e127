//! The failure policy as a user sees it: pools stay in service when jobs fail, and never offer a worker that failed its checks.

use anyhow::Result;

use remuda_tests::support::machine::Machine;

/// Shell helpers for the test. `all_are STATE` waits until all three workers are in that state.
const HELPERS: &str = r#"count() { remuda worker list --state "$1" | grep -c 'w-[0-9]'; }
    all_are() { when "[ \$(count $1) = 3 ]"; }"#;

#[test]
fn jobs_and_outages_do_not_take_a_pool_out_of_service() -> Result<()> {
    Machine::with_dev(&["--workers", "3"])?.shows(&[
        (
            "every job fails",
            &format!(
                "{HELPERS}; remuda pool update default --set faults.worker_jobs=2 > /dev/null
                for i in $(seq 9); do remuda run -- false; done; all_are available
                remuda needs 2> /dev/null | awk '/default/ {{print $2, $3}}'
                remuda run -- true; remuda needs > /dev/null; echo $?"
            ),
            "ALL_JOBS_FAILING 9\n0\n",
        ),
        (
            "a command that never starts is not a failed job",
            "remuda acquire --job typo -- /missing/program 2> /dev/null; echo $?
            remuda jobs | awk '/^typo/ {print $2}'; remuda jobs typo | grep -o 'nothing was started' | head -n 1",
            "127\nstopped\nnothing was started\n",
        ),
        (
            "the service behind a probe is down",
            &format!(
                r#"{HELPERS}; all_are available; touch up
                remuda pool update default --set maintenance.retry_after=200ms --set maintenance.retries=1 \
                    --set "health.probes=[{{name = 'db', failure_threshold = 1, exec = {{command = ['test', '-e', '$PWD/up']}}}}]" \
                    > /dev/null
                rm up; for i in 1 2 3; do remuda run -- true; done
                when "[ \$(remuda events --since 1 2> /dev/null | grep -c WORKER_RETRIED) -ge 9 ]"
                remuda run --wait 1s -- true 2> /dev/null; echo $?
                remuda needs 2> /dev/null | awk '/default/ {{print $2, $3, $(NF-1), $NF}}'
                touch up; all_are available
                remuda events --since 1 2> /dev/null | grep -oE 'POOL_OUTAGE_[A-Z]*|PROBE_SUSPENDED'
                remuda pool update default --set 'health.probes=[]' > /dev/null"#
            ),
            "125\nPOOL_OUTAGE 3 PROBE_FAILED db\nPOOL_OUTAGE_BEGAN\nPOOL_OUTAGE_ENDED\n",
        ),
        (
            "declarations are advisory",
            &format!(
                "{HELPERS}; remuda pool update default --set faults.advisory_declarations=true > /dev/null
                for word in broken do_not_reuse broken broken; do
                    remuda run --wait-clean --job-label job-key=k -- sh -c \"echo $word > \\$REMUDA_OUTCOME\"; echo $?
                done
                all_are available; remuda events --since 1 2> /dev/null | grep -c WORKER_DECLARED
                remuda pool update default --set faults.advisory_declarations=false > /dev/null"
            ),
            "0\n0\n0\n0\n4\n",
        ),
        (
            "one team blocks only its own job key",
            r#"remuda pool update default --set faults.job_key_workers=1 > /dev/null
            run() { remuda run --job-label job-key=app --job-label "team=$1" -- "${@:2}" 2> /dev/null; echo "$1 $?"; }
            run mobile sh -c 'echo broken > $REMUDA_OUTCOME'; when 'remuda pool job-keys default --fenced | grep mobile/app'
            run mobile true; run web true
            remuda pool job-keys default -o json | grep -oE '"(key|team)": "[a-z]*"'
            remuda pool unfence default mobile/app > /dev/null; run mobile true"#,
            "mobile 0\nmobile 125\nweb 0\n\"key\": \"app\"\n\"team\": \"mobile\"\nmobile 0\n",
        ),
    ])
}
