"""Responses that a middleware sends instead of the application, and the headers of others."""

import re
from collections.abc import Iterator
from copy import copy
from http.client import responses as PHRASES  # noqa: N812 - a constant
from typing import Any, Final

from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import HTTPConnection
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from starlette.websockets import WebSocketClose

from kvorum.errors import InvalidArgument

RETRY_SECONDS: Final = 1
"""The `Retry-After` of a response when the store is unavailable."""

TRY_AGAIN_LATER: Final = 1013
"""The close code of a WebSocket. If it was not accepted yet, the server answers with the status
403."""


_DIRECTIVE: Final = re.compile(r'(?:[^,"]|"[^"]*")+')
_FOR_SHARED_CACHES: Final = ("public", "s-maxage", "private")
"""Directives of Cache-Control. `private` can name single headers, and then allows the others."""
_HEADERS_FOR_SHARED_CACHES: Final = ("-cache-control", "surrogate-control", "x-accel-expires")
"""The endings of headers that a CDN or nginx obeys instead of Cache-Control."""


class RequestRefused(HTTPException):
    """A dependency has refused a request. Has the status and the headers of `response`."""

    def __init__(self, response: Response) -> None:
        headers = {
            name: value
            for name, value in response.headers.items()
            if not name.startswith("content-")
        }
        super().__init__(response.status_code, PHRASES.get(response.status_code, ""), headers)
        self.response = response


def refusal_response(connection: HTTPConnection, error: Exception) -> Response:
    """The handler of `RequestRefused`, which sends the response that a middleware would send."""
    if not isinstance(error, RequestRefused):
        raise error
    return error.response


def check_given(name: str, given: object, kind: type) -> None:
    """Raise `InvalidArgument` unless this is the pattern or a function that returns it."""
    if not isinstance(given, kind) and not callable(given):
        raise InvalidArgument(
            f"{name} must be a {kind.__name__} of kvorum.patterns, or a function of the connection "
            f"that returns one, not {given.__class__.__module__}.{given.__class__.__name__}"
        )


def service_unavailable(connection: HTTPConnection, error: Exception) -> Response:
    """A response with the status 503. Also a handler for errors of the store.

    for kind in STORE_IS_AWAY:
        app.add_exception_handler(kind, service_unavailable)
    """
    detail = {"title": "Service Unavailable", "status": 503}
    return JSONResponse(
        detail,
        503,
        {"Retry-After": str(RETRY_SECONDS), "Cache-Control": "no-store"},
        "application/problem+json",
    )


async def respond(
    response: Response, app: ASGIApp, scope: Scope, receive: Receive, send: Send
) -> None:
    """Send the response instead of the application.

    If the application has a CORSMiddleware, the response gets its headers. Without them, a browser
    reports a network error to scripts of other origins, and not the status.
    """
    if scope["type"] == "websocket":
        await WebSocketClose(TRY_AGAIN_LATER)(scope, receive, send)
        return
    answer: ASGIApp = response
    cors = next((one for one in layers_of(app) if isinstance(one, CORSMiddleware)), None)
    if cors is not None:
        answer = copy(cors)
        answer.app = response
    await answer(scope, receive, send)


def headers_of(message: Message) -> MutableHeaders | None:
    """The headers of a response that begins with this message; None for any other message."""
    if message["type"] not in ("http.response.start", "websocket.accept"):
        return None
    message.setdefault("headers", [])  # optional in the ASGI specification
    return MutableHeaders(scope=message)


def make_private(headers: MutableHeaders) -> None:
    """Forbid shared caches to store a response. The directives for the browser stay."""
    given = map(str.strip, _DIRECTIVE.findall(",".join(headers.getlist("Cache-Control"))))
    directives = [one for one in given if one] or ["no-store"]
    kept = [one for one in directives if one.partition("=")[0].lower() not in _FOR_SHARED_CACHES]
    headers["Cache-Control"] = ", ".join(kept if kept == ["no-store"] else ["private", *kept])
    for name in {name for name in headers if name.endswith(_HEADERS_FOR_SHARED_CACHES)}:
        del headers[name]


def layers_of(app: Any) -> Iterator[Any]:
    """Yield an application and its middlewares.

    Each middleware has the next application as `app`. Starlette has the first one as
    `middleware_stack`.
    """
    while app is not None:
        yield app
        app = getattr(app, "middleware_stack", None) or getattr(app, "app", None)
