//! Tests `remuda hosts serve` with a real cluster and real agents, and a provider into which the cases inject faults.
//!
//! `managed_hosts/provider` also checks each call, and any violation becomes part of the case's output.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Result, ensure};
use remuda_testbed::Ports;

use remuda_tests::support::machine::Machine;

const CHAOS: &str = include_str!("managed_hosts/chaos.sh");

fn start_cluster(replicas: &str, environment: &[(&'static str, &'static str)]) -> Result<Machine> {
    let mut machine = Machine::with_dev_in(environment, &["--secure", "--workers", "0", "--replicas", replicas])?;
    machine.script_timeout = Duration::from_secs(240);
    std::fs::write(machine.path("helpers.sh"), include_str!("managed_hosts/helpers.sh"))?;
    std::fs::write(machine.path("provider"), include_str!("managed_hosts/provider"))?;
    std::fs::set_permissions(machine.path("provider"), std::fs::Permissions::from_mode(0o755))?;
    Ok(machine)
}

/// Runs cases in a new cluster of `replicas`.
fn shows(replicas: &str, cases: &[(&str, &str, &str)]) -> Result<()> {
    run_cases(&start_cluster(replicas, &[])?, cases)
}

/// Runs cases like [`Machine::shows`], each with its own pool and cloud.
fn run_cases(machine: &Machine, cases: &[(&str, &str, &str)]) -> Result<()> {
    let scripts: Vec<String> = cases.iter().map(|(_, script, _)| format!("source ~/helpers.sh\n{script}")).collect();
    let cases: Vec<_> =
        cases.iter().zip(&scripts).map(|((name, _, shown), script)| (*name, &**script, *shown)).collect();
    machine.shows(&cases)
}

