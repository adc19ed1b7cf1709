"""A session stream of one node: calls and replies in parts."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any, Self, cast
from unittest.mock import Mock

import pytest

from kvorum import limits
from kvorum._base.protocol.status import from_status
from kvorum.errors import (
    InvalidArgument,
    KvorumError,
    LimitExceeded,
    Overloaded,
    Unavailable,
)
from kvorum.limits import MIB
from kvorum_node.requests.admission import Admission
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.services.running_calls import RunningCalls
from kvorum_node.services.session import ServerSession
from kvorumpb.v1.command_pb2 import Transaction
from kvorumpb.v1.kv_pb2 import (
    STALE,
    Call,
    CallPart,
    GetRequest,
    Leadership,
    Reply,
    ReplyPart,
    SessionRequest,
    SessionResponse,
    TxnRequest,
)
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.calls import get, put
from tests.support.node.driven_node import DrivenNode
from tools.support import commands
from tools.support.wire_client import in_parts

LARGE = 3 * MIB


class Stream:
    """A session with a stream that the test can block, read and close."""

    def __init__(self, n1: DrivenNode, admission: Admission, **options: Any) -> None:
        replica = SimpleNamespace(group=n1.group, dispatcher=Dispatcher(n1.group, admission))

        def dispatch(_group: int, *arguments: Any, **options: Any) -> None:
            replica.dispatcher.dispatch(*arguments, **options)

        router = SimpleNamespace(dispatch=dispatch)
        node = SimpleNamespace(replica=replica, replicas={}, router=router, admission=admission)
        context = SimpleNamespace(write=self._write)
        self.session = ServerSession(cast("Any", node), cast("Any", context), **options)
        self.admission = admission
        self.responses: list[SessionResponse] = []
        self.replies: dict[int, Reply] = {}
        """The complete replies."""
        self._parts: dict[int, list[ReplyPart]] = {}
        self.may_write = asyncio.Event()
        self.may_write.set()
        self._writer: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._writer = asyncio.create_task(self.session.write())
        return self

    async def __aexit__(self, *_: object) -> None:
        self.die()
        assert self._writer is not None
        await asyncio.wait([self._writer])
        calls, replies = self.admission.calls, self.admission.replies
        await eventually(lambda: calls.reserved_bytes == replies.reserved_bytes == 0)

    def die(self) -> None:
        assert self._writer is not None
        self._writer.cancel()
        self.session.close()

    async def send(self, *calls: Call, part: CallPart | None = None) -> None:
        request = SessionRequest(calls=calls, part=part)
        await self.session.take(request.SerializeToString())
        await self.session.wait_for_room()

    async def send_parts(self, call: Call, size_bytes: int = limits.MAX_PART_BYTES) -> None:
        for part in in_parts(call, size_bytes):
            await self.send(part=part)

    async def _write(self, data: bytes) -> None:
        await self.may_write.wait()
        response = SessionResponse.FromString(data)
        self.responses.append(response)
        self.replies |= {reply.id: reply for reply in response.replies}
        if response.HasField("part"):
            self._add_part(response.part)
        await asyncio.sleep(0)

    def _add_part(self, part: ReplyPart) -> None:
        parts = self._parts.setdefault(part.id, [])
        parts.append(part)
        if sum(len(one.data) for one in parts) == parts[0].total_bytes:
            data = b"".join(one.data for one in self._parts.pop(part.id))
            self.replies[part.id] = Reply.FromString(data)

    async def reply(self, call: int) -> Reply:
        await eventually(lambda: call in self.replies)
        return self.replies[call]

    async def error(self, call: int) -> KvorumError:
        return from_status((await self.reply(call)).error, write=True)

    def position_of(self, call: int) -> int:
        """The number of the message that completed the reply."""
        for position, response in enumerate(self.responses):
            if any(reply.id == call for reply in response.replies):
                return position
        return max(position for position, one in enumerate(self.responses) if one.part.id == call)


@pytest.fixture
async def stream(n1: DrivenNode) -> AsyncIterator[Stream]:
    async with Stream(n1, Admission()) as stream:
        yield stream


# Signs of life.


async def test_each_keep_alive_is_answered_at_once(
    stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.services.session.KEEP_ALIVE_SECONDS", 3600.0)
    for count in (1, 2):
        await stream.session.take(SessionRequest(keep_alive=True).SerializeToString())
        await eventually(lambda count=count: stream.responses == [SessionResponse()] * count)


@pytest.mark.parametrize("shows_life", [False, True])
async def test_a_long_response_is_announced_on_request(n1: DrivenNode, shows_life: bool) -> None:
    async with Stream(n1, Admission(), shows_life=shows_life) as stream:
        await stream.send(put(1, b"long", bytes(100_000)))
        await stream.reply(1)
        await stream.send(get(2, b"long"))
        await stream.reply(2)
    _, *announcements, long = stream.responses
    assert announcements == [SessionResponse(next_bytes=long.ByteSize())] * shows_life


# Calls in parts.


async def test_a_call_in_parts_is_carried_out_when_it_is_whole(stream: Stream) -> None:
    value = bytes(LARGE)
    parts = in_parts(put(1, b"large", value))
    assert len(parts) > 10
    for number, part in enumerate(parts):
        assert 1 not in stream.replies
        await stream.send(put(100 + number, b"small %d" % number), part=part)
    assert (await stream.reply(1)).HasField("put")
    assert [(await stream.reply(100 + number)).HasField("put") for number in range(len(parts))] == [
        True
    ] * len(parts)
    await stream.send(get(2, b"large"))
    assert (await stream.reply(2)).get.record.value == value


async def test_calls_in_parts_may_come_side_by_side(stream: Stream) -> None:
    calls = [put(number, b"%d" % number, bytes(LARGE)) for number in (1, 2, 3)]
    for parts in zip(*map(in_parts, calls), strict=True):
        for part in parts:
            await stream.send(part=part)
    for call in calls:
        assert (await stream.reply(call.id)).HasField("put")


async def test_parts_may_be_as_small_as_a_byte(stream: Stream) -> None:
    await stream.send_parts(put(1, b"key", b"value"), size_bytes=1)
    assert (await stream.reply(1)).HasField("put")


async def test_a_call_is_refused_by_its_first_part_and_the_rest_is_ignored(
    stream: Stream, n1: DrivenNode
) -> None:
    budget = stream.admission.calls
    held = budget.reserve(budget.maximum_bytes - LARGE)
    parts = in_parts(put(1, b"large", bytes(LARGE)))
    await stream.send(part=parts[0])
    error = await stream.error(1)
    assert type(error) is Overloaded
    assert error.retry_delay_seconds
    assert budget.reserved_bytes == held.size_bytes
    for part in parts[1:]:
        await stream.send(part=part)
    await stream.send(put(2, b"small"))
    await stream.reply(2)
    assert sum(one.id == 1 for message in stream.responses for one in message.replies) == 1
    held.release()
    await stream.send_parts(put(3, b"large", bytes(LARGE)))
    assert (await stream.reply(3)).put.revision == 2  # nothing is left of the first call


async def test_a_call_reserves_memory_from_its_first_part_to_its_reply(stream: Stream) -> None:
    call = put(1, b"large", bytes(LARGE))
    parts = in_parts(call)
    await stream.send(part=parts[0])
    budget = stream.admission.calls
    assert budget.reserved_bytes == parts[0].total_bytes
    for part in parts[1:]:
        await stream.send(part=part)
    assert budget.reserved_bytes == parts[0].total_bytes
    await stream.reply(1)
    assert budget.reserved_bytes == 0


async def test_a_small_call_needs_no_memory_for_copies_of_a_part_beside_it(stream: Stream) -> None:
    first, second, *_ = in_parts(put(1, b"large", bytes(LARGE)), MIB)
    await stream.send(part=first)
    budget = stream.admission.calls
    with budget.take(budget.maximum_bytes - budget.reserved_bytes):
        full_bytes = budget.reserved_bytes
        await stream.send(put(2, b"small"), part=second)
        assert budget.reserved_bytes - full_bytes < 2 * MIB
        assert (await stream.reply(2)).HasField("put")


@pytest.mark.parametrize("size_bytes", [100_000, LARGE])
async def test_a_message_waits_for_memory_and_reserves_it(stream: Stream, size_bytes: int) -> None:
    calls, arrivals = stream.admission.calls, stream.admission.arrivals
    with calls.take(2 * calls.maximum_bytes):
        sending = asyncio.create_task(stream.send(put(1, b"k", bytes(size_bytes))))
        await eventually(lambda: arrivals.reserved_bytes > size_bytes)
    await sending
    assert calls.reserved_bytes > size_bytes
    assert (await stream.reply(1)).HasField("put")
    assert calls.reserved_bytes == arrivals.reserved_bytes == 0


async def test_a_message_waits_for_memory_only_until_its_timeout(stream: Stream) -> None:
    call, calls = put(1, b"k", bytes(100_000)), stream.admission.calls
    call.timeout_ms = 10
    with calls.take(2 * calls.maximum_bytes):
        await stream.session.take(SessionRequest(calls=[call]).SerializeToString())
        assert type(await stream.error(1)) is Overloaded


async def test_the_wait_for_memory_counts_towards_the_timeout(
    stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    call, admission, dispatch = put(1, b"k", bytes(100_000)), stream.admission, Mock()
    monkeypatch.setattr(Dispatcher, "dispatch", dispatch)
    call.timeout_ms = 20_000
    with admission.calls.take(2 * admission.calls.maximum_bytes):
        sending = asyncio.create_task(stream.send(call))
        await eventually(lambda: admission.arrivals.reserved_bytes > 0)
        await asyncio.sleep(0.11)
    await sending
    [dispatched], emit = dispatch.call_args.args
    emit([Reply(id=1)])
    assert 0 < dispatched.timeout_ms <= 19_900


async def test_a_stream_is_not_read_after_a_message_that_could_not_wait(stream: Stream) -> None:
    """Otherwise, the node would spend its time on receiving retries."""
    with stream.admission.calls.take(1024 * MIB), stream.admission.arrivals.take(1024 * MIB):
        sending = asyncio.create_task(stream.send(put(1, b"k", bytes(100_000))))
        assert type(await stream.error(1)) is Overloaded
        assert not sending.done()
    await sending


async def test_only_renewals_pass_a_full_budget(stream: Stream) -> None:
    renewal = Transaction(
        checks=[{"key": b"lock", "exists": True}],
        operations=[commands.touch(b"lock", 1000)],
        otherwise=[commands.get(b"lock")],
    )
    with stream.admission.calls.take(1024 * MIB), stream.admission.replies.take(1024 * MIB):
        await stream.send(put(1, b"k"), Call(id=2, txn=TxnRequest(transaction=renewal)))
        assert type(await stream.error(1)) is Overloaded
        assert (await stream.reply(2)).HasField("txn")


async def test_unread_replies_of_any_size_are_limited_and_do_not_block_writes(
    n1: DrivenNode,
) -> None:
    admission, size = Admission(8 * MIB), 300_000
    async with AsyncExitStack() as stack:
        stalled = [Stream(n1, admission) for _ in range(40)]
        writer = await stack.enter_async_context(Stream(n1, admission))
        await store(writer, medium=bytes(size))
        for stream in stalled:
            stream.may_write.clear()
            await stack.enter_async_context(stream)
            await stream.send(get(1, b"medium"))
        stack.callback(lambda: [stream.die() for stream in stalled])
        await eventually(lambda: admission.replies.is_exhausted or admission.replies._waiting)
        await writer.send(put(1, b"other", bytes(size)))
        assert (await writer.reply(1)).HasField("put")
        assert 3 * MIB < admission.replies.reserved_bytes < 5 * MIB
        for stream in stalled:
            stream.may_write.set()
        for stream in stalled:
            assert len((await stream.reply(1)).get.record.value) == size


async def test_an_abandoned_call_gets_no_reply(stream: Stream) -> None:
    parts = in_parts(put(1, b"large", bytes(LARGE)))
    for part in parts[:-1]:
        await stream.send(part=part)
    await stream.send(part=CallPart(id=1, abandoned=True))
    assert stream.admission.calls.reserved_bytes == 0
    await stream.send(get(2, b"large"))
    assert not (await stream.reply(2)).get.HasField("record")
    assert list(stream.replies) == [2]


async def test_a_broken_stream_releases_its_memory(stream: Stream) -> None:
    parts = in_parts(put(1, b"large", bytes(LARGE)))
    await stream.send(part=parts[0])
    assert stream.admission.calls.reserved_bytes > 0
    stream.die()
    assert stream.admission.calls.reserved_bytes == 0


async def test_a_closed_stream_does_not_wait_for_missing_parts(
    stream: Stream,
) -> None:
    await stream.send(put(2, b"small"), part=in_parts(put(1, b"large", bytes(LARGE)))[0])
    async with asyncio.timeout(DEADLINE_SECONDS):
        await stream.session.finish()
    assert stream.admission.calls.reserved_bytes == 0
    assert (await stream.reply(2)).HasField("put")


async def test_a_call_with_missing_parts_times_out(
    stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.services.assembly.PART_TIMEOUT_SECONDS", 0.05)
    await stream.send(part=in_parts(put(1, b"large", bytes(LARGE)))[0])
    error = await stream.error(1)
    assert type(error) is Unavailable
    assert not error.maybe_applied
    assert stream.admission.calls.reserved_bytes == 0


async def test_the_leader_is_sent_once_and_after_each_change(stream: Stream) -> None:
    for _ in range(3):
        stream.session.announce(Leadership(term=1))
        await eventually(lambda: stream.responses)
    stream.session.announce(Leadership(term=2))
    await eventually(lambda: len(stream.responses) == 2)
    assert [response.leadership.term for response in stream.responses] == [1, 2]


# Invalid parts.


async def test_the_first_part_needs_total_bytes(stream: Stream) -> None:
    await stream.send(part=CallPart(id=1, data=b"x"))
    assert type(await stream.error(1)) is InvalidArgument


async def test_a_call_must_fit_a_message(stream: Stream) -> None:
    total = limits.MAX_MESSAGE_BYTES + 1
    await stream.send(part=CallPart(id=1, data=b"x", total_bytes=total))
    error = await stream.error(1)
    assert type(error) is LimitExceeded
    assert error.metadata == {
        "limit": "MAX_MESSAGE_BYTES",
        "maximum": str(limits.MAX_MESSAGE_BYTES),
        "actual": str(total),
    }
    assert stream.admission.calls.reserved_bytes == 0


async def test_the_largest_allowed_call_is_accepted(stream: Stream) -> None:
    await stream.send(part=CallPart(id=1, data=b"x", total_bytes=limits.MAX_MESSAGE_BYTES))
    assert stream.admission.calls.reserved_bytes == limits.MAX_MESSAGE_BYTES


async def test_more_bytes_than_announced_are_refused(stream: Stream) -> None:
    await stream.send(part=CallPart(id=1, data=b"x" * 9, total_bytes=10))
    await stream.send(part=CallPart(id=1, data=b"xx"))
    error = await stream.error(1)
    assert type(error) is InvalidArgument
    assert "larger than its total_bytes, 10" in error.message
    assert stream.admission.calls.reserved_bytes == 0


async def test_a_call_cannot_begin_twice(stream: Stream) -> None:
    for _ in range(2):
        await stream.send(part=CallPart(id=1, data=b"x", total_bytes=10))
    assert type(await stream.error(1)) is InvalidArgument
    assert stream.admission.calls.reserved_bytes == 0


async def test_parts_of_an_invalid_call_are_refused(stream: Stream) -> None:
    await stream.send(part=CallPart(id=1, data=b"\xff\xff\xff", total_bytes=3))
    assert type(await stream.error(1)) is InvalidArgument
    assert stream.admission.calls.reserved_bytes == 0


async def test_the_number_of_incomplete_calls_is_limited(stream: Stream) -> None:
    budget = stream.admission.calls
    count = budget.maximum_bytes // limits.MAX_BATCH_BYTES + 200
    for number in range(count):
        await stream.send(part=CallPart(id=1 + number, data=b"x", total_bytes=10))
    assert budget.reserved_bytes <= 1.25 * budget.maximum_bytes
    admitted = budget.reserved_bytes // limits.MAX_BATCH_BYTES
    await eventually(lambda: len(stream.replies) == count - admitted)
    assert len(stream.session._arriving._refused) <= 64


async def test_what_a_call_in_parts_asks_for_is_checked_like_any_other(stream: Stream) -> None:
    await stream.send_parts(put(1, b"k", bytes(limits.MAX_VALUE_BYTES + 1)))
    assert type(await stream.error(1)) is LimitExceeded


# Replies in parts.


async def store(stream: Stream, **values: bytes) -> None:
    for number, (key, value) in enumerate(values.items(), 1_000_000):
        await stream.send_parts(put(number, key.encode(), value))
        await stream.reply(number)
    await eventually(lambda: not stream.admission.replies.reserved_bytes)
    stream.responses.clear()
    stream.replies.clear()


async def test_a_large_reply_does_not_delay_small_ones(stream: Stream) -> None:
    await store(stream, large=bytes(LARGE), small=b"1")
    stream.may_write.clear()
    await stream.send(get(1, b"large"))
    await eventually(lambda: stream.admission.replies.reserved_bytes)
    # A stale read needs no turn of the driver.
    await stream.send(Call(id=2, get=GetRequest(key=b"small", consistency=STALE)))
    stream.may_write.set()
    assert len((await stream.reply(1)).get.record.value) == LARGE
    assert stream.position_of(2) < stream.position_of(1)
    assert all(len(one.part.data) <= limits.MAX_PART_BYTES for one in stream.responses)
    assert sum(one.part.total_bytes > 0 for one in stream.responses) == 1


async def test_small_replies_do_not_wait_for_large_ones_that_wait(stream: Stream) -> None:
    await store(stream, large=bytes(LARGE), small=b"1")
    held = stream.admission.replies.reserve(stream.admission.replies.maximum_bytes)
    await stream.send(*(get(number, b"large") for number in (1, 2, 3)), get(4, b"small"))
    assert (await stream.reply(4)).get.record.value == b"1"
    assert list(stream.replies) == [4]
    held.release()
    for number in (1, 2, 3):
        assert len((await stream.reply(number)).get.record.value) == LARGE


@pytest.mark.slow
async def test_one_large_reply_of_a_stream_is_in_memory_at_a_time(stream: Stream) -> None:
    await store(stream, large=bytes(LARGE))
    stream.may_write.clear()
    await stream.send(*(get(number, b"large") for number in range(1, 21)))
    await eventually(lambda: stream.admission.replies.reserved_bytes)
    most = 0
    stream.may_write.set()
    while len(stream.replies) < 20:
        most = max(most, stream.admission.replies.reserved_bytes)
        await asyncio.sleep(0)
    assert LARGE <= most < 2 * LARGE


async def test_at_most_one_large_reply_is_built_per_message(
    n1: DrivenNode, stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Building a large reply blocks the event loop for a while."""
    await store(stream, large=bytes(LARGE))
    made = 0
    read = n1.group.machine.get

    def counted(key: bytes, **options: Any) -> Any:
        nonlocal made
        made += 1
        return read(key, **options)

    monkeypatch.setattr(n1.group.machine, "get", counted)
    stream.may_write.clear()
    await stream.send(*(get(number, b"large") for number in range(1, 11)))
    await eventually(lambda: made)
    assert made == 1
    stream.may_write.set()
    await eventually(lambda: len(stream.replies) == 10)


