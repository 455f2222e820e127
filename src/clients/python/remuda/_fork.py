"""Keeps a forked child from touching the connections, calls and leases of its parent.

A child inherits gRPC's objects but not its threads, so even destroying those objects is unsafe. Closing a channel or
cancelling a call takes locks that a thread may have held at the time of the fork, and uses sockets that the parent
still needs. Destroying the last channel waits for a polling thread that no longer exists. The child therefore leaks all
of these objects on purpose, and the client's cleanup code does nothing there.
"""

import os
import threading
import weakref
from typing import TypeVar

import grpc

try:
    import ctypes
except ImportError:
    # Python was built without libffi. The child then keeps the objects only until the interpreter shuts down.
    ctypes = None  # type: ignore[assignment]

T = TypeVar("T")


class _ForkGuard:
    """The state behind this module's functions."""

    def __init__(self) -> None:
        self.has_used_grpc = False
        self.is_forked_child = False
        # Unlike a `WeakSet`, a plain set can be copied while another thread changes it.
        self.protected: set[weakref.ref[object]] = set()
        # Strong references for each thread that is forking. The child may collect garbage before `after_in_child` runs.
        self._held: dict[int, list[object]] = {}
        self._leaked: list[object] = []
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(
                before=self._before, after_in_parent=self._after_in_parent, after_in_child=self._after_in_child
            )

    def _live_objects(self) -> list[object]:
        return [value for reference in self.protected.copy() if (value := reference()) is not None]

    def _before(self) -> None:
        self._held[threading.get_ident()] = self._live_objects()

    def _after_in_parent(self) -> None:
        self._held.pop(threading.get_ident(), None)

    def _after_in_child(self) -> None:
        self.is_forked_child = self.has_used_grpc
        inherited = self._live_objects()
        for value in inherited:
            # If the child unwinds through `asyncio.run`, that cancels the inherited tasks, which then call these methods.
            if isinstance(value, grpc.aio.Call):
                vars(value)["cancel"] = _skip_cancel
            elif isinstance(value, grpc.aio.Channel):
                vars(value)["close"] = _skip_close
        self.leak(inherited)
        self._held.clear()

    def leak(self, value: object) -> None:
        self._leaked.append(value)
        if ctypes is not None:
            # The interpreter clears all modules when it shuts down, so only a reference that it does not know of is enough.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))


def _skip_cancel() -> bool:
    return False


async def _skip_close() -> None:
    pass


_GUARD = _ForkGuard()


def protect(value: T) -> T:
    """Ensure that a forked child never destroys `value`, and return it. Its lifetime in this process does not change."""
    _GUARD.protected.add(weakref.ref(value, _GUARD.protected.discard))
    return value


def leak(value: object) -> None:
    """Keep `value` alive until the process has exited."""
    _GUARD.leak(value)


def record_grpc_use() -> None:
    """Record that gRPC is about to start its threads, which makes it unusable in any child that is forked later."""
    _GUARD.has_used_grpc = True


def is_forked_child() -> bool:
    """Return whether this process was forked from one in which a client had already used gRPC."""
    return _GUARD.is_forked_child
