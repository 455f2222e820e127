"""A forked child exits normally, and leaves its parent's connections, commands and leases alone."""

import os
import signal
import subprocess
import sys
from textwrap import indent

import pytest

pytestmark = pytest.mark.usefixtures("cluster")

TIMEOUT = 60

# Whether gRPC deadlocks in a child depends on what its threads were doing at the fork. To make the tests deterministic, this
# prelude reports every attempt by a child to destroy or cancel one of gRPC's objects.
PRELUDE = """
import asyncio, atexit, gc, multiprocessing, os, subprocess, sys

import grpc.aio._call, grpc.aio._channel
import remuda
from remuda import aio

def report_in_child(cls, name):
    # The wrapper has globals of its own, so that gRPC's classes do not keep the program's variables alive.
    scope = {"original": getattr(cls, name), "getpid": os.getpid, "parent": os.getpid(), "write": os.write}
    scope["message"] = f"the child called {cls.__name__}.{name}\\n".encode()
    wrapper = "lambda *args: (getpid() == parent or write(2, message)) and original(*args)"
    setattr(cls, name, eval(wrapper, scope))

report_in_child(grpc.aio._channel.Channel, "__del__")
report_in_child(grpc.aio._channel.Channel, "_close")
report_in_child(grpc.aio._call.Call, "__del__")
report_in_child(grpc.aio._call.Call, "_cancel")

def fork():
    '''Return True in the child. In the parent, wait for the child and print its exit status.'''
    if pid := os.fork():
        print("status", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
        return False
    atexit.register(print, "atexit")
    return True
"""

CLIENTS = {
    "open": "client = remuda.connect(); client.workers()",
    "closed": "client = remuda.connect(); client.workers(); client.close()",
    "dropped": "gc.set_threshold(0); client = remuda.connect(); client.workers(); client.cycle = client; client = None",
    "watching": "client = remuda.connect().events(since=1); client.next()",
    "asyncio": "client = aio.connect(); asyncio.run(client.workers())",
    "asyncio closed": "client = aio.connect(); asyncio.run(client.workers()); asyncio.run(client.close())",
}


def run(program, *args):
    """Run a program after the prelude, and return its lines of output. It must succeed without writing to stderr."""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PRELUDE + program, *args]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes, start_new_session=True) as process:
        try:
            output, errors = process.communicate(timeout=TIMEOUT)
        except BaseException:
            # Also kill a child that hangs.
            os.killpg(process.pid, signal.SIGKILL)
            raise
    assert (process.returncode, errors) == (0, "")
    return output.splitlines()


@pytest.mark.parametrize("cleanup", ["pass", "del client; gc.collect()"])
@pytest.mark.parametrize("client", CLIENTS)
def test_child_exits_normally_without_destroying_grpc_objects(client, cleanup, tmp_path):
    program = f"""
{CLIENTS[client]}
if fork():
    {cleanup}
    unflushed = open(sys.argv[1], "w")
    unflushed.write("file")
    print("output")
    sys.exit(7)
"""
    assert run(program, tmp_path / "file") == ["output", "atexit", "status 7"]
    assert (tmp_path / "file").read_text() == "file"


def test_child_that_leaves_with_blocks_does_not_affect_the_parent():
    program = """
with remuda.connect() as client, client.lease_all(1, wait=60) as workers, workers[0] as worker:
    events = client.events(since=1)
    events.next()
    with worker.start(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdin.write(b"buffered")
        try:
            if fork():
                sys.exit(7)
        finally:
            events.close()
        print(process.communicate()[0].decode(), process.returncode)
    worker.run(["true"], check=True)
"""
    assert run(program) == ["atexit", "status 7", "buffered 0"]


def test_child_that_leaves_async_with_blocks_does_not_affect_the_parent():
    program = """
async def main():
    async with aio.connect() as client, client.lease_all(1, wait=60) as workers, workers[0] as worker:
        async with await worker.start(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            await process.write("before\\n")
            await process.readline()
            if fork():
                sys.exit(7)
            print((await process.communicate(b"after"))[0].decode(), process.returncode)
        await worker.run(["true"], check=True, capture_output=True)

asyncio.run(main())
"""
    assert run(program) == ["atexit", "status 7", "after 0"]


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
def test_multiprocessing_can_fork_while_a_worker_is_leased(api):
    children = """
process = context.Process(target=lambda: sys.exit(drop_clients(7)))
process.start()
process.join()
with context.Pool(2) as pool:
    print(process.exitcode, pool.map(drop_clients, range(3)))
"""
    blocking = f"""
with remuda.connect() as client, client.lease(wait=60) as worker:
{indent(children, "    ")}
    worker.run(["true"], check=True)
"""
    with_asyncio = f"""
async def main():
    async with aio.connect() as client, client.lease(wait=60) as worker:
{indent(children, "        ")}
        await worker.run(["true"], check=True)

asyncio.run(main())
"""
    program = """
context = multiprocessing.get_context("fork")
clients = [remuda.connect()]
clients[0].workers()

def drop_clients(result):
    clients.clear()
    gc.collect()
    return result
"""
    assert run(program + (blocking if api == "blocking" else with_asyncio)) == ["7 [0, 1, 2]"]


def test_child_cannot_use_an_inherited_worker():
    program = """
async def main():
    async with aio.connect() as client, client.lease(wait=60) as worker:
        async with await worker.start(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            def use():
                for call in (worker.give_back, process.wait, process.readline, lambda: worker.run(["true"])):
                    try:
                        asyncio.run(call())
                    except RuntimeError as error:
                        print(error)

            child = multiprocessing.get_context("fork").Process(target=use)
            child.start()
            child.join()
        await worker.run(["true"], check=True)

asyncio.run(main())
"""
    assert run(program) == ["this process was forked from one that used remuda: use the `spawn` start method"] * 4
