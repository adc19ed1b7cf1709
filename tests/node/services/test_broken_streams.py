"""Tests that a writer reports a broken connection alike, whichever write of its stream notices it.

gRPC raises InternalError only if the connection breaks during `done_writing`, which a test hits in
about one of a thousand attempts. These tests therefore cut the connection, and inject the error.
"""

import asyncio
from itertools import count
from unittest.mock import Mock

import grpc.aio
import pytest
from grpc.aio._call import StreamStreamCall, StreamUnaryCall

from kvorum._base.network.channels import connect
from kvorum._base.network.cluster_view import Route
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._transport.session.stream import SessionStream
from kvorum.errors import OutcomeUnknown
from kvorum_node.group.snapshots import transfer
from kvorumpb.v1.namespace_pb2 import CreateNamespace
from tests.support.eventually import eventually
from tests.support.node.node_group import NEWEST, NodeGroup

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

ERRORS = {"write": asyncio.InvalidStateError, "done_writing": grpc.aio.InternalError}


@pytest.fixture
def break_link(monkeypatch):
    """Breaks a link once, in the call of a method with this number. Returns its task in a list."""

    def arrange(link, kind, method="done_writing", number=1):
        original, numbers, writers = getattr(kind, method), count(1), []

        async def breaking(*arguments):
            if next(numbers) != number:
                return await original(*arguments)
            writers.append(asyncio.current_task())
            cutting = asyncio.create_task(link.cut())
            cutting.add_done_callback(lambda _: link.heal())
            raise ERRORS[method]

        monkeypatch.setattr(kind, method, breaking)
        return writers

    return arrange


@pytest.mark.parametrize("has_files", [True, False], ids=["files", "rows"])
@pytest.mark.parametrize(("method", "number"), [("write", 2), ("write", 3), ("done_writing", 1)])
async def test_a_leader_completes_its_snapshot(
    tmp_path, monkeypatch, break_link, *, has_files, method, number
):
    monkeypatch.setattr(transfer, "RETRY_SECONDS", 0.05)
    directory = tmp_path if has_files else None
    async with NodeGroup(3, directory, log_max_bytes=1 << 16, report=NEWEST) as group:
        leader, [follower, _] = await group.leader(), await group.followers()
        await follower.stop()
        applied = leader.applied
        while leader.first_index <= applied + 1:
            await leader.put(b"key", bytes(30_000))
        writers = break_link(follower.link, StreamUnaryCall, method, number)
        await follower.start(None)

        await eventually(lambda: writers)
        await writers[0]  # An error of this task would stop the leader.
        await leader.put(b"key", b"later")
        await eventually(lambda: follower.get(b"key") == b"later")
        await group.same()


async def test_a_restore_has_an_unknown_outcome(tmp_path, break_link):
    async with NodeGroup(1, tmp_path, report=NEWEST) as group:
        leader = await group.leader()
        async with ClusterAdmin([leader.address]) as admin:
            parts = admin.snapshot(leader.address, namespace="default")
            break_link(leader.link, StreamStreamCall)
            with pytest.raises(OutcomeUnknown):
                await admin.restore_namespace(CreateNamespace(name="shop"), parts)


async def test_a_retired_session_leaves_no_failed_task(break_link):
    async with NodeGroup(1) as group, connect(group[1].address) as channel:
        session = SessionStream(Route(group[1].address), channel, Mock())
        running = asyncio.create_task(session.run())
        await eventually(lambda: session.is_open)
        writers = break_link(group[1].link, StreamStreamCall)
        session.retire(grace_seconds=60)

        await asyncio.wait([running])
        assert writers[0].exception() is None