async def test_a_large_reply_without_memory_times_out(
    stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store(stream, large=bytes(LARGE))
    held = stream.admission.replies.reserve(stream.admission.replies.maximum_bytes)
    monkeypatch.setattr("kvorum_node.services.session_replies.MAX_WAIT_SECONDS", 0.05)
    await stream.send(get(1, b"large"))
    assert type(await stream.error(1)) is Overloaded
    held.release()


async def test_a_delayed_reply_has_the_newest_data(stream: Stream) -> None:
    await store(stream, large=bytes(LARGE))
    held = stream.admission.replies.reserve(stream.admission.replies.maximum_bytes)
    await stream.send(get(1, b"large"), get(2, b"large"))
    await stream.send(put(3, b"large", b"now small"))
    await stream.reply(3)
    held.release()
    assert (await stream.reply(1)).get.record.value == b"now small"
    assert (await stream.reply(2)).get.record.value == b"now small"


async def test_the_reply_to_a_transaction_is_kept_in_memory(stream: Stream) -> None:
    await store(stream, large=bytes(LARGE))
    replies = stream.admission.replies
    held = replies.reserve(replies.maximum_bytes - 1)
    stream.may_write.clear()
    read: Transaction = commands.transaction(commands.get(b"large"), commands.put(b"other"))
    call = TxnRequest(transaction=read)
    await stream.send(Call(id=1, txn=call))
    await eventually(lambda: replies.is_exhausted)
    sending = asyncio.create_task(stream.send(Call(id=2, txn=call)))
    await eventually(lambda: replies.refusals)
    assert not sending.done()  # The client must read first.
    stream.may_write.set()
    await sending
    assert type(await stream.error(2)) is Overloaded
    result = (await stream.reply(1)).txn.result
    assert len(result.results[0].get.record.value) == LARGE
    held.release()


async def test_a_broken_stream_no_longer_waits_for_memory(n1: DrivenNode, stream: Stream) -> None:
    await store(stream, large=bytes(LARGE))
    replies = stream.admission.replies
    held = replies.reserve(replies.maximum_bytes)
    async with Stream(n1, stream.admission) as other:
        await other.send(get(1, b"large"))
        await stream.send(get(1, b"large"))
        await eventually(lambda: len(replies._waiting) == 2)
        other.die()
        held.release()
        assert len((await stream.reply(1)).get.record.value) == LARGE


async def test_a_forwarded_read_does_not_wait_for_memory(
    stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.services.session_replies.MAX_WAIT_SECONDS", 3600)
    await store(stream, large=bytes(LARGE))
    with stream.admission.replies.reserve(stream.admission.replies.maximum_bytes):
        await stream.send(Call(id=1, get={"key": b"large"}, source="ipv4:10.0.0.7"))
        assert (await stream.error(1)).reason == "OVERLOADED"


async def test_a_shutdown_waits_for_the_calls_of_a_peer(
    stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.services.running_calls._PAUSE_SECONDS", 0)
    running = RunningCalls()
    running.peer_sessions.add(stream.session)
    stream.may_write.clear()
    await stream.send(put(1, b"k"))
    finishing = asyncio.create_task(running.finish(3600))
    for _ in range(100):
        await asyncio.sleep(0)
    assert not finishing.done()
    stream.may_write.set()
    await finishing


async def test_long_reads_do_not_block_other_streams(
    stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A transaction may read 20,000 records and return few: its size does not show the effort."""
    monkeypatch.setattr("kvorum_node.services.session_replies.FILL_SECONDS", 0.0)
    await stream.send(*(Call(id=number, get=GetRequest(key=b"k")) for number in range(1, 11)))
    await eventually(lambda: len(stream.replies) == 10)
    assert all(len(response.replies) <= 1 for response in stream.responses)


async def test_sessions_share_the_time_for_replies(
    n1: DrivenNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    dispatcher, reads = Dispatcher(n1.group), [0]
    streams = [Stream(n1, Admission()) for _ in range(20)]
    monkeypatch.setattr(dispatcher._reads, "_get", lambda *_: reads.append(reads.pop() + 1))
    async with AsyncExitStack() as stack:
        for stream in streams:
            stream.session._node.replica.dispatcher = dispatcher
            await stack.enter_async_context(stream)
            await stream.send(get(1, b"k"))
        monkeypatch.setattr("kvorum_node.pacing.SLICE_SECONDS", 0.0)
        while sum(reads) < 20:
            reads.append(0)
            await asyncio.sleep(0)
    assert max(reads) <= 2


async def test_a_large_message_with_a_long_read_releases_its_memory(stream: Stream) -> None:
    """The read is emitted twice before the writes are answered."""
    reservation = stream.admission.calls.reserve(LARGE)
    emit = stream.session._emit_and_release(reservation, 3)
    for answers in ([lambda: None], [Reply(id=1)], [Reply(id=2), Reply(id=3)]):
        emit(answers)
    assert stream.admission.calls.reserved_bytes == 0


async def test_replies_of_long_reads_are_sent_before_further_reads_begin(
    stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, they would collect in memory, even if the client reads none of them."""
    monkeypatch.setattr("kvorum_node.services.session_replies.FILL_SECONDS", 3600.0)
    monkeypatch.setattr("kvorum_node.pacing.SLICE_SECONDS", 0.0)
    read = TxnRequest(transaction=commands.transaction(commands.get(b"a"), commands.get(b"b")))
    await stream.send(*(Call(id=number, txn=read) for number in range(100)))
    await eventually(lambda: len(stream.replies) == 100)
    assert max(len(one.replies) for one in stream.responses) <= limits.MAX_LONG_LISTS


async def test_replies_that_are_ready_together_share_a_message(
    stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.services.session_replies.FILL_SECONDS", 3600.0)
    await stream.send(Call(id=2, get=GetRequest(key=b"k", consistency=STALE)), Call(id=3))
    await stream.reply(3)
    assert stream.position_of(2) == stream.position_of(3)
