"""A node says that it is open to everybody only when it knows the rules of its cluster."""

import asyncio
from unittest.mock import Mock

import pytest

from kvorum.errors import NoLeader
from kvorum_node.process import exposure
from tests.support.eventually import eventually


@pytest.mark.parametrize("is_secured", [True, False])
async def test_a_joining_node_waits_for_the_rules(monkeypatch, caplog, is_secured):
    monkeypatch.setattr(exposure, "_RETRY_SECONDS", 0.001)
    node, failures, caught_up = Mock(), [NoLeader("not yet")], asyncio.Event()
    machine, authorizer = node.replica.group.machine, node.replica.authorizer

    async def catch_up():
        if failures:
            raise failures.pop()
        authorizer.rules.enabled = is_secured
        caught_up.set()

    machine.applied, authorizer.rules.enabled, authorizer.catch_up = 0, False, catch_up
    security = exposure.security_status(node, Mock(is_loopback=False), Mock(warning="it expires"))
    assert [*security.warnings()] == ["certificate"]
    async with asyncio.TaskGroup() as tasks:
        warning = tasks.create_task(exposure.warn_daily(node, security))
        await eventually(lambda: "it expires" in caplog.text)
        machine.applied = 1
        await eventually(caught_up.is_set)
        warning.cancel()
    assert ("everybody" in caplog.text) != is_secured
