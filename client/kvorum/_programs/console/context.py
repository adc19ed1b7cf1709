"""What a page needs: the store, templates, forms and redirects.

    async def switch(request: Request) -> Response:
        form = await form_of(request)
        await console_of(request).kv.put(form["key"], True)
        return redirect(request, url("/keys", prefix="a:"), "The key was saved.")

A page does not have to catch `KvorumError`: the application shows it as a page.

The namespace is the beginning of the path, as in /ns/shop/keys and /ns/cache/3/keys, so each tab
keeps its own. A path without it is in `default`. Every address of a page must come from `url`, or a
form would write to `default`.

A namespace can be dropped and created again while a page is open, and its revisions then repeat.
Every form that posts therefore includes namespace_field.html, and `form_of` checks this field.

The pages of a record remember the list from which the user has opened it. `url` adds this list to
each of their addresses as the parameter `back`, so no link, form or redirect can lose it.
"""

from collections import deque
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import quote, urlencode

import jinja2
from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from kvorum import KV
from kvorum._programs.console import formats, text
from kvorum._programs.console.monitor import Banner, Monitor
from kvorum._programs.console.namespace_list import DEFAULT, NamespaceList

MAX_FORM_BYTES: Final = 8 * 1024 * 1024
MAX_FORM_FIELDS: Final = 1_000
"""A parsed field needs a hundred times the memory of its shortest text."""

REFRESH_HEADER: Final = "Kvorum-Refresh"
"""console.js sends this header when it refreshes a part of a page."""

NAVIGATION: Final = (
    ("Cluster", "/"),
    ("Namespaces", "/namespaces"),
    ("Keys", "/keys"),
    ("Changes", "/changes"),
    ("Flags", "/flags"),
    ("Queues", "/queues"),
    ("Streams", "/streams"),
    ("Locks", "/locks"),
)

NAMESPACE_REPLACED: Final = "The namespace was dropped and created again in the meantime."

Tone = Literal["good", "info", "warn", "bad"]

CURRENT_NAMESPACE: Final = ContextVar("namespace", default=DEFAULT)
"""The namespace of the request that this task answers."""
CURRENT_NAMESPACE_ID: Final = ContextVar("namespace_id", default=0)
"""The ID that this name had before the request has read anything. 0 for `default`."""
CURRENT_LIST: Final = ContextVar("list", default="")
"""The address of the list from which the user has opened the record of this request, or ""."""


class Link(NamedTuple):
    text: str
    address: str


class Message(NamedTuple):
    """The result of a form."""

    tone: Tone
    text: str
    link: Link | None


@dataclass(frozen=True, slots=True)
class Console:
    """The state that all pages share. A request gets a copy with its `kv` and `namespace`."""

    kv: KV
    target: str
    """The target of `kv`, for people."""
    monitor: Monitor | None = None
    """None if the store is not a cluster."""
    read_only: bool = False
    messages: deque[Message] = field(default_factory=lambda: deque(maxlen=5))
    """The results of forms, until the next page shows them. A console has only one user."""
    previous_pages: dict[str, str] = field(default_factory=dict)
    """For the address of a page of a list, that of the page which has offered it as the next."""
    namespace: str = DEFAULT
    """The namespace or partition of `kv`."""
    namespaces: NamespaceList = field(default_factory=NamespaceList)

    @property
    def choices(self) -> list[str]:
        """The names in the menu with which the user switches to another namespace."""
        return self.namespaces.choices(self.namespace)

    @property
    def option(self) -> str:
        """What a command needs to use the same namespace."""
        return "" if self.namespace == DEFAULT else f" --namespace {self.namespace}"

    @property
    def banner(self) -> Banner | None:
        """The warning that each page shows about the cluster or this namespace, if any.

        The leader of `default` does not matter in other namespaces.
        """
        monitor = self.monitor
        if monitor is not None and self.namespace != DEFAULT and monitor.survey.answers:
            return self.namespaces.banner(self.namespace)
        return None if monitor is None else monitor.banner


class Form(QueryParams):
    """The fields of a form. A missing field is an error of the request."""

    def __getitem__(self, name: str) -> str:
        if name not in self.keys():
            raise HTTPException(400, f"The form lacks the field {name}.")
        return super().__getitem__(name)

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self.keys() else default


def console_of(request: Request) -> Console:
    console: Console = request.scope["console"]
    return console


async def form_of(request: Request) -> Form:
    """Return the fields of a POST request. Refuses a form of an earlier namespace."""
    form = await read_form(request)
    if is_of_earlier_namespace(form):
        raise HTTPException(409, f"Nothing was changed. {NAMESPACE_REPLACED} Open the page again.")
    return form


async def read_form(request: Request) -> Form:
    """Like `form_of`, but the caller checks the namespace. Line breaks in fields are CR LF."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > MAX_FORM_BYTES:
            raise HTTPException(413, f"A form can have at most {formats.size(MAX_FORM_BYTES)}.")
    if body.count(b"&") >= MAX_FORM_FIELDS:
        raise HTTPException(413, f"A form can have at most {MAX_FORM_FIELDS:,} fields.")
    return Form(bytes(body))


def begin_steps(request: Request) -> None:
    """Note that this form needs several writes, so that an error does not say that it had none."""
    request.state.has_steps = True


def is_of_earlier_namespace(form: Form) -> bool:
    current = str(CURRENT_NAMESPACE_ID.get())
    return bool(form.get("namespace_id", current) != current)


def url(path: str, /, **query: object) -> str:
    """Return the address of a page in the namespace of the request."""
    return url_in(CURRENT_NAMESPACE.get(), path, **query)


def url_in(namespace: str, path: str, /, **query: object) -> str:
    """Return the address of a page. Parameters that are None or empty are left out."""
    if path.startswith("/record"):
        query["back"] = CURRENT_LIST.get()
    path = path if namespace == DEFAULT else f"/ns/{namespace}{path}"
    given = {name: value for name, value in query.items() if value not in (None, "")}
    return f"{path}?{urlencode(given, doseq=True, safe=':/', quote_via=quote)}" if given else path


def section_of(request: Request) -> str:
    """Return the entry of the navigation to which the request belongs, or ""."""
    path = request.scope["path"].removeprefix(request.scope.get("root_path", ""))
    first = "/".join(path.split("/")[:2])
    return next((name for name, address in NAVIGATION if address == first), "")


def render(request: Request, template: str, /, *, status: int = 200, **values: Any) -> Response:
    """Return a page. Templates also get `request`, `read_only`, `url` and the `formats`."""
    console = console_of(request)
    messages = []
    if REFRESH_HEADER not in request.headers:
        messages = list(console.messages)
        console.messages.clear()
    page = TEMPLATES.get_template(template).render(
        request=request, console=console, read_only=console.read_only, messages=messages, **values
    )
    return HTMLResponse(page.encode(errors="backslashreplace"), status)


def redirect(
    request: Request, address: str, message: str = "", tone: Tone = "good", link: Link | None = None
) -> Response:
    """Answer a POST: lead to the page at `address`, which shows the message once."""
    if message:
        console_of(request).messages.append(Message(tone, message, link))
    return RedirectResponse(address, 303)


TEMPLATES: Final = jinja2.Environment(
    loader=jinja2.PackageLoader("kvorum._programs.console"),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
TEMPLATES.filters.update(formats.FILTERS | text.FILTERS)
TEMPLATES.globals.update(
    url=url,
    url_in=url_in,
    navigation=NAVIGATION,
    current_list=CURRENT_LIST.get,
    namespace_id=CURRENT_NAMESPACE_ID.get,
    now=partial(datetime.now, UTC),
)
