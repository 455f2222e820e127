"""Lease reusable workers, run jobs on them, and return them clean.

    with remuda.connect() as client, client.lease("default", wait=60) as worker:
        worker.run(["make", "test"], timeout=600, check=True)

`remuda.aio` has the same for asyncio.
"""

from remuda import _release
from remuda._blocking import Client, Events, Process, Worker, Workers
from remuda.errors import Error, Interrupted, JobKeyFenced, LeaseLost, NoAvailableWorker, Unavailable

__all__ = [
    "Client",
    "Error",
    "Events",
    "Interrupted",
    "JobKeyFenced",
    "LeaseLost",
    "NoAvailableWorker",
    "Process",
    "Unavailable",
    "Worker",
    "Workers",
    "connect",
]

__version__ = _release.VERSION

connect = Client
