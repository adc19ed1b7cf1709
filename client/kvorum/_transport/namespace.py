"""The backend of one store. It selects the namespace and the partition for calls and watches.

Rules:

- The first call that reaches a namespace *pins* the store to its ID. The store never uses another
  namespace with the same name, also not in a forked process. Only a store that is opened again, or
  a new store in memory after a fork, begins without a pin.
- The store keeps the backend that it has found until a fork, a drop or `close`.
- The resolver can still have a namespace that was dropped. A store without a pin then asks for the
  name again and repeats its call, unless the call may have been applied. It does the same before it
  refuses a call because of the partitions, and before it reports a number of partitions.
- A store that has reported that there are no partitions never uses a partitioned namespace.
  The same applies to eviction.
- This code runs in the thread of the caller. It reaches the event loop only through `Connection`.
- Creating this backend allocates nothing that has to be closed, and nothing else refers to it.
"""

import asyncio
import re
from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Final
from weakref import WeakSet, finalize

from kvorum._base.platform import forks
from kvorum._base.platform.clocks import monotonic
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.protocol.namespaces import DEFAULT, partition_of, split_reference
from kvorum._base.threads.loop_thread import LoopThread
from kvorum._transport.backend import Backend, Feed
from kvorum._transport.connection import Connection
from kvorum._transport.resolver import ResolvedNamespace, Resolver, remaining_seconds
from kvorum.errors import (
    Closed,
    CrossPartition,
    NamespaceNotFound,
    OutcomeUnknown,
    PermissionDenied,
)
from kvorumpb.v1.command_pb2 import Record
from kvorumpb.v1.kv_pb2 import Call, Reply
from kvorumpb.v1.watch_pb2 import BeginWatch, Changes, Progress

type Recorder = Callable[[Call, str, Awaitable[Reply]], Awaitable[Reply]]
"""Gets a call and the name of its namespace, and awaits its reply."""


@dataclass(slots=True)
class _Destination:
    """The backend of a namespace, or of one of its partitions."""

    namespace: ResolvedNamespace
    backend: Backend


@dataclass(slots=True)
class _Pin:
    """The facts about its namespace that a store has relied on. Its partitions share them.

    Each fact holds for one `Connection.generation`, so a store that is opened again forgets it.
    """

    id: int = 0
    generation: int = -1
    unpartitioned_in: int = -1
    """The generation in which the store has reported that there are no partitions."""
    not_evicting_in: int = -1
    """The generation in which the store has reported that its namespace does not evict."""


