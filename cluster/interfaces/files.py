"""Times copies, project uploads and fetches."""

import random
import shutil
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import remuda
from case import Case
from cluster import Cluster, clusters

# Each tree's name, number of files, and largest size of a file.
TREES = [("2,000 files", 2000, 8000), ("20,000 files", 20_000, 8000), ("One file of 200 MB", 1, 200 * 10**6)]


def create_tree(top: Path, count: int, size: int) -> None:
    """Create files that compress to about half their size, 40 to a directory."""
    shutil.rmtree(top, ignore_errors=True)
    numbers = random.Random(count)
    for number in range(count):
        path = top / str(number // 1000) / str(number // 40) / f"{number}.txt"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(numbers.randbytes((size if count == 1 else numbers.randrange(size)) // 2).hex())


def upload(worker: remuda.Worker, tree: Path) -> float:
    """Time an upload to a new directory."""
    worker.run(["rm", "-rf", "tree"], check=True)
    start = time.perf_counter()
    worker.upload(tree, "tree")
    return time.perf_counter() - start


def download(worker: remuda.Worker, target: Path) -> float:
    """Time a download to a new directory."""
    shutil.rmtree(target, ignore_errors=True)
    start = time.perf_counter()
    worker.download("tree", target)
    return time.perf_counter() - start


def copy_cases(cluster: Cluster, name: str) -> Iterator[Case]:
    """Yield the cases that copy the directory `tree` under a lease."""
    empty = "rm -rf copy; mkdir copy"
    tar = ("`tar` through a pipe", cluster.timed("tar c tree | tar x -C copy", empty))
    with cluster.client.lease(wait=60) as worker:
        worker.save(cluster.directory / "lease.json")
        cp, run = "remuda cp --lease-file ../lease.json", "remuda exec --lease-file ../lease.json"

        up = cluster.timed(f"cd copy; {cp} ../tree :", f"{empty}; cd copy; {run} -- rm -rf tree")
        yield Case(f"{name}, upload", cluster.label("`remuda cp`"), up, *tar)
        yield Case(
            f"{name}, upload", cluster.label("Python"), partial(upload, worker, cluster.directory / "tree"), *tar
        )

        down = cluster.timed(f"cd copy; {cp} :tree .", empty)
        yield Case(f"{name}, download", cluster.label("`remuda cp`"), down, *tar)
        yield Case(
            f"{name}, download", cluster.label("Python"), partial(download, worker, cluster.directory / "copy"), *tar
        )
        fetch = cluster.timed(f"cd copy; {run} --fetch tree -- true", empty)
        yield Case(f"{name}, download", cluster.label("`--fetch`"), fetch, "`remuda cp`", down, target=1.3)


def project_cases(cluster: Cluster, name: str) -> Iterator[Case]:
    """Yield the cases that send the directory `tree` as a project."""
    interface, run, update = cluster.label("`remuda run .`"), "remuda run --pool default/w-1 tree", "cp -au tree/. copy"
    idle = "remuda run --pool default/w-1 --wait-clean -- true"
    first = cluster.timed(f"{run} --no-cache -- true", f"rm -rf cache; {idle}")
    yield Case(f"{name}, first upload", interface, first, "`cp -au`", cluster.timed(update, "rm -rf copy"))
    yield Case(
        f"{name}, unchanged", interface, cluster.timed(f"{run} -- true", idle), "`cp -au`", cluster.timed(update)
    )


def cases() -> Iterator[Case]:
    """Yield all cases. With TLS, only the large inputs are measured."""
    for cluster in clusters(workers=1):
        for name, count, size in TREES[cluster.is_secure :]:
            create_tree(cluster.directory / "tree", count, size)
            yield from copy_cases(cluster, name)
            yield from project_cases(cluster, name)
