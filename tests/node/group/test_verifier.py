"""Tests the corruption check between real nodes."""

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest

from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum.errors import DeadlineExceeded, NoLeader, NotLeader, ShuttingDown, StateCorrupt
from kvorum_node.background import cancel_tasks
from kvorum_node.group import verifier
from kvorum_node.group.timing import Timing
from kvorum_node.group.verifier import KEPT_HASHES, compare
from kvorum_node.machine import HASH_FORMAT
from kvorum_node.machine.content_hash import ContentHash, ContentHasher
from kvorum_node.raft.configuration import AddLearner, Configuration
from kvorum_node.raft.types import Index, NodeId, node_name
from kvorum_node.storage.engine import Batch, Family
from kvorumpb.v1.cluster_pb2 import GetVerificationResponse, VerifyRequest, VerifyResponse
from kvorumpb.v1.command_pb2 import Command, Record, Verdict, Verification
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node import calls
from tests.support.node.node_group import Member, NodeGroup

pytestmark = pytest.mark.slow

SAME = VerifyResponse.MemberHash.SAME
CORRUPT = VerifyResponse.MemberHash.CORRUPT
UNKNOWN = VerifyResponse.MemberHash.UNKNOWN

VERIFICATION = Command(verification=Verification(format=HASH_FORMAT))


@pytest.fixture
async def group() -> AsyncIterator[NodeGroup]:
    async with NodeGroup(3) as group:
        leader = await group.leader()
        await leader.put(b"a", b"1")
        await leader.put(b"b", b"2")
        await group.same()
        yield group


def alter(member: Member, key: bytes = b"a", value: bytes = b"9") -> None:
    """Change a value on the disk of the node."""
    machine = member.node.replica.group.machine
    record = machine.get(key)
    assert record is not None
    write(member, key, Record(value=value, revision=record.revision).SerializeToString())


def write(member: Member, key: bytes, stored: bytes) -> None:
    batch = Batch()
    batch.put(Family.DATA, member.node.replica.group.machine._space.prefix + key, stored)
    member.node.storage.state.write(batch)


async def verify(member: Member, seconds: float = DEADLINE_SECONDS) -> VerifyResponse:
    return await member.node.replica.verifier.verify(
        deadline=asyncio.get_running_loop().time() + seconds
    )


def verdicts(response: VerifyResponse) -> dict[str, VerifyResponse.MemberHash.Verdict.ValueType]:
    return {one.name: one.verdict for one in response.members}


async def verdicts_at_a_deadline(
    leader: Member,
) -> dict[str, VerifyResponse.MemberHash.Verdict.ValueType]:
    """Verify with a short deadline. A busy machine needs a longer one for the healthy members."""
    for seconds in (0.3, 3.0):
        with suppress(DeadlineExceeded, NoLeader, NotLeader):
            if SAME in (found := verdicts(await verify(leader, seconds))).values():
                return found
    return verdicts(await verify(leader, 20.0))


def followers(group: NodeGroup) -> tuple[Member, Member]:
    first, second = (one for one in group.members.values() if one.is_up and not one.leads)
    return first, second


async def assert_stops(member: Member) -> None:
    with pytest.raises(StateCorrupt) as raised:
        async with asyncio.timeout(DEADLINE_SECONDS):
            await member.node.wait_failed()
    name = node_name(member.id)
    assert f"the state of {name} differs from what the majority held at index" in str(raised.value)
    assert f"`kvorum member remove {name}`" in str(raised.value)


# Comparisons.


def held(digest: bytes) -> GetVerificationResponse:
    return GetVerificationResponse(done=True, hash=digest)


MISSED = GetVerificationResponse(missed=True)
UNREADABLE = GetVerificationResponse(done=True)
THREE = Configuration.of({NodeId(n): f"h{n}:1" for n in (1, 2, 3)})
WITH_LEARNER = Configuration(
    voters=THREE.voters, learners=frozenset({NodeId(4)}), addresses=THREE.addresses
)
JOINT = Configuration(
    voters=frozenset(map(NodeId, (1, 4, 5))), outgoing=THREE.voters, addresses=THREE.addresses
)

