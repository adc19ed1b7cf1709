"""Tests that each field of each write reaches the command, so that no option is dropped."""

import inspect
from collections.abc import Iterator
from typing import Any

import pytest
from google.protobuf.message import Message

import kvorum
from kvorum import KV, IndexEntry
from kvorum_node import validation
from kvorum_node.requests.translation import add_command
from kvorumpb.v1.command_pb2 import CommandBatch
from kvorumpb.v1.kv_pb2 import Call

NOT_IN_THE_LOG = {"namespace", "consistency", "use_headroom"}
"""They select the group, and decide how the leader admits the call."""


def filled(message: Any) -> Iterator[dict[str, Any]]:
    """For each field at any depth, the arguments of a message in which only this one is set."""
    for field in message.fields:
        if field.name in NOT_IN_THE_LOG:
            continue
        samples = {field.TYPE_BYTES: b"a", field.TYPE_STRING: "a", field.TYPE_BOOL: True}
        values = filled(field.message_type) if field.message_type else [samples.get(field.type, 1)]
        for value in values:
            yield {field.name: [value] if field.is_repeated else value}


def leaves(message: Message) -> Iterator[tuple[str, object]]:
    """The names and values of the fields that are set, at any depth."""
    for field, content in message.ListFields():
        for value in content if field.is_repeated else [content]:
            yield from leaves(value) if field.message_type else [(field.name, value)]


@pytest.mark.parametrize("name", ["put", "delete", "txn", "register_client"])
def test_each_field_of_a_request_is_in_its_command(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for check in ("put", "key", "origin", "client", "transaction"):  # One field is no valid call.
        monkeypatch.setattr(validation, f"validate_{check}", lambda _: None)
    for fields in filled(Call.DESCRIPTOR.fields_by_name[name].message_type):
        call, commands = Call(**{name: fields}), CommandBatch()
        add_command(call, name, commands)
        assert [*leaves(commands)] == [*leaves(call)] != []


OPTIONS: dict[str, dict[str, Any]] = {
    "ttl": {"ttl": 60},
    "metadata": {"metadata": b"m"},
    "index_entries": {"index_entries": [IndexEntry("i", b"v")]},
    "keep_ttl": {"keep_ttl": True},
    "type": {"type": "text"},
}
OF_TRANSACTIONS = {"lease", "revision", "exists"}


async def test_a_plain_put_has_the_options_of_a_conditional_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names = inspect.signature(KV.put).parameters.keys() - {"self", "key", "value", "timeout"}
    assert names == OPTIONS.keys() | OF_TRANSACTIONS
    puts = []

    def record(call: Call, request: str | None, commands: CommandBatch) -> None:
        add_command(call, request, commands)
        puts.extend(one.put for one in commands.commands[-1].transaction.operations)

    monkeypatch.setattr("kvorum_node.requests.writes.add_command", record)
    async with kvorum.open("memory:") as kv:
        await kv.put("k", "v")
        for options in OPTIONS.values():
            await kv.put("k", "v", **options)
            await kv.put("k", "v", **options, exists=True)
            assert puts[-1] == puts[-2] != puts[0]
