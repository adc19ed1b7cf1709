"""Sessions for ASGI applications, identified by a cookie.

Rules of this file:

- A cookie can contain any text. An invalid cookie is treated like a missing one.
- A browser sends several requests at once, and their responses arrive in any order. A response
  therefore never replaces the cookie that a login, a log-out or a rotation in another request has
  set.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from copy import deepcopy
from enum import Enum, auto
from functools import partial
from math import ceil
from typing import Any, Literal

from starlette.requests import HTTPConnection
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.errors import InvalidArgument, InvalidToken
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.circuit_breaker import guard
from kvorum.integrations.starlette.responses import (
    check_given,
    headers_of,
    layers_of,
    respond,
    service_unavailable,
)
from kvorum.patterns import Session, SessionStore
from kvorum.patterns.sessions import UNTIL_CLOSED, Fields

log = logging.getLogger(__name__)


class _NotSaved(Exception):
    """Ends an application whose response was replaced, because `request.session` was not saved."""


class _SessionDict(dict[str, Any]):
    """`request.session`: a copy of the data that finds its changes, also those in nested values."""

    def reset(self, data: Mapping[str, Any]) -> None:
        self.clear()
        self.update(deepcopy(dict(data)))
        self._stored = {name: repr(value) for name, value in self.items()}  # 1 would equal True

    async def save(self, session: "RequestSession") -> None:
        changed = {name: one for name, one in self.items() if repr(one) != self._stored.get(name)}
        removed = self._stored.keys() - self.keys()
        if changed or removed:
            await session.update(changed, remove=removed)


class _Cookie(Enum):
    """What the response does with the cookie of the browser."""

    KEEP = auto()
    RENEW = auto()
    """The session was refreshed, so Max-Age has to start again."""
    SET = auto()
    DELETE = auto()
    LEAVE = auto()
    """Another request has set a newer cookie. The session of this request has no cookie."""


class RequestSession:
    """The session of one request, as `request.state.session`.

    `login`, `rotate` and the first `update` set the cookie of the response. They raise
    `InvalidArgument` if the response has already begun.
    """

    def __init__(
        self, store: SessionStore, cookie: str | None = None, *, token: str | None = None
    ) -> None:
        """`cookie` is the value of the session cookie. `token` is its earlier name."""
        if cookie is not None and token is not None:
            raise InvalidArgument("pass the cookie as `cookie` or as `token`, not both")
        cookie = token if cookie is None else cookie
        self._store = store
        self._is_remembered = cookie is None or not cookie.startswith(UNTIL_CLOSED)
        """The cookie has the Max-Age of the middleware, so it still exists after the browser was
        closed."""
        self._token = cookie if cookie is None else cookie.removeprefix(UNTIL_CLOSED)
        self._session: Session | None = None
        self._is_loaded = False
        self._cookie = _Cookie.KEEP
        self._has_response = False
        """The response has begun, and can no longer set a cookie."""
        self._dict: _SessionDict | None = None

    async def load(self) -> Session | None:
        """Read and refresh the session, once for each request. None if there is no session."""
        if not self._is_loaded:
            if self._token is not None:
                try:
                    with self._guard():
                        self._session = await self._store.refresh(self._token)
                except InvalidToken:  # the cookie does not contain a token
                    self._token = None
            if self._session is not None and self._session.refreshed:
                self._cookie = _Cookie.RENEW
            self._is_loaded = True
        return self._session

    @property
    def current(self) -> Session | None:
        """The session that was loaded. Raise `InvalidArgument` if `load` was not called."""
        if not self._is_loaded:
            raise InvalidArgument("the session is not loaded: await load(), or use eager=True")
        return self._session

    @property
    def user(self) -> str | None:
        """The user of the loaded session. None if no user has logged in."""
        return None if self.current is None else self.current.user

    @property
    def data(self) -> Mapping[str, Any]:
        """The data of the loaded session. Empty if there is no session."""
        return {} if self.current is None else self.current.data

    async def login(
        self, user: str, data: Mapping[str, Any] | None = None, *, remember: bool = True
    ) -> Session:
        """Create a session of this user, with a new token.

        The previous session ends. If it had no user, its data, such as a shopping cart, is copied
        into the new one. Without `remember`, the cookie is deleted when the browser is closed, even
        if the middleware has a `max_age`.
        """
        self._check_cookie_can_be_set()
        if self._dict is not None:
            await self._dict.save(self)
        with self._guard():
            try:
                token, session = await self._store.create(user, data=data, replaces=self._token)
            except InvalidToken:  # the cookie does not contain a token
                token, session = await self._store.create(user, data=data)
        self._token, self._session, self._cookie = token, session, _Cookie.SET
        self._is_loaded = True
        self._is_remembered = remember
        if self._dict is not None:
            self._dict.reset(session.data)
        return session

    async def update(
        self, fields: Fields | None = None, /, *, remove: Iterable[str] = ()
    ) -> Session:
        """Set and remove fields of the data. Without a session, create one that has no user.

        Fields that other requests change at the same time stay. Like `SessionStore.update`, this
        also accepts a function from the current data to the fields, for values that depend on the
        old ones:

            await session.update(lambda data: {"cart": [*data.get("cart", []), "pen"]})

        If a login, a log-out or a rotation in another request has ended the session in the
        meantime, only this request sees the change: the browser keeps its newer cookie.
        """
        found = await self.load()
        if found is not None and self._token is not None:
            updated = await self._store.update(self._token, fields, found, remove=remove)
            if updated is not None:
                self._session = updated
                return updated
        is_replaced = found is not None or (
            self._token is not None and await self._store.is_retired(self._token)
        )
        if not is_replaced:
            self._check_cookie_can_be_set()
        data = fields({}) if callable(fields) else fields
        with self._guard():
            self._token, session = await self._store.create(data=data)
        self._session, self._cookie = session, _Cookie.LEAVE if is_replaced else _Cookie.SET
        return session

    async def rotate(self) -> Session | None:
        """Replace the token of the session when the rights of the user change. None without a
        session."""
        self._check_cookie_can_be_set()
        if await self.load() is None or self._token is None:
            return None
        token = await self._store.rotate(self._token)
        if token is None:
            self._session = None
        else:
            self._token = token
            if self._cookie is not _Cookie.LEAVE:
                self._cookie = _Cookie.SET
        return self._session

    async def logout(self) -> None:
        """End the session, and delete the cookie. The cookie is deleted even after an error."""
        token = None if self._is_loaded and self._session is None else self._token
        self._token, self._session, self._cookie = None, None, _Cookie.DELETE
        self._is_loaded = self._is_remembered = True
        if self._dict is not None:
            self._dict.reset({})
        if token is not None:
            with self._guard(), suppress(InvalidToken):  # the cookie can contain any text
                await self._store.destroy(token, retire=True)

    def __repr__(self) -> str:
        return f"<RequestSession {self._session!r}>"

    def _guard(self) -> AbstractContextManager[None]:
        """The circuit breaker, for each call that can be the first one of a request."""
        read = partial(self._store.of_user, "anybody", limit=1)
        return guard(self._store, None, read)

    def _check_cookie_can_be_set(self) -> None:
        if self._has_response:
            raise InvalidArgument(
                "the response has begun, and can no longer set the cookie of the session: do this "
                "earlier, not in a background task or in the body of a streaming response"
            )

    async def _new_cookie(self, max_age: int | None) -> str | None:
        """The new value of the cookie. Empty if it has to be deleted, None if it stays."""
        match self._cookie:
            case _Cookie.SET if self._token is not None and not self._is_remembered:
                return UNTIL_CLOSED + self._token
            case _Cookie.SET:
                return self._token
            case _Cookie.DELETE:
                return ""
            case _Cookie.LEAVE:
                return None
            case _Cookie.KEEP | _Cookie.RENEW:
                return self._token if await self._has_to_renew(max_age) else None

    async def _has_to_renew(self, max_age: int | None) -> bool:
        """Whether the cookie would otherwise expire before the session of an active user."""
        if max_age is None or self._token is None or self._session is None:
            return False
        if not self._is_remembered:
            return False
        if self._cookie is _Cookie.KEEP and max_age >= self._store.ttl:
            return False
        try:
            # Another request may have replaced the token since it was loaded.
            return await self._store.get(self._token) is not None
        except STORE_IS_AWAY:
            return False


class SessionMiddleware:
    """Adds the session to each request, as `request.state.session` (a `RequestSession`).

    The session is read when the application loads it for the first time. With `eager`, it is read
    before the application is called, and `request.state.session.user` can be used without `await`.
    Loading needs one round trip, or two if the session is refreshed, after a tenth of its idle
    time. A request that does not load its session needs none.

    With `request_session`, the data is also the dict `request.session`, which libraries such as
    Authlib expect. This implies `eager`. Changed fields are saved when the response begins. If the
    store is unavailable then, the response has the status 503. Clearing the dict is no `logout`.

    An invalid cookie, or one whose session has ended, is treated like a missing one. If the store
    is unavailable, an eager request gets the status 503. Otherwise `load` raises the error. After a
    timeout, further requests do not wait until the store answers again. The cookie is kept.

    By default, the cookie is HttpOnly, SameSite=Lax, Secure and valid for the whole host. With
    `max_age` (seconds, or a timedelta), it still exists after the browser was closed. A good value
    is the `lifetime` of the store, which limits the session in any case. The cookie is set again
    when the session is refreshed, which needs one more round trip. If `max_age` is shorter than the
    `ttl` of the store, it is set again whenever the session is loaded.

    A cookie does not prove that a form comes from your own site. To prevent cross-site request
    forgery, check `Origin` or `Sec-Fetch-Site` of all requests that change something. SameSite is
    only additional protection.
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        store: SessionStore | Callable[[HTTPConnection], SessionStore],
        cookie: str = "session",
        eager: bool = False,
        request_session: bool = False,
        max_age: Duration | None = None,
        path: str = "/",
        domain: str | None = None,
        secure: bool = True,
        same_site: Literal["lax", "strict", "none"] = "lax",
    ) -> None:
        if same_site == "none" and not secure:
            raise InvalidArgument("browsers accept SameSite=None only for Secure cookies")
        if cookie.startswith("__Host-") and (not secure or path != "/" or domain is not None):
            raise InvalidArgument(
                f"{cookie!r} must be secure, with the path / and without a domain"
            )
        check_given("store", store, SessionStore)
        self.app = app
        self._store = store
        self._name = cookie
        self._eager = eager or request_session
        self._has_dict = request_session
        self._has_warned = False
        self._max_age = (
            None if max_age is None else ceil(to_seconds(to_milliseconds("max_age", max_age)))
        )
        self._options: dict[str, Any] = {
            "path": path,
            "domain": domain,
            "secure": secure,
            "httponly": True,
            "samesite": same_site,
        }

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            await self.app(scope, receive, send)
            return
        connection = HTTPConnection(scope)
        store = self._store
        if not isinstance(store, SessionStore):
            store = store(connection)
        session = RequestSession(store, connection.cookies.get(self._name))
        connection.state.session = session
        if self._eager:
            try:
                await session.load()
            except STORE_IS_AWAY as error:
                refusal = service_unavailable(connection, error)
                await respond(refusal, self.app, scope, receive, send)
                return
        outer_app, data = scope.get("app"), self._add_dict(scope, session)

        async def send_with_cookie(message: Message) -> None:
            headers = headers_of(message)
            if headers is not None:
                if scope.get("session") is not data and not self._has_warned:
                    self._warn_of_same_cookie(outer_app, self.app, scope.get("app"))
                try:
                    if data is not None:
                        await data.save(session)
                except STORE_IS_AWAY as error:
                    refusal = service_unavailable(connection, error)
                    is_replaced = session._cookie in (_Cookie.SET, _Cookie.DELETE)  # noqa: SLF001 - of this file
                    if is_replaced and (cookie := await self._cookie_of(session)):
                        refusal.headers.append("Set-Cookie", cookie)
                    await respond(refusal, self.app, scope, receive, send)
                    raise _NotSaved from error
                session._has_response = True  # noqa: SLF001 - both are of this file
                if session._is_loaded:  # noqa: SLF001 - as above
                    headers.add_vary_header("Cookie")
                cookie = await self._cookie_of(session)
                if cookie is not None:
                    headers.append("Set-Cookie", cookie)
                    headers.setdefault("Cache-Control", "no-store")
            await send(message)

        with suppress(_NotSaved):
            await self.app(scope, receive, send_with_cookie)

    def _add_dict(self, scope: Scope, session: RequestSession) -> _SessionDict | None:
        if not self._has_dict:
            return None
        if "session" in scope:
            raise InvalidArgument("another middleware provides request.session: remove that one")
        scope["session"] = session._dict = data = _SessionDict()  # noqa: SLF001 - of this file
        data.reset(session.data)
        return data

    def _warn_of_same_cookie(self, *apps: object) -> None:
        """Starlette's middleware can be before this one, behind it, or in a mounted application."""
        names = (getattr(one, "session_cookie", None) for app in apps for one in layers_of(app))
        if self._name in names:
            self._has_warned = True
            log.warning(
                "two session middlewares use the cookie %r, so logins get lost: replace that of "
                "Starlette by request_session=True, or give one of them another cookie",
                self._name,
            )

    async def _cookie_of(self, session: RequestSession) -> str | None:
        """The header Set-Cookie of the response; None if the browser keeps what it has."""
        value = await session._new_cookie(self._max_age)  # noqa: SLF001 - both are of this file
        if value is None:
            return None
        response = Response()
        if value:
            max_age = None if value.startswith(UNTIL_CLOSED) else self._max_age
            response.set_cookie(self._name, value, max_age=max_age, **self._options)
        else:
            response.delete_cookie(self._name, **self._options)
        return response.headers["Set-Cookie"]
