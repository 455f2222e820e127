//! Tests who may access whose job. Covers each row of the table in `docs/operations/security.md` for each role, and removing an
//! account while it is accessing a job.

use std::collections::HashMap;

use anyhow::Result;
use remuda_client::jobs::Logs;
use remuda_client::{Client, Error, LeaseKey, Secret};
use remuda_wire::agent::v1::{LeaseProof, ReadOutputRequest};
use remuda_wire::v1::{GetJobOutputRequest, ListWorkersRequest};

use remuda_tests::support::machine::Machine;

/// Shell helpers. `by NAME COMMAND..` runs a command with that account's access token and a separate state directory.
const ACCOUNT_HELPERS: &str = r#"export REMUDA_CACERT=~/dev/certs/ca.pem REMUDA_TOKEN_FILE=~/dev/admin.token
by() { REMUDA_TOKEN_FILE=~/$1.token XDG_STATE_HOME=~/state-$1 "${@:2}"; }
account() { remuda account create "$@" --out ~/$1.token > /dev/null 2>&1; }"#;

fn shows(cases: &[(&str, &str, &str)]) -> Result<()> {
    let lines: Vec<String> = cases.iter().map(|(_, lines, _)| format!("{ACCOUNT_HELPERS}\n{lines}")).collect();
    let cases: Vec<_> = cases.iter().zip(&lines).map(|((name, _, shown), lines)| (*name, &**lines, *shown)).collect();
    Machine::with_dev(&["--secure", "--workers", "2"])?.shows(&cases)
}

