"""Restarts replicas and agents through their systemd units, and reboots their machines."""

import time
from concurrent.futures import ThreadPoolExecutor

from deployment import AGENT, SERVER, SETTLE_TIMEOUT, Deployment, procedure
from remuda_testbed import until


def test_misspelled_setting_stops_a_rolling_restart(cluster: Deployment) -> None:
    for replica in cluster.replicas:
        replica.run(r"printf '[backup]\nevery_minute = 30\n' >>/etc/remuda/server.toml")
    before = cluster.invocations()

    with cluster.load("misspelled"):
        # The manual's commands find the mistake before they stop anything.
        assert "every_minute" in cluster.try_run(procedure("replicas", "## Restart")).stderr
        assert cluster.invocations() == before

        # Without that check, the first restart fails, and the other two replicas keep serving.
        first = cluster.replicas[0]
        assert not first.succeeds(f"systemctl restart {SERVER}")
        until(lambda: "every_minute" in first.run(f"journalctl --unit {SERVER}"))
        until(lambda: any(r.run("journalctl --quiet --priority warning _COMM=remuda") for r in cluster.replicas[1:]))

        for replica in cluster.replicas:
            replica.run("sed -i /every_minute/d /etc/remuda/server.toml")
        cluster.run(procedure("replicas", "## Restart"))
        assert len(cluster.invocations() - before) == 3


def test_restart_reports_whether_the_daemon_started(small_cluster: Deployment) -> None:
    mistakes = ["1i misspelled = 1", "s/ca.pem/missing.pem/", r'/^\(listen\|client\) =/s/:7[45]00"/:22"/']
    with small_cluster.long_job("mistakes"):
        for container, unit in small_cluster.services:
            daemon = unit.removeprefix("remuda-")
            path = f"/etc/remuda/{daemon}.toml"
            for mistake in mistakes:
                container.run(f"remuda {daemon} --config {path} --check; sed --in-place=.good '{mistake}' {path}")
                assert not container.succeeds(f"systemctl restart {unit}"), mistake
                container.run(f"mv {path}.good {path}; systemctl restart {unit}")

    # An agent must be able to start while its cluster is down.
    small_cluster.replicas[0].run(f"systemctl stop {SERVER}")
    small_cluster.host.run(f"systemctl restart {AGENT}")


def test_reload_signals_are_harmless(small_cluster: Deployment) -> None:
    for container, unit in small_cluster.services:
        # By default, systemd would refuse the sixth start.
        for _ in range(6):
            container.run(f"systemctl restart {unit}; systemctl kill --signal HUP {unit}")

        # SIGHUP also arrives throughout a start, from the moment when the unit's shell has executed the daemon.
        container.run(f"""
            systemctl stop {unit}
            systemctl start {unit} &
            until pid=$(systemctl show --value --property MainPID {unit}); grep -sx remuda /proc/$pid/comm; do :; done
            until systemctl is-active {unit}; do kill -HUP $pid; done
            wait $!
            for signal in HUP USR1 USR2; do kill -$signal $pid; done
        """)

    assert small_cluster.job("echo back") == "back"
    for container, unit in reversed(small_cluster.services):
        assert container.show(unit, "NRestarts") == "0"
        container.run(f"systemctl is-active {unit}; systemctl stop {unit}")
        assert container.show(unit, "ExecMainStatus") == "0"


def test_jobs_inherit_the_file_limit_but_not_the_notification_socket(small_cluster: Deployment) -> None:
    # systemd may be unable to exceed the hard limit with which its container started.
    hard_limit = int(small_cluster.job("ulimit -Hn"))
    assert int(small_cluster.job("ulimit -Sn")) == min(65536, hard_limit)
    assert "NOTIFY_SOCKET" not in small_cluster.job("env")


def test_jobs_run_through_reboots_of_all_replicas(cluster: Deployment) -> None:
    with cluster.load("reboots"):
        for replica in cluster.replicas:
            cluster.wait_for("remuda cluster status --check")
            replica.reboot()

    before = cluster.host.show(AGENT, "InvocationID")
    cluster.run("echo host-1 >hosts.txt\n" + procedure("maintenance", "## Reboot all hosts"))
    cluster.wait_until_healthy()
    assert cluster.job("echo back") == "back"
    assert cluster.host.show(AGENT, "InvocationID") != before


def test_job_that_a_reboot_interrupts_does_not_succeed(small_cluster: Deployment) -> None:
    cluster = small_cluster
    exits_cleanly = 'trap "exit 0" TERM; echo began; sleep 1000 & wait'
    cluster.run(f"remuda run --pool ci --wait 3m --detach --job detached -- sh -c '{exits_cleanly}'")
    cluster.wait_for("remuda logs detached | grep began")

    with (
        cluster.attached_job("trapping", exits_cleanly) as trapping,
        cluster.attached_job("plain", "echo began; exec sleep 1000") as plain,
    ):
        cluster.host.reboot()
        for job in (trapping, plain):
            _, errors = job.communicate(timeout=SETTLE_TIMEOUT)
            assert job.returncode == 125, errors
            assert "INTERRUPTED" in errors

    cluster.wait_until_healthy()
    assert cluster.run("remuda jobs | awk '/^detached/ { print $2 }'") == "lost"


def test_reboot_waits_for_jobs_with_on_stop_finish(small_cluster: Deployment) -> None:
    # The agent shares its machine with the only replica, which must therefore stop last.
    small_cluster.run("remuda worker drain --host host-1; ssh 10.0.0.1 sudo remuda join - <hosts.invite")
    host = small_cluster.replicas[0]
    # The agent must extend this timeout, which is shortened so that the test need not wait for the packaged one.
    stop_timeout = 5
    host.override(AGENT, f"TimeoutStopSec={stop_timeout}\nExecStop=touch /agent-is-stopping")
    host.run(f"""sed -i '1i on_stop = "finish"' /etc/remuda/agent.toml; systemctl restart {AGENT}""")
    host.run("rm /agent-is-stopping")

    with ThreadPoolExecutor() as executor, small_cluster.long_job("finish"):
        reboot = executor.submit(host.reboot)
        until(host.path("/agent-is-stopping").exists, SETTLE_TIMEOUT, "systemd to stop the agent")
        # The job runs until this block ends. By then, systemd would have killed an agent that did not ask for time.
        time.sleep(3 * stop_timeout)
        assert not reboot.done(), "the machine rebooted while its job was running"

    reboot.result()
    assert small_cluster.job("echo back") == "back"
