"""The backend of a partitioned namespace. It passes each call to the backend of one partition.

_base/protocol/partitions.py decides which one, and refuses calls that need several. Only a list can
use all of them (_base/protocol/merged_list.py). Each partition has its own stream, so its calls are
batched, retried and numbered independently of the others.
"""

import asyncio
from collections.abc import Sequence

from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.protocol.merged_list import MergedList
from kvorum._base.protocol.namespaces import partition_of
from kvorum._base.protocol.partitions import partition_of_call, partition_of_watch
from kvorum._base.task_groups import gather_or_cancel
from kvorum._transport.backend import Backend, Feed, Wait
from kvorum.errors import DeadlineExceeded
from kvorumpb.v1.command_pb2 import Record
from kvorumpb.v1.kv_pb2 import Call, ListRequest, ListResponse, Reply
from kvorumpb.v1.watch_pb2 import BeginWatch


class PartitionedBackend(Backend):
    """Uses the backends of the partitions, in their order. It does not own them."""

    def __init__(self, partitions: Sequence[Backend]) -> None:
        self._partitions = partitions
        self._count = len(partitions)

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        number = partition_of_call(call, self._count)
        if number is None and call.HasField("list"):
            return Reply(list=await self._list(call.list, timeout_seconds))
        return await self._partitions[number or 0].call(call, timeout_seconds=timeout_seconds)

    def call_here(self, call: Call, timeout_seconds: float, wait: Wait | None) -> Reply | Declined:
        if (number := partition_of_call(call, self._count)) is None:
            return DECLINED
        return self._partitions[number].call_here(call, timeout_seconds, wait)

    def record_here(self, key: bytes) -> Record | Declined | None:
        return self._partitions[partition_of(key, self._count)].record_here(key)

    def watch(self, begin: BeginWatch, *, timeout_seconds: float) -> Feed:
        partition = self._partitions[partition_of_watch(begin, self._count)]
        return partition.watch(begin, timeout_seconds=timeout_seconds)

    async def close(self) -> None:
        """Do nothing, because the backends of the partitions belong to the caller."""

    async def _list(self, request: ListRequest, timeout_seconds: float) -> ListResponse:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_seconds
        merged = MergedList(request, self._count)

        async def read(number: int, part: ListRequest, seconds: float) -> None:
            reply = await self._partitions[number].call(Call(list=part), timeout_seconds=seconds)
            merged.add(number, reply.list)

        while requests := merged.requests():
            if (seconds := deadline - loop.time()) <= 0:
                raise DeadlineExceeded(
                    f"the partitions were not listed within {timeout_seconds:g} s",
                    maybe_applied=False,
                )
            await gather_or_cancel(read(number, part, seconds) for number, part in requests.items())
        return merged.response()
