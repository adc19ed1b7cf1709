"""On a busy node, unary calls start together."""

import asyncio
import math
from unittest.mock import Mock

import pytest

from kvorum_node.requests.admission import Admission
from kvorum_node.services import unary
from kvorum_node.services.running_calls import RunningCalls
from kvorumpb.v1.kv_pb2 import GetRequest
from tests.support.eventually import eventually


@pytest.mark.parametrize(
    ("load", "expected"), [(0.5, [*range(1, 17)]), (1.0, [*range(1, 9), *[8] * 7, 16])]
)
async def test_half_of_many_calls_start_together_only_on_a_busy_node(
    load: float, expected: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Mock(admission=Admission(), load=lambda _: load)
    context = Mock(invocation_metadata=tuple, time_remaining=lambda: None)
    get = unary.UnaryCalls(node, Mock(), RunningCalls()).handler(unary.METHODS[0])
    calls = []

    async def started_after_a_call() -> int:
        calls.append(asyncio.create_task(get(GetRequest(key=b"k").SerializeToString(), context)))
        await asyncio.sleep(0)
        return node.router.dispatch.call_count

    with monkeypatch.context() as patch:
        patch.setattr(unary, "WAIT_SECONDS", 3600)
        assert [await started_after_a_call() for _ in expected] == expected
    monkeypatch.setattr(unary, "_MAX_WAITS", math.inf)
    await started_after_a_call()  # It starts although the others are never answered.
    await eventually(lambda: node.router.dispatch.call_count == len(calls))
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)
