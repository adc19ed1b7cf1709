"""Tests the dispatcher with every kind of call, alone and mixed."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict

from kvorum import limits
from kvorum._base.protocol.status import from_status
from kvorum.errors import (
    DeadlineExceeded,
    FutureRevision,
    IntegerOverflow,
    InvalidArgument,
    InvalidCursor,
    KvorumError,
    LimitExceeded,
    NamespaceNotFound,
    NoLeader,
    NotAnInteger,
    NotLeader,
    Overloaded,
    ShuttingDown,
    TooStale,
)
from kvorum.toolkit import DECLINED
from kvorum_node.embedded import EmbeddedNode
from kvorum_node.raft.messages import AppendEntries, Heartbeat, HeartbeatReply
from kvorum_node.raft.types import Index, Term
from kvorum_node.requests.admission import Admission
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.requests.message import Answer
from kvorumpb.v1.command_pb2 import KeyRange, ListOperation, Operation
from kvorumpb.v1.kv_pb2 import (
    LEASE,
    LINEARIZABLE,
    STALE,
    Call,
    Consistency,
    DeleteRequest,
    GetRequest,
    ListRequest,
    PutRequest,
    RegisterClientRequest,
    Reply,
    TxnRequest,
)
from tests.support.eventually import eventually
from tests.support.node.calls import (
    add,
    ask,
    ask_one,
    create_replies,
    delete,
    error_of,
    execute,
    get,
    put,
)
from tests.support.node.driven_node import DrivenNode
from tests.support.raft.raft_messages import append, heartbeat, heartbeat_reply
from tools.support import commands

# Every kind of call.


async def test_put_get_and_delete(dispatcher: Dispatcher) -> None:
    assert (await ask_one(dispatcher, put(1, b"k", b"one"))).put.revision == 1
    assert (await ask_one(dispatcher, put(2, b"k", b"two"))).put.revision == 2
    found = (await ask_one(dispatcher, get(3, b"k"))).get
    assert MessageToDict(found, preserving_proto_field_name=True) == {
        "record": {
            "key": "aw==",
            "value": "dHdv",
            "revision": "2",
            "created_revision": "1",
            "version": "2",
            "update_time_ms": "1000",
        },
        "revision": "2",
        "log_time_ms": "1000",
        "now_ms": "1000",
    }
    deleted = (await ask_one(dispatcher, delete(4, b"k"))).delete
    assert (deleted.deleted, deleted.revision) == (True, 3)
    again = (await ask_one(dispatcher, delete(5, b"k"))).delete
    assert (again.deleted, again.revision) == (False, 3)
    gone = (await ask_one(dispatcher, get(6, b"k"))).get
    assert not gone.HasField("record")
    assert gone.revision == 3


async def test_an_empty_reply_has_the_type_of_its_request(dispatcher: Dispatcher) -> None:
    replies = await ask(dispatcher, get(1, b"k"), Call(id=2, list=ListRequest()))
    assert [replies[call].WhichOneof("outcome") for call in (1, 2)] == ["get", "list"]


async def test_list(dispatcher: Dispatcher) -> None:
    await ask(dispatcher, *(put(number, b"key %d" % number) for number in range(5)))
    first = (await ask_one(dispatcher, Call(list=ListRequest(page_size=3)))).list
    assert [record.key for record in first.records] == [b"key 0", b"key 1", b"key 2"]
    token = first.next_page_token
    second = (await ask_one(dispatcher, Call(list=ListRequest(page_token=token)))).list
    assert [record.key for record in second.records] == [b"key 3", b"key 4"]
    assert not second.next_page_token


async def test_a_transaction(dispatcher: Dispatcher) -> None:
    transaction = commands.transaction(
        commands.put(b"a"),
        commands.get(b"a"),
        checks=[commands.exists(b"a", False)],
        otherwise=[commands.delete(b"a")],
    )
    call = Call(txn=TxnRequest(transaction=transaction))
    first = (await ask_one(dispatcher, call)).txn.result
    assert first.succeeded
    assert [one.WhichOneof("result") for one in first.results] == ["put", "get"]
    second = (await ask_one(dispatcher, call)).txn.result
    assert not second.succeeded
    assert second.failed_check == 0
    assert second.results[0].delete.deleted


async def test_a_mixed_batch_needs_one_entry(n1: DrivenNode, dispatcher: Dispatcher) -> None:
    await ask(dispatcher, put(1, b"a", b"before"))
    last = n1.group.log.last_index()
    replies = await ask(
        dispatcher,
        put(1, b"a", b"after"),
        get(2, b"a"),
        add(3, b"n", 5),
        delete(4, b"nothing"),
        Call(id=5, list=ListRequest()),
        add(6, b"n", 5),
    )
    assert n1.group.log.last_index() == last + 1
    assert replies[2].get.record.value in (b"before", b"after")
    assert [replies[call].txn.result.results[0].add.value for call in (3, 6)] == [5, 10]
    assert not replies[4].delete.deleted
    assert (replies[1].put.revision, replies[6].txn.result.revision) == (2, 4)


# Reads with weaker consistency.


def get_with(call: int, consistency: Consistency.ValueType, max_staleness_ms: int = 0) -> Call:
    request = GetRequest(key=b"k", consistency=consistency, max_staleness_ms=max_staleness_ms)
    return Call(id=call, get=request)


ALL_CONSISTENCIES = (LINEARIZABLE, LEASE, STALE)


async def test_a_single_node_supports_every_consistency(dispatcher: Dispatcher) -> None:
    await ask(dispatcher, put(1, b"k"))
    calls = [get_with(call, one) for call, one in enumerate(ALL_CONSISTENCIES)]
    calls.append(get_with(3, STALE, 1))
    for reply in (await ask(dispatcher, *calls)).values():
        assert reply.get.record.value == b"v"


async def test_a_lease_read_needs_no_round() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        dispatcher = Dispatcher(n1.group)
        first = asyncio.create_task(ask(dispatcher, get_with(1, LEASE)))
        asked = await n1.said(Heartbeat, lambda one: one.read_round == 1)
        n1.hear(heartbeat_reply(1, read_round=asked.read_round))
        await first
        await ask(dispatcher, get_with(2, LEASE), get_with(3, STALE, 1))
        assert not n1.has_said(Heartbeat, lambda one: one.read_round == 2)
        other = asyncio.create_task(ask(dispatcher, get_with(4, LINEARIZABLE)))
        asked = await n1.said(Heartbeat, lambda one: one.read_round == 2)
        n1.hear(heartbeat_reply(1, read_round=asked.read_round))
        await other


async def test_a_follower_answers_stale_reads_without_the_leader() -> None:
    async with DrivenNode() as n1:
        written = commands.entry(1, commands.transaction(commands.put(b"k", b"old")))
        n1.hear(append(1, "0@0", [replace(written, term=Term(1))], commit=1))
        await eventually(lambda: n1.group.machine.applied == 1)
        dispatcher = Dispatcher(n1.group)
        strong = get_with(0, LINEARIZABLE), get_with(1, LEASE), Call(id=2, list=ListRequest())
        waiting = [asyncio.create_task(ask_one(dispatcher, call)) for call in strong]
        assert (await ask_one(dispatcher, get_with(3, STALE))).get.record.value == b"old"
        listed = await ask_one(dispatcher, Call(list=ListRequest(consistency=STALE)))
        assert [record.key for record in listed.list.records] == [b"k"]
        n1.hear(append(2, "1@1", sender=3))  # The first leader has never answered.
        for reply in await asyncio.gather(*waiting):
            assert type(error_of(reply)) is NotLeader


async def test_a_stale_read_uses_the_applied_log_time(
    n1: DrivenNode, dispatcher: Dispatcher
) -> None:
    """It does not depend on a clock, so that nodes with the same state give the same answer."""
    await ask_one(dispatcher, Call(id=1, put=PutRequest(key=b"k", value=b"v", ttl_ms=1)))
    applied_ms = n1.group.machine.log_time_ms
    n1.clock_ms += 1_000
    stale = (await ask_one(dispatcher, get_with(1, STALE))).get
    assert (stale.HasField("record"), stale.log_time_ms) == (True, applied_ms)
    newest = (await ask_one(dispatcher, get_with(1, LINEARIZABLE))).get
    assert (newest.HasField("record"), newest.log_time_ms > applied_ms) == (False, True)


async def test_a_follower_without_a_known_staleness_refuses_bounded_reads() -> None:
    async with DrivenNode() as n1:
        n1.hear(heartbeat(1))
        await n1.said(HeartbeatReply)
        error = error_of(await ask_one(Dispatcher(n1.group), get_with(1, STALE, 10**9)))
        assert type(error) is TooStale


async def test_a_follower_knows_its_staleness() -> None:
    async with DrivenNode() as n1:
        dispatcher = Dispatcher(n1.group)
        n1.group._tick_seconds = 0.05
        clock = int(n1.now / 0.05)
        n1.raft.set_clock(clock)
        n1.hear(append(1, log="1@1", commit=1))
        n1.hear(replace(heartbeat(1, commit=1), committed=Index(1), echo=clock - 100))
        await eventually(lambda: n1.raft.freshness.as_of == clock - 100)  # five seconds ago
        replies = await ask(dispatcher, get_with(1, STALE, 4_000), get_with(2, STALE, 3_600_000))
        assert type(error_of(replies[1])) is TooStale
        assert replies[2].HasField("get")


async def test_a_stopped_node_answers_no_stale_read() -> None:
    async with DrivenNode() as n1:
        dispatcher = Dispatcher(n1.group)
    assert type(error_of(await ask_one(dispatcher, get_with(1, STALE)))) is ShuttingDown


@pytest.mark.parametrize(
    "request_",
    [
        GetRequest(key=b"k", consistency=99),  # type: ignore[arg-type]  # of a newer version
        GetRequest(key=b"k", consistency=STALE, max_staleness_ms=-1),
        GetRequest(key=b"k", consistency=LEASE, max_staleness_ms=1),
        GetRequest(key=b"k", max_staleness_ms=1),
    ],
    ids=["unknown", "negative", "of a lease", "of none"],
)
async def test_an_invalid_consistency_is_refused(
    dispatcher: Dispatcher, request_: GetRequest
) -> None:
    assert type(error_of(await ask_one(dispatcher, Call(get=request_)))) is InvalidArgument


# Refusals.


LATER_FIELD = b"\xf8\x01\x01"
"""Field 31, which a newer client may send."""


@pytest.mark.parametrize(
    ("call", "path"),
    [
        (get(0, b"k"), ()),
        (get(0, b"k"), ("get",)),
        (Call(list=ListRequest(range=KeyRange(end=b"b"))), ("list", "range")),
        (put(0, b"k"), ("put",)),
        (put(0, b"k"), ("put", "origin")),
        (delete(0, b"k"), ("delete",)),
        (add(0, b"k"), ("txn",)),
        (add(0, b"k"), ("txn", "transaction")),
        (Call(register_client=RegisterClientRequest(client_id=1)), ("register_client",)),
    ],
)
async def test_unknown_fields_of_newer_clients_are_refused(
    dispatcher: Dispatcher, call: Call, path: tuple[str, ...]
) -> None:
    """A put with an unknown condition must not become a put without a condition."""
    asked = Call()
    asked.CopyFrom(call)
    message: Any = asked
    for name in path:
        message = getattr(message, name)
    message.MergeFromString(LATER_FIELD)
    error = error_of(await ask_one(dispatcher, asked))
    assert type(error) is InvalidArgument
    assert "a field that this version does not know" in error.message
    assert not (await ask_one(dispatcher, get(0, b"k"))).get.HasField("record")


@pytest.mark.parametrize(
    ("call", "kind"),
    [
        (Call(), InvalidArgument),
        (put(0, b""), InvalidArgument),
        (get(0, b""), InvalidArgument),
        (delete(0, b""), InvalidArgument),
        (put(0, b"k" * (limits.MAX_KEY_BYTES + 1)), LimitExceeded),
        (put(0, b"k", bytes(limits.MAX_VALUE_BYTES + 1)), LimitExceeded),
        (Call(put=PutRequest(namespace="other", key=b"k")), NamespaceNotFound),
        (Call(get=GetRequest(namespace="other", key=b"k")), NamespaceNotFound),
        (Call(delete=DeleteRequest(namespace="other", key=b"k")), NamespaceNotFound),
        (Call(list=ListRequest(namespace="other")), NamespaceNotFound),
        (Call(txn=TxnRequest(namespace="other")), NamespaceNotFound),
        (Call(txn=TxnRequest()), InvalidArgument),
        (Call(list=ListRequest(page_size=limits.MAX_PAGE_RECORDS + 1)), LimitExceeded),
        (Call(list=ListRequest(range=KeyRange(start=b"b", end=b"a"))), InvalidArgument),
        (Call(list=ListRequest(page_token="made up")), InvalidCursor),
        (Call(list=ListRequest(page_token="made up", count=True)), InvalidCursor),
        (Call(get=GetRequest(key=b"k", revision=-1)), InvalidArgument),
        (Call(get=GetRequest(key=b"k", revision=99)), FutureRevision),
        (Call(list=ListRequest(revision=99)), FutureRevision),
    ],
    ids=lambda one: one.WhichOneof("request") if isinstance(one, Call) else one.__name__,
)
async def test_a_refused_call_does_not_affect_the_others(
    n1: DrivenNode, dispatcher: Dispatcher, call: Call, kind: type[KvorumError]
) -> None:
    call.id = 2
    replies = await ask(dispatcher, put(1, b"a"), call, get(3, b"a"), add(4, b"n"))
    assert type(error_of(replies[2])) is kind
    assert replies[1].put.revision == 1
    assert replies[3].WhichOneof("outcome") == "get"
    assert replies[4].txn.result.results[0].add.value == 1
    assert n1.group.machine.revision == 2  # the refused call has written nothing


async def test_the_largest_key_and_value_are_accepted(dispatcher: Dispatcher) -> None:
    key, value = b"k" * limits.MAX_KEY_BYTES, bytes(limits.MAX_VALUE_BYTES)
    replies = await ask(dispatcher, put(1, key, value))
    assert replies[1].put.revision == 1
    assert len((await ask_one(dispatcher, get(2, key))).get.record.value) == len(value)


async def test_a_limit_error_has_the_maximum_and_the_actual_size(dispatcher: Dispatcher) -> None:
    reply = await ask_one(dispatcher, put(1, b"k", bytes(limits.MAX_VALUE_BYTES + 1)))
    assert error_of(reply).metadata == {
        "limit": "MAX_VALUE_BYTES",
        "maximum": str(limits.MAX_VALUE_BYTES),
        "actual": str(limits.MAX_VALUE_BYTES + 1),
    }


async def test_a_failed_operation_is_an_error_of_its_call_alone(dispatcher: Dispatcher) -> None:
    await ask(dispatcher, put(1, b"text", b"seven"), put(2, b"full", b"9223372036854775807"))
    replies = await ask(dispatcher, add(1, b"text"), add(2, b"full"), add(3, b"n"))
    assert type(error_of(replies[1])) is NotAnInteger
    assert type(error_of(replies[2])) is IntegerOverflow
    assert error_of(replies[1]).metadata["operation"] == "0"
    assert replies[3].txn.result.results[0].add.value == 1


async def test_without_a_leader_every_call_is_refused() -> None:
    async with DrivenNode() as n1:
        replies = await ask(Dispatcher(n1.group), put(1, b"k"), get(2, b"k"), put(3, b""))
        assert [type(error_of(replies[call])) for call in (1, 2, 3)] == [
            NoLeader,
            NoLeader,
            InvalidArgument,
        ]


async def test_draining_refuses_new_calls_and_finishes_running_ones() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        dispatcher = Dispatcher(n1.group)
        early = asyncio.create_task(ask(dispatcher, put(1, b"k"), get(2, b"k")))
        await n1.said(AppendEntries, lambda one: one.previous.index == 1)
        dispatcher.drain()
        late = await ask(dispatcher, put(1, b"k"), get(2, b"k"))
        assert {type(error_of(reply)) for reply in late.values()} == {ShuttingDown}
        asked = await n1.said(Heartbeat, lambda one: one.read_round == 1)
        n1.hear(heartbeat_reply(1, read_round=asked.read_round))
        await n1.accept(2)
        assert (await early)[1].put.revision == 1


async def test_an_empty_dispatch_has_no_replies(dispatcher: Dispatcher) -> None:
    assert await execute(dispatcher, []) == []


async def test_call_ids_need_not_be_unique(dispatcher: Dispatcher) -> None:
    replies = await execute(dispatcher, [put(7, b"a"), put(7, b"b"), put(0, b"c"), get(7, b"a")])
    assert sorted(reply.id for reply in replies) == [0, 7, 7, 7]


# Deadlines and sizes.


@pytest.mark.parametrize(
    ("timeouts_ms", "expected_ms"),
    [
        ([100], 100),
        ([100, 2000, 300], 2000),
        ([0], limits.MAX_CALL_TIMEOUT_MS),
        ([100, 0], limits.MAX_CALL_TIMEOUT_MS),
        ([10 * limits.MAX_CALL_TIMEOUT_MS], limits.MAX_CALL_TIMEOUT_MS),
    ],
)
async def test_a_call_runs_until_its_own_deadline(timeouts_ms: list[int], expected_ms: int) -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        dispatcher = Dispatcher(n1.group)
        calls = [
            Call(id=at, timeout_ms=timeout_ms, put=PutRequest(key=b"k"))
            for at, timeout_ms in enumerate(timeouts_ms)
        ]
        before = n1.now
        asking = asyncio.create_task(ask(dispatcher, *calls))
        await n1.said(AppendEntries, lambda one: one.previous.index == 1)
        [proposal] = n1.group._proposals.values()
        [submission] = proposal.submissions
        assert 0 <= submission.deadline - before - expected_ms / 1000 < 5
        n1.group.tick(submission.deadline)
        for reply in (await asking).values():
            error = from_status(reply.error, write=True)
            assert isinstance(error, DeadlineExceeded)
            assert error.maybe_applied


async def test_many_small_writes_are_split_into_entries_that_fit_a_message(
    n1: DrivenNode, dispatcher: Dispatcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Commands are larger than calls, and an entry must fit into one message."""
    sizes: list[int] = []
    submit = n1.group.submit
    monkeypatch.setattr(limits, "MAX_TRANSACTION_BYTES", 10_000)

    def spy(data: bytes, count: int, *, deadline: float, changes: int) -> object:
        sizes.append(len(data))
        return submit(data, count, deadline=deadline, changes=changes)

    monkeypatch.setattr(n1.group, "submit", spy)
    replies = await ask(dispatcher, *(put(number, b"%05d" % number) for number in range(5000)))
    assert [replies[number].put.revision for number in range(5000)] == list(range(1, 5001))
    assert max(sizes) <= 10_000
    assert len(sizes) < 30


