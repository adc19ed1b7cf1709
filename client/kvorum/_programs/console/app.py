"""The ASGI application: the routes of all pages behind the gate, and errors as pages."""

import re
from contextlib import ExitStack
from dataclasses import replace
from http import HTTPStatus
from typing import Final

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, PlainTextResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from kvorum import errors
from kvorum._programs.advice import for_pages
from kvorum._programs.console.context import (
    CURRENT_LIST,
    CURRENT_NAMESPACE,
    CURRENT_NAMESPACE_ID,
    TEMPLATES,
    Console,
    render,
    section_of,
)
from kvorum._programs.console.gate import STATIC_PATH, Gate, Secrets, is_static
from kvorum._programs.console.pages import (
    changes,
    cluster,
    flags,
    keys,
    locks,
    namespaces,
    queues,
    record,
    streams,
)

PAGES: Final = (cluster, namespaces, keys, record, changes, flags, queues, streams, locks)

_NAMESPACE: Final = re.compile(rf"/ns/({namespaces.NAME.pattern})(?=/|\Z)")
_LIST: Final = re.compile(
    rf"(?:{_NAMESPACE.pattern})?/(?:keys|changes|streams/stream)(?:\?[!-~]*)?"
)


def create_app(console: Console, secret: Secrets, host: str = "127.0.0.1") -> ASGIApp:
    """Return the application. `host` is the name or address at which the server listens.

    `console.kv` is the namespace `default`.
    """
    routed = Starlette(
        routes=[
            *(route for page in PAGES for route in page.routes),
            Route("/health", _health),
            Mount(STATIC_PATH, StaticFiles(packages=[("kvorum._programs.console", "static")])),
        ],
        exception_handlers={
            errors.KvorumError: _error_page,
            HTTPException: _error_page,
            ClientDisconnect: _error_page,
            Exception: _error_page,  # Starlette raises it again, and uvicorn logs it
        },
    )

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        here, root = console, ""
        if match := _NAMESPACE.match(scope["path"]):
            root = match[0]
            here = replace(console, kv=console.kv.namespace(match[1]), namespace=match[1])
        scope = {**scope, "root_path": root, "console": here}
        with ExitStack() as stack:
            stack.callback(CURRENT_NAMESPACE.reset, CURRENT_NAMESPACE.set(here.namespace))
            if scope["path"].startswith(f"{root}/record"):
                stack.callback(CURRENT_LIST.reset, CURRENT_LIST.set(_list_of(Request(scope))))
            try:
                found = await console.namespaces.id_of(
                    console.kv, here.namespace, is_for_change=scope["method"] == "POST"
                )
            except errors.KvorumError as error:
                await (await _error_page(Request(scope), error))(scope, receive, send)
                return
            stack.callback(CURRENT_NAMESPACE_ID.reset, CURRENT_NAMESPACE_ID.set(found))
            await routed(scope, receive, send)

    # The gate is outside of Starlette, so that the page for a crash gets its headers too.
    return Gate(app, host=host, secret=secret, read_only=console.read_only, refuse=_refusal)


def _list_of(request: Request) -> str:
    """Return the address of the list from which the user has come, or "". It is in the console."""
    came_from = request.headers.get("referer", "").removeprefix(f"http://{request.url.netloc}")
    address = request.query_params.get("back", came_from)
    return address if _LIST.fullmatch(address) else ""


async def _health(request: Request) -> Response:
    """The banner about an outage, which every page refreshes."""
    return render(request, "health.html")


def _refusal(status: int, title: str, detail: str) -> Response:
    """The page for a request that the gate refuses. It reveals nothing about the store."""
    page = TEMPLATES.get_template("refusal.html").render(code=status, title=title, detail=detail)
    return HTMLResponse(page, status)


async def _error_page(request: Request, error: Exception) -> Response:
    status, title, advice = _classify(error)
    if is_static(request.scope):  # the gate has not asked for the cookie
        return PlainTextResponse(title, status)
    if request.method != "POST" and isinstance(error, errors.CrossPartition):
        return await namespaces.choose_partition(request)
    if request.method == "POST" and not isinstance(error, HTTPException):
        advice = _outcome(request, error) + ("" if status == 503 else f" {advice}")
    return render(
        request,
        "error.html",
        status=status,
        code=status,
        section=section_of(request),
        title=title,
        detail=for_pages(error) if isinstance(error, errors.KvorumError) else "",
        advice=advice,
    )


def _outcome(request: Request, error: Exception) -> str:
    """Say whether a form that has failed has changed data."""
    if getattr(request.state, "has_steps", False):
        return "A part of the change may have been applied. Check this first."
    if isinstance(error, errors.KvorumError) and not error.maybe_applied:
        return "Nothing was changed."
    return "The change may have been applied. Check this first."


def _classify(error: Exception) -> tuple[int, str, str]:
    """Return the status code, the title and the advice for an error."""
    match error:
        case HTTPException(status_code=status, detail=detail):
            phrase = HTTPStatus(status).phrase
            return status, phrase.capitalize(), "" if detail == phrase else detail
        case errors.PermissionDenied():
            advice = "The console has the permissions of the user who has started it."
            return 403, "No permission", advice
        case errors.Unauthenticated():
            advice = "Start the console with a valid token in KVORUM_TOKEN or KVORUM_TOKEN_FILE."
            return 403, "The cluster refuses the credentials", advice
        case errors.Unavailable() | errors.DeadlineExceeded() | errors.OutcomeUnknown():
            return 503, "The store does not answer", "This page loads when the store is back."
        case errors.QuotaExceeded():
            return 507, "The store is full", ""
        case errors.Conflict():
            return 409, "The data has changed in the meantime", ""
        case errors.UnknownFlag() | errors.NamespaceNotFound():
            return 404, "Not found", ""
        case errors.InvalidArgument() | errors.OperationFailed() | errors.DecodeError():
            return 400, "This is not possible", ""
        case errors.KvorumError():
            return 500, "The store reports an error", ""
        case _:
            return 500, "The console has failed", "Its terminal shows the cause."
