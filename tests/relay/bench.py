"""Compares relayed and direct copies of 1 GB, and reports their effect on the replicas. Run it with `make bench-relay`."""

import os
import re
import statistics
import subprocess
import threading
import time
from pathlib import Path

from private_cluster import REPLICAS, private_cluster

SIZE = 1_000_000_000
ROUNDS = 3


def resident_megabytes(cluster):
    statuses = (Path(f"/proc/{process.pid}/status").read_text() for process in cluster.replicas.values())
    return [int(re.search(r"VmRSS:\s+(\d+)", status)[1]) / 1000 for status in statuses]


def start_job(cluster, pool):
    job = cluster.command(
        "run", "--pool", pool, "--job", pool, "--ttl", "3s", "--", "sh", "-c", "echo; exec sleep 3600"
    )
    job.stdout.readline()
    return job


def timed_copy(cluster, prefix, *paths):
    """Returns the speed in MB/s, and the most memory in MB that a replica gained during the copy."""
    before = resident_megabytes(cluster)
    growth = [0.0]
    done = threading.Event()

    def sample():
        while not done.wait(0.05):
            growth.extend(now - then for now, then in zip(resident_megabytes(cluster), before, strict=True))

    sampler = threading.Thread(target=sample)
    sampler.start()
    began = time.monotonic()
    try:
        command = [*prefix, cluster.executable, "cp", *paths]
        subprocess.run(command, env=cluster.environment, cwd=cluster.directory, check=True)
        return SIZE / 1e6 / (time.monotonic() - began), max(growth)
    finally:
        done.set()
        sampler.join()


def main():
    # The default election timeouts and a short lease make any stall of a replica visible.
    with private_cluster(raft="") as cluster:
        with (cluster.directory / "payload").open("wb") as payload:
            payload.writelines(os.urandom(SIZE // 1000) for _ in range(1000))
        cluster.add_agent("office", "callbacks = true")
        jobs = [start_job(cluster, pool) for pool in ("ci", "office")]
        first_term = cluster.header()["term"]
        direct = [*cluster.inside, "env", f"REMUDA_ENDPOINTS={REPLICAS[1]}:7400"]
        results = {}
        for _ in range(ROUNDS):
            for route, prefix, job in (("direct", direct, "ci"), ("relayed", [], "ci"), ("callback", [], "office")):
                for direction, paths in (("upload", ("payload", f"{job}:")), ("download", (f"{job}:payload", "copy"))):
                    os.sync()
                    results.setdefault((direction, route), []).append(timed_copy(cluster, prefix, *paths))
                (cluster.directory / "copy").unlink()
                cluster.run("exec", job, "--", "rm", "payload")
        for (direction, route), rounds in sorted(results.items()):
            speeds, growths = zip(*rounds, strict=True)
            speed = f"{statistics.median(speeds):.0f} MB/s ({min(speeds):.0f} to {max(speeds):.0f})"
            print(f"{route} {direction}: {speed}; a replica's memory grew by at most {max(growths):.1f} MB")
        print(f"elections: {'none' if cluster.header()['term'] == first_term else 'at least one'}")
        print(f"leases with a TTL of 3 s: {'held' if all(job.poll() is None for job in jobs) else 'lost'}")


if __name__ == "__main__":
    main()
