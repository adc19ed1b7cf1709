"""Rate limits for ASGI applications.

The headers are those of draft-ietf-httpapi-ratelimit-headers-10:

    RateLimit-Policy: "api";q=100;w=60      the limit: q requests in w seconds
    RateLimit: "api";r=99;t=60              r requests remain; more are available in t seconds

`t` is omitted if it is longer than `Retry-After`, because the two must not contradict each other.
"""

import ipaddress
import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from inspect import isawaitable
from math import ceil, inf
from time import monotonic
from typing import Final, Literal
from urllib.parse import quote

from starlette.datastructures import Headers, MutableHeaders
from starlette.exceptions import WebSocketException
from starlette.requests import HTTPConnection
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from kvorum.codecs import encode_key
from kvorum.errors import InvalidArgument, KvorumError, QuotaExceeded
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations._circuit_breaker import FAILOVER_SECONDS, guard, is_partly_away
from kvorum.integrations.starlette.responses import (
    TRY_AGAIN_LATER,
    RequestRefused,
    check_given,
    headers_of,
    respond,
    service_unavailable,
)
from kvorum.patterns import RateDecision, RateDecisions, RateLimiter
from kvorum.patterns.shared.arguments import Id
from kvorum.toolkit import check_timeout, key_of_rate_limit
from kvorum.toolkit._outage import QUOTA_WARNING_SECONDS

log = logging.getLogger(__name__)

Check = tuple[RateLimiter, str, int]
"""A limiter, an identifier and a cost."""

type _AnyCheck = tuple[RateLimiter, Id, int]
"""`Check` stays narrower, because programs read its identifier as text."""

DEFAULT_CHECK_SECONDS: Final = FAILOVER_SECONDS
"""How long a request waits for the decision of the store."""
QUOTA_EXCEEDED: Final = "https://iana.org/assignments/http-problem-types#quota-exceeded"
"""The problem type (RFC 9457) of a refused request, from the same draft."""

_IPV4_IN_IPV6: Final = (ipaddress.ip_network("::ffff:0:0/96"), ipaddress.ip_network("64:ff9b::/96"))
"""Addresses that end with the address of an IPv4 client: those that a dual-stack server reports
(RFC 4291), and those of a translator in front of an IPv6 server (RFC 6052)."""


def client_address(connection: HTTPConnection) -> str:
    """The address of the client. For IPv6, its network of 64 bits, because a client can use all of
    it. An IPv4 client of a dual-stack server has its IPv4 address.

    Behind a proxy, let the server determine the address (`uvicorn --proxy-headers` with
    `--forwarded-allow-ips`). If the server accepts the header from every client, clients can evade
    the limit. All clients without an address share one limit.
    """
    if connection.client is None:
        return "unknown"
    host = connection.client.host
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host
    if any(address in network for network in _IPV4_IN_IPV6):
        return str(ipaddress.IPv4Address(address.packed[-4:]))
    if address.version == 6:
        return str(ipaddress.ip_network((int(address), 64), strict=False))
    return host


def route_path(connection: HTTPConnection) -> str:
    """The path of a request as the routes of this application name it, such as "/health".

    In contrast, `connection.url.path` begins with the root path of the server, and with the prefix
    of a mounted application.
    """
    path: str = connection.scope["path"]
    rest = path.removeprefix(connection.scope.get("root_path", ""))
    return rest if rest[:1] in ("", "/") else path  # "/api" is not the root of "/apiary".


def too_many_requests(connection: HTTPConnection, decisions: RateDecisions) -> Response:
    """A response with the status 429, and a problem that names the limits that had no room."""
    problem = {
        "type": QUOTA_EXCEEDED,
        "title": "Too Many Requests",
        "status": 429,
        "violated-policies": list(decisions.refused_by),
    }
    if decisions.is_too_large:
        problem["detail"] = "The request costs more than the limit ever allows at once."
    return JSONResponse(problem, 429, media_type="application/problem+json")


