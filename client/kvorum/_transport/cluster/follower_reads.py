"""Sends linearizable reads to the follower that a busy leader has named (read_route.py).

The follower has a stream of its own, which plays no part in finding the leader. A read never waits
for this stream to open, and is never retried on it: after an error, a silence or the end of the
stream, the backend gets the read back and sends it to the leader.
"""

import asyncio
import logging
from collections.abc import Callable
from itertools import count
from typing import Any, Final

from kvorum._shared.namespaces import DEFAULT_GROUP, OF_THE_CATALOGUE
from kvorum._shared.status import from_status
from kvorum._transport.cluster.connections import Connections
from kvorum._transport.cluster.known_node import PATIENCE_SECONDS
from kvorum._transport.cluster.read_route import ReadRoute
from kvorum._transport.cluster.session_stream import SessionStream
from kvorum._transport.pending import PendingCall, is_weak
from kvorum.errors import KvorumError, Unauthenticated, Unavailable
from kvorumpb.v1.kv_pb2 import Leadership, Reply

IDLE_SECONDS: Final = 10.0
"""The stream is closed if it has carried nothing for this time."""

logger = logging.getLogger("kvorum.client")


class FollowerReads:
    """The stream to one follower at a time, and the reads on it."""

    def __init__(
        self,
        connections: Connections[Any],
        group: int,
        ids: "count[int]",
        give_back: Callable[[PendingCall], None],
    ) -> None:
        """`give_back` is called with each read that the leader has to answer."""
        self.route: Final = ReadRoute()
        self._channels = connections.reads
        self._identity = connections.identity
        self._generation = connections.identity.generation
        self._group = group
        self._ids = ids
        self._give_back = give_back
        self._loop = asyncio.get_running_loop()
        self.session: SessionStream | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def submit(self, pending: PendingCall) -> bool:
        """Send a new call to the follower if this is advised and possible. Returns whether."""
        address = self.route.address()
        if not address or pending.is_write or is_weak(pending.call, pending.request):
            return False
        if pending.request in OF_THE_CATALOGUE:
            return False
        session = self.session
        if session is None or session.address != address:
            self._open(address)
            return False
        if session.is_open:
            session.submit(pending)
        return session.is_open

    def advised_session(self) -> SessionStream | None:
        """Return the open stream that should get a read now. Any thread may ask."""
        session = self.session
        if session is None or not session.is_open:
            return None
        return session if session.address == self.route.address() else None

    async def disconnect(self) -> None:
        """Give all reads back, and end the stream. A later read may connect again."""
        self._end()
        if self._tasks:
            await asyncio.wait(self._tasks)

    # Callbacks of the session.

    def on_leadership(self, session: SessionStream, leadership: Leadership) -> None:
        """Raises Unavailable if the node belongs to another cluster."""
        self._identity.check(
            session.address, leadership.cluster_id, leadership.directories, len(leadership.members)
        )
        if self._group != DEFAULT_GROUP and self._generation != self._identity.generation:
            raise Unavailable("the cluster was created again, with other namespaces")

    def on_reply(self, session: SessionStream, pending: PendingCall, reply: Reply) -> None:
        if not reply.HasField("error"):
            pending.succeed(reply)
            return
        error = from_status(reply.error)
        if error.retryable or isinstance(error, Unauthenticated):
            self._fail(session, str(error))
        self._return(pending)

    # The stream.

    def _open(self, address: str) -> None:
        self._end()
        try:
            channel = self._channels.to(address)
        except KvorumError:  # the files for TLS are unreadable, but the leader is connected
            self.route.avoid(address)
            return
        session = self.session = SessionStream(
            address, "", channel, self, self._ids, group=self._group
        )
        self._channels.count_stream(address, self._group, 1)
        task = self._loop.create_task(self._serve(session), name=f"kvorum reads from {address}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        self._check()

    async def _serve(self, session: SessionStream) -> None:
        try:
            await session.run()
        finally:
            self._fail(session, "the stream has ended")

    def _check(self) -> None:
        """End a stream that is silent or unused. Otherwise, check it again later."""
        session = self.session
        if session is None:
            return
        if session.silent_for() > PATIENCE_SECONDS:
            self._fail(session, "it does not answer")
        elif session.is_idle and (
            self._loop.time() > max(session.heard_at, session.used_at) + IDLE_SECONDS
        ):
            self._end()
        else:
            self._timer = self._loop.call_later(PATIENCE_SECONDS / 2, self._check)

    def _fail(self, session: SessionStream, why: str) -> None:
        if session is self.session:
            logger.info("reads go to the leader instead of %s: %s", session.address, why)
            self.route.avoid(session.address)
            self._end()

    def _end(self) -> None:
        session, self.session = self.session, None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if session is not None:
            session.abort()
            self._channels.count_stream(session.address, self._group, -1)
            self._channels.release(session.address, self._group)
            for pending in (*session.in_flight.values(), *session.unexecuted_calls()):
                self._return(pending)

    def _return(self, pending: PendingCall) -> None:
        pending.sent = False
        pending.move(None)
        if not pending.future.done():
            self._give_back(pending)
