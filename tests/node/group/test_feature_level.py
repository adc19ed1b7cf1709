"""The feature level, with nodes that report the levels of other versions."""

import asyncio
from pathlib import Path

import pytest

from kvorum.errors import DataDirectoryMismatch, FeatureUnavailable
from kvorum_node.embedded import EmbeddedNode
from kvorum_node.group.feature_level import Report
from kvorum_node.machine import levels
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.node_group import Member, NodeGroup

NEWEST = Report.of_this_version()
SILENT = Report()
"""The report of the versions that have no feature level."""


async def require(member: Member, level: int) -> None:
    deadline = asyncio.get_running_loop().time() + DEADLINE_SECONDS
    await member.node.replica.feature_level.require(level, "this", deadline=deadline)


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
    async with NodeGroup(3, reports={1: NEWEST, 2: SILENT, 3: Report.of_this_version(2)}) as group:
        leader = await lead(group, 1)
        with pytest.raises(FeatureUnavailable, match=r"has level 1: n2 needs an update$"):
            await require(leader, levels.ACCESS)

        await restart(group[2])
        await eventually(lambda: leader.node.replica.feature_level.current == levels.ACCESS)
        assert leader.node.replica.feature_level.obstacles() == [
            "n3 has the setting max_feature_level = 2"
        ]
        await restart(group[2], SILENT)  # the rollback that the setting allows
        await leader.put(b"k")
        await group.same()

        await restart(group[2])
        await restart(group[3])
        await eventually(lambda: group[3].node.replica.feature_level.current == levels.SUPPORTED)
        await group.same()


@pytest.mark.slow
async def test_the_report_of_a_member_that_is_down_does_not_count() -> None:
    """The member may return with an older version."""
    async with NodeGroup(5, reports=dict.fromkeys(range(1, 6), NEWEST) | {3: SILENT}) as group:
        leader = await lead(group, 1)
        level = leader.node.replica.feature_level
        await eventually(lambda: level.obstacles() == ["n3 needs an update"])
        await group[2].stop()
        await eventually(lambda: len(level.obstacles()) == 2)
        await restart(group[3])
        await eventually(lambda: len(level.obstacles()) == 1)
        with pytest.raises(FeatureUnavailable, match="has level 1: n2 does not answer"):
            await require(leader, levels.ACCESS)


async def test_a_node_below_the_level_joins_only_after_its_update(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with NodeGroup(1, reports={1: NEWEST}) as group:
        leader = await group.leader()
        await require(leader, levels.SUPPORTED)
        old = await group.make(2)
        old.report = SILENT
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
    await store._node.replica.group.read(deadline=float("inf"))
    assert level.current == levels.BASIC, "an embedded store keeps its level until it needs more"
    await level.require(levels.SUPPORTED, "this", deadline=float("inf"))
    await store.close()

    monkeypatch.setattr(levels, "SUPPORTED", levels.ACCESS)
    with pytest.raises(DataDirectoryMismatch, match=r"has feature level \d, .* supports up to 2"):
        await EmbeddedNode.open(tmp_path)
