"""The client's connection pool. Each kind of call has its own connections, so that it cannot delay the others.

A replica allows 1,024 concurrent calls on a connection, and further calls wait for a free slot. A waiting acquire occupies its
slot for its whole wait, so a renewal that shared a connection with a thousand of them would arrive too late.

    leases   renewals, returns, cancellations and log time, which are short calls that leases depend on
    waits    acquires that wait for a worker, and calls to agents
    watches  event streams
    others   everything else

Each kind opens up to 8 connections to a peer on demand, and adds one when all of them have 1,000 calls.
"""

import asyncio
import os
import re
import select
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import BuiltinFunctionType
from typing import Final, Literal

import grpc

from remuda import _fork
from remuda._endpoints import address
from remuda._proxy import Proxy
from remuda._resolve import KnownAddresses
from remuda._timeouts import wait_for
from remuda._tls import SystemTrust, Trust, fetch_certificate
from remuda._token import is_loopback
from remuda.errors import Error, Outcome, error

Purpose = Literal["leases", "waits", "watches", "others"]
Options = Sequence[tuple[str, object]]

# The maximum number of connections to one replica for one purpose. Further calls share them.
MAX_CONNECTIONS = 8
# The number of calls on a connection at which another one is opened. This is slightly below the replica's limit.
CALLS_PER_CONNECTION = 1_000
# The seconds for which closing a client waits for gRPC to finish cancelled operations. It usually takes a millisecond.
DRAIN_TIMEOUT = 1.0
# The seconds for which a connection through a load balancer may lead to an unavailable replica before it is replaced. An
# ordinary election ends sooner, and must cause no reconnection, because the balancer might choose the failed leader.
UNAVAILABLE_TIMEOUT = 3.0
# The number of replacements in a row that are left at their first such error, because the balancer may have chosen the same
# replica again. Later ones get the timeout, so that clients do not keep reconnecting while the whole cluster is down.
QUICK_REPLACEMENTS = 5
OPTIONS: Final = (
    # This is also the connect timeout. Connecting takes milliseconds on a local network, so a slower host is assumed down.
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    # A waiting call must move to another replica within the 10 s after which the cluster drops the waiter.
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    # gRPC applies this timeout to keepalive pings too, and it defaults to a minute.
    ("grpc.http2.ping_timeout_ms", 3_000),
    ("grpc.http2.max_pings_without_data", 0),
    # A response can exceed 4 MiB by one large item.
    ("grpc.max_receive_message_length", 16 << 20),
    # Each request carries its attempt number, so gRPC must not retry on its own.
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
)
# The options for connections that carry a lot of data: commands, copies and watches. A ping waits behind that data, so on a
# slow link a short timeout would close the connection again and again.
BULK_OPTIONS: Final = tuple(
    (dict(OPTIONS) | {"grpc.keepalive_timeout_ms": 20_000, "grpc.http2.ping_timeout_ms": 20_000}).items()
)
# Overrides for a connection that a replica relays to an agent. gRPC reaches it through a local loopback port.
RELAYED_OPTIONS: Final = {
    # This is also the timeout of the TLS handshake.
    "grpc.min_reconnect_backoff_ms": 3_000,
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.max_reconnect_backoff_ms": 100,
    # An unused connection should not count against the replica's limit for long.
    "grpc.client_idle_timeout_ms": 10_000,
}
# Further overrides if the replica notices a dead agent itself. Pings may then wait behind a copy for minutes.
MONITORED_OPTIONS: Final = {"grpc.keepalive_timeout_ms": 600_000, "grpc.http2.ping_timeout_ms": 600_000}

# Matches the endpoint of an agent that is identified by the SHA-256 of its certificate. gRPC still insists on checking a
# host name, so it is given the fixed name in agents' certificates.
PINNED_AGENT_ENDPOINT: Final = re.compile(r"https://([^/?#]+)#sha256:([0-9a-f]{64})")
AGENT_NAME_OPTION: Final = ("grpc.ssl_target_name_override", "agent.remuda.internal")


def agent_address(endpoint: str) -> str:
    """Return the `host:port` in an agent's endpoint."""
    pinned = PINNED_AGENT_ENDPOINT.fullmatch(endpoint)
    return pinned[1] if pinned else address(endpoint)


