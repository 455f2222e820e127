"""Operations that were cancelled in one event loop must not cause errors in another once the first has closed.

gRPC has one completion queue per process, so each test runs a program of its own.
"""

import socket
import subprocess
import sys
import threading

import pytest
from fake import Replica

from remuda.v1.worker_pb2 import ListWorkersResponse

PRELUDE = """
import asyncio, sys, time
import remuda
from remuda import aio

healthy, stalled = sys.argv[1:]

async def cancel_call(client):
    call = asyncio.create_task(client.workers())
    await asyncio.sleep(0.1)
    call.cancel()
    await asyncio.wait([call])

async def close_during_call():
    async with aio.connect(stalled, fixed=True) as client:
        await cancel_call(client)
"""


def stderr_of(program, stalled):
    """Run a program after the prelude. `stalled` is the endpoint at which its calls hang."""
    with Replica(ListWorkers=[ListWorkersResponse()]) as healthy:
        command = [sys.executable, "-c", PRELUDE + program, healthy.endpoint, stalled]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    return result.stderr


@pytest.fixture
def stalled_replica():
    finished = threading.Event()
    with Replica(streams=20, ListWorkers=lambda *_: finished.wait(60) and ListWorkersResponse()) as replica:
        yield replica
        finished.set()


def test_closing_a_client_leaves_no_cancelled_call_for_the_next_loop(stalled_replica):
    program = """
other = aio.connect(healthy, fixed=True)
asyncio.run(other.workers())
for _ in range(30):
    # Unlike `asyncio.run`, this gives the loop few spare iterations in which gRPC might finish by chance.
    loop = asyncio.new_event_loop()
    loop.run_until_complete(close_during_call())
    loop.close()
asyncio.run(other.workers())
"""
    errors = stderr_of(program, stalled_replica.endpoint)
    assert not errors, errors


def test_blocking_client_ignores_a_connection_attempt_that_outlives_its_loop():
    program = """
with remuda.connect(healthy, fixed=True) as blocking:
    blocking.workers()
    unclosed = aio.connect(stalled, fixed=True)
    asyncio.run(cancel_call(unclosed))
    # The connection attempt times out after a second.
    time.sleep(1.5)
    blocking.workers()
"""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        errors = stderr_of(program, f"127.0.0.1:{silent.getsockname()[1]}")
    assert not errors, errors


def test_background_loop_still_reports_other_errors():
    program = """
from remuda._loop import LOOP, wait

closed = asyncio.new_event_loop()
closed.close()
LOOP.get().call_soon_threadsafe(closed.call_soon, print)
wait(asyncio.sleep(0))
"""
    assert "Event loop is closed" in stderr_of(program, "")
