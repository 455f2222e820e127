"""Runs blocking calls, such as writes to a slow file, in separate threads.

Python shuts down the executor behind `asyncio.to_thread` when the main thread ends, even though other threads may keep
using the client. This module therefore starts a new thread for each call.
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
    """An executor that starts a thread for each call. asyncio requires a default executor to be a `ThreadPoolExecutor`."""

    def submit(self, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Run `call` in a new daemon thread."""
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()
        work = partial(_run_call, future, partial(call, *args, **kwargs))
        try:
            Thread(target=work, name="remuda-call", daemon=True).start()
        except RuntimeError:
            # No thread can be started. Blocking the caller is better than failing.
            work()
        return future


def _run_call(future: "Future[Any]", call: Callable[[], Any]) -> None:
    try:
        future.set_result(call())
    except BaseException as exc:  # noqa: BLE001
        future.set_exception(exc)


EXECUTOR = ThreadPerCallExecutor()


async def run_in_thread(call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a blocking call in a new thread, and return its result."""
    work = partial(copy_context().run, call, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(EXECUTOR, work)