class NamespaceBackend(Backend):
    """Passes the calls of a store to the groups of its namespace."""

    def __init__(self, connection: Connection, reference: str, *, owns: bool = False) -> None:
        """`reference` is "shop" or "cache/3". With `owns`, `close` also closes the connection.

        Raises InvalidArgument.
        """
        self._name, self._partition = split_reference(reference)
        self.connection: Final = connection
        self.reference: Final = reference
        self.recorder: Recorder | None = None
        """`KV` passes each call through it. integrations/opentelemetry.py sets it."""
        self.partition_key: bytes | None = None
        """The key from `partition`. It selects the partition, if `reference` does not."""
        self._owns = owns
        self._pin = _Pin()
        self._destination: _Destination | None = None
        """Where calls go. If it is set, it belongs to the namespace to which the store is
        pinned."""
        self._feeds: WeakSet[_NamespaceFeed] | None = None
        self._closed = False

    @property
    def is_closed(self) -> bool:
        return self._closed or self.connection.is_closed

    @property
    def scope(self) -> Hashable:
        """A value that is equal for the stores of one `open` that use the same namespace."""
        return self.connection.origin or self.connection, self._name

    def partition(self, key: bytes) -> NamespaceBackend:
        """Return a backend for the partition of the key.

        If this backend already selects a partition, the result selects the same one.
        """
        other = NamespaceBackend(self.connection, self.reference)
        other._pin = self._pin
        other.partition_key = key if self.partition_key is None else self.partition_key
        return other

    def through(self, connection: Connection) -> NamespaceBackend:
        """Return a backend for the same groups that uses a result of `Connection.for_threads`."""
        other = NamespaceBackend(connection, self.reference)
        other._pin, other.partition_key = self._pin, self.partition_key
        return other

    def partition_count(self) -> int | None:
        """Return how many partitions the calls can go to.

        The result is 0 if all calls go to one group, and None if the name is not resolved yet.
        """
        if self._name == DEFAULT or self._partition is not None or self.partition_key is not None:
            return 0
        known = self._find_known(self.connection.resolver_here())
        if known is None or (known.namespace.partitions and not self._pinned_id):
            return None
        if not known.namespace.partitions:
            self._pin.unpartitioned_in = self.connection.generation
        return len(known.namespace.partitions)

    def evicts(self) -> bool | None:
        """Return whether the namespace evicts records. None: not known yet."""
        if self._name == DEFAULT or self._pin.not_evicting_in == self.connection.generation:
            return False
        known = self._find_known(self.connection.resolver_here())
        if known is None or (known.namespace.evicts and not self._pinned_id):
            return None
        if not known.namespace.evicts:
            self._pin.not_evicting_in = self.connection.generation
        return known.namespace.evicts

    async def resolve(self, timeout_seconds: float) -> ResolvedNamespace:
        """Resolve the name and pin the store, after None from `partition_count` or `evicts`."""
        destination = await self._find(timeout_seconds, again=True)
        self._pin_to(destination)
        return destination.namespace

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        destination = self._destination
        if destination is None or destination.namespace.is_outdated():
            return await self._call_first(call, timeout_seconds)
        try:
            return await self.connection.send(destination.backend, call, timeout_seconds)
        except (NamespaceNotFound, Closed, PermissionDenied, OutcomeUnknown) as error:
            await self._explain(destination, error)
            raise

    def record_here(self, key: bytes) -> Record | Declined | None:
        if self.recorder is not None:
            return DECLINED
        destination = self._destination
        if destination is not None and not destination.namespace.is_outdated():
            return destination.backend.record_here(key)
        if (destination := self._find_known(self.connection.resolver_here())) is None:
            return DECLINED
        if (record := destination.backend.record_here(key)) is not DECLINED:
            self._pin_to(destination)
        return record

    def watch(self, begin: BeginWatch, *, timeout_seconds: float) -> Feed:
        if self.is_closed:
            raise Closed("the store is closed")
        feed = _NamespaceFeed(self, begin, timeout_seconds)
        if self._feeds is None:
            self._feeds = WeakSet()
        self._feeds.add(feed)
        return feed

    async def close(self) -> None:
        if self._owns:
            await self.connection.close()
            return
        self._closed, self._destination = True, None
        for feed in tuple(self._feeds or ()):
            await feed.close()

    @property
    def _pinned_id(self) -> int:
        """The ID of the only namespace that the store may use; 0 if there is none yet."""
        return self._pin.id if self._pin.generation == self.connection.generation else 0

    async def _call_first(self, call: Call, timeout_seconds: float) -> Reply:
        def send(destination: _Destination, seconds: float) -> Awaitable[Reply]:
            # An earlier attempt has not been applied, but may have been numbered for its group.
            if (request := call.WhichOneof("request")) in ("put", "delete", "txn"):
                getattr(call, request).ClearField("origin")
            return self.connection.send(destination.backend, call, seconds)

        return await self._find_and_use(send, timeout_seconds)

    async def _find_and_use[T](
        self, work: Callable[[_Destination, float], Awaitable[T]], timeout_seconds: float
    ) -> T:
        """Resolve the name, and run `work`. Repeat both if the resolver had a dropped namespace."""
        destination = self._find_known(await self.connection.resolver())
        began, seconds = monotonic(), timeout_seconds

        def remaining() -> float:
            return remaining_seconds(timeout_seconds, monotonic() - began)

        if destination is None:
            destination, seconds = await self._find(seconds), remaining()
        try:
            return await self._use(destination, work, seconds)
        except NamespaceNotFound, CrossPartition:
            if self._pinned_id == destination.namespace.id:
                raise
        return await self._use(await self._find(remaining(), again=True), work, remaining())

    async def _use[T](
        self,
        destination: _Destination,
        work: Callable[[_Destination, float], Awaitable[T]],
        seconds: float,
    ) -> T:
        """Run `work`, and pin the store to the namespace if the work may have reached it."""
        try:
            result = await work(destination, seconds)
        except BaseException as error:
            await self._explain(destination, error)
            if not isinstance(error, CrossPartition):
                self._pin_to(destination)
            raise
        self._pin_to(destination)
        return result

    async def _find(self, timeout_seconds: float, *, again: bool = False) -> _Destination:
        """Resolve the name. Raises NamespaceNotFound, and the errors of a read.

        With `again`, a node is asked even if the resolver knows the name.
        """
        if self._closed:
            raise Closed("the store is closed")
        resolver = await self.connection.resolver()
        known = resolver.known.get(self._name)
        doubted = known if known and (again or self._doubts(known)) else None
        resolving = resolver.resolve(self._name, timeout_seconds, doubted, min_id=self._pinned_id)
        return self._select(await self.connection.run(resolving))

    def _find_known(self, resolver: Resolver | None) -> _Destination | None:
        """Like `_find`, without waiting. None if the name has to be resolved."""
        namespace = None if resolver is None or self._closed else resolver.known.get(self._name)
        if namespace is None or self._doubts(namespace):
            return None
        return self._select(namespace)

    def _doubts(self, namespace: ResolvedNamespace) -> bool:
        """Return whether the resolver seems to have a predecessor of this store's namespace."""
        return namespace.id < self._pinned_id or self._lacks_partition(namespace)

    def _lacks_partition(self, namespace: ResolvedNamespace) -> bool:
        return self._partition is not None and self._partition >= len(namespace.partitions)

    def _select(self, namespace: ResolvedNamespace) -> _Destination:
        partitions, number = namespace.partitions, self._partition
        generation = self.connection.generation
        is_miscounted = partitions and self._pin.unpartitioned_in == generation
        evicts_unexpectedly = namespace.evicts and self._pin.not_evicting_in == generation
        if is_miscounted or evicts_unexpectedly or self._pinned_id not in (0, namespace.id):
            raise self._dropped()
        if self._lacks_partition(namespace):
            known = f"the last is {len(partitions) - 1}" if partitions else "it has none"
            raise NamespaceNotFound(
                f"the namespace {self._name!r} has no partition {number}: {known}",
                namespace=self.reference,
            )
        if number is None and self.partition_key is not None and partitions:
            number = partition_of(self.partition_key, len(partitions))
        return _Destination(namespace, namespace.whole if number is None else partitions[number])

    def _pin_to(self, destination: _Destination) -> None:
        if destination.namespace.resolver is not self.connection.resolver_here():
            return  # The destination is from before the store was opened again.
        if not self._pinned_id:
            self._pin.id = destination.namespace.id
            self._pin.generation = self.connection.generation
        if self._pin.id == destination.namespace.id and not self._closed:
            self._destination = destination

    async def _explain(self, destination: _Destination, error: BaseException) -> None:
        """Make the error name the namespace, or raise a clearer one if it was dropped."""
        namespace = destination.namespace
        if isinstance(error, PermissionDenied | OutcomeUnknown):
            # A node names only the group ID to a user without permission.
            error.message = re.sub(r"(?<=the namespace )'@\d+'", repr(self._name), error.message)
            error.args = (error.message,)
        elif isinstance(error, NamespaceNotFound) or (
            isinstance(error, Closed) and namespace.is_dropped  # `forget` closes its groups
        ):
            if error.maybe_applied:
                self._pin_to(destination)
            if not namespace.is_dropped:
                forgetting = namespace.resolver.forget(self._name, below=namespace.id + 1)
                await self.connection.run(forgetting)
            raise self._dropped(maybe_applied=error.maybe_applied) from None

    def _dropped(self, *, maybe_applied: bool = False) -> NamespaceNotFound:
        return NamespaceNotFound(
            f"the namespace {self._name!r} of this store was dropped: if it is created again, get a"
            f" new store with `namespace({self._name!r})` or `open`",
            maybe_applied=maybe_applied,
            namespace=self._name,
        )


