"""The replicas of a cluster as one thing to ask: a call is tried until it is answered, refused, or out of time.

Every call may be sent twice: reads have no effect, writes carry a request id, and renewals name what they renew. So whatever
goes wrong on the way is tried again, at once at every other replica, and after a pause at all of them. What a replica decided
is final. An error says `absent` only where no attempt can have had an effect.
"""

import asyncio
import os
import time
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Generic, TypeVar, cast

from google.protobuf.message import Message
from grpc import ChannelConnectivity, StatusCode

from remuda._backoff import Backoff
from remuda._connections import Channels, Purpose, Way
from remuda._endpoints import Endpoints, has_https
from remuda._requests import WINDOW, LogClock, Requests, Ticket, boot_time
from remuda._rpc import send
from remuda._tls import SystemTrust, Trust
from remuda._token import Metadata, Token, is_private
from remuda.errors import DEADLINE_PASSED, TLS_FAILED, UNREACHABLE, Error, Outcome, Unavailable
from remuda.v1.access_pb2 import WhoAmIRequest, WhoAmIResponse
from remuda.v1.cluster_pb2 import GetTimeRequest, GetTimeResponse
from remuda.v1.header_pb2 import ResponseHeader
from remuda.v1.lease_pb2 import AcquireWorkerRequest, CancelAcquireRequest, RenewLeasesRequest, ReturnWorkerRequest

# The timeout in seconds of checking an endpoint's cluster id. A replica responds without consulting its leader.
CHECK_TIMEOUT = 2.5
# The same for a newly learned leader address, while a known endpoint can be used instead.
NEW_LEADER_TIMEOUT = 0.1
# Refusals that a replica gives before it looks for the first answer, or because that is forgotten: they do not say what came
# of earlier attempts.
BLIND = (
    "REQUEST_TOO_OLD",
    "DISK_LOW",
    "UNKNOWN_METHOD",
    "DIVERGED",
    "ROLE_MISSING",
    "TOKEN_EXPIRED",
    "TOKEN_NEEDED",
    "TOKEN_UNKNOWN",
    "TOO_MANY_OUTCOMES",
    "WINDOW_TOO_LONG",
)
# What other replicas may have: room, or a later release.
LACKING = ("DISK_LOW", "UNKNOWN_METHOD")
LEASE_CALLS = (CancelAcquireRequest, GetTimeRequest, RenewLeasesRequest, ReturnWorkerRequest)


A = TypeVar("A", bound=Message)


class WrongCluster(Unavailable):
    """An endpoint does not belong to the client's cluster."""


@dataclass(frozen=True)
class Patience:
    """How many seconds a call is tried in all, and how many at one replica."""

    total: float = 10.0
    attempt: float = 2.5
    first: str | None = None

    @classmethod
    def waiting(cls, wait: float) -> "Patience":
        """For a call that is answered only after up to `wait`: also for the way there and back, and one election."""
        return cls(wait + 5.0, wait + 5.0)


@dataclass(frozen=True)
class Answered(Generic[A]):
    """An answer, the replica that gave it, and when the request was sent."""

    answer: A
    endpoint: str
    sent: float


