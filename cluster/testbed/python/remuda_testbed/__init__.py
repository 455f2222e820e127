"""Clusters, processes and ports for the Python tests. Like the Rust test bed, it does not import the product's code."""

from .dev import Dev
from .machine import Machine
from .wait import until

__all__ = ["Dev", "Machine", "until"]
