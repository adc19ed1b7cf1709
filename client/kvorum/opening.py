"""`kvorum.open` and `kvorum.open_sync`."""

# ruff: noqa: A001 - the public API has arguments with the names `type` and `timeout`
import os
from collections.abc import Generator
from functools import partial
from typing import Any

from kvorum import limits
from kvorum._base.protocol.namespaces import DEFAULT
from kvorum._base.security import TLS, TokenSource
from kvorum._base.switches import BLOCKING_SESSIONS_VARIABLE, HELPER_VARIABLE, read_switch
from kvorum._base.threads.clean_up import running_for, wait_briefly
from kvorum._calls.arguments import Consistency, check_bool, check_history, check_timeout
from kvorum._calls.namespaces import Namespaces
from kvorum._calls.preparation import prepare_patterns
from kvorum._calls.target import Cluster, Directory, Memory, Target, parse_target, split_namespace
from kvorum._transport.backend import RootBackend
from kvorum._transport.breaker_backend import BreakerBackend
from kvorum._transport.circuit_breaker import Peers
from kvorum._transport.connection import Connection, Opener
from kvorum._transport.namespace import NamespaceBackend
from kvorum.codecs import ValueType
from kvorum.durations import Duration
from kvorum.errors import InvalidArgument
from kvorum.kv import KV
from kvorum.sync import SyncKV


class Opening(KV):
    """A store that is opened by `await`, `async with` or its first call.

    It can be created before an event loop runs, and so can the patterns that use it.
    """

    def __init__(
        self,
        target: Target,
        timeout: float,
        codec: ValueType,
        tls: TLS | str | os.PathLike[str] | bool | None = None,
        token: TokenSource | None = None,
        *,
        history: Duration = limits.DEFAULT_HISTORY_SECONDS,
        exclusive: bool = False,
        helper: bool = False,
        circuit_breaker: bool = False,
        consistency: Consistency = "linearizable",
        namespace: str | None = None,
    ) -> None:
        target, name = split_namespace(target, namespace)
        breakers = Peers()
        opener = _opener(
            target,
            name,
            timeout,
            tls,
            token,
            history=history,
            exclusive=exclusive,
            helper=helper,
            breakers=breakers if check_bool("circuit_breaker", circuit_breaker) else None,
        )
        reopen = partial(
            Opening,
            _absolute(target),
            timeout,
            codec,
            tls,
            token,
            history=history,
            helper=helper,
            circuit_breaker=circuit_breaker,
            consistency=consistency,
        )
        is_in_memory = isinstance(target, Memory)
        connection = Connection(
            opener,
            is_in_memory=is_in_memory,
            reopen=None if is_in_memory or exclusive else reopen,
            breakers=breakers,
        )
        super().__init__(
            NamespaceBackend(connection, name, owns=True),
            target=str(target),
            timeout=timeout,
            type=codec,
            consistency=consistency,
        )

    def __await__(self) -> Generator[Any, None, KV]:
        return self._open().__await__()

    async def __aenter__(self) -> KV:  # type: ignore[override]  # programs name this type
        return await self._open()

    async def _open(self) -> KV:
        """Open the store in the running event loop. This can be repeated after `close`."""
        await wait_briefly(running_for(self._backend.connection))  # such as a cancelled `close`
        self._open_blocks.is_closing = False
        await self._backend.connection.open()
        try:
            await prepare_patterns(self)
        except BaseException:  # The caller was cancelled, and gets no store that it could close.
            await self.close()
            raise
        return self


def _absolute(target: Target) -> Target:
    """The program may change its working directory before the store is opened."""
    return Directory(target.path.absolute()) if isinstance(target, Directory) else target


def _opener(
    target: Target,
    namespace: str,
    timeout: float,
    tls: TLS | str | os.PathLike[str] | bool | None,
    token: TokenSource | None,
    *,
    history: Duration,
    exclusive: bool,
    helper: bool,
    breakers: Peers | None,
) -> Opener:
    """Return the function that opens the backend. A forked process calls it again."""
    place = _absolute(target)
    history_seconds = check_history(history)
    if exclusive and helper:
        raise InvalidArgument("an exclusive store has no helper process: give only one of them")
    wants_helper = isinstance(place, Directory) and read_switch(HELPER_VARIABLE, default=helper)
    read_switch(BLOCKING_SESSIONS_VARIABLE, default=True)  # Later, no caller would get the error.

    async def open_backend() -> RootBackend:
        if isinstance(place, Cluster):
            from kvorum._base.security.connection import Security  # noqa: PLC0415 - slow
            from kvorum._transport.cluster.backend import ClusterBackend  # noqa: PLC0415 - slow

            cluster = ClusterBackend(place.addresses, Security.of(tls, token))
            return cluster if breakers is None else BreakerBackend(cluster, timeout, breakers)
        from kvorum._transport.embedded.opening import open_embedded  # noqa: PLC0415 - slow

        return await open_embedded(
            place.path if isinstance(place, Directory) else None,
            exclusive=exclusive,
            helper=wants_helper,
            history_seconds=history_seconds,
            timeout_seconds=timeout,
        )

    async def open_with_namespace() -> RootBackend:
        backend = await open_backend()
        try:
            await Namespaces(Connection.of(backend), timeout).create(namespace)
        except BaseException:
            await backend.close()
            raise
        return backend

    # A store in memory is always new, so nobody else could have created its namespace.
    is_missing = isinstance(place, Memory) and namespace != DEFAULT and "/" not in namespace
    return open_with_namespace if is_missing else open_backend


