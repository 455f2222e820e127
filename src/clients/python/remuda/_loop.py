"""The background event loop that all blocking clients share."""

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

# Hide this module's frames in pytest's tracebacks.
__tracebackhide__ = True

# The seconds that cancelled calls get to clean up, after an interrupt and at exit.
CLEANUP_TIMEOUT = 3.0


def _report_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an error in a callback, unless gRPC only failed to pass a completion on to a loop that has closed.

    All loops share gRPC's completion queue, so this one also receives what a finished `asyncio.run` has left behind, such
    as a cancelled probe. Nothing waits for those completions.
    """
    is_from_grpc = "PollerCompletionQueue._handle_events" in context.get("message", "")
    if not (is_from_grpc and str(context.get("exception")) == "Event loop is closed"):
        loop.default_exception_handler(context)


class _Loop:
    """An event loop in a daemon thread, which is started on first use."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._has_stopped = False
        self._finishing: set[asyncio.Task[None]] = set()
        # Register at import time. Handlers run in reverse order, so the program's own handlers can still use the loop.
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
                loop.set_exception_handler(_report_exception)
                self._thread = threading.Thread(target=loop.run_forever, name="remuda", daemon=True)
                # This fails if the system has run out of threads, or if the interpreter is shutting down.
                self._thread.start()
                self._loop = loop
            return self._loop

    @property
    def is_current_thread(self) -> bool:
        """Whether the caller is running in the loop's thread."""
        return threading.current_thread() is self._thread

    @property
    def has_stopped(self) -> bool:
        """Whether the loop has been stopped because the process is exiting."""
        return self._has_stopped

    def submit(self, coroutine: Coroutine[Any, Any, object], *, finishes_at_exit: bool = False) -> None:
        """Schedule a coroutine from any thread, without waiting for it and ignoring its errors. Drop it if there is no loop.

        If the process exits, the coroutine is cancelled. With `finishes_at_exit`, it first gets some time to finish.
        """

        async def run() -> None:
            if finishes_at_exit and (task := asyncio.current_task()):
                self._finishing.add(task)
                task.add_done_callback(self._finishing.discard)
            with suppress(Exception):
                await coroutine

        if self._loop is None or self._has_stopped:
            coroutine.close()
        else:
            asyncio.run_coroutine_threadsafe(run(), self._loop)

    def _reset_after_fork(self) -> None:
        """Reset the state in a forked child, where the loop's thread does not exist and the lock may be held."""
        if self._loop is not None:
            # Destroying a task would run its `finally` blocks, which act on the parent's connections.
            _fork.leak((self._loop, asyncio.all_tasks(self._loop)))
        self._lock, self._loop, self._thread = threading.Lock(), None, None
        self._finishing = set()

    def _stop(self) -> None:
        with self._lock:
            self._has_stopped = True
        if self._loop is None:
            return

        async def cancel() -> None:
            if self._finishing:
                await asyncio.wait(self._finishing, timeout=CLEANUP_TIMEOUT)
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks, timeout=CLEANUP_TIMEOUT)

        asyncio.run_coroutine_threadsafe(cancel(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)


LOOP = _Loop()


def wait(awaitable: Awaitable[T]) -> T:
    """Run `awaitable` in the background loop and return its result. An interrupt such as Ctrl-C cancels it."""
    try:
        loop = LOOP.get()
    except RuntimeError:
        # Avoid Python's warning about a coroutine that was never awaited.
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
        # Break the reference cycle between the exception and this frame. It would keep the callers' variables alive, so a
        # worker among them would be renewed until the next garbage collection.
        exc, result = None, Future()
