"""Request ids, which make every write safe to send again, and log time, the cluster's clock, which limits them.

An id is `<client>/<number>`. The cluster keeps the answer to each until the client says, by `answered_below`, that it has
all answers below a number. A request that waits for long has an id beside the sequence, so that it keeps no other's answer.
"""

import time
import uuid
from functools import cached_property

from remuda.v1.header_pb2 import RequestOptions

# Seconds in which a request may be executed: longer than any call is tried, shorter than the ten minutes that are permitted.
REQUEST_WINDOW = 60.0
# Numbers from the lowest open one on. The cluster keeps 4,096 answers for a client.
MAX_SEQUENCE_SPAN = 4_000
# Log time that was heard longer ago is asked for again: until then the rates of two clocks make no difference.
MAX_LOG_TIME_AGE = 30.0


def boot_time() -> float:
    """Seconds on a clock that goes on while the machine sleeps, where there is one: leases do not sleep either."""
    if not hasattr(time, "clock_gettime"):
        return time.monotonic()
    # On macOS, CLOCK_MONOTONIC keeps running during sleep, unlike `time.monotonic`.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class LogClock:
    """Log time, the clock of the cluster, as its answers tell it."""

    def __init__(self) -> None:
        """Nothing was heard yet."""
        self._last_reading: tuple[int, float] | None = None

    def record(self, log_time_ms: int) -> None:
        """Take note of an answer's log time; zero means that the replica does not know it."""
        if log_time_ms:
            self._last_reading = log_time_ms, boot_time()

    def forget(self) -> None:
        """Take note that what was heard is wrong."""
        self._last_reading = None

    def now_ms(self) -> int | None:
        """Log time in milliseconds, if it was heard lately. It is never behind the cluster's."""
        if self._last_reading is None:
            return None
        log_time_ms, recorded_at = self._last_reading
        age = boot_time() - recorded_at
        return log_time_ms + int(age * 1000) if age <= MAX_LOG_TIME_AGE else None


class Requests:
    """The request ids of one client."""

    def __init__(self) -> None:
        """Nothing was asked yet."""
        self._next = 1
        self._standalone_count = 0
        self._open: set[int] = set()

    @cached_property
    def _client(self) -> str:
        """A random name. It is drawn for the first request, so that a process which was forked before has another."""
        return uuid.uuid4().hex[:16]

    def open(self, now_ms: int, window: float = REQUEST_WINDOW, *, waits: bool = False) -> "Ticket":
        """Make an id for a request that may be executed within `window` seconds of log time."""
        not_after_ms = now_ms + int(window * 1000)
        if waits or self._next - self.lowest_open >= MAX_SEQUENCE_SPAN:
            self._standalone_count += 1
            return Ticket(self, f"{self._client}-{self._standalone_count}", not_after_ms, None)
        number = self._next
        self._next += 1
        self._open.add(number)
        return Ticket(self, f"{self._client}/{number}", not_after_ms, number)

    def close(self, number: int) -> None:
        """Take note that a request was answered or given up."""
        self._open.discard(number)

    @property
    def lowest_open(self) -> int:
        """The number below which every request has its answer."""
        return min(self._open, default=self._next)


class Ticket:
    """One write, from before its first attempt until it is answered or given up."""

    def __init__(self, requests: Requests, request_id: str, not_after_ms: int, number: int | None) -> None:
        """Without a number the request is not of the sequence."""
        self.request_id = request_id
        self.not_after_ms = not_after_ms
        self._requests = requests
        self._number = number

    def options(self, attempt: int) -> RequestOptions:
        """Give what the `attempt`-th message carries, counted from 1."""
        below = 0 if self._number is None else self._requests.lowest_open
        return RequestOptions(
            request_id=self.request_id, not_after_ms=self.not_after_ms, attempt=attempt, answered_below=below
        )

    def __enter__(self) -> "Ticket":
        return self

    def __exit__(self, *_: object) -> None:
        """Make no further attempt."""
        if self._number is not None:
            self._requests.close(self._number)
