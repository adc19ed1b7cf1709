"""The revision at which a restored or a recovered group continues."""

import pytest

from kvorum.errors import InvalidArgument
from kvorum_node.group.snapshots import revisions
from kvorum_node.group.snapshots.revisions import SKIPPED_REVISIONS, skip_used_revisions
from kvorum_node.machine import Machine
from kvorum_node.raft.types import DEFAULT_GROUP
from kvorum_node.storage.memory import MemoryEngine

NOW = 1_800 * 10**12


@pytest.mark.parametrize(
    ("saved", "clock", "steps", "expected"),
    [
        pytest.param(7, NOW, 1, NOW, id="first restore"),
        pytest.param(NOW - 10**6, NOW, 1805, NOW, id="restored a second ago"),
        pytest.param(NOW + 7, NOW, 1, NOW + 7 + SKIPPED_REVISIONS, id="clock behind the state"),
        pytest.param(7, 10**7, 1, 7 + SKIPPED_REVISIONS, id="clock in 1970"),
        pytest.param(0, 2**53, 3, 3 * SKIPPED_REVISIONS, id="clock in 2255"),
    ],
)
def test_the_clock_decides_unless_it_is_wrong(
    monkeypatch, caplog, *, saved, clock, steps, expected
):
    machine = Machine(MemoryEngine(), DEFAULT_GROUP)
    machine.skip_revisions(saved)
    monkeypatch.setattr(revisions, "time_ns", lambda: clock * 1000)
    skip_used_revisions(machine, steps=steps)
    assert machine.revision == machine.oldest_revision == expected
    assert ("the clock is wrong" in caplog.text) == (expected != clock)


def test_a_chosen_revision_never_lowers_the_revision(caplog):
    machine = Machine(MemoryEngine(), DEFAULT_GROUP)
    skip_used_revisions(machine, first=500)
    assert machine.revision == machine.oldest_revision == 500
    with pytest.raises(InvalidArgument, match="already has the revision 500"):
        skip_used_revisions(machine, first=500)
    machine.skip_revisions(NOW)
    skip_used_revisions(machine, first=600)
    assert machine.revision > NOW + 500
    assert "does not apply" in caplog.text
