"""Sends messages to the peers, which receive them in services/peers.py.

Each peer has two *lanes* with separate connections: one for log entries and one for all other
messages, so that a large entry does not delay heartbeats. A lane queues a limited number of
messages. Further messages are dropped and reported, and Raft sends them again if they are still
needed. No method blocks the driver. A snapshot has its own connection, too.

A lane collects its messages while the peer is behind (flow_control.py). It never holds back an
election, and it writes a long queue anyway, so that collecting causes no losses.

There are lanes to all members, and to nodes that have introduced themselves (`connect_to`). A node
that joins, or was down for some time, receives messages from members that are missing in its
own log. Without replies to these members, it would never receive the entries that add them.
"""

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial

import grpc
import grpc.aio

from kvorum import limits
from kvorum._base.network.channels import (
    MAX_CONNECT_SECONDS,
    MAX_REDIAL_SECONDS,
    MIN_REDIAL_SECONDS,
    connect,
    is_connected,
    redial_seconds,
)
from kvorum._base.network.stream_errors import WRITE_ERRORS, original_error
from kvorum._base.protocol.status import from_rpc_error
from kvorum._base.version import installed_version
from kvorum.errors import DataDirectoryLost, KvorumError, RemovedFromCluster
from kvorum_node.background import cancel_tasks
from kvorum_node.group.feature_level import Report
from kvorum_node.group.snapshots.stream import (
    CannotStore,
    Chunk,
    FilesRefused,
    Header,
    Incomplete,
    Interrupted,
    SnapshotFailed,
)
from kvorum_node.peers import wire
from kvorum_node.peers.flow_control import PeerWindow, SendWindow
from kvorum_node.peers.log_times import LogTimes
from kvorum_node.peers.round_trips import RoundTrips
from kvorum_node.peers.security import PeerSecurity
from kvorum_node.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from kvorum_node.raft.types import GroupId, Index, NodeId, node_name, node_of
from kvorum_node.stats import Peer, Stats, clock
from kvorum_node.storage.data_directory import Identity
from kvorum_node.storage.known_peers import KnownPeers
from kvorumpb.v1 import raft_pb2
from kvorumpb.v1.namespace_pb2 import NodeReport

STREAM_METHOD = "/kvorumpb.v1.Raft/Stream"
SNAPSHOT_METHOD = "/kvorumpb.v1.Raft/InstallSnapshot"
SNAPSHOT_FAILURES = {
    grpc.StatusCode.ABORTED: SnapshotFailed,
    grpc.StatusCode.INVALID_ARGUMENT: FilesRefused,
    grpc.StatusCode.RESOURCE_EXHAUSTED: CannotStore,
}
"""The status with which the recipient of a snapshot reports each kind of failure."""
NO_DIRECTORY = "has sent no ID of its data directory"
"""The text with which a node refuses a probe. It shows that the right member has answered."""
KNOWN_ADDRESS = "kvorum-known-address"
"""Metadata key of that refusal: the address of the caller according to the member."""

_BROKEN_STREAM = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.UNKNOWN,
)
"""The statuses with which gRPC or a proxy ends a stream that the peer has not refused."""
_PROBE_SECONDS = 1.0
_MAX_LANE_MESSAGES = 1024
_MAX_COLLECTED_MESSAGES = _MAX_LANE_MESSAGES // 4
_OF_ELECTIONS = (RequestVote, RequestVoteReply, TimeoutNow)
_NOTICE_SECONDS = 0.02
"""The minimum time between two notices to a peer. Reads cause heartbeats much more often than the
status of a node changes."""
_REFUSED_SECONDS = 5.0
_REFUSAL_LOG_SECONDS = 60.0
_MIN_ATTEMPT_SECONDS = 0.5
"""`_Lane.retry` does not end attempts that are younger than this: they will probably succeed."""
_STOP_SECONDS = 1.0
"""How long `stop` waits until queued messages are sent. One of them may be the leader's request
that its successor starts an election."""

type _Call = grpc.aio.StreamStreamCall[raft_pb2.PeerMessage, PeerWindow]

logger = logging.getLogger("kvorum.node")


