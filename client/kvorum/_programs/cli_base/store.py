"""Connects a command to its target: opens the store, or uses the one of `kvorum shell`."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, ClassVar, Final, Self

import kvorum
from kvorum import limits
from kvorum._base.protocol import namespaces
from kvorum._calls.target import Cluster, Directory, parse_target
from kvorum._programs.cli_base.option_names import NAMESPACE_VARIABLE, TARGET_VARIABLE
from kvorum._programs.local_cluster.cluster_file import (
    ClusterFile,
    NoClusterHere,
    default_directory,
)
from kvorum._programs.local_cluster.local_tls import set_variables
from kvorum.errors import CrossPartition, InvalidTarget

if TYPE_CHECKING:
    from kvorum import KV
    from kvorum._programs.admin.cluster import ClusterAdmin
    from kvorum.opening import Opening


_HELPER_VARIABLE: Final = "KVORUM_HELPER"


def choose_target(given: str | None) -> str:
    """Return the given target, or the local cluster that `kvorum cluster` uses by default.

    Raises:
        InvalidTarget: there is no target and no local cluster.
    """
    if given is not None:
        return given
    try:
        directory = default_directory()
        target = ClusterFile.read(directory).target
    except NoClusterHere:
        raise InvalidTarget(
            "there is no target: give --target host:port,... (or KVORUM_TARGET), or start a local"
            " cluster in this directory with `kvorum cluster up`"
        ) from None
    set_variables(directory)
    return target


def cluster_addresses(target: str) -> tuple[str, ...]:
    """Return the addresses in a target. Raises InvalidTarget if it is not a cluster."""
    parsed = parse_target(target)
    if not isinstance(parsed, Cluster):
        raise InvalidTarget(
            f"{target} is not a cluster: give the addresses of its nodes, host:port,..."
        )
    return parsed.addresses


def choose_namespace(target: str, given: str | None) -> str:
    """Return the namespace that the option or the path of the target names, or "" without one.

    Raises:
        InvalidArgument: they name different namespaces, or the option is not a name.
    """
    parsed = parse_target(target)
    path = parsed.namespace if isinstance(parsed, Cluster) else ""
    if given is None:
        return path
    namespaces.split_reference(given)
    if path not in ("", given, given.partition("/")[0]):
        raise InvalidTarget(
            f"the target names the namespace {path!r}, but --namespace or {NAMESPACE_VARIABLE}"
            f" names {given!r}: remove one of them"
        )
    return given


def with_path(target: str, namespace: str) -> str:
    """Return the target with another namespace as its path. Only a cluster can have one."""
    parsed = parse_target(target)
    if isinstance(parsed, Cluster) and parsed.namespace != namespace:
        return str(Cluster(parsed.addresses, namespace))
    return target


@contextmanager
def exported(target: str, namespace: str) -> Iterator[None]:
    """Set the environment variables for the target and the namespace during the block.

    The command runs for long, so no store of its process or its children should own a directory.
    """
    helper = os.environ.get(_HELPER_VARIABLE) or "1"
    wanted = {TARGET_VARIABLE: target, NAMESPACE_VARIABLE: namespace, _HELPER_VARIABLE: helper}
    before = {name: os.environ.get(name, "") for name in wanted}

    def put(values: dict[str, str]) -> None:
        for name, value in values.items():
            if value:
                os.environ[name] = value
            else:
                os.environ.pop(name, None)

    put(wanted)
    try:
        yield
    finally:
        put(before)


def with_store[T](
    target: str | None,
    namespace: str | None,
    timeout: float,
    work: Callable[[KV], Awaitable[T]],
    *,
    create: bool = False,
    helper: bool = False,
    run: Callable[[Opening, Callable[[KV], Awaitable[T]]], T] | None = None,
) -> T:
    """Run `work` with the store that is already open, or open the store and close it afterwards.

    Args:
        create: whether a directory without a store gets one. Only commands that add keys do this.
            Otherwise a mistyped path would look like an empty store.
        helper: as for `kvorum.open`, for commands that run until they are stopped.
        run: opens the store, runs `work` and closes the store. By default, the store runs in an
            event loop of the calling thread.
    """
    chosen = choose_target(target)
    name = choose_namespace(chosen, namespace)
    chosen = with_path(chosen, "")

    try:
        if OpenStore.current is not None and OpenStore.current.serves(chosen, timeout):
            return OpenStore.current.run(work, name or namespaces.DEFAULT)
        if not create or name not in ("", namespaces.DEFAULT):  # a new store lacks the namespace
            _require_store(chosen, name)
        store = kvorum.open(chosen, namespace=name or None, timeout=timeout, helper=helper)
        return (run or _run_here)(store, work)
    except CrossPartition as error:
        raise CrossPartition(
            f"{error}. `kvorum namespace show {name} --key KEY` finds the partition of a key"
        ) from None


def _run_here[T](store: Opening, work: Callable[[KV], Awaitable[T]]) -> T:
    async def session() -> T:
        async with store as kv:
            return await work(kv)

    return asyncio.run(session())


def with_admin[T](target: str | None, work: Callable[[ClusterAdmin], Awaitable[T]]) -> T:
    """Run `work` with a connection to the nodes of the cluster."""
    from kvorum._programs.admin.cluster import ClusterAdmin  # noqa: PLC0415 - imports grpc

    async def session() -> T:
        async with ClusterAdmin(cluster_addresses(choose_target(target))) as admin:
            return await work(admin)

    return asyncio.run(session())


def _require_store(target: str, namespace: str) -> None:
    """Refuse a missing or empty directory. Opening refuses other directories without a store."""
    is_default = namespace in ("", namespaces.DEFAULT)
    how = "`kvorum put` or `kvorum import`" if is_default else "`kvorum namespace create`"
    match parse_target(target):
        case Directory(path) if not path.exists() or (path.is_dir() and not any(path.iterdir())):
            raise InvalidTarget(
                f"{path} does not contain a store: check the path, or create a store there with"
                f" {how}"
            )


class OpenStore:
    """A store that stays open for many commands of this process.

    Data in memory would be lost between two commands, and an embedded store on disk takes long to
    open.
    """

    current: ClassVar[Self | None] = None

    def __init__(self, target: str, timeout: float, namespace: str = "") -> None:
        """`namespace` is for the commands that name none. It replaces the path of the target."""
        self.target = with_path(target, "")
        self._namespace = namespace
        self._variables = exported(self.target, namespace)
        self._runner = asyncio.Runner()
        self._kv = self._runner.run(self._open(timeout))

    async def _open(self, timeout: float) -> KV:
        namespace = self._namespace or None
        kv = kvorum.open(self.target, namespace=namespace, timeout=timeout, helper=True)
        if not isinstance(parse_target(self.target), Directory):
            return await kv
        # A store that its first call opens has its own thread. It can therefore follow a new
        # owner between two commands, while this event loop does not run.
        await kv.exists("any key")
        return kv

    def serves(self, target: str, timeout: float) -> bool:
        """Return whether a command can use this store. A custom timeout needs a new connection."""
        has_default = timeout == limits.DEFAULT_TIMEOUT_SECONDS
        return target == self.target and (
            has_default or not isinstance(parse_target(target), Cluster)
        )

    def run[T](self, work: Callable[[KV], Awaitable[T]], namespace: str = "") -> T:
        """Run `work`. Ctrl-C cancels the work, but does not close the store."""

        async def working() -> T:
            return await work(self._kv.namespace(namespace) if namespace else self._kv)

        return self._runner.run(working())

    def __enter__(self) -> Self:
        """Let all commands of this process use this store while the `with` block runs."""
        OpenStore.current = self
        self._variables.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        OpenStore.current = None
        self._variables.__exit__(None, None, None)
        self._runner.run(self._kv.close())
        self._runner.close()
