"""The page "Namespaces", the switch, and the choice of a partition. They only read."""

import re
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from kvorum import limits
from kvorum._programs.console.context import NAVIGATION, console_of, render, section_of, url_in
from kvorum._programs.console.pages.addresses import key_in
from kvorum._programs.monitoring import placement
from kvorum._programs.monitoring.placement import Health

NAME: Final = re.compile(
    rf"[a-z0-9][a-z0-9_-]{{0,{limits.MAX_NAMESPACE_NAME_CHARACTERS - 1}}}"
    r"(?:/(?:0|[1-9][0-9]{0,3}))?"
)
"""A namespace or a partition."""

_TONES: Final = {
    Health.HEALTHY: "good",
    Health.MOVING: "info",
    Health.TOO_FEW_REPLICAS: "warn",
    Health.NO_LEADER: "bad",
}


async def show_all(request: Request) -> Response:
    overview = console_of(request).namespaces.overview
    loads = placement.loads(overview) if overview else {}
    return render(
        request,
        "namespaces.html",
        overview=overview,
        loads=loads,
        placement=placement,
        tones=_TONES,
    )


async def show_placement(request: Request) -> Response:
    """The groups of the namespace in the address."""
    console = console_of(request)
    namespace = console.namespaces.find(console.namespace)
    if namespace is None:
        raise HTTPException(404, "The namespace does not exist, or you have no permission in it.")
    return render(
        request,
        "namespace.html",
        namespace=namespace,
        overview=console.namespaces.overview,
        placement=placement,
        tones=_TONES,
    )


async def switch(request: Request) -> Response:
    """Lead to a page in another namespace: with `key`, in the partition of this key."""
    query = request.query_params
    name, path = query.get("to", ""), dict(NAVIGATION).get(query.get("page", ""), "/keys")
    if not NAME.fullmatch(name):
        raise HTTPException(400, "The parameter to must be the name of a namespace.")
    if "key" in query:
        namespace = await console_of(request).kv.namespaces.get(name)
        name = placement.group_of(key_in(query), namespace).name
    return RedirectResponse(url_in(name, path), 303)


async def choose_partition(request: Request) -> Response:
    """What a page shows instead if it needs one partition."""
    console = console_of(request)
    name = console.namespace.partition("/")[0]
    namespace = console.namespaces.find(name) or await console.kv.namespaces.get(name)
    path = request.scope["path"].removeprefix(request.scope["root_path"])
    query = f"?{request.url.query}" if request.url.query else ""
    return render(
        request,
        "partitions.html",
        section=section_of(request) or "Keys",
        namespace=namespace,
        links=[(group.name, url_in(group.name, path) + query) for group in namespace.groups],
    )


routes = [
    Route("/namespaces", show_all),
    Route("/namespaces/placement", show_placement),
    Route("/switch", switch),
]
