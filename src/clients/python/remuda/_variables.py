"""Reads the environment variables that configure the client, by the same rules as the command line."""

import os
import re

from remuda.errors import invalid

DURATION_PART = re.compile(r"(\d+(?:\.\d+)?)\s*(ms|s|sec|seconds?|m|min|minutes?|h|hours?|d|days?)(?![a-z])\s*")
SECONDS_PER_UNIT = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}
QUOTED = re.compile(r"\"[^\"]*\"|'[^']*'")


def read_variable(name: str) -> str:
    """Return a variable's value, or "" if it is unset.

    Surrounding whitespace and quotes are removed, because env files can have Windows line endings, and
    `docker run --env-file` keeps quotes. They stay if they are part of an existing file's name.
    """
    value = os.environ.get(name, "")
    cleaned = value.strip()
    if QUOTED.fullmatch(cleaned):
        cleaned = cleaned[1:-1].strip()
    return value if cleaned != value and os.path.lexists(value) else cleaned


def read_duration(name: str) -> float | None:
    """Return the seconds that a variable gives as `90s` or `1h 30m`, or None if it is unset."""
    text = read_variable(name)
    if DURATION_PART.sub("", text):
        message = f'{name} must be a duration such as 90s or "1h 30m", not {text!r}'
        raise invalid(message)

    parts = DURATION_PART.findall(text)
    seconds = [float(count) * (0.001 if unit == "ms" else SECONDS_PER_UNIT[unit[0]]) for count, unit in parts]
    return sum(seconds) if seconds else None
