"""A helper that polls for a condition."""

import time


def until(condition):
    """Poll `condition` for up to a minute, and return its first truthy result."""
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.01)
    return result
