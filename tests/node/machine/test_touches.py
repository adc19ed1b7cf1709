"""A node reports the keys whose expiry time has changed, or says that it does not know them."""

import pytest

from kvorum import InvalidArgument, limits
from kvorum_node.machine import Machine
from kvorum_node.storage.engine import Engine
from kvorum_node.validation import validate_list
from kvorumpb.v1.command_pb2 import Operation, TouchOperation
from kvorumpb.v1.kv_pb2 import ListRequest
from tests.support.node.machine_disks import GROUP
from tools.support.commands import put, run_one


def touch(machine: Machine, key: bytes, ttl_ms: int = 1000) -> None:
    run_one(machine, Operation(touch=TouchOperation(key=key, ttl_ms=ttl_ms)))


def touched(machine: Machine, after: int) -> list[bytes] | None:
    response = machine.list(ListRequest(prefix=b"a", touched_after=after))
    assert (response.touches.position, response.revision) == (machine.applied, machine.revision)
    assert not response.records
    return list(response.touches.keys) if response.touches.is_complete else None


def test_touches_are_known_until_a_restart(machine: Machine, engine: Engine) -> None:
    for key in (b"a1", b"a2", b"b"):
        run_one(machine, put(key, b"1"))
    touch(machine, b"a1")
    position = machine.applied
    for key in (b"a2", b"b", b"absent"):
        touch(machine, key)
    assert touched(machine, 0) == [b"a1", b"a2"]
    assert touched(machine, position) == [b"a2"]
    assert touched(machine, -1) is touched(machine, machine.applied + 1) is None
    restarted = Machine(engine, GROUP)
    assert (touched(restarted, position), touched(restarted, machine.applied)) == (None, [])


def test_old_touches_are_forgotten(machine: Machine) -> None:
    key = b"a" * limits.MAX_KEY_BYTES
    run_one(machine, put(key, b"1"))
    position = machine.applied
    for number in range(limits.MAX_RECENT_TOUCH_BYTES // len(key)):
        touch(machine, key, 1000 + number)
    assert touched(machine, position) is None
    assert touched(machine, position + 10) == [key]


def test_touches_need_a_prefix() -> None:
    with pytest.raises(InvalidArgument, match="needs a prefix"):
        validate_list(ListRequest(touched_after=0))
