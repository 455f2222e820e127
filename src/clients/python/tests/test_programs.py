"""Tests the client in whole programs that use threads, fork or exit."""

import asyncio
import subprocess
import sys

import pytest

from remuda import aio

pytestmark = pytest.mark.usefixtures("cluster")


def run_program(program, *args, status=0):
    """Run a Python program, check its exit status, and return its standard output followed by its standard error."""
    done = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, *args],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == status, done.stderr
    return done.stdout + done.stderr


@pytest.mark.skipif((3, 12) <= sys.version_info < (3, 12, 2), reason="this Python starts no threads after the main one")
def test_client_works_in_a_thread_that_outlives_the_main_thread(tmp_path):
    program = """
import asyncio, sys, threading

import remuda
from remuda import aio

here = threading.main_thread()

def use():
    here.join()
    with remuda.connect() as client, client.lease(wait=60) as worker:
        worker.run("echo one; sleep 0.1; echo two", shell=True)
        worker.run(["cat"], stdin=open(sys.argv[1]))
        with worker.start(["echo", "three"]) as process:
            process.wait()

async def use_too():
    async with aio.connect() as client, client.lease(wait=60) as worker:
        await worker.run(["echo", "four"])

def work():
    use()
    asyncio.run(use_too())

threading.Thread(target=work).start()
"""
    (tmp_path / "file").write_text("file\n")
    assert run_program(program, tmp_path / "file").split() == ["one", "two", "file", "three", "four"]


def test_atexit_handler_can_use_a_client():
    program = """
import atexit, remuda

client = remuda.connect()
held = []

@atexit.register
def end():
    with held.pop() as worker:
        print(worker.run("exit 3", shell=True).returncode)

held.append(client.lease(wait=60))
"""
    assert run_program(program) == "3\n"


def test_call_after_shutdown_raises_an_error():
    program = """
import atexit

atexit.register(lambda: client.workers())
import remuda
client = remuda.connect()
client.workers()
"""
    assert "RuntimeError: the process is exiting and remuda has already shut down" in run_program(program)


def test_forked_children_can_use_a_client_that_has_made_no_call():
    program = """
import os, remuda

client = remuda.connect()
for _ in range(3):
    if not os.fork():
        with client.lease(wait=60) as worker:
            worker.run(["echo", "forked"])
        os._exit(0)
print([os.wait()[1] for _ in range(3)])
"""
    assert run_program(program) == "forked\n" * 3 + "[0, 0, 0]\n"


@pytest.mark.parametrize("call", ["remuda.connect().workers()", "asyncio.run(use())"])
def test_call_in_a_child_forked_after_use_recommends_spawn(call):
    program = f"""
import asyncio, os, sys, remuda
from remuda import aio

client = remuda.connect()
client.workers()

async def use():
    async with aio.connect() as other:
        await other.workers()

if os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
{call}
"""
    output = run_program(program, status=1)
    assert "RuntimeError: this process was forked from one that used remuda: use the `spawn` start method" in output
    assert "never awaited" not in output


@pytest.mark.parametrize("call", ["remuda.connect().workers()", "asyncio.run(aio.connect().workers())"])
def test_gevent_error_explains_how_to_patch(call):
    program = f"""
import asyncio, threading

try:
    from gevent import monkey
    monkey.patch_all()
except ImportError:
    # Imitate how gevent patches the threading module.
    get_ident = threading.get_ident
    threading.get_ident = lambda: get_ident()

import remuda
from remuda import aio
{call}
"""
    output = run_program(program, status=1)
    assert "call `gevent.monkey.patch_all(thread=False, select=False)`" in output
    assert "never awaited" not in output


def test_exit_with_open_processes_prints_nothing():
    program = """
import subprocess, remuda

worker = remuda.connect().lease(wait=60)
process = worker.start(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
process.stdin.write(b"kept back")
other = worker.start(["yes"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
other.stdout.fileno(), other.stdin.fileno()
worker.start(["no-such-program"])
worker.give_back()
"""
    assert not run_program(program)


def test_subprocess_with_preexec_fn_works_while_a_client_is_open():
    program = """
import os, subprocess, remuda

before = dict(os.environ)
client = remuda.connect()
client.workers()
assert os.environ == before
for _ in range(60):
    subprocess.run(["true"], preexec_fn=os.getpid, check=True)
client.workers()
"""
    assert not run_program(program)


def test_client_can_be_pickled_but_a_worker_cannot(tmp_path):
    program = """
import pickle, sys
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import remuda

def use(client, number):
    with client.lease(wait=60) as worker:
        return worker.run(["echo", str(number)], capture_output=True, text=True).stdout

if __name__ == "__main__":
    with remuda.connect(holder="me") as client, client.lease(wait=60) as worker:
        with ProcessPoolExecutor(2, get_context("spawn")) as processes:
            print(*processes.map(use, [client] * 3, range(3)))
        pickle.dumps(worker)
"""
    (tmp_path / "program.py").write_text(program)
    done = subprocess.run(
        [sys.executable, tmp_path / "program.py"], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.stdout.split() == ["0", "1", "2"], done.stderr
    assert "TypeError: a worker can only be used in the process that leased it" in done.stderr


def test_a_client_is_used_in_one_event_loop_after_another():
    client = aio.connect()

    async def use():
        async with client.lease(wait=60) as worker:
            return (await worker.run(["echo", "used"], capture_output=True)).stdout

    async def use_elsewhere():
        await client.workers()
        await asyncio.to_thread(asyncio.run, client.workers())

    assert [asyncio.run(use()) for _ in range(2)] == [b"used\n"] * 2
    with pytest.raises(RuntimeError, match="another event loop: create one client per loop"):
        asyncio.run(use_elsewhere())
