"""Times a job's standard input and output."""

import subprocess
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from case import Case
from cluster import ENTER, Cluster, clusters

MEGABYTES = (10, 300)
LINES = (500, 5000)


def write_lines(start: Any, count: int) -> float:  # noqa: ANN401
    """Start `wc -l` with a function like `Popen`, and time writing single lines to it."""
    began = time.perf_counter()
    with start(["wc", "-l"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as process:
        for number in range(count):
            process.stdin.write(f"line {number}\n")
        process.stdin.close()
        assert int(process.stdout.read()) == count
    return time.perf_counter() - began


def capture(run: Any, size: int) -> None:  # noqa: ANN401
    """Capture `size` bytes of output with a function like `subprocess.run`."""
    assert len(run(["head", "-c", str(size), "/dev/zero"], capture_output=True, check=True).stdout) == size


def feed(run: Any, data: bytes) -> None:  # noqa: ANN401
    """Pass input to a command with a function like `subprocess.run`."""
    assert int(run(["wc", "-c"], input=data, capture_output=True, check=True).stdout) == len(data)


def command_line_cases(cluster: Cluster) -> Iterator[Case]:
    """Yield the cases that compare the command line with a local pipe."""
    for megabytes in MEGABYTES:
        write, check = f"head -c {megabytes}MB /dev/zero", f"grep -x {megabytes}000000"
        baseline = ("A pipe", cluster.timed(f"{write} | wc -c | {check}"))
        for interface, start in [("`remuda run`", "remuda run"), ("`remuda enter`", f"job=$RANDOM; {ENTER}")]:
            output = cluster.timed(f"{start} -- {write} | wc -c | {check}")
            yield Case(f"Output of {megabytes} MB", cluster.label(interface), output, *baseline)
        given = cluster.timed(f"{write} | remuda run -- wc -c | {check}")
        yield Case(f"Input of {megabytes} MB", cluster.label("`remuda run`"), given, *baseline)


def python_cases(cluster: Cluster) -> Iterator[Case]:
    """Yield the cases that compare the Python client with `subprocess`."""
    python = cluster.label("Python")
    with cluster.client.lease(wait=60) as worker:
        for megabytes in MEGABYTES:
            size = megabytes * 10**6
            ours, theirs = (partial(capture, run, size) for run in (worker.run, subprocess.run))
            yield Case(f"Output of {megabytes} MB", python, ours, "`subprocess.run`", theirs)
            data = bytes(size)
            ours, theirs = (partial(feed, run, data) for run in (worker.run, subprocess.run))
            yield Case(f"Input of {megabytes} MB", python, ours, "`subprocess.run`", theirs)
        for count in LINES:
            remote, local = (partial(write_lines, start, count) for start in (worker.start, subprocess.Popen))
            yield Case(
                f"Write {count:,} lines", python, remote, "`Popen`", local, target=5 if count == LINES[-1] else None
            )


def cases() -> Iterator[Case]:
    """Yield all cases, without and with TLS."""
    for cluster in clusters():
        yield from command_line_cases(cluster)
        yield from python_cases(cluster)
