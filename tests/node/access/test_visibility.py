"""A user sees exactly what a store without the forbidden keys would return.

Random calls run on two stores: one has all records, and checks permissions; the other one has only
the records that the user may read, and checks nothing. The answers must be the same.
"""

import asyncio
from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum._base.protocol.status import from_status
from kvorum.errors import PermissionDenied
from kvorum_node.access.calls import require_call
from kvorum_node.access.permissions import Permissions
from kvorum_node.requests.dispatch import Dispatcher
from kvorumpb.v1.command_pb2 import RateLimit
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.node.calls import execute
from tests.support.node.driven_node import DrivenNode

pytestmark = pytest.mark.slow

PREFIXES = [b"", b"a", b"ab", b"b", b"b\xff"]
KEYS = [b"a", b"a1", b"ab", b"ab1", b"b", b"b1", b"b\xff1", b"c"]
BOUNDS = [*KEYS, b"", b"b\xff", b"\xff"]
INDEXES = ["a", "b", "c"]

NUMBERS = {"revision", "newestRevision", "createdRevision", "nextPageToken", "logTimeMs"}
"""Every user can see the current revision, which also depends on other records."""

keys = st.sampled_from(KEYS)
ranges = st.fixed_dictionaries({"start": st.sampled_from(BOUNDS), "end": st.sampled_from(BOUNDS)})
entries = st.lists(
    st.fixed_dictionaries(
        {"index": st.sampled_from(INDEXES), "value": st.sampled_from([b"1", b"2"])}
    ),
    max_size=2,
    unique_by=lambda entry: (entry["index"], entry["value"]),
)
puts = st.fixed_dictionaries(
    {"key": keys, "value": st.sampled_from([b"1", b"x"]), "index_entries": entries}
)
limits = st.fixed_dictionaries(
    {
        "key": keys,
        "algorithm": st.just(RateLimit.GCRA),
        "limit": st.just(2),
        "window_ms": st.just(1000),
        "cost": st.sampled_from([0, 1]),
    }
)
checks = st.one_of(
    st.fixed_dictionaries({"key": keys, "exists": st.booleans()}),
    st.fixed_dictionaries({"key": keys, "value": st.just(b"1")}),
    st.fixed_dictionaries({"range": ranges, "exists": st.booleans()}),
)
operations = st.one_of(
    st.fixed_dictionaries({"get": st.fixed_dictionaries({"key": keys})}),
    st.fixed_dictionaries({"add": st.fixed_dictionaries({"key": keys, "amount": st.just(1)})}),
    st.fixed_dictionaries({"list": st.fixed_dictionaries({"range": ranges})}),
    st.fixed_dictionaries({"delete_range": st.fixed_dictionaries({"range": ranges})}),
    st.fixed_dictionaries(
        {"rate_limit": st.fixed_dictionaries({"limits": st.lists(limits, min_size=1, max_size=1)})}
    ),
    st.fixed_dictionaries({"put": puts.map(lambda put: {**put, "return_previous": True})}),
)
lists = st.one_of(
    st.fixed_dictionaries({"prefix": st.sampled_from(BOUNDS)}),
    st.fixed_dictionaries({"range": ranges}),
    st.fixed_dictionaries({"index": st.fixed_dictionaries({"index": st.sampled_from(INDEXES)})}),
)
calls = st.one_of(
    st.fixed_dictionaries({"get": st.fixed_dictionaries({"key": keys})}),
    st.fixed_dictionaries({"put": puts}),
    st.fixed_dictionaries({"delete": st.fixed_dictionaries({"key": keys})}),
    st.fixed_dictionaries(
        {
            "list": st.builds(
                lambda one, count, size: {**one, "count": count, "page_size": size},
                lists,
                st.booleans(),
                st.sampled_from([0, 1, 2]),
            )
        }
    ),
    st.fixed_dictionaries(
        {
            "txn": st.fixed_dictionaries(
                {
                    "transaction": st.fixed_dictionaries(
                        {
                            "checks": st.lists(checks, max_size=2),
                            "operations": st.lists(operations, max_size=1),
                            "otherwise": st.lists(operations, max_size=1),
                        }
                    )
                }
            )
        }
    ),
)
permissions = st.builds(
    lambda read, write: Permissions(read=read, write=write),
    st.lists(st.sampled_from(PREFIXES[1:]), max_size=2),
    st.lists(st.sampled_from(PREFIXES[1:]), max_size=2),
)


