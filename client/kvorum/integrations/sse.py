"""Sends a stream to a browser as server-sent events, with any web framework.

    body, headers = server_sent_events(stream, request.headers.get("Last-Event-ID"))
    return StreamingResponse(body, headers=headers)

docs/reference/patterns/stream.md lists the events. The package for Node.js sends the same ones.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from contextlib import aclosing, suppress
from typing import Any, Final, cast, overload

from kvorum import toolkit
from kvorum.codecs import codec_of, encode_value
from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.errors import (
    Closed,
    DecodeError,
    InvalidArgument,
    StreamEnded,
    StreamFailed,
    StreamGap,
    StreamNotFound,
)
from kvorum.integrations import STORE_IS_AWAY
from kvorum.patterns import Stream, StreamEntry, StreamReader, sync
from kvorum.patterns.shared.threads import kv_of
from kvorum.sync import SyncKV

__all__ = ["server_sent_events"]

_HEADERS: Final = {
    "Content-Type": "text/event-stream",
    "Cache-Control": "no-cache, no-transform",
    "X-Accel-Buffering": "no",  # Otherwise nginx collects the events.
    "Content-Encoding": "identity",  # The same for the compression of Django and Flask.
}

_HEARTBEAT: Final = b":\n\n"
_RESET: Final = b"event: reset\nid:\ndata: null\n\n"
_END: Final = b"event: end\ndata: null\n\n"
_FAILED: Final = b"event: failed\ndata: null\n\n"
_EXPIRED: Final = b"event: expired\ndata: null\n\n"

_CHUNK_BYTES: Final = 64 * 1024
_FIRST_PAUSE_SECONDS: Final = 0.25
_JSON: Final = codec_of("json")

_log: Final = logging.getLogger("kvorum.integrations")


@overload
def server_sent_events(
    stream: Stream[Any],
    last_event_id: str | None,
    *,
    must_exist: bool = False,
    heartbeat: Duration = 10,
) -> tuple[AsyncIterator[bytes], dict[str, str]]: ...


@overload
def server_sent_events(
    stream: sync.Stream[Any],
    last_event_id: str | None,
    *,
    must_exist: bool = False,
    heartbeat: Duration = 10,
) -> tuple[Iterator[bytes], dict[str, str]]: ...


def server_sent_events(
    stream: Stream[Any] | sync.Stream[Any],
    last_event_id: str | None,
    *,
    must_exist: bool = False,
    heartbeat: Duration = 10,
) -> tuple[AsyncIterator[bytes] | Iterator[bytes], dict[str, str]]:
    """Return the body and the headers of a response that sends the entries of a stream as JSON.

    Check first that the user may read the stream. In Django, use `event_response` instead.

    Args:
        last_event_id: the header `Last-Event-ID` of the request.
        must_exist: send the event `expired` if the stream does not exist, instead of waiting.
        heartbeat: send a comment after this time without an event. Proxies then keep the
            connection, and a WSGI server notices that the browser has left.
    """
    if not isinstance(stream, Stream | sync.Stream):
        raise InvalidArgument(f"stream must be a Stream, not {type(stream).__name__}")
    if not isinstance(last_event_id, str | None):
        raise InvalidArgument("last_event_id must be the text of the header Last-Event-ID, or None")
    seconds = to_seconds(to_milliseconds("heartbeat", heartbeat))
    chunks = _chunks(toolkit.unwrap(stream), last_event_id, seconds, must_exist=must_exist)
    body = chunks if isinstance(stream, Stream) else _BlockingBody(kv_of(stream), chunks)
    return body, dict(_HEADERS)


class _BlockingBody:
    """The body for a blocking stream. An ASGI server uses `async for`, which needs no thread."""

    def __init__(self, kv: SyncKV, chunks: AsyncGenerator[bytes]) -> None:
        self._kv, self._chunks = kv, chunks
        self._blocking = cast("Generator[bytes]", toolkit.iterate(kv, chunks))

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        return next(self._blocking)

    def close(self) -> None:
        self._blocking.close()

    async def __aiter__(self) -> AsyncIterator[bytes]:
        turn = asyncio.Lock()  # A generator cannot be closed before its cancelled step has ended.

        async def take(_: object) -> bytes | None:
            async with turn:
                return await anext(self._chunks, None)

        async def close(_: object) -> None:
            async with turn:
                await self._chunks.aclose()

        try:
            while (chunk := await asyncio.wrap_future(self._kv.submit(take))) is not None:
                yield chunk
        finally:
            with suppress(Closed):
                self._kv.submit(close)


async def _chunks(
    stream: Stream[Any], after: str | None, heartbeat: float, *, must_exist: bool
) -> AsyncGenerator[bytes]:
    """If this ends without `end` or `expired`, the browser reconnects after a few seconds."""
    try:
        while True:
            yield _HEARTBEAT if after else _RESET  # Servers send the headers with the first chunk.
            try:
                async with aclosing(stream.read(after=after, must_exist=must_exist)) as reader:
                    while True:
                        yield await _next_chunk(reader, heartbeat)
            except StreamFailed:
                yield _FAILED
                pause = min(_FIRST_PAUSE_SECONDS, heartbeat)
                while (info := await stream.info()) is not None and info.status == "failed":
                    await asyncio.sleep(pause)
                    yield _HEARTBEAT
                    pause = min(2 * pause, heartbeat)
            except StreamGap:
                if not after:  # The stream may have lost an entry, so do not read it again at once.
                    yield _RESET
                    return
            after = None
    except StreamEnded:
        yield _END
    except StreamNotFound:
        yield _EXPIRED
    except STORE_IS_AWAY as error:
        _log.warning("a response with server-sent events has ended early: %s", error)


async def _next_chunk(reader: StreamReader[Any], heartbeat: float) -> bytes:
    """Return the events that are ready. One write for each stored entry would be slow."""
    if (entry := await reader.next(heartbeat)) is None:
        return _HEARTBEAT
    chunk = bytearray(_event_of(entry))
    with suppress(StreamEnded, StreamFailed, StreamGap, StreamNotFound):  # The next call raises it.
        while len(chunk) < _CHUNK_BYTES and (entry := await reader.next(0)) is not None:
            chunk += _event_of(entry)
    return bytes(chunk)


def _event_of(entry: StreamEntry[Any]) -> bytes:
    try:
        value = entry.value
    except DecodeError as error:
        _log.warning("a browser gets the event `unreadable`: %s", error)
        return b"event: unreadable\nid: %b\ndata: null\n\n" % entry.id.encode()
    # In JSON, a line break can only be white space. Here, it would begin a field or an event.
    data = encode_value(value, _JSON, entry.id).translate(None, b"\r\n")
    return b"id: %b\ndata: %b\n\n" % (entry.id.encode(), data)
