"""Tests that a crash during a snapshot installation leaves the whole old or the whole new state.

After each step, the model loses every possible suffix of unsynced writes, independently for the log
and the state. RocksDB is killed by SIGKILL after each step.
"""

import subprocess
import sys
from functools import cache
from itertools import product
from pathlib import Path

import pytest

from kvorum.errors import StorageError
from kvorum_node.group.snapshots.reconciliation import reconcile
from kvorum_node.machine import ContentHash, Machine
from kvorum_node.raft.types import HardState, Index, Term
from kvorum_node.storage import layout
from kvorum_node.storage.engine import Batch
from kvorum_node.storage.memory import MemoryEngine
from kvorum_node.storage.raft_log import RaftLogStore
from tests.node.storage.receiver import (
    ENTRIES,
    GROUP,
    LAST,
    MEMBERS,
    OLD_LAST,
    OLD_MEMBERS,
    SNAPSHOT_LAST,
    STEPS,
    Receiver,
    machine_at,
    open_receiver,
)
from tests.support.node.snapshots import hash_of, snapshot_of, stage
from tests.support.platforms import needs_unix

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]


@cache
def stream() -> bytes:
    return snapshot_of(machine_at(SNAPSHOT_LAST))


@cache
def expected(index: int) -> ContentHash:
    return hash_of(machine_at(index))


class ModelDisk(MemoryEngine):
    """Records its writes, so that a test can restore it without the last ones."""

    def __init__(self) -> None:
        super().__init__()
        self.written: list[Batch] = []
        self.synced = 0

    def write(self, batch: Batch) -> None:
        super().write(batch)
        self.written.append(batch)

    def sync(self) -> None:
        self.synced = len(self.written)

    def after_crash(self, kept: int) -> ModelDisk:
        """The disk after a crash that has lost all writes except the first ones."""
        disk = ModelDisk()
        for batch in self.written[:kept]:
            disk.write(batch)
        disk.sync()
        return disk

    @property
    def possible(self) -> range:
        """The possible numbers of writes that remain after a crash."""
        return range(self.synced, len(self.written) + 1)


def check_whole(receiver: Receiver) -> bool:
    """Whether the reopened node has the new state; fails if it has a mixture."""
    machine, start = receiver.machine, receiver.log.first_index() - 1
    assert start in (0, SNAPSHOT_LAST), "the log decides"
    is_new = start == SNAPSHOT_LAST
    assert hash_of(machine) == expected(machine.applied)
    assert (machine.applied >= SNAPSHOT_LAST) == is_new
    assert machine.staged is None
    space = machine._space
    for family in layout.STATE_FAMILIES:
        assert list(receiver.state_engine.scan(family, *space.other.range)) == []
    assert receiver.log.configurations() == (
        ((SNAPSHOT_LAST, MEMBERS),) if is_new else ((0, OLD_MEMBERS),)
    )
    receiver.replay()
    assert hash_of(machine) == expected(LAST if is_new else OLD_LAST)
    return is_new


def crashes(*, sync_staged: bool = True) -> list[tuple[ModelDisk, ModelDisk]]:
    """Log and state after every possible crash."""
    log, state = ModelDisk(), ModelDisk()
    receiver = Receiver(log, state)
    receiver.begin()
    found = set()
    for _ in receiver.receive(stream(), sync_staged=sync_staged):
        found |= set(product(log.possible, state.possible))
    return [
        (log.after_crash(kept_log), state.after_crash(kept_state))
        for kept_log, kept_state in sorted(found)
    ]


def test_the_state_is_complete_after_every_possible_crash() -> None:
    outcomes = []
    for log, state in crashes():
        is_new = check_whole(Receiver(log, state))
        outcomes.append(is_new)
        again = Receiver(log, state)
        assert check_whole(again) == is_new, "the second start finds what the first one made"
        if not is_new:
            assert list(again.receive(stream()))[-1] == STEPS[-1]
            assert check_whole(Receiver(log, state))
    assert len(outcomes) > 20
    assert set(outcomes) == {False, True}


def test_the_staged_state_must_be_synced_before_the_log_begins_after_it() -> None:
    """With the wrong order, the model shows the error."""
    lost = 0
    for log, state in crashes(sync_staged=False):
        try:
            check_whole(Receiver(log, state))
        except StorageError as error:
            lost += "the state was lost" in str(error)
    assert lost > 5


@needs_unix("fork")
def test_the_state_is_complete_after_a_kill_at_each_step(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.node.storage.receiver", str(tmp_path)]
    subprocess.run(command, cwd=ROOT, timeout=60, check=True)
    for step, start in product(STEPS, range(2)):
        receiver = open_receiver(tmp_path / step)
        try:
            is_new = check_whole(receiver)
            if start == 1 and not is_new:
                assert list(receiver.receive(stream()))[-1] == STEPS[-1]
                assert hash_of(receiver.machine) == expected(LAST)
        finally:
            receiver.log_engine.close()
            receiver.state_engine.close()
        # SIGKILL loses data in the memory of RocksDB, but no data that was passed to the system.
        assert is_new == (STEPS.index(step) >= STEPS.index("restored")), step


# Recovery at a start.


def log_after(start: int, last: int) -> RaftLogStore:
    """A log that starts after `start` and ends with `last`."""
    engine = MemoryEngine()
    log = RaftLogStore(engine, GROUP)
    batch = Batch()
    log.append(batch, ENTRIES[:last])
    log.save_hard_state(batch, HardState(Term(1)))
    log.cut(batch, Index(start))
    engine.write(batch)
    return log


@pytest.mark.parametrize(
    ("start", "last", "applied"), [(0, 0, 0), (0, 40, 0), (0, 40, 40), (10, 40, 10), (40, 40, 40)]
)
def test_a_state_that_fits_its_log_is_unchanged(start: int, last: int, applied: int) -> None:
    disk = ModelDisk()
    machine = Machine(disk, GROUP)
    machine.apply(ENTRIES[:applied])
    disk.sync()
    reconcile(log_after(start, last), machine)
    assert (machine.applied, len(disk.written)) == (applied, disk.synced)


def test_a_state_beyond_its_log_is_refused() -> None:
    with pytest.raises(StorageError, match=r"has applied 40, but the log ends at 39.*log was lost"):
        reconcile(log_after(0, 39), machine_at(40))


@pytest.mark.parametrize("staged", [None, 60, 120])
def test_a_state_before_its_log_is_refused(staged: int | None) -> None:
    """This is also refused if the staged state does not fit. It remains for an investigation."""
    machine = machine_at(50)
    if staged is not None:
        stage(machine, snapshot_of(machine_at(staged)), Index(staged))
    with pytest.raises(StorageError, match=r"only applied 50, but the log begins with 101.*state"):
        reconcile(log_after(100, 120), machine)
    assert (machine.applied, machine.staged) == (50, staged)


def test_a_staged_state_that_fits_the_log_is_installed() -> None:
    machine = machine_at(50)
    stage(machine, snapshot_of(machine_at(100)), Index(100))
    reconcile(log_after(100, 120), machine)
    assert hash_of(machine) == expected(100)
    assert (machine.applied, machine.staged) == (100, None)


@pytest.mark.parametrize("staged", [100, 110])
def test_a_staged_state_that_does_not_fit_the_log_is_deleted(staged: int) -> None:
    machine = machine_at(105 if staged == 100 else 60)
    before = hash_of(machine)
    stage(machine, snapshot_of(machine_at(staged)), Index(staged))
    reconcile(log_after(100 if staged == 100 else 50, 120), machine)
    assert machine.staged is None
    assert hash_of(machine) == before
