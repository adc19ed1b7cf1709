"""Sends calls to the leader of a group, and retries them until their deadlines.

    waiting ──(a leader is known)──> a session: unsent ──> in flight ──> answered
       ^                                           │
       └──────────── not applied: retry ───────────┘

`_reconcile` makes all decisions: it adapts the streams and the waiting calls to what is known about
the cluster. It runs after each event (a call, an answer, a message about the leader, the end of a
stream) and every PACE_SECONDS while there are unanswered calls. While the leader answers, there is
only a stream to the leader. Otherwise there is a stream to every node, because each node reports a
new leader as soon as it knows one. If the address of the leader does not work, another node relays
the stream (_shared/network/relaying.py).

All calls are retried until their deadlines. Reads, and writes that were certainly not applied, can
always be sent again. Other writes can be sent again because the cluster recognizes them by client
ID and number (registration.py), and applies them once. The caller gets an error in only two cases:

- The deadline has passed without an answer: `DeadlineExceeded.maybe_applied`.
- The cluster has forgotten the client, because there are too many: writes that may have been
  applied raise `OutcomeUnknown`. The others are sent again with a new client ID.

All calls share a budget (retries.py) for the retries of calls that a node has refused, or that were
lost twice. A call is on one stream at a time, and never sent to two nodes for speed. Only a read
can leave a stream before it is answered.

A stale read can go to any node that answers. This is usually the leader, because there is a stream
to it. If the node is too far behind the leader, the read is sent to the leader. Other reads go
to a follower if a busy leader asks for this (follower_reads.py).

Each group has its own backend (connections.py). Until its first call, a backend *rests*: it has no
streams. The backend of `default` also rests if the program uses it only to find other namespaces.
The streams of their groups then report new members.
"""

import asyncio
import logging
from collections.abc import Iterable
from itertools import count
from typing import Final

import grpc.aio

from kvorum._platform import forks
from kvorum._shared.backoff import jitter
from kvorum._shared.declined import DECLINED, Declined
from kvorum._shared.namespaces import DEFAULT_GROUP, OF_THE_CATALOGUE
from kvorum._shared.network.channels import RENEW_SECONDS
from kvorum._shared.network.relaying import HEAD_START_SECONDS
from kvorum._shared.status import from_rpc_error, from_status
from kvorum._transport.backend import Backend, Feed, RootBackend, Wait
from kvorum._transport.cluster.blocking_sessions import BlockingSessions
from kvorum._transport.cluster.connections import Connections
from kvorum._transport.cluster.follower_reads import FollowerReads
from kvorum._transport.cluster.known_node import (
    DIRECT_RETRY_SECONDS,
    PACE_SECONDS,
    PATIENCE_SECONDS,
    KnownNode,
    KnownNodes,
)
from kvorum._transport.cluster.leadership import LeaderView
from kvorum._transport.cluster.registration import Numbering
from kvorum._transport.cluster.retries import Retries, because, is_refusal
from kvorum._transport.cluster.session_stream import SessionStream
from kvorum._transport.cluster.watches import ClusterWatches
from kvorum._transport.pending import Attempt, Deadlines, PendingCall, check_loop
from kvorum.errors import (
    ClientForgotten,
    Closed,
    DeadlineExceeded,
    KvorumError,
    NamespaceNotFound,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    QuotaExceeded,
    ShuttingDown,
    TooStale,
    Unauthenticated,
)
from kvorum.security.connection import Security
from kvorum.security.diagnosis import explain_failure
from kvorumpb.v1.kv_pb2 import Call, Leadership, Reply
from kvorumpb.v1.namespace_pb2 import GroupInfo
from kvorumpb.v1.watch_pb2 import BeginWatch

STAGGER_SECONDS: Final = 0.005
"""The delay between opening streams to several nodes. Usually the first node already knows the
leader."""
GRACE_SECONDS: Final = 1.0
"""How long a former leader that still answers may finish the writes that it has received. The new
leader also recognizes these writes, but may not have stored all of their results."""

logger = logging.getLogger("kvorum.client")