class _NamespaceFeed(Feed):
    """A watch that resolves the name of its store when it begins, and again in a forked process."""

    def __init__(self, store: NamespaceBackend, begin: BeginWatch, timeout_seconds: float) -> None:
        self._store = store
        self._connection = store.connection
        self._request = begin
        self._timeout_seconds = timeout_seconds
        self._destination: _Destination | None = None
        self._feed: Feed | None = None
        """The watch of `_destination`."""
        self._begun: int | None = None
        self._position = 0
        """The last revision that was received."""
        self._received: deque[Changes | Progress] = deque()
        """Received changes. They are not lost if a caller in another thread is cancelled."""
        self._failure: NamespaceNotFound | Closed | None = None
        self._finalizer: finalize[..., _NamespaceFeed] | None = None
        """Closes `_feed` if the program drops the watch, as `async for` without a block does."""

    async def begin(self) -> int:
        if self._begun is None:
            self._begun = await self._run(lambda feed: feed.begin())
        return self._begun

    @property
    def quiet(self) -> tuple[int, int]:
        return (0, 0) if (feed := self._feed) is None else feed.quiet

    async def next(self, *, progress: bool) -> Changes | Progress:
        while not self._received:
            await self._run(lambda feed: self._receive(feed, progress))
        return self._received.popleft()

    async def count_arrived(self) -> int:
        return await self._run(lambda feed: feed.count_arrived()) + len(self._received)

    async def request_progress(self, revision: int | None) -> int:
        return await self._run(lambda feed: feed.request_progress(revision))

    async def close(self) -> None:
        self._failure = self._failure or Closed("the watch was closed")
        self._received.clear()
        self._notice_fork()
        if self._connection.resolver_here() is not None:
            await self._connection.run(self._close_feed())

    async def _close_feed(self) -> None:
        """This runs in the event loop of the backend, where `_begin_at` may just set the feed."""
        if self._feed is not None and self._finalizer is not None:
            self._finalizer.detach()
            await self._feed.close()

    async def _receive(self, feed: Feed, progress: bool) -> None:
        if not self._received:
            received = await feed.next(progress=progress)
            self._position = max(received.revision, self._position)
            self._received.append(received)

    async def _run[T](self, work: Callable[[Feed], Awaitable[T]]) -> T:
        """Begin the watch if necessary, and then do the work in the event loop of the backend."""
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        self._notice_fork()
        try:
            if self._destination is None:
                await self._store._find_and_use(  # noqa: SLF001 - of this module
                    lambda found, _: self._connection.run(self._begin_at(found)),
                    self._timeout_seconds,
                )
            return await self._connection.run(self._continue(work))
        except NamespaceNotFound as error:
            self._failure = error
            raise

    async def _begin_at(self, destination: _Destination) -> None:
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        if self._feed is None or destination != self._destination:
            backend, seconds = destination.backend, self._timeout_seconds
            self._feed = backend.watch(self._request, timeout_seconds=seconds)
            self._destination = destination
            loop = LoopThread(asyncio.get_running_loop())
            self._finalizer = finalize(
                self, loop.call_soon, _close_dropped, self._connection, loop, self._feed
            )
            self._finalizer.atexit = False
        self._position = max(await self._feed.begin(), self._position)

    async def _continue[T](self, work: Callable[[Feed], Awaitable[T]]) -> T:
        feed, destination = self._feed, self._destination
        assert feed is not None and destination is not None  # noqa: S101, PT018 - the watch has begun
        try:
            self._position = max(await feed.begin(), self._position)
            return await work(feed)
        except (NamespaceNotFound, Closed, PermissionDenied) as error:
            await self._store._explain(destination, error)  # noqa: SLF001 - of this module
            raise

    def _notice_fork(self) -> None:
        if self._destination is not None and self._destination.namespace.stamp.is_inherited():
            after, until = self.quiet
            if after <= self._position < until:
                self._position = until
                self._received.append(Progress(revision=until))
            forks.keep(self._feed)
            self._destination = self._feed = None
            if self._begun is not None:
                self._request.after_revision = self._position


def _close_dropped(connection: Connection, loop: LoopThread, feed: Feed) -> None:
    if not connection.is_closed:
        loop.post(feed.close())
