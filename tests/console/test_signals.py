"""Crosses failures with signals. In each situation, every signal must agree with what happens to a real job."""

import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection

import pytest

from browser import Browser, Tab
from partitioned import PartitionedCluster as Cluster
from prometheus import MONITORING, TOOLS, Prometheus
from remuda_testbed import Dev, until
from remuda_testbed.machine import Process
from remuda_testbed.manual import read_page

pytestmark = pytest.mark.skipif(
    not (TOOLS / "prometheus").exists() and not os.environ.get("CI"), reason="there is no prometheus"
)

RUN = ["run", "--pool", "ci"]
UNABLE_ALERT = "RemudaPoolUnableToServe"
# The label in the pool's row and the heading of the overview page, for each status in the table below.
CONSOLE = {
    "SERVING": ("Serving", "All is well.|No pool is out of workers."),
    "BUSY": ("Busy", "All is well.|No pool is out of workers."),
    "SCALED_TO_ZERO": ("Scaled to zero", "All is well.|No pool is out of workers."),
    "DEGRADED": ("Degraded", "ci has too few workers."),
    "UNABLE": ("Unable to serve", "ci is out of workers."),
    None: ("Status unknown", "This replica has no leader."),
}
DEMAND_QUERY = re.findall(r"```promql\n(.*?)```", read_page("operations/fleets.md"), re.DOTALL)[1]
PANELS = {panel["title"]: panel for panel in json.loads((MONITORING / "dashboard.json").read_text())["panels"]}

# An event that occurs while a job waits, such as the end of another job.
Progress = Callable[[], object] | None


def wait_for_queue(cluster: Cluster, length: int) -> None:
    until(lambda: len(cluster.query("pool", "waiting").get("waiters", [])) == length, what=f"{length} waiting jobs")


def pool_status(cluster: Cluster) -> str:
    return cluster.query("needs")["verdicts"][0]["status"]


def hold_worker(cluster: Cluster) -> Process:
    return cluster.start(*RUN, "--", "sh", "-c", "echo started; sleep 600").says("started\n")


def miss_job(cluster: Cluster) -> None:
    assert cluster.try_run(*RUN, "--wait", "1s", "--", "true").returncode == 125


def set_probe(cluster: Cluster, command: str) -> None:
    probe = f"{{name = 'tool', failure_threshold = 1, timeout = '20s', exec.command = ['{command}']}}"
    cluster.run("pool", "update", "ci", "--set", f"health.probes=[{probe}]", "--set", "maintenance.retry_after=1h")


def idle(_: Cluster) -> None:
    pass


def all_retired(cluster: Cluster) -> None:
    cluster.run("pool", "update", "ci", "--set", "max_uses=1")
    assert not (cluster.directory / "agent/retired").exists()
    cluster.run(*RUN, "--", "true")
    until((cluster.directory / "agent/retired").exists, what="the agent to ask for its replacement")
    assert pool_status(cluster) == "SCALED_TO_ZERO"
    miss_job(cluster)


def all_lost(cluster: Cluster) -> None:
    cluster.agent.stop()


def all_in_maintenance(cluster: Cluster) -> None:
    cluster.run("worker", "maintenance", "ci/w")


def all_cordoned(cluster: Cluster) -> None:
    cluster.run("worker", "cordon", "ci/w")


def short_queue(cluster: Cluster) -> Progress:
    holder = hold_worker(cluster)
    cluster.start(*RUN, "--wait", "10m", "--", "true")
    wait_for_queue(cluster, 1)
    return holder.terminate


def long_queue(cluster: Cluster) -> None:
    cluster.run("pool", "update", "ci", "--set", "hosts.max_wait=1s")
    short_queue(cluster)


def jobs_turned_away(cluster: Cluster) -> None:
    hold_worker(cluster)
    miss_job(cluster)


def scaled_to_zero(cluster: Cluster) -> Progress:
    cluster.agent.stop()
    cluster.start_agent(on_stop="finish")
    until(lambda: is_agent_ready(cluster), what="the agent to reconnect")
    cluster.agent.stop()
    assert not (cluster.directory / "agent/retired").exists()

    def scale_out() -> None:
        wait_for_queue(cluster, 1)
        assert pool_status(cluster) == "BUSY"
        cluster.start_agent()

    return scale_out


def broken_autoscaler(cluster: Cluster) -> None:
    scaled_to_zero(cluster)
    miss_job(cluster)


