"""Times long lists, and the commands that find one worker or job by its name."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from case import Action, Case
from cluster import Cluster
from remuda.v1.lease_pb2 import AcquireWorkerRequest, AcquireWorkerResponse
from remuda_testbed.wait import until

RETURNS = (10_000, 100_000)
# The history also holds the first cleaning of each simulated worker, which has no job.
JOBS_IN_FULL_HISTORY = 99_000
WORKERS = (1_000, 10_000)
COMMAND_LINE = "Command line"


def list_lines(cluster: Cluster, arguments: str, count: int) -> Action:
    """Return an action that times a command, and checks that it lists `count` records below its header."""
    return cluster.timed(f"remuda {arguments} --last {count} | wc -l | grep -x {count + 1}")


def history_cases() -> Iterator[Case]:
    """Yield the cases that compare the list of returns with that of jobs, as the history fills."""
    with Cluster(is_secure=False, workers=1) as cluster:
        stored = 0
        for count in RETURNS:
            cycles = ["bench", "--stream", "--keep", "--clients=256", "--duration=1h", f"--count={count - stored}"]
            cluster.run(*cycles, timeout=None)
            stored = count

            returns = list_lines(cluster, "returns list", count)
            jobs = list_lines(cluster, "jobs", min(count, JOBS_IN_FULL_HISTORY))
            yield Case(f"`returns list` of {count:,}", COMMAND_LINE, returns, "`jobs`", jobs, 3)


def fill(cluster: Cluster, workers: int) -> None:
    """Add a pool of simulated workers, and give each a job. The jobs are called `job-NUMBER`."""
    cluster.start("bench", "idle", "--keep", "--duration=1h", f"--workers={workers}", stdout=subprocess.DEVNULL)

    def find_pool() -> list[str]:
        pools = cluster.query("pool", "list")["pools"]
        return [pool["name"] for pool in pools if int(pool["workers"].get("available", 0)) == workers]

    (pool,) = until(find_pool, 300, "the simulated workers")

    def acquire(number: int) -> None:
        cluster.client.call(AcquireWorkerRequest(pool=pool, job_id=f"job-{number}"), AcquireWorkerResponse)

    with ThreadPoolExecutor(64) as threads:
        list(threads.map(acquire, range(workers)))


def name_cases() -> Iterator[Case]:
    """Yield the cases that compare a lookup in a large pool with the same lookup in a small one."""
    with Cluster(is_secure=False, workers=1) as small, Cluster(is_secure=False, workers=1) as large:
        for cluster, workers in zip((small, large), WORKERS, strict=True):
            fill(cluster, workers)

        for arguments in ["worker get simulated-7", "returns get simulated-7", "jobs job-7"]:
            name = f"`{arguments.rpartition(' ')[0]} NAME` among {WORKERS[1]:,}"
            ours, theirs = (cluster.timed(f"remuda {arguments}") for cluster in (large, small))
            yield Case(name, COMMAND_LINE, ours, f"Among {WORKERS[0]:,}", theirs, 1)


def cases() -> Iterator[Case]:
    """Yield the cases of this area."""
    yield from history_cases()
    yield from name_cases()
