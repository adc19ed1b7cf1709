"""Which node answers a read with a weaker consistency."""

import asyncio
import logging
from typing import Any

import pytest

import kvorum
from kvorum import KV, DeadlineExceeded, InvalidArgument, TooStale
from kvorum._transport.cluster import leader_search
from kvorumpb.v1.kv_pb2 import CONSISTENCY_UNSPECIFIED, LEASE, STALE, Call
from tests.support.client.fake_server import FakeNode, Nodes, silent, succeed, target_of
from tests.support.eventually import DEADLINE_SECONDS, eventually


def too_stale(call: Call) -> TooStale:
    return TooStale("the node may be 7.0 s behind its leader")


def counts(*nodes: FakeNode) -> list[int]:
    return [len(node.calls) for node in nodes]


async def test_the_consistency_is_part_of_the_request(nodes: Nodes, kv: KV) -> None:
    n1, _, _ = nodes
    await kv.get("k")
    await kv.get("k", consistency="linearizable")
    await kv.get("k", consistency="lease")
    await kv.get("k", consistency="stale")
    await kv.get("k", consistency="stale", max_staleness=2.5)
    assert [(call.get.consistency, call.get.max_staleness_ms) for call in n1.calls] == [
        (CONSISTENCY_UNSPECIFIED, 0),
        (CONSISTENCY_UNSPECIFIED, 0),
        (LEASE, 0),
        (STALE, 0),
        (STALE, 2500),
    ]
    await kv.list("k", consistency="stale", max_staleness=0.0001)
    assert (n1.calls[-1].list.consistency, n1.calls[-1].list.max_staleness_ms) == (STALE, 1)
    assert [entry async for entry in kv.scan("k", consistency="lease")] == []
    assert n1.calls[-1].list.consistency == LEASE


async def test_a_store_has_a_default_consistency(nodes: Nodes) -> None:
    n1, _, _ = nodes

    def read_in_a_thread() -> None:
        with kvorum.open_sync(target_of(n1), consistency="lease") as blocking:
            blocking.get("k")

    await asyncio.to_thread(read_in_a_thread)
    async with kvorum.open(target_of(*nodes), consistency="lease") as kv:
        for read in (kv.get, kv.list, kv.exists, kv.ttl):
            await read("k")
        assert [entry async for entry in kv.scan("k")] == []
        await kv.get("k", consistency="linearizable")
    sent = [call.get.consistency or call.list.consistency for call in n1.calls]
    assert sent == [LEASE] * 6 + [CONSISTENCY_UNSPECIFIED]
    with pytest.raises(InvalidArgument, match="linearizable, lease, stale"):
        kvorum.open("memory:", consistency="fast")  # type: ignore[arg-type]  # on purpose


@pytest.mark.parametrize(
    "arguments",
    [
        {"consistency": "strong"},
        {"consistency": ["lease"]},
        {"max_staleness": 1.0},
        {"consistency": "lease", "max_staleness": 1.0},
        {"consistency": "stale", "max_staleness": 0},
        {"consistency": "stale", "max_staleness": -1},
        {"consistency": "stale", "max_staleness": float("inf")},
        {"consistency": "stale", "max_staleness": "1"},
    ],
    ids=str,
)
async def test_invalid_consistencies_are_not_sent(
    nodes: Nodes, kv: KV, arguments: dict[str, Any]
) -> None:
    with pytest.raises(InvalidArgument):
        await kv.get("k", **arguments)
    with pytest.raises(InvalidArgument):
        await kv.list("k", **arguments)
    assert counts(*nodes) == [0, 0, 0]


async def test_a_stale_read_opens_no_stream_of_its_own(nodes: Nodes) -> None:
    n1, _, _ = nodes
    n1.lead(term=1, members=nodes)
    async with kvorum.open(target_of(n1)) as kv:
        await kv.put("k", 1)
        for _ in range(10):
            await kv.get("k", consistency="stale")
    assert counts(*nodes) == [11, 0, 0]
    assert [node.sessions_opened for node in nodes] == [1, 0, 0]


async def test_without_a_leader_any_node_answers_stale_reads(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "kvorum.client")
    for node in nodes:
        node.follow(None, term=2)
    async with kvorum.open(target_of(*nodes)) as kv:
        for _ in range(3):
            assert await kv.get("k", consistency="stale") is not None
        assert sum(counts(*nodes)) == 3
        # A node that answers a stale read is not necessarily the leader.
        assert "calls go to" not in caplog.text


async def test_stale_reads_move_from_a_silent_leader_to_another_node(
    nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_search, "PATIENCE_SECONDS", 0.05)
    n1, n2, n3 = nodes
    await kv.put("k", 1)
    n1.script = silent
    assert await kv.get("k", consistency="stale") is not None
    assert len(n1.calls) == 2
    for _ in range(5):  # it still owes an answer, but no caller waits for it
        await kv.get("k", consistency="stale")
    assert len(n1.calls) == 2
    assert len(n2.calls) + len(n3.calls) == 6
    n1.script = succeed
    n1.answer(n1.calls[1])
    async with asyncio.timeout(DEADLINE_SECONDS):
        while len(n1.calls) == 2:  # until the client has received the late answer
            await kv.get("k", consistency="stale")
    await kv.get("k", consistency="stale")
    assert len(n1.calls) == 4


async def test_the_leader_answers_if_the_other_node_is_too_far_behind(nodes: Nodes) -> None:
    _, _, n3 = nodes
    for node in nodes:
        node.follow(None, term=2)
        node.script = too_stale
    async with kvorum.open(target_of(*nodes)) as kv:
        read = asyncio.create_task(kv.get("k", consistency="stale", max_staleness=1))
        await eventually(lambda: sum(counts(*nodes)) >= 1)
        n3.script = succeed
        for node in nodes:
            node.follow(n3, term=3)
        assert await read is not None
        assert n3.calls


async def test_an_error_says_that_no_node_is_recent_enough(nodes: Nodes) -> None:
    for node in nodes:
        node.follow(None, term=2)
        node.script = too_stale
    async with kvorum.open(target_of(*nodes)) as kv:
        with pytest.raises(TooStale, match=r"7\.0 s behind") as caught:
            await kv.get("k", consistency="stale", max_staleness=1, timeout=0.5)
        assert caught.value.retryable


async def test_other_reads_wait_for_the_leader(nodes: Nodes) -> None:
    for node in nodes:
        node.follow(None, term=2)
        node.script = silent
    async with kvorum.open(target_of(*nodes)) as kv:
        with pytest.raises(DeadlineExceeded):
            await kv.get("k", consistency="lease", timeout=0.3)
