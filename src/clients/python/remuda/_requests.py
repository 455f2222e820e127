"""Request ids, which make writes safe to retry, and log time, the cluster's clock on which the ids expire.

An id has the form `<client>/<number>`. The cluster stores the response to each request until the client acknowledges it
with `answered_below`. A request that may block for long gets an id outside that sequence, so that it does not hold back
the acknowledgement of later ones.
"""

import time
import uuid
from functools import cached_property

from remuda.v1.header_pb2 import RequestOptions

# The seconds for which a request id is valid. This outlasts the usual retries, and is below the cluster's limit of ten
# minutes.
REQUEST_WINDOW = 60.0
# The maximum distance from the oldest unfinished request in the sequence. The cluster stores 4,096 responses per client.
MAX_SEQUENCE_SPAN = 4_000
# The seconds after which log time is requested again. Until then, clock drift is negligible.
MAX_LOG_TIME_AGE = 30.0


def boot_time() -> float:
    """Return seconds on a monotonic clock that, where possible, keeps running during suspend, as leases do."""
    if not hasattr(time, "clock_gettime"):
        return time.monotonic()
    # On macOS, CLOCK_MONOTONIC keeps running during sleep, unlike `time.monotonic`.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class LogClock:
    """Estimates the cluster's log time from the most recent response."""

    def __init__(self) -> None:
        """Start without an estimate."""
        self._last_reading: tuple[int, float] | None = None

    def record(self, log_time_ms: int) -> None:
        """Record the log time in a response. Zero means that the replica does not know it, and is ignored."""
        if log_time_ms:
            self._last_reading = log_time_ms, boot_time()

    def forget(self) -> None:
        """Discard the estimate, because it has proved wrong."""
        self._last_reading = None

    def now_ms(self) -> int | None:
        """Return the estimated log time in milliseconds, or None if there is no recent reading."""
        if self._last_reading is None:
            return None
        log_time_ms, recorded_at = self._last_reading
        age = boot_time() - recorded_at
        return log_time_ms + int(age * 1000) if age <= MAX_LOG_TIME_AGE else None


class Requests:
    """Allocates the request ids of one client."""

    def __init__(self) -> None:
        """Start a new sequence."""
        self._next = 1
        self._standalone_count = 0
        self._open: set[int] = set()

    @cached_property
    def _client(self) -> str:
        """The client's random name. It is generated on first use, so that children that are forked earlier get their own."""
        return uuid.uuid4().hex[:16]

    def open(self, now_ms: int, window: float = REQUEST_WINDOW, *, waits: bool = False) -> "Ticket":
        """Create an id that is valid for `window` seconds of log time. With `waits`, it is outside the sequence."""
        not_after_ms = now_ms + int(window * 1000)
        if waits or self._next - self.lowest_open >= MAX_SEQUENCE_SPAN:
            self._standalone_count += 1
            return Ticket(self, f"{self._client}-{self._standalone_count}", not_after_ms, None)
        number = self._next
        self._next += 1
        self._open.add(number)
        return Ticket(self, f"{self._client}/{number}", not_after_ms, number)

    def close(self, number: int) -> None:
        """Record that a request has finished or was abandoned."""
        self._open.discard(number)

    @property
    def lowest_open(self) -> int:
        """The lowest sequence number that has not finished yet."""
        return min(self._open, default=self._next)


class Ticket:
    """The request id and deadline that all attempts of one write share."""

    def __init__(self, requests: Requests, request_id: str, not_after_ms: int, number: int | None) -> None:
        """Create a ticket. `number` is None for an id outside the sequence."""
        self.request_id = request_id
        self.not_after_ms = not_after_ms
        self._requests = requests
        self._number = number

    def options(self, attempt: int) -> RequestOptions:
        """Return the request options for an attempt. The first attempt is 1."""
        below = 0 if self._number is None else self._requests.lowest_open
        return RequestOptions(
            request_id=self.request_id, not_after_ms=self.not_after_ms, attempt=attempt, answered_below=below
        )

    def __enter__(self) -> "Ticket":
        return self

    def __exit__(self, *_: object) -> None:
        """Mark the request as finished, so that the cluster can forget its response."""
        if self._number is not None:
            self._requests.close(self._number)
