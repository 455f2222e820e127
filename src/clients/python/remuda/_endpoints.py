"""Parses endpoints, and chooses the replica for each attempt.

Any replica can serve any call, but going to the leader saves a hop. Responses and errors name the leader, whose address
is added to the list unless the list is fixed. A client with an access token only adds addresses that it reaches over TLS
or loopback. An added address may lead to a different cluster, so `Cluster.check` checks it before it is used.

Responses also list all replicas. A client starts to follow that list only if one of its configured endpoints is on it,
because otherwise it connects through a load balancer or a tunnel. Configured endpoints are never dropped.
"""

import random
import re
import time
from collections.abc import Container, Iterable
from contextlib import suppress
from urllib.parse import urlsplit

from remuda._identity import Identity
from remuda._replicas_file import SavedReplicas
from remuda._token import is_loopback
from remuda.errors import Error, invalid

# The limit for configured and learned endpoints together. A cluster has at most seven voters.
MAX_ENDPOINTS = 32
# The seconds for which other replicas are preferred to one that has failed. This is about the length of an election.
FAILURE_COOLDOWN = 1.0
# The longer cooldown for a learned address that has never responded. It is probably private to the cluster's network.
UNVERIFIED_COOLDOWN = 60.0
# The longest cooldown for a faulty replica. The cooldown doubles whenever the replica is found faulty again.
MAX_FAULTY_COOLDOWN = 30.0


