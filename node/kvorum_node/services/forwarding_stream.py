"""A session of this node on another one, which carries the forwarded calls of one user.

A message costs the leader much more than a call in it, so calls are sent in batches:

- While only a few calls are unanswered, a new call waits for nothing.
- Otherwise, new calls wait for the first reply to the last batch. They wait at most for
  BATCH_SECONDS or BUSY_BATCH_SECONDS, so that a slow call does not hold up the others.

Replies are read as they arrive, also if their clients are slow.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import grpc.aio

from kvorum import limits
from kvorum._shared.framing import ReplyAssembly, element_header
from kvorum._shared.namespaces import OF_THE_CATALOGUE
from kvorum._shared.network.cluster_view import Route
from kvorum._shared.status import describe, to_status
from kvorum.errors import KvorumError, OutcomeUnknown, Unavailable
from kvorum_node.raft.types import GroupId
from kvorum_node.requests.batches import MAX_FEW_CALLS
from kvorumpb.v1.kv_pb2 import Call, Reply, SessionResponse

BATCH_SECONDS: Final = 0.02
BUSY_BATCH_SECONDS: Final = 0.16
"""The limit if the leader is busy. Further messages would make it even slower."""
_BATCH_BYTES: Final = limits.MAX_BATCH_BYTES // 2
"""With one more call, the message still needs no reservation on the other node (session.py)."""


@dataclass(slots=True, eq=False)
class Forwarded:
    """One attempt to execute a call on another node. Times are on the event loop's clock."""

    call: Call
    size_bytes: int
    writes: bool
    group: GroupId
    route: Route
    deadline: float
    reply: asyncio.Future[Reply]
    is_sent: bool = False
    abandon_at: float = math.inf
    """When to give up the call. It is finite only while another node is known to lead the group."""

    @property
    def needs_own_rpc(self) -> bool:
        """Whether the call needs a unary RPC, because it is large or about namespaces.

        The audit log takes the origin of a call about namespaces from its RPC.
        """
        is_large = self.size_bytes > limits.MAX_BATCH_BYTES
        return is_large or self.call.WhichOneof("request") in OF_THE_CATALOGUE

    def answer(self, reply: Reply) -> None:
        if not self.reply.done():
            self.reply.set_result(reply)

    def fail(self, error: KvorumError) -> None:
        self.answer(Reply(error=to_status(error)))

    def abandon(self, why: str) -> None:
        """Give up, with an error that says whether the call may have been applied."""
        self.fail(OutcomeUnknown(why) if self.writes and self.is_sent else Unavailable(why))


class ForwardingStream:
    """Forwards calls to another node in batches, on one stream.

    No call is sent before the node's first response. If the stream fails before that, none of its
    calls can have been applied.
    """

    def __init__(
        self,
        stream: "grpc.aio.StreamStreamCall[bytes, SessionResponse]",
        name: str,
        send_single: Callable[[Forwarded], None],
        is_busy: Callable[[], bool],
    ) -> None:
        """`send_single` gets the calls that need a unary RPC. `name` is for error messages."""
        self._loop = asyncio.get_running_loop()
        self.used_at = self._loop.time()
        self._stream = stream
        self._name = name
        self._send_single = send_single
        self._is_busy = is_busy
        self._unsent = deque[Forwarded]()
        self._sent: dict[int, Forwarded] = {}
        self._last_id = 0
        self._last_batch_after = 0
        """The calls of the last batch have higher IDs."""
        self._batch_timer: asyncio.TimerHandle | None = None
        """Set while new calls wait for the last batch."""
        self._may_send = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        return not (self._unsent or self._sent)

    def submit(self, forwarded: Forwarded) -> None:
        self._unsent.append(forwarded)
        if self._batch_timer is None or len(self._sent) < MAX_FEW_CALLS:
            self._may_send.set()

    def drop_ended(self) -> None:
        """Free the calls that have timed out or were cancelled while the other node hangs."""
        self._unsent = deque(one for one in self._unsent if not one.reply.done())
        self._sent = {key: one for key, one in self._sent.items() if not one.reply.done()}

    async def run(self) -> None:
        """Run until the stream ends. Then pass on or answer all its calls, without a pause."""
        why, writer, parts = "it was closed", None, ReplyAssembly()
        try:
            while isinstance(response := await self._stream.read(), SessionResponse):
                if writer is None:
                    writer = asyncio.create_task(self._write(response.leadership.can_forward))
                for reply in response.replies[:]:
                    self._on_reply(reply)
                if response.HasField("part") and (large := parts.take(response.part)):
                    self._on_reply(large)
        except grpc.aio.AioRpcError as error:
            why = describe(error)
            if writer is None and error.code() is grpc.StatusCode.UNAUTHENTICATED:
                self._next_batch(takes_batches=False)  # The audit log needs each caller's address.
        finally:
            self._stream.cancel()
            self._end_wait()
            if writer is not None:
                writer.cancel()
            for forwarded in (*self._unsent, *self._sent.values()):
                forwarded.abandon(f"{self._name} has failed: {why}")

    def _on_reply(self, reply: Reply) -> None:
        if (forwarded := self._sent.pop(reply.id, None)) is not None:
            forwarded.answer(reply)
        if self._batch_timer is not None and reply.id > self._last_batch_after:
            self._end_wait()

    def _end_wait(self) -> None:
        if self._batch_timer is not None:
            self._batch_timer.cancel()
            self._batch_timer = None
        if self._unsent:
            self._may_send.set()

    async def _write(self, takes_batches: bool) -> None:
        # If the stream has ended, `run` gets the reason.
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while await self._may_send.wait():
                self._last_batch_after = self._last_id
                message = self._next_batch(takes_batches=takes_batches)
                self._may_send.clear()
                self._end_wait()  # If the batch was full, the next one follows at once.
                if message:
                    seconds = BUSY_BATCH_SECONDS if self._is_busy() else BATCH_SECONDS
                    self._batch_timer = self._loop.call_later(seconds, self._end_wait)
                    await self._stream.write(message)

    def _next_batch(self, *, takes_batches: bool) -> bytes:
        """Return a serialized SessionRequest with the oldest unsent calls."""
        self.used_at = now = self._loop.time()
        calls, size = list[bytes](), 0
        while self._unsent and size < _BATCH_BYTES and len(calls) < limits.MAX_MESSAGE_CALLS:
            forwarded = self._unsent.popleft()
            if forwarded.reply.done():
                continue
            if not takes_batches or forwarded.needs_own_rpc:
                self._send_single(forwarded)
                continue
            call = forwarded.call
            call.id = self._last_id = self._last_id + 1
            call.timeout_ms = max(1, int((forwarded.deadline - now) * 1000))
            data = call.SerializeToString()
            calls.append(element_header(len(data)) + data)
            size += len(data)
            self._sent[self._last_id], forwarded.is_sent = forwarded, True
        return b"".join(calls)
