"""The replicas that a client may call, as people write them: who leads, and who failed of late.

Any replica serves any call, so the leader is only the shortest way. Answers and errors say who leads, and may name a replica
that was not configured, which is then added unless the set is fixed. A client with an access token calls only those to which
nobody on the way can read it. An added endpoint may lead to a different cluster, so `Cluster.check` checks it first.
"""

import random
import re
import time
from collections.abc import Container, Iterable
from urllib.parse import urlsplit

from remuda._identity import Identity
from remuda._token import is_loopback
from remuda.errors import invalid

# Configured and learned. Clusters have seven voters at most.
MAX_ENDPOINTS = 32
# Seconds for which a replica that failed is passed over while there are others: about one election.
FAILURE_COOLDOWN = 1.0
# The same for a learned address that has never responded. It is probably private to the cluster's network.
UNVERIFIED_COOLDOWN = 60.0


class Endpoints:
    """The replicas of one cluster, each as `host:port`."""

    def __init__(
        self, texts: Iterable[str], *, fixed: bool = False, secure: bool = False, has_token: bool = False
    ) -> None:
        """Take `host:port`, `http://host:port` or `https://host[:port]`. A text may hold several endpoints."""
        entries = [entry for text in texts for entry in split(text)]
        self._secure, self._has_unencrypted_token = secure, has_token and not secure
        self._rotation = list(dict.fromkeys(address(entry, secure=secure) for entry in entries))
        if not 0 < len(self._rotation) <= MAX_ENDPOINTS:
            message = f"{len(self._rotation)} endpoints were given; 1 to {MAX_ENDPOINTS} are allowed"
            raise invalid(message)
        for endpoint in self._rotation:
            if self._has_unencrypted_token and not is_loopback(endpoint):
                problem = "the access token would be sent unencrypted"
                message = f"{endpoint} is not on this machine and does not use TLS: {problem}"
                raise invalid(message)
        random.shuffle(self._rotation)
        self.identity = Identity(self._rotation)
        self._fixed = fixed
        self._failed_at: dict[str, float] = {}
        self._leader: str | None = None
        self._term = 0

    @property
    def all(self) -> list[str]:
        """The configured endpoints, and the learned ones that have shown the id of the client's cluster."""
        return sorted(filter(self.identity.is_accepted, self._rotation))

    def choose(self, tried: Container[str]) -> str | None:
        """Choose the leader, else one that has not failed of late, else any; none when all were tried."""
        untried = [endpoint for endpoint in self._rotation if endpoint not in tried]
        preferred = [endpoint for endpoint in untried if self.is_preferred(endpoint)]
        if self._leader in preferred:
            return self._leader
        untried.sort(key=lambda endpoint: (self.identity.is_foreign(endpoint), not self.identity.is_accepted(endpoint)))
        chosen = next(iter(preferred or untried), None)
        if chosen is not None:
            self._rotation.remove(chosen)
            self._rotation.append(chosen)
        return chosen

    def is_preferred(self, endpoint: str) -> bool:
        """Return whether an endpoint has not failed recently and is not known to belong to another cluster."""
        since = time.monotonic() - (FAILURE_COOLDOWN if self.identity.is_accepted(endpoint) else UNVERIFIED_COOLDOWN)
        return self._failed_at.get(endpoint, since) <= since and not self.identity.is_foreign(endpoint)

    def forget_learned(self) -> None:
        """Forget the leader and the learned endpoints, after the client has moved to another cluster."""
        self._rotation = [endpoint for endpoint in self._rotation if endpoint in self.identity.configured]
        self._leader = None
        self._term = 0

    def mark_succeeded(self, endpoint: str) -> None:
        """Take note that a replica answered."""
        self._failed_at.pop(endpoint, None)

    def mark_failed(self, endpoint: str) -> None:
        """Take note that a replica did not serve a call."""
        self._failed_at[endpoint] = time.monotonic()
        if endpoint == self._leader:
            self._leader = None

    def record_leader(self, leader: str, term: int) -> None:
        """Take note of who leads, unless something newer is known."""
        if not leader or term < self._term:
            return
        leader = address(leader, secure=self._secure)
        if leader not in self._rotation:
            if (
                (self._has_unencrypted_token and not is_loopback(leader))
                or self._fixed
                or len(self._rotation) >= MAX_ENDPOINTS
            ):
                return
            self._rotation.append(leader)
        self._leader, self._term = leader, term


def split(text: str) -> list[str]:
    """Give the endpoints in a text. Quotes are part of a variable where `docker run --env-file` sets it."""
    return [entry for entry in re.split(r"[\s,\"']+", text) if entry]


def has_https(texts: Iterable[str]) -> bool:
    """Return whether any of the endpoints in these texts asks for TLS."""
    return any(entry.startswith("https://") for text in texts for entry in split(text))


def address(endpoint: str, *, secure: bool = False) -> str:
    """Give an endpoint as `host:port`. It may begin with `https` if the client uses TLS."""
    parts = urlsplit(endpoint if "://" in endpoint else f"http://{endpoint}")
    try:
        port = parts.port if parts.port is not None else 443 if parts.scheme == "https" else 80
    except ValueError:
        port = 0
    if parts.scheme == "https" and not secure:
        message = f"{endpoint!r} needs the cluster's CA"
        raise invalid(message)
    if parts.scheme not in ("http", "https") or not parts.hostname or not port or parts.path not in ("", "/"):
        message = f"{endpoint!r} is not an endpoint: it must be host:port, http://host:port or https://host[:port]"
        raise invalid(message)
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{host}:{port}"
