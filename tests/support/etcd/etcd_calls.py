"""Calls the services of the etcd gateway without a transport."""

from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

from google.protobuf.message import Message

from kvorum import KV
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.methods import METHODS, Stream, Unary


def _method(name: str) -> Unary | Stream:
    return next(method for path, method in METHODS.items() if path.endswith(f"/{name}"))


async def call(kv: KV, name: str, /, **fields: Any) -> Any:
    """Call a method such as "Range" with the fields of its request."""
    method = _method(name)
    assert isinstance(method, Unary)
    return await method(method.request(**fields), Caller(kv))


def stream(kv: KV, name: str, *requests: Message) -> AsyncGenerator[Any]:
    """Call a method such as "Observe" with a stream that ends after these requests."""

    async def sent() -> AsyncIterator[Message]:
        for request in requests:
            yield request

    method = _method(name)
    assert isinstance(method, Stream)
    return method(sent(), Caller(kv))
