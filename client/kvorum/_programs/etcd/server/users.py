"""The stores of the callers. Each one has the permissions of one token.

The gateway issues no tokens. The password of a user is a token of kvorum, and `Authenticate`
returns it unchanged, so every gateway accepts it, also after a restart. The nodes check the token
with each call, so no permission is cached here.
"""

import asyncio
from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

import kvorum
from kvorum import limits
from kvorum._base.security import TLS
from kvorum._base.security.connection import Security
from kvorum._base.security.tokens import token_id
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.etcd.errors import Known
from kvorum.errors import Unauthenticated
from kvorum.kv import KV
from kvorum.opening import Opening

_NOBODY: Final = "anonymous"
"""Sent for callers without a token. It is never valid. Without any token, the nodes would use the
client certificate of the gateway, and the client library would use the token in the environment."""

_MAX_CHECKS: Final = 32
"""How many tokens are checked at a time. Each check opens a connection."""

SWEEP_SECONDS: Final = 60.0
"""A store is closed when it has been idle for once or twice this time. If its token has been
revoked meanwhile, it would otherwise try to connect forever."""


@dataclass(frozen=True, slots=True)
class Target:
    """The store behind the gateway."""

    place: str
    """As for `kvorum.open`, without a namespace."""
    namespace: str = "default"
    addresses: tuple[str, ...] = ()
    """The nodes. Empty if the store is not a cluster."""
    tls: TLS | None = None
    """Only for a cluster. Without TLS, nobody has credentials."""
    timeout: float = limits.DEFAULT_TIMEOUT_SECONDS


@dataclass(slots=True)
class User:
    kv: KV
    token: str = ""
    calls: int = 0
    """The running calls and streams. The store is only closed without any."""
    is_recent: bool = True
    """A call has ended since the last sweep."""


class Users:
    """Keeps the stores of at most `MAX_ETCD_TOKENS` tokens."""

    def __init__(self, target: Target, own: KV, *, requires_tokens: bool = False) -> None:
        """`own` is the store of the gateway. Callers share it only if it has no credentials.

        With `requires_tokens`, new callers are refused if access control is disabled later.
        """
        self._requires_tokens = requires_tokens
        self._target = target
        self._nobody = own if target.tls is None else self._store(_NOBODY)
        """The store of callers without a token. With TLS, only calls that need no store get it, so
        it never connects."""
        self._by_token: OrderedDict[str, User] = OrderedDict()
        """Only tokens that the cluster has accepted, so that wrong ones displace nobody. The one
        that was used last is at the end."""
        self._checks = asyncio.Semaphore(_MAX_CHECKS)
        self._closing: set[asyncio.Task[None]] = set()
        self._sweeper = asyncio.get_running_loop().call_later(SWEEP_SECONDS, self._sweep)

    def __len__(self) -> int:
        return len(self._by_token)

    async def acquire(self, token: str | None) -> User:
        """Return the user of a call, for `release`. None is for a call that needs no store.

        Raises:
            Unauthenticated: the cluster does not accept the token.
            EtcdError: too many tokens are in use.
        """
        if token is None or self._target.tls is None:
            return User(self._nobody)
        token = _usable(token)
        if token not in self._by_token:
            name = await self._ask(token)
            if name is None and self._requires_tokens:
                raise Unauthenticated("access control is disabled, so the gateway needs --insecure")
        if token not in self._by_token:  # unless another call was faster
            self._add(User(await self._store(token), token))
        self._by_token.move_to_end(token)
        user = self._by_token[token]
        user.calls += 1
        return user

    def release(self, user: User, *, is_refused: bool) -> None:
        """Record that a call of this user has ended.

        `is_refused` means that the cluster no longer accepts the token. The store of the user is
        then closed, unless other calls still use it.
        """
        user.calls -= 1
        user.is_recent = True
        if is_refused and user.calls == 0 and user.token in self._by_token:
            self._close(self._by_token.pop(user.token))

    async def name_of(self, token: str) -> str | None:
        """Return the user who has the token; None if access control is disabled.

        Raises Unauthenticated.
        """
        return None if self._target.tls is None else await self._ask(_usable(token))

    async def is_enabled(self) -> bool:
        """Return whether the cluster checks permissions."""
        try:
            return await self.name_of("") is not None
        except Unauthenticated:
            return True

    async def close(self) -> None:
        self._sweeper.cancel()
        while self._by_token:
            self._close(self._by_token.popitem()[1])
        await asyncio.gather(*self._closing)

    def _store(self, token: str) -> Opening:
        target = self._target
        return kvorum.open(
            target.place,
            namespace=target.namespace,
            timeout=target.timeout,
            tls=target.tls,
            token=token,
        )

    async def _ask(self, token: str) -> str | None:
        target = self._target
        try:
            async with (
                asyncio.timeout(target.timeout),
                self._checks,
                AccessAdmin(target.addresses, security=Security(target.tls, token)) as admin,
            ):
                caller = await admin.caller()
        except TimeoutError:
            raise Known.TIMEOUT.error() from None
        return caller.user if caller.enabled else None

    def _add(self, user: User) -> None:
        if user.token in self._by_token:  # another call was faster
            self._close(user)
            return
        if len(self._by_token) >= limits.MAX_ETCD_TOKENS:
            idle = next((old for old in self._by_token.values() if not old.calls), None)
            if idle is None:
                self._close(user)
                raise Known.TOO_MANY_REQUESTS.error()
            self._close(self._by_token.pop(idle.token))
        self._by_token[user.token] = user

    def _sweep(self) -> None:
        for user in list(self._by_token.values()):
            if not (user.calls or user.is_recent):
                self._close(self._by_token.pop(user.token))
            user.is_recent = False
        self._sweeper = asyncio.get_running_loop().call_later(SWEEP_SECONDS, self._sweep)

    def _close(self, user: User) -> None:
        task = asyncio.create_task(user.kv.close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)


def _usable(token: str) -> str:
    """Return the token, or `_NOBODY` if it is malformed and so may not be valid gRPC metadata."""
    return token if token_id(token) else _NOBODY