def cut_off_follower(cluster: Cluster) -> None:
    """Leave a follower with a state in which the pool is too small, although it has become idle."""
    cluster.run("pool", "update", "ci", "--set", "hosts.max_wait=0s")
    end_job = short_queue(cluster)
    queued = 'remuda_queue_length{pool="ci"} 1'
    until(lambda: all(queued in get(admin, "/metrics")[1] for admin in cluster.admins), what="the queue to replicate")
    cluster.cut_off_follower()
    end_job()


def lost_quorum(cluster: Cluster) -> None:
    for proxy in cluster.proxies:
        proxy.is_cut = True


@dataclass(frozen=True)
class Row:
    """A situation, and what the signals must say about it. `None` means that a signal must have no value."""

    arrange: Callable[[Cluster], Progress]
    status: str | None
    reason: str | None = None
    alerts: tuple[str, ...] = ()
    # The value of the manual's query for autoscalers, which counts running and waiting jobs per worker.
    demand: int | None = 0
    has_queue: bool = False
    agent_ready: bool = True
    is_sample: bool = False


ROWS = [
    Row(idle, "SERVING"),
    Row(all_retired, "UNABLE", "NO_WORKERS", (UNABLE_ALERT,), agent_ready=False, is_sample=True),
    Row(all_lost, "UNABLE", "NO_WORKERS", (UNABLE_ALERT, "RemudaWorkersLost"), agent_ready=False),
    Row(all_in_maintenance, "UNABLE", "NO_WORKERS", (UNABLE_ALERT,)),
    Row(all_cordoned, "UNABLE", "NO_WORKERS", (UNABLE_ALERT,)),
    Row(short_queue, "BUSY", demand=2, has_queue=True, is_sample=True),
    Row(long_queue, "DEGRADED", "POOL_TOO_SMALL", ("RemudaPoolTooSmall",), demand=2, has_queue=True),
    Row(jobs_turned_away, "DEGRADED", "POOL_TOO_SMALL", ("RemudaPoolTooSmall",), demand=1),
    Row(scaled_to_zero, "SCALED_TO_ZERO", agent_ready=False),
    Row(broken_autoscaler, "UNABLE", "NO_WORKERS", (UNABLE_ALERT,), agent_ready=False),
    Row(cut_off_follower, "SERVING"),
    Row(lost_quorum, None, alerts=("RemudaNoLeader",), demand=None),
]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        cluster.start_replicas()
        yield cluster
        # Jobs stop first, because they would wait for the replicas to take back their workers.
        cluster.stop([process for process in cluster.processes if process.log.name.startswith("run-")])


