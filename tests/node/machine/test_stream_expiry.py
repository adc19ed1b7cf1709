"""How streams expire, with the commands of feature level 10 and with those of older logs."""

import pytest

from kvorum_node.machine import Machine
from kvorumpb.v1.command_pb2 import Command, Operation, Sweep, Transaction
from tests.support.node.watched_machine import on_transitions
from tools.support.commands import get, run_command, run_one


def write(machine: Machine, *, sets_expiry: bool = False, **operation: object) -> None:
    transaction = Transaction(operations=[Operation(**operation)])
    command = Command(transaction=transaction, appends_set_expiry=sets_expiry)
    assert run_command(machine, command, log_time_ms=1).succeeded


def swept(machine: Machine, sweep: Sweep, times: int) -> list[list[bytes]]:
    """The keys that each sweep deletes."""
    found: list[list[bytes]] = []
    on_transitions(machine, lambda some: found.append([event.key for event in some[0].events]))
    for _ in range(times):
        run_command(machine, Command(sweep=sweep), log_time_ms=100)
    return found


@pytest.mark.parametrize(("sets_expiry", "expire_time_ms"), [(True, 0), (False, 11)])
def test_an_append_without_a_ttl_keeps_the_expiry_only_in_older_logs(
    machine: Machine, sets_expiry: bool, expire_time_ms: int
) -> None:
    write(machine, append={"prefix": b"s:", "ttl_ms": 10})
    write(machine, append={"prefix": b"s:"}, sets_expiry=sets_expiry)
    state = run_one(machine, get(b"s:state"), log_time_ms=1).results[0].get.record
    assert (state.version, state.expire_time_ms) == (2, expire_time_ms)


@pytest.mark.parametrize("streams_last", [True, False])
def test_a_long_stream_delays_other_records_only_in_older_logs(
    machine: Machine, streams_last: bool
) -> None:
    write(machine, append={"prefix": b"long:", "values": [b""] * 10, "ttl_ms": 1})
    write(machine, append={"prefix": b"short:", "ttl_ms": 2})
    write(machine, put={"key": b"no stream:state", "ttl_ms": 3})
    write(machine, put={"key": b"owner", "ttl_ms": 4})
    first, *later = swept(machine, Sweep(limit=4, streams_last=streams_last), 4)
    others = {b"short:state", b"no stream:state", b"owner"}
    assert others & set(first) == (others if streams_last else set())
    assert len(first) + sum(map(len, later)) == 14
    assert not machine.has_expired(100)


def test_a_sweep_passes_a_limited_number_of_streams(machine: Machine) -> None:
    for number in range(3):
        write(machine, append={"prefix": b"%d:" % number, "ttl_ms": 1})
    write(machine, put={"key": b"owner", "ttl_ms": 2})
    found = swept(machine, Sweep(limit=2, streams_last=True), 2)
    assert [set(keys) for keys in found] == [{b"0:state", b"1:state"}, {b"2:state", b"owner"}]


def test_only_a_stream_needs_the_new_sweep(machine: Machine) -> None:
    """After a crash, the previous release cannot replay such a sweep of an embedded store."""
    assert not machine.may_stream_expire_first()
    write(machine, put={"key": b"oauth:state", "value": b"1", "ttl_ms": 3})
    assert not machine.may_stream_expire_first()
    write(machine, append={"prefix": b"s:", "ttl_ms": 2})
    assert machine.may_stream_expire_first()
