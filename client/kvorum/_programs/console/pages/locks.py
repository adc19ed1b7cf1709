"""The page "Locks": the callers of locks, semaphores and elections. It only reads."""

from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvorum._base.task_groups import gather_or_cancel
from kvorum._programs.console import text
from kvorum._programs.console.context import console_of, render
from kvorum.entry import UpTo
from kvorum.errors import PermissionDenied
from kvorum.patterns import LineKind, LinePage, list_lines, read_line

LINES: Final = 50
"""How many locks, semaphores and elections one page shows of each kind."""

_KINDS: Final[tuple[LineKind, ...]] = ("lock", "semaphore", "election")


async def show_all(request: Request) -> Response:
    kinds = [_kind(request)] if "kind" in request.query_params else _KINDS
    prefix, cursor = _text(request, "prefix"), request.query_params.get("cursor")
    kv = console_of(request).kv

    async def read(kind: LineKind) -> LinePage | None:
        try:
            return await list_lines(kv, kind, prefix=prefix, limit=UpTo(LINES), cursor=cursor)
        except PermissionDenied:
            return None

    pages = dict(zip(kinds, await gather_or_cancel(map(read, kinds)), strict=True))
    return render(request, "locks.html", pages=pages, prefix=prefix)


async def show_line(request: Request) -> Response:
    kind, name = _kind(request), _text(request, "name")
    if not name:
        raise HTTPException(400, "The address lacks the name.")
    line = await read_line(console_of(request).kv, kind, name)
    return render(request, "lock.html", kind=kind, name=name, line=line)


def _kind(request: Request) -> LineKind:
    for kind in _KINDS:
        if kind == request.query_params.get("kind"):
            return kind
    raise HTTPException(400, "The kind must be lock, semaphore or election.")


def _text(request: Request, parameter: str) -> str:
    return text.parse_name(request.query_params.get(parameter, "").strip())


routes = [Route("/locks", show_all), Route("/locks/line", show_line)]
