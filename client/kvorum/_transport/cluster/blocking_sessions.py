"""Lets a thread that makes one call at a time talk to a node without the event loop.

The way through the event loop costs a blocking call several thread switches. They are worth it for
concurrent calls, which share messages. If a store gets many calls one after the other, it therefore
opens a second session in addition to that of the event loop. The calling thread reads and writes
this *blocking session* itself.

A blocking session makes only the first attempt of a call. If the answer is not final, the session
ends, and the event loop retries the call (backend.py). The event loop also opens the sessions,
closes idle ones, and ends a wait that takes too long, because gRPC has no timeout for one message.

Rules:

- The sessions of all groups share one connection to each node, which carries one call at a time.
  Other calls go through the event loop.
- A write gets its number from the window of the event loop (window.py), so that the later writes of
  the store carry the fence against it. It needs a moment without other unanswered writes.
- After a call without a final answer, the session is never used again.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import Any, Final

from kvorum import limits
from kvorum._base.network.cluster_identity import are_replaced
from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.primitives import caller_may_block
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.protocol.namespaces import DEFAULT_GROUP
from kvorum._base.protocol.status import from_status
from kvorum._transport import transitions
from kvorum._transport.cluster.advice import Advice
from kvorum._transport.cluster.blocking_channels import BlockingStream, Unsupported
from kvorum._transport.cluster.connections import Connections
from kvorum._transport.cluster.follower_calls import FollowerCalls
from kvorum._transport.cluster.known_node import PACE_SECONDS, PATIENCE_SECONDS, Session
from kvorum._transport.cluster.leader_search import LeaderSearch
from kvorum._transport.pending import Attempt, exceeds, is_write
from kvorum._transport.session.framing import ReplyAssembly, element_header
from kvorum._transport.session.outbox import timeout_ms
from kvorum._transport.session.stream import METHOD
from kvorum._transport.transitions import Action, State
from kvorum._transport.window import Window
from kvorum.errors import KvorumError
from kvorumpb.v1.kv_pb2 import Call, Reply, SessionResponse

OPENING_CALLS: Final = 50
OPENING_SECONDS: Final = 1.0
"""A blocking session needs another connection, so it is opened only after OPENING_CALLS calls
within this time."""
IDLE_SECONDS: Final = 5.0
"""A session ends before its first keepalive ping, because no thread would wait for the answer."""
MIN_TIMEOUT_SECONDS: Final = 2 * PACE_SECONDS
"""A call with a shorter timeout uses no blocking session, because the event loop checks these
sessions too rarely to end the call in time."""
_CLOSING_SECONDS: Final = 1.0
"""How long `close` waits for a running call. The wait must be limited: a signal handler that closes
the store may have interrupted this very call."""

logger = logging.getLogger("kvorum.client")


class BlockingSessions:
    """The blocking sessions of one group. Only `call` may be used outside the event loop."""

    def __init__(
        self,
        connections: Connections[Any],
        followers: FollowerCalls,
        search: LeaderSearch,
        reconcile: Callable[[], None],
    ) -> None:
        """`reconcile` is called while a node owes an answer, to look for another leader."""
        self._loop = asyncio.get_running_loop()
        self._connections = connections
        self._channels = connections.blocking
        self._followers = followers
        self._search = search
        self._reconcile = reconcile
        self._sessions: dict[Session, _Session] = {}
        """The blocking sessions. The key of each one is its *way*: the session of the event loop
        that leads to the same node."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_supported = True

    def call(
        self,
        call: Call,
        timeout_seconds: float,
        window: Window | None,
        resume: Callable[[Attempt], Reply],
    ) -> Reply | Declined:
        """Send the call, and wait for its reply in this thread. Raises the final error of the call.

        `resume` continues an attempt without a final answer in the event loop, and waits for it.
        """
        request = call.WhichOneof("request") or ""
        writes = is_write(call, request)
        if self._followers.advice.address() and self._followers.accepts(
            call, request, writes=writes
        ):
            way = self._followers.advised_session()  # If there is none, the event loop opens it.
        else:
            way = self._search.leader
        if way is None or timeout_seconds < MIN_TIMEOUT_SECONDS or not caller_may_block():
            return DECLINED
        session = self._sessions.get(way)
        if session is None:
            self._count_miss(way)
            return DECLINED
        if not session.is_free or exceeds(call, limits.MAX_BATCH_BYTES // 2):
            return DECLINED
        if not writes:
            outcome = session.call(call, timeout_seconds, writes=False)
        elif window is None or not (sequence := window.next_if_settled()):
            return DECLINED
        else:
            with window.outside:
                if not window.take_outside(sequence):
                    return DECLINED
                origin = getattr(call, request).origin
                origin.client_id = window.client_id
                origin.sequence, origin.acknowledged = sequence, sequence - 1
                outcome = session.call(call, timeout_seconds, writes=True)
                if isinstance(outcome, Attempt) and outcome.state is State.LOST:
                    return resume(outcome._replace(window=window))
        return resume(outcome) if isinstance(outcome, Attempt) else outcome

    async def close(self, *, grace_seconds: float = 0.0) -> None:
        """Close all sessions. After the grace period, their calls continue in the event loop."""
        if self._timer is not None:
            self._timer.cancel()
        sessions, self._sessions, self._timer = self._sessions, {}, None
        grace_end = monotonic() + grace_seconds
        for session in sessions.values():
            while not session.close_if_free() and monotonic() < grace_end + _CLOSING_SECONDS:
                if not session.is_writing or monotonic() >= grace_end:
                    session.cancel()
                await asyncio.sleep(0.001)

    def _is_in_use(self, way: Session) -> bool:
        return way is self._search.leader or way is self._followers.session

    def _count_miss(self, way: Session) -> None:
        now = monotonic()
        shared = self._channels  # The calls of a store can be spread over many partitions.
        if now > shared.counted_since + OPENING_SECONDS:
            shared.misses, shared.counted_since = 0, now
        shared.misses += 1
        if shared.misses >= OPENING_CALLS and self._is_supported:
            with suppress(RuntimeError):  # the event loop was closed
                self._loop.call_soon_threadsafe(self._open, way, context=Context())

    def _open(self, way: Session) -> None:
        if way in self._sessions or not (self._is_supported and self._is_in_use(way)):
            return
        try:
            stream = self._channels.open(way.address, METHOD, way.metadata)
        except Unsupported as error:
            logger.info("blocking calls go through the event loop: %s", str(error))
            self._is_supported = False
            return
        except KvorumError:  # The files for TLS are unreadable now, or `way` is still connecting.
            self._channels.misses = 0
            return
        self._sessions[way] = _Session(
            stream, way, self._followers.advice, self._connections, way is self._search.leader
        )
        if self._timer is None:
            self._supervise()

    def _supervise(self) -> None:
        """Close the sessions that are not needed, and end the waits that take too long."""
        # All groups use the same moments, so that they wake the event loop only once.
        delay = 1.5 * PACE_SECONDS - (self._loop.time() + PACE_SECONDS / 2) % PACE_SECONDS
        now = monotonic()
        for way, session in tuple(self._sessions.items()):
            waited = now - session.began_at
            way.used_at = self._loop.time() - waited
            if not session.is_busy:
                is_healthy = session.is_usable and not session.is_late
                is_needed = is_healthy and waited < IDLE_SECONDS and self._is_in_use(way)
                if not is_needed and session.close_if_free():
                    del self._sessions[way]
            elif now >= session.deadline:
                session.cancel()
            else:
                delay = min(delay, session.deadline - now)
                if waited > self._patience_seconds(way, session) and session.deadline < math.inf:
                    self._on_overdue(way, session, waited)
        self._timer = self._loop.call_later(delay, self._supervise) if self._sessions else None

    def _patience_seconds(self, way: Session, session: _Session) -> float:
        if way is self._followers.session:
            return self._connections.patience.seconds(session.deadline - session.began_at)
        return PATIENCE_SECONDS

    def _on_overdue(self, way: Session, session: _Session, waited: float) -> None:
        # Only the first answer to a write has all its results. The write therefore stays as long
        # as its node is the leader, and the event loop looks for another one in the meantime.
        session.is_late = True
        if not (session.is_writing and way is self._search.leader):
            session.cancel()
        if session.is_open:
            way.note_owed(self._loop.time() - waited)
            self._reconcile()


class _Session:
    """One blocking session. Its private methods require the lock."""

    def __init__(
        self,
        stream: BlockingStream,
        way: Session,
        advice: Advice,
        connections: Connections[Any],
        to_leader: bool,
    ) -> None:
        self.lock: Final = stream.shared.lock
        self.is_usable = True
        """False during a call, so that it stays False if the call is interrupted."""
        self.is_open = False
        """True after the first message of the node. Calls are not sent before."""
        self.is_late = False
        """True if an answer was overdue. Further calls then go through the event loop, whose
        session finds out whether the node still answers."""
        self.is_writing = False
        """True while a write waits for its answer."""
        self.began_at = monotonic()
        """When the last call began."""
        self.deadline = math.inf
        self._stream: BlockingStream | None = stream
        self._address, self._group = way.address, way.group
        self._expected = way.leadership
        self._advice, self._on_answer = advice, connections.note_answer
        self._to_leader = to_leader
        self._last_id = 0
        self._arriving = ReplyAssembly()
        self._user = object()

    @property
    def is_busy(self) -> bool:
        """Whether a call uses this session, and not another one with the same lock."""
        stream = self._stream
        return stream is not None and self.lock.locked() and stream.shared.user is self._user

    @property
    def is_free(self) -> bool:
        return self.is_usable and not (self.is_late or self.lock.locked())

    def call(self, call: Call, timeout_seconds: float, *, writes: bool) -> Reply | Attempt:
        """Make the first attempt of a call in this thread."""
        # Unlike `acquire`, `with` releases the lock after any exception of a signal handler.
        with self.lock:
            began_at = monotonic()
            if not self.is_usable:  # Another thread has taken the lock first.
                return Attempt(began_at)
            return self._attempt(call, began_at, timeout_seconds, writes=writes)

    def _attempt(
        self, call: Call, began_at: float, timeout_seconds: float, *, writes: bool
    ) -> Reply | Attempt:
        if self._stream is not None:
            self._stream.shared.user = self._user
        self.is_usable = False
        self.began_at, self.deadline = began_at, began_at + timeout_seconds
        if not (self.is_open or self._greet()):
            return Attempt(began_at)
        self.is_writing = writes
        reply = self._exchange(call)
        self.is_writing, self.deadline = False, math.inf
        if reply is not None and not reply.HasField("error"):
            self.is_usable = True
            return reply
        error = from_status(reply.error, write=writes) if reply else transitions.STREAM_ENDED
        event = transitions.event_of(error)
        route = transitions.route_of(is_advised=not self._to_leader, writes=writes)
        if transitions.decide(event, route, State.SENT) is not Action.FAIL:
            return Attempt(began_at, transitions.state_after(event, State.SENT))
        self.is_usable = True
        try:
            raise error
        finally:
            del error  # It would be in a cycle with this frame.

    def cancel(self) -> None:
        if (stream := self._stream) is not None:
            stream.cancel()

    def close_if_free(self) -> bool:
        """Close the session unless a call uses it. Returns whether it is closed."""
        if not self.lock.acquire(blocking=False):
            if self._stream is not None and not self.is_busy and self._stream.abandon():
                self._stream, self.is_usable = None, False
            return self._stream is None
        try:
            stream, self._stream, self.is_usable = self._stream, None, False
            if stream is not None:
                stream.close()
        finally:
            self.lock.release()
        return True

    def _greet(self) -> bool:
        """Wait for the first message, and return whether it is from the expected cluster and group.

        A load balancer may have chosen a node of another cluster.
        """
        response = self._receive(None)
        if response is not None:
            greeting = response.leadership
            is_same = greeting.cluster_id == self._expected.cluster_id
            is_same &= not are_replaced(self._expected.directories, greeting.directories)
            self.is_open = is_same and (greeting.group or DEFAULT_GROUP) == self._group
        return self.is_open

    def _exchange(self, call: Call) -> Reply | None:
        """Return the reply to the call; None if the stream has ended before."""
        self._last_id = call.id = self._last_id + 1
        call.timeout_ms = timeout_ms(self.deadline - monotonic())
        data = call.SerializeToString()
        response = self._receive(element_header(len(data)) + data)
        while response is not None:
            if replies := self._arriving.replies_of(response):
                self._on_answer(self._address, monotonic() - self.began_at)
                return replies[0]
            response = self._receive(None)
        return None

    def _receive(self, message: bytes | None) -> SessionResponse | None:
        data = None if self._stream is None else self._stream.exchange(message)
        if data is None:
            return None
        response = SessionResponse.FromString(data)
        if response.HasField("leadership") and self._address in (
            response.leadership.address,
            response.leadership.read_from,  # A follower renews the advice.
        ):
            self._advice.advise(response.leadership.read_from)
        return response
