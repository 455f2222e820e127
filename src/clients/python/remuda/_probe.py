"""Finds out whether a call is slow because its replica is faulty, so that the call can move to another one.

A call may be slow for good reasons: it waits for a worker, or every disk is slow. The client therefore does not shorten
its timeouts. While a call is pending, it probes the replica with GetTime, which a replica answers by itself. If the
replica does not show in time that it is in contact with a leader, but another replica does, the attempt is abandoned.

An abandoned attempt is handled like one that timed out: its outcome is unknown, and it is retried under the same request
id. No write is sent twice while its replica is merely slow. The Rust client follows the same rules.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from grpc import StatusCode

from remuda import _fork
from remuda._connections import Purpose
from remuda._endpoints import Endpoints
from remuda.errors import UNREACHABLE, Outcome, Unavailable

# The longest interval in seconds between two checks of a replica, and between two probes within a check.
MAX_INTERVAL = 1.0
# The seconds before a failed probe is repeated for the first time. They double after each.
PROBE_RETRY_DELAY = 0.05
# The extra time that a replica gets after another has responded, as a multiple of that response's latency. A slow
# network or a busy client delays both alike.
LATENCY_FACTOR = 3


class ProbeTiming(NamedTuple):
    """The seconds for which a call is pending before the first probe, and those in which the replica must respond."""

    delay: float
    grace: float


CALL: Final = ProbeTiming(0.15, 0.2)
# The timing for the first contact with a replica, while nothing has been sent that could have an effect. A mistake
# costs only a hop, whereas a short-lived process would pay for a faulty replica every time.
FIRST_CONTACT: Final = ProbeTiming(0.01, 0.005)
# The timing for a stream, which is often idle.
STREAM: Final = ProbeTiming(MAX_INTERVAL, CALL.grace)

# Probes a replica once on the connection for a purpose, and returns whether it is healthy.
Probe = Callable[[str, Purpose], Awaitable[bool]]


class ReplicaChecks:
    """Checks the replicas at which a client's calls are pending. Concurrent calls share one check."""

    def __init__(self, endpoints: Endpoints) -> None:
        """Start without any check."""
        self._endpoints = endpoints
        self._running: dict[tuple[str, float], asyncio.Future[bool]] = {}

    @contextmanager
    def abandoning_if_faulty(
        self, probe: Probe, endpoint: str, purpose: Purpose, timing: ProbeTiming, outcome: Outcome
    ) -> Iterator[None]:
        """Interrupt the block with `Unavailable` if the replica turns out to be faulty while another is healthy."""
        caller = asyncio.current_task()
        loop = asyncio.get_running_loop()
        watcher: asyncio.Task[None] | None = None
        is_abandoned = False

        async def watch() -> None:
            nonlocal is_abandoned
            await self._wait_until_faulty(probe, endpoint, purpose, timing)
            is_abandoned = caller is not None and caller.cancel()

        def start_watching() -> None:
            nonlocal watcher
            watcher = _fork.protect(loop.create_task(watch()))

        # Most calls end before the timer fires, and so need no task.
        timer = loop.call_later(timing.delay, start_watching)
        try:
            try:
                yield
            finally:
                timer.cancel()
                if watcher is not None and not watcher.done() and not _fork.is_forked_child() and not loop.is_closed():
                    watcher.cancel()
                # Python 3.10 does not count the requests to cancel a task.
                is_cancelled_too = is_abandoned and getattr(caller, "uncancel", int)() > 0
        except asyncio.CancelledError:
            if not is_abandoned or is_cancelled_too:
                raise
            message = f"{endpoint} does not respond, or has lost contact with the leader"
            raise Unavailable(UNREACHABLE, message, StatusCode.UNAVAILABLE, outcome) from None

    async def _wait_until_faulty(self, probe: Probe, endpoint: str, purpose: Purpose, timing: ProbeTiming) -> None:
        interval = timing.delay
        started = time.monotonic() - interval
        while self._endpoints.has_served_within(endpoint, interval) or not await self._shared_check(
            probe, endpoint, purpose, timing.grace
        ):
            interval = min(max((time.monotonic() - started) / 2, timing.delay), MAX_INTERVAL)
            await asyncio.sleep(interval)

    async def _shared_check(self, probe: Probe, endpoint: str, purpose: Purpose, grace: float) -> bool:
        """Return whether the replica is faulty. Wait for a check that another call has started, if there is one."""
        key = (endpoint, grace)
        loop = asyncio.get_running_loop()
        if key in self._running and self._running[key].get_loop() is loop:
            return await asyncio.shield(self._running[key])
        result = self._running[key] = loop.create_future()
        is_faulty = False
        try:
            is_faulty = await self._check(probe, endpoint, purpose, grace)
        finally:
            # If this call has ended meanwhile, one of the others starts the next check.
            self._running.pop(key, None)
            result.set_result(is_faulty)
        return is_faulty

    async def _check(self, probe: Probe, endpoint: str, purpose: Purpose, grace: float) -> bool:
        others = self._endpoints.alternatives_to(endpoint)
        if not others:
            return False
        began = time.monotonic()

        async def probe_other(other: str, delay: float) -> float:
            await asyncio.sleep(delay)
            latency = await self._wait_until_healthy(probe, other, purpose)
            return await asyncio.sleep(latency * LATENCY_FACTOR, latency)

        # Probe the others one after another, so that the client usually connects only to the replica that it moves to.
        probes = [self._wait_until_healthy(probe, endpoint, purpose)]
        probes += [probe_other(other, grace * position) for position, other in enumerate(others, 1)]
        tasks = [_fork.protect(asyncio.create_task(each)) for each in probes]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
        # Any response counts, because on a busy connection the probe waits behind other calls.
        if self._endpoints.has_served_within(endpoint, time.monotonic() - began):
            return False
        self._endpoints.avoid(endpoint)
        return True

    async def _wait_until_healthy(self, probe: Probe, endpoint: str, purpose: Purpose) -> float:
        """Probe a replica until it is healthy, and return the latency of the last probe."""
        delay = PROBE_RETRY_DELAY
        while True:
            sent_at = time.monotonic()
            if await probe(endpoint, purpose):
                self._endpoints.record_served(endpoint)
                return time.monotonic() - sent_at
            await asyncio.sleep(delay)
            delay = min(delay * 2, MAX_INTERVAL)