class Connection:
    """A gRPC channel and the number of calls that are in flight on it."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        """Wrap a channel, which connects on first use."""
        self.channel = _fork.protect(channel)
        self.calls = 0
        self.unavailable_since: float | None = None
        """The time at which the replica was first unavailable since a call last succeeded."""
        self.predecessors = 0
        """The number of connections that have been replaced by this one since a call last succeeded."""

    def record_leader_contact(self) -> None:
        """Record that the connection leads to a replica that is in contact with a leader."""
        self.unavailable_since = None
        self.predecessors = 0

    @contextmanager
    def count_call(self) -> Iterator[None]:
        """Count a call as in flight for the duration of the block."""
        self.calls += 1
        try:
            yield
        finally:
            self.calls -= 1

    def count_until_done(self, call: grpc.aio.Call) -> None:
        """Count a streaming call as in flight until it ends, even if nothing awaits it."""
        self.calls += 1
        call.add_done_callback(self._on_call_done)

    def _on_call_done(self, _: object) -> None:
        self.calls -= 1


class _GrpcEnvironment:
    """Environment variables that configure gRPC when it initializes, unless the program has set them itself.

    gRPC's fork handlers sometimes abort the child, for example one that `subprocess` starts with a `preexec_fn`. They are
    turned off, which makes gRPC unusable in a forked child. At its default verbosity, gRPC would also log every restart
    of a replica to standard error.
    """

    variables: Final = {"GRPC_ENABLE_FORK_SUPPORT": "0", "GRPC_VERBOSITY": "ERROR"}

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Set the variables only for the duration of the block, so that subprocesses do not inherit them."""
        _fork.record_grpc_use()
        added = {name: value for name, value in self.variables.items() if name not in os.environ}
        os.environ.update(added)
        try:
            yield
        finally:
            for name in added:
                os.environ.pop(name, None)


_GRPC_ENVIRONMENT = _GrpcEnvironment()


def check_process() -> None:
    """Raise `RuntimeError` if gRPC would hang in this process, because it was forked or gevent has patched it."""
    if _fork.is_forked_child():
        raise RuntimeError("this process was forked from one that used remuda: use the `spawn` start method")
    if not all(isinstance(function, BuiltinFunctionType) for function in (threading.get_ident, select.select)):
        remedy = "`gevent.monkey.patch_all(thread=False, select=False)`"
        raise RuntimeError(f"gRPC needs Python's own threads and `select`, which gevent has replaced: call {remedy}")


@dataclass(frozen=True)
class Link:
    """A connection with its peer's address and the trusted certificates. If `roots` is None, the connection has no TLS."""

    connection: Connection
    peer: str
    roots: bytes | None
    is_agent: bool = False
    proxy: Proxy | None = None

    @property
    def name(self) -> str:
        """The peer's address and any proxy, for error messages."""
        return f"{self.peer} (through the proxy {self.proxy.address})" if self.proxy else self.peer

    @property
    def channel(self) -> grpc.aio.Channel:
        """The connection's gRPC channel."""
        return self.connection.channel


