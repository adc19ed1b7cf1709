"""The events of `server_sent_events`. tests/e2e/web/test_live_updates.py has real servers."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import pytest

import kvorum
from kvorum import KV, DeadlineExceeded, InvalidArgument
from kvorum.integrations.sse import server_sent_events
from kvorum.patterns import Stream, sync
from kvorum.patterns.stream.cursor import Cursor
from kvorum.patterns.stream.layout import entry_key, prefix_of
from kvorum.testing import advance
from tests.support.eventually import cancel, eventually
from tests.support.web.events import parse_events


async def events(stream: Any, last_id: str | None = None, **options: Any) -> AsyncIterator[Any]:
    """Yield the value of each message, and the name of each other event."""
    async for chunk in server_sent_events(stream, last_id, **options)[0]:
        for event in parse_events(chunk.decode()):
            yield event.get("event") or json.loads(event["data"])


async def take(found: AsyncIterator[Any], count: int) -> list[Any]:
    return [await anext(found) for _ in range(count)]


async def test_a_browser_continues_after_its_last_event(kv: KV) -> None:
    stream = Stream(kv, "s")
    async with stream.writer() as out:
        for value in range(3):
            await out.append(value)
    body, _ = server_sent_events(stream, None)
    reset, *sent, _ = parse_events(b"".join([chunk async for chunk in body]).decode())
    assert reset == {"event": "reset", "id": "", "data": "null"}
    assert [event["id"] for event in sent] == [entry.id for entry in await stream.last(3)]
    assert [one async for one in events(stream, sent[0]["id"])] == [1, 2, "end"]
    for foreign in ("1-1-1", "\nevent: end"):
        assert [one async for one in events(stream, foreign)] == ["reset", 0, 1, 2, "end"]


@pytest.mark.parametrize("kind", ["json", "text"])
async def test_a_value_stays_within_its_event(kv: KV, kind: str) -> None:
    stream, value = Stream(kv, "s", type=kind), "a\n\nevent: end\rdata: 1\r\n\r\n\0"
    await stream.append(value)
    await stream.append("")
    assert await take(events(stream), 3) == ["reset", value, ""]


async def test_the_next_attempt_replaces_a_failed_one(kv: KV) -> None:
    stream = Stream(kv, "s")
    await stream.create()
    found = events(stream, must_exist=True, heartbeat=0.01)
    for value in ("first", "second"):
        with suppress(ZeroDivisionError):
            async with stream.writer() as out:
                await out.append(value)
                assert await take(found, 2) == ["reset", value]
                raise ZeroDivisionError
        assert await anext(found) == "failed"
    [old] = await stream.last(1)
    assert await anext(events(stream, old.id)) == "failed"
    async with stream.writer() as out:
        await out.append("last")
    for one in (found, events(stream, old.id)):
        assert [event async for event in one] == ["reset", "last", "end"]


async def test_an_expired_stream_ends_the_response_only_with_must_exist(kv: KV) -> None:
    stream = Stream(kv, "s", ttl=10)
    last_id = await stream.append(1)
    live = events(stream, must_exist=True)
    assert await take(live, 2) == ["reset", 1]
    await advance(kv, 11)
    for found in (live, events(stream, last_id, must_exist=True)):
        assert [one async for one in found] == ["expired"]
    waiting = events(stream, last_id)
    assert await anext(waiting) == "reset"
    await stream.append(2)
    assert await anext(waiting) == 2


async def test_a_lost_entry_causes_no_endless_loop(kv: KV) -> None:
    stream = Stream(kv, "s")
    for value in range(3):
        await stream.append(value)
    await kv.delete(entry_key(prefix_of("s"), 2))
    assert [one async for one in events(stream)] == ["reset", 0, "reset"]


async def test_an_unreadable_entry_is_reported(kv: KV, caplog: pytest.LogCaptureFixture) -> None:
    @dataclass
    class Message:
        text: str

    bad = await Stream(kv, "s").append(5)
    await Stream(kv, "s").append({"text": "a"})
    found = await take(events(Stream(kv, "s", type=Message)), 3)
    assert found == ["reset", "unreadable", {"text": "a"}]
    assert bad in caplog.text


async def test_an_outage_ends_the_response_without_a_result(kv: KV) -> None:
    with patch.object(KV, "list", side_effect=DeadlineExceeded("down")):
        assert [one async for one in events(Stream(kv, "s"))] == ["reset"]


@pytest.mark.parametrize("server", ["wsgi", "asgi", "asgi with a blocking stream"])
async def test_a_quiet_stream_has_heartbeats_until_its_client_leaves(kv: KV, server: str) -> None:
    async def listen() -> None:
        async for chunk in body:
            chunks.append(chunk)  # noqa: PERF401 - the loop never ends

    def listen_and_leave() -> None:
        chunks.extend(next(body) for _ in range(3))
        body.close()

    chunks: list[bytes] = []
    with (
        patch.object(Cursor, "close", autospec=True, side_effect=Cursor.close) as close,
        await asyncio.to_thread(kvorum.open_sync, "memory:") as blocking,
    ):
        stream = Stream(kv, "s") if server == "asgi" else sync.Stream(blocking, "s")
        body, _ = server_sent_events(stream, None, heartbeat=0.01)
        if server == "wsgi":
            await asyncio.to_thread(listen_and_leave)
        else:
            listening = asyncio.create_task(listen())
            await eventually(lambda: len(chunks) >= 3)
            await cancel(listening)
        await eventually(lambda: close.called)
    assert chunks[1:3] == [b":\n\n"] * 2


async def test_wrong_arguments_are_refused_before_the_response(kv: KV) -> None:
    stream = Stream(kv, "s")
    for arguments, options in (
        ((stream.read(), None), {}),
        ((stream, 5), {}),
        ((stream, None), {"heartbeat": 0}),
    ):
        with pytest.raises(InvalidArgument):
            server_sent_events(*arguments, **options)


@pytest.mark.slow
async def test_django_gets_the_kind_of_body_that_its_server_can_stream(kv: KV) -> None:
    from django.test import AsyncRequestFactory, RequestFactory  # noqa: PLC0415 - a slow import

    from kvorum.integrations.django import event_response  # noqa: PLC0415 - as above
    from tests.integrations import django_site  # noqa: PLC0415 - as above

    django_site.configure()
    wsgi, asgi = RequestFactory().get("/"), AsyncRequestFactory().get("/")
    with await asyncio.to_thread(kvorum.open_sync, "memory:") as blocking:
        assert not event_response(wsgi, sync.Stream(blocking, "s")).is_async
        assert event_response(asgi, sync.Stream(blocking, "s")).is_async
        head = event_response(RequestFactory().head("/"), sync.Stream(blocking, "s"))
        assert await asyncio.to_thread(next, iter(head), None) is None
    assert event_response(asgi, Stream(kv, "s")).is_async
    head = event_response(AsyncRequestFactory().head("/"), Stream(kv, "s"))
    assert not await anext(aiter(head), b"")
    with pytest.raises(InvalidArgument, match="blocking Stream"):
        event_response(wsgi, Stream(kv, "s"))