class Cluster:
    """What the parts of a client share."""

    def __init__(
        self,
        endpoints: Iterable[str],
        *,
        fixed: bool,
        ca: str | os.PathLike[str] | Trust | None = None,
        token: Token | None = None,
    ) -> None:
        """Connect to nothing yet."""
        self.token = token or Token()
        endpoints = list(endpoints)
        if ca and not isinstance(ca, Trust):
            ca = Trust(ca)
        trust = ca if isinstance(ca, Trust) else SystemTrust() if has_https(endpoints) else None
        self.endpoints = Endpoints(endpoints, fixed=fixed, secure=trust is not None, has_token=bool(self.token))
        self.channels = Channels(trust)
        self.requests = Requests()
        self.clock = LogClock()

    async def ask(self, request: Message, answer: type[A], patience: Patience = Patience()) -> Answered[A]:
        """Send a request that can be repeated as it is."""
        return await _Attempts(self, request, answer, patience, None).run()

    async def write(self, request: Message, answer: type[A], patience: Patience = Patience()) -> A:
        """Send a request that changes something, under an id of its own."""
        until = time.monotonic() + patience.total
        is_new, is_unknown = True, False
        # The epoch of a lease lets its return have its effect only once, under whatever request id.
        is_fenced = isinstance(request, ReturnWorkerRequest) and request.epoch > 0
        while True:
            patience = replace(patience, total=until - time.monotonic())
            try:
                with await self.ticket(patience) as ticket:
                    return await self.write_under(ticket, request, answer, patience)
            except Error as failed:
                # A cluster that was restored meanwhile forgets all requests of before.
                is_forgotten = is_fenced and failed.reason == "REQUEST_TOO_OLD"
                if is_new and (failed.was_too_old or is_forgotten):
                    is_new, is_unknown = False, failed.outcome == "unknown"
                    continue
                if is_unknown:
                    # Perhaps only because the first one had its effect.
                    failed.outcome = "unknown"
                raise

    async def write_under(self, ticket: Ticket, request: Message, answer: type[A], patience: Patience) -> A:
        """Write under an id that the caller keeps."""
        return (await _Attempts(self, request, answer, patience, ticket).run()).answer

    async def check(self, way: Way, seconds: float) -> None:
        """Raise an error unless the endpoint belongs to the client's cluster. If unknown, ask it without the token."""
        identity = self.endpoints.identity
        if way.channel.get_state() is not ChannelConnectivity.READY:
            identity.distrust(way.peer)
        if identity.is_verified(way.peer):
            return
        try:
            header = (await send(way, WhoAmIRequest(), WhoAmIResponse, min(seconds, CHECK_TIMEOUT))).header
        except Error as failed:
            if failed.reason == "CLIENT_CLOSED" or (failed.is_passing and not failed.from_cluster):
                # The caller's own request was not sent.
                failed.outcome = "absent"
                raise
            # The first release does not know the call, but its error has the cluster id too.
            header = _header_of(failed)
        # A replica that is cut off from its cluster responds as well.
        self.observe(way.peer, header, is_serving=False)

    def observe(self, endpoint: str, header: ResponseHeader, *, is_serving: bool, outcome: Outcome = "absent") -> None:
        """Record a message that an endpoint has just sent. Raise WrongCluster with `outcome` if another cluster sent it."""
        identity = self.endpoints.identity
        previous = identity.cluster
        is_serving = is_serving and header.log_time_ms > 0 and not header.stale
        if not identity.record(endpoint, header.cluster_id, is_serving=is_serving):
            message = f"{endpoint} does not belong to cluster {identity.cluster}"
            raise WrongCluster(UNREACHABLE, message, StatusCode.UNAVAILABLE, outcome)
        if identity.cluster != previous:
            self.endpoints.forget_learned()
        if header.cluster_id:
            self.endpoints.hint(header.leader_endpoint, header.leader_term)

    def hear(self, header: ResponseHeader) -> None:
        """Record the leader and the log time in a message, unless it is from another cluster."""
        if header.cluster_id in ("", self.endpoints.identity.cluster):
            self.clock.hear(header.log_time_ms)
            if header.cluster_id:
                self.endpoints.hint(header.leader_endpoint, header.leader_term)

    async def ticket(self, patience: Patience = Patience(), *, waits: bool = False) -> Ticket:
        """Make an id for a request that is tried for so long."""
        now_ms = self.clock.now_ms()
        if now_ms is None:
            now_ms = (await self.ask(GetTimeRequest(), GetTimeResponse, patience)).answer.header.log_time_ms
        return self.requests.open(now_ms, max(WINDOW, patience.total), waits=waits)


