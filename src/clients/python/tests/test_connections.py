"""Tests the connection pool, which keeps long-running calls from blocking others."""

import asyncio
import threading
from types import SimpleNamespace

import pytest
from fake import Replica, grant

from remuda import _connections, aio
from remuda._connections import Channels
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
