"""`event_response`: sends a stream as server-sent events, under WSGI and under ASGI."""

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

from kvorum.durations import Duration
from kvorum.errors import InvalidArgument
from kvorum.integrations.sse import server_sent_events
from kvorum.patterns import Stream, sync

if TYPE_CHECKING:
    from django.http import HttpRequest, StreamingHttpResponse


def event_response(
    request: HttpRequest,
    stream: sync.Stream[Any] | Stream[Any],
    *,
    must_exist: bool = False,
    heartbeat: Duration = 10,
) -> StreamingHttpResponse:
    """Return a response with the events of `server_sent_events`, which explains the options.

    Django sends nothing before the end of a body that does not match its server: WSGI needs a
    blocking iterator, and ASGI an asynchronous one. This function chooses the right one.
    """
    from django.http import StreamingHttpResponse  # noqa: PLC0415 - it imports Django's models

    # A request of Django REST framework wraps that of Django, and passes on its attributes.
    is_asgi = hasattr(request, "scope")
    if isinstance(stream, Stream) and not is_asgi:
        raise InvalidArgument(
            "a WSGI server needs the blocking Stream: import it from kvorum.patterns.sync"
        )
    last_event_id = request.headers.get("Last-Event-ID")
    body: Any
    body, headers = server_sent_events(
        stream, last_event_id, must_exist=must_exist, heartbeat=heartbeat
    )
    if request.method == "HEAD":  # An endless body would block a thread or the connection.
        body = _nothing() if is_asgi else ()
    return StreamingHttpResponse(aiter(body) if is_asgi else body, headers=headers)


async def _nothing() -> AsyncIterator[bytes]:
    yield b""
