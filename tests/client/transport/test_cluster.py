"""Which node a call is sent to, and what happens when something fails."""

import asyncio
import time
from collections.abc import Awaitable, Callable

import pytest

import kvorum
from kvorum import (
    KV,
    DeadlineExceeded,
    InvalidArgument,
    KvorumError,
    LimitExceeded,
    NoLeader,
    NoNodeReachable,
    OutcomeUnknown,
    Overloaded,
    ShuttingDown,
)
from kvorum._transport.cluster import leader_search
from kvorum.errors import Code
from tests.support.client.fake_server import (
    FakeNode,
    Nodes,
    first,
    not_leader,
    silent,
    succeed,
    target_of,
)
from tests.support.eventually import eventually


class TestFindingTheLeader:
    async def test_calls_go_only_to_the_leader(self, nodes: Nodes, kv: KV) -> None:
        n1, n2, n3 = nodes
        assert await kv.put("a", 1) > 0
        assert (len(n1.calls), len(n2.calls), len(n3.calls)) == (1, 0, 0)

    async def test_only_the_stream_to_the_leader_stays(self, nodes: Nodes, kv: KV) -> None:
        n1, n2, n3 = nodes
        await kv.put("a", 1)
        await eventually(lambda: n2.open_streams == n3.open_streams == 0)
        assert n1.open_streams == 1

    async def test_one_given_node_leads_to_the_others(self, nodes: Nodes) -> None:
        n1, _, n3 = nodes
        async with kvorum.open(target_of(n3)) as kv:
            await kv.put("a", 1)
        assert len(n1.calls) == 1

    async def test_the_cluster_is_found_when_the_given_nodes_are_gone(self, nodes: Nodes) -> None:
        n1, n2, n3 = nodes
        n1.lead(term=1, members=nodes)
        async with kvorum.open(target_of(n1)) as kv:
            await kv.put("a", 1)
            n2.follow(n3, term=2)
            n3.lead(term=2)
            await n1.stop()  # n1 did not name the next leader
            await kv.get("a")
        assert len(n3.calls) == 1

    async def test_the_highest_term_wins(self, nodes: Nodes) -> None:
        n1, n2, n3 = nodes
        n3.follow(n2, term=5)
        n1.script = silent
        async with kvorum.open(target_of(n3, n1)) as kv:
            # n1 still believes that it is the leader of term 1. n3 knows the new leader.
            task = asyncio.create_task(kv.get("a"))
            await eventually(lambda: n2.calls)
            await task

    async def test_a_push_moves_the_next_call(self, nodes: Nodes, kv: KV) -> None:
        n1, n2, _ = nodes
        await kv.put("a", 1)
        for node in nodes:
            node.follow(n2, term=2)
        await eventually(lambda: n1.open_streams == 0)
        await kv.put("b", 1)
        assert (len(n1.calls), len(n2.calls)) == (1, 1)

    async def test_not_leader_is_followed(self, nodes: Nodes, kv: KV) -> None:
        n1, n2, _ = nodes
        n1.script = not_leader(n2)
        await kv.put("a", 1)
        assert (len(n1.calls), len(n2.calls)) == (1, 1)

    async def test_two_nodes_that_name_each_other_get_few_calls(self, nodes: Nodes) -> None:
        n1, n2, _ = nodes
        n1.script, n2.script = not_leader(n2), not_leader(n1)
        async with kvorum.open(target_of(n1, n2)) as kv:
            with pytest.raises(DeadlineExceeded):
                await kv.put("a", 1, timeout=0.5)
        assert 2 <= len(n1.calls) + len(n2.calls) <= 40

    async def test_the_leader_is_found_if_its_advertised_address_is_unreachable(
        self, nodes: Nodes
    ) -> None:
        """For example if the ports of containers are forwarded."""
        n1, n2, n3 = nodes
        for node in nodes:
            node.follow(n1, term=1, address="127.0.0.1:1")
        n2.script = n3.script = not_leader(n1, address="127.0.0.1:1")
        async with kvorum.open(target_of(*nodes)) as kv:
            await kv.put("a", 1)
            messages = len(n1.messages)
            await asyncio.gather(*(kv.put("a", 1) for _ in range(20)))
        assert len(n1.calls) == 21
        assert len(n1.messages) == messages + 1
        assert len(n2.calls) <= 2

    async def test_a_leader_that_refuses_gets_single_calls_and_not_all(
        self, nodes: Nodes, kv: KV
    ) -> None:
        for node in nodes:
            node.script = not_leader()
        calls = [kv.put(f"k{i}", i, timeout=0.5) for i in range(200)]
        ends = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(end, DeadlineExceeded) for end in ends)
        assert 200 <= len(nodes[0].calls) <= 300

    async def test_a_leader_that_is_not_ready_is_asked_again(self, nodes: Nodes, kv: KV) -> None:
        n1, n2, n3 = nodes
        n1.script = first(lambda _: NoLeader("not yet"), times=3)
        n2.script = n3.script = not_leader()
        await kv.put("a", 1)
        assert len(n1.calls) == 4


