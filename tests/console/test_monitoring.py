"""Checks that `pool stats`, the console, Prometheus and the dashboard agree on the four return metrics."""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

import pytest

from browser import Browser
from prometheus import MONITORING, TOOLS, Prometheus
from remuda_testbed import Dev, Machine, until

pytestmark = [
    pytest.mark.sample,
    pytest.mark.skipif(
        not (TOOLS / "prometheus").exists() and not os.environ.get("CI"), reason="there is no prometheus"
    ),
]

WORKER = "default/w-1"
POOL_SETTINGS = """
[[pool]]
name = "default"
idle_check = "1s"
maintenance.retry_after = "1h"

[[pool.health.probes]]
name = "service"
failure_threshold = 1
timeout = "20s"
exec.command = ["test", "-e", "{service}"]
"""
GRAFANA_VARIABLES = {"$job": "remuda", "$namespace": ".*", "$pool": "default", "$__rate_interval": "30m"}


def run_workload(cluster: Dev, prometheus: Prometheus) -> None:
    """Run ten jobs on one worker. One leaves it unhealthy, and one declares it broken, which skips the health check."""
    service = cluster.file("service", "")
    cluster.run("pool", "apply", "-f", cluster.file("pool.toml", POOL_SETTINGS.format(service=service)))

    def run_job() -> None:
        cluster.run("run", "--wait", "1m", "--", "true")

    def repair_worker() -> None:
        cluster.until(WORKER, "MAINTENANCE")
        service.touch()
        cluster.run("worker", "resume", WORKER)
        cluster.until(WORKER, "AVAILABLE")

    # Idle checks pass and then fail. Neither they nor the cleaning after a repair are returns.
    idle_checks = 'remuda_other_cleanings_total{cause="IDLE_CHECK", result="CLEAN"}'
    until(lambda: prometheus.values(f"{idle_checks} >= 2"), what="two idle checks")
    service.unlink()
    repair_worker()

    for _ in range(4):
        run_job()
    cluster.run("acquire", "--wait", "1m")
    cluster.run("return", "--outcome", "broken", "--no-wait")
    repair_worker()

    # The leader crashes during a job, and restarts without the counters that it kept in memory.
    job = cluster.job("breaks-the-service", "sh", "-c", "echo started; sleep 600").says("started\n")
    until(lambda: prometheus.values("remuda_leases_total") == [6] * 3, what="all replicas to report the lease")
    assert cluster.kill("replica", cluster.leader())
    cluster.leader()
    service.unlink()
    job.terminate()
    repair_worker()

    # A rate needs two samples, and the replica that handles the calls may only now create its series.
    run_job()
    until(lambda: prometheus.values("remuda_leases_total") == [7] * 3, what="the crashed replica to catch up")
    for _ in range(3):
        run_job()
    until(lambda: prometheus.values("remuda_pool_return_seconds_count") == [10] * 3, what="all returns to end")

    # Leave the CPU to the browser.
    cluster.run("pool", "update", "default", "--set", "idle_check=1h")


@pytest.fixture(scope="module")
def monitored() -> Iterator[tuple[Dev, Prometheus]]:
    """A cluster that has finished the workload, and the Prometheus that watched it."""
    with Dev("--secure", replicas=3, workers=1) as cluster:
        # Admin ports on loopback need a token, but do not use TLS.
        replicas = [child["endpoints"]["admin"] for child in cluster.children("replica")]
        prometheus = Prometheus(cluster, cluster.data / "certs/ca.pem", replicas, agents=[], scheme="http")
        expect(prometheus, "remuda:leases:total", 0)
        run_workload(cluster, prometheus)
        yield cluster, prometheus


def expect(prometheus: Prometheus, query: str, value: float) -> None:
    """Wait until the query returns exactly one series, with this value."""
    until(lambda: prometheus.values(query) == [pytest.approx(value)], what=f"{query} to be {value}")


def latency_seconds(cluster: Dev, field: str) -> float:
    return float(cluster.query("pool", "stats", "default")["stats"][field].removesuffix("s"))


def expand_variables(query: str) -> str:
    return re.sub(r"\$\w+", lambda variable: GRAFANA_VARIABLES[variable[0]], query)


def test_pool_stats_counts_only_what_follows_a_lease(monitored: tuple[Dev, Prometheus]) -> None:
    cluster, _ = monitored
    output = cluster.run("pool", "stats", "default")
    assert re.search(r"return success\W+80.0 % of 10 ended returns", output)
    assert re.search(r"health pass\W+88.8 % of 9 checks", output)
    assert re.search(r"reuse\W+90.0 % of 10 leases", output)


def test_the_console_shows_the_same_metrics(monitored: tuple[Dev, Prometheus], browser: Browser) -> None:
    cluster, _ = monitored
    with closing(browser.tab(cluster.console)) as tab:
        tab.go("#/sign-in?token=" + (cluster.data / "admin.token").read_text().strip()).shows("Sign out")
        tab.go("#/pools/default").shows("Return success\n80.0 %\nof 10 returns")
        tab.shows("Health pass rate\n88.8 %\nof 9 checks")
        tab.shows("Worker reuse\n90.0 %\nof 10 leases")

        median, tail = (
            tab.run(f"import('./format.js').then((format) => format.formatDuration({latency_seconds(cluster, field)}))")
            for field in ["returnP50", "returnP99"]
        )
        tab.shows(f"Return latency\n{median}\nmedian; 99 % within {tail}")


