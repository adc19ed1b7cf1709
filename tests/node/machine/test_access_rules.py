"""Users and roles are part of the state: the log changes them, and snapshots contain them."""

from kvorum_node.machine import Machine, levels
from kvorum_node.machine.commands import FORMAT
from kvorum_node.raft.types import Entry, EntryKind, Index, Term
from kvorum_node.storage.memory import MemoryEngine
from kvorumpb.v1.access_pb2 import AccessRules
from kvorumpb.v1.command_pb2 import Command, CommandBatch, SetAccess
from tests.support.node.machine_disks import GROUP, Disk
from tests.support.node.snapshots import hash_of, snapshot_of, stage
from tools.support.commands import put, run_one


def rules(version: int) -> bytes:
    return AccessRules(version=version, users=[{"name": "ann"}]).SerializeToString()


def set_rules(machine: Machine, version: int) -> bool:
    """Replace the rules of the previous version."""
    command = Command(set_access=SetAccess(previous_version=version - 1, rules=rules(version)))
    batch = CommandBatch(format=FORMAT, log_time_ms=1, commands=[command])
    index = Index(machine.applied + 1)
    data = batch.SerializeToString()
    [[result]] = machine.apply([Entry(index, Term(1), EntryKind.COMMANDS, data)])
    return result.succeeded


def test_a_change_of_older_rules_is_refused(machine: Machine) -> None:
    assert machine.rules == b""
    assert set_rules(machine, 1)
    assert not set_rules(machine, 1)
    assert not set_rules(machine, 3)
    assert machine.rules == rules(1)
    assert set_rules(machine, 2)
    assert machine.rules == rules(2)


def test_an_entry_of_format_3_gives_the_feature_level_of_access_control(machine: Machine) -> None:
    """The bytes are those that version 0.2.0 writes."""
    data = bytes.fromhex("080310011a06520412020801")
    assert machine.feature_level == levels.BASIC
    machine.apply([Entry(Index(1), Term(1), EntryKind.COMMANDS, data)])
    assert machine.feature_level == levels.ACCESS


def test_the_rules_survive_a_restart(disk: Disk) -> None:
    machine = Machine(disk.engine, GROUP)
    set_rules(machine, 1)
    run_one(machine, put(b"a"))
    disk.restart()
    restarted = Machine(disk.engine, GROUP)
    assert restarted.rules == rules(1)
    assert set_rules(restarted, 2)


def test_a_snapshot_has_the_rules(machine: Machine) -> None:
    source = Machine(MemoryEngine(), GROUP)
    run_one(source, put(b"a"))
    without = hash_of(source)
    set_rules(source, 1)
    assert hash_of(source) != without
    stage(machine, snapshot_of(source), source.applied)
    machine.install(source.applied)
    assert machine.rules == rules(1)
    assert hash_of(machine) == hash_of(source)
