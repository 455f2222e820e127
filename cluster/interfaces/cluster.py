"""Starts the cluster on which the cases with real agents run."""

import subprocess
import time
from collections.abc import Iterator
from typing import Any

import remuda
from case import Action
from remuda_testbed.dev import Dev

# The start of a command that leases a worker for the job `$job`, and enters it.
ENTER = "remuda enter $(remuda acquire --job $job --ttl 1m --wait 1m -o json | jq -r .lease.worker) --job $job"


class Cluster(Dev):
    """A `remuda dev` with three replicas and default settings, whose lines of shell can be timed."""

    def __init__(self, *, is_secure: bool, workers: int = 4) -> None:
        """Start the cluster, with TLS and accounts if `is_secure`."""
        super().__init__("--root=off", *["--secure"] * is_secure, replicas=3, workers=workers)
        self.is_secure = is_secure
        self.options: dict[str, Any] = {}
        if is_secure:
            self.options = {
                "ca": self.environment["REMUDA_CACERT"],
                "token_file": self.environment["REMUDA_TOKEN_FILE"],
            }
        self.client = self.enter_context(remuda.connect(",".join(self.endpoints), **self.options))

    def label(self, interface: str) -> str:
        """Return the name of an interface, as it is used on this cluster."""
        return f"{interface} with TLS" if self.is_secure else interface

    def bash(self, line: str) -> None:
        """Run a line in the cluster's directory, and fail if any command in it fails."""
        command = ["bash", "-eo", "pipefail", "-c", line]
        options: dict[str, Any] = {"cwd": self.directory, "env": self.environment, "stdin": subprocess.DEVNULL}
        result = subprocess.run(command, capture_output=True, check=False, **options)
        assert result.returncode == 0, result

    def timed(self, line: str, before: str = "") -> Action:
        """Return an action that runs `before`, and then times `line`."""

        def run() -> float:
            self.bash(before)
            start = time.perf_counter()
            self.bash(line)
            return time.perf_counter() - start

        return run


def clusters(workers: int = 4) -> Iterator[Cluster]:
    """Yield a cluster without TLS, and then one with it."""
    for is_secure in (False, True):
        with Cluster(is_secure=is_secure, workers=workers) as cluster:
            yield cluster
