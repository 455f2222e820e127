"""Keeps a client with one cluster, whichever addresses it learns.

An address that a replica advertises can lead somewhere else from the client's machine, for example through a port forward. So
an endpoint receives calls only after it has shown the id of the client's cluster.

Only configured endpoints determine the client's cluster: it is the first one that serves a call. A restore from a backup
gives a cluster a new id, so the client moves on to another id if every configured endpoint shows a different one, or if one
does and the current cluster has served nothing since, for TAKEOVER_DELAY. The Rust client follows the same rules.
"""

import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

# Seconds for which the current cluster must serve nothing before another configured one replaces it. This outlasts an election.
TAKEOVER_DELAY = 3.0


class _Shown(NamedTuple):
    cluster: str
    since: float


class Identity:
    """The cluster of a client, and the cluster that each endpoint has shown."""

    def __init__(self, configured: Iterable[str], clock: Callable[[], float] = time.monotonic) -> None:
        """Start without a cluster. `configured` are the endpoints that the program passed in."""
        self.configured = frozenset(configured)
        self.cluster = ""
        self._clock = clock
        self._served_at: float | None = None
        self._shown: dict[str, _Shown] = {}
        self._verified: set[str] = set()

    def is_accepted(self, endpoint: str) -> bool:
        """Return whether the endpoint is configured, or showed the client's cluster when it last responded."""
        shown = self._shown.get(endpoint)
        return not self.cluster or endpoint in self.configured or (shown is not None and shown.cluster == self.cluster)

    def is_verified(self, endpoint: str) -> bool:
        """Return whether a call may go to the endpoint without a check."""
        # The client adopts a configured endpoint's cluster id if no call was served yet, or if it has no other endpoint.
        decides = endpoint in self.configured and (self._served_at is None or len(self.configured) == 1)
        return not self.cluster or decides or endpoint in self._verified

    def is_foreign(self, endpoint: str) -> bool:
        """Return whether the endpoint leads to another cluster, which cannot be a successor of the client's."""
        return self._shows_another(endpoint) and (endpoint not in self.configured or self._has_served_since(endpoint))

    def distrust(self, endpoint: str) -> None:
        """Require another check, because a different process may be listening at the endpoint."""
        self._verified.discard(endpoint)

    def record(self, endpoint: str, cluster: str, *, is_serving: bool) -> bool:
        """Record the id in a message from the endpoint. Return False if the endpoint must not be used."""
        if endpoint not in self._shown or self._shown[endpoint].cluster != cluster:
            self._shown[endpoint] = _Shown(cluster, self._clock())
        if cluster and cluster != self.cluster and self._may_take_over(endpoint):
            self.cluster = cluster
            self._served_at = None
            self._shown = {endpoint: self._shown[endpoint]}
            self._verified.clear()
        # A replica has no id until it has joined a cluster.
        if cluster != self.cluster and (cluster or endpoint not in self.configured):
            self.distrust(endpoint)
            return False
        self._verified.add(endpoint)
        if cluster and is_serving:
            self._served_at = self._clock()
        return True

    def _shows_another(self, endpoint: str) -> bool:
        return endpoint in self._shown and self._shown[endpoint].cluster not in ("", self.cluster)

    def _has_served_since(self, endpoint: str) -> bool:
        return self._served_at is not None and self._served_at >= self._shown[endpoint].since

    def _may_take_over(self, endpoint: str) -> bool:
        if endpoint not in self.configured:
            return False
        if self._served_at is None or all(self._shows_another(other) for other in self.configured):
            return True
        return not self._has_served_since(endpoint) and self._clock() >= self._shown[endpoint].since + TAKEOVER_DELAY