class Channels:
    """The connection pool of one client. Connections are opened on first use."""

    def __init__(self, trust: Trust | SystemTrust | None = None, proxy: Proxy | None = None) -> None:
        """Create an empty pool. Without `trust`, connections to replicas do not use TLS."""
        self.is_closed = False
        self._trust = trust
        self._proxy = proxy
        self._agent_certificates: dict[str, bytes] = {}
        self._addresses: dict[str, KnownAddresses] = {}
        # The key includes the trusted certificates, so that new connections are opened when the CA file changes.
        self._open: dict[tuple[str, Purpose, bytes | None], list[Connection]] = {}
        # The connections that get no new calls, but may still have some in flight.
        self._replaced: list[Connection] = []
        # The value of `Connection.predecessors` for the next connection with each key.
        self._predecessors: dict[tuple[str, Purpose, bytes | None], int] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._routes: dict[str, object] = {}
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def routes(self) -> dict[str, object]:
        """The state that `remuda._agent` keeps for each agent's endpoint in the current event loop."""
        self._check_usable()
        return self._routes

    def keep_running(self, task: "asyncio.Task[None]") -> None:
        """Let a task run until the client is closed."""
        self._tasks.append(_fork.protect(task))

    def addresses_of(self, peer: str) -> KnownAddresses:
        """Return the last known addresses of `peer`."""
        if peer not in self._addresses:
            self._addresses[peer] = KnownAddresses(peer)
        return self._addresses[peer]

    def proxy_for(self, endpoint: str) -> Proxy | None:
        """Return the proxy for a replica, or None if the connection is direct.

        A loopback address would mean something else to the proxy. Only such endpoints may receive an access token
        without TLS, so a proxy never sees one.
        """
        return None if is_loopback(endpoint) else self._proxy

    def get(self, endpoint: str, purpose: Purpose = "others") -> Link:
        """Return the least busy connection to a replica for this purpose."""
        options = BULK_OPTIONS if purpose == "watches" else OPTIONS
        roots = self._trust.roots if self._trust else None
        if proxy := self.proxy_for(endpoint):
            self._check_usable()
            return Link(self._least_busy(endpoint, purpose, roots, options, proxy), endpoint, roots, proxy=proxy)
        return self._pooled_link(endpoint, purpose, roots, options)

    async def record_unavailable(self, link: Link, reported: float = 0.0) -> None:
        """Record that a replica was unavailable, for `reported` seconds by its own account. Leave it if that is too long."""
        connection = link.connection
        now = time.monotonic()
        if connection.unavailable_since is None:
            connection.unavailable_since = now

        predecessors = connection.predecessors
        is_hopeless = predecessors <= QUICK_REPLACEMENTS if predecessors else reported >= UNAVAILABLE_TIMEOUT
        if is_hopeless or now - connection.unavailable_since >= UNAVAILABLE_TIMEOUT:
            await self.discard(connection, predecessors + 1)

    async def discard(self, connection: Connection, replacements: int = 0) -> None:
        """Make later calls use a new connection, which starts with `replacements` as its number of predecessors."""
        for key, connections in self._open.items():
            if connection in connections:
                connections.remove(connection)
                self._replaced.append(connection)
                self._predecessors[key] = replacements

        while idle := next((replaced for replaced in self._replaced if not replaced.calls), None):
            self._replaced.remove(idle)
            await idle.channel.close()

    async def agent(self, endpoint: str) -> Link:
        """Return a direct connection to the agent at a lease's execution endpoint."""
        pinned = PINNED_AGENT_ENDPOINT.fullmatch(endpoint)
        if not pinned:
            return self._pooled_link(address(endpoint), "waits", None, BULK_OPTIONS)
        if endpoint not in self._agent_certificates:
            self._agent_certificates[endpoint] = await fetch_certificate(pinned[1], pinned[2])
        return self._pooled_link(
            pinned[1], "waits", self._agent_certificates[endpoint], (*BULK_OPTIONS, AGENT_NAME_OPTION), is_agent=True
        )

    def dedicated(self, endpoint: str) -> Link:
        """Return a new connection to a replica, which the caller must close."""
        roots = self.get(endpoint).roots
        if proxy := self.proxy_for(endpoint):
            return Link(_open_through(proxy, endpoint, roots, BULK_OPTIONS), endpoint, roots, proxy=proxy)
        known = self.addresses_of(endpoint)
        known.refresh()
        if known.target and known.is_lookup_failing:
            return Link(_open_connection(known.target, roots, _with_authority(BULK_OPTIONS, endpoint)), endpoint, roots)
        return Link(_open_connection(endpoint, roots, BULK_OPTIONS), endpoint, roots)

    def relayed(self, peer: str, local_address: str, roots: bytes, *, is_monitored: bool = False) -> Link:
        """Return a new connection to the agent at `peer`, which a replica relays from `local_address`."""
        self._check_usable()
        overrides = RELAYED_OPTIONS | (MONITORED_OPTIONS if is_monitored else {})
        options = (*(dict(BULK_OPTIONS) | overrides).items(), AGENT_NAME_OPTION)
        connection = _open_connection(local_address, roots, options)
        self._open[local_address, "waits", roots] = [connection]
        return Link(connection, peer, roots, is_agent=True)

    def _pooled_link(
        self, peer: str, purpose: Purpose, roots: bytes | None, options: Options, *, is_agent: bool = False
    ) -> Link:
        self._check_usable()
        connection = self._least_busy(peer, purpose, roots, options)
        known = self.addresses_of(peer)
        if known.is_name and connection.channel.get_state() is not grpc.ChannelConnectivity.READY:
            known.refresh()
            # gRPC retries a failed lookup only after a long backoff, so the addresses stay in use until it has connected.
            if known.target and (known.is_lookup_failing or (known.target, purpose, roots) in self._open):
                connection.channel.get_state(try_to_connect=True)
                options = options if is_agent else _with_authority(options, peer)
                connection = self._least_busy(known.target, purpose, roots, options)
        return Link(connection, peer, roots, is_agent)

    def _least_busy(
        self, target: str, purpose: Purpose, roots: bytes | None, options: Options, proxy: Proxy | None = None
    ) -> Connection:
        connections = self._open.setdefault((target, purpose, roots), [])
        if len(connections) < MAX_CONNECTIONS and all(
            connection.calls >= CALLS_PER_CONNECTION for connection in connections
        ):
            connections.append(_open_through(proxy, target, roots, options))
            connections[-1].predecessors = self._predecessors.pop((target, purpose, roots), 0)
        return min(connections, key=lambda connection: connection.calls)

    def _check_usable(self) -> None:
        check_process()
        if self.is_closed:
            raise closed_error("absent")
        self._adopt_running_loop()

    def _adopt_running_loop(self) -> None:
        """Drop all connections if the client has moved to another event loop, because a channel works in only one loop."""
        loop = asyncio.get_running_loop()
        if self._loop is loop:
            return
        if self._loop and self._loop.is_running():
            raise RuntimeError("this client is in use in another event loop: create one client per loop")
        self._open.clear()
        self._replaced.clear()
        self._routes.clear()
        self._tasks.clear()
        self._loop = loop

    async def close(self) -> None:
        """Close all connections permanently, which cancels their calls."""
        self.is_closed = True
        if _fork.is_forked_child():
            return

        opened, self._open = self._open, {}
        replaced, self._replaced = self._replaced, []
        for connections in (*opened.values(), replaced):
            for connection in connections:
                await connection.channel.close()

        tasks = [task for task in self._tasks if task.get_loop() is asyncio.get_running_loop()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

        if opened and self._loop and self._loop.is_running():
            peer, _, _ = next(iter(opened))
            await _drain_completions(peer)


async def _drain_completions(peer: str) -> None:
    """Let gRPC deliver the completions of cancelled operations while their event loop still runs.

    All loops share one completion queue, and a loop that finds a completion for a closed loop logs an error. gRPC has no
    way to wait for a cancelled operation, so this waits for a new one that queues up behind them: a state watch that
    completes at once, because its channel is idle. The channel never connects to `peer`.
    """
    channel = _open_connection(peer, None, OPTIONS).channel
    try:
        with suppress(asyncio.TimeoutError):
            await wait_for(channel.wait_for_state_change(grpc.ChannelConnectivity.READY), DRAIN_TIMEOUT)
    finally:
        await channel.close()


def _with_authority(options: Options, peer: str) -> Options:
    """Return options for a connection to an address of `peer`, whose certificate must still be valid for its name."""
    return (*options, ("grpc.default_authority", peer))


def _open_through(proxy: Proxy | None, peer: str, roots: bytes | None, options: Options) -> Connection:
    """Open a connection to `peer` through `proxy`, or a direct one if that is None."""
    if proxy:
        options = tuple((dict(options) | proxy.channel_options(peer)).items())
        return _open_connection(f"dns:///{proxy.address}", roots, options)
    return _open_connection(peer, roots, options)


def _open_connection(peer: str, roots: bytes | None, options: Options) -> Connection:
    with _GRPC_ENVIRONMENT.applied():
        if roots:
            return Connection(grpc.aio.secure_channel(peer, grpc.ssl_channel_credentials(roots), options=options))
        return Connection(grpc.aio.insecure_channel(peer, options=options))


def closed_error(outcome: Outcome) -> Error:
    """Return the error for a call that failed because its client was closed."""
    return error("CLIENT_CLOSED", "the client was closed", grpc.StatusCode.FAILED_PRECONDITION, outcome)
