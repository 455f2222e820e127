"""Defines a case of the benchmark."""

from collections.abc import Callable
from dataclasses import dataclass

Action = Callable[[], object]
"""Does the work once, and checks its result. If only a part of it counts, it returns that part's seconds as a float."""


@dataclass
class Case:
    """One feature at one size through one interface, and the baseline with which it is compared."""

    name: str
    interface: str
    run: Action
    baseline_name: str
    baseline: Action
    target: float | None = None
    """The highest ratio to the baseline that we aim at, if there is one."""
