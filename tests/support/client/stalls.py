"""A fixture for tests with scripted nodes and short timeouts."""

import asyncio
import time
from collections.abc import AsyncIterator
from unittest.mock import patch

import pytest

STEP_SECONDS = 0.01


@pytest.fixture
async def clock_without_stalls() -> AsyncIterator[None]:
    """Let the clock of the event loop advance by at most STEP_SECONDS between two readings.

    A busy machine can stop this process for a second. A short timeout would then end before a
    scripted node has had its turn, and the client would consider its leader silent. The timeouts
    of gRPC and of other threads still use the real time.
    """
    loop = asyncio.get_running_loop()
    now = read_at = time.monotonic()

    def read() -> float:
        nonlocal now, read_at
        before, read_at = read_at, time.monotonic()
        now += min(read_at - before, STEP_SECONDS)
        return now

    def keep_reading() -> None:
        nonlocal timer
        timer = loop.call_later(STEP_SECONDS / 2, keep_reading)

    with patch.object(loop, "time", read):
        timer = loop.call_soon(keep_reading)
        yield
        timer.cancel()