class ClusterBackend(RootBackend):
    """The calls of a store to one group, and its streams to the nodes."""

    def __init__(
        self,
        addresses: Iterable[str],
        security: Security | None = None,
        of: "tuple[Connections[ClusterBackend], GroupInfo] | None" = None,
    ) -> None:
        """Without `of`, this is the backend of `default`, which owns the connections."""
        connections, info = of or (Connections(addresses, security), GroupInfo(id=DEFAULT_GROUP))
        self._connections: Final[Connections[ClusterBackend]] = connections
        self._group: Final = info.id
        self._is_partition = False
        """The sessions of a partition collect calls for longer: see session_stream.py."""
        self._loop = asyncio.get_running_loop()
        self._nodes = KnownNodes(connections.cluster, connections.security, self._reconcile)
        self._channels = connections.calls
        self._view = LeaderView()
        self._review_at: float | None = None
        """When `_review` is due. None while there is a stream to the leader."""
        self._denied_term = -1
        """The last term in which `_review` has found no leader at the address of the leader."""
        self._generation = connections.identity.generation
        self._leader: SessionStream | None = None
        self._logged: KnownNode | None = None
        """The way to the leader that was logged last."""
        self._proven_leader: SessionStream | None = None
        """The session of a node that has answered like a leader, although the nodes name another
        address for the leader."""
        self._sessions: dict[SessionStream, asyncio.Task[None]] = {}
        self._ids = count(1)
        self._waiting: dict[int, PendingCall] = {}
        self._deadlines = Deadlines(self._loop, self._expire)
        self._numbering = Numbering(self._deadlines, self._ids, self._route)
        self._retries = Retries(self._ids, self._route, lambda: self._last_failure)
        self._pace: asyncio.TimerHandle | None = None
        self._stagger: asyncio.TimerHandle | None = None
        self._heard_at = 0.0
        """When the client last received a message on a stream that has ended since."""
        self._last_failure: Exception | None = None
        self._closed = self._uses_data = False
        self._is_resting = of is not None
        self._identity = connections.identity
        self._watches = ClusterWatches(self.call, connections, info)
        self._followers = FollowerReads(connections, info.id, self._ids, self._route)
        self.read_route: Final = self._followers.route
        self._blocking = BlockingSessions(
            connections.blocking, self._followers, lambda: self._leader, self._reconcile
        )
        if of is None:
            forks.add_connection(self)
            self._reconcile()

    async def group(self, info: GroupInfo, *, is_partition: bool) -> Backend:
        known = self._connections.groups.get(info.id)
        if known is not None and known.is_outdated:
            await known.close()
        if self._closed:
            raise Closed("the store is closed")
        if info.id not in self._connections.groups:
            backend = self._connections.groups[info.id] = self._create_group(info)
            backend._is_partition = is_partition  # noqa: SLF001 - of this class
            for replica in info.replicas:
                if replica.node == info.leader:
                    backend._observe(0, replica.node, replica.address)  # noqa: SLF001 - of this class
        return self._connections.groups[info.id]

    @property
    def is_outdated(self) -> bool:
        """True if the cluster was created again. Another namespace may have the group ID now."""
        return self._group != DEFAULT_GROUP and self._generation != self._identity.generation

    def _create_group(self, info: GroupInfo) -> "ClusterBackend":
        return ClusterBackend((), of=(self._connections, info))

    async def call(
        self, call: Call, *, timeout_seconds: float, attempt: Attempt | None = None
    ) -> Reply:
        if self._closed or self.is_outdated:
            raise _namespace_lost() if self.is_outdated else Closed("the store is closed")
        pending = PendingCall(call, timeout_seconds, self._loop)
        if attempt is not None:
            pending.follow(attempt)
        self._deadlines.add(pending)
        if not self._uses_data:
            self._uses_data = pending.request not in OF_THE_CATALOGUE
        if self._connections.is_paused or attempt or not self._followers.submit(pending):
            self._route(pending)
        if self._pace is None:
            self._on_pace_timer()
        try:
            return await pending.future
        finally:
            self._deadlines.calls.discard(pending)
            pending.move(None)
            pending.settle()
            if self._numbering.waiting and not self._closed:
                self._numbering.send_waiting()

    def call_here(self, call: Call, timeout_seconds: float, wait: Wait | None) -> Reply | Declined:
        if wait is None or self._deadlines.calls:  # Concurrent calls share messages in the loop.
            return DECLINED
        outcome = self._blocking.call(call, timeout_seconds)
        if not isinstance(outcome, Attempt):
            return outcome
        try:
            return wait(self.call(call, timeout_seconds=timeout_seconds, attempt=outcome))
        except Closed:
            if outcome.window is None:
                raise
            raise Closed("the store was closed", maybe_applied=True) from None

    def watch(self, begin: BeginWatch, *, timeout_seconds: float) -> Feed:
        if self.is_outdated:
            raise _namespace_lost()
        feed, self._uses_data = self._watches.open(begin, timeout_seconds), True
        if self._is_resting:  # Watches learn of new nodes through the stream for calls.
            self._wake()
        return feed

    async def close(self) -> None:
        if not self._closed:
            check_loop(self._loop)
        self._closed, self._leader = True, None
        if self._connections.groups.get(self._group) is self:
            del self._connections.groups[self._group]
        elif self._group == DEFAULT_GROUP:
            await self._connections.close_groups()
        await self._watches.close()
        for timer in (self._pace, self._stagger):
            if timer is not None:
                timer.cancel()
        self._deadlines.close()
        for pending in self._deadlines.calls:
            pending.fail(Closed("the store was closed", maybe_applied=pending.maybe_applied))
        for session in self._sessions:
            session.abort()
        await self._followers.disconnect()
        await self._blocking.close()
        if self._sessions:
            await asyncio.wait(self._sessions.values())
        # Keep no references to gRPC objects: they make a fork unsafe (_platform/forks.py).
        self._proven_leader = self._last_failure = self._logged = None
        await self._nodes.close()
        if self._group == DEFAULT_GROUP:
            await self._connections.close_channels()

    async def disconnect(self) -> None:
        await self._connections.disconnect(self)

    def reconnect(self) -> None:
        self._connections.reconnect()

    async def leave(self) -> None:
        self._leader = None
        if self._stagger is not None:  # It would connect again, although no call waits.
            self._stagger.cancel()
            self._stagger = None
        for session in tuple(self._sessions):
            self._retire(session)
        await self._followers.disconnect()
        await self._blocking.close(grace_seconds=GRACE_SECONDS)
        await self._watches.disconnect()
        if self._sessions:
            await asyncio.wait(self._sessions.values())

    # Callbacks of the sessions.

    def on_leadership(self, session: SessionStream, leadership: Leadership) -> None:
        """A node has reported the leader. Raises Unavailable if it belongs to another cluster."""
        self._identity.check(
            session.address, leadership.cluster_id, leadership.directories, len(leadership.members)
        )
        self._watches.end_outdated()
        if self._generation != self._identity.generation:
            if self.is_outdated:
                for pending in self._deadlines.calls:
                    pending.reject(_namespace_lost())
                self._rest()
                return
            self._generation, self._view = self._identity.generation, LeaderView()
        self._nodes.note_answer(session, leadership)
        if is_direct := session.address == leadership.address:  # else members may be out of reach
            self.read_route.advise(leadership.read_from)
        if session is self._leader and leadership.term >= self._view.term and not leadership.leader:
            self._view.disclaim()
        is_own = is_direct or session.member == leadership.leader
        self._observe(leadership.term, leadership.leader, leadership.address, is_own=is_own)
        self._reconcile()

    def on_reply(self, session: SessionStream, pending: PendingCall, reply: Reply) -> None:
        """A node has answered a call."""
        if reply.HasField("error"):
            self._on_error(session, pending, reply)
            return
        if self._leader is None and not pending.any_node:
            self._note_leader(session)
        pending.succeed(reply)
        self._retries.on_answer()

    def _on_error(self, session: SessionStream, pending: PendingCall, reply: Reply) -> None:
        is_write = pending.is_write
        error = from_status(reply.error, write=is_write)
        match error:
            case NotLeader() | NoLeader() | ShuttingDown():
                if pending.any_node:
                    self._nodes.of(session).lacked_at = self._loop.time()
                self._on_refusal(session, error)
                self._wait_for_leader(pending)
                self._reconcile()
            case TooStale() if pending.any_node:
                pending.any_node, pending.too_stale = False, error
                self._wait_for_leader(pending)
                self._reconcile()
            case KvorumError(retryable=True):
                self._retries.add(pending, error.retry_delay_seconds)
            case OutcomeUnknown() | DeadlineExceeded():
                pending.lost = is_write
                self._retries.add(pending, None)
            case Unauthenticated():
                # There may be a newer token. Otherwise the node rejects the next stream.
                self._retire(session)
                self._wait_for_leader(pending)
                self._reconcile()
            case QuotaExceeded() if pending.lost:
                # This attempt was not applied, but an earlier one may have been.
                self._retries.add(pending, None)
            case ClientForgotten():
                self._on_forgotten(pending, error)
            case _:
                # This is the answer to the call. It is not stored as the last failure, because it
                # can contain keys and values.
                pending.refuse(error, session.address, is_old=not session.knows_namespaces)
                self._retries.on_answer()
                return
        self._last_failure = error

    def _on_forgotten(self, pending: PendingCall, error: ClientForgotten) -> None:
        """The cluster does not know the client. Retry unapplied writes with a new client ID."""
        self._numbering.on_forgotten(pending.window)
        if pending.lost:
            doubt = OutcomeUnknown(
                "the cluster has forgotten this client before it answered the write, which may or"
                " may not be applied"
            )
            pending.fail(doubt, error)
        else:
            pending.settle()
            self._retries.add(pending, None)

    def _on_refusal(self, session: SessionStream, error: KvorumError) -> None:
        """A node has answered that it is not the leader, and perhaps named the leader."""
        address = error.metadata.get("address", "")
        if address == session.address and not session.member:
            self._leave_wrong_node(session)
            return
        self._nodes.of(session).refused_until = self._loop.time() + PACE_SECONDS
        if session.member:
            self._retire(session)  # a load balancer may have chosen a node that cannot relay
        term = self._view.term
        if session is self._proven_leader:
            self._proven_leader = None
        if session.address == self._view.address:
            self._view.disclaim()
            # Another leader must have a later term.
            term += 1
        if address and address != session.address:
            self._observe(term, error.metadata.get("leader", ""), address)

    def _leave_wrong_node(self, session: SessionStream) -> None:
        """The address of the leader has led to another node. Use a relay, and connect again."""
        node = self._nodes.of(session)
        if node.session is session:
            node.failed, node.retry_at = True, self._loop.time() + RENEW_SECONDS
            self._retire(session)
            self._channels.forget(session.address)

    def _note_leader(self, session: SessionStream) -> None:
        """A node has answered a call. A node that cannot relay does this only as the leader."""
        node = self._nodes.of(session)
        if not node.endpoint.can_relay and node.open_session(self._loop.time()) is session:
            self._proven_leader = session
            self._reconcile()

    def _observe(self, term: int, leader: str, address: str, *, is_own: bool = False) -> None:
        if term > self._view.term:
            self._proven_leader = None
        self._view.observe(term, leader, address, is_own=is_own)
        if self._view.address:
            self._connections.cluster.add_member(self._view.address)

    # Routing and retries.

    def _route(self, pending: PendingCall) -> None:
        if pending.is_write and pending.window is None and not self._numbering.assign(pending):
            return
        session = self._find_answering() if pending.any_node else self._leader
        if session is not None:
            session.submit(pending)
        else:
            self._wait_for_leader(pending)
            self._reconcile()

    def _wait_for_leader(self, pending: PendingCall) -> None:
        pending.sent = False
        pending.move(self._waiting, next(self._ids))

    def _on_pace_timer(self) -> None:
        if self._deadlines.calls:
            self._pace = self._loop.call_later(jitter(PACE_SECONDS), self._on_pace_timer)
            self._reconcile()
            self._retries.send()
        else:
            self._pace = None
            if not self._uses_data and self._connections.groups:
                self._rest()

    def _rest(self) -> None:
        self._is_resting, self._leader = True, None
        for node in self._nodes:
            if node.session is not None:
                self._retire(node.session)
            self._channels.release(node.address, self._group)

    def _wake(self) -> None:
        if self._view.address and self._stagger is None and not self._closed:
            # Connect only to the last known leader, unless it does not answer soon.
            self._stagger = self._loop.call_later(HEAD_START_SECONDS, self._open_next_session)
        self._is_resting = False
        self._reconcile()

    def _reconcile(self) -> None:
        """Adapt the streams and the waiting calls to what is known about the leader."""
        if self._closed or self._connections.is_paused:
            return
        if self._is_resting:
            if any(not pending.future.done() for pending in self._deadlines.calls):
                self._wake()
            return
        now = self._loop.time()
        if self._review_at is not None and now >= self._review_at:
            self._review()
        self._leader = self._find_leader(now)
        self._review_at = None if self._leader else self._review_at or now + RENEW_SECONDS
        if self._leader is None:
            self._open_sessions(now)
            self._move_stale_reads()
            for relay in self._nodes.relays_to_try(self._view, now):
                self._open(relay, now)
            self._probe_for_leader(now)
            return
        if (way := self._nodes.of(self._leader)) is not self._logged:
            self._log_way(way)
        if self._leader.silent_for() > PATIENCE_SECONDS:
            self._leader.check_path()
            self._open_sessions(now)
            self._move_stale_reads()
        else:
            self._retire_others(self._leader, now)
        for pending in tuple(self._waiting.values()):
            self._leader.submit(pending)

    def _review(self) -> None:
        """No leader was found for a while. Believe only what the nodes say now.

        The known term can be too high, after outdated redirects or in a cluster that was restored.
        The client would then ignore the leader forever.
        """
        self._review_at, view = None, self._nodes.present_view()
        if view.address:
            self._connections.cluster.add_member(view.address)
            self._view, session = view, self._nodes.direct[view.address].session
            if session and session.is_open and session.leadership.address != view.address:
                if self._denied_term == view.term:  # At first, its message may only be late.
                    self._leave_wrong_node(session)
                self._denied_term = view.term

    def _log_way(self, way: KnownNode) -> None:
        before, self._logged = self._logged, way
        if way.member and before is not None and before.address == self._view.address:
            logger.warning(
                "%s still leads, but does not answer this client at %s: %s relays the calls",
                way.member,
                before.address,
                way.address,
            )
        else:
            logger.info("calls go to %s: %s", way.address, str(self._view))

    def _move_stale_reads(self) -> None:
        """Give the stale reads to any node that answers."""
        session = self._find_answering()
        if session is None:
            return
        waiting = tuple(self._waiting.values())
        if self._leader is not None and session is not self._leader:
            waiting += self._leader.release_stale_reads()
        for pending in waiting:
            if pending.any_node:
                session.submit(pending)

    def _find_answering(self) -> SessionStream | None:
        """Return a stream to a node that answers. This is the leader's if the leader answers."""
        if self._leader is not None and self._leader.silent_for() <= PATIENCE_SECONDS:
            return self._leader
        return self._nodes.least_silent_session(self._loop.time()) or self._leader

    def _find_leader(self, now: float) -> SessionStream | None:
        return self._nodes.session_to(self._view, now) or self._proven_leader

    def _open_sessions(self, now: float) -> None:
        """Open a stream to each node that has none: at once to the leader, to others one by one."""
        for session in self._nodes.sessions_to_renew(now):
            if session is not self._leader:
                self._retire(session)
                if self._nodes.is_entrance(self._nodes.of(session)):
                    self._channels.forget(session.address)  # also if other groups use it
        idle = [node for node in self._nodes.direct.values() if node.session is None]
        for node in idle:
            if now < node.retry_at:
                continue
            if node.address == self._view.address:
                self._open(node, now)
            elif self._stagger is None:
                self._open(node, now)
                self._stagger = self._loop.call_later(STAGGER_SECONDS, self._open_next_session)

    def _open_next_session(self) -> None:
        self._stagger = None
        if self._leader is None or self._deadlines.calls:
            self._reconcile()

    def _probe_for_leader(self, now: float) -> None:
        """Without a reachable leader, try one waiting call on each node that may be the leader."""
        for session in self._nodes.sessions_to_probe(self._view, now):
            pending = next((call for call in self._waiting.values() if not call.any_node), None)
            if pending is not None:
                session.submit(pending)

    # Sessions.

    def _open(self, node: KnownNode, now: float) -> None:
        if not self._nodes.may_connect(node, now):
            return
        session = node.session = SessionStream(
            node.address,
            node.member,
            self._channels.to(node.address),
            self,
            self._ids,
            group=self._group,
            is_partition=self._is_partition,
        )
        self._channels.count_stream(node.address, self._group, 1)
        node.asked_at = now
        self._sessions[session] = self._loop.create_task(
            self._serve(node, session), name=f"kvorum session to {node.address}"
        )

    async def _serve(self, node: KnownNode, session: SessionStream) -> None:
        cause: Exception | None = None
        try:
            cause = await session.run()
            if not session.is_open and not node.member:
                # Only once, because the reason is probably the same until the node is reachable.
                if not (node.failed or is_refusal(cause)):
                    security = self._connections.security
                    node.problem = await explain_failure(node.address, security, cause)
                cause = node.problem if isinstance(node.problem, ConnectionError) else cause
        finally:
            del self._sessions[session]
            self._channels.count_stream(node.address, self._group, -1)
            self._on_ended(node, session, cause)

    def _on_ended(self, node: KnownNode, session: SessionStream, cause: Exception | None) -> None:
        if node.session is session:
            node.session = None
        if session is self._proven_leader:
            self._proven_leader = None
        if session is self._leader:
            self._leader = None
        self._heard_at = max(self._heard_at, session.heard_at)
        if cause is not None and not is_refusal(cause):
            self._note_failure(node, session, cause)
        for pending in tuple(session.in_flight.values()):
            if pending.lost:
                # Delayed, because this call may break the streams, or the node may break all
                # streams.
                self._retries.add(pending, None)
            else:
                pending.lost = True
                self._wait_for_leader(pending)
        self._requeue(session)
        if isinstance(cause, grpc.aio.AioRpcError):
            error = from_rpc_error(cause)
            is_lost = self._find_leader(self._loop.time()) is None
            if is_refusal(cause) or (isinstance(error, Unauthenticated) and is_lost):
                for pending in self._deadlines.calls:
                    pending.reject(error)
            if is_refusal(cause):
                self._rest()
        self._reconcile()

    def _note_failure(self, node: KnownNode, session: SessionStream, cause: Exception) -> None:
        # A member that the client has never reached must not hide why the relay has failed.
        is_expected = self._connections.cluster.is_out_of_reach(node.endpoint)
        if self._last_failure is None or not is_expected:
            self._last_failure = cause
        if session.is_open:
            logger.warning("lost the connection to %s%s", node.address, because(cause))
        elif not (node.failed or node.member):
            logger.warning("cannot reach %s%s", node.address, because(cause))
        node.note_failure(cause, was_open=session.is_open)
        if not (session.is_open or node.member):
            self._channels.doubt(node.address)
        for pending in (*session.in_flight.values(), *session.unexecuted_calls()):
            pending.breaks += 1

    def _retire_others(self, leader: SessionStream, now: float) -> None:
        """Keep only the stream to the leader, and the attempts to reach it without a relay."""
        named = self._nodes.direct.get(self._view.address) if leader.member else None
        for node in self._nodes:
            if node.session is None:
                if leader.member:
                    # gRPC would try to connect forever.
                    self._channels.release(node.address, self._group)
                if node is named and now >= node.asked_at + DIRECT_RETRY_SECONDS:
                    self._open(node, now)
            elif node.session is not leader and node is not named:
                self._retire(node.session)

    def _retire(self, session: SessionStream) -> None:
        """Send no further calls on this stream."""
        node = self._nodes.of(session)
        if node.session is session:
            node.session = None
        if self._nodes.is_entrance(node):
            self._channels.release(node.address, self._group)  # a balancer may have a better node
        if session is self._proven_leader:
            self._proven_leader = None
        self._requeue(session)
        silent = session.silent_for() > PATIENCE_SECONDS
        session.retire(grace_seconds=0.0 if silent else GRACE_SECONDS)

    def _requeue(self, session: SessionStream) -> None:
        """Let all calls of the stream wait for another one, except for writes that were sent."""
        reads = [pending for pending in session.in_flight.values() if not pending.is_write]
        for pending in (*reads, *session.unexecuted_calls()):
            self._wait_for_leader(pending)

    def _expire(self, pending: PendingCall) -> None:
        if pending.too_stale is not None:
            pending.fail(pending.too_stale)
            return
        nodes, cause = tuple(self._nodes.direct), self._identity.refusal or self._last_failure
        heard_at = max(self._heard_at, *(session.heard_at for session in self._sessions), 0.0)
        error = pending.cluster_deadline_error(nodes, str(self._view), because(cause), heard_at)
        logger.debug("gave up a %s: %s", pending.call.WhichOneof("request"), error)
        pending.fail(error, cause)


def _namespace_lost() -> NamespaceNotFound:
    return NamespaceNotFound("the cluster was created again, without this namespace")
