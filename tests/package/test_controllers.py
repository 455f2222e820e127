"""Runs the controllers of managed hosts and of CI runners, and the trace exporter, through their systemd units."""

import base64
import json
from contextlib import ExitStack
from pathlib import Path

from containers import Container
from deployment import SETTLE_TIMEOUT, Deployment
from remuda_testbed import until
from remuda_testbed.manual import code_blocks, read_page


def test_hosts_controller_creates_and_deletes_a_host(cleanup: ExitStack, small_cluster: Deployment) -> None:
    cluster = small_cluster
    controller = cluster.replicas[0]
    unit = "remuda-hosts@cloud"
    cluster.run("remuda pool create cloud --set hosts.max=1 --set hosts.min_idle=1")
    token = cluster.run("remuda account create cloud-hosts --role hosts --pools cloud")

    variables, drop_in = code_blocks(read_page("operations/managed-hosts.md"), "## Run as a service", "ini")
    variables = variables.replace("...", token).replace("@ci", "@cloud")
    controller.write("/opt/garm-provider-aws", Path(__file__).with_name("provider").read_text(), 0o755)
    controller.write("/etc/remuda/aws.toml", "secret\n", 0o600)
    controller.override(unit, drop_in)

    controller.write("/etc/remuda/hosts/cloud.env", variables.replace("--flavor", "--flavour"), 0o600)
    assert not controller.succeeds(f"systemctl start {unit}")
    controller.write("/etc/remuda/hosts/cloud.env", variables, 0o600)
    controller.run(f"systemctl enable --now {unit}")

    # The test acts as the cloud: it boots the requested machine, and runs its scripts as cloud-init would.
    requests = controller.path("/var/lib/private/remuda-hosts-cloud/machines")
    [request] = until(lambda: list(requests.glob("*.json")), SETTLE_TIMEOUT, "a request for a machine")
    machine = Container("host-2", cleanup)
    machine.install()
    for _, script in sorted(json.loads(request.read_text())["extra_specs"]["pre_install_scripts"].items()):
        machine.run(base64.b64decode(script).decode())
    assert cluster.run("remuda run --pool cloud --wait 3m -- cat /etc/hostname") == "host-2"

    # After an upgrade and a reboot, the controller still manages that host.
    before = controller.show(unit, "InvocationID")
    controller.install()
    assert controller.show(unit, "InvocationID") != before
    controller.reboot()
    assert list(requests.glob("*.json")) == [request]
    cluster.run("remuda pool update cloud --set hosts.min_idle=0 --set hosts.idle_timeout=1s")
    until(lambda: not request.exists(), SETTLE_TIMEOUT, "the machine to be deleted")

    controller.run("apt-get remove --yes remuda")
    assert controller.show(unit, "ActiveState") == "inactive"
    controller.run("apt-get purge --yes remuda")
    assert not list(controller.path("/etc/systemd/system").glob("*.wants/remuda-*"))


def test_runners_keep_their_job_through_a_restart(small_cluster: Deployment) -> None:
    controller = small_cluster.replicas[0]
    unit = "remuda-runners@trial"
    token = small_cluster.run("remuda account create runners --role client")
    variables = f"""
        RUNNERS=command --pool ci -- sleep 1000
        REMUDA_ENDPOINTS=10.0.0.1:7400
        REMUDA_CACERT=/etc/remuda/ca.pem
        REMUDA_TOKEN={token}
    """
    controller.write("/etc/remuda/runners/trial.env", variables.replace("--pool", "--poll"), 0o600)
    assert not controller.succeeds(f"systemctl start {unit}")
    controller.write("/etc/remuda/runners/trial.env", variables, 0o600)
    controller.run(f"systemctl start {unit}")

    def running_jobs() -> str:
        return small_cluster.run("""remuda jobs --all | awk '/^host-1.* running/ { print $1 }'""")

    job = until(running_jobs, SETTLE_TIMEOUT)
    controller.run(f"systemctl restart {unit}")
    until(lambda: controller.run(f"journalctl --unit {unit}").count("ready:") == 2, SETTLE_TIMEOUT)
    assert running_jobs() == job

    # An upgrade restarts the service, unless the machine's policy forbids that.
    before = controller.show(unit, "InvocationID")
    controller.write("/usr/sbin/policy-rc.d", "#!/bin/sh\nexit 101\n", 0o755)
    controller.install()
    assert controller.show(unit, "InvocationID") == before
    controller.path("/usr/sbin/policy-rc.d").unlink()
    controller.install()
    assert controller.show(unit, "InvocationID") != before


def test_trace_exporter_is_restarted_and_reports_an_absent_collector(small_cluster: Deployment) -> None:
    machine = small_cluster.replicas[0]
    unit = "remuda-traces"
    token = small_cluster.run("remuda account create traces --role viewer")
    [variables] = code_blocks(read_page("operations/tracing.md"), "## Run as a service", "ini")
    variables = variables.replace("...", token).replace("collector.example.com", "127.0.0.1")

    machine.write("/etc/remuda/traces.env", variables.replace("http://", ""), 0o600)
    assert not machine.succeeds(f"systemctl start {unit}")
    machine.write("/etc/remuda/traces.env", variables, 0o600)
    machine.run(f"systemctl enable --now {unit}")

    def exporters_with_spans() -> int:
        lines = machine.run(f"journalctl --unit {unit} --output json").splitlines()
        return len({json.loads(line)["_PID"] for line in lines if "cannot send spans" in line})

    small_cluster.run("remuda run --pool ci --wait 3m -- true")
    until(lambda: exporters_with_spans() == 1, SETTLE_TIMEOUT)
    machine.run(f"kill -KILL {machine.show(unit, 'MainPID')}")
    until(lambda: exporters_with_spans() == 2, SETTLE_TIMEOUT)
    machine.install()
    until(lambda: exporters_with_spans() == 3, SETTLE_TIMEOUT)

    machine.run("apt-get remove --yes remuda")
    assert machine.show(unit, "ActiveState") == "inactive"