class RateLimitMiddleware:
    """Limits how many requests each client can send. Needs one round trip for each request.

    For one limit, pass `limiter` and `identify`. `identify` returns the identifier of the client,
    or None if the client has no limit. It can be async. For several limits, pass `checks`, which
    returns what the request takes from each of them. The request takes from all limits or from
    none:

        def checks(connection):
            yield connection.app.state.addresses, client_address(connection), 1
            if user := connection.headers.get("x-api-key"):
                yield connection.app.state.users, user, 1

    An identifier can be any text, an int or a UUID.

    The response to an allowed request gets the headers `RateLimit` and `RateLimit-Policy`.
    `RateLimit` omits a parameter `t` that would be longer than `Retry-After`.

    A request above its limit does not reach the application. Its response has the status 429, a
    body of the type `application/problem+json`, and `Retry-After` in whole seconds, rounded up.
    The same applies to a cost that the limit can never allow, whose `Retry-After` is one window.
    `refusal` creates another response for it, such as a web page. The application can read the
    decisions in `request.state.rate_limits`. A WebSocket is limited when it is opened. CORS
    preflight requests are not limited. A refusal gets the headers of a `CORSMiddleware`, whichever
    middleware was added first.

    If the store is unavailable or does not answer within `timeout` seconds, `on_unavailable`
    decides: with "allow", the request passes without limits and headers. With "refuse", it gets the
    status 503. Further requests do not wait, until the store answers again. The beginning and the
    end of this state are logged.

    A full store still refuses a client that has reached its limit, but cannot count other requests.
    `on_unavailable` decides about them, and the log says so once a minute.
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        limiter: RateLimiter | Callable[[HTTPConnection], RateLimiter] | None = None,
        identify: Callable[[HTTPConnection], Id | Awaitable[Id | None] | None] = client_address,
        checks: Callable[[HTTPConnection], Iterable[_AnyCheck]] | None = None,
        on_unavailable: Literal["allow", "refuse"] = "allow",
        timeout: float = DEFAULT_CHECK_SECONDS,
        refusal: Callable[[HTTPConnection, RateDecisions], Response] = too_many_requests,
    ) -> None:
        self.app = app
        self._limits = _Limits(limiter, identify, checks, on_unavailable, timeout, refusal)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket") or _is_preflight(scope):
            await self.app(scope, receive, send)
            return
        match await self._limits.check(HTTPConnection(scope)):
            case Response() as refusal:
                await respond(refusal, self.app, scope, receive, send)
            case _Standing() as standing:
                await self.app(scope, receive, _with_headers(send, standing))
            case None:
                await self.app(scope, receive, send)


class RateLimitDependency:
    """A dependency of FastAPI that limits one route, or all routes of a router.

        app.add_exception_handler(RequestRefused, refusal_response)

        @app.post("/login", dependencies=[Depends(RateLimitDependency(limiter=logins))])

    It has the arguments and the headers of `RateLimitMiddleware`. To refuse a request, it raises
    `RequestRefused`. The handler `refusal_response` then sends the same response as the middleware.
    Without the handler, only the body of the response differs.

    Such a limit usually protects a login or an expensive view. By default, it therefore refuses
    requests that the store cannot count. It also counts a CORS preflight that reaches the view.

    FastAPI adds the headers of a dependency only to a response that it creates from the result of
    the view. If the view returns a `Response` or raises an error, an allowed request therefore
    does not get the header `RateLimit` of this limit.
    """

    def __init__(
        self,
        *,
        limiter: RateLimiter | Callable[[HTTPConnection], RateLimiter] | None = None,
        identify: Callable[[HTTPConnection], Id | Awaitable[Id | None] | None] = client_address,
        checks: Callable[[HTTPConnection], Iterable[_AnyCheck]] | None = None,
        on_unavailable: Literal["allow", "refuse"] = "refuse",
        timeout: float = DEFAULT_CHECK_SECONDS,
        refusal: Callable[[HTTPConnection, RateDecisions], Response] = too_many_requests,
    ) -> None:
        self._limits = _Limits(limiter, identify, checks, on_unavailable, timeout, refusal)

    async def __call__(self, connection: HTTPConnection, response: Response) -> None:
        match await self._limits.check(connection):
            case Response() if connection.scope["type"] == "websocket":
                raise WebSocketException(TRY_AGAIN_LATER)
            case Response() as refusal:
                raise RequestRefused(refusal)
            case _Standing() as standing:
                standing.add_to(response.headers)


@dataclass(frozen=True)
class _Standing:
    """The limits of a request, and what is left of them."""

    limiters: list[RateLimiter]
    decisions: RateDecisions

    def headers(self, retry_after: str | None) -> dict[str, str]:
        """The headers for a response that has this `Retry-After`."""
        latest = _retry_after(retry_after)
        standings = (_standing(decision, latest) for decision in self.decisions.decisions)
        return {
            "RateLimit-Policy": ", ".join(map(_policy, self.limiters)),
            "RateLimit": ", ".join(standings),
        }

    def add_to(self, headers: MutableHeaders) -> None:
        """The application may have set the same headers for other limits."""
        for name, value in self.headers(headers.get("Retry-After")).items():
            headers.append(name, value)


class _Limits:
    """Decides about requests, for the middleware and for the dependency."""

    def __init__(  # noqa: PLR0917 - the options of its two users
        self,
        limiter: RateLimiter | Callable[[HTTPConnection], RateLimiter] | None,
        identify: Callable[[HTTPConnection], Id | Awaitable[Id | None] | None],
        checks: Callable[[HTTPConnection], Iterable[_AnyCheck]] | None,
        on_unavailable: Literal["allow", "refuse"],
        timeout: float,
        refusal: Callable[[HTTPConnection, RateDecisions], Response],
    ) -> None:
        if (limiter is None) is (checks is None):
            raise InvalidArgument("a rate limit needs a limiter or checks, and not both")
        if checks is not None and identify is not client_address:
            raise InvalidArgument(
                "identify has no effect with checks, which name their own identifiers: remove it"
            )
        if on_unavailable not in ("allow", "refuse"):
            raise InvalidArgument(f"on_unavailable must be allow or refuse, not {on_unavailable!r}")
        if limiter is not None:
            check_given("limiter", limiter, RateLimiter)
        self._checks = checks
        self._limiter, self._identify = limiter, identify
        self._allows = on_unavailable == "allow"
        self._timeout = check_timeout(timeout)
        self._refusal = refusal
        self._is_unavailable = False
        self._warn_at = -inf
        """When the log may say again that the store is full."""

    async def check(self, connection: HTTPConnection) -> Response | _Standing | None:
        """Count a request. Return its refusal, its standing, or None if it passes uncounted."""
        try:
            checks = await self._checks_of(connection)
            if not checks:
                return None
            decisions = await self._decide(checks)
        except STORE_IS_AWAY as error:
            self._log_change(error)
            return None if self._allows else service_unavailable(connection, error)
        if self._is_unavailable and not is_partly_away(checks[0][0].kv):
            self._log_change(None)
        connection.state.rate_limits = decisions
        standing = _Standing([limiter for limiter, _, _ in checks], decisions)
        if decisions:
            return standing
        refusal = self._refusal(connection, decisions)
        seconds = str(max(1, ceil(decisions.retry_after)))
        # Replace the headers, because `refusal` may return the same response for each request.
        refusal.headers.update({"Retry-After": seconds, **standing.headers(seconds)})
        return refusal

    async def _checks_of(self, connection: HTTPConnection) -> list[_AnyCheck]:
        if self._checks is not None:
            return list(self._checks(connection))
        identifier = self._identify(connection)
        if isawaitable(identifier):
            identifier = await identifier
        if identifier is None or self._limiter is None:
            return []
        limiter = self._limiter
        if not isinstance(limiter, RateLimiter):
            limiter = limiter(connection)
        return [(limiter, identifier, 1)]

    async def _decide(self, checks: list[_AnyCheck]) -> RateDecisions:
        limiter, identifier, _ = checks[0]
        key = key_of_rate_limit(encode_key(limiter.rule(identifier).key))
        with guard(limiter.kv, self._timeout, partial(limiter.peek, identifier), key):
            return await RateLimiter.check_all(checks, timeout=self._timeout)

    def _log_change(self, error: KvorumError | None) -> None:
        """Log when the store becomes unavailable or available again, but not for each request."""
        effect = "pass without limits" if self._allows else "are refused"
        if isinstance(error, QuotaExceeded):  # As an outage, it would end with each refusal.
            if monotonic() >= self._warn_at:
                self._warn_at = monotonic() + QUOTA_WARNING_SECONDS
                log.warning(
                    "rate limits: the store is full, uncounted requests %s: %s", effect, error
                )
            return
        if error is not None and not self._is_unavailable:
            log.warning("rate limits: the store is unavailable, requests %s: %s", effect, error)
        elif error is None and self._is_unavailable:
            log.warning("rate limits: the store is available again")
        self._is_unavailable = error is not None


def _is_preflight(scope: Scope) -> bool:
    """Whether a browser has sent the request automatically before another one, which is limited."""
    if scope.get("method") != "OPTIONS":
        return False
    headers = Headers(scope=scope)
    return "origin" in headers and "access-control-request-method" in headers


def _with_headers(send: Send, standing: _Standing) -> Send:
    async def send_with_headers(message: Message) -> None:
        headers = headers_of(message)
        if headers is not None:
            standing.add_to(headers)
        await send(message)

    return send_with_headers


def _retry_after(header: str | None) -> float:
    """The header in seconds. Infinite if it is absent, and 0 if it is a date."""
    if header is None:
        return inf
    return int(header) if header.isdecimal() else 0


def _policy(limiter: RateLimiter) -> str:
    quota = f"{_name(limiter.name)};q={limiter.limit}"
    # The header can only contain whole seconds.
    return f"{quota};w={int(limiter.window)}" if limiter.window.is_integer() else quota


def _standing(decision: RateDecision, latest: float) -> str:
    remaining = f"{_name(decision.name)};r={decision.remaining}"
    seconds = ceil(decision.more_after)
    return f"{remaining};t={seconds}" if seconds <= latest else remaining


def _name(name: str) -> str:
    """Encode a name as a String of RFC 9651: printable ASCII with escaped quotes and
    backslashes."""
    text = quote(name, safe=" !#$&'()*+,-./:;<=>?@[]^_`{|}~\"\\")
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
