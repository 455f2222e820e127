"""Waiting for conditions."""

import time


def until(condition):
    """Wait for a condition, and give what it said."""
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline, "it did not come"
        time.sleep(0.01)
    return result
