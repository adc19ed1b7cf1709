"""Fixtures: a single node, and the dispatcher of its calls."""

from collections.abc import AsyncIterator

import pytest

from kvorum_node.requests.dispatch import Dispatcher
from tests.support.eventually import eventually
from tests.support.node.driven_node import DrivenNode


@pytest.fixture(autouse=True)
def _endless_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, the load of the machine would decide where work pauses."""
    monkeypatch.setattr("kvorum_node.pacing.SLICE_SECONDS", 3600.0)


@pytest.fixture
async def n1() -> AsyncIterator[DrivenNode]:
    """The only voter, which is the leader."""
    async with DrivenNode(voters=1) as node:
        await eventually(lambda: node.group.machine.applied == 1)
        yield node


@pytest.fixture
def dispatcher(n1: DrivenNode) -> Dispatcher:
    return Dispatcher(n1.group)
