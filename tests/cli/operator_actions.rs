//! Tests operator commands: draining several workers or a whole host, tab completion, and applying printed settings
//! again. A reference in parentheses names the bug report against another tool that a case is based on.

use anyhow::Result;

use remuda_tests::support::machine::Machine;

/// A shell helper. `tab WORDS` prints bash's completions for the last word.
const COMPLETION_HELPER: &str = r#"source <(remuda completions bash)
    tab() { COMP_WORDS=(remuda "$@") COMP_CWORD=$#; _clap_complete_remuda remuda "${!#}"; echo "${COMPREPLY[@]}"; }
    # Completion offers nothing if the cluster needs more than half a second to respond, so this presses Tab again.
    offered() { until tab "$@" | grep .; do sleep 0.05; done; }"#;

#[test]
fn operators_can_select_workers_by_name_host_or_completion() -> Result<()> {
    let machine = Machine::with_dev(&[])?;
    machine.ok("remuda pool create farm")?;
    let mut agents = Vec::new();
    for (host, workers) in [("vm-2", &["a", "b"][..]), ("vm-20", &["c"])] {
        let worker =
            |name| format!("[[workers]]\npool = \"farm\"\nname = \"{name}\"\nlabels = {{ host = \"{host}\" }}\n");
        let workers: String = workers.iter().map(worker).collect();
        let endpoints = machine.endpoints();
        let state = machine.path(host);
        let settings = format!("endpoints = [{endpoints:?}]\nstate_dir = {state:?}\n{workers}");
        std::fs::write(machine.path(&format!("{host}.toml")), settings)?;
        agents.push(machine.agent(&format!("{host}.toml"))?);
    }
    let free = "when 'remuda worker list | grep -c Available | grep -x 5'";
    machine.shows(&[
        (
            "one wrong name changes nothing (kubernetes/kubernetes#97907)",
            &format!("{free}; remuda worker cordon a nosuch b; echo $?; remuda worker list | grep -c Available"),
            "error: no worker has the id nosuch\n3\n5\n",
        ),
        (
            "no host is not every host (planetlabs/draino#29)",
            "for which in '' --host= --selector= --host=vm-3; do remuda worker drain $which 2> /dev/null; echo $?; done
            remuda worker list | grep -c Available",
            "2\n2\n2\n3\n5\n",
        ),
        (
            "a host's workers all close at once, and their jobs end by themselves (kubernetes-sigs/kubespray#4747)",
            &format!(
                "remuda acquire --pool farm/a > /dev/null 2>&1; typed 'remuda worker drain --host vm-2' > ../drained &
                when 'remuda worker list | grep -c Available | grep -x 3'; remuda run --pool farm -- printenv REMUDA_WORKER
                remuda exec -- echo goes on; kill -0 $! && remuda return > /dev/null; wait; sort ../drained | grep free
                remuda worker uncordon --host vm-2 > /dev/null; {free}"
            ),
            "pools/farm/workers/c\ngoes on\nfarm/a is free, and cordoned.\nfarm/b is free, and cordoned.\n",
        ),
        (
            "Tab",
            &format!("{COMPLETION_HELPER}; offered run --pool f; offered worker drain farm/; offered worker drain --host vm-2; tab jo"),
            "farm\nfarm/a farm/b farm/c\nvm-2 vm-20\njob{}\n",
        ),
        (
            "Tab asks the cluster that the line names, and none that is away (kubernetes/kubectl#1851, #1757)",
            &format!(
                "{COMPLETION_HELPER}; ours=$REMUDA_ENDPOINTS; export REMUDA_ENDPOINTS=unix:$PWD/none
                tab run --pool f; offered --endpoints $ours run --pool f"
            ),
            "\nfarm\n",
        ),
        (
            "settings are printed as they are typed (hashicorp/nomad#10759, docker/go-units#31)",
            "for size in 40GiB 40GB 1.5GiB 1073741825 -1GiB 99999999999TiB; do
                remuda pool update farm --set cache_bytes=$size --set 'description=a \"b\"' > /dev/null 2>&1 || { echo refused; continue; }
                remuda pool get farm --toml | grep -v '^#' > pool.toml; grep cache_bytes pool.toml
                remuda pool apply -f pool.toml > /dev/null; remuda pool get farm --toml | grep -v '^#' | diff pool.toml -
            done",
            "cache_bytes = \"40GiB\"\ncache_bytes = \"40GB\"\ncache_bytes = \"1536MiB\"\ncache_bytes = 1073741825\nrefused\nrefused\n",
        ),
    ])
}