def test_prometheus_records_the_same_metrics(monitored: tuple[Dev, Prometheus]) -> None:
    cluster, prometheus = monitored
    for period in ["ratio", "ratio1h"]:
        expect(prometheus, f"remuda:return_success:{period}", 8 / 10)
        expect(prometheus, f"remuda:health_pass:{period}", 8 / 9)
        expect(prometheus, f"remuda:reuse:{period}", 9 / 10)

    expect(prometheus, "remuda:return_latency_seconds:p99", latency_seconds(cluster, "returnP99"))
    for statistic, field in [("p50", "returnP50"), ("max", "returnMax")]:
        query = f'max(remuda_pool_return_latency_seconds{{statistic="{statistic}"}})'
        expect(prometheus, query, latency_seconds(cluster, field))

    expect(prometheus, 'ALERTS{alertname="RemudaReturnsFailing", pool="default"}', 1)
    assert {rule["health"] for group in prometheus.get("rules")["groups"] for rule in group["rules"]} == {"ok"}


def test_totals_neither_triple_nor_jump_when_the_leader_crashes(monitored: tuple[Dev, Prometheus]) -> None:
    _, prometheus = monitored
    expect(prometheus, "sum(up)", 3)
    for total in ["returns", "leases"]:
        expect(prometheus, f"sum(max_over_time(remuda:{total}:total[1h]))", 10)
        expect(prometheus, f"sum(max_over_time(remuda:{total}:increase1h[1h]))", 10)
        expect(prometheus, f"sum(resets(remuda:{total}:total[1h]))", 0)

    expect(prometheus, "sum(min by (result) (remuda_jobs_total))", 10)
    expect(prometheus, 'min(remuda_jobs_total{result="SUCCEEDED"})', 8)
    expect(prometheus, "max(remuda_job_seconds_count)", 10)
    expect(prometheus, 'sum(remuda_build_info{version!=""})', 3)

    # The replicas that kept running have counted the same returns in memory.
    for counter in ["remuda_returns_total", "remuda_return_seconds_count", "remuda_health_checks_total"]:
        expect(prometheus, f"max(sum by (instance) ({counter}))", 10)


def test_every_query_of_the_dashboard_returns_data(monitored: tuple[Dev, Prometheus]) -> None:
    _, prometheus = monitored
    dashboard = json.loads((MONITORING / "dashboard.json").read_text())
    queries = {
        panel["title"]: [expand_variables(target["expr"]) for target in panel["targets"]]
        for panel in dashboard["panels"]
        if panel["type"] != "row"
    }
    for title, targets in queries.items():
        until(lambda targets=targets: all(map(prometheus.values, targets)), what=f"data in the panel {title!r}")
    expect(prometheus, f"sum({queries['Workers'][0]})", 1)
    expect(prometheus, f"sum({queries['Returns per hour'][0]})", 10)

    choices = {}
    for variable in dashboard["templating"]["list"]:
        if match := re.fullmatch(r"label_values\((.*), (\w+)\)", expand_variables(variable["query"])):
            choices[variable["name"]] = prometheus.get(f"label/{match[2]}/values", **{"match[]": match[1]})
    assert choices == {"job": ["remuda"], "namespace": [], "pool": ["default"]}


def test_the_shipped_configuration_scrapes_a_standard_installation() -> None:
    with Machine() as machine:
        machine.environment |= {f"XDG_{kind}_HOME": str(machine.directory) for kind in ["CONFIG", "STATE", "CACHE"]}
        client_port, _peer_port, replica_admin, agent_port, agent_admin = islice(machine.ports, 5)

        def run(line: str) -> None:
            machine.run(*line.split())

        run(f"cluster init prod 127.0.0.1:{client_port}")
        (bundle,) = machine.directory.glob("*.bundle")
        run(f"join {bundle.name} --dir server")
        run("cluster init prod --if-missing")
        run(f"join {bundle.name} --dir server --admin 0.0.0.0:{replica_admin}")
        machine.spawn("server", machine.executable, "server", "--config", "server/server.toml")

        (socket,) = until(lambda: list(machine.directory.glob("server/*/admin.sock")), what="the admin socket")
        run(f"--endpoints unix:{socket} --ca server/ca.pem account create me --role admin --invite --out me.invite")
        run("login prod me.invite")
        machine.environment["REMUDA_CLUSTER"] = "prod"

        run("pool create ci")
        run("account create hosts --role join --pools ci --invite --out hosts.invite --replace")
        run(f"join hosts.invite --dir host --listen 127.0.0.1:{agent_port} --admin 0.0.0.0:{agent_admin}")
        agent = machine.spawn("agent", machine.executable, "agent", "--config", "host/agent.toml")

        ca = machine.directory / "remuda/ca/prod/ca.pem"
        prometheus = Prometheus(machine, ca, [f"127.0.0.1:{replica_admin}"], [f"127.0.0.1:{agent_admin}"])
        expect(prometheus, 'remuda:leases:total{job="remuda", pool="ci"}', 0)
        expect(prometheus, 'remuda_agent_jobs_total{job="remuda-agents"}', 0)
        agent.stop()


def test_the_rules_pass_their_unit_tests() -> None:
    subprocess.run([TOOLS / "promtool", "test", "rules", MONITORING / "rules_test.yml"], check=True)