class Transport:
    def __init__(
        self,
        identity: Identity,
        known_peers: KnownPeers,
        *,
        unreachable: Callable[[NodeId], None],
        must_stop: Callable[[KvorumError], None],
        notice: Callable[[], raft_pb2.PeerNotice] = raft_pb2.PeerNotice,
        log_times: LogTimes | None = None,
        port: int = 0,
        stats: Stats | None = None,
        security: PeerSecurity | None = None,
        report: Report = Report.of_this_version(),  # noqa: B008 - it is immutable
    ) -> None:
        """Create a transport without peers.

        Args:
            unreachable: called when messages to a peer were lost.
            must_stop: called when a peer reports that this node must stop: with RemovedFromCluster,
                or with DataDirectoryLost for this node.
            notice: returns the status of this node, which is sent with heartbeats and their
                replies, at most every _NOTICE_SECONDS.
            log_times: gets the log times that this node lacks from its peers.
            port: the port on which every peer listens for peers; 0: the port of its address.
            security: the TLS settings; None: connections are not encrypted.
            report: the feature level of this node, which is sent to each peer.
        """
        self._identity = identity
        self._node = identity.node_id
        self._known_peers = known_peers
        self._unreachable = unreachable
        self._must_stop = must_stop
        self._notice = notice
        self._log_times = log_times or LogTimes()
        self._port = port
        self._security = security
        self._report = report
        self._stats = stats or Stats()
        self._round_trips: defaultdict[NodeId, RoundTrips] = defaultdict(RoundTrips)
        self._members: Mapping[NodeId, str] = {}
        self._introduced: dict[NodeId, str] = {}
        self._lanes: dict[tuple[NodeId, bool], _Lane] = {}
        self._filled: dict[_Lane, None] = {}
        """The lanes with messages that wait for `flush`."""
        self._refusals: dict[NodeId, tuple[str, float]] = {}
        self._running = False
        self._stopping: set[asyncio.Task[None]] = set()

    def set_members(self, members: Mapping[NodeId, str]) -> None:
        """Set the current members. May be called before `start`."""
        self._introduced = {
            node: address
            for node, address in self._introduced.items()
            if node not in members and node not in self._members
        }
        self._members = dict(members)
        self._adjust_lanes()

    def forget_removed(self, has_removed: Callable[[NodeId], bool]) -> None:
        """Close the lanes to nodes that have introduced themselves and were removed since."""
        self._introduced = {
            node: self._introduced[node] for node in self._introduced if not has_removed(node)
        }
        self._adjust_lanes()

    def connect_to(self, peer: NodeId, address: str) -> None:
        """Open lanes to a node that has introduced itself, so that it gets replies."""
        if address and peer != self._node and peer not in self._members:
            self._introduced[peer] = address
            self._adjust_lanes()
        for key in ((peer, False), (peer, True)):
            if key in self._lanes:
                self._lanes[key].retry()

    def send(self, group: GroupId, messages: Iterable[Message]) -> None:
        """Queue messages, which may be lost.

        They leave after `flush`, together with those of other groups, unless their lane is busy.
        A reply that may wait leaves with the next other message, or at `flush_all`.
        """
        for message in messages:
            lane = self._lanes.get((node_of(message.recipient), isinstance(message, AppendEntries)))
            if lane is not None:
                lane.put(group, message)
                if not (
                    isinstance(message, HeartbeatReply | AppendEntriesReply) and message.may_wait
                ):
                    self._filled[lane] = None

    def flush(self) -> None:
        if self._filled:
            filled, self._filled = self._filled, {}
            for lane in filled:
                lane.flush()

    def flush_all(self) -> None:
        for lane in self._lanes.values():
            lane.flush()

    def send_report(self, report: NodeReport, *, hold: bool = False) -> None:
        """Send a report to all peers that are connected. With `hold`, it may wait like a reply."""
        for (_, entries), lane in self._lanes.items():
            if not entries and lane.is_connected:
                lane.report = report
                if not hold:
                    lane.flush()

    def receive_notice(self, peer: NodeId, notice: raft_pb2.PeerNotice) -> None:
        """Take the status that a peer has sent, which may complete a round trip."""
        took = self._round_trips[peer].receive(notice)
        if took is not None:
            self._stats.peers[peer].round_trip.observe(took)

    async def send_snapshot(
        self, peer: NodeId, header: Header, chunks: AsyncIterator[Chunk]
    ) -> Index | Incomplete:
        """Send a snapshot to a peer. This is the Stream of group/snapshots/stream.py."""
        peer = node_of(peer)
        address = self._addresses.get(peer)
        if address is None:
            raise SnapshotFailed(f"{node_name(peer)} is no member any more")
        async with await self._connect(self._reached_at(address), for_uploads=True) as channel:
            call = channel.stream_unary(
                SNAPSHOT_METHOD,
                request_serializer=partial(_serialize, self._stats.peers[peer]),
                response_deserializer=raft_pb2.InstallSnapshotResponse.FromString,
            )()
            try:
                with original_error(call):
                    # The peer replies early if it does not need the snapshot, or refuses it.
                    with suppress(*WRITE_ERRORS):
                        await call.write(wire.encode_header(header, self._hello(peer)))
                        async for chunk in chunks:
                            await call.write(wire.encode_chunk(chunk))
                        await call.done_writing()
                    return wire.decode_answer(await call)
            except grpc.aio.AioRpcError as error:
                other = Interrupted if error.code() in _BROKEN_STREAM else SnapshotFailed
                kind = SNAPSHOT_FAILURES.get(error.code(), other)
                raise kind(error.details() or error.code().name) from error
            finally:
                call.cancel()

    async def probe(self, member: NodeId, address: str) -> str | None:
        """Find out whether the member runs at the address. May be called before `start`.

        A probe is a hello without a directory, which a member refuses before it has any effect.
        Returns None if the member does not answer. Otherwise, returns the address by which it knows
        this node.
        """
        hello = self._hello(member)
        hello.ClearField("directory_id")
        async with await self._connect(self._reached_at(address), for_uploads=False) as channel:
            rpc: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(STREAM_METHOD)
            try:
                message = raft_pb2.PeerMessage(hello=hello).SerializeToString()
                await rpc(message, timeout=_PROBE_SECONDS)
            except grpc.aio.AioRpcError as error:
                if NO_DIRECTORY in (error.details() or ""):
                    return str(dict(tuple(error.trailing_metadata() or ())).get(KNOWN_ADDRESS, ""))
        return None

    def start(self) -> None:
        self._running = True
        for lane in self._lanes.values():
            lane.start()

    async def stop(self) -> None:
        """Send queued messages if possible within _STOP_SECONDS, and close everything."""
        self._running = False
        self._members, self._introduced = {}, {}
        self._adjust_lanes()
        await asyncio.gather(*self._stopping)

    @property
    def missing(self) -> dict[NodeId, str]:
        """The members without a connection, with their addresses."""
        return {
            member: self._members[member]
            for (member, entries), lane in self._lanes.items()
            if not entries and member in self._members and not lane.is_connected
        }

    @property
    def _addresses(self) -> dict[NodeId, str]:
        return {**self._introduced, **self._members}

    def _reached_at(self, address: str) -> str:
        """The address at which the peer listens for its peers."""
        if self._security is not None:
            # PeerSecurity chooses the port, because some peers may not accept TLS yet.
            return address
        return f"{address.rpartition(':')[0]}:{self._port}" if self._port else address

    async def _connect(self, address: str, *, for_uploads: bool) -> grpc.aio.Channel:
        security = self._security
        if security is not None and (plain := await security.find_plain_address(address)):
            address, security = plain, None
        return connect(
            address, security, for_uploads=for_uploads, attempt_seconds=MAX_CONNECT_SECONDS
        )

    def _hello(self, peer: NodeId) -> raft_pb2.PeerHello:
        return raft_pb2.PeerHello(
            cluster_id=self._identity.cluster_id,
            sender=self._node,
            recipient=peer,
            wants_log_times=self._log_times.are_wanted,
            address=self._members.get(self._node, ""),
            directory_id=self._identity.directory_id,
            recipient_directory_id=self._known_peers.directory_of(peer),
            supported_feature_level=self._report.supported,
            allowed_feature_level=self._report.allowed,
            version=installed_version(),
        )

    def _refused(self, peer: NodeId, address: str, refusal: grpc.aio.AioRpcError) -> None:
        """Handle a peer that refuses this node, or a port that does not serve peers."""
        if refusal.code() is grpc.StatusCode.UNIMPLEMENTED:
            why = "serves no other nodes there: is the setting peer_port the same on all nodes?"
        else:
            error = from_rpc_error(refusal)
            is_this_node = error.metadata.get("node") == node_name(self._node)
            is_lost = isinstance(error, DataDirectoryLost) and is_this_node
            if is_lost or isinstance(error, RemovedFromCluster):
                self._must_stop(error)
                return
            why = f"refuses this node: {error}"
        # Log the same line only once a minute, because both lanes retry every few seconds.
        line, now = f"{node_name(peer)} at {address} {why}", asyncio.get_running_loop().time()
        before, logged_at = self._refusals.get(peer, ("", 0.0))
        if line != before or now - logged_at >= _REFUSAL_LOG_SECONDS:
            self._refusals[peer] = (line, now)
            logger.error("%s", line)

    def _adjust_lanes(self) -> None:
        """Open two lanes to each peer, and close all others."""
        wanted = {
            (peer, entries): self._reached_at(address)
            for peer, address in self._addresses.items()
            for entries in (False, True)
            if peer != self._node
        }
        for key, lane in tuple(self._lanes.items()):
            if wanted.get(key) != lane.address:
                del self._lanes[key]
                if lane.is_running:
                    stopping = asyncio.create_task(lane.stop())
                    self._stopping.add(stopping)
                    stopping.add_done_callback(self._stopping.discard)
        for key, address in wanted.items():
            if key not in self._lanes:
                peer, entries = key
                self._lanes[key] = lane = _Lane(
                    peer,
                    address,
                    partial(self._connect, for_uploads=entries),
                    self._hello,
                    self._notice,
                    log_times=self._log_times,
                    stats=self._stats.peers[peer],
                    round_trips=self._round_trips[peer],
                    unreachable=self._unreachable,
                    refused=self._refused,
                )
                if self._running:
                    lane.start()


