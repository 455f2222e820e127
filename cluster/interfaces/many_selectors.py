"""Times acquires, metrics and statistics with many different selectors, in pools of simulated hosts."""

import itertools
import os
import threading
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import Message

from case import Case
from cluster import Cluster
from remuda.v1 import agent_pb2, lease_pb2, pool_pb2
from remuda_testbed.wait import until

POOL = "pools/fleet"
HOSTS_PER_AGENT = 1_000
BURST = 256
# These sort before `host`, and hold for every worker.
MORE_REQUIREMENTS = "".join(f",!absent-{number}" for number in range(63))


class Fleet(Cluster):
    """A cluster with a pool of free lease-only workers, each of which has its own `host` label."""

    def __init__(self, hosts: int) -> None:
        """Start the cluster, and register the workers with the numbers below `hosts`."""
        super().__init__(is_secure=False, workers=1)
        leader = self.leader() - 1
        self._metrics_url = self.consoles[leader].replace("console/", "metrics")
        self._channel = self.enter_context(grpc.insecure_channel(self.endpoints[leader]))
        self._waiting: list[grpc.Future[bytes]] = []
        self.run("pool", "create", "fleet")

        self._heartbeats: list[agent_pb2.HeartbeatRequest] = []
        self._stopped = threading.Event()
        self.enter_context(ThreadPoolExecutor(1)).submit(self._send_heartbeats)
        self.callback(self._stopped.set)
        for first in range(0, hosts, HOSTS_PER_AGENT):
            self._join(range(first, first + HOSTS_PER_AGENT))

    def call(self, method: str, request: Message) -> "grpc.Future[bytes]":
        """Start a call, and return the future of its encoded response."""
        call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self._channel.unary_unary(f"/remuda.v1.{method}")
        return call.future(request.SerializeToString())

    def _send_heartbeats(self) -> None:
        while not self._stopped.wait(1):
            for beat in [self.call("AgentService/Heartbeat", request) for request in self._heartbeats]:
                # Heartbeats fail while the cluster stops. A session that is lost earlier makes the cases fail.
                beat.exception()

    def _join(self, hosts: range) -> None:
        agent = f"fleet-agent-{hosts.start}"
        workers = [
            agent_pb2.SessionWorker(name=f"{POOL}/workers/w-{host}", labels={"host": str(host)}) for host in hosts
        ]
        opening = agent_pb2.OpenSessionRequest(
            agent_id=agent, agent_key=os.urandom(32), incarnation=1, lease_only=True, workers=workers
        )
        session = agent_pb2.OpenSessionResponse.FromString(
            self.call("AgentService/OpenSession", opening).result()
        ).session
        self._heartbeats.append(agent_pb2.HeartbeatRequest(agent_id=agent, session=session))

        watch = agent_pb2.WatchAssignmentsRequest(agent_id=agent, session=session)
        call: grpc.UnaryStreamMultiCallable[bytes, bytes] = self._channel.unary_stream(
            "/remuda.v1.AgentService/WatchAssignments"
        )
        stream = call(watch.SerializeToString())
        assignments = (
            row for message in stream for row in agent_pb2.WatchAssignmentsResponse.FromString(message).assignments
        )
        reports = []
        for row in itertools.islice(assignments, len(hosts)):
            report = agent_pb2.ReportCleaningRequest(
                agent_id=agent, session=session, worker=row.worker, run=row.run.run
            )
            report.receipt.version, report.receipt.generation = 1, row.run.plan.generation
            report.receipt.steps.add(name="wipe", outcome="OUTCOME_DONE", observed=True)
            reports.append(self.call("AgentService/ReportCleaning", report))
        stream.cancel()
        assert all(agent_pb2.ReportCleaningResponse.FromString(report.result()).accepted for report in reports)

    def _start_acquire(self, selector: str, wait: int) -> "grpc.Future[bytes]":
        terms: dict[str, Any] = {"ttl": {"seconds": 3_600}, "wait": {"seconds": wait}}
        request = lease_pb2.AcquireWorkerRequest(pool=POOL, job_id=uuid.uuid4().hex, selector=selector, **terms)
        return self.call("LeaseService/AcquireWorker", request)

    def lease(self, selectors: Iterable[str]) -> None:
        """Lease a worker for each selector, all at once, and keep them."""
        for call in [self._start_acquire(selector, wait=0) for selector in selectors]:
            call.result()

    def enqueue(self, selectors: list[str]) -> None:
        """Leave an acquire waiting for each selector."""
        self._waiting += [self._start_acquire(selector, wait=3_600) for selector in selectors]
        until(
            lambda: self.metric('remuda_queue_length{pool="fleet"}') == len(self._waiting), what="the acquires to wait"
        )

    def metric(self, series: str) -> float:
        """Scrape the leader's metrics, and return the value of a series."""
        with urllib.request.urlopen(self._metrics_url) as response:
            lines = response.read().decode().splitlines()
        return next(float(line.split()[-1]) for line in lines if line.startswith(f"{series} "))

    def scrape(self) -> None:
        """Scrape the metrics, which must report missing workers."""
        assert self.metric('remuda_workers_missing{pool="fleet"}') > 0

    def stats(self) -> None:
        """Get the pool's statistics, which must report missing workers."""
        call = self.call("PoolService/GetPoolStats", pool_pb2.GetPoolStatsRequest(name=POOL, capacity=True))
        assert pool_pb2.GetPoolStatsResponse.FromString(call.result()).stats.shortages

    def slowest_write(self, meanwhile: Callable[[], None] | None = None) -> float:
        """Create and delete a pool 20 times, and return the seconds of the slowest pair. Repeat `meanwhile` until then."""

        def write() -> float:
            start = time.perf_counter()
            self.call("PoolService/CreatePool", pool_pb2.CreatePoolRequest(pool_id="brief")).result()
            self.call("PoolService/DeletePool", pool_pb2.DeletePoolRequest(name="pools/brief")).result()
            return time.perf_counter() - start

        with ThreadPoolExecutor(1) as writer:
            slowest = writer.submit(lambda: max(write() for _ in range(20)))
            while meanwhile and not slowest.done():
                meanwhile()
            return slowest.result()