class Endpoints:
    """The known replicas of one cluster as `host:port`, with the current leader and recent failures."""

    def __init__(
        self, texts: Iterable[str], *, fixed: bool = False, secure: bool = False, has_token: bool = False
    ) -> None:
        """Parse endpoints such as `host:port`, `http://host:port` or `https://host[:port]`. One string may list several."""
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
        self.replicas: list[str] = []
        """The replicas that the cluster has listed, sorted. Empty if the client does not follow that list."""
        self._fixed = fixed
        self._failed_at: dict[str, float] = {}
        self._served_at: dict[str, float] = {}
        self._proxy_refusal: tuple[float, str] | None = None
        # The cooldowns of the replicas that calls have left as faulty, and that have served none since.
        self._faulty_cooldowns: dict[str, float] = {}
        self._leader: str | None = None
        self._term = 0

    @property
    def all(self) -> list[str]:
        """The configured endpoints, and the learned ones that have shown the id of the client's cluster."""
        return sorted(filter(self.identity.is_accepted, self._rotation))

    def choose(self, tried: Container[str]) -> str | None:
        """Choose an untried endpoint: the leader, else one without a recent failure, else any. Return None if none is left."""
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
        cooldown = FAILURE_COOLDOWN if self.identity.is_accepted(endpoint) else UNVERIFIED_COOLDOWN
        since = time.monotonic() - self._faulty_cooldowns.get(endpoint, cooldown)
        return self._failed_at.get(endpoint, since) <= since and not self.identity.is_foreign(endpoint)

    def alternatives_to(self, endpoint: str) -> list[str]:
        """Return the endpoints to which a call could move, starting with those that have not failed recently."""
        identity = self.identity
        others = [
            other
            for other in self._rotation
            if other != endpoint
            and (identity.is_accepted(other) or other in self.replicas)
            and not identity.is_foreign(other)
        ]
        return sorted(others, key=lambda other: not self.is_preferred(other))

    def has_served_within(self, endpoint: str, seconds: float) -> bool:
        """Return whether the replica has shown within the last `seconds` that it is in contact with a leader."""
        return endpoint in self._served_at and time.monotonic() - self._served_at[endpoint] <= seconds

    def record_proxy_refusal(self, message: str) -> None:
        """Record that a proxy which has accepted this client before now refuses it."""
        self._proxy_refusal = (time.monotonic(), message)

    def proxy_refusal_within(self, seconds: float) -> str | None:
        """Return the message of the proxy's refusal, if one was recorded within the last `seconds`."""
        if self._proxy_refusal is None:
            return None
        refused_at, message = self._proxy_refusal
        return message if time.monotonic() - refused_at <= seconds else None

    def record_served(self, endpoint: str) -> None:
        """Record that a replica has just shown that it is in contact with a leader."""
        self._served_at[endpoint] = time.monotonic()
        self._faulty_cooldowns.pop(endpoint, None)

    def avoid(self, endpoint: str) -> None:
        """Record that a replica is faulty. It is skipped for twice as long as the last time, and then checked again."""
        cooldown = self._faulty_cooldowns.get(endpoint, FAILURE_COOLDOWN / 2) * 2
        self._faulty_cooldowns[endpoint] = min(cooldown, MAX_FAULTY_COOLDOWN)
        self.identity.distrust(endpoint)
        self.mark_failed(endpoint)

    def forget_learned(self) -> None:
        """Forget the leader and the learned endpoints, after the client has moved to another cluster."""
        self._rotation = [endpoint for endpoint in self._rotation if endpoint in self.identity.configured]
        self.replicas = []
        self._leader = None
        self._term = 0

    def mark_succeeded(self, endpoint: str) -> None:
        """Record that a replica has served a call."""
        self._failed_at.pop(endpoint, None)

    def mark_failed(self, endpoint: str) -> None:
        """Record that a replica has failed to serve a call."""
        self._failed_at[endpoint] = time.monotonic()
        if endpoint == self._leader:
            self._leader = None

    def record_leader(self, leader: str, term: int) -> None:
        """Record the leader of `term`, unless a later term is known."""
        if not leader or term < self._term:
            return
        leader = address(leader, secure=self._secure)
        if self._add(leader):
            self._leader, self._term = leader, term

    def record_replicas(self, listed: Iterable[str]) -> None:
        """Apply the cluster's list of replicas, unless this client keeps to its configured endpoints."""
        replicas = self._parse_listed(listed)
        if replicas and not self._fixed and (self.replicas or not self.identity.configured.isdisjoint(replicas)):
            self._replace_replicas(replicas)

    def restore(self, saved: SavedReplicas) -> None:
        """Add the replicas that an earlier client with the same endpoints has saved. They must show the saved id."""
        if not self._fixed and saved.configured == sorted(self.identity.configured):
            self.identity.cluster = saved.cluster
            self._replace_replicas(self._parse_listed(saved.replicas))

    def _parse_listed(self, listed: Iterable[str]) -> set[str]:
        replicas = set()
        for entry in listed:
            with suppress(Error, ValueError):
                replicas.add(address(entry, secure=self._secure))
        return replicas

    def _replace_replicas(self, replicas: set[str]) -> None:
        kept = replicas | self.identity.configured
        self._rotation = [endpoint for endpoint in self._rotation if endpoint in kept]
        self.replicas = sorted(filter(self._add, replicas))

    def _add(self, endpoint: str) -> bool:
        """Add a learned endpoint if it is new. Return False if it may not be added."""
        if endpoint not in self._rotation:
            would_leak_token = self._has_unencrypted_token and not is_loopback(endpoint)
            if would_leak_token or self._fixed or len(self._rotation) >= MAX_ENDPOINTS:
                return False
            self._rotation.append(endpoint)
        return True


def split(text: str) -> list[str]:
    """Split a list of endpoints at commas and whitespace. Drop quotes, which `docker run --env-file` leaves in values."""
    return [entry for entry in re.split(r"[\s,\"']+", text) if entry]


def has_https(texts: Iterable[str]) -> bool:
    """Return whether any of the endpoints in these texts asks for TLS."""
    return any(entry.startswith("https://") for text in texts for entry in split(text))


def address(endpoint: str, *, secure: bool = False) -> str:
    """Normalize an endpoint to `host:port`. `https://` is accepted only if `secure` is set."""
    parts = urlsplit(endpoint if "://" in endpoint else f"http://{endpoint}")
    try:
        port = parts.port if parts.port is not None else 443 if parts.scheme == "https" else 80
    except ValueError:
        port = 0
    if parts.scheme == "https" and not secure:
        message = f"{endpoint!r} uses TLS: pass the cluster's CA as `ca`, or set REMUDA_CACERT"
        raise invalid(message)
    if parts.scheme not in ("http", "https") or not parts.hostname or not port or parts.path not in ("", "/"):
        message = f"{endpoint!r} is not an endpoint: it must be host:port, http://host:port or https://host[:port]"
        raise invalid(message)
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{host}:{port}"