CASES: dict[str, tuple[Configuration, dict[int, GetVerificationResponse], bytes, set[int]]] = {
    "all the same": (THREE, {1: held(b"x"), 2: held(b"x"), 3: held(b"x")}, b"x", set()),
    "one differs": (THREE, {1: held(b"x"), 2: held(b"y"), 3: held(b"x")}, b"x", {2}),
    "the first one differs": (THREE, {1: held(b"y"), 2: held(b"x"), 3: held(b"x")}, b"x", {1}),
    "all differ": (THREE, {1: held(b"x"), 2: held(b"y"), 3: held(b"z")}, b"", set()),
    "one says nothing": (THREE, {1: held(b"x"), 2: held(b"x")}, b"x", set()),
    "one has missed it": (THREE, {1: held(b"x"), 2: held(b"x"), 3: MISSED}, b"x", set()),
    "two against each other": (THREE, {1: held(b"x"), 2: held(b"y")}, b"", set()),
    "one alone": (THREE, {1: held(b"x")}, b"", set()),
    "one cannot read": (THREE, {1: UNREADABLE, 2: held(b"x"), 3: held(b"x")}, b"x", {1}),
    "most cannot read": (THREE, {1: UNREADABLE, 2: UNREADABLE, 3: held(b"x")}, b"", set()),
    "a learner differs": (
        WITH_LEARNER,
        {1: held(b"x"), 2: held(b"x"), 3: held(b"x"), 4: held(b"y")},
        b"x",
        {4},
    ),
    "a learner is no vote": (
        WITH_LEARNER,
        {1: held(b"x"), 2: held(b"y"), 4: held(b"x")},
        b"",
        set(),
    ),
    "a majority of one side of a change": (
        JOINT,
        {1: held(b"x"), 2: held(b"y"), 3: held(b"y"), 4: held(b"x"), 5: held(b"x")},
        b"",
        set(),
    ),
    "a majority of both": (
        JOINT,
        {1: held(b"x"), 2: held(b"x"), 3: held(b"y"), 4: held(b"x"), 5: held(b"y")},
        b"x",
        {3, 5},
    ),
    "one that is no member": (
        THREE,
        {1: held(b"x"), 2: held(b"x"), 9: held(b"y")},
        b"x",
        set(),
    ),
}


@pytest.mark.parametrize(
    ("configuration", "answers", "right", "corrupt"), CASES.values(), ids=CASES
)
def test_the_hash_of_a_majority_of_the_voters_is_correct(
    configuration: Configuration,
    answers: Mapping[int, GetVerificationResponse],
    right: bytes,
    corrupt: set[int],
) -> None:
    finding = compare(configuration, {NodeId(n): answer for n, answer in answers.items()})
    assert (finding.hash, set(finding.corrupt)) == (right, corrupt)
    for node in configuration.members:
        answer = answers.get(node)
        holds_it = bool(right) and answer is not None and answer.hash == right
        expected = CORRUPT if node in corrupt else SAME if holds_it else UNKNOWN
        assert finding.verdict(node) == expected


# Between nodes.


async def test_healthy_members_have_the_same_state_during_writes(group: NodeGroup) -> None:
    leader = await group.leader()
    done = asyncio.Event()

    async def go_on_writing() -> int:
        number = 0
        while not done.is_set():
            number += 1
            await leader.put(b"w%05d" % number, bytes(200))
        return number

    writing = asyncio.create_task(go_on_writing())
    try:
        responses = [await verify(leader) for _ in range(5)]
    finally:
        done.set()
        written = await writing
    for response in responses:
        assert verdicts(response) == {"n1": SAME, "n2": SAME, "n3": SAME}
        assert len(response.hash) == 32
    indexes = [response.index for response in responses]
    assert indexes == sorted(set(indexes))
    assert 2 <= responses[0].record_count <= responses[-1].record_count <= written + 2
    assert responses[0].revision >= 2
    await group.same()


async def test_a_corrupt_follower_stops_and_the_others_continue(group: NodeGroup) -> None:
    leader, (sound, corrupt) = await group.leader(), followers(group)
    alter(corrupt)
    response = await verify(leader)
    assert verdicts(response) == {
        node_name(leader.id): SAME,
        node_name(sound.id): SAME,
        node_name(corrupt.id): CORRUPT,
    }
    await assert_stops(corrupt)
    await leader.put(b"c")
    await group.same(leader.id, sound.id)
    assert (await verdicts_at_a_deadline(leader))[node_name(corrupt.id)] == UNKNOWN


