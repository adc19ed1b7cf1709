"""Simulates a program that cannot reach the store, while other programs still can."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from kvorum import KV, KvorumError, ResultForgotten, Unavailable
from kvorumpb.v1.kv_pb2 import Call, Reply


class Connection:
    """The calls of a store, which a test can let fail. Watches are not affected."""

    def __init__(self, send: Any) -> None:
        self.is_down = False
        self.refused = 0
        """The number of calls that failed because `is_down` was true."""
        self.delay_seconds = 0.0
        """The delay before each call is sent."""
        self.lost_answers = 0
        """The number of next calls that are executed, but whose answers are lost."""
        self._send = send

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        if self.is_down:
            self.refused += 1
            raise Unavailable("the test has ended the connection")
        await asyncio.sleep(self.delay_seconds)
        reply: Reply = await self._send(call, timeout_seconds=timeout_seconds)
        if self.lost_answers:
            self.lost_answers -= 1
            error: KvorumError = ResultForgotten("the answer was lost")
            raise error
        return reply


def connect(kv: KV) -> tuple[KV, Connection]:
    """Return a copy of the store for another program, and its connection."""
    other = kv.namespace(kv.namespace_name)
    connection = Connection(kv._backend.call)
    other._backend.call = connection.call
    return other, connection


@contextmanager
def unreachable_target() -> Iterator[str]:
    """A cluster that refuses connections."""
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        yield f"kvorum://127.0.0.1:{refusing.getsockname()[1]}"
