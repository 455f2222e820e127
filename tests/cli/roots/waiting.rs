//! Tests that no job gets a root that broke while it was waiting, and that such a root's worker is not offered.

use anyhow::Result;

use crate::fixture::root_host::RootHost;

#[test]
fn worker_leaves_service_when_its_next_root_cannot_be_created() -> Result<()> {
    let Some(host) = RootHost::with_dev(None)? else { return Ok(()) };
    let out_of_service = "when 'fact state | grep Maintenance'; fact about; fact evidence";
    let repair = "remuda worker resume w-1 > /dev/null; job 'echo back'";
    let started = "when 'grep ready ~/dev/agent-1/workers/default.w-1/leases/*/root/made.json'";
    host.shows(&[
        (
            "the start command begins to fail",
            &format!(
                r#"mkdir -m 755 ~/gate; touch ~/gate/open; set_root "root.show=['$HOME/gate']" "root.start=['cat', '$HOME/gate/open']" cleaning.attempts=1
                {started}; rm ~/gate/open; job 'echo last'; {out_of_service}; touch ~/gate/open; {repair}"#
            ),
            "last\nCLEANING_FAILED root{}\nroot.start has failed{}\nback\n",
        ),
        (
            "it fails for this worker, but not in the test of the template",
            &format!(
                r#"set_root "root.start=['sh', '-c', '! test -e $HOME/gate/\$(hostname)']"
                {started}; touch ~/gate/w-1; job 'echo last'; {out_of_service}; rm ~/gate/w-1; {repair}"#
            ),
            "last\nCLEANING_FAILED root{}\nroot.start has failed{}\nback\n",
        ),
        (
            "a directory to show is gone",
            &format!(
                r#"{started}; remuda acquire -- bash -c 'remuda exec -- echo last; mv ~/gate ~/moved'
                {out_of_service}; mv ~/moved ~/gate; {repair}"#
            ),
            "last\nCLEANING_FAILED root{}\nroot.show: {}\nback\n",
        ),
    ])
}

#[test]
fn waiting_root_is_replaced_when_its_network_or_init_process_dies() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"ip link add lan type veth peer name far; ip address add 10.9.0.1/24 dev lan; ip link set lan up; ip link set far up
        dev --root ~/system
        waiting() { grep -l ready ~/dev/agent-1/workers/default.w-1/leases/*/root/made.json; }
        end() {
            free; when waiting; old=$(waiting); group=$(dirname $(readlink ${old%/*}/group))/$1
            echo 1 > $group/cgroup.kill; when "! grep 'populated 1' $group/cgroup.events"
        }
        end root; job 'ip -o link | grep -c eth0'
        for part in root job; do end $part; when 'waiting | grep -vx $old'; echo replaced; done; job 'ip -o link | grep -c eth0'"#;
    host.shows_apart(lines, "1\nreplaced\nreplaced\n1\n")
}