async def test_a_corrupt_leader_transfers_leadership_and_stops() -> None:
    """There is no wait for an election timeout, which is longer than the test."""
    patient = Timing(tick_seconds=0.05, election_timeout_seconds=20 * DEADLINE_SECONDS)
    async with NodeGroup(3, timing=patient) as group:
        await group.connected()
        leader, others = await group.leader(), followers(group)
        await leader.put(b"a", b"1")
        await group.same()
        alter(leader)
        sound = {node_name(one.id): SAME for one in others}
        assert verdicts(await verify(leader)) == {node_name(leader.id): CORRUPT, **sound}
        await assert_stops(leader)
        await eventually(lambda: any(one.leads for one in others))
        [successor] = [one for one in others if one.leads]
        await successor.put(b"c")
        assert successor.get(b"a") == b"1"
        await group.same(*(one.id for one in others))


async def test_a_corrupt_leader_refuses_all_calls(group: NodeGroup) -> None:
    leader = await group.leader()
    alter(leader)
    await verify(leader)
    for call in (calls.get(1, b"a"), calls.put(2, b"a")):
        reply = await calls.ask_one(leader.node.replica.dispatcher, call)
        assert isinstance(calls.error_of(reply), ShuttingDown)


async def test_a_learner_is_compared_too(group: NodeGroup) -> None:
    leader = await group.leader()
    learner = await group.make(4)
    await leader.node.replica.member_changes.apply(
        lambda _: [AddLearner(learner.id, learner.address)]
    )
    await learner.start(None)
    await group.same()
    assert verdicts(await verify(leader))["n4"] == SAME
    alter(learner)
    assert verdicts(await verify(leader)) == {"n1": SAME, "n2": SAME, "n3": SAME, "n4": CORRUPT}
    await assert_stops(learner)


async def test_an_unreadable_state_is_corrupt(
    group: NodeGroup, caplog: pytest.LogCaptureFixture
) -> None:
    leader, (corrupt, _) = await group.leader(), followers(group)
    write(corrupt, b"a", b"\x12\xff")
    assert verdicts(await verify(leader))[node_name(corrupt.id)] == CORRUPT
    await assert_stops(corrupt)
    assert "cannot hash its state at" in caplog.text


async def test_no_member_stops_without_a_majority(
    group: NodeGroup, caplog: pytest.LogCaptureFixture
) -> None:
    for number in (1, 2, 3):
        alter(group[number], value=b"%d" % number)
    leader = await group.leader()
    with caplog.at_level(logging.ERROR):
        response = await verify(leader)
    assert verdicts(response) == {"n1": UNKNOWN, "n2": UNKNOWN, "n3": UNKNOWN}
    assert (response.hash, response.record_count) == (b"", 0)
    assert "no majority agrees" in caplog.text
    await leader.put(b"c")
    await eventually(lambda: all(group[number].get(b"c") == b"" for number in (1, 2, 3)))


@pytest.mark.slow
async def test_a_verification_does_not_wait_for_a_stopped_member(group: NodeGroup) -> None:
    leader, (away, _) = await group.leader(), followers(group)
    await away.stop()
    async with asyncio.timeout(DEADLINE_SECONDS):
        response = await verify(leader, seconds=3600.0)
    assert verdicts(response)[node_name(away.id)] == UNKNOWN
    assert list(verdicts(response).values()).count(SAME) == 2


