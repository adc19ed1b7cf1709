"""Tests that unary calls that arrive together share a dispatch."""

import asyncio
import json
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from kvorum import limits
from kvorum.errors import PermissionDenied, Unavailable
from kvorum.security.tokens import create_token
from kvorum_node.access.audit import Audit
from kvorum_node.access.authorizer import Authorizer, Caller, Credentials, Origin
from kvorum_node.requests.batches import Batches
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.requests.message import Emit
from kvorumpb.v1.access_pb2 import AccessRules, Permission
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.backends import hold_batches
from tests.support.calls import error_of, get, put
from tests.support.eventually import eventually


class Rules:
    """Access rules with two users: one may read "a", the other one may not read anything."""

    def __init__(self) -> None:
        reader, reader_token = create_token()
        nobody, nobody_token = create_token()
        self.rules = AccessRules(
            roles=[{"name": "a", "permissions": [{"prefix": b"a", "level": Permission.READ}]}],
            users=[
                {"name": "reader", "roles": ["a"], "tokens": [reader_token]},
                {"name": "nobody", "tokens": [nobody_token]},
            ],
        )
        self.authorizer = Authorizer(
            lambda: self.rules.SerializeToString(),  # noqa: PLW0108 - the rules change
            now_ms=lambda: 0,
            catch_up=lambda: asyncio.sleep(0),
        )
        self.reader = Caller(self.authorizer, lambda: Credentials(reader))
        self.nobody = Caller(self.authorizer, lambda: Credentials(nobody))

    def enable(self) -> None:
        self.rules.enabled = True
        self.authorizer.reload()


@pytest.fixture
def rules() -> Rules:
    return Rules()


@pytest.fixture
def dispatched(dispatcher: Dispatcher, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of calls in each dispatch."""
    dispatch, sizes = dispatcher.dispatch, list[int]()

    def counted(calls: list[Call], *args: object, **options: object) -> None:
        sizes.append(len(calls))
        dispatch(calls, *args, **options)  # type: ignore[arg-type]  # passed on as they came

    monkeypatch.setattr(dispatcher, "dispatch", counted)
    return sizes


@pytest.fixture
def batches(dispatcher: Dispatcher, rules: Rules) -> Batches:
    def dispatch(*args: Any, **options: Any) -> None:
        dispatcher.dispatch(*args, **options)  # the fixture `dispatched` may have replaced it

    return Batches(dispatch, rules.authorizer)


def add(batches: Batches, call: Call, caller: Caller | None = None) -> asyncio.Future[Reply]:
    return batches.add(call, call.ByteSize(), known=True, caller=caller)


async def test_calls_that_arrive_together_share_a_dispatch(
    batches: Batches, rules: Rules, dispatched: list[int]
) -> None:
    callers = (None, rules.reader, rules.nobody)
    writes = [add(batches, put(7, b"a%d" % number), None) for number in range(3)]
    assert [(await write).put.revision for write in writes] == [1, 2, 3]
    gone, *reads = [add(batches, get(7, b"a%d" % number)) for number in range(3)]
    gone.cancel()
    assert [(await read).get.record.key for read in reads] == [b"a1", b"a2"]
    assert dispatched == [3, 3]
    shared = [add(batches, get(7, b"a1"), caller) for caller in callers[1:]]
    await asyncio.gather(*shared)
    assert dispatched == [3, 3, 2]


async def test_a_large_call_has_its_own_dispatch(batches: Batches, dispatched: list[int]) -> None:
    large = put(0, b"large", bytes(limits.MAX_BATCH_BYTES))
    calls = [put(0, b"a"), put(0, b"b"), large, put(0, b"c"), put(0, b"d")]
    replies = await asyncio.gather(*(add(batches, call) for call in calls))
    assert all(reply.HasField("put") for reply in replies)
    assert dispatched == [2, 1, 2]


async def test_different_users_do_not_share_a_dispatch(
    batches: Batches, rules: Rules, dispatched: list[int]
) -> None:
    rules.enable()
    read, again, refused = (
        add(batches, get(0, b"a"), caller) for caller in (rules.reader, rules.reader, rules.nobody)
    )
    assert (await read).HasField("get")
    assert (await again).HasField("get")
    assert isinstance(error_of(await refused), PermissionDenied)
    assert dispatched == [2, 1]


async def test_calls_of_a_batch_are_logged_with_their_own_addresses(
    batches: Batches, rules: Rules, dispatcher: Dispatcher, caplog: pytest.LogCaptureFixture
) -> None:
    rules.enable()
    dispatcher._audit = Audit("n1")
    sources = ["ipv4:10.0.0.1", "ipv4:10.0.0.2"]
    callers = [
        Caller(rules.authorizer, lambda: rules.nobody.credentials, partial(Origin, source))
        for source in sources
    ]
    await asyncio.gather(*(add(batches, get(0, b"a"), caller) for caller in callers))
    lines = [json.loads(one.message) for one in caplog.records if one.name == "kvorum.audit"]
    assert [one["source"] for one in lines] == sources


async def test_a_read_must_be_retried_if_access_control_was_enabled(
    batches: Batches, rules: Rules, dispatched: list[int]
) -> None:
    """The batch was dispatched without a user, so its permissions were not checked."""
    reads = [add(batches, get(0, b"a"), caller) for caller in (rules.reader, rules.nobody)]
    await asyncio.sleep(0)
    assert dispatched == [2]
    rules.enable()
    for read in reads:
        assert isinstance(error_of(await read), Unavailable)


async def test_calls_are_collected_while_many_others_are_running(
    rules: Rules, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They then share a dispatch, and its log entry or read round."""
    hold_batches(monkeypatch)
    carried_out: list[tuple[list[Call], Emit]] = []

    class Slow:
        def dispatch(self, calls: list[Call], emit: Emit, **_: object) -> None:
            carried_out.append((calls, emit))

    batches = Batches(Slow().dispatch, rules.authorizer)
    first = [add(batches, get(0, b"a")) for _ in range(20)]
    await eventually(lambda: len(carried_out) == 1)
    for _ in range(3):
        add(batches, get(0, b"a"))
        await asyncio.sleep(0.001)
    assert len(carried_out) == 1
    calls, emit = carried_out[0]
    emit([Reply(id=call.id) for call in calls])
    await asyncio.gather(*first)
    await eventually(lambda: len(carried_out) == 2)
    assert [len(calls) for calls, _ in carried_out] == [20, 3]


async def test_a_batch_does_not_wait_for_slow_calls_forever(rules: Rules) -> None:
    never_answers = Mock()
    batches = Batches(never_answers.dispatch, rules.authorizer)
    for _ in range(20):
        add(batches, get(0, b"slow"))
    await asyncio.sleep(0)
    add(batches, get(0, b"a"))
    await eventually(lambda: never_answers.dispatch.call_count == 2)