class TestFailover:
    async def test_writes_resume_with_the_new_leader(self, nodes: Nodes, kv: KV) -> None:
        n1, n2, n3 = nodes
        await kv.put("a", 1)
        n2.script = n3.script = not_leader()
        await n1.stop()
        await eventually(lambda: n2.open_streams or n3.open_streams)
        writing = asyncio.create_task(kv.put("b", 1))
        await eventually(lambda: n2.open_streams and n3.open_streams)
        assert not writing.done()
        n2.script = succeed
        n2.lead(term=2)
        n3.follow(n2, term=2)
        await writing
        assert n2.calls[-1].put.key == b"b"

    async def test_a_restarted_node_is_found_again(
        self, nodes: Nodes, caplog: pytest.LogCaptureFixture
    ) -> None:
        n1, _, _ = nodes
        async with kvorum.open(target_of(n1)) as kv:
            await kv.put("a", 1)
            await n1.stop()
            # Calls that were sent on a broken stream are sent again.
            await eventually(lambda: "lost the connection" in caplog.text)
            writing = asyncio.create_task(kv.put("b", 1))
            await n1.start()
            await writing

    async def test_calls_move_from_a_silent_leader_to_one_of_a_higher_term(
        self, nodes: Nodes, kv: KV, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """A suspended process keeps its connections, but does not answer."""
        monkeypatch.setattr(leader_search, "PATIENCE_SECONDS", 0.05)
        monkeypatch.setattr(leader_search, "GRACE_SECONDS", 3600.0)
        n1, n2, n3 = nodes
        await kv.put("a", 1)
        n1.script = silent
        reading = asyncio.create_task(kv.get("a"))
        writing = asyncio.create_task(kv.put("b", 1))
        await eventually(lambda: n2.open_streams and n3.open_streams)
        n2.lead(term=2)
        n3.follow(n2, term=2)
        assert await reading is not None
        assert await writing == n2.calls[-1].id
        assert n2.calls[-1].put.origin == n1.calls[-1].put.origin

    async def test_a_former_leader_can_still_answer_earlier_calls(
        self, nodes: Nodes, kv: KV
    ) -> None:
        n1, n2, _ = nodes
        n1.script = silent
        writing = asyncio.create_task(kv.put("a", 1))
        await eventually(lambda: n1.calls)
        for node in nodes:
            node.follow(n2, term=2)
        await eventually(lambda: n1.half_closed)
        n1.answer(n1.calls[0])
        assert await writing == n1.calls[0].id

    async def test_a_stream_that_ends_by_itself_is_replaced(
        self, nodes: Nodes, kv: KV, caplog: pytest.LogCaptureFixture
    ) -> None:
        n1, _, _ = nodes
        await kv.put("a", 1)
        n1.break_streams()
        await eventually(lambda: "lost the connection" in caplog.text)
        await kv.put("b", 1)
        assert n1.sessions_opened == 2


class TestRepeating:
    async def test_a_retry_of_a_write_has_the_same_origin(self, nodes: Nodes, kv: KV) -> None:
        n1, n2, n3 = nodes
        n1.script = first(silent)
        writing = asyncio.create_task(kv.put("a", 1))
        await eventually(lambda: n1.calls)
        n1.break_streams()
        sent, again = await writing, n1.calls
        assert sent == again[1].id != again[0].id
        assert again[1].put.origin == again[0].put.origin
        assert len(n1.calls) + len(n2.calls) + len(n3.calls) == 2

    @pytest.mark.parametrize("what", ["add", "delete", "atomic"])
    async def test_every_kind_of_write_has_an_origin(self, nodes: Nodes, kv: KV, what: str) -> None:
        n1, _, _ = nodes
        n1.script = first(silent)
        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "add": lambda: kv.add("a"),
            "delete": lambda: kv.delete("a"),
            "atomic": lambda: kv.atomic().get("a").put("a", 1).commit(),
        }
        writing = asyncio.ensure_future(calls[what]())
        await eventually(lambda: n1.calls)
        n1.break_streams()
        await writing
        one, two = (call.delete if what == "delete" else call.txn for call in n1.calls)
        assert one.origin.sequence == 1
        assert one == two

    @pytest.mark.parametrize("what", ["get", "list", "atomic"])
    async def test_a_lost_read_is_retried(self, nodes: Nodes, kv: KV, what: str) -> None:
        n1, _, _ = nodes
        n1.script = first(silent)
        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "get": lambda: kv.get("a"),
            "list": lambda: kv.list("a"),
            "atomic": lambda: kv.atomic().check("a", exists=True).get("a").commit(),
        }
        reading = asyncio.ensure_future(calls[what]())
        await eventually(lambda: n1.calls)
        n1.break_streams()
        await reading
        assert len(n1.calls) == 2

    @pytest.mark.parametrize(
        "error", [Overloaded("busy"), ShuttingDown("bye"), NoLeader("election")]
    )
    async def test_a_call_that_was_not_applied_is_retried(
        self, nodes: Nodes, kv: KV, error: KvorumError
    ) -> None:
        n1, n2, n3 = nodes
        n1.script = first(lambda _: error)
        n2.script = n3.script = not_leader()
        await kv.put("a", 1)
        assert len(n1.calls) == 2

    async def test_overload_waits_as_long_as_the_node_asks(self, nodes: Nodes, kv: KV) -> None:
        n1, _, _ = nodes
        n1.script = first(lambda _: Overloaded("busy"))
        began = time.monotonic()
        await kv.put("a", 1)
        # The RetryInfo of the scripted node says 20 ms, and the jitter is 25 %.
        assert time.monotonic() - began >= 0.015

    @pytest.mark.parametrize(
        "error", [DeadlineExceeded("late"), OutcomeUnknown("lost"), KvorumError("broken")]
    )
    async def test_a_write_with_an_unknown_outcome_is_retried(
        self, nodes: Nodes, kv: KV, error: KvorumError
    ) -> None:
        n1, _, _ = nodes
        n1.script = first(lambda _: error, times=2)
        await kv.put("a", 1)
        assert len(n1.calls) == 3
        assert {call.put.origin.sequence for call in n1.calls} == {1}
        if error.code is not Code.INTERNAL:
            n1.script = first(lambda _: error, times=2)
            assert await kv.get("a") is not None
            assert len(n1.calls) == 6

    @pytest.mark.parametrize("error", [InvalidArgument("no"), LimitExceeded("big", limit="X")])
    async def test_an_invalid_request_is_not_retried(
        self, nodes: Nodes, kv: KV, error: KvorumError
    ) -> None:
        n1, _, _ = nodes
        n1.script = lambda _: error
        with pytest.raises(type(error)) as caught:
            await kv.put("a", 1)
        assert caught.value.metadata == error.metadata
        assert len(n1.calls) == 1


