"""A channel that sends a token with each RPC."""

from collections.abc import Callable, Iterable
from functools import partialmethod
from typing import Any, Self

import grpc.aio

from kvorum._base.security.connection import Security
from kvorum.errors import InvalidToken


class TokenChannel:
    """Wraps a channel. An interceptor would add a task and a queue to each stream."""

    def __init__(
        self,
        channel: grpc.aio.Channel,
        security: Security,
        connect: Callable[[Security], grpc.aio.Channel],
    ) -> None:
        self._channel, self._security, self._connect = channel, security, connect
        self._spare: grpc.aio.Channel | None = None
        """Lets RPCs fail as UNAVAILABLE while a token file is unusable, so that callers try again.
        gRPC would never free a plugin that is passed to a single call, which prevents forks."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self, grace: float | None = None) -> None:
        for channel in filter(None, (self._spare, self._channel)):
            await channel.close(grace)

    def _method(self, kind: str, *arguments: Any, **options: Any) -> Callable[..., Any]:
        def start(*request: Any, metadata: Iterable[Any] | None = None, **others: Any) -> Any:
            channel = self._channel
            try:
                metadata = (*(metadata or ()), *self._security.metadata())
            except InvalidToken:
                channel = self._spare = self._spare or self._connect(self._security.with_plugin())
            rpc = getattr(channel, kind)(*arguments, **options)
            return rpc(*request, metadata=metadata, **others)

        return start

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")
