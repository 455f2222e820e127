"""Times what a job's size costs the agent: the return after many files, a detached job's output, and later commands."""

import shutil
import time
from collections.abc import Iterator
from functools import partial

from case import Case
from cluster import Cluster

LEFTOVERS = {
    "20,000 files": "seq 20000 | xargs touch",
    "20,000 files in 200 directories": "seq 200 | xargs mkdir; seq 0 19999 | awk '{print $1 % 200 + 1 \"/\" $1}' | xargs touch",
    "200,000 files": "seq 200000 | xargs touch",
    "a file of 1 GB": "head -c 1GB /dev/zero > large",
}
DELETION_SECONDS = 1
"""How long the agent gets for its throttled deletion before the benchmark deletes the rest."""
EARLIER_COMMANDS = 2000


def finish_deletions(cluster: Cluster) -> None:
    """Return once no files await deletion, so that the next measurement is not disturbed."""
    deadline = time.monotonic() + DELETION_SECONDS
    while pending := list(cluster.data.glob("agent-1/workers/*/aside/*")):
        time.sleep(0.05)
        if time.monotonic() > deadline:
            shutil.rmtree(pending[0], ignore_errors=True)


def time_return(cluster: Cluster, script: str) -> float:
    """Run a job on the only worker, and time from its return until the next job has the worker."""
    with cluster.client.lease(wait=60) as worker:
        worker.run(["sh", "-ec", script], check=True)
        start = time.perf_counter()
    with cluster.client.lease(wait=60) as worker:
        seconds = time.perf_counter() - start
        assert not worker.run(["sh", "-ec", "ls -A $REMUDA_FOLDERS"], capture_output=True, check=True).stdout
    finish_deletions(cluster)
    return seconds


def return_cases(cluster: Cluster, place: str, prefix: str) -> Iterator[Case]:
    """Yield the returns after jobs that run `prefix` and then leave files."""
    for name, script in LEFTOVERS.items():
        ours, empty = (partial(time_return, cluster, prefix + it) for it in (script, "true"))
        yield Case(f"Return after {name} in {place}", "Python", ours, "An empty job", empty, target=2)


def cases() -> Iterator[Case]:
    """Yield all cases."""
    with Cluster(is_secure=False, workers=1) as cluster:
        yield from return_cases(cluster, "the job's directory", "")

        write = "head -c 1GB /dev/zero"
        detached = cluster.timed(f"remuda logs -f --tail 0 $(remuda run -d --wait 1m -- {write}) > /dev/null")
        attached = cluster.timed(f"remuda run --wait 1m -- {write} > /dev/null")
        yield Case("A detached job prints 1 GB", "`remuda run`", detached, "An attached job", attached, target=2)

        cluster.bash("mkdir work; remuda pool update default --set \"cleaning.folders=['$PWD/work/{worker}']\"")
        yield from return_cases(cluster, "`folders`", 'cd "$REMUDA_FOLDERS"; ')

    with (
        Cluster(is_secure=False, workers=2) as cluster,
        cluster.client.lease(wait=60) as old,
        cluster.client.lease(wait=60) as new,
    ):
        for _ in range(EARLIER_COMMANDS):
            old.run(["true"], check=True)
        later, first = (partial(worker.run, ["true"], check=True) for worker in (old, new))
        yield Case(
            f"A command after {EARLIER_COMMANDS:,} others", "Python", later, "A lease's first ones", first, target=1
        )
