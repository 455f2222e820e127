"""A watch that goes on: events in order, each once, whatever happens to the replica that sends them.

Every message has a token that resumes after it. When the stream breaks, it is opened elsewhere with the last token. What is no
longer kept ends the watch with REVISION_COMPACTED, so nothing is skipped in silence.
"""

import asyncio
import time
from collections import deque

from grpc import StatusCode

from remuda._backoff import Backoff
from remuda._cluster import Cluster
from remuda._rpc import Stream
from remuda.errors import DEADLINE_PASSED, TLS_FAILED, UNREACHABLE, Error, Unavailable
from remuda.v1.event_pb2 import Event, WatchEventsRequest, WatchEventsResponse
from remuda.v1.pool_pb2 import ListPoolsRequest, ListPoolsResponse

# Seconds. Bookmarks come this often, so that a token is never older; a stream without them is dead.
PROGRESS = 2
SILENT = 8.0
# The answer to the opening call, and when a watch without a replica is given up.
OPEN = 5.0
GIVE_UP = 60.0


class Events:
    """Events as they happen. Iterate over it."""

    def __init__(self, cluster: Cluster, request: WatchEventsRequest) -> None:
        """Connect at the first event."""
        self.token = request.resume_token
        """Pass it as `since` to go on after the last event that was given out, also in another process."""
        self._cluster = cluster
        self._request = request
        self._request.progress_interval.seconds = PROGRESS
        self._stream: Stream[WatchEventsResponse] | None = None
        self._endpoint = ""
        self._metadata = cluster.token.metadata
        self._tried: set[str] = set()
        self._backoff = Backoff()
        self._is_new_stream = True
        self._opening: asyncio.Task[Stream[WatchEventsResponse]] | None = None
        # When the first replica failed since one has served the watch. Whoever reads slowly has not waited for one.
        self._failing: float | None = None
        self._gathered: list[Event] = []
        self._ready: deque[Event] = deque()
        self._next_token = self.token
        self._is_over = False

    def __aiter__(self) -> "Events":
        """Iterate over the events."""
        return self

    async def __anext__(self) -> Event:
        """Wait for the next event."""
        event = await self.next()
        if event is None:
            raise StopAsyncIteration
        return event

    async def next(self) -> Event | None:
        """Wait for the next event; none at the end of a watch that does not follow.

        After an error that no replica served the watch, the next call tries again.
        """
        while not self._ready:
            if self._is_over:
                return None
            try:
                await self._read()
            except Error as failed:
                if not self._is_over:
                    self._leave(failed)
            except asyncio.CancelledError:
                # gRPC ends a stream whose reader is cancelled. The next call goes on after the last message.
                self._drop()
                if not self._is_over:
                    raise
        event = self._ready.popleft()
        if not self._ready:
            self.token = self._next_token
        return event

    async def close(self) -> None:
        """Watch no further. This ends an iteration that goes on elsewhere."""
        self._is_over = True
        if self._opening:
            self._opening.cancel()
        self._drop()

    async def _read(self) -> None:
        if self._stream is None:
            # A task of its own, so that `close` can end it.
            self._opening = asyncio.create_task(self._open())
            self._stream = await self._opening
            if self._is_over:
                self._drop()
                return
        try:
            message = await asyncio.wait_for(self._stream.read(), SILENT)
        except asyncio.TimeoutError:
            words = f"{self._endpoint} sent nothing for {SILENT:g} s"
            raise Unavailable(DEADLINE_PASSED, words, StatusCode.DEADLINE_EXCEEDED) from None
        if message is not None:
            self._take(message)
        elif self._request.no_follow:
            self._is_over = True
        else:
            raise Unavailable(UNREACHABLE, f"{self._endpoint} ended the stream", StatusCode.UNAVAILABLE)

    async def _open(self) -> Stream[WatchEventsResponse]:
        request = self._request
        if not (request.resume_token or request.start_revision or request.no_follow):
            # A stream that breaks before its first message would otherwise begin later than the caller asked for.
            now = await self._cluster.ask(ListPoolsRequest(page_size=1), ListPoolsResponse)
            request.start_revision = now.answer.header.revision + 1
        endpoint = self._cluster.endpoints.choose(self._tried)
        if endpoint is None:
            await asyncio.sleep(self._backoff.pause())
            self._tried.clear()
            return await self._open()
        self._endpoint = endpoint
        self._tried.add(endpoint)
        way = self._cluster.channels.get(endpoint, "watches")
        await self._cluster.check(way, OPEN)
        self._metadata = self._cluster.token.metadata
        self._is_new_stream = True
        return await Stream.open(way, request, WatchEventsResponse, OPEN, metadata=self._metadata)

    def _take(self, message: WatchEventsResponse) -> None:
        # Later messages may have been buffered for a long time, so they say nothing about the endpoint now.
        if self._is_new_stream:
            self._is_new_stream = False
            self._cluster.observe(self._endpoint, message.header, is_serving=True)
        self._failing = None
        self._tried.clear()
        self._backoff = Backoff()
        self._cluster.hear(message.header)
        self._gathered.extend(message.events)
        if message.more:
            return
        request = self._request
        self._ready.extend(event for event in self._gathered if event.revision > request.min_revision)
        self._gathered.clear()
        request.min_revision = max(request.min_revision, message.header.revision)
        request.start_revision = 0
        request.resume_token = self._next_token = message.resume_token
        if not self._ready:
            self.token = self._next_token

    def _leave(self, failed: Error) -> None:
        """Go on elsewhere after an error, unless it would be the same everywhere."""
        self._drop()
        is_readmitted = failed.code is StatusCode.UNAUTHENTICATED and self._cluster.token.replaced(self._metadata)
        if is_readmitted or failed.reason == "SLOW_CONSUMER":
            return
        self._cluster.endpoints.failed(self._endpoint)
        failed.outcome = "absent"
        if not failed.is_passing:
            self._is_over = True
            raise failed
        # At the first contact, where no replica is left that could fit.
        misfits = (
            failed.reason == TLS_FAILED
            and not self._request.resume_token
            and (not self._tried or self._tried.issuperset(self._cluster.endpoints.all))
        )
        now = time.monotonic()
        self._failing = self._failing or now
        if misfits or now - self._failing > GIVE_UP:
            self._failing = None
            raise failed

    def _drop(self) -> None:
        if self._stream:
            self._stream.close()
        self._stream = None
        self._gathered.clear()
