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
from remuda._connections import Channels, Link, Purpose
from remuda._endpoints import Endpoints, has_https
from remuda._requests import REQUEST_WINDOW, LogClock, Requests, Ticket, boot_time
from remuda._rpc import send
from remuda._tls import SystemTrust, Trust
from remuda._token import Metadata, Token, is_loopback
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
INCONCLUSIVE_REASONS = (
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
REPLICA_SPECIFIC_REASONS = ("DISK_LOW", "UNKNOWN_METHOD")
LEASE_CALLS = (CancelAcquireRequest, GetTimeRequest, RenewLeasesRequest, ReturnWorkerRequest)


A = TypeVar("A", bound=Message)


class WrongCluster(Unavailable):
    """An endpoint does not belong to the client's cluster."""


@dataclass(frozen=True)
class CallOptions:
    """How many seconds a call is tried in all, and how many at one replica."""

    total: float = 10.0
    attempt: float = 2.5
    first_endpoint: str | None = None

    @classmethod
    def for_wait(cls, wait: float) -> "CallOptions":
        """For a call that is answered only after up to `wait`: also for the way there and back, and one election."""
        return cls(wait + 5.0, wait + 5.0)


@dataclass(frozen=True)
class CallResponse(Generic[A]):
    """An answer, the replica that gave it, and when the request was sent."""

    response: A
    endpoint: str
    sent_at: float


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

    async def call(
        self, request: Message, response_type: type[A], options: CallOptions = CallOptions()
    ) -> CallResponse[A]:
        """Send a request that can be repeated as it is."""
        return await _RetriedCall(self, request, response_type, options, None).run()

    async def write(self, request: Message, response_type: type[A], options: CallOptions = CallOptions()) -> A:
        """Send a request that changes something, under an id of its own."""
        deadline = time.monotonic() + options.total
        is_first_id, is_unknown = True, False
        # The epoch of a lease lets its return have its effect only once, under whatever request id.
        is_fenced = isinstance(request, ReturnWorkerRequest) and request.epoch > 0
        while True:
            options = replace(options, total=deadline - time.monotonic())
            try:
                with await self.ticket(options) as ticket:
                    return await self.write_with_ticket(ticket, request, response_type, options)
            except Error as exc:
                # A cluster that was restored meanwhile forgets all requests of before.
                is_forgotten = is_fenced and exc.reason == "REQUEST_TOO_OLD"
                if is_first_id and (exc.was_too_old or is_forgotten):
                    is_first_id, is_unknown = False, exc.outcome == "unknown"
                    continue
                if is_unknown:
                    # Perhaps only because the first one had its effect.
                    exc.outcome = "unknown"
                raise

    async def write_with_ticket(
        self, ticket: Ticket, request: Message, response_type: type[A], options: CallOptions
    ) -> A:
        """Write under an id that the caller keeps."""
        return (await _RetriedCall(self, request, response_type, options, ticket).run()).response

    async def check(self, link: Link, timeout: float) -> None:
        """Raise an error unless the endpoint belongs to the client's cluster. If unknown, ask it without the token."""
        identity = self.endpoints.identity
        if link.channel.get_state() is not ChannelConnectivity.READY:
            identity.distrust(link.peer)
        if identity.is_verified(link.peer):
            return
        try:
            header = (await send(link, WhoAmIRequest(), WhoAmIResponse, min(timeout, CHECK_TIMEOUT))).header
        except Error as exc:
            if exc.reason == "CLIENT_CLOSED" or (exc.is_passing and not exc.from_cluster):
                # The caller's own request was not sent.
                exc.outcome = "absent"
                raise
            # The first release does not know the call, but its error has the cluster id too.
            header = _header_of(exc)
        # A replica that is cut off from its cluster responds as well.
        self.observe(link.peer, header, is_serving=False)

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
            self.endpoints.record_leader(header.leader_endpoint, header.leader_term)

    def record_header(self, header: ResponseHeader) -> None:
        """Record the leader and the log time in a message, unless it is from another cluster."""
        if header.cluster_id in ("", self.endpoints.identity.cluster):
            self.clock.record(header.log_time_ms)
            if header.cluster_id:
                self.endpoints.record_leader(header.leader_endpoint, header.leader_term)

    async def ticket(self, options: CallOptions = CallOptions(), *, waits: bool = False) -> Ticket:
        """Make an id for a request that is tried for so long."""
        now_ms = self.clock.now_ms()
        if now_ms is None:
            now_ms = (await self.call(GetTimeRequest(), GetTimeResponse, options)).response.header.log_time_ms
        return self.requests.open(now_ms, max(REQUEST_WINDOW, options.total), waits=waits)


class _RetriedCall(Generic[A]):
    """One call and what came of its attempts so far."""

    def __init__(
        self, cluster: Cluster, request: Message, response_type: type[A], options: CallOptions, ticket: Ticket | None
    ) -> None:
        self._cluster = cluster
        self._request: Any = type(request)()
        self._request.CopyFrom(request)
        self._response_type = response_type
        self._options = options
        self._ticket = ticket
        self._purpose = _purpose(request)
        self._has_effect = ticket is not None or isinstance(request, RenewLeasesRequest)
        self._attempts = 0
        self._metadata: Metadata = ()
        self._tried: set[str] = set()
        self._tls_failures: set[str] = set()
        # The last errors in this round of a replica that lacks something, and of one that cannot serve the call yet.
        self._replica_specific_error: Error | None = None
        self._busy_error: Error | None = None
        self._backoff = Backoff()
        self._is_outcome_unknown = False
        self._last_error: Error | None = None

    async def run(self) -> CallResponse[A]:
        deadline = time.monotonic() + self._options.total
        while (remaining := deadline - time.monotonic()) > 0:
            endpoint = self._choose_endpoint()
            if endpoint is None:
                # A wrong CA does not become right. If every replica that responded lacks something, the call does not wait for
                # endpoints that are down, because they may stay down.
                if self._tls_failures == self._tried or (self._replica_specific_error and not self._busy_error):
                    break
                await asyncio.sleep(min(remaining, self._end_round()))
                continue
            sent_at = boot_time()
            try:
                response = await self._send(endpoint, min(remaining, self._options.attempt))
            except Error as exc:
                # With another token it is another call, and this one had no effect.
                if exc.code is not StatusCode.UNAUTHENTICATED or not self._cluster.token.refresh(self._metadata):
                    self._record_failure(endpoint, exc)
            else:
                self._cluster.endpoints.mark_succeeded(endpoint)
                return CallResponse(response, endpoint, sent_at)
        if self._replica_specific_error:
            self._last_error = self._busy_error or self._replica_specific_error
        if self._last_error is None:
            raise Unavailable(DEADLINE_PASSED, "no time was left to send the call", StatusCode.DEADLINE_EXCEEDED)
        self._last_error.outcome = "unknown" if self._is_outcome_unknown else "absent"
        raise self._last_error

    def _choose_endpoint(self) -> str | None:
        first = self._options.first_endpoint
        return first if first is not None and first not in self._tried else self._cluster.endpoints.choose(self._tried)

    async def _send(self, endpoint: str, timeout: float) -> A:
        link = self._cluster.channels.get(endpoint, self._purpose)
        started = time.monotonic()
        # Going to the leader only saves a hop, so do not wait long for an address that may be private to the cluster.
        is_new = not (self._cluster.endpoints.identity.is_accepted(endpoint) or is_loopback(endpoint))
        await self._cluster.check(
            link, min(timeout, NEW_LEADER_TIMEOUT) if is_new and self._last_error is None else timeout
        )
        timeout = max(timeout - (time.monotonic() - started), 0.0)
        self._attempts += 1
        if self._ticket is not None:
            self._request.request.CopyFrom(self._ticket.options(self._attempts))
        self._metadata = self._cluster.token.metadata
        try:
            response = await send(link, self._request, self._response_type, timeout, metadata=self._metadata)
        except Error as exc:
            if exc.facts.get("cluster_id"):
                header = _header_of(exc)
                self._cluster.observe(endpoint, header, is_serving=not exc.is_passing, outcome=exc.outcome)
            raise
        header = cast("Any", response).header
        if header.cluster_id:
            self._cluster.observe(endpoint, header, is_serving=True, outcome="unknown")
        if isinstance(response, GetTimeResponse) and not header.log_time_ms:
            raise Unavailable("NO_LEADER", f"{endpoint} does not know log time", StatusCode.UNAVAILABLE)
        self._cluster.clock.record(header.log_time_ms)
        return response

    def _record_failure(self, endpoint: str, exc: Error) -> None:
        """Raise what no other attempt can mend."""
        if exc.reason == "REQUEST_TOO_OLD":
            self._cluster.clock.forget()
        self._tried.add(endpoint)
        was_unknown = self._is_outcome_unknown
        self._is_outcome_unknown = self._has_effect and (was_unknown or exc.outcome == "unknown")
        if exc.reason in REPLICA_SPECIFIC_REASONS:
            self._replica_specific_error = exc
        elif not exc.is_passing:
            if not exc.from_cluster or (exc.reason in INCONCLUSIVE_REASONS and was_unknown):
                exc.outcome = "unknown" if self._is_outcome_unknown else "absent"
            raise exc
        elif exc.from_cluster:
            self._busy_error = exc
        # A replica of an earlier release is still a good choice for other calls.
        if exc.reason != "UNKNOWN_METHOD":
            self._cluster.endpoints.mark_failed(endpoint)
        if exc.reason == TLS_FAILED:
            self._tls_failures.add(endpoint)
        # Errors of the client's own cluster say more.
        if self._last_error is None or not isinstance(exc, WrongCluster):
            self._last_error = exc

    def _end_round(self) -> float:
        """Forget which endpoints were tried, and return the seconds to wait before the next round."""
        pause = self._backoff.pause(self._busy_error)
        if self._replica_specific_error:
            self._last_error = self._busy_error
        self._replica_specific_error = self._busy_error = None
        self._tried.clear()
        self._tls_failures.clear()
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
