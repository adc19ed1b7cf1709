"""The feature level, with nodes that report the levels of other versions."""

from pathlib import Path

import pytest

from kvorum.errors import DataDirectoryMismatch
from kvorum_node.embedded import EmbeddedNode
from kvorum_node.group.feature_level import Report
from kvorum_node.machine import levels
from tests.support.eventually import eventually
from tests.support.node.node_group import Member, NodeGroup

NEXT = levels.SUPPORTED + 1
OLD = Report.of_this_version()
NEWEST = Report(NEXT, NEXT)
HELD = Report(NEXT, levels.SUPPORTED)


@pytest.fixture(autouse=True)
def a_further_level(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(levels, "SUPPORTED", NEXT)


async def restart(member: Member, report: Report = NEWEST) -> None:
    await member.stop()
    member.report = report
    await member.start(None)


async def lead(group: NodeGroup, number: int) -> Member:
    leader = await group.leader()
    if leader.id != number:
        await leader.node.replica.transfer_leadership(group[number].id)
    return await group.leader()


@pytest.mark.slow
async def test_the_level_rises_when_every_member_allows_it() -> None:
    async with NodeGroup(3, reports={1: NEWEST, 2: OLD, 3: HELD}) as group:
        leader = await lead(group, 1)
        level = leader.node.replica.feature_level
        held = f"n3 has the setting max_feature_level = {HELD.allowed}"
        await eventually(lambda: level.obstacles() == ["n2 needs an update", held])

        await restart(group[2])
        await eventually(lambda: level.obstacles() == [held])
        assert level.current == OLD.supported
        await restart(group[2], OLD)  # the rollback that the setting allows
        await leader.put(b"k")
        await group.same()

        await restart(group[2])
        await restart(group[3])
        await eventually(lambda: group[3].node.replica.feature_level.current == levels.SUPPORTED)
        await group.same()


@pytest.mark.slow
async def test_the_report_of_a_member_that_is_down_does_not_count() -> None:
    """The member may return with an older version."""
    async with NodeGroup(5, reports=dict.fromkeys(range(1, 6), NEWEST) | {3: OLD}) as group:
        leader = await lead(group, 1)
        level = leader.node.replica.feature_level
        await eventually(lambda: level.obstacles() == ["n3 needs an update"])
        await group[2].stop()
        await eventually(lambda: len(level.obstacles()) == 2)
        await restart(group[3])
        await eventually(lambda: len(level.obstacles()) == 1)
        await leader.put(b"k")
        assert level.obstacles() == ["n2 does not answer (start it, or remove it)"]
        assert level.current == OLD.supported


async def test_the_oldest_level_does_not_wait_for_a_member_that_is_down() -> None:
    async with NodeGroup(3) as group:
        await group.leader()
        await group[3].stop()
        for number in (1, 2):
            await restart(group[number])
        await eventually(lambda: group[1].node.replica.feature_level.current == levels.OLDEST)


async def test_a_node_below_the_level_joins_only_after_its_update(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with NodeGroup(1, reports={1: NEWEST}) as group:
        leader = await group.leader()
        old = await group.make(2)
        old.report = OLD
        await leader.node.replica.member_changes.add(old.address, old.id, learner=False)
        await old.start(None)

        await eventually(
            lambda: f"feature level {levels.SUPPORTED}, which n2 does not support" in caplog.text
        )
        assert old.applied == 0
        assert leader.node.replica.group.raft.configuration.voters == {1}

        await restart(old)
        await eventually(lambda: leader.node.replica.group.raft.configuration.voters == {1, 2})


async def test_data_of_a_higher_level_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = await EmbeddedNode.open(tmp_path)
    level = store._node.replica.feature_level
    await eventually(lambda: level.current == levels.OLDEST)
    level.own = level._reports[store._node.id] = NEWEST
    await level.run()
    await store.close()

    monkeypatch.setattr(levels, "SUPPORTED", OLD.supported)
    with pytest.raises(DataDirectoryMismatch, match=r"has feature level 11, .* supports up to 10"):
        await EmbeddedNode.open(tmp_path)
