"""Lets a thread that makes one call at a time talk to a node without the event loop.

The way through the event loop costs a blocking call several thread switches. They are worth it only
for concurrent calls, which share messages. A store therefore opens a second session in addition to
that of the event loop. The calling thread reads and writes this *blocking session* itself.

A blocking session makes only the first attempt of a call. If the answer is not final, the event
loop retries the call (backend.py). The event loop also opens the sessions, closes idle ones, and
ends a wait that takes too long, because gRPC has no timeout for one message (blocking_timer.py).

Rules:

- The sessions of all groups share one connection to each node, which carries one call at a time.
  Other calls go through the event loop. No call waits for this connection to be established.
- The session of the event loop stays open. It reports new leaders and members while no thread
  reads, and a blocking session ends with it.
- A relayed route has no blocking session. A load balancer could pass it to another node, and the
  session of the event loop would not show that this node has failed.
- A write gets its number from the window of the event loop (window.py), so that the later writes of
  the store carry the fence against it. It needs a moment without other unanswered writes.
- After a call without a final answer, the session is never used again, unless the node was only
  overloaded.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import Any, Final

from kvorum import limits
from kvorum._base.network.channels import CONNECT_SECONDS
from kvorum._base.network.cluster_identity import are_replaced
from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.primitives import call_locked, caller_may_block
from kvorum._base.protocol.backoff import jitter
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
from kvorum._transport.pending import Attempt, exceeds, is_for_any_node, is_write
from kvorum._transport.session.framing import ReplyAssembly, element_header
from kvorum._transport.session.outbox import timeout_ms
from kvorum._transport.session.stream import METHOD
from kvorum._transport.transitions import Action, Event, State
from kvorum._transport.window import Window
from kvorum.errors import KvorumError
from kvorumpb.v1.kv_pb2 import Call, Reply, SessionResponse

LOOP_TURN_SECONDS: Final = 5.0
"""One call in this time goes through the event loop, beginning with the first one. Otherwise, a
proxy would end the session of the event loop for being idle."""
START_SECONDS: Final = 0.05
"""A session is opened only for a call that comes this long after the turn of the event loop. A
script or a rare request has ended by then, and would not make up for another connection."""
REOPEN_SECONDS: Final = 1.0
"""The pause after the end of a session, in addition to the one that the leader has asked for. A new
leader first has to accept the other connections."""
IDLE_SECONDS: Final = 300.0
"""A session ends after this time without a call. It is long, because a new connection costs as
much as about ten calls save."""
MIN_TIMEOUT_SECONDS: Final = 2 * PACE_SECONDS
"""A call with a shorter timeout uses no blocking session. It would have to wake the event loop for
its deadline anyway."""
_PAUSE_FACTOR: Final = 8
"""The pause before the next session grows by this factor after one that has served no call, up to
IDLE_SECONDS. A node with many connections refuses blocking sessions."""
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
        self._timer = connections.blocking.timer
        self._loop_turn_at = self._opens_at = -math.inf
        """When the next call goes through the event loop, and when a session may be opened. Any
        thread sets them, because a lost update costs only speed."""
        self._pause_seconds = START_SECONDS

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
        if way is None or way.member:
            return DECLINED
        if timeout_seconds < MIN_TIMEOUT_SECONDS or not caller_may_block():
            return DECLINED
        session = self._session_for(way)
        if session is None or exceeds(call, limits.MAX_BATCH_BYTES // 2):
            return DECLINED
        outcome: Reply | Attempt | Declined
        if not writes:
            outcome = session.call(call, timeout_seconds, writes=False)
        elif window is None or not (sequence := window.next_if_settled()):
            return DECLINED
        else:

            def write() -> Reply | Attempt | Declined:
                if not window.take_outside(sequence):
                    return DECLINED
                origin = getattr(call, request).origin
                origin.client_id = window.client_id
                origin.sequence, origin.acknowledged = sequence, sequence - 1
                first = session.call(call, timeout_seconds, writes=True)
                if isinstance(first, Attempt) and first.state is State.LOST:
                    return resume(first._replace(window=window))
                return first

            outcome = call_locked(window.outside, write)
        return resume(outcome) if isinstance(outcome, Attempt) else outcome

    def review(self) -> None:
        """Close the sessions whose ways have ended."""
        if self._sessions:
            self._timer.check()

    async def close(self, *, grace_seconds: float = 0.0) -> None:
        """Close all sessions. After the grace period, their calls continue in the event loop."""
        sessions, self._sessions, self._loop_turn_at = self._sessions, {}, -math.inf
        if sessions:
            self._timer.checks.discard(self._supervise)
            self._timer.check()
        grace_end = monotonic() + grace_seconds
        for session in sessions.values():
            while not session.close_if_free() and monotonic() < grace_end + _CLOSING_SECONDS:
                if not session.is_writing or monotonic() >= grace_end:
                    session.cancel()
                await asyncio.sleep(0.001)

    def _is_in_use(self, way: Session) -> bool:
        return way is self._search.leader or way is self._followers.session

    def _session_for(self, way: Session) -> _Session | None:
        """Return the session that can carry a call now. If there is none, have one opened."""
        now = monotonic()
        if now >= self._loop_turn_at:
            self._loop_turn_at = now + LOOP_TURN_SECONDS
            self._opens_at = max(self._opens_at, now + START_SECONDS)
        elif (session := self._sessions.get(way)) is None:
            if now >= self._opens_at:
                with suppress(RuntimeError):  # the event loop was closed
                    self._loop.call_soon_threadsafe(self._open, way, context=Context())
        elif session.is_free:
            return session
        elif not session.lock.locked():  # It may have failed.
            self._timer.check_by(now)
        return None

    def _open(self, way: Session) -> None:
        if way in self._sessions or monotonic() < self._opens_at or not self._is_in_use(way):
            return
        try:
            stream = self._channels.open(way.address, METHOD, way.metadata)
        except Unsupported as error:
            logger.info("blocking calls go through the event loop: %s", str(error))
            self._opens_at = math.inf
            return
        except KvorumError:  # The files for TLS are unreadable now, or `way` is still connecting.
            self._pause(has_served=False)
            return
        self._sessions[way] = _Session(
            stream, way, self._followers.advice, self._connections, way is self._search.leader
        )
        self._timer.checks.add(self._supervise)
        self._timer.check()

    def _pause(self, *, has_served: bool) -> None:
        longer = min(_PAUSE_FACTOR * self._pause_seconds, IDLE_SECONDS)
        self._pause_seconds = START_SECONDS if has_served else longer
        seconds = jitter(max(self._pause_seconds, REOPEN_SECONDS + self._search.pause_seconds))
        self._opens_at = max(self._opens_at, monotonic() + seconds)

    def _supervise(self) -> float:
        """Check all sessions, and return when the next check is due."""
        now, due = monotonic(), math.inf
        for way, session in tuple(self._sessions.items()):
            way.used_at = self._loop.time() - (now - session.active_at)
            check = self._check_call if session.is_busy else self._check_idle
            due = min(due, check(way, session, now))
        if not self._sessions:
            self._timer.checks.discard(self._supervise)
        return due

    def _check_idle(self, way: Session, session: _Session, now: float) -> float:
        """Close the session if it is not needed."""
        ends_at = session.active_at + (IDLE_SECONDS if session.is_connected else 0.0)
        if not session.is_open:
            ends_at = max(ends_at, session.active_at + CONNECT_SECONDS)
        if session.is_usable and now < ends_at and self._is_in_use(way):
            if now + PACE_SECONDS < session.due:  # The next calls need not wake the event loop.
                return session.due
            # Nothing reports the end of a follower's session, or a failure to connect.
            is_stable = session.is_open and way is self._search.leader
            return ends_at if is_stable else min(ends_at, now + CONNECT_SECONDS)
        if not session.close_if_free():
            return now + PACE_SECONDS
        del self._sessions[way]
        self._pause(has_served=session.has_served)
        return math.inf

    def _check_call(self, way: Session, session: _Session, now: float) -> float:
        """End the wait of a call whose deadline has passed, or that another node should get."""
        if now >= session.deadline:
            session.cancel()
        elif session.deadline < math.inf:
            silence = now - session.active_at
            if silence > self._patience_seconds(way, session):
                self._on_overdue(way, session, silence)
            next_at = max(session.active_at + PATIENCE_SECONDS, now + self._search.pace_seconds)
            return min(session.deadline, next_at)
        return now + PACE_SECONDS

    def _patience_seconds(self, way: Session, session: _Session) -> float:
        if way is self._followers.session:
            return self._connections.patience.seconds(session.deadline - session.began_at)
        return PATIENCE_SECONDS

    def _on_overdue(self, way: Session, session: _Session, silence: float) -> None:
        # Another attempt would repeat the work of a slow leader, and only the first answer to a
        # write has all its results. The call therefore stays as long as its node is the leader,
        # and the event loop looks for another one in the meantime.
        if not (session.needs_leader and way is self._search.leader):
            session.cancel()
        if session.is_open:
            self._loop_turn_at = -math.inf  # The next call finds out whether the node answers.
            way.note_owed(self._loop.time() - silence)
            if 2 * monotonic() > session.began_at + session.deadline:
                self._search.is_urgent = True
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
        self.is_open = False
        """True after the first message of the node. Calls are not sent before."""
        self.has_served = False
        """True after a final answer."""
        self.is_writing = False
        """True while a write waits for its answer."""
        self.began_at = self.active_at = self.due = monotonic()
        """When the last call began; when it began or last received a message; and when it needs
        its first check."""
        self.deadline = math.inf
        self._sent: Call | None = None
        """The call that waits for its answer."""
        self._is_intact = True
        """False during a call, so that it stays False if the call is interrupted."""
        self._is_cancelled = False
        self._timer = connections.blocking.timer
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
    def is_usable(self) -> bool:
        return self._is_intact and not self._is_cancelled

    @property
    def is_connected(self) -> bool:
        return (stream := self._stream) is not None and stream.is_connected

    @property
    def is_free(self) -> bool:
        """A write on a lost connection would count as possibly applied, although it cannot be."""
        return self.is_usable and not self.lock.locked() and self.is_connected

    @property
    def needs_leader(self) -> bool:
        """Whether a call waits for an answer that only the leader can give."""
        call = self._sent
        return call is not None and not is_for_any_node(call, call.WhichOneof("request") or "")

    def call(self, call: Call, timeout_seconds: float, *, writes: bool) -> Reply | Attempt:
        """Make the first attempt of a call in this thread."""
        return call_locked(self.lock, self._attempt, call, timeout_seconds, writes)

    def _attempt(self, call: Call, timeout_seconds: float, writes: bool) -> Reply | Attempt:
        began_at = monotonic()
        if not self.is_usable:  # Another thread has taken the lock first.
            return Attempt(began_at)
        if self._stream is not None:
            self._stream.shared.user = self._user
        self._is_intact = False
        self.began_at = self.active_at = began_at
        self.deadline = began_at + timeout_seconds
        self.due = min(self.deadline, began_at + PATIENCE_SECONDS)
        self._timer.check_by(self.due)
        if not (self.is_open or self._greet()):
            return Attempt(began_at)
        self._sent, self.is_writing = call, writes
        reply = self._exchange(call)
        self._sent, self.is_writing, self.deadline = None, False, math.inf
        if reply is not None and not reply.HasField("error"):
            self._is_intact = self.has_served = True
            return reply
        error = from_status(reply.error, write=writes) if reply else transitions.STREAM_ENDED
        event = transitions.event_of(error)
        route = transitions.route_of(is_advised=not self._to_leader, writes=writes)
        if transitions.decide(event, route, State.SENT) is not Action.FAIL:
            self._is_intact = event is Event.OVERLOADED  # A new connection would add to the load.
            return Attempt(began_at, transitions.state_after(event, State.SENT))
        self._is_intact = self.has_served = True
        try:
            raise error
        finally:
            del error  # It would be in a cycle with this frame.

    def cancel(self) -> None:
        self._is_cancelled = True
        if (stream := self._stream) is not None:
            stream.cancel()

    def close_if_free(self) -> bool:
        """Close the session unless a call uses it. Returns whether it is closed."""
        if not self.lock.acquire(blocking=False):
            if self._stream is not None and not self.is_busy and self._stream.abandon():
                self._stream, self._is_intact = None, False
            return self._stream is None
        try:
            stream, self._stream, self._is_intact = self._stream, None, False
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
                self._on_answer(self._address, self.active_at - self.began_at)
                return replies[0]
            response = self._receive(None)
        return None

    def _receive(self, message: bytes | None) -> SessionResponse | None:
        data = None if self._stream is None else self._stream.exchange(message)
        if data is None:
            return None
        self.active_at = monotonic()  # The parts of a long reply show that the node works.
        response = SessionResponse.FromString(data)
        if response.HasField("leadership") and self._address in (
            response.leadership.address,
            response.leadership.read_from,  # A follower renews the advice.
        ):
            self._advice.advise(response.leadership.read_from)
        return response
