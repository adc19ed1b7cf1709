"""A gRPC stream that the calling thread drives itself.

The public API of gRPC passes each message of a stream through other threads, which costs more than
the message itself. This module uses the layer below that API, `cygrpc`: one batch sends a message
and receives the next one, and the caller waits for it in the completion queue of the channel.

That layer is private. If a version of gRPC lacks what this module needs, `BlockingStream` raises
`Unsupported` before it starts an RPC, and the client uses only the public API.
"""

import gc
import sys
import threading
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, Final

import grpc

from kvorum._base.platform.primitives import RLock

_cygrpc: Final[Any] = sys.modules.get("grpc._cython.cygrpc")
_used_later: Final = attrgetter(
    "IntegratedCall.operate",
    "IntegratedCall.cancel",
    "BatchOperationEvent.tag",
    "ReceiveMessageOperation.message",
)
"""The lack of one of these names must show before a write has been sent."""


class Unsupported(Exception):
    """This version of gRPC has other internals, or the user has turned off their use."""


class BlockingChannel:
    """A connection for blocking streams. They have one queue of events, and so one lock."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.channel = channel
        self.lock: Final = RLock()
        self.user: object = None
        """Who has taken the lock last."""
        self.streams = 0
        self.abandoned: Final[list[BlockingStream]] = []
        """Streams that have ended while another one had the lock. Their events may be left."""

    def close(self) -> None:
        """Close and free the channel, although a thread may still refer to a stream (forks.py)."""
        self.channel.close()
        del self.channel


class BlockingStream:
    """One RPC. `exchange` and `close` require the lock of its channel."""

    def __init__(
        self,
        shared: BlockingChannel,
        method: str,
        metadata: Sequence[tuple[str, str | bytes]],
        release: Callable[[], None],
    ) -> None:
        """Start the RPC. `release` is called at its end, also if this raises `Unsupported`."""
        self.shared: Final = shared
        self._release = release
        self._tag = object()
        """Marks the batches that receive a message. Other streams can leave events behind."""
        try:
            inner = vars(shared.channel)["_channel"]
            if shared.streams == 1:
                _protect_from_signals(inner)
            self._next_event = inner.next_call_event
            self._state_of = inner.check_connectivity_state
            self._ready = _cygrpc.ConnectivityState.ready
            self._send = _cygrpc.SendMessageOperation
            self._receive = _cygrpc.ReceiveMessageOperation
            self._cancelled = _cygrpc.StatusCode.cancelled
            _used_later(_cygrpc)
            batches = (
                ((_cygrpc.SendInitialMetadataOperation(metadata, 0),), None),
                ((_cygrpc.ReceiveInitialMetadataOperation(0),), None),
                # gRPC frees an RPC as soon as it has no unfinished batch.
                ((_cygrpc.ReceiveStatusOnClientOperation(0),), None),
            )
            self._rpc = inner.integrated_call(
                0, method.encode(), None, None, metadata, None, batches
            )
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            release()
            raise Unsupported(f"gRPC {grpc.__version__}: {error!r}") from None

    @property
    def is_connected(self) -> bool:
        """Whether the channel has a connection now. Any thread may ask, without the lock."""
        try:
            return bool(self._state_of(False) == self._ready)
        except ValueError:  # The channel was closed.
            return False

    def exchange(self, message: bytes | None) -> bytes | None:
        """Send the message unless it is None. Return the next message; None if the RPC has ended.

        If this is interrupted by an exception, only `cancel` and `close` may follow.
        """
        receive = self._receive(0)
        batch = (receive,) if message is None else (self._send(message, 0), receive)
        if not self._rpc.operate(batch, self._tag):
            return None
        while self._next_event().tag is not self._tag:
            pass
        received: bytes | None = receive.message()
        return received

    def cancel(self) -> None:
        """End the RPC. A thread that waits in `exchange` gets None."""
        self._rpc.cancel(self._cancelled, "cancelled by the client")

    def abandon(self) -> bool:
        """Like `close`, without the lock. False: this needs another stream that is closed later."""
        if self.shared.streams == 1:
            return False
        self.cancel()
        self.shared.abandoned.append(self)
        self._release()
        return True

    def close(self) -> None:
        """End the RPC, and release the channel."""
        self.cancel()
        for stream in (self, *self.shared.abandoned):
            # The channel waits until the event of each batch was taken, and an interrupted
            # `exchange` leaves their number unknown. An RPC accepts an empty batch only while it
            # has another one.
            while stream._rpc.operate((), None):  # noqa: SLF001 - of this class
                self._next_event()
                self._next_event()
        self.shared.abandoned.clear()
        self._release()


class _AtomicCondition(threading.Condition):
    """A condition whose `with` statement runs no Python code, and so no signal handler."""

    __enter__: Any = property(attrgetter("_lock.__enter__"))  # pyright: ignore[reportIncompatibleMethodOverride]
    __exit__: Any = property(attrgetter("_lock.__exit__"))  # pyright: ignore[reportIncompatibleMethodOverride]


def _protect_from_signals(channel: object) -> None:
    """Keep the exception of a signal handler, such as KeyboardInterrupt, from losing an event.

    gRPC takes an event from its queue, and then enters a condition to record this. A signal that
    has arrived during the wait is handled in between. The channel could then never be closed, and
    an open channel makes gRPC unusable in forked processes.
    """
    (condition,) = (
        part
        for state in gc.get_referents(channel)
        if type(state).__name__ == "_ChannelState"
        for part in gc.get_referents(state)
        if type(part) is threading.Condition
    )
    condition.__class__ = _AtomicCondition
