"""The event loop of programs without asyncio: one for all clients, in a thread of its own, once it is needed."""

import asyncio
import atexit
import os
import threading
from collections.abc import Awaitable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, TypeVar, cast

from remuda import _fork
from remuda._connections import check_process
from remuda._threads import EXECUTOR

T = TypeVar("T")

# pytest then shows the caller's line, not those of this module.
__tracebackhide__ = True

# Seconds for a call that was interrupted, and for all calls at the end of the process, to take back what they have begun.
CLEANUP_TIMEOUT = 3.0


class _Loop:
    """The event loop, once it is needed."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._has_stopped = False
        # Python makes the calls that were registered last first, and those of the program may still need the loop.
        atexit.register(self._stop)
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._reset_after_fork)

    def get(self) -> asyncio.AbstractEventLoop:
        check_process()
        if self.is_current_thread:
            raise RuntimeError("cannot make a blocking call from remuda's own thread")
        with self._lock:
            if self._has_stopped:
                raise RuntimeError("the process is exiting and remuda has already shut down")
            if self._loop is None:
                loop = asyncio.new_event_loop()
                loop.set_default_executor(EXECUTOR)
                self._thread = threading.Thread(target=loop.run_forever, name="remuda", daemon=True)
                # This fails where the system, or Python at its end, has no more threads.
                self._thread.start()
                self._loop = loop
            return self._loop

    @property
    def is_current_thread(self) -> bool:
        """Whether this is the loop's own thread."""
        return threading.current_thread() is self._thread

    @property
    def has_stopped(self) -> bool:
        """Whether the process ends."""
        return self._has_stopped

    def submit(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Begin something that nobody waits for, if there is still a loop for it, also in the loop's own thread."""

        async def run() -> None:
            with suppress(Exception):
                await coroutine

        if self._loop is None or self._has_stopped:
            coroutine.close()
        else:
            asyncio.run_coroutine_threadsafe(run(), self._loop)

    def _reset_after_fork(self) -> None:
        """Forget what a fork has not taken along: the thread, and whoever held the lock."""
        if self._loop is not None:
            # Destroying a task would run its `finally` blocks, which act on the parent's connections.
            _fork.leak((self._loop, asyncio.all_tasks(self._loop)))
        self._lock, self._loop, self._thread = threading.Lock(), None, None

    def _stop(self) -> None:
        with self._lock:
            self._has_stopped = True
        if self._loop is None:
            return

        async def cancel() -> None:
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks, timeout=CLEANUP_TIMEOUT)

        asyncio.run_coroutine_threadsafe(cancel(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)


LOOP = _Loop()


def wait(awaitable: Awaitable[T]) -> T:
    """Wait for something of the event loop. An interruption ends it there, too."""
    try:
        loop = LOOP.get()
    except RuntimeError:
        # Python warns of a coroutine that nobody awaits.
        cast("Coroutine[Any, Any, T]", awaitable).close()
        raise
    result: Future[T] = Future()

    async def run() -> None:
        try:
            result.set_result(await awaitable)
        except BaseException as exc:  # noqa: BLE001
            result.set_exception(exc)

    task = asyncio.run_coroutine_threadsafe(run(), loop)
    try:
        exc = result.exception()
    except BaseException:
        task.cancel()
        with suppress(BaseException):
            result.result(CLEANUP_TIMEOUT)
        raise
    try:
        if exc:
            raise exc
        return result.result()
    finally:
        # The exception knows this frame and, through it, all that its callers hold. A worker among that would be renewed until
        # Python looks for such circles.
        exc, result = None, Future()
