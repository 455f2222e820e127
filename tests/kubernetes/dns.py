"""The cluster's DNS server, and its outages."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from remuda_testbed import Machine, until


def resolves() -> bool:
    """Return whether a lookup of a name in the cluster succeeds within five seconds."""
    command = ["timeout", "5", "getent", "ahostsv4", "kubernetes.default.svc"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


class Dns:
    """A CoreDNS that serves both the pods and the test's own commands."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.start()

    def start(self) -> None:
        """Start the server, and wait until it responds."""
        self.process = self.machine.spawn("coredns", "coredns", "-conf", Path(__file__).parent / "cluster/Corefile")
        until(resolves, 120, "the DNS server")

    @contextmanager
    def outage(self, *, hangs: bool) -> Iterator[None]:
        """Make lookups hang, or else fail at once, until the end of the block."""
        self.process.send_signal(signal.SIGSTOP if hangs else signal.SIGKILL)
        try:
            until(lambda: not resolves(), what="lookups to fail")
            yield
        finally:
            self.process.kill()
            self.start()
