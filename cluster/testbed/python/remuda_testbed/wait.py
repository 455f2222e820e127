"""Polls for a condition, with a deadline."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def until(poll: Callable[[], T | None], seconds: float = 60, what: str = "a condition", max_pause: float = 0.5) -> T:
    """Call `poll` until its result is truthy, and return that result."""
    deadline = time.monotonic() + seconds
    while True:
        began = time.monotonic()
        if result := poll():
            return result
        assert time.monotonic() < deadline, f"waited {seconds} s for {what}"

        # An expensive poll, such as one that starts a program, runs less often and leaves the CPU to the cluster.
        time.sleep(min(0.03 + 10 * (time.monotonic() - began), max_pause))
