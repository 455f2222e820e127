"""Tests the connection pool, which keeps long-running calls from blocking others."""

import asyncio
import threading
from types import SimpleNamespace

import grpc
import pytest
from fake import HEADER, Refusal, Replica, grant, renew

import remuda
from remuda import _connections, _lease, aio
from remuda._connections import Channels
from remuda.v1.event_pb2 import Event, WatchEventsResponse
from remuda.v1.worker_pb2 import ListWorkersResponse
from remuda_testbed import until

# The number of concurrent calls that the fake replica allows on one connection.
STREAMS = 4


@pytest.fixture
def small_limits(monkeypatch):
    """Lower the pool's limits, so that a few calls reach them."""
    monkeypatch.setattr(_connections, "CALLS_PER_CONNECTION", STREAMS)
    monkeypatch.setattr(_connections, "MAX_CONNECTIONS", 3)


@pytest.mark.usefixtures("small_limits")
def test_waiting_acquires_can_exceed_the_stream_limit_of_one_connection():
    free, wanted = threading.Event(), 2 * STREAMS + 1

    def acquire(request, before):
        assert free.wait(60)
        return grant(request, before)

    async def lease_all(client):
        async def lease():
            await (await client.lease(wait=60)).give_back()

        waiting = [asyncio.create_task(lease()) for _ in range(wanted)]
        await asyncio.to_thread(until, lambda: len(replica.requests["AcquireWorker"]) == wanted)
        # The waiting acquires must not block other calls either.
        await client.workers()
        free.set()
        await asyncio.gather(*waiting)

    async def run():
        async with aio.connect(replica.endpoint, fixed=True) as client:
            try:
                await lease_all(client)
            finally:
                free.set()
            return [each.calls for connections in client._cluster.channels._open.values() for each in connections]

    with Replica(streams=STREAMS, AcquireWorker=acquire, ListWorkers=[ListWorkersResponse()]) as replica:
        calls = asyncio.run(run())
    assert len(calls) > 3
    assert not any(calls), "a finished call is still counted as in flight"


def test_connections_with_bulk_data_have_a_longer_ping_timeout(monkeypatch):
    timeouts = []

    def open_connection(_peer, _roots, options):
        timeouts.append(dict(options).get("grpc.http2.ping_timeout_ms"))
        return SimpleNamespace(calls=0)

    async def run():
        for purpose in ("leases", "waits", "others", "watches"):
            channels.get("127.0.0.1:1", purpose)
        await channels.agent("http://127.0.0.1:2")
        channels.dedicated("127.0.0.1:1")
        channels.relayed("127.0.0.1:2", "127.0.0.1:3", b"")

    channels = Channels()
    monkeypatch.setattr(_connections, "_open_connection", open_connection)
    asyncio.run(run())
    assert timeouts == [3_000] * 3 + [20_000] * 4


