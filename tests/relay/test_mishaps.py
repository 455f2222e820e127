"""Applies one everyday mishap at a time to three replicas behind HAProxy, with one host behind an HTTP proxy.

Real jobs run from the command line and from Python. The pool's status, `remuda needs`, `remuda cluster status --check`
and the alerts must agree with what those jobs meet.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from office import PREFERRING, OfficeCluster, shell
from private_cluster import BALANCER, PASSTHROUGH, REPLICAS, TIMEOUT, private_cluster
from prometheus import Prometheus
from remuda_testbed import until

pytestmark = [
    pytest.mark.routes("mishaps"),
    pytest.mark.skipif(
        Path("/proc/self/gid_map").read_text().split()[2] == "1" and not os.environ.get("CI"),
        reason="each replica needs a group of its own, which needs root",
    ),
]

# The balancer chooses each replica in turn, so this many jobs meet the faulty one several times.
JOBS_PER_CLIENT = 4
# This is longer than the minute after which clients before 0.6.0 gave up.
OUTAGE_SECONDS = 75
FIRST_GROUP = 61_000
PYTHON_JOB = """import remuda, subprocess, sys
with remuda.connect() as client, client.lease("ci", wait=float(sys.argv[1])) as worker:
    process = worker.start(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    print("started", flush=True)
    print(process.communicate(sys.stdin.read())[0], end="")"""


class MishapCluster(OfficeCluster):
    """Runs each replica in a group of its own, so that the firewall can tell their connections apart."""

    def __init__(self):
        super().__init__("proxy")
        self.environment["REMUDA_TOKEN_FILE"] = str(self.token("admin"))

    def replica_prefix(self, number):
        return ["setpriv", f"--regid={FIRST_GROUP + number}", "--clear-groups"]

    def start_haproxy(self, more=()):
        lines = [*more]
        for number in REPLICAS:
            lines += [f"listen admin-{number}", f"bind {BALANCER}:741{number}", f"server own 127.0.0.1:741{number}"]
        super().start_haproxy(lines)

    def followers(self):
        replicas = json.loads(self.run("cluster", "status", "-o", "json"))["replicas"]
        return [int(replica["id"]) for replica in replicas if replica["role"] == "FOLLOWER"]

    def start_jobs(self, name, wait):
        """Starts a job from each client. Both print "started", and then copy their input to their output."""
        run = ["run", "--pool", "ci", "--wait", f"{wait}s", "--", "sh", "-c", "echo started; cat"]
        return [
            self.spawn(f"{name}-cli", self.executable, *run, stdin=subprocess.PIPE),
            self.spawn(f"{name}-python", sys.executable, "-c", PYTHON_JOB, str(wait), stdin=subprocess.PIPE),
        ]


def finish(jobs):
    """Sends the jobs their input, and returns for each whether it has echoed that and succeeded."""
    for job in jobs:
        job.communicate(b"echoed\n", timeout=TIMEOUT)
    return [job.returncode == 0 and "echoed\n" in job.log.read_text() for job in jobs]


@contextmanager
def dropped_packets(namespace, hook, rules):
    script = [f"add table ip mishap; add chain ip mishap drops {{ type filter hook {hook} priority filter; }}"]
    script += [f"add rule ip mishap drops {rule} drop" for rule in rules]
    shell(namespace, f"nft '{'; '.join(script)}'")
    yield
    shell(namespace, "nft delete table ip mishap")


def broken_links(cluster, pairs):
    directions = [*pairs, *((target, source) for source, target in pairs)]
    rules = [f"meta skgid {FIRST_GROUP + a} ip daddr {REPLICAS[b]} tcp dport 7401" for a, b in directions]
    return dropped_packets(cluster.inside, "output", rules)


@contextmanager
def low_disks(cluster, numbers):
    def restart_with(reserve):
        for number in numbers:
            path = cluster.directory / f"replica-{number}.toml"
            path.write_text(path.read_text().partition("\n[storage]")[0] + reserve)
            cluster.replicas[number].stop()
            cluster.restart_killed_replicas()

    restart_with(f"\n[storage]\ndisk_reserve_bytes = {1 << 40}\n")
    yield
    restart_with("")


def low_disk(cluster):
    return low_disks(cluster, cluster.followers()[:1])


def all_disks_low(cluster):
    return low_disks(cluster, REPLICAS)


def isolated_replica(cluster):
    isolated = cluster.followers()[0]
    return broken_links(cluster, [(isolated, other) for other in REPLICAS if other != isolated])


def isolated_leader(cluster):
    followers = cluster.followers()
    [leader] = set(REPLICAS) - set(followers)
    return broken_links(cluster, [(leader, follower) for follower in followers])


def broken_link_between_followers(cluster):
    return broken_links(cluster, [cluster.followers()])


@contextmanager
def refused_callbacks(cluster):
    """Changes the proxy's password. The agent's open tunnel keeps working."""

    def reload_with(old, new):
        cluster.file("proxy.conf", (cluster.directory / "proxy.conf").read_text().replace(old, new))
        cluster.proxy.send_signal(signal.SIGUSR1)

    cluster.run("pool", "update", "ci", "--set", "maintenance.retry_after=2s")
    reload_with("s3cret", "changed")
    # A failed callback makes the agent check its route now, rather than within a minute.
    until(lambda: cluster.try_run("run", "--pool", "ci", "--", "true").returncode == 125, TIMEOUT, "a job to fail")
    yield
    reload_with("changed", "s3cret")


@contextmanager
def host_outage(cluster):
    ends_at = time.monotonic() + OUTAGE_SECONDS
    with dropped_packets(cluster.router, "prerouting", ["iifname lan"]):
        yield
        time.sleep(max(ends_at - time.monotonic(), 0))


@dataclass(frozen=True)
class Row:
    """A mishap, whether new jobs run during it, and what the signals must say."""

    mishap: Callable
    status: str = "SERVING"
    needs: set = field(default_factory=set)
    # A part of the message with which the check of the cluster fails, or None if it passes.
    check: str | None = None
    alerts: set = field(default_factory=set)
    has_attached_jobs: bool = True
    # A message that each attached job must print.
    notice: str = ""
    status_afterward: str = "SERVING"

    @property
    def jobs_run(self):
        return self.status == "SERVING"


UNHEALTHY = "RemudaUnhealthy"
UNABLE = "RemudaPoolUnableToServe"
ROWS = [
    Row(low_disk, check="DISK_LOW", alerts={UNHEALTHY}),
    Row(isolated_replica, check="NO_SPARE", alerts={UNHEALTHY}),
    Row(isolated_leader, check="NO_SPARE", alerts={UNHEALTHY}),
    Row(broken_link_between_followers, check="the link between replicas", alerts={UNHEALTHY}),
    Row(all_disks_low, "UNABLE", {"REPLICAS_FULL"}, check="DISK_LOW", alerts={UNHEALTHY, UNABLE}),
    Row(
        refused_callbacks,
        "UNABLE",
        {"POOL_OUTAGE", "AGENT_UNREACHABLE"},
        alerts={UNABLE, "RemudaPoolOutage", "RemudaPoolDegraded"},
        has_attached_jobs=False,
        status_afterward="DEGRADED",
    ),
    Row(
        host_outage,
        "UNABLE",
        {"NO_WORKERS", "AGENT_SILENT"},
        alerts={UNABLE, "RemudaWorkersLost"},
        notice="is silent; keeping the lease",
        status_afterward="DEGRADED",
    ),
]


def pool_status(needs):
    return json.loads(needs.stdout or "{}").get("verdicts", [{}])[0].get("status")


def disagreements(row, cluster, prometheus):
    """Reads every signal, and returns those that differ from the row, with their values."""

    def labels(query, label):
        return {series["metric"][label] for series in prometheus.get("query", query=query)["result"]}

    needs = cluster.try_run("needs", "-o", "json")
    kinds = {need["kind"] for need in json.loads(needs.stdout or "{}").get("needs", [])}
    alerts = labels('ALERTS{alertname=~"Remuda(Pool.*|Workers.*|NoLeader|Unhealthy)"}', "alertname")
    signals = {
        "status": (pool_status(needs), row.status),
        "metric": (labels("remuda_pool_status > 0", "status"), {row.status}),
        "needs": ((kinds, needs.returncode), (row.needs, 10)),
        "alerts": (alerts, row.alerts),
    }

    signals["no leader"] = (labels('remuda_health{check="NO_LEADER"} > 0', "instance"), set())

    # The balancer chooses each replica in turn. Through an isolated replica alone, only the exit status can agree.
    routes = {f"the balancer, call {number}": PASSTHROUGH for number in REPLICAS}
    routes |= {f"replica {number}": endpoint for number, endpoint in PREFERRING.items()}
    for name, endpoint in routes.items():
        check = cluster.try_run("--endpoints", endpoint, "cluster", "status", "--check")
        is_isolated = row.check == "NO_SPARE" and endpoint != PASSTHROUGH and "has no leader" in check.stderr
        verdict = (check.returncode, is_isolated or (row.check or "") in check.stderr)
        signals[f"check through {name}"] = (verdict, (0 if row.check is None else 10, True))
    return {name: actual for name, (actual, expected) in signals.items() if actual != expected}


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.mishap.__name__)
def test_signals_agree_with_what_jobs_meet(row):
    def signals_agree():
        wrong = disagreements(row, cluster, prometheus)
        print("signals that disagree:", wrong)
        return not wrong

    with private_cluster(MishapCluster()) as cluster:
        admins = [f"{BALANCER}:741{number}" for number in REPLICAS]
        prometheus = Prometheus(cluster, cluster.ca, admins, agents=[], scheme="http")
        attached = [job.says("started") for job in cluster.start_jobs("attached", 60)] if row.has_attached_jobs else []

        with row.mishap(cluster):
            until(signals_agree, 2 * TIMEOUT, "all signals to agree")
            for number in range(JOBS_PER_CLIENT if row.jobs_run else 1):
                assert finish(cluster.start_jobs(f"job-{number}", 60 if row.jobs_run else 1)) == [row.jobs_run] * 2
            until(signals_agree, TIMEOUT, "all signals to agree after the jobs")

        assert all(finish(attached))
        assert all(row.notice in job.log.read_text() for job in attached)

        until(lambda: pool_status(cluster.try_run("needs", "-o", "json")) == row.status_afterward, TIMEOUT, "recovery")
        until(lambda: cluster.try_run("cluster", "status", "--check").returncode == 0, TIMEOUT, "a healthy cluster")
        assert finish(cluster.start_jobs("afterward", 60)) == [True, True]