def get(address: str, path: str) -> tuple[int, str]:
    """Return the status and body of a page. The status is 0 if the server does not respond."""
    with suppress(OSError), closing(HTTPConnection(address, timeout=60)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    return 0, ""


def is_agent_ready(cluster: Cluster) -> bool:
    return get(cluster.agent_admin, "/readyz")[0] == 200


def panel_query(title: str) -> str:
    query = PANELS[title]["targets"][0]["expr"]
    return query.replace("$job", "remuda").replace("$namespace", ".*").replace("$pool", "ci")


def disagreements(row: Row, cluster: Cluster, prometheus: Prometheus, tab: Tab) -> dict[str, object]:
    """Read every signal, and return those that differ from the row, with their values."""

    def labels(query: str, label: str) -> set[str]:
        return {series["metric"][label] for series in prometheus.get("query", query=query)["result"]}

    needs = cluster.try_run("needs", "-o", "json")
    (verdict,) = json.loads(needs.stdout or "{}").get("verdicts", [{}])
    # `remuda needs` also reports replicas that are unavailable.
    needs_attention = bool(row.reason) or any(proxy.is_cut for proxy in cluster.proxies)
    statuses = {row.status} - {None}
    label, heading = CONSOLE[row.status]

    signals = {
        "needs: verdict": ((verdict.get("status"), verdict.get("reason")), (row.status, row.reason)),
        "needs: wait": ("oldestWait" in verdict, row.has_queue),
        "needs: failure": (needs.returncode != 0, needs_attention),
        "console: row": (tab.run("document.querySelector('.pools th small')?.textContent"), label),
        "console: heading": (bool(re.search(heading, tab.text())), True),
        "metric": (labels("remuda_pool_status > 0", "status"), statuses),
        "dashboard: status": (labels(panel_query("Pool status"), "status"), statuses),
        "dashboard: wait": (any(prometheus.values(panel_query("Oldest waiting job"))), row.has_queue),
        "alerts": (labels('ALERTS{alertname=~"Remuda(Pool.*|Workers.*|NoLeader)"}', "alertname"), set(row.alerts)),
        "autoscaler": (prometheus.values(DEMAND_QUERY), [] if row.demand is None else [row.demand]),
        "agent: /readyz": (is_agent_ready(cluster), row.agent_ready),
    }
    return {name: actual for name, (actual, expected) in signals.items() if actual != expected}


@pytest.mark.parametrize(
    "row", [pytest.param(row, id=row.arrange.__name__, marks=[pytest.mark.sample] * row.is_sample) for row in ROWS]
)
def test_signals_agree_with_a_job(row: Row, cluster: Cluster, browser: Browser) -> None:
    cluster.start_agent()
    cluster.run("cert", "ca")
    prometheus = Prometheus(cluster, cluster.directory / "certs/ca.pem", cluster.admins, agents=[], scheme="http")
    cluster.wait_for_worker("available")

    # The page is opened first, because it must follow the change without a reload.
    with closing(browser.tab(f"http://{cluster.admins[0]}/console/")) as tab:
        tab.go("#/").shows("Wait for a worker")
        progress = row.arrange(cluster)

        def agree() -> bool:
            wrong = disagreements(row, cluster, prometheus, tab)
            print("signals that disagree:", wrong)
            return not wrong

        until(agree, 90, "all signals to agree")

    should_run = row.status in {"SERVING", "BUSY", "SCALED_TO_ZERO"}
    job = cluster.start(*RUN, "--wait", "2m" if should_run else "2s", "--", "echo", "the job ran")
    if progress:
        progress()
    assert job.wait(180) == (0 if should_run else 125)
    assert ("the job ran\n" in job.log.read_text()) == should_run


@pytest.mark.sample
def test_agent_is_ready_from_its_first_passed_check(cluster: Cluster) -> None:
    set_probe(cluster, "false")
    cluster.start_agent()
    cluster.wait_for_worker("maintenance")
    status, text = get(cluster.agent_admin, "/readyz")
    assert (status, "no worker has passed" in text) == (503, True)

    set_probe(cluster, "true")
    cluster.run("worker", "resume", "ci/w")
    until(lambda: is_agent_ready(cluster), what="the agent to be ready")

    # Neither an outage nor a restart during it may get the host replaced.
    holder = hold_worker(cluster)
    set_probe(cluster, "false")
    holder.terminate()
    cluster.wait_for_worker("maintenance")
    assert is_agent_ready(cluster)
    cluster.agent.stop()
    cluster.start_agent()
    until(lambda: is_agent_ready(cluster), what="the restarted agent to be ready")


def test_replacing_a_broken_host_does_not_end_the_report(cluster: Cluster) -> None:
    set_probe(cluster, "false")
    cluster.start_agent(on_stop="finish")
    cluster.wait_for_worker("maintenance")
    cluster.agent.stop()
    miss_job(cluster)
    assert pool_status(cluster) == "UNABLE"

    repaired = cluster.directory / "repaired"
    hook = f"cleaning.hooks.clean.command=['sh', '-c', 'until [ -e {repaired} ]; do sleep 0.1; done']"
    cluster.run("pool", "update", "ci", "--set", "health.probes=[]", "--set", hook)
    cluster.start_agent()
    cluster.wait_for_worker("cleaning")
    assert pool_status(cluster) == "UNABLE"

    repaired.touch()
    until(lambda: pool_status(cluster) == "DEGRADED", what="the pool to have a worker again")


def test_jobs_of_one_kind_are_turned_away_while_other_workers_are_free() -> None:
    with Dev(workers=1) as cluster:
        cluster.agent("card", gpu="yes")
        cluster.until("default/card", "AVAILABLE")
        cluster.run("worker", "cordon", "card")

        for selector, status in [("gpu=typo", 0), ("gpu=yes", 10)]:
            assert cluster.try_run("run", "--selector", selector, "--wait", "1s", "--", "true").returncode == 125
            cluster.run("run", "--wait-clean", "--", "true")
            assert cluster.try_run("needs").returncode == status

        cluster.run("worker", "uncordon", "card")
        cluster.run("run", "--selector", "gpu=yes", "--wait", "1m", "--", "true")
        assert "1 job gave up waiting, last for gpu=yes" in cluster.try_run("needs").stdout