async def test_reads_run_when_their_replies_are_requested(
    n1: DrivenNode, dispatcher: Dispatcher
) -> None:
    """Otherwise, a small message could fill the memory with large records."""
    await ask(dispatcher, put(1, b"k", b"before"))
    emitted: list[Iterable[Answer]] = []
    dispatcher.dispatch([get(1, b"k"), get(2, b"k")], emitted.append)
    await eventually(lambda: emitted)
    [answers] = emitted
    for value in (b"once", b"and again"):
        await ask(dispatcher, put(1, b"k", value))
        answers = list(answers)
        assert not any(isinstance(one, Reply) for one in answers)
        replies = create_replies(answers)
        assert [(reply.id, reply.get.record.value) for reply in replies] == [(1, value), (2, value)]


@pytest.mark.parametrize(
    "operation",
    [
        commands.get(b"k"),
        Operation(list=ListOperation()),
    ],
    ids=["get", "list"],
)
@pytest.mark.parametrize("record", ["small", "large", "becomes large"])
async def test_concurrent_writes_that_return_records_are_limited(
    operation: Operation, record: str
) -> None:
    """They are limited by the size of their results, which stay in memory until they are sent."""
    transaction = commands.transaction(operation, commands.put(b"other"))
    reading = [Call(id=call, txn=TxnRequest(transaction=transaction)) for call in range(100)]
    value = bytes(10 if record == "small" else 100_000)
    admission = Admission(2 * limits.MIB)
    async with DrivenNode(voters=1) as n1:
        dispatcher = Dispatcher(n1.group, admission)
        await eventually(lambda: n1.leads)
        for _ in range(2):  # in the second round, the first calls are finished
            await execute(dispatcher, [put(0, b"k", value if record == "large" else b"")])
            first = [] if record == "large" else [put(100, b"k", value)]
            replies = await execute(dispatcher, [*first, *reading, put(101, b"last")])
            refused = [reply for reply in replies if reply.HasField("error")]
            assert bool(refused) == (record != "small")
            assert all(reply.id < 100 and type(error_of(reply)) is Overloaded for reply in refused)
            assert 100 - len(refused) > limits.MAX_READING_TRANSACTIONS
            assert sum(reply.ByteSize() for reply in replies) < 2 * limits.MIB
            assert admission.replies.reserved_bytes == 0