@pytest.mark.usefixtures("small_limits")
def test_connections_are_opened_on_demand_up_to_the_limit():
    async def run():
        channels = Channels()
        for number in range(1, 5 * STREAMS + 1):
            channels.get("127.0.0.1:1", "waits").connection.calls += 1
            connections = channels._open["127.0.0.1:1", "waits", None]
            assert len(connections) == min((number + STREAMS - 1) // STREAMS, 3)
        assert [each.calls for each in connections] == [7, 7, 6]
        assert channels.get("127.0.0.1:1", "leases").connection.calls == 0
        await channels.close()

    asyncio.run(run())


class Balancer(Replica):
    """Acts like a load balancer whose first connections lead to a faulty replica."""

    def __init__(self, code="UNAVAILABLE", reason="NO_LEADER", **scripts):
        super().__init__(**scripts)
        self.code = code
        self.reason = reason
        self.first_peers = {}
        self.peers = set()

    def respond(self, name, request, context):
        if name in ("ListWorkers", "WatchEvents"):
            self.peers.add(context.peer())
            if self.first_peers.setdefault(name, context.peer()) == context.peer():
                context.set_trailing_metadata(Refusal(self.code, self.reason).trailer)
                context.abort(grpc.StatusCode[self.code], "this replica is faulty")
        return super().respond(name, request, context)


def test_calls_and_watches_leave_a_connection_that_stays_without_a_leader(monkeypatch):
    monkeypatch.setattr(_connections, "UNAVAILABLE_TIMEOUT", 0.2)
    message = WatchEventsResponse(header=HEADER, events=[Event(revision=9)], resume_token="next")

    async def run():
        async with aio.connect(balancer.endpoint) as client:
            assert await client.workers() == []
            assert (await client.events(since="start").next()).revision == 9

    with Balancer(ListWorkers=[ListWorkersResponse(header=HEADER)], WatchEvents=[message]) as balancer:
        asyncio.run(run())
    assert len(balancer.peers) == 4


@pytest.mark.parametrize(
    ("code", "reason"),
    [("RESOURCE_EXHAUSTED", "DISK_LOW"), ("UNIMPLEMENTED", "UNKNOWN_METHOD"), ("UNAVAILABLE", "NO_QUORUM")],
)
def test_error_about_one_replica_is_retried_on_a_new_connection(monkeypatch, code, reason):
    monkeypatch.setattr(_connections, "UNAVAILABLE_TIMEOUT", 0.2)

    async def run():
        async with aio.connect(balancer.endpoint) as client:
            assert await client.workers() == []

    with Balancer(code, reason, ListWorkers=[ListWorkersResponse(header=HEADER)]) as balancer:
        asyncio.run(run())
    assert len(balancer.peers) == 2


def test_a_connection_is_replaced_only_after_a_long_time_without_a_leader(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(_connections, "time", clock)
    now = 0.0

    async def fail_after_timeout(channels):
        nonlocal now
        link = channels.get("127.0.0.1:1")
        now += _connections.UNAVAILABLE_TIMEOUT
        await channels.record_unavailable(link)
        return link

    def is_closed(link):
        return link.channel.get_state() is grpc.ChannelConnectivity.SHUTDOWN

    async def run():
        channels = Channels()
        first = await fail_after_timeout(channels)
        first.connection.record_leader_contact()
        await fail_after_timeout(channels)
        assert channels.get("127.0.0.1:1") == first, "these were two short elections"

        with first.connection.count_call():
            await fail_after_timeout(channels)
            assert channels.get("127.0.0.1:1") != first
            assert not is_closed(first), "a call is still in flight"
        second = await fail_after_timeout(channels)
        assert is_closed(first)

        with second.connection.count_call():
            await fail_after_timeout(channels)
            await channels.close()
        assert is_closed(second)

    asyncio.run(run())


def test_only_the_first_few_replacements_are_left_at_once(monkeypatch):
    monkeypatch.setattr(_connections, "time", SimpleNamespace(monotonic=lambda: 0.0))

    async def is_replaced_after_an_error(channels):
        link = channels.get("127.0.0.1:1")
        await channels.record_unavailable(link)
        return channels.get("127.0.0.1:1") != link

    async def run():
        channels = Channels()
        channels.get("127.0.0.1:1").connection.unavailable_since = -_connections.UNAVAILABLE_TIMEOUT
        assert [await is_replaced_after_an_error(channels) for _ in range(7)] == [True] * 6 + [False]
        await channels.close()

    asyncio.run(run())


def test_waiting_acquire_repeats_its_first_renewal_until_its_own_deadline(monkeypatch):
    monkeypatch.setattr(_lease, "RENEWAL_TIMEOUT", 0.01)

    def renew_late(request, before):
        return Refusal("UNAVAILABLE", "NO_LEADER") if before < 8 else renew(request, before)

    with (
        Replica(RenewLeases=renew_late) as replica,
        remuda.connect(replica.endpoint) as client,
        client.lease(wait=60),
    ):
        assert len(replica.requests["AcquireWorker"]) == 1