class _Lane:
    """Sends the messages of one kind to one peer, in order, on one stream."""

    def __init__(
        self,
        peer: NodeId,
        address: str,
        connect: Callable[[str], Awaitable[grpc.aio.Channel]],
        hello: Callable[[NodeId], raft_pb2.PeerHello],
        notice: Callable[[], raft_pb2.PeerNotice],
        *,
        log_times: LogTimes,
        stats: Peer,
        round_trips: RoundTrips,
        unreachable: Callable[[NodeId], None],
        refused: Callable[[NodeId, str, grpc.aio.AioRpcError], None],
    ) -> None:
        self.address = address
        self.is_connected = False
        self.report: NodeReport | None = None
        """The report that the next message will contain."""
        self._peer = peer
        self._connect = connect
        self._hello = hello
        self._notice = notice
        self._log_times = log_times
        self._next_notice = 0.0
        self._stats = stats
        self._round_trips = round_trips
        self._unreachable = unreachable
        self._refused = refused
        self._queue: deque[tuple[GroupId, Message]] = deque()
        self._window = SendWindow()
        self._has_work = asyncio.Event()
        self._ending = False
        self._connecting: asyncio.Timeout | None = None
        self._connecting_since = 0.0
        self._is_back = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        return self._task is not None

    def put(self, group: GroupId, message: Message) -> None:
        if not self.is_connected or len(self._queue) >= _MAX_LANE_MESSAGES:
            self._stats.sent_failures += 1
            self._unreachable(self._peer)
            return
        if _is_empty_append(message):
            self._drop_empty_append(group)
        self._queue.append((group, message))
        if isinstance(message, _OF_ELECTIONS) or len(self._queue) >= _MAX_COLLECTED_MESSAGES:
            self._window.allow_one()

    def _drop_empty_append(self, group: GroupId) -> None:
        """Drop the newest queued message of the group if it is an append without entries.

        A leader repeats such appends while it waits for a slow follower. If they filled the queue,
        the leader would assume a loss, and queue a second window of entries behind the first.
        """
        for age, (other, message) in enumerate(reversed(self._queue), 1):
            if other == group:
                if _is_empty_append(message):
                    del self._queue[-age]
                return

    def flush(self) -> None:
        if self._queue or self.report is not None or self._ending:
            self._has_work.set()

    def start(self) -> None:
        self._task = asyncio.create_task(self._run())

    def retry(self) -> None:
        """Connect with a new channel now, because the peer is back."""
        self._is_back.set()
        now = asyncio.get_running_loop().time()
        connecting = self._connecting
        if connecting is None or connecting.expired():  # the attempt is ending already
            return
        if now - self._connecting_since > _MIN_ATTEMPT_SECONDS:
            connecting.reschedule(now)

    async def stop(self) -> None:
        """End the stream, after sending queued messages if the peer accepts them in time."""
        assert self._task is not None  # noqa: S101 - a lane that was not started has no stream
        self._ending = True
        self.flush()
        if self.is_connected:
            await asyncio.wait([self._task], timeout=_STOP_SECONDS)
        await cancel_tasks(self._task)

    async def _run(self) -> None:
        """Keep a stream open until the lane is stopped."""
        loop = asyncio.get_running_loop()
        failing_since = loop.time()
        while not self._ending:
            refused, began_at = False, loop.time()
            self._is_back.clear()
            try:
                await self._attempt()
            except grpc.aio.AioRpcError as error:
                refused = error.code() is grpc.StatusCode.FAILED_PRECONDITION
                if refused or error.code() is grpc.StatusCode.UNIMPLEMENTED:
                    self._refused(self._peer, self.address, error)
            # A short stream is no success: a proxy also accepts streams for an absent peer.
            if self.is_connected and loop.time() > began_at + MAX_REDIAL_SECONDS:
                failing_since = loop.time()
            self.is_connected = False
            self._queue.clear()
            if not self._ending:
                self._unreachable(self._peer)
                due = began_at + redial_seconds(loop.time() - failing_since)
                await asyncio.sleep(_REFUSED_SECONDS if refused else MIN_REDIAL_SECONDS)
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(due):
                        await self._is_back.wait()

    async def _attempt(self) -> None:
        """Connect with a new channel, which resolves the host name again, and run `_pump`."""
        channel = await self._connect(self.address)
        try:
            # A call must not wait for the connection. If it were cancelled, it would keep the
            # closed channel alive, which would go on dialling.
            if await self._wait_for_connection(channel):
                await self._pump(channel)
        finally:
            # A failed channel is freed without `close`, which examines all tasks of the process.
            if channel.get_state() is not grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                await channel.close()

    async def _wait_for_connection(self, channel: grpc.aio.Channel) -> bool:
        """Return False if the attempt to connect fails, or if `retry` ends it."""
        self._connecting_since = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout(None) as self._connecting:
                return await is_connected(channel)
        except TimeoutError:
            return False
        finally:
            self._connecting = None

    async def _pump(self, channel: grpc.aio.Channel) -> None:
        """Send messages until the stream breaks or the lane is stopped.

        Raises:
            AioRpcError: the peer has ended the stream.
        """
        call = channel.stream_stream(
            STREAM_METHOD,
            request_serializer=partial(_serialize, self._stats),
            response_deserializer=PeerWindow.FromString,
        )()
        # Also detect the end of the stream while there is nothing to send. Otherwise, the first
        # message to a restarted peer would be lost, for example a vote request.
        call.add_done_callback(lambda _: self._has_work.set())
        self._window = SendWindow()
        reading = asyncio.create_task(self._read_windows(call))
        try:
            with suppress(asyncio.InvalidStateError):  # the peer has ended the stream
                await call.write(raft_pb2.PeerMessage(hello=self._hello(self._peer)))
                self.is_connected = True
                await self._write_all(call)
                await call.done_writing()
            await reading
            await call.read()  # raises the status
        finally:
            call.cancel()
            await cancel_tasks(reading)

    async def _read_windows(self, call: _Call) -> None:
        # An error of this task would form a reference cycle, which keeps the channel alive.
        with suppress(grpc.aio.AioRpcError):
            while isinstance(window := await call.read(), PeerWindow):
                self._log_times.adopt(window.log_times_ms)
                self._window.renew(window)
                self.flush()

    async def _write_all(self, call: _Call) -> None:
        """Write queued messages until the lane is stopped or the stream has ended."""
        while not call.done() and (self._queue or not self._ending):
            may_write = self._window.is_open or self._ending
            if may_write and (self._queue or self.report is not None):
                await call.write(self._next_message())
            else:
                self._has_work.clear()
                await self._has_work.wait()

    def _next_message(self) -> raft_pb2.PeerMessage:
        """All queued messages, up to limits.MAX_BATCH_BYTES or a single larger message."""
        message = raft_pb2.PeerMessage()
        if self.report is not None:
            message.report.CopyFrom(self.report)
            self.report = None
        size, beats = 0, False
        while self._queue and size < limits.MAX_BATCH_BYTES:
            group, content = self._queue.popleft()
            wire.encode(group, content, into=message.messages.add())
            match content:
                case AppendEntries(entries=entries):
                    size += sum(len(entry.data) for entry in entries)
                case Heartbeat() | HeartbeatReply():
                    beats = True
        now = clock()
        self._window.stamp(message, now)
        if beats and now >= self._next_notice:
            self._next_notice = now + _NOTICE_SECONDS
            message.notice.CopyFrom(self._notice())
            self._round_trips.stamp(message.notice)
        return message


def _is_empty_append(message: Message) -> bool:
    return isinstance(message, AppendEntries) and not message.entries


def _serialize(stats: Peer, message: raft_pb2.PeerMessage | raft_pb2.SnapshotMessage) -> bytes:
    data = message.SerializeToString()
    stats.sent_bytes += len(data)
    return data