class TwoStores:
    """A store with all records, and a store with only the records that the user may read."""

    def __init__(self, whole: DrivenNode, visible: DrivenNode, allowed: Permissions) -> None:
        self.whole, self.visible = Dispatcher(whole.group), Dispatcher(visible.group)
        self.allowed = allowed
        self.caller: Any = type(
            "Caller", (), {"allowed": allowed, "rules": None, "is_settled": True}
        )()

    async def prepare(self, put: dict[str, Any]) -> None:
        """Another user writes a record."""
        call = Call(id=1, put=put)
        await execute(self.whole, [call])
        if self.allowed.may_read(call.put.key):
            await execute(self.visible, [call])

    async def compare(self, call: Call) -> str:
        """The user makes a call. Returns how it ended."""
        [reply] = await execute(self.whole, [call], caller=self.caller)
        if is_denied(self.allowed, call):
            assert isinstance(from_status(reply.error), PermissionDenied)
            return "denied"
        [expected] = await execute(self.visible, [call])
        assert shown(reply) == shown(expected)
        return "error" if reply.HasField("error") else "answered"


def is_denied(allowed: Permissions, call: Call) -> bool:
    try:
        require_call(allowed, call)
    except PermissionDenied:
        return True
    return False


def shown(reply: Reply) -> Any:
    """The reply without the numbers that count all records."""

    def without(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: without(one) for name, one in value.items() if name not in NUMBERS}
        return [without(one) for one in value] if isinstance(value, list) else value

    has_more = bool(reply.list.next_page_token)
    return without(MessageToDict(reply)), has_more


@settings(max_examples=150, deadline=None)
@given(permissions, st.lists(puts, max_size=8), st.lists(calls, min_size=1, max_size=8))
def test_a_user_sees_a_store_without_the_forbidden_keys(
    allowed: Permissions, records: list[dict[str, Any]], asked: list[dict[str, Any]]
) -> None:
    async def run() -> None:
        async with DrivenNode(voters=1) as whole, DrivenNode(voters=1) as visible:
            stores = TwoStores(whole, visible, allowed)
            for put in records:
                await stores.prepare(put)
            for call in asked:
                await stores.compare(Call(id=1, **call))

    asyncio.run(run())


def test_all_kinds_of_outcomes_are_compared() -> None:
    """Otherwise, the test above could pass because everything is denied."""
    outcomes = asyncio.run(outcomes_of(Permissions(read=[b"a"], write=[b"ab"])))
    assert outcomes == ["answered", "denied", "answered", "answered", "denied", "error"]


async def outcomes_of(allowed: Permissions) -> list[str]:
    async with DrivenNode(voters=1) as whole, DrivenNode(voters=1) as visible:
        stores = TwoStores(whole, visible, allowed)
        for key in KEYS:
            await stores.prepare(
                {"key": key, "value": b"x", "index_entries": [{"index": "a", "value": b"1"}]}
            )
        asked: list[dict[str, Any]] = [
            {"get": {"key": b"a1"}},
            {"get": {"key": b"b1"}},
            {"list": {"prefix": b"a", "count": True}},
            {"list": {"index": {"index": "a"}, "count": True, "page_size": 2}},
            {"list": {}},
            {"txn": {"transaction": {"operations": [{"add": {"key": b"ab1", "amount": 1}}]}}},
        ]
        return [await stores.compare(Call(id=1, **call)) for call in asked]


async def test_a_companion_needs_a_permission() -> None:
    async with DrivenNode(voters=1) as whole, DrivenNode(voters=1) as visible:
        stores = TwoStores(whole, visible, Permissions(read=[b"a"], write=[]))

        async def search(name: str, companion: bytes) -> Reply:
            call = Call(id=1, list={"index": {"index": name, "companion_key": companion}})
            [reply] = await execute(stores.whole, [call], caller=stores.caller)
            return reply

        assert (await search("a", b"a2")).list.companion.key == b"a2"
        for reply in (await search("b", b"a2"), await search("a", b"b1")):
            assert isinstance(from_status(reply.error), PermissionDenied)
