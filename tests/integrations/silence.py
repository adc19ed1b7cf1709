"""An outage in which calls time out, without a test that has to wait for the timeouts."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from kvorum import KV, DeadlineExceeded, SyncKV
from kvorum.integrations._circuit_breaker import PROBE_SECONDS
from kvorum.toolkit import async_store
from kvorumpb.v1.kv_pb2 import Call, Reply


class Silence:
    """The calls of a store that does not answer. Only probes wait for the end of the outage."""

    def __init__(self, send: Any) -> None:
        self.timeouts = 0
        """The number of calls that would have waited for their timeout."""
        self.seconds = 0.0
        """The sum of these timeouts."""
        self.has_ended = False
        self._send = send

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        if timeout_seconds != PROBE_SECONDS:
            self.timeouts += 1
            self.seconds += timeout_seconds
            raise DeadlineExceeded("no answer", maybe_applied=False)
        while not self.has_ended:  # noqa: ASYNC110 - another thread may end the outage
            await asyncio.sleep(0.001)
        reply: Reply = await self._send(call, timeout_seconds=timeout_seconds)
        return reply


@contextmanager
def silent(store: KV | SyncKV) -> Iterator[Silence]:
    kv = async_store(store) if isinstance(store, SyncKV) else store
    silence = Silence(kv._backend.call)
    try:
        with patch.object(kv._backend, "call", silence.call):
            yield silence
    finally:
        silence.has_ended = True