def acquire_cases(hosts: int) -> Iterator[Case]:
    """Yield the cases that send a burst of acquires, and check that none of them causes an election."""
    with Fleet(hosts) as fleet:
        term = fleet.metric("remuda_raft_term")
        # The other acquires get the workers that became free first, so these hosts stay free.
        last_hosts = itertools.count(hosts - 1, -1)

        def lease(form: str) -> None:
            fleet.lease(form.format(next(last_hosts) if "=" in form else "") for _ in range(BURST))

        for name, form, shared in (
            ("`host=NAME`", "host={}", "host"),
            ("`host!=NAME`", "host!={}", "host"),
            ("64 requirements", "host={}" + MORE_REQUIREMENTS, "host" + MORE_REQUIREMENTS),
        ):
            title = f"{BURST} acquires with different selectors among {hosts:,} hosts, {name}"
            yield Case(title, "gRPC stubs", partial(lease, form), "One selector", partial(lease, shared), target=3)
            assert fleet.metric("remuda_raft_term") == term, "there was an election"


def statistics_cases(form: str) -> Iterator[Case]:
    """Yield the cases that estimate the missing workers of a busy pool, whose waiters have selectors of this form."""
    with Fleet(HOSTS_PER_AGENT) as many, Fleet(HOSTS_PER_AGENT) as few:
        for fleet, selectors in ((many, 1_000), (few, 100)):
            fleet.lease([""] * HOSTS_PER_AGENT)
            fleet.enqueue([form.replace("N", str(number)) for number in range(selectors)])

        for name, action in (("`/metrics`", Fleet.scrape), ("`GetPoolStats`", Fleet.stats)):
            title = f"1,000 waiting selectors `{form}`"
            yield Case(title, name, partial(action, many), "100 selectors", partial(action, few), target=12)
            during = partial(many.slowest_write, partial(action, many))
            yield Case(f"Slowest write during that, {title}", name, during, "Without reads", many.slowest_write)


def cases() -> Iterator[Case]:
    """Yield all cases."""
    yield from acquire_cases(20_000)
    yield from statistics_cases("host!=gone-N")
    yield from statistics_cases("host!=N")