class _Attempts(Generic[A]):
    """One call and what came of its attempts so far."""

    def __init__(
        self, cluster: Cluster, request: Message, answer: type[A], patience: Patience, ticket: Ticket | None
    ) -> None:
        self._cluster = cluster
        self._request: Any = type(request)()
        self._request.CopyFrom(request)
        self._answer = answer
        self._patience = patience
        self._ticket = ticket
        self._purpose = _purpose(request)
        self._has_effect = ticket is not None or isinstance(request, RenewLeasesRequest)
        self._count = 0
        self._metadata: Metadata = ()
        self._tried: set[str] = set()
        self._misfits: set[str] = set()
        # The last errors in this round of a replica that lacks something, and of one that cannot serve the call yet.
        self._lacking: Error | None = None
        self._busy: Error | None = None
        self._backoff = Backoff()
        self._unknown = False
        self._last: Error | None = None

    async def run(self) -> Answered[A]:
        until = time.monotonic() + self._patience.total
        while (left := until - time.monotonic()) > 0:
            endpoint = self._choose()
            if endpoint is None:
                # A wrong CA does not become right. If every replica that responded lacks something, the call does not wait for
                # endpoints that are down, because they may stay down.
                if self._misfits == self._tried or (self._lacking and not self._busy):
                    break
                await asyncio.sleep(min(left, self._end_round()))
                continue
            sent = boot_time()
            try:
                answer = await self._send(endpoint, min(left, self._patience.attempt))
            except Error as failed:
                # With another token it is another call, and this one had no effect.
                if failed.code is not StatusCode.UNAUTHENTICATED or not self._cluster.token.replaced(self._metadata):
                    self._judge(endpoint, failed)
            else:
                self._cluster.endpoints.succeeded(endpoint)
                return Answered(answer, endpoint, sent)
        if self._lacking:
            self._last = self._busy or self._lacking
        if self._last is None:
            raise Unavailable(DEADLINE_PASSED, "no time was left to send the call", StatusCode.DEADLINE_EXCEEDED)
        self._last.outcome = "unknown" if self._unknown else "absent"
        raise self._last

    def _choose(self) -> str | None:
        first = self._patience.first
        return first if first is not None and first not in self._tried else self._cluster.endpoints.choose(self._tried)

    async def _send(self, endpoint: str, seconds: float) -> A:
        way = self._cluster.channels.get(endpoint, self._purpose)
        began = time.monotonic()
        # Going to the leader only saves a hop, so do not wait long for an address that may be private to the cluster.
        is_new = not (self._cluster.endpoints.identity.is_accepted(endpoint) or is_private(endpoint))
        await self._cluster.check(way, min(seconds, NEW_LEADER_TIMEOUT) if is_new and self._last is None else seconds)
        seconds = max(seconds - (time.monotonic() - began), 0.0)
        self._count += 1
        if self._ticket is not None:
            self._request.request.CopyFrom(self._ticket.options(self._count))
        self._metadata = self._cluster.token.metadata
        try:
            answer = await send(way, self._request, self._answer, seconds, metadata=self._metadata)
        except Error as failed:
            if failed.facts.get("cluster_id"):
                header = _header_of(failed)
                self._cluster.observe(endpoint, header, is_serving=not failed.is_passing, outcome=failed.outcome)
            raise
        header = cast("Any", answer).header
        if header.cluster_id:
            self._cluster.observe(endpoint, header, is_serving=True, outcome="unknown")
        if isinstance(answer, GetTimeResponse) and not header.log_time_ms:
            raise Unavailable("NO_LEADER", f"{endpoint} does not know log time", StatusCode.UNAVAILABLE)
        self._cluster.clock.hear(header.log_time_ms)
        return answer

    def _judge(self, endpoint: str, failed: Error) -> None:
        """Raise what no other attempt can mend."""
        if failed.reason == "REQUEST_TOO_OLD":
            self._cluster.clock.forget()
        self._tried.add(endpoint)
        was_unknown, self._unknown = self._unknown, self._has_effect and (self._unknown or failed.outcome == "unknown")
        if failed.reason in LACKING:
            self._lacking = failed
        elif not failed.is_passing:
            if not failed.from_cluster or (failed.reason in BLIND and was_unknown):
                failed.outcome = "unknown" if self._unknown else "absent"
            raise failed
        elif failed.from_cluster:
            self._busy = failed
        # A replica of an earlier release is still a good choice for other calls.
        if failed.reason != "UNKNOWN_METHOD":
            self._cluster.endpoints.failed(endpoint)
        if failed.reason == TLS_FAILED:
            self._misfits.add(endpoint)
        # Errors of the client's own cluster say more.
        if self._last is None or not isinstance(failed, WrongCluster):
            self._last = failed

    def _end_round(self) -> float:
        """Forget which endpoints were tried, and return the seconds to wait before the next round."""
        pause = self._backoff.pause(self._busy)
        if self._lacking:
            self._last = self._busy
        self._lacking = self._busy = None
        self._tried.clear()
        self._misfits.clear()
        return pause


def _header_of(error: Error) -> ResponseHeader:
    """Return the header fields that a replica repeats in its errors."""
    facts = error.facts
    return ResponseHeader(
        cluster_id=facts.get("cluster_id", ""),
        leader_endpoint=facts.get("leader_endpoint", ""),
        leader_term=int(facts.get("leader_term") or facts.get("term") or 0),
        log_time_ms=int(facts.get("log_time_ms") or 0),
    )


def _purpose(request: Message) -> Purpose:
    if isinstance(request, AcquireWorkerRequest) and request.HasField("wait"):
        return "waits"
    return "leases" if isinstance(request, LEASE_CALLS) else "others"
