"""Keeps commands from writing a key into a partition where programs would not find it."""

from typing import TYPE_CHECKING, Annotated

import typer

from kvorum import codecs
from kvorum._base.protocol.namespaces import partition_of, split_reference
from kvorum.errors import InvalidArgument

if TYPE_CHECKING:
    from kvorum import KV

ForeignOption = Annotated[
    bool,
    typer.Option("--foreign", help="Allow keys in another partition than the one of their hash."),
]


async def require_own_partition(kv: KV, key: str) -> None:
    """Raise `InvalidArgument` if the store is one partition, and the key's hash selects another."""
    name, number = split_reference(kv.namespace_name)
    if number is None:
        return
    total = (await kv.namespaces.get(name)).partitions
    if number < total and (home := partition_of(codecs.encode_key(key), total)) != number:
        raise InvalidArgument(
            f"{key!r:.80} belongs to the partition {name}/{home}. In {name}/{number}, programs that"
            f" use the whole namespace would not find it, and their lists would fail: give"
            f" --namespace {name}, or --foreign to write it there anyway"
        )
