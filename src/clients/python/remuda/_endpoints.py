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
from remuda._token import is_private
from remuda.errors import invalid

# Configured and learned. Clusters have seven voters at most.
ENDPOINTS_MAX = 32
# Seconds for which a replica that failed is passed over while there are others: about one election.
PASSED_OVER = 1.0
# The same for a learned address that has never responded. It is probably private to the cluster's network.
NEVER_REACHED = 60.0


class Endpoints:
    """The replicas of one cluster, each as `host:port`."""

    def __init__(
        self, texts: Iterable[str], *, fixed: bool = False, secure: bool = False, has_token: bool = False
    ) -> None:
        """Take `host:port`, `http://host:port` or `https://host[:port]`. A text may hold several endpoints."""
        words = [word for text in texts for word in split(text)]
        self._secure, self._is_open = secure, has_token and not secure
        self._in_turn = list(dict.fromkeys(address(word, secure=secure) for word in words))
        if not 0 < len(self._in_turn) <= ENDPOINTS_MAX:
            message = f"{len(self._in_turn)} endpoints were given; 1 to {ENDPOINTS_MAX} are allowed"
            raise invalid(message)
        for endpoint in self._in_turn:
            if self._is_open and not is_private(endpoint):
                why = "the access token would be sent unencrypted"
                message = f"{endpoint} is not on this machine and does not use TLS: {why}"
                raise invalid(message)
        random.shuffle(self._in_turn)
        self.identity = Identity(self._in_turn)
        self._fixed = fixed
        self._failed: dict[str, float] = {}
        self._leader: str | None = None
        self._term = 0

    @property
    def all(self) -> list[str]:
        """The configured endpoints, and the learned ones that have shown the id of the client's cluster."""
        return sorted(filter(self.identity.is_accepted, self._in_turn))

    def choose(self, tried: Container[str]) -> str | None:
        """Choose the leader, else one that has not failed of late, else any; none when all were tried."""
        untried = [endpoint for endpoint in self._in_turn if endpoint not in tried]
        well = [endpoint for endpoint in untried if self.is_preferred(endpoint)]
        if self._leader in well:
            return self._leader
        untried.sort(key=lambda endpoint: (self.identity.is_foreign(endpoint), not self.identity.is_accepted(endpoint)))
        chosen = next(iter(well or untried), None)
        if chosen is not None:
            self._in_turn.remove(chosen)
            self._in_turn.append(chosen)
        return chosen

    def is_preferred(self, endpoint: str) -> bool:
        """Return whether an endpoint has not failed recently and is not known to belong to another cluster."""
        since = time.monotonic() - (PASSED_OVER if self.identity.is_accepted(endpoint) else NEVER_REACHED)
        return self._failed.get(endpoint, since) <= since and not self.identity.is_foreign(endpoint)

    def forget_learned(self) -> None:
        """Forget the leader and the learned endpoints, after the client has moved to another cluster."""
        self._in_turn = [endpoint for endpoint in self._in_turn if endpoint in self.identity.configured]
        self._leader = None
        self._term = 0

    def succeeded(self, endpoint: str) -> None:
        """Take note that a replica answered."""
        self._failed.pop(endpoint, None)

    def failed(self, endpoint: str) -> None:
        """Take note that a replica did not serve a call."""
        self._failed[endpoint] = time.monotonic()
        if endpoint == self._leader:
            self._leader = None

    def hint(self, leader: str, term: int) -> None:
        """Take note of who leads, unless something newer is known."""
        if not leader or term < self._term:
            return
        leader = address(leader, secure=self._secure)
        if leader not in self._in_turn:
            if (self._is_open and not is_private(leader)) or self._fixed or len(self._in_turn) >= ENDPOINTS_MAX:
                return
            self._in_turn.append(leader)
        self._leader, self._term = leader, term


def split(text: str) -> list[str]:
    """Give the endpoints in a text. Quotes are part of a variable where `docker run --env-file` sets it."""
    return [word for word in re.split(r"[\s,\"']+", text) if word]


def has_https(texts: Iterable[str]) -> bool:
    """Return whether any of the endpoints in these texts asks for TLS."""
    return any(word.startswith("https://") for text in texts for word in split(text))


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
