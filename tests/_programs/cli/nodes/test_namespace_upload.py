"""How `kvorum namespace restore` ends if its node dies, or if the replicas have no room."""

from typing import Any
from unittest import mock

import grpc.aio
import pytest

from kvorum._base.network.cluster_client import translate
from kvorum._base.network.stream_errors import original_error
from kvorum._programs.cli.nodes import namespace_upload
from kvorumpb.v1.cluster_pb2 import GetStatusResponse, Member
from kvorumpb.v1.namespace_pb2 import GetNamespacesResponse, ReplicaInfo

NO_ROOM = "n2 has room for only 5 more bytes"


def looks_like(*states: ReplicaInfo.State.ValueType, waits: bool) -> GetNamespacesResponse:
    found = GetNamespacesResponse(nodes=[{"name": name, "up": True} for name in ("n1", "n2")])
    group = found.namespaces.add(name="shop", settings={"replicas": 2}).groups.add(id=2)
    group.leader = "n1"
    for state in states:
        group.replicas.add(state=state)
    if waits:
        found.waiting_moves.add(groups=[2], reason=NO_ROOM)
    return found


@pytest.mark.parametrize("gets_room", [False, True])
async def test_the_wait_for_replicas_ends_with_the_reason_unless_room_appears(
    monkeypatch: pytest.MonkeyPatch, gets_room: bool
) -> None:
    monkeypatch.setattr(namespace_upload, "PAUSE_SECONDS", 0)
    monkeypatch.setattr(namespace_upload, "_WAITING_SECONDS", 3600 if gets_room else 0)
    admin: Any = mock.AsyncMock()
    voters = [Member(name=name, kind=Member.VOTER) for name in ("n1", "n2")]
    admin.status.return_value = GetStatusResponse(members=voters)
    admin.namespaces.side_effect = [
        *[looks_like(ReplicaInfo.ACTIVE, waits=True)] * 3,
        looks_like(ReplicaInfo.ACTIVE, ReplicaInfo.JOINING, waits=False),
        looks_like(ReplicaInfo.ACTIVE, ReplicaInfo.ACTIVE, waits=False),
    ]
    explained: list[str] = []
    why = await namespace_upload.wait_for_replicas(admin, "shop", mock.Mock(), explained.append)
    assert (why, explained) == ("" if gets_room else NO_ROOM, [NO_ROOM])


def test_a_failed_write_names_the_node_and_the_connection() -> None:
    empty, code = grpc.aio.Metadata(), grpc.StatusCode.INTERNAL
    with pytest.raises(grpc.aio.AioRpcError) as caught, original_error(mock.Mock()):
        raise grpc.aio.AioRpcError(code, empty, empty, "Internal error from Core")
    error = translate(caught.value, "h1:7100", write=False)
    assert error.message == "h1:7100 does not answer: the connection was lost"