def open(
    target: str | os.PathLike[str],
    *,
    namespace: str | None = None,
    timeout: float = limits.DEFAULT_TIMEOUT_SECONDS,
    type: ValueType = "json",
    consistency: Consistency = "linearizable",
    tls: TLS | str | os.PathLike[str] | bool | None = None,
    token: TokenSource | None = None,
    history: Duration = limits.DEFAULT_HISTORY_SECONDS,
    exclusive: bool = False,
    helper: bool = False,
    circuit_breaker: bool = False,
) -> Opening:
    """Open a store: "memory:", a directory, or "kvorum://host:port,host:port,...".

        kv = await kvorum.open("memory:")
        async with kvorum.open("./data") as kv: ...

    A module can create its store, and the patterns that use it, when it is imported. The store is
    then opened in the lifespan of the application, or by the first call:

        kv = kvorum.open("./data")
        pages = Cache(kv, "pages", ttl=300)

        async def lifespan(app):
            async with kv:
                yield

    Opening a cluster does not connect to it. The first call does. An embedded store on disk refuses
    writes with `QuotaExceeded` while its disk has less than 256 MiB of free space.

    Args:
        namespace: the namespace to use, or a partition such as "cache/3". A cluster can also name
            it in the target: "kvorum://host:port/shop". Calls raise `NamespaceNotFound` until it is
            created, except that a store in memory creates it. See `KV.namespace`.
        timeout: the default timeout of calls, in seconds.
        type: the default encoding of values, as described in `KV`.
        consistency: the default consistency of `get`, `list`, `scan`, `exists` and `ttl`, as
            described in `KV.get`. It does not apply to transactions and patterns.
        tls: only for clusters: a `TLS`, the path of the CA certificate, or True for certificates of
            a public authority.
        token: only for clusters: a token, the path of a file that contains it, or a fast and
            thread-safe function that returns it.
        history: how long earlier revisions can be read and watched, in seconds or as a timedelta,
            at least one second. During this time, a store keeps every value that was replaced or
            deleted. The default of one hour gives way when its space is needed. Another one stays.
            Clusters ignore this argument: their nodes have the setting `history_seconds`.
            In a shared directory, the longest history of all processes applies.
            `math.inf` keeps the history until `KV.compact` deletes it.
        exclusive: only for an embedded store on disk: refuse other processes. By default, all
            processes of a machine can use the same directory.
        helper: only for an embedded store on disk: let a helper process own the directory, so that
            other processes do not depend on this one. Use it in servers and workers. Writes and
            first reads then need a round trip. The environment variable `KVORUM_HELPER`, 1 or 0,
            replaces this argument.
        circuit_breaker: only for clusters: after a call has waited for the whole `timeout` in an
            outage, further calls raise its error at once, until a read in the background is
            answered. Use it in web servers. Calls with a longer timeout, watches and the renewals
            of leases still wait.

    If `tls` and `token` are None, environment variables such as `KVORUM_TLS_CA` and
    `KVORUM_TOKEN_FILE` apply.

    Raises:
        InvalidTarget: the target is not valid, or is a text such as "data/shop" that could be a
            host or a new directory. Write "kvorum://data/shop" or "./data/shop".
        DataDirectoryInUse: this or another process needs the directory for itself.
        StorageError: the directory cannot be opened.
        Closed: gRPC cannot be used, because this process was forked.
    """
    return Opening(
        parse_target(target),
        check_timeout(timeout),
        type,
        tls,
        token,
        history=history,
        exclusive=exclusive,
        helper=helper,
        circuit_breaker=circuit_breaker,
        consistency=consistency,
        namespace=namespace,
    )


def open_sync(
    target: str | os.PathLike[str],
    *,
    namespace: str | None = None,
    timeout: float = limits.DEFAULT_TIMEOUT_SECONDS,
    type: ValueType = "json",
    consistency: Consistency = "linearizable",
    tls: TLS | str | os.PathLike[str] | bool | None = None,
    token: TokenSource | None = None,
    history: Duration = limits.DEFAULT_HISTORY_SECONDS,
    exclusive: bool = False,
    helper: bool = False,
    circuit_breaker: bool = False,
) -> SyncKV:
    """Open a store for programs without an event loop. The arguments are those of `open`.

        with kvorum.open_sync("memory:") as kv: ...

    Unlike `open`, this opens the store at once. A forked process can go on using it: it gets its
    own connection to a cluster or to an embedded store on disk, or its own empty store for
    "memory:".
    """
    return SyncKV.open(
        open(
            target,
            namespace=namespace,
            timeout=timeout,
            type=type,
            consistency=consistency,
            tls=tls,
            token=token,
            history=history,
            exclusive=exclusive,
            helper=helper,
            circuit_breaker=circuit_breaker,
        )
    )