#[test]
fn clients_access_their_teams_jobs_and_operators_access_all() -> Result<()> {
    shows(&[
        (
            "the table: see, read, enter, copy, stop",
            "account bot --role client --team web; account viewer --role viewer --team web; account mate --role client --team web --pools default
            account stranger --role client; account operator --role operator; account elsewhere --role operator --pools other
            for who in viewer stranger elsewhere mate operator; do
                by bot remuda run -d --job of-$who -- sh -c 'echo private | tee file; sleep 600' > /dev/null; when 'by bot remuda logs | grep private'
                may() { by $who remuda \"$@\" >> said-$who 2>&1 && echo -n ' +' || echo -n ' -'; }
                echo -n $who; may jobs of-$who; may logs of-$who; may exec of-$who -- cat file; may cp of-$who:file -; may stop of-$who
                echo \" $(grep -c private said-$who)\"; remuda stop of-$who > /dev/null
            done",
            "viewer + - - - - 0\nstranger + - - - - 0\nelsewhere - - - - - 0\nmate + + + + + 3\noperator + + + + + 3\n",
        ),
        (
            "the same of a job that has ended; lists",
            "by mate remuda logs of-viewer; by operator remuda logs of-viewer; by stranger remuda logs of-viewer 2>&1 | head -n 1
            for list in 'mate remuda jobs' 'stranger remuda jobs' 'stranger remuda jobs --all' 'elsewhere remuda jobs'; do by $list | grep -c of-; done",
            "private\nprivate\nerror: the job belongs to team web, but account stranger is in team stranger; this needs role operator{}\n5\n0\n5\n0\n",
        ),
        (
            "a job that says it is of another team is not",
            "by stranger remuda run --job disguised --job-label team=web -- true; by mate remuda logs disguised 2> /dev/null; echo $?",
            "6\n",
        ),
        (
            "a job that waits",
            "by bot remuda run --job queued --selector no=such -- true 2> /dev/null & when 'remuda jobs queued'
            by stranger remuda stop queued 2> /dev/null; echo $?; by mate remuda stop queued; wait",
            "6\nqueued is no longer waiting.\n",
        ),
        (
            "the owner sees who was there, and so do events and the access log",
            "by bot remuda jobs of-mate | grep 'visit\\|stopped'; remuda events 2> /dev/null | grep -c 'JOB_VISITED.*of-mate'
            cat ~/dev/*.log ~/dev/*/*.log 2> /dev/null | grep remuda::access | grep 'accounts/stranger\\|accounts/mate' | grep -o 'VisitJob\\|StopJob' | sort -u",
            "of-mate was stopped after {} by accounts/mate{}\n  visit{}accounts/mate{} read the output, {}\n  \
             visit{}accounts/mate{} ran commands, {}\n3\nStopJob\nVisitJob\n",
        ),
        (
            "a visitor does not get at the holder's commands by their ids",
            "by bot remuda run -d --job shared -- sleep 600; by bot remuda exec shared --id one -- echo holder
            by mate remuda exec shared --id one -- echo visitor; by mate remuda logs shared; remuda stop shared > /dev/null",
            "shared\nholder\nvisitor\n$ sleep 600\n$ echo holder\nholder\n",
        ),
    ])
}

#[test]
fn removing_an_account_revokes_its_access() -> Result<()> {
    shows(&[
        (
            "during `logs -f`",
            "account bot --role client --team web; account reader --role client --team web
            by bot remuda run -d --job long -- sh -c 'echo before; until [ -e go ]; do sleep 0.05; done; echo after; sleep 600'
            by reader remuda logs -f long > said 2> /dev/null & when 'grep before said'
            remuda account remove reader > /dev/null; wait $!; echo $?; cat said",
            "long\n6\nbefore\n",
        ),
        (
            "during a shell: what it has left in the background ends, too, and the job goes on",
            "account guest --role client --team web; left() { remuda exec long -- sh -c 'cat /proc/[0-9]*/cmdline' 2> /dev/null | grep -ac 'sleep.77[7]'; }
            (echo 'setsid nohup sleep 777 & (sleep 777 &)'; when '[ -e ended ]') | (by guest raw 'remuda shell long; echo status $?' > said; touch ended) &
            when '[ $(left) = 1 ]'; remuda account remove guest > /dev/null; wait; grep -o 'this visit to the job has ended\\|status 1..' said
            when '[ $(left) = 0 ]'; remuda jobs long | head -n 1",
            "this visit to the job has ended\nstatus 125\nlong has run for {}\n",
        ),
        (
            "a detached job is named, or stopped",
            "account night --role client; by night remuda run -d --job nightly -- sleep 600
            remuda account remove bot > /dev/null; remuda account remove night --stop > /dev/null; remuda jobs nightly | head -n 1",
            "nightly\nwarning: the account's jobs may keep running: long; use `remuda stop` to stop them\nremuda: stopped nightly\nnightly was stopped after {}: its account was removed.\n",
        ),
    ])
}

/// Uses the client library to send requests that the CLI never makes but another program could.
#[tokio::test]
async fn read_only_visit_cannot_run_commands() -> Result<()> {
    let machine = Machine::with_dev(&["--secure", "--workers", "2"])?;
    machine.ok(&format!(
        "{ACCOUNT_HELPERS}; account bot --role client; account operator --role operator
        for job in other seen; do remuda run -d --job $job -- sh -c 'echo $REMUDA_JOB; sleep 600'; done
        until remuda logs seen | grep seen; do sleep 0.05; done"
    ))?;
    let client = |token: &str| {
        let builder = Client::builder(machine.endpoints().split(',')).ca_file(machine.path("dev/certs/ca.pem"));
        builder.token_file(machine.path(token)).build()
    };
    let operator = client("operator.token")?;
    let other = client("bot.token")?;
    let mut leases = operator
        .list(ListWorkersRequest::default())
        .await?
        .workers
        .into_iter()
        .filter_map(|w| w.lease)
        .collect::<Vec<_>>();
    leases.sort_by(|one, other| one.job_id.cmp(&other.job_id));
    let worker = leases[1].worker.parse()?;
    let epoch = leases[1].epoch;
    let reason = |error: Option<Error>| error.map(|error| error.reason().to_owned()).unwrap_or_default();
    let start = async |key: &LeaseKey| {
        reason(operator.execution_with_id(key, "a").ok()?.start(vec!["true".into()], HashMap::new(), false).await.err())
            .into()
    };

    let read_key = operator.visit(&worker, epoch, false, "").await?;
    let exec_key = operator.visit(&worker, epoch, true, "").await?;
    let elsewhere = LeaseKey {
        worker: leases[0].worker.parse()?,
        epoch: leases[0].epoch,
        execution_endpoint: leases[0].execution_endpoint.clone(),
        ..exec_key.clone()
    };
    let started: [Option<String>; 3] = [start(&read_key).await, start(&exec_key).await, start(&elsewhere).await];
    assert_eq!(started.map(Option::unwrap), ["ROLE_MISSING", "", "VISIT_ENDED"]);
    assert_eq!(reason(operator.execution(&exec_key)?.signal(9).await.err()), "ROLE_MISSING", "the job's own command");
    assert_eq!(operator.renew(&exec_key, None).await?.refused, "STALE_LEASE");

    let lease = Some(LeaseProof {
        worker: worker.to_string(),
        epoch,
        secret: read_key.secret.bytes().to_vec(),
        granted_revision: 0,
    });
    let relayed = |list| GetJobOutputRequest {
        output: Some(ReadOutputRequest { lease: lease.clone(), ..Default::default() }),
        list,
    };
    assert_eq!(operator.request(relayed(true)).await?.commands.unwrap_or_default().commands.len(), 1);
    assert_eq!(
        operator.request(relayed(false)).await?.output.unwrap_or_default().stdout.unwrap_or_default().data,
        b"seen\n"
    );
    assert_eq!(reason(other.request(relayed(false)).await.err()), "VISIT_ENDED", "the visit is another account's");

    let guessed = Logs::new(&LeaseKey { secret: Secret::random(), ..read_key })?;
    assert_eq!(reason(guessed.commands().await.err()), "WRONG_SECRET");
    machine.ok(&format!(
        "{ACCOUNT_HELPERS}; remuda stop seen; until remuda jobs seen | grep 'was clean'; do sleep 0.05; done"
    ))?;
    assert_eq!(reason(guessed.commands().await.err()), "WRONG_SECRET", "what is kept afterwards");
    Ok(())
}
