"""The interface of everything that carries out calls and watches."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any

from kvorum._base.protocol.declined import DECLINED, Declined
from kvorumpb.v1.command_pb2 import Record
from kvorumpb.v1.kv_pb2 import Call, Reply
from kvorumpb.v1.namespace_pb2 import GroupInfo
from kvorumpb.v1.watch_pb2 import BeginWatch, Changes, Progress

type Wait = Callable[[Coroutine[Any, Any, Reply]], Reply]
"""Blocks the calling thread until the coroutine has run in the event loop of the backend."""


class Feed(ABC):
    """The changes of one watch: all changes of a revision together, in order, each once.

    After an error, every call raises this error. If a caller is cancelled, the next call returns
    what the cancelled one would have returned.
    """

    @property
    def quiet(self) -> tuple[int, int]:
        """Two revisions: there are no changes after the first one, up to the second one.

        Any thread may read this. It lets an idle watch advance without waking its reader.
        """
        return 0, 0

    @abstractmethod
    async def begin(self) -> int:
        """Begin the watch if needed. Return the revision after which it reports changes."""

    @abstractmethod
    async def next(self, *, progress: bool) -> Changes | Progress:
        """Wait for the next revision with changes, or for a report that there are none.

        Without `progress`, a feed may leave out the reports, and only extend `quiet`.
        """

    @abstractmethod
    async def count_arrived(self) -> int:
        """Return how many calls of `next` will end without waiting for the store."""

    @abstractmethod
    async def request_progress(self, revision: int | None) -> int:
        """Ask for a report at the revision or later, and return the revision. None: the newest.

        The watch must have begun. Another caller may be waiting in `next`.
        """

    @abstractmethod
    async def close(self) -> None:
        """End the watch. Waiting callers get `Closed`. Can be called again."""


class Backend(ABC):
    """Executes calls and watches in one event loop, until it is closed.

    The two methods that end in `_here` are optional fast paths for other threads. They give the
    final result or error of the call, or else return `DECLINED` without any effect.
    """

    @abstractmethod
    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        """Return the reply of a successful call, or raise the `KvorumError` of a failed one.

        The backend sets the ID and the timeout of the call, and the origin of a write. It retries
        the call until it gets an answer or until `timeout_seconds` have passed, and still applies a
        write only once. A `Call` must not be used again.
        """

    @abstractmethod
    def watch(self, begin: BeginWatch, *, timeout_seconds: float) -> Feed:
        """Create a watch, which has to begin within the timeout.

        Without `after_revision`, it begins at the newest revision of the store.
        """

    @abstractmethod
    async def close(self) -> None:
        """End all calls and watches with `Closed`, and release all resources.

        Can be called again.
        """

    def call_here(self, call: Call, timeout_seconds: float, wait: Wait | None) -> Reply | Declined:
        """Like `call`, but in the calling thread or greenlet, which saves two thread switches.

        A signal handler can interrupt this method at any point. It can raise an exception, or make
        another call. `wait` is None if the caller is an event loop, which must not block.
        """
        return DECLINED

    def record_here(self, key: bytes) -> Record | Declined | None:
        """Return the record that a get would return, if it is in this process. For any thread.

        This saves the coroutines and the messages of a call, which take a third of its time.
        """
        return DECLINED


class RootBackend(Backend):
    """The backend that `open` creates. Its own calls go to `default`."""

    @abstractmethod
    async def group(self, info: GroupInfo) -> Backend:
        """Return the backend of another group. It shares the connections, and ends with this one.

        Its calls raise `NamespaceNotFound` once its namespace was dropped.
        """

    async def abandon(self) -> None:
        """Release threads, files and connections, after the event loop has ended without `close`.

        This runs in another event loop, so it must not use the tasks or futures of the backend.
        """
