"""A channel that sends a token with each RPC."""

from collections.abc import Callable, Iterable
from functools import partialmethod
from typing import Any, Self

import grpc.aio

from kvorum.errors import InvalidToken
from kvorum.security.connection import Security


class TokenChannel:
    """Wraps a channel. An interceptor would add a task and a queue to each stream."""

    def __init__(self, channel: grpc.aio.Channel, security: Security) -> None:
        self._channel, self._security = channel, security

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()

    def _method(self, kind: str, *arguments: Any, **options: Any) -> Callable[..., Any]:
        rpc = getattr(self._channel, kind)(*arguments, **options)

        def start(*request: Any, metadata: Iterable[Any] | None = None, **others: Any) -> Any:
            try:
                metadata = (*(metadata or ()), *self._security.metadata())
            except InvalidToken:  # The RPC must fail like others, so that its caller tries again.
                others["credentials"] = self._security.plugin()
            return rpc(*request, metadata=metadata, **others)

        return start

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")
