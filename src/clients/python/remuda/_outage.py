"""Decides how long to keep retrying an agent that does not respond.

An agent that has responded before, or that the cluster has lost contact with too, may be restarting. If the cluster is in
contact with an agent that has never responded, the network is at fault, and waiting does not help.

While the cluster is down, no replica can relay a connection. The agent's timeout therefore starts again afterward.

If the client's own proxy has begun to refuse it, neither the agent nor the cluster is at fault, and the timeout keeps running.
"""

import time
from typing import Final

from remuda._lease import log
from remuda.errors import Error
from remuda.v1 import worker_pb2

# The seconds after which a warning is logged. A quick restart takes less time.
WARNING_DELAY: Final = 3.0
# The seconds within which the cluster notices that an agent has stopped responding.
FAILURE_DETECTION_DELAY: Final = 10.0
# The seconds for which a proxy's refusal explains the failures that follow it. Several attempts fit into this time.
PROXY_REFUSAL_PERIOD: Final = 10.0


class Outage:
    """One series of failed attempts to reach an agent."""

    def __init__(self, timeout: float, *, waits_for_cluster: bool = True) -> None:
        """Start a series that may last for `timeout` seconds. With `waits_for_cluster`, cluster outages do not count."""
        self._started_at = self._connected_since = time.monotonic()
        self._timeout = timeout
        self._waits_for_cluster = waits_for_cluster
        self._has_warned = False
        self._is_agent_fine = False
        # The message with which the client's proxy has recently refused a connection.
        self.proxy_refusal: str | None = None

    def observe(self, lease: worker_pb2.Lease | None) -> None:
        """Record the cluster's view of the job's lease. `None` means that the lease has ended."""
        if lease is not None and (lease.agent_silent or not lease.execution_endpoint):
            self._connected_since = time.monotonic()
        self._is_agent_fine = time.monotonic() - self._connected_since >= FAILURE_DETECTION_DELAY

    def observe_cluster_outage(self) -> None:
        """Record that the cluster does not respond either, which may be why the agent cannot be reached."""
        if self._waits_for_cluster and not self.proxy_refusal:
            self._started_at = self._connected_since = time.monotonic()
            self._is_agent_fine = False

    def announce(self, worker: str) -> None:
        """Say once what the client is waiting for, unless the agent may merely be restarting."""
        if not self._has_warned and time.monotonic() - self._started_at >= FAILURE_DETECTION_DELAY:
            self._has_warned = True
            if self.proxy_refusal:
                log.warning("%s; trying for up to %gs", self.proxy_refusal, self._timeout)
            else:
                log.warning(
                    "the host of %s is silent; keeping the lease, and waiting for up to %gs", worker, self._timeout
                )

    def should_retry(self, exc: Error, *, has_responded: bool) -> bool:
        """Record a failure, and return whether another attempt is worthwhile."""
        elapsed = time.monotonic() - self._started_at
        if not exc.is_passing or elapsed > self._timeout:
            return False
        if has_responded or exc.from_cluster or exc.outcome != "absent":
            return True
        if self._is_agent_fine or (self.proxy_refusal and elapsed >= WARNING_DELAY):
            return False
        if not self._has_warned and elapsed >= WARNING_DELAY:
            self._has_warned = True
            log.warning("%s; still trying", exc.message)
        return True
