"""Reads the environment variables that configure the client, by the same rules as the command line."""

import os
import re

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