async def test_a_verification_does_not_wait_for_a_member_that_has_restarted(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, (restarted, _) = await group.leader(), followers(group)
    release = hold_hashing(restarted, monkeypatch)
    verifying = asyncio.create_task(verify(leader, seconds=3600.0))
    await eventually(lambda: restarted.node.replica.verifier._newest > 0)
    await restarted.stop()
    await restarted.start(None)
    release.set()
    async with asyncio.timeout(DEADLINE_SECONDS):
        response = await verifying
    assert verdicts(response)[node_name(restarted.id)] == UNKNOWN


async def test_a_verification_waits_for_a_lagging_member_until_the_deadline(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, (slow, _) = await group.leader(), followers(group)
    release = hold_hashing(slow, monkeypatch)
    assert (await verdicts_at_a_deadline(leader))[node_name(slow.id)] == UNKNOWN
    hashes = leader.node.replica.verifier._hashes
    newest = max(hashes)
    verifying = asyncio.create_task(verify(leader))
    await eventually(lambda: max(hashes) > newest)
    assert not verifying.done()
    release.set()
    assert verdicts(await verifying)[node_name(slow.id)] == SAME


def hold_hashing(member: Member, monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Make the node wait for the event before it hashes."""
    release = asyncio.Event()
    verifier = member.node.replica.verifier
    hash_now = verifier._hash

    async def hash_later(hasher: ContentHasher) -> None:
        await release.wait()
        await hash_now(hasher)

    monkeypatch.setattr(verifier, "_hash", hash_later)
    return release


# A node's answer, and the reasons for it to stop.


async def test_the_answers_of_a_node_about_a_verification() -> None:
    async with NodeGroup(1) as group:
        member = await group.leader()
        await member.put(b"a")
        answer = member.node.replica.verifier.answer
        ahead = Index(member.applied + 1)
        assert answer(Index(1)) == MISSED
        assert answer(ahead) == GetVerificationResponse()
        await member.propose([VERIFICATION])
        await eventually(lambda: answer(ahead).done)
        content = member.content()
        assert isinstance(content, ContentHash)
        assert answer(ahead) == GetVerificationResponse(
            done=True, revision=1, hash=content.digest, record_count=1
        )
        async with ClusterAdmin() as admin:
            assert await admin.verification(member.address, ahead) == answer(ahead)
            assert await admin.verification(member.address, 1) == MISSED
        await member.stop()
        await member.start(None)
        assert member.node.replica.verifier.answer(ahead).missed


async def test_a_newer_verification_replaces_an_older_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with NodeGroup(1) as group:
        member = await group.leader()
        release = hold_hashing(member, monkeypatch)
        for _ in range(3):
            await member.propose([VERIFICATION])
        last = Index(member.applied)
        answer = member.node.replica.verifier.answer
        assert [answer(Index(last - back)).missed for back in (2, 1, 0)] == [True, True, False]
        release.set()
        await eventually(lambda: answer(last).done)
        assert set(member.node.replica.verifier._hashes) == {last}


async def test_only_the_newest_hashes_are_kept() -> None:
    async with NodeGroup(1) as group:
        member = await group.leader()
        verifier = member.node.replica.verifier
        for _ in range(KEPT_HASHES + 2):
            await verify(member)
        assert len(verifier._hashes) == KEPT_HASHES
        assert max(verifier._hashes) == verifier._newest


async def test_a_node_with_the_correct_hash_does_not_stop(group: NodeGroup) -> None:
    """The verdict may be wrong, for example if a node of another cluster has answered."""
    leader = await group.leader()
    response = await verify(leader)
    await leader.propose(
        [Command(verdict=Verdict(index=response.index, hash=response.hash, corrupt=[1, 2, 3]))]
    )
    await leader.put(b"c")
    await group.same()
    assert verdicts(await verify(leader)) == {"n1": SAME, "n2": SAME, "n3": SAME}


@pytest.mark.slow
async def test_a_node_without_a_hash_does_not_stop(
    group: NodeGroup, caplog: pytest.LogCaptureFixture
) -> None:
    """It may have installed the state of a correct node since."""
    leader = await group.leader()
    await leader.propose([Command(verdict=Verdict(index=1, hash=b"x", corrupt=[1, 2, 3]))])
    await leader.put(b"c")
    await group.same()
    assert caplog.text.count("had another state than the majority at index 1,") == 3


async def test_a_corrupt_data_directory_is_not_opened_again(tmp_path: Path) -> None:
    async with NodeGroup(3, tmp_path) as group:
        leader = await group.leader()
        await leader.put(b"a", b"1")
        await group.same()
        corrupt, _ = followers(group)
        alter(corrupt)
        await verify(leader)
        await assert_stops(corrupt)
        await corrupt.stop()
        for _ in range(2):
            with pytest.raises(StateCorrupt, match=f"Replace n{corrupt.id}"):
                await corrupt.start(None)
        said = (tmp_path / f"n{corrupt.id}" / "CORRUPT").read_text()
        assert said.startswith(f"the state of n{corrupt.id} differs")


# When verifications run.


async def test_only_the_leader_verifies(group: NodeGroup) -> None:
    leader, (follower, _) = await group.leader(), followers(group)
    with pytest.raises(NotLeader):
        await verify(follower)
    async with ClusterAdmin(one.address for one in group.members.values()) as admin:
        with pytest.raises(NotLeader) as raised:
            await admin._call(
                follower.address,
                "Verify",
                VerifyRequest(),
                VerifyResponse,
                timeout=DEADLINE_SECONDS,
            )
        assert raised.value.metadata["address"] == leader.address


async def test_a_former_leader_writes_no_verdict(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, (slow, _) = await group.leader(), followers(group)
    hold_hashing(slow, monkeypatch)
    verifying = asyncio.create_task(verify(leader))
    await eventually(lambda: leader.node.replica.verifier._hashes)
    await leader.node.replica.transfer_leadership(None)
    with pytest.raises((NotLeader, NoLeader)):  # it may not know the new leader yet
        await verifying


async def test_verifications_wait_for_each_other(group: NodeGroup) -> None:
    leader = await group.leader()
    responses = await asyncio.gather(*(verify(leader) for _ in range(4)))
    assert len({response.index for response in responses}) == 4
    for response in responses:
        assert set(verdicts(response).values()) == {SAME}


async def test_a_verification_does_not_wait_beyond_its_deadline(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, (slow, _) = await group.leader(), followers(group)
    hold_hashing(slow, monkeypatch)
    first = asyncio.create_task(verify(leader, seconds=3600.0))
    await eventually(lambda: leader.node.replica.verifier._hashes)
    with pytest.raises(DeadlineExceeded, match="another verification is in progress"):
        await verify(leader, seconds=0.05)
    first.cancel()
    await asyncio.gather(first, return_exceptions=True)
    assert set((await verdicts_at_a_deadline(leader)).values()) == {SAME, UNKNOWN}


async def test_a_verification_does_not_wait_for_a_stalled_member(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, (slow, _) = await group.leader(), followers(group)
    hold_hashing(slow, monkeypatch)
    stalled = leader.node.replica.group.stalled
    monkeypatch.setattr(stalled, "observe", lambda _: False)
    monkeypatch.setattr(stalled, "members", frozenset({slow.id}))
    async with asyncio.timeout(DEADLINE_SECONDS):
        response = await verify(leader, seconds=3600.0)
    assert set(verdicts(response).values()) == {SAME, UNKNOWN}


async def test_a_verification_does_not_wait_for_a_member_without_room(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, (full, _) = await group.leader(), followers(group)
    replica = leader.node.replica
    monkeypatch.setattr(replica, "members_without_room", lambda: frozenset({full.id}))
    await eventually(lambda: replica.group.catch_ups.without_room)
    async with asyncio.timeout(DEADLINE_SECONDS):
        response = await verify(leader, seconds=3600.0)
    assert verdicts(response)[node_name(full.id)] == UNKNOWN


async def test_a_verification_does_not_wait_for_the_end_of_a_transfer(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, (slow, _) = await group.leader(), followers(group)
    hold_hashing(slow, monkeypatch)
    catch_ups = leader.node.replica.group.catch_ups
    monkeypatch.setattr(catch_ups, "observe", lambda *_: None)
    catch_ups.begin(slow.id, asyncio.get_running_loop().time())
    monkeypatch.setattr(verifier, "SILENT_SECONDS", 0.0)
    async with asyncio.timeout(DEADLINE_SECONDS):
        response = await verify(leader, seconds=3600.0)
    assert verdicts(response)[node_name(slow.id)] == UNKNOWN


async def test_the_leader_waits_for_a_working_member_but_not_for_a_silent_one(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, (slow, silent) = await group.leader(), followers(group)
    release, ask, rounds = hold_hashing(slow, monkeypatch), leader.node.replica.verifier._ask, 0

    async def ask_others(
        peers: verifier.Peers, node: NodeId, index: Index
    ) -> GetVerificationResponse | None:
        nonlocal rounds
        rounds += node == silent.id
        return None if node == silent.id else await ask(peers, node, index)

    monkeypatch.setattr(leader.node.replica.verifier, "_ask", ask_others)
    monkeypatch.setattr(verifier, "SILENT_SECONDS", 0.0)
    early = await verify(leader, seconds=1.0)
    assert [one.name for one in early.members if one.unfinished] == [node_name(slow.id)]
    rounds, verifying = 0, asyncio.create_task(verify(leader, seconds=3600.0))
    await eventually(lambda: rounds > 3)
    release.set()
    found = verdicts(await asyncio.wait_for(verifying, DEADLINE_SECONDS))
    assert (found[node_name(slow.id)], found[node_name(silent.id)]) == (SAME, UNKNOWN)


async def test_only_a_success_ends_the_lag_on_all_members(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await group.leader()
    verifiers = [one.node.replica.verifier for one in group.members.values()]
    for one in verifiers:
        assert one.lag_seconds() == 0
        one._interval_seconds = 1000
        one._verified_seconds = asyncio.get_running_loop().time() - 3000
    with monkeypatch.context() as patch:
        patch.setattr(verifier, "compare", lambda *_: verifier.Finding())
        await verify(leader)
    assert all(one.lag_seconds() >= 2000 for one in verifiers)
    await verify(leader)
    await eventually(lambda: not any(one.lag_seconds() for one in verifiers))


async def test_the_leader_verifies_regularly(
    group: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verifier, "RETRY_SECONDS", 0.01)
    leader, (corrupt, other) = await group.leader(), followers(group)
    tasks = [
        asyncio.create_task(one.node.replica.verifier.verify_regularly(0.05))
        for one in group.members.values()
    ]
    try:
        await eventually(lambda: len(other.node.replica.verifier._hashes) >= 2)
        alter(corrupt)
        await assert_stops(corrupt)
        await leader.put(b"c")
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def test_all_nodes_measure_the_interval_from_the_last_verification(group: NodeGroup) -> None:
    """A new leader therefore continues the schedule."""
    leader = await group.leader()
    await verify(leader)
    for one in group.members.values():
        assert one.node.replica.verifier._last_seconds is not None


async def test_a_restart_keeps_the_schedule_and_the_lag(group: NodeGroup) -> None:
    """The first start finds no stored time, as in a store of 0.7.0."""
    day_seconds = 86_400

    async def restart_after(days: float) -> list[float]:
        """Return the lags at the start in days, and wait for a verification that is due."""
        leader = await group.leader()
        led = leader.node.replica.group
        led.clock.observe(led.now_ms() + round(days * day_seconds * 1000))
        await leader.put(b"k")
        await group.same()
        for member in group.members.values():
            await member.stop()
        for member in group.members.values():
            await member.start(None)
        await group.leader()
        verifiers = [one.node.replica.verifier for one in group.members.values()]
        tasks = [asyncio.create_task(one.verify_regularly(day_seconds)) for one in verifiers]
        try:
            await asyncio.sleep(0)
            lags = [round(one.lag_seconds() / day_seconds, 1) for one in verifiers]
            await eventually(lambda: not any(one.lag_seconds() for one in verifiers))
            return lags
        finally:
            await cancel_tasks(*tasks)

    with mock.patch.object(verifier, "RETRY_SECONDS", 0.01):
        for days, lag in ((0, 0), (0.7, 0), (0.7, 0.4), (1.2, 0.2)):
            assert await restart_after(days) == [lag] * 3


async def test_a_single_member_is_not_verified_regularly(monkeypatch: pytest.MonkeyPatch) -> None:
    interval_seconds, rests = 0.0025, 0
    sleep = asyncio.sleep

    async def count_rests(seconds: float) -> None:
        nonlocal rests
        rests += seconds == interval_seconds
        await sleep(seconds)

    async with NodeGroup(1) as group:
        member = await group.leader()
        before = member.node.replica.group.raft.log.last_index
        monkeypatch.setattr(asyncio, "sleep", count_rests)
        task = asyncio.create_task(member.node.replica.verifier.verify_regularly(interval_seconds))
        await eventually(lambda: rests > 5)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert member.node.replica.group.raft.log.last_index == before
        assert verdicts(await verify(member)) == {"n1": SAME}
