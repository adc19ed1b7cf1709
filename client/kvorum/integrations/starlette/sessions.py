"""Sessions for ASGI applications, identified by a cookie."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from math import ceil
from typing import Any, Literal

from starlette.datastructures import MutableHeaders
from starlette.requests import HTTPConnection
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.errors import InvalidArgument
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations._session_merge import LoginFields
from kvorum.integrations.starlette._request_session import RequestSession, _Cookie
from kvorum.integrations.starlette._session_dict import DictSession
from kvorum.integrations.starlette.responses import (
    check_given,
    headers_of,
    layers_of,
    make_private,
    respond,
    service_unavailable,
)
from kvorum.patterns import SessionStore
from kvorum.patterns.sessions import UNTIL_CLOSED
from kvorum.patterns.sessions.data import check_names
from kvorum.patterns.shared.arguments import check_text

__all__ = ["RequestSession", "SessionMiddleware"]


class _NotSaved(Exception):
    """Ends an application whose response was replaced, because `request.session` was not saved."""


class SessionMiddleware:
    """Adds the session to each request, as `request.state.session` (a `RequestSession`).

    The session is read when the application loads it for the first time. With `eager`, it is read
    before the application is called, and `request.state.session.user` can be used without `await`.
    Loading needs one round trip, or two if the session is refreshed, after a tenth of its idle
    time. A request that does not load its session needs none.

    With `request_session`, the data is also the dict `request.session`, which libraries such as
    Authlib expect. This implies `eager`. Changed fields are saved when the response begins. If the
    store is unavailable then, the response has the status 503. `clear()` ends the session. A
    later change raises `InvalidArgument`.

    The dict needs `user_field`, the name of the field that holds the user: text, an integer, or a
    dict with an ID. It gives the session its `user`, so `of_user` and `destroy_all` find the login.
    `login_fields` names all further fields that give rights. If no field holds the user, pass
    `user_field=False` with `login_fields`, which may be empty. A change of a named field replaces
    the token. A running request with the earlier token then stores nothing and sets no cookie,
    unless it logs in or out.

    A response that sets the cookie is private, whatever `Cache-Control` the application has set.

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
        user_field: str | Literal[False] | None = None,
        login_fields: Iterable[str] | None = None,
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
        self._logins = _login_fields(user_field, login_fields, has_dict=request_session)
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
        session = self._session_of(connection)
        connection.state.session = session
        if self._eager:
            try:
                await session.load()
            except STORE_IS_AWAY as error:
                refusal = service_unavailable(connection, error)
                await respond(refusal, self.app, scope, receive, send)
                return
        outer_app, data = scope.get("app"), None
        if isinstance(session, DictSession):
            scope["session"] = data = session.fields

        async def send_with_cookie(message: Message) -> None:
            headers = headers_of(message)
            if headers is not None:
                if (other := scope.get("session")) is not data and other:
                    self._refuse_same_cookie(outer_app, self.app, scope.get("app"))
                try:
                    if isinstance(session, DictSession):
                        await session.save()
                        session.fields.is_saved = True
                except STORE_IS_AWAY as error:
                    refusal = service_unavailable(connection, error)
                    is_replaced = session._cookie in (_Cookie.SET, _Cookie.DELETE)  # noqa: SLF001 - of this package
                    if is_replaced:
                        await self._set_cookie(session, refusal.headers)
                    await respond(refusal, self.app, scope, receive, send)
                    raise _NotSaved from error
                session._has_response = True  # noqa: SLF001 - both are of this package
                if session._is_loaded:  # noqa: SLF001 - as above
                    headers.add_vary_header("Cookie")
                await self._set_cookie(session, headers)
            await send(message)

        with suppress(_NotSaved):
            await self.app(scope, receive, send_with_cookie)

    def _session_of(self, connection: HTTPConnection) -> RequestSession:
        store = self._store if isinstance(self._store, SessionStore) else self._store(connection)
        if not self._has_dict:
            return RequestSession(store, connection.cookies.get(self._name))
        if "session" in connection.scope:
            raise InvalidArgument("another middleware provides request.session: remove that one")
        return DictSession(store, connection.cookies.get(self._name), self._logins)

    def _refuse_same_cookie(self, *apps: object) -> None:
        """Starlette's middleware can be before this one, behind it, or in a mounted application."""
        names = (getattr(one, "session_cookie", None) for app in apps for one in layers_of(app))
        if self._name in names:
            raise InvalidArgument(
                f"two session middlewares use the cookie {self._name!r}, so logins would get lost: "
                "give that of kvorum another name, such as cookie='login'. Packages such as "
                "sqladmin add the middleware of Starlette themselves"
            )

    async def _set_cookie(self, session: RequestSession, headers: MutableHeaders) -> None:
        value = await session._new_cookie(self._max_age)  # noqa: SLF001 - of this package
        if value is None:
            return
        response = Response()
        if value:
            max_age = None if value.startswith(UNTIL_CLOSED) else self._max_age
            response.set_cookie(self._name, value, max_age=max_age, **self._options)
        else:
            response.delete_cookie(self._name, **self._options)
        headers.append("Set-Cookie", response.headers["Set-Cookie"])
        make_private(headers)


def _login_fields(
    user_field: str | Literal[False] | None, others: Iterable[str] | None, *, has_dict: bool
) -> LoginFields:
    """Check the options that name fields of `request.session`."""
    names = None if others is None else check_names(others)
    if user_field is not None and user_field is not False:
        if not (check_text("user_field", user_field) and has_dict):
            raise InvalidArgument("user_field needs a name, and request_session=True")
        return LoginFields(names or (), user_field)
    if names and not has_dict:
        raise InvalidArgument("login_fields names fields of the dict: add request_session=True")
    if has_dict and user_field is None and names != []:
        raise InvalidArgument(
            "request_session=True needs the field of request.session that holds the user, or "
            'destroy_all would not end the login: add user_field="user" with the name of your '
            "field. If no field holds the user, pass user_field=False and login_fields"
        )
    if has_dict and names is None:
        raise InvalidArgument(
            'user_field=False needs login_fields: replace it by user_field="user" with the name of '
            "the field that holds the user, or name all fields that give rights in login_fields. "
            "If you log in only with request.state.session.login, pass login_fields=[]"
        )
    return LoginFields(names or ())
