"""Calls that may block, such as writing to a slow file, in threads of their own.

Python closes the executor of `asyncio.to_thread` when the main thread ends, though others may go on for hours. So these have
none: each thread is for one call.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from threading import Thread
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class ThreadPerCallExecutor(ThreadPoolExecutor):
    """An executor with a thread for each call. Event loops take only children of this class."""

    def submit(self, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Begin a call."""
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()
        work = partial(_run_call, future, partial(call, *args, **kwargs))
        try:
            Thread(target=work, name="remuda-call", daemon=True).start()
        except RuntimeError:
            # There are no more threads. To hold up others is better than to fail.
            work()
        return future


def _run_call(future: "Future[Any]", call: Callable[[], Any]) -> None:
    try:
        future.set_result(call())
    except BaseException as exc:  # noqa: BLE001
        future.set_exception(exc)


EXECUTOR = ThreadPerCallExecutor()


async def run_in_thread(call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Make a call that may block without holding up others."""
    work = partial(copy_context().run, call, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(EXECUTOR, work)
