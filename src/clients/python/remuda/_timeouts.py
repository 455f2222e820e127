"""Waits for an operation with a timeout."""

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

T = TypeVar("T")


async def wait_for(operation: Awaitable[T], timeout: float) -> T:
    """Do what `asyncio.wait_for` does, but never lose a cancellation.

    Before Python 3.12, that function ignores a cancellation that arrives just as the operation ends.
    """
    task = asyncio.ensure_future(operation)
    try:
        done, _ = await asyncio.wait([task], timeout=timeout)
    except asyncio.CancelledError:
        await _cancel_and_wait(task)
        raise

    if not done:
        await _cancel_and_wait(task)
        if task.cancelled():
            raise asyncio.TimeoutError
    return task.result()


async def _cancel_and_wait(task: "asyncio.Future[T]") -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
