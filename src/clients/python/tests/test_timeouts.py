"""Tests that a timeout neither loses a cancellation nor leaves its operation running."""

import asyncio

import pytest

from remuda._timeouts import wait_for


def test_a_cancellation_wins_over_a_result_that_arrives_with_it():
    async def main():
        result = asyncio.get_running_loop().create_future()
        waiting = asyncio.create_task(wait_for(result, 60))
        await asyncio.sleep(0)
        result.set_result(7)
        waiting.cancel()
        await asyncio.wait([waiting])
        return waiting.cancelled()

    assert asyncio.run(main())


def test_an_operation_has_ended_when_its_timeout_is_reported():
    async def main():
        operation = asyncio.create_task(asyncio.sleep(60))
        with pytest.raises(asyncio.TimeoutError):
            await wait_for(operation, 0)
        return operation.cancelled()

    assert asyncio.run(main())