class TestDeadlines:
    async def test_a_write_without_an_answer_may_be_applied(self, nodes: Nodes, kv: KV) -> None:
        n1, _, _ = nodes
        await kv.put("warm", 1)
        n1.script = silent
        with pytest.raises(DeadlineExceeded, match=r"within 0.05 s: n1 .* leads term 1") as caught:
            await kv.put("a", 1, timeout=0.05)
        assert caught.value.maybe_applied
        assert all(node.address in str(caught.value) for node in nodes)

    async def test_a_read_without_an_answer_is_not_applied(self, nodes: Nodes, kv: KV) -> None:
        await kv.get("warm")
        nodes[0].script = silent
        with pytest.raises(DeadlineExceeded) as caught:
            await kv.get("a", timeout=0.05)
        assert not caught.value.maybe_applied

    async def test_each_call_ends_at_its_own_deadline(self, nodes: Nodes, kv: KV) -> None:
        await kv.get("warm")
        nodes[0].script = silent
        ended: list[float] = []

        async def call(timeout: float) -> None:
            with pytest.raises(DeadlineExceeded):
                await kv.get("a", timeout=timeout)
            ended.append(timeout)

        await asyncio.gather(*(call(timeout) for timeout in (0.3, 0.1, 0.2)))
        assert ended == [0.1, 0.2, 0.3]

    async def test_without_a_leader_nothing_was_applied(self, nodes: Nodes) -> None:
        for node in nodes:
            node.follow(None, term=2)
            node.script = not_leader()
        async with kvorum.open(target_of(*nodes)) as late:
            with pytest.raises(DeadlineExceeded, match="no leader known") as caught:
                await late.put("a", 1, timeout=1)
        assert not caught.value.maybe_applied

    async def test_the_node_is_told_the_time_that_is_left(self, nodes: Nodes, kv: KV) -> None:
        n1, _, _ = nodes
        n1.script = first(lambda _: Overloaded("busy"))
        await kv.put("a", 1, timeout=5)
        await kv.put("b", 1, timeout=1000)
        once, again, capped = (call.timeout_ms for call in n1.calls)
        assert 4000 < again < once <= 5000
        assert capped == kvorum.limits.MAX_CALL_TIMEOUT_MS

    @pytest.mark.usefixtures("clock_without_stalls")
    async def test_no_node_is_reachable(self) -> None:
        async with kvorum.open("kvorum://127.0.0.1:1,127.0.0.1:2") as kv:
            with pytest.raises(NoNodeReachable, match="Connection refused") as caught:
                await kv.put("a", 1, timeout=0.2)
        assert set(caught.value.nodes) == {"127.0.0.1:1", "127.0.0.1:2"}
        assert caught.value.__cause__ is not None
        assert not caught.value.maybe_applied

    async def test_a_node_that_sends_nothing_is_unreachable(self) -> None:
        async with FakeNode("n1") as n1:
            n1.greeting = False
            async with kvorum.open(target_of(n1)) as kv:
                with pytest.raises(NoNodeReachable):
                    await kv.put("a", 1, timeout=0.1)
            assert n1.calls == []