async def test_a_past_revision(dispatcher: Dispatcher) -> None:
    await ask(dispatcher, put(1, b"k", b"one"))
    await ask(dispatcher, put(1, b"k", b"two"), put(2, b"l"))
    past = Call(get=GetRequest(key=b"k", revision=1))
    found = (await ask_one(dispatcher, past)).get
    assert (found.record.value, found.revision, found.log_time_ms) == (b"one", 1, 1_000)
    listed = (await ask_one(dispatcher, Call(list=ListRequest(revision=1)))).list
    assert [record.value for record in listed.records] == [b"one"]
    assert (listed.revision, listed.log_time_ms) == (1, 1_000)
    for call in (
        Call(get=GetRequest(key=b"k", revision=4)),
        Call(list=ListRequest(revision=4)),
    ):
        error = error_of(await ask_one(dispatcher, call))
        assert isinstance(error, FutureRevision)
        assert error.metadata == {"revision": "4", "newest_revision": "3"}


async def test_the_fast_paths_of_an_embedded_store_decline_what_the_dispatcher_refuses() -> None:
    store = await EmbeddedNode.open(None)
    reads = [
        Call(get={"key": b"a"}),
        Call(list={"prefix": b"a"}),
        Call(txn={"transaction": {"operations": [{"get": {"key": b"a"}}]}}),
    ]
    try:
        await eventually(lambda: store.write_alone(put(1, b"a")) is not DECLINED)
        assert DECLINED not in map(store.reads.read, reads)
        store._node.replica.dispatcher.drain()
        assert [store.write_alone(put(1, b"a")), *map(store.reads.read, reads)] == [DECLINED] * 4
    finally:
        await store.close()
