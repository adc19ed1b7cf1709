"""Counts the calls of a store, so that tests can check the documented cost of an operation."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from kvorum import KV
from kvorum.toolkit import DECLINED
from kvorumpb.v1.kv_pb2 import Call, Reply


class RoundTrips:
    """The calls of one store since the object was created or reset, in order."""

    def __init__(self) -> None:
        self.requests: list[str | None] = []
        """The kind of each call: get, put, delete, list or txn."""
        self.consistencies: list[int] = []
        """The consistency of each call; 0 for writes and linearizable reads."""

    @property
    def count(self) -> int:
        return len(self.requests)

    def reset(self) -> None:
        self.requests.clear()
        self.consistencies.clear()


@contextmanager
def counting(kv: KV) -> Iterator[RoundTrips]:
    """Count the calls of a store, including the blocking gets that it could answer at once."""
    trips, carry = RoundTrips(), kv._backend.call

    async def call(call: Call, *, timeout_seconds: float) -> Reply:
        trips.requests.append(call.WhichOneof("request"))
        trips.consistencies.append(
            call.get.consistency or call.list.consistency or call.txn.consistency
        )
        return await carry(call, timeout_seconds=timeout_seconds)

    with (
        patch.object(kv._backend, "call", call),
        patch.object(kv._backend, "record_here", return_value=DECLINED),
    ):
        yield trips
