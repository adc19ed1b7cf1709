"""Finds the busiest keys, prefixes and clients, while an administrator calls SampleCalls.

Rules:

- The node that a client has called counts a call. The leader skips forwarded calls, so the samples
  of all nodes can be added. A relay does not decode a session, so its recipient counts the calls.
- A sample begins with every call. After each KEYS_PER_HALVING keys, it takes half as many calls, at
  random, and counts each of them twice as much. Its time and memory therefore grow only with the
  logarithm of the load: a million keys leave about 10,000 rows.
"""

import asyncio
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from heapq import nlargest
from itertools import islice
from typing import Final

from kvorum import limits
from kvorum.errors import InvalidArgument, NamespaceNotFound, Overloaded
from kvorum_node.access.authorizer import Caller, client_name
from kvorum_node.requests.message import Emit
from kvorum_node.requests.subjects import MAX_NAME_BYTES, subjects_of_call
from kvorum_node.requests.write_replies import observed
from kvorum_node.stats import clock
from kvorumpb.v1.cluster_pb2 import SampleCallsResponse, Traffic
from kvorumpb.v1.kv_pb2 import Call, Reply

KEYS_PER_HALVING: Final = 1_000
MAX_SAMPLES: Final = 8
"""How many administrators can ask at the same time."""
_MAX_DURATION_MS: Final = 60_000
_ROWS: Final = 100

AddBytes = Callable[[int], None]
"""Adds the size of its reply to a call that was counted."""


@dataclass(slots=True)
class _Row:
    calls: int = 0
    size_bytes: float = 0
    calls_by_client: dict[str, int] = field(default_factory=dict)


_Table = defaultdict[tuple[str, bytes], _Row]
"""The rows by their namespaces and names."""


class Sample:
    """The calls that arrive during one SampleCalls."""

    def __init__(self, name_in: Callable[[str], str]) -> None:
        """`name_in` returns the name of the namespace that a reference selects."""
        self._name_in = name_in
        self._keys, self._prefixes, self._clients = _Table(_Row), _Table(_Row), _Table(_Row)
        self._counted_keys = 0

    async def take(self, running: list[Sample], duration_ms: int) -> SampleCallsResponse:
        """Be one of the `running` samples for this time. Raises InvalidArgument and Overloaded."""
        if not 0 < duration_ms <= _MAX_DURATION_MS:
            raise InvalidArgument(f"duration_ms must be from 1 to {_MAX_DURATION_MS}")
        if len(running) >= MAX_SAMPLES:
            raise Overloaded(f"{MAX_SAMPLES} samples are running already")
        running.append(self)
        began = clock()
        try:
            await asyncio.sleep(duration_ms / 1000)
        finally:
            running.remove(self)
        return SampleCallsResponse(
            seconds=clock() - began,
            keys=_busiest(self._keys),
            prefixes=_busiest(self._prefixes),
            clients=_busiest(self._clients),
        )

    def count(
        self, calls: Sequence[Call], reference: str, caller: Caller | None
    ) -> dict[int, AddBytes]:
        """Count some of the calls, and return their IDs. `reference` is their default namespace."""
        counted, client = dict[int, AddBytes](), ""
        for call, chance in zip(
            calls, memoryview(os.urandom(4 * len(calls))).cast("I"), strict=True
        ):
            weight = 1 << (self._counted_keys // KEYS_PER_HALVING)
            if chance % weight == 0:
                client = client or client_name(caller)
                counted[call.id] = self._add(call, self._namespace(call, reference), client, weight)
        return counted

    def follow(
        self, calls: Sequence[Call], reference: str, caller: Caller | None, emit: Emit
    ) -> Emit:
        """Like `count`. Returns an `emit` that also counts the replies."""
        counted = self.count(calls, reference, caller)

        def add_reply(reply: Reply) -> None:
            if add_bytes := counted.pop(reply.id, None):
                add_bytes(reply.ByteSize())

        return observed(emit, add_reply) if counted else emit

    def _namespace(self, call: Call, reference: str) -> str:
        request = getattr(call, call.WhichOneof("request") or "get")
        name = getattr(request, "namespace", "") or reference
        with suppress(NamespaceNotFound):
            name = self._name_in(name)
        return name[: limits.MAX_NAMESPACE_NAME_CHARACTERS]

    def _add(self, call: Call, namespace: str, client: str, weight: int) -> AddBytes:
        """Count the call once in each of its rows. Its keys share its bytes equally."""
        subjects = islice(subjects_of_call(call), limits.MAX_TRANSACTION_OPERATIONS)
        keys = {one.keys[:MAX_NAME_BYTES]: one.prefix[:MAX_NAME_BYTES] for one in subjects}
        self._counted_keys += len(keys) or 1
        shares = [(self._clients["", client.encode()], 1.0)]
        shares += [(self._keys[namespace, key], 1 / len(keys)) for key in keys]
        for prefix, count in Counter(keys.values()).items():
            shares.append((self._prefixes[namespace, prefix], count / len(keys)))
        for row, _ in shares:
            row.calls += weight
            row.calls_by_client[client] = row.calls_by_client.get(client, 0) + weight

        def add_bytes(size_bytes: int) -> None:
            for row, share in shares:
                row.size_bytes += size_bytes * weight * share

        add_bytes(call.ByteSize())
        return add_bytes


def _busiest(table: _Table) -> list[Traffic]:
    names = nlargest(_ROWS, table, key=lambda name: table[name].calls)
    names += nlargest(_ROWS, table, key=lambda name: table[name].size_bytes)
    return [_traffic(*name, table[name]) for name in dict.fromkeys(names)]


def _traffic(namespace: str, name: bytes, row: _Row) -> Traffic:
    [(client, calls)] = Counter(row.calls_by_client).most_common(1)
    return Traffic(
        namespace=namespace,
        name=name,
        calls=row.calls,
        size_bytes=round(row.size_bytes),
        main_client=client,
        main_client_calls=calls,
    )
