"""Moves the clock of the stores in this process."""

from collections.abc import Callable
from datetime import datetime

import pytest

from kvorum import KV
from kvorum_node.group.log_clock import LogClock

type StopClock = Callable[[datetime], None]


async def log_time(kv: KV) -> datetime:
    return (await kv.atomic().delete("nothing").commit()).at


@pytest.fixture
def stop_clock(monkeypatch: pytest.MonkeyPatch) -> StopClock:
    """Returns a function that moves log time to a later moment, and stops it there."""

    def stop_at(moment: datetime) -> None:
        for name in ("now_ms", "peek_ms"):
            monkeypatch.setattr(LogClock, name, lambda *_, **__: round(moment.timestamp() * 1000))

    return stop_at
