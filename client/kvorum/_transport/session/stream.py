"""A session: one gRPC stream that carries calls to one node, for a client or for a follower.

outbox.py creates the messages. A session makes no decisions. It reports the messages of the node to
its owner. When it ends, the owner handles the calls that are still unanswered.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextvars import Context
from typing import Final, Protocol

import grpc.aio

from kvorum import limits
from kvorum._base.network.cluster_view import Route
from kvorum._base.network.relaying import WANTS_SIGNS_OF_LIFE, addressed_to
from kvorum._base.network.stream_errors import WRITE_ERRORS
from kvorum._base.protocol.namespaces import DEFAULT_GROUP, METADATA, stream_metadata
from kvorum._transport.session.outbox import Outbox, OutgoingCall
from kvorum.errors import Unavailable
from kvorumpb.v1.kv_pb2 import Leadership, Reply, SessionRequest, SessionResponse

LONG_MESSAGE_BYTES: Final = 32 * limits.KIB
"""Before a longer message, the session asks for empty responses (kv.proto: keep_alive), which
prevent pings. At 100 kbit/s, a ping that waits behind such a message could time out."""
_KEEP_ALIVE: Final = SessionRequest(keep_alive=True).SerializeToString()
_KEEP_ALIVE_REPEAT_SECONDS: Final = 30.0
"""How often the request for empty responses is repeated. After each request, the node sends them
for at least twice this time."""
PATH_CHECK_SECONDS: Final = 0.5
"""The pause between the empty messages to a silent node."""
_SLOW_BYTES_PER_SECOND: Final = 12_500
"""A sign of life can wait behind a message on a link of this speed, which is 100 kbit/s."""

METHOD: Final = "/kvorumpb.v1.KV/Session"


def check_group(address: str, wanted: int, reported: int) -> None:
    """Raise Unavailable unless a stream has the wanted group."""
    if (reported or DEFAULT_GROUP) != wanted:
        raise Unavailable(
            f"{address} has answered for another namespace: a proxy may remove the metadata"
            f" {METADATA}"
        )


class SessionRpc(Protocol):
    """All that a session uses of an RPC. gRPC and the simulator implement it."""

    async def read(self) -> object:
        """Return the next SessionResponse, or EOF. Raises `AioRpcError`."""

    async def write(self, message: bytes, /) -> None: ...

    async def done_writing(self) -> None: ...

    def cancel(self) -> object:
        """End the RPC. `read` then raises CancelledError."""


class SessionOwner[C: OutgoingCall](Protocol):
    """Receives the messages of the node."""

    def on_leadership(self, session: SessionStream[C], leadership: Leadership) -> None: ...

    def on_reply(self, session: SessionStream[C], pending: C, reply: Reply) -> None: ...


class SessionStream[C: OutgoingCall]:
    """Sends calls to a node, and receives the answers."""

    def __init__(
        self,
        route: Route,
        channel: grpc.aio.Channel,
        owner: SessionOwner[C],
        *,
        group: int = DEFAULT_GROUP,
        metadata: Sequence[tuple[str, str | bytes]] = (),
        delays_few: bool = True,
        on_answer: Callable[[str, float], None] = lambda *_: None,
    ) -> None:
        """Start the RPC.

        Args:
            delays_few: an argument of `Batching`.
            on_answer: is called for the first message, and for each one with replies. It gets the
                address, and the seconds that connecting or the last of these calls has taken.
        """
        relaying = (*addressed_to(route.member), WANTS_SIGNS_OF_LIFE) if route.member else ()
        self.metadata: Final = (*relaying, *stream_metadata(group), *metadata)
        self.group: Final = group
        self.address: Final = route.address
        self.member: Final = route.member
        """The member to which the node at `address` relays the stream. Empty: it answers itself."""
        self.calls: Final = Outbox[C](delays_few=delays_few)
        self.is_open = False
        """True after the first message of the node. Calls are not sent before."""
        self.leadership = Leadership()
        """The last message of the node about the leader."""
        self._owner, self._on_answer = owner, on_answer
        self._loop = asyncio.get_running_loop()
        start = channel.stream_stream(
            METHOD, request_serializer=bytes, response_deserializer=SessionResponse.FromString
        )
        # The tasks of gRPC would keep the context of a waiting call, which can refer to the store.
        self._stream: SessionRpc = Context().run(start, metadata=self.metadata)
        """`run` deletes it at its end. A caller that waits during a fork can still refer to the
        session, and even an ended RPC keeps gRPC running (forks.py)."""
        self._wake = asyncio.Event()
        self._written_at = 0.0
        self.heard_at = 0.0
        """When the node last sent a message, by the clock of the event loop."""
        self.used_at = self._loop.time()
        """When the session was opened, or a call last used the blocking session to the same
        node."""
        self._owed_since: float | None = None
        """Since when the node owes an answer to calls that this session does not track, such as
        stale reads that went to another node. None after the next message of the node."""
        self._must_write = self._must_ask = False
        self._asked_at = -math.inf
        self._questions = 0
        """The requests for a sign of life since the last message of any kind."""
        self._upload_bytes = self._download_bytes = 0
        """The longest message since the session was idle, and the size of an announced one."""
        self._given_up = self._has_ended = False
        self._grace: asyncio.TimerHandle | None = None

    def submit(self, pending: C) -> None:
        """Send the call with the next message."""
        if self.calls.submit(pending):
            self._wake.set()

    @property
    def is_idle(self) -> bool:
        """True if the session has no calls."""
        return not (self.calls.in_flight or self.calls.has_unsent)

    def is_unused_for(self, seconds: float) -> bool:
        return self.is_idle and self._loop.time() > max(self.heard_at, self.used_at) + seconds

    def silent_for(self) -> float:
        """Return for how many seconds an answer has been overdue, without any other message.

        This also applies if the node does not accept the next part of a large call. An answer is
        due after twice the usual time, so that an overloaded node does not look like a failed one.
        """
        if self._owed_since is not None:
            since = self._owed_since
        elif (sent_at := self.calls.oldest_sent_at) is not None:
            since = sent_at
        elif self.calls.is_sending_parts:
            since = self._written_at
        else:
            return 0.0
        due = max(self.heard_at, since) + 2 * self.calls.batching.usual_seconds
        return max(0.0, self._loop.time() - due)

    def check_path(self) -> None:
        """Send a message, even an empty one, unless one was sent recently.

        TCP notices a broken path only while it has data to deliver, and then ends the stream
        (channels.py). A node that is only slow keeps the stream, because its kernel acknowledges
        the data. That matters for writes: only their first answer has all results.
        """
        if self._loop.time() > self._written_at + PATH_CHECK_SECONDS:
            self._must_write = True
            self._wake.set()

    def ask_for_sign_of_life(self) -> float:
        """Ask the node for an empty response, and return for how many seconds it has owed one.

        Neither a proxy nor a relay can give this answer. The time counts in requests, so a blocked
        event loop adds at most one step. It excludes what a slow link needs for long messages.
        """
        if (now := self._loop.time()) > self._asked_at + PATH_CHECK_SECONDS:
            self._asked_at, self._must_ask = now, True
            self._questions += 1
            self._wake.set()
        # During a longer upload, the node sends empty responses by itself.
        transfer_bytes = min(self._upload_bytes, LONG_MESSAGE_BYTES) + self._download_bytes
        return (self._questions - 1) * PATH_CHECK_SECONDS - transfer_bytes / _SLOW_BYTES_PER_SECOND

    def note_owed(self, since: float) -> None:
        """Record that the node has owed an answer since this time, to a call tracked elsewhere."""
        if self._owed_since is None:
            self._owed_since = since

    def retire(self, *, grace_seconds: float) -> None:
        """Send no more calls. End when all calls are answered, or after the grace period."""
        self._given_up = True
        self._wake.set()
        if self._grace is None:
            seconds = grace_seconds if self.calls.in_flight else 0
            self._grace = self._loop.call_later(seconds, self.abort)

    def abort(self) -> None:
        """End the stream at once."""
        self._given_up = True
        if not self._has_ended:
            self._stream.cancel()

    async def run(self) -> Exception | None:
        """Run until the stream ends. Return the reason; None if this side has ended it.

        After `abort`, this raises CancelledError, because gRPC does so for streams that this side
        cancels.
        """
        writer = asyncio.create_task(self._write(), name=f"kvorum writer to {self.address}")
        cause: Exception | None = ConnectionResetError(f"{self.address} ended the stream")
        try:
            while isinstance(response := await self._stream.read(), SessionResponse):
                self._receive(response)
        except Unavailable as error:  # the node is in another cluster, or serves another group
            cause = error.with_traceback(None)
            self.is_open = False
        except grpc.aio.AioRpcError as error:
            cause = error.with_traceback(None)  # its frames refer to the stream (forks.py)
        finally:
            if self._grace is not None:
                self._grace.cancel()
            self._has_ended = True
            self._stream.cancel()
            writer.cancel()
            await asyncio.wait([writer])
            del self._stream
        return None if self._given_up else cause

    def _receive(self, response: SessionResponse) -> None:
        self._questions, self._download_bytes = 0, response.next_bytes
        if self.is_open and not (
            response.replies or response.HasField("leadership") or response.HasField("part")
        ):
            return  # This is only a sign of life. A leader that is cut off sends it, too.
        self.heard_at = self._loop.time()
        self._owed_since = None
        sent_at = 0.0 if self.is_open else self.used_at
        if response.HasField("leadership") or not self.is_open:
            check_group(self.address, self.group, response.leadership.group)
            self.is_open, self.leadership = True, Leadership()
            self.leadership.CopyFrom(response.leadership)  # a reference would keep the replies
            self._owner.on_leadership(self, response.leadership)
        for pending, reply in self.calls.receive(response, self.heard_at):
            sent_at = pending.sent_at
            self._owner.on_reply(self, pending, reply)
        if sent_at:
            self._on_answer(self.address, self.heard_at - sent_at)
        if self.calls.has_unsent:
            self._wake.set()
        elif not self.calls.in_flight:
            self._upload_bytes = 0

    async def _write(self) -> None:
        """Send the messages. If flow control delays one, the next calls wait for it."""
        ask_again_at = -math.inf
        try:
            while not self._given_up:
                if self._must_ask:
                    self._must_ask = False
                    await self._stream.write(_KEEP_ALIVE)
                    continue
                now = self._loop.time()
                message = self.calls.next_message(now) if self.is_open else b""
                if len(message) > LONG_MESSAGE_BYTES and now >= ask_again_at:
                    ask_again_at = now + _KEEP_ALIVE_REPEAT_SECONDS
                    await self._stream.write(_KEEP_ALIVE)
                if message or self._must_write:
                    self._upload_bytes = max(self._upload_bytes, len(message))
                    await self._stream.write(message)
                    self._written_at, self._must_write = self._loop.time(), False
                    continue
                due = self.calls.due(now) if self.is_open else math.inf
                timer = self._loop.call_at(due, self._wake.set) if due < math.inf else None
                self._wake.clear()
                await self._wake.wait()
                if timer is not None:
                    timer.cancel()
            await self._stream.done_writing()
        except WRITE_ERRORS:
            # The stream has ended. The reader gets the reason.
            return
