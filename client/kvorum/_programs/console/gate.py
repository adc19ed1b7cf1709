"""The security rules of the console. Every request passes them before it reaches a page.

    check                   protects against
    Host                    DNS rebinding: a foreign name that resolves to this machine
    Origin, Sec-Fetch-Site  requests of other sites. `SameSite` is not enough, because a site on
                            another port of this machine counts as the same site
    token or cookie         other users and programs that can reach the port
    method                  changes in read-only mode

The token is exchanged for a cookie, and a redirect removes it from the address bar. The cookie has
its own secret, because browsers send it to all ports of a host. Both end with the process.
"""

import ipaddress
import re
import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Final
from urllib.parse import quote, urlencode

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
        " connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    # With `no-referrer`, browsers would send `Origin: null` for the forms of the console.
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
"""The headers of every response."""

STATIC_PATH: Final = "/static"
"""The files below this path contain no data. The page that asks for the token needs them."""

_HOST: Final = re.compile(r"(?:\[(?P<v6>[0-9a-f:.]+)\]|(?P<name>[a-z0-9._-]+))(?::(?P<port>\d+))?")
_READING: Final = ("GET", "HEAD")

type Refusal = Callable[[int, str, str], Response]
"""Returns the page for a status code, a title and an explanation."""


class Secrets:
    """The secrets of one run of the console."""

    def __init__(self) -> None:
        self.token = secrets.token_urlsafe(24)
        """The token in the printed address. It can be used in several browsers."""
        self.cookie = secrets.token_urlsafe(24)
        self._single_use: set[str] = set()

    def single_use_token(self) -> str:
        """Return a token for the command line of a browser, which other users can read."""
        token = secrets.token_urlsafe(24)
        self._single_use.add(token)
        return token

    def redeem(self, given: str) -> bool:
        """Return whether a token is valid. A token for a single use is invalid afterwards."""
        for token in (self.token, *self._single_use):
            if _equal(given, token):
                self._single_use.discard(token)
                return True
        return False


class Gate:
    """ASGI middleware that enforces the rules. `host` is the name or address of the server."""

    def __init__(
        self, app: ASGIApp, *, host: str, secret: Secrets, read_only: bool, refuse: Refusal
    ) -> None:
        self._app = app
        self._host = host.lower()
        self._secret = secret
        self._read_only = read_only
        self._refuse = refuse

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(HEADERS)
                headers["Cache-Control"] = "no-cache" if is_static(scope) else "no-store"
            await send(message)

        if scope["type"] == "http":
            answer = self._intercept(Request(scope)) or self._app
            await answer(scope, receive, send_with_headers)

    def _intercept(self, request: Request) -> Response | None:
        """Return the response for a request that must not reach a page."""
        host = _HOST.fullmatch(request.headers.get("host", "").lower())
        if host is None or not self._is_own(host["v6"] or host["name"]):
            return PlainTextResponse(
                "The console does not answer under this host name. Open the address that it has"
                " printed.",
                421,
            )
        if not _is_from_console(request, f"http://{host[0]}"):
            return PlainTextResponse("The console refuses requests of other sites.", 403)
        if request.method not in (*_READING, "POST"):
            return PlainTextResponse("The console accepts only GET and POST.", 405)
        if request.method in _READING and is_static(request.scope):
            return None
        # The name contains the port, so that two consoles do not replace each other's cookie.
        cookie = f"kvorum-console-{host['port'] or 80}"
        if request.method == "GET" and "token" in request.query_params:
            return self._exchange(request, cookie)
        if not _equal(request.cookies.get(cookie, ""), self._secret.cookie):
            return self._refuse(
                401,
                "Open the address with the token",
                "The command kvorum console has printed an address that ends with a token. Open"
                " that address in this browser. Each start of the console creates a new token.",
            )
        if request.method == "POST" and self._read_only:
            return self._refuse(
                403,
                "The console is read-only",
                "Nothing was changed. To change data, start the console without --read-only.",
            )
        return None

    def _is_own(self, name: str) -> bool:
        """Return whether the console accepts this name in the Host header.

        An IP address cannot be rebound, so a server on all interfaces accepts any of them.
        """
        if name == self._host or is_loopback(name):
            return True
        with suppress(ValueError):
            ipaddress.ip_address(name)
            return ipaddress.ip_address(self._host).is_unspecified
        return False

    def _exchange(self, request: Request, cookie: str) -> Response:
        """Redirect to the same page without the token, and set the cookie if the token is valid."""
        # Browsers would take a path that begins with two slashes for another host.
        path = "/" + quote(request.scope["path"].lstrip("/"))
        query = urlencode(
            [item for item in request.query_params.multi_items() if item[0] != "token"]
        )
        response = RedirectResponse(f"{path}?{query}" if query else path, 303)
        if self._secret.redeem(request.query_params["token"]):
            response.set_cookie(cookie, self._secret.cookie, httponly=True, samesite="strict")
        return response


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach a server at this name or address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _is_from_console(request: Request, origin: str) -> bool:
    """Return whether the request comes from the console itself, or only opens one of its pages.

    This prevents cross-site request forgery, because browsers send `Origin` with every POST.
    """
    headers = request.headers
    if request.method not in _READING or "origin" in headers:
        return headers.get("origin") == origin
    return (
        headers.get("sec-fetch-site", "none") in ("same-origin", "none")
        or headers.get("sec-fetch-dest") == "document"
    )


def is_static(scope: Scope) -> bool:
    """Return whether a request is for a static file, which needs no cookie."""
    path: str = scope["path"]
    return path.startswith(f"{STATIC_PATH}/")


def _equal(given: str, secret: str) -> bool:
    return secrets.compare_digest(given.encode(errors="replace"), secret.encode())
