"""The stream that the watches of a group share on one node. watches.py chooses the node.

Rules:

- The client always reads the stream. The node pauses the watches whose readers are slow.
- The client leaves a node that has sent nothing for SILENT_INTERVALS of the shortest progress
  interval: the node has lost its leader, or the connection is broken.
- A node owes an answer after a request that begins a watch, and after a request for progress. The
  client then leaves it much sooner if it is silent (patience.py), and another node may answer.
- If another stream of the store sees the node fail, this one asks for progress.
- The stream ends with its last watch. It passes the watches that it cannot continue to `on_lost`.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count
from typing import Any, Final

import grpc
import grpc.aio

from kvorum import limits
from kvorum._base.network.cluster_view import Route
from kvorum._base.network.relaying import ACCEPTS_REDIRECTS, addressed_to
from kvorum._base.protocol.namespaces import stream_metadata
from kvorum._base.protocol.status import from_rpc_error
from kvorum._transport.assembly import Assembly, detached
from kvorum._transport.cluster.watch_context import WatchContext
from kvorum._transport.cluster.watch_feed import ClusterFeed, as_failure
from kvorum._transport.cluster.watch_timeouts import WatchTimeouts
from kvorum._transport.cluster.watch_transitions import State
from kvorum._transport.session.stream import check_group
from kvorum.errors import (
    FutureRevision,
    KvorumError,
    NamespaceNotFound,
    ShuttingDown,
    Unauthenticated,
    Unavailable,
)
from kvorumpb.v1.watch_pb2 import (
    Changes,
    EndWatch,
    RequestProgress,
    ResumeWatch,
    SharedProgress,
    WatchRequest,
    WatchRequests,
    WatchResponse,
    WatchUpdate,
)

SILENT_INTERVALS: Final = 3
BEGIN_SECONDS: Final = 3.0
"""How long a stream may be silent while a watch begins, if the node answers on other streams, and
unless calls are slower still. This includes connecting."""

_METHOD: Final = "/kvorumpb.v1.Watch/Watch"
_NOT_WORTH_A_RETRY: Final = frozenset(
    {
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.UNIMPLEMENTED,
    }
)

type _Call = grpc.aio.StreamStreamCall[Any, WatchResponse]
type OnLost = Callable[[list[ClusterFeed], Route, KvorumError], None]


class WatchStream:
    """Carries watches from `add` until they end, or until its node cannot continue them."""

    def __init__(
        self, context: WatchContext, on_lost: OnLost, route: Route, timeout_seconds: float
    ) -> None:
        self.route: Final = route
        self.has_refused = False
        """True if the node has ended a watch that may continue, and none began or closed since."""
        self._context, self._on_lost = context, on_lost
        self._timeout_seconds = timeout_seconds
        self._unused_ids = count(1)
        self._ids: dict[ClusterFeed, int] = {}
        self._feeds: dict[int, tuple[ClusterFeed, Assembly]] = {}
        self._beginning: set[ClusterFeed] = set()
        self._begun: dict[int, set[ClusterFeed]] = {}
        """The other watches, by their progress interval."""
        self._awaited: set[ClusterFeed] = set()
        """The watches of `wait_for` that are still beginning."""
        self._settled = asyncio.Event()
        self._requests: deque[WatchRequest] = deque()
        self._has_requests = asyncio.Event()
        self._has_heard = False
        cluster = context.connections.cluster
        self._timeouts = WatchTimeouts(cluster, route.address, self._patience_seconds)
        self._task: asyncio.Task[None] | None = context.start(self._run())

    def __contains__(self, feed: ClusterFeed) -> bool:
        return feed in self._ids

    @property
    def is_open(self) -> bool:
        return self._task is not None

    def add(self, feed: ClusterFeed) -> None:
        """Begin the watch after its position."""
        self._ids[feed] = watch_id = next(self._unused_ids)
        self._feeds[watch_id] = feed, Assembly()
        if not self._beginning:
            self._timeouts.shorten(self._begin_seconds())
        self._beginning.add(feed)
        request = WatchRequest(begin=feed.request)
        request.begin.watch_id, request.begin.after_revision = watch_id, feed.position.revision
        self._send(request)
        self._timeouts.expect_answer()
        feed.on_added()

    async def wait_for(self, feeds: Iterable[ClusterFeed]) -> None:
        """Wait until each of the watches that were just added has begun or has left the stream."""
        self._awaited = set(feeds)
        self._settled.clear()
        await self._settled.wait()

    def remove(self, feed: ClusterFeed) -> None:
        """End the watch on the node, which has room for another one then."""
        self.has_refused = False
        self._send(WatchRequest(end=EndWatch(watch_id=self._ids[feed])))
        self._detach(feed)

    def ask(self, feed: ClusterFeed) -> None:
        """Send the open request for progress of a live watch, if there is one."""
        if feed.wanted is not None:
            self._ask(feed, feed.wanted)

    def resume(self, feed: ClusterFeed) -> None:
        self._send(WatchRequest(resume=ResumeWatch(watch_id=self._ids[feed])))
        self.ask(feed)

    def close(self) -> list[ClusterFeed]:
        """End the stream, and return its watches."""
        feeds = list(self._ids)
        for collection in (self._ids, self._feeds, self._beginning, self._begun, self._requests):
            collection.clear()
        self._settled.set()
        self._timeouts.close()
        task, self._task = self._task, None
        if task is not None and task is not asyncio.current_task():
            task.cancel()
        return feeds

    # Requests.

    def _ask(self, feed: ClusterFeed, revision: int) -> None:
        progress = RequestProgress(watch_id=self._ids[feed], revision=revision)
        self._send(WatchRequest(progress=progress))
        self._timeouts.expect_answer()

    def _check_node(self) -> None:
        if feed := next((feed for feed in self._ids if feed.state is State.LIVE), None):
            self._ask(feed, 0)

    def _send(self, request: WatchRequest) -> None:
        self._requests.append(request)
        self._has_requests.set()

    async def _write(self, call: _Call) -> None:
        """A task, because gRPC allows one write at a time, and a cancelled one ends the stream."""
        requests = self._requests
        # The reader notices an error too. A stored one would refer to the call.
        with suppress(grpc.RpcError, asyncio.InvalidStateError, asyncio.CancelledError):
            while True:
                while not requests:
                    self._has_requests.clear()
                    await self._has_requests.wait()
                size = min(len(requests), limits.MAX_WATCH_UPDATES)
                batch = [requests.popleft() for _ in range(size)]
                request = (
                    WatchRequest(batch=WatchRequests(requests=batch)) if batch[1:] else batch[0]
                )
                request.shared = True
                await call.write(request)
        del call

    # Responses.

    async def _run(self) -> None:
        try:
            failure = await self._follow()
        except Exception as error:  # noqa: BLE001 - callers must not wait forever
            failure = as_failure(error)
            for feed in self.close():
                feed.fail(failure)
        else:
            self._on_lost(self.close(), self.route, failure)

    async def _follow(self) -> KvorumError:
        """Pass on the updates from the node. Returns why the node cannot continue.

        Raises errors that another node would return as well.
        """
        context, (address, member) = self._context, self.route
        channels = context.connections.watches
        metadata = (ACCEPTS_REDIRECTS, *addressed_to(member), *stream_metadata(context.group))
        call = channels.to(address).stream_stream(
            _METHOD,
            request_serializer=WatchRequest.SerializeToString,
            response_deserializer=WatchResponse.FromString,
        )(metadata=metadata)
        writing = context.start(self._write(call))
        endpoint = context.connections.cluster.endpoints[address]
        endpoint.on_failure.add(self._check_node)
        try:
            while self._feeds:
                response = await self._timeouts.wait(call.read(), self._silent_seconds())
                if not isinstance(response, WatchResponse):
                    break
                self._receive(response)
                del response  # an idle stream must not keep its last message
            return Unavailable(f"{address} ended the stream")
        except TimeoutError:
            channels.forget(address)  # a load balancer may have a better node
            endpoint.note_failure()
            context.silences += 1
            return Unavailable(f"{address} was silent for {self._timeouts.waited_seconds:.1f} s")
        except grpc.aio.AioRpcError as error:
            error.__traceback__ = None  # its frames refer to the call (_base/platform/forks.py)
            failure = from_rpc_error(error)
            # The token may have been replaced in the meantime. The next stream uses the new one.
            is_final = error.code() in _NOT_WORTH_A_RETRY or isinstance(failure, NamespaceNotFound)
            if is_final and not (self._has_heard and isinstance(failure, Unauthenticated)):
                raise failure from error
            if type(failure) in (Unavailable, ShuttingDown):
                endpoint.note_failure()
            return failure
        except KvorumError as error:
            error.__traceback__ = None
            if not error.retryable:
                raise
            return error
        finally:
            endpoint.on_failure.discard(self._check_node)
            call.cancel()
            writing.cancel()
            del call, writing  # a stored exception refers to this frame (_base/platform/forks.py)

    def _receive(self, response: WatchResponse) -> None:
        if not self._has_heard:
            self._check_origin(response)
            self._has_heard = True
        self._timeouts.note_answer()
        feeds = self._feeds
        for update in response.updates:
            if (carried := feeds.get(update.watch_id)) is not None:
                feed, assembly = carried
                try:
                    self._pass_on(update, feed, assembly)
                except KvorumError as error:
                    self._on_ended(feed, error.with_traceback(None))
            if others := update.also_watch_ids:
                changes = update.changes
                for other in others:
                    if (carried := feeds.get(other)) is not None:
                        carried[0].on_changes(changes)
        for report in response.reports:
            self._report(report)

    def _check_origin(self, first: WatchResponse) -> None:
        """Raise an error unless the stream comes from the cluster and the group of the watches."""
        identity, address = self._context.connections.identity, self.route.address
        identity.check(address, first.cluster_id, first.directories, first.member_count)
        check_group(address, self._context.group, first.group)

    def _pass_on(self, update: WatchUpdate, feed: ClusterFeed, assembly: Assembly) -> None:
        """Raises the error with which the watch has ended."""
        match heard := assembly.add(update):
            case Changes():
                feed.on_changes(heard)
            case int():
                self._settle(feed)
                self._begun.setdefault(feed.interval_ms, set()).add(feed)
                self.has_refused = False
                self._context.begun_at = self._context.loop.time()
                feed.on_begun(update.begun)
            case None:
                if update.HasField("paused"):
                    feed.on_paused()
            case _:
                self._context.silences = 0
                feed.on_progress(detached(heard))

    def _report(self, report: SharedProgress) -> None:
        self._context.silences = 0
        progress, behind = detached(report.progress), set(report.except_watch_ids)
        for feed in self._begun.get(report.progress_interval_ms, ()):
            if self._ids[feed] not in behind:
                feed.on_progress(progress)

    def _on_ended(self, feed: ClusterFeed, error: KvorumError) -> None:
        if isinstance(error, ShuttingDown):  # All other watches would follow, one by one.
            raise error
        self._detach(feed)
        if error.retryable or isinstance(error, FutureRevision):
            self.has_refused = True
            self._on_lost([feed], self.route, error)
        else:
            feed.fail(error)

    def _settle(self, feed: ClusterFeed) -> None:
        """Record that the watch is no longer beginning."""
        self._beginning.discard(feed)
        self._awaited.discard(feed)
        if not self._awaited:
            self._settled.set()

    def _detach(self, feed: ClusterFeed) -> None:
        del self._feeds[self._ids.pop(feed)]
        self._settle(feed)
        if (same := self._begun.get(feed.interval_ms)) is not None:
            same.discard(feed)
            if not same:
                del self._begun[feed.interval_ms]
        if not self._feeds:
            self.close()

    # Timeouts.

    def _silent_seconds(self) -> float:
        if self._beginning:
            return self._begin_seconds()
        return SILENT_INTERVALS * min(self._begun) / 1000

    def _begin_seconds(self) -> float:
        return max(BEGIN_SECONDS, self._call_seconds())

    def _patience_seconds(self) -> float:
        return self._call_seconds() * (1 << min(self._context.silences, 10))

    def _call_seconds(self) -> float:
        """How long a call would wait for a silent node."""
        return self._context.connections.patience.seconds(self._timeout_seconds)
