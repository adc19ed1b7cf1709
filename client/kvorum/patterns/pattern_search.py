"""Finds queues and sets of flags in all partitions, for the command line and the console.

In a partitioned namespace, a program either gives such a pattern a name with a hash tag, or uses it
with the store of one partition. In the second case its keys are foreign (docs/namespaces.md): only
this store finds them, and other partitions can have a pattern with the same name.
"""

from dataclasses import dataclass

from kvorum.errors import DecodeError
from kvorum.kv import KV
from kvorum.patterns.queue.listing import queue_names
from kvorum.patterns.queue.queue import Queue
from kvorum.patterns.queue.reports import QueueStatistics
from kvorum.toolkit import enter_event_loop, has_hash_tag, partition_count, partition_of
from kvorum.toolkit._inner import gather_or_cancel


@dataclass(frozen=True, slots=True)
class Place:
    """The arguments that open a pattern."""

    kv: KV
    name: str
    partition: str = ""
    """The name of `kv`, such as "cache/3", if the whole namespace does not find the pattern."""


async def needs_partition(kv: KV, name: str) -> bool:
    """Whether a pattern with this name can only be used with one partition of the store."""
    return not has_hash_tag(name) and await partition_count(kv) > 1


async def is_foreign(kv: KV, name: str) -> bool:
    """Whether the store is one of several partitions, and the name has no tag that selects it."""
    namespace, _, number = kv.namespace_name.partition("/")
    count = await partition_count(kv.namespace(namespace)) if number else 1
    return count > 1 and not (has_hash_tag(name) and partition_of(name, count) == int(number))


async def places_with(kv: KV, name: str, prefix: str) -> list[Place]:
    """Return the pattern `name` in each partition that has a key with the prefix."""
    await enter_event_loop()
    stores = await kv.partitions()
    pages = await gather_or_cancel(one.list(prefix, limit=1, keys_only=True) for one in stores)
    return [
        Place(stores[number], name, partition_name(kv, number))
        for number, page in enumerate(pages)
        if page.entries
    ]


async def find_queues(kv: KV, prefix: str = "") -> list[Place]:
    """Like `queue_names`, for all partitions. Equal names are in the order of their partitions."""
    await enter_event_loop()
    stores = await kv.partitions()
    found = await gather_or_cancel(queue_names(one, prefix) for one in stores)

    def place(name: str, number: int) -> Place:
        if len(stores) == 1 or (has_hash_tag(name) and partition_of(name, len(stores)) == number):
            return Place(kv, name)
        return Place(stores[number], name, partition_name(kv, number))

    places = [place(name, number) for number, names in enumerate(found) for name in names]
    return sorted(places, key=lambda one: one.name)


async def count_jobs(queue: Place) -> QueueStatistics | DecodeError:
    """Return the statistics of a queue, or the error if the queue is damaged.

    The error is not raised, so that a list can still show the other queues.
    """
    try:
        return await Queue(queue.kv, queue.name).statistics()
    except DecodeError as error:
        return error


async def usual_flag_set(kv: KV, name: str) -> Place:
    """Return the set of flags that has no foreign keys: `{NAME}`, if NAME needs a hash tag."""
    return Place(kv, f"{{{name}}}" if await needs_partition(kv, name) else name)


async def find_flag_sets(kv: KV, name: str) -> list[Place]:
    """Return the usual set of flags, and then the sets with this name in single partitions."""
    usual = await usual_flag_set(kv, name)
    return [usual] if usual.name == name else [usual, *await places_with(kv, name, f"{name}:")]


def partition_name(kv: KV, number: int) -> str:
    return f"{kv.namespace_name}/{number}"