#[test]
fn a_pool_follows_its_demand() -> Result<()> {
    shows(
        "1",
        &[
            (
                "30 jobs make an empty pool grow to its maximum, wear out its hosts, and let it shrink",
                r#"configure hosts.max=2 hosts.max_wait=0s max_uses=10
                start_controller a; start_controller b
                for number in $(seq 30); do job "until [ -e $CLOUD/go ]; do sleep 0.1; done; echo \$MACHINE" >> used & done
                settled 2; swept a; touch $CLOUD/go; wait
                configure hosts.min_idle=1 hosts.idle_timeout=1s; settled 1
                echo "$(grep -c ^/ used) jobs, at most $(sort -n $CLOUD/sizes | tail -n 1) machines"
                echo "at most $(sort used | uniq -c | sort -n | awk 'END { print $1 }') jobs on each"
                echo "reuse above 80 %: $((30 - $(sort -u used | wc -l) > 24))"
                configure hosts.min_idle=0; settled 0; remuda worker list --pool $POOL -o json | jq '.workers | length'"#,
                "30 jobs, at most 2 machines\nat most 10 jobs on each\nreuse above 80 %: 1\n0\n",
            ),
            (
                "a waiting job, the list, the metrics and the events show a host's life",
                r#"configure hosts.max=1; hook before-create 'wait_for go'
                admin=$(jq -r '.children[0].endpoints.admin' ~/dev/dev.json)
                metric() { curl --noproxy '*' --oauth2-bearer $(cat $REMUDA_TOKEN_FILE) $admin/metrics | grep -F "$1{pool=\"$POOL\"$2"; }
                remuda run --job first --wait 5m --selector disk=ssd -- echo done > job 2>&1 9>&- &
                when 'metric remuda_workers_missing "} 1"'
                start_controller a --label disk=ssd --workers 2
                when 'remuda jobs first | grep "a host is starting for it"'; when "metric remuda_hosts ',state=\"STARTING\"} 1'"
                remuda hosts list | awk '{ print $2 }'; touch $CLOUD/go; wait; tail -n 1 job
                remuda hosts drain $(hosts '.hosts[0].name'); settled 0
                remuda events --pool $POOL -o jsonl 2> /dev/null | grep -o 'HOST_[A-Z]*' | xargs"#,
                "STATE\nStarting\ndone\nThe host will be deleted once its jobs have finished.\n\
                 HOST_ADDED HOST_JOINED HOST_DRAINING HOST_DELETING HOST_REMOVED\n",
            ),
            (
                "a host that is drained during a job finishes it",
                r#"configure hosts.max=1; start_controller a --workers 2
                job "touch $CLOUD/started; until [ -e $CLOUD/go ]; do sleep 0.1; done; echo finished" &
                when '[ -e $CLOUD/started ]'; configure hosts.max=0
                when "hosts '.hosts[0].state' | grep -v RUNNING"; swept a; hosts '.hosts[0].state'
                touch $CLOUD/go; wait; settled 0"#,
                "STATE_DRAINING\nfinished\n",
            ),
            (
                "a host that crashes is replaced",
                r#"configure hosts.max=1 hosts.min_idle=1; start_controller a; settled 1
                hook before-delete 'wait_for go'; configure hosts.boot_timeout=1s
                pkill -KILL -P $(cat $CLOUD/machines/*/pid) remuda
                when '[ -e $CLOUD/go.waiting ]'; hosts '.hosts[0].reason'
                configure hosts.boot_timeout=10m; touch $CLOUD/go; settled 1; count created"#,
                "its agent is silent\n2\n",
            ),
        ],
    )
}

#[test]
fn controllers_that_die_or_stall_do_no_harm() -> Result<()> {
    shows(
        "1",
        &[
            (
                "a controller dies during a creation, and the host joins",
                r#"configure hosts.max=2 hosts.min_idle=1; hook before-create 'wait_for go'; start_controller a
                when '[ -e $CLOUD/go.waiting ]'; kill_controller a; start_controller b; swept b
                touch $CLOUD/go; settled 1; count created"#,
                "1\n",
            ),
            (
                "a machine that is created after its deadline cannot join, and is deleted",
                r#"configure hosts.max=1 hosts.min_idle=1 hosts.boot_timeout=1s
                hook before-create '[ $CONTROLLER != a ] || wait_for go'; hook before-delete 'wait_for delete'
                start_controller a; when '[ -e $CLOUD/go.waiting ]'; kill_controller a; configure hosts.boot_timeout=10m
                when 'need HOSTS_FAILING'; start_controller b; settled 1
                touch $CLOUD/go; when 'ls $CLOUD/machines/*/refused'; touch $CLOUD/delete; settled 1"#,
                "",
            ),
            (
                "a deletion that is delayed until the host has been replaced hits nothing",
                r#"configure hosts.max=1 hosts.min_idle=1; hook before-delete '[ $CONTROLLER != a ] || wait_for go'
                start_controller a; settled 1; remuda hosts drain $(hosts '.hosts[0].name') > /dev/null
                when '[ -e $CLOUD/go.waiting ]'; start_controller b; when '[ $(count created) = 2 ]'; settled 1
                touch $CLOUD/go; swept a; job 'echo alive'; count deleted"#,
                "alive\n1\n",
            ),
            (
                "a host that is created during a sweep is kept",
                r#"hook before-list '[ $CONTROLLER != a ] || wait_for go'; start_controller a; when '[ -e $CLOUD/go.waiting ]'
                configure hosts.max=1 hosts.min_idle=1; start_controller b; settled 1
                touch $CLOUD/go; swept a; count deleted"#,
                "0\n",
            ),
        ],
    )
}

#[test]
fn a_faulty_provider_is_reported_and_causes_no_deletion() -> Result<()> {
    shows(
        "1",
        &[
            (
                "the quota is exhausted",
                r#"configure hosts.max=3 hosts.min_idle=3; hook before-create 'echo "quota exceeded" >&2; exit 1'
                start_controller a; when 'need HOSTS_FAILING'; need HOSTS_FAILING
                hook before-create; settled 3; count deleted"#,
                "a host did not start: cannot create a machine: quota exceeded\n0\n",
            ),
            (
                "the response to a creation is lost",
                r#"configure hosts.max=2 hosts.min_idle=1; hook after-create 'echo nonsense; exit'
                start_controller a; when 'grep "output is invalid" $CLOUD/controller-a.log'; hook after-create
                when "hosts '.hosts[0].state' | grep RUNNING"; job 'echo alive'; count deleted"#,
                "alive\n0\n",
            ),
            (
                "two machines boot with one invite",
                r#"configure hosts.max=1 hosts.min_idle=1; hook before-create start_machine; start_controller a
                job 'echo alive'; when '[ $(count machines) = 2 ]'; swept a; count machines
                remuda worker list --pool $POOL -o json | jq '.workers | length'
                configure hosts.max=0; settled 0; count deleted"#,
                "alive\n2\n1\n2\n",
            ),
            (
                "listing fails, hangs, prints nonsense, or omits a machine",
                r#"configure hosts.max=1 hosts.min_idle=1; start_controller a; settled 1; kill_controller a
                fails() { hook before-list "$1"; start_controller a "${@:3}"; when "need HOSTS_FAILING | grep '$2'"
                    need HOSTS_FAILING; kill_controller a; hook before-list; start_controller a; when '! need HOSTS_FAILING'; kill_controller a; }
                fails 'echo denied >&2; exit 1' denied; fails 'echo "<html>"; exit' invalid; fails 'wait_for never' finish --provider-timeout 1s
                hook before-list 'echo null; echo >> $CLOUD/listings-a; exit'; start_controller a; swept a
                job 'echo alive'; count created; count deleted
                configure hosts.max=0; when "[ \$(hosts '.hosts | length') = 0 ]"; hook before-list; settled 0"#,
                "cannot list machines: denied\ncannot list machines: the provider's output is invalid: {}\n\
                 cannot list machines: the provider did not finish within 1s\nalive\n1\n0\n",
            ),
        ],
    )
}

#[test]
fn a_restored_backup_leaves_the_production_fleet_alone_until_it_is_adopted() -> Result<()> {
    let ports = Ports::take()?;
    let script = format!(
        r#"configure hosts.max=2 hosts.min_idle=1; start_controller production; settled 1
        remuda backup save backup &> /dev/null; configure hosts.min_idle=2; settled 2
        settings=(--config ~/dev/config/replica-1.toml --set data_dir=$PWD/drill --set cluster=1={peer},{client}
            --set listen.client={client} --set listen.peer={peer} --set listen.admin={admin})
        remuda backup restore backup "${{settings[@]}}" &> $CLOUD/restore.log
        remuda server "${{settings[@]}}" --exit-with-parent < $CLOUD/power &> $CLOUD/drill.log 9>&- & replica=$!
        export REMUDA_ENDPOINTS={client}; when 'remuda hosts list'; configure hosts.boot_timeout=1s hosts.idle_timeout=1s
        start_controller drill; when 'grep ready $CLOUD/controller-drill.log'; when 'need HOSTS_AWAIT_ADOPTION'
        when "hosts '.hosts[0].silentFor' | grep '^[1-9]'"; swept production
        remuda hosts drain $(hosts '.hosts[0].name') 2>&1 | head -n 1
        REMUDA_ENDPOINTS=$ENDPOINTS job 'echo alive'; echo $(count created) $(count deleted)

        kill_controller production; configure hosts.boot_timeout=10m hosts.idle_timeout=10m; export ENDPOINTS={client}
        kill_controller drill; start_controller drill; remuda hosts adopt --pool $POOL
        when '[ $(count deleted) = 1 ]'; remuda hosts drain $(hosts '.hosts[0].name') > /dev/null
        when '[ $(count deleted) = 2 ]'; settled 1; job 'echo restored'; kill $replica; wait $replica"#,
        client = ports.client(1),
        peer = ports.peer(1),
        admin = ports.admin(1),
    );
    let expected = "error: this cluster was restored from a backup{}\nalive\n2 0\n\
                    This cluster now manages the pool's hosts.\nrestored\n";
    shows("1", &[("a drill, and then the real thing", &script, expected)])
}

#[test]
fn hosts_are_safe_while_controllers_the_leader_and_the_provider_fail() -> Result<()> {
    shows("3", &[("chaos", CHAOS, "")])
}

#[test]
#[ignore = "needs the executable with planted bugs; run it with `make chaos-bugs`"]
fn the_chaos_run_catches_each_planted_host_bug() -> Result<()> {
    for (bug, violation) in [
        ("create-twice", "was created twice"),
        ("read-before-list", "was deleted in STATE_"),
        ("delete-under-lease", "was deleted during a job"),
        ("keep-strays", "the machines differ from the hosts"),
    ] {
        let machine = start_cluster("3", &[("REMUDA_MUTANT", bug)])?;
        let error = run_cases(&machine, &[("chaos", CHAOS, "")]).err().map(|error| format!("{error:#}"));
        ensure!(error.as_ref().is_some_and(|error| error.contains(violation)), "{bug} was not caught: {error:?}");
    }
    Ok(())
}
