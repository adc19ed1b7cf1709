"""The interface of Channels for a store, and the options of the layer."""

import asyncio
import os
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from functools import partial
from re import Pattern
from secrets import token_hex
from typing import Any, Final
from weakref import finalize

import msgpack
from channels.exceptions import ChannelFull, MessageTooLarge
from channels.layers import BaseChannelLayer
from django.core.exceptions import ImproperlyConfigured

from kvorum import limits
from kvorum._base.security import TLS, TokenSource
from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.integrations._circuit_breaker import FAILOVER_SECONDS, guard_sync
from kvorum.integrations.channels.inboxes import Inboxes
from kvorum.integrations.channels.layout import Layout, process_of
from kvorum.integrations.channels.queues import Queues
from kvorum.integrations.channels.receiver import Receiver
from kvorum.integrations.channels.sender import Sender
from kvorum.integrations.django.project import has_store, store_arguments
from kvorum.integrations.shared_store import is_same_store, shared_store, without_namespace
from kvorum.kv import KV
from kvorum.patterns.shared.arguments import check_positive
from kvorum.sync import SyncKV
from kvorum.toolkit import Mutex, ProcessStamp, check_timeout, evicts, needs_its_keys

MAX_MESSAGE_BYTES: Final = limits.MAX_VALUE_BYTES - limits.KIB
"""The rest of a value is for the name of the channel or the group."""

_HISTORY_SECONDS: Final = 60
"""For an embedded store. A process that is suspended for longer may lose its sockets."""

_OF_REDIS: Final = {
    "hosts": 'write "target": "kvorum://h1,h2,h3" instead',
    "symmetric_encryption_keys": "remove it, and use the options tls and token",
    "serializer_format": "remove it, because messages are always MessagePack",
    "random_prefix_length": "remove it",
}


class KvorumLayer(BaseChannelLayer):  # type: ignore[misc]  # Channels has no types
    """A channel layer in a kvorum store, with the extensions `groups` and `flush`.

    The arguments are the keys of `CONFIG`. Any thread and any event loop may use the layer, and so
    may a forked process. If the store is away, calls raise an error of
    `kvorum.integrations.STORE_IS_AWAY`, and `receive` keeps waiting.

    Args:
        target: "kvorum://h1,h2,h3", a directory or "memory:". The default is the store of the
            setting `KVORUM`, with its namespace and its credentials.
        namespace: as for `kvorum.open`. It must not evict keys.
        tls: as for `kvorum.open`.
        token: as for `kvorum.open`.
        timeout: how many seconds a call of the store may take.
        prefix: layers with the same prefix share their channels and groups.
        expiry: the seconds after which an unread message is dropped.
        group_expiry: the seconds after the last `group_add` until a channel leaves the group.
        capacity: how many unread messages a channel keeps.
        channel_capacity: other capacities, by a glob or a regular expression for the channel.

    Raises:
        ImproperlyConfigured: no store is named, or an option is unknown.
    """

    extensions = ["groups", "flush"]  # noqa: RUF012 - the specification demands a list
    ChannelFull = ChannelFull
    MessageTooLarge = MessageTooLarge

    def __init__(
        self,
        target: str | os.PathLike[str] | None = None,
        *,
        namespace: str | None = None,
        tls: TLS | str | os.PathLike[str] | bool | None = None,
        token: TokenSource | None = None,
        timeout: float = FAILOVER_SECONDS,
        prefix: str = "asgi",
        expiry: Duration = 60,
        group_expiry: Duration = 86400,
        capacity: int = 100,
        channel_capacity: Mapping[str | Pattern[str], int] | None = None,
        **unknown: object,
    ) -> None:
        for option in unknown:
            advice = _OF_REDIS.get(option, "see the documentation of KvorumLayer")
            raise ImproperlyConfigured(f"the channel layer has no option {option!r}: {advice}")
        self._arguments = _store_arguments(target, namespace=namespace, tls=tls, token=token)
        self._timeout = timeout = check_timeout(timeout)
        for one in (capacity, *(channel_capacity or {}).values()):
            check_positive("capacity", one)
        expiry = to_seconds(to_milliseconds("expiry", expiry))
        self.group_expiry = group_expiry = to_seconds(to_milliseconds("group_expiry", group_expiry))
        self.prefix = prefix or "asgi"
        options = expiry, capacity, self.compile_capacities(channel_capacity or {})
        super().__init__(*options)
        # The receiver must not refer to this layer, because it ends with the last reference.
        capacity_of = BaseChannelLayer(*options).get_capacity
        self._layout = layout = Layout.of(self.prefix)
        self._queues = Queues(layout, capacity_of, expiry, timeout)
        self._sender = Sender(
            layout, self._queues, expiry=expiry, group_expiry=group_expiry, timeout=timeout
        )
        self._new_inboxes = partial(Inboxes, capacity_of, expiry, group_expiry)
        self._receiver: Receiver | None = None
        self._starting = Mutex()
        self._abandoned: dict[str, deque[tuple[Future[bytes | None], ProcessStamp]]] = {}
        """The messages of named channels that cancelled callers have taken."""

    async def new_channel(self, prefix: str = "specific") -> str:
        """Return the name of a new channel, which only this layer in this process can read."""
        with self._starting.held():
            receiver = self._receiver_here()
            if receiver is None or receiver.has_ended:
                self._receiver = receiver = Receiver(
                    self._store(), self._layout, self._new_inboxes()
                )
                finalize(self, receiver.stop).atexit = False
        if not receiver.begun.done():
            await self._call(lambda _: asyncio.wrap_future(receiver.begun))
        receiver.begun.result()
        channel = f"{prefix}.{receiver.process}!{token_hex(12)}"
        receiver.inboxes.create(channel)
        return channel

    async def send(self, channel: str, message: Mapping[str, Any]) -> None:
        """Send a message to one channel.

        Raises `MessageTooLarge`, and `ChannelFull` for a named channel. A full channel of a socket
        drops the message instead, because only its own process knows how full it is.
        """
        self.require_valid_channel_name(channel)
        if not await self._call(self._sender.send, channel, _encode(message)):
            raise ChannelFull(channel)

    async def receive(self, channel: str) -> Any:
        """Wait for the next message of a channel. A cancellation loses no message.

        Raises `Compacted` if this process has missed messages, because it was cut off for longer
        than the history of the store lasts.
        """
        self.require_valid_channel_name(channel)
        if (process := process_of(channel)) is None:
            data = await self._receive_named(channel)
        elif (receiver := self._receiver_here()) is not None and receiver.process == process:
            data = await receiver.inboxes.take(channel)
        else:  # channels_redis raises the same class.
            raise AssertionError(
                f"{channel} belongs to another process or layer, or to a connection to the store"
                " that has ended: call new_channel()"
            )
        return msgpack.unpackb(data, strict_map_key=False)

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel of any process to a group. It gets the messages that are sent later."""
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        await self._call(self._sender.group_add, group, channel)

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a channel from a group. It still gets the messages that were sent before."""
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        await self._call(self._sender.group_discard, group, channel)

    async def group_send(self, group: str, message: Mapping[str, Any]) -> None:
        """Send a message to all channels of a group that are not full. Raises `MessageTooLarge`."""
        self.require_valid_group_name(group)
        await self._call(self._sender.group_send, group, _encode(message))

    async def flush(self) -> None:
        """Delete all messages and groups. Other processes drop their unread ones a moment later."""

        async def flush(kv: KV) -> None:
            revision = await self._sender.flush(kv)
            self._abandoned.clear()
            if (receiver := self._receiver_here()) is not None:
                receiver.flush(revision)

        await self._call(flush)

    def __repr__(self) -> str:
        return f"<KvorumLayer {self.prefix!r:.80}>"

    def _store(self) -> SyncKV:
        return shared_store(**self._arguments)

    def _receiver_here(self) -> Receiver | None:
        receiver = self._receiver
        return None if receiver is None or receiver.stamp.is_inherited() else receiver

    async def _call[T](self, work: Callable[..., Awaitable[T]], *arguments: object) -> T:
        """Do the work in the event loop of the store. In a long outage, fail at once instead."""

        async def checked(kv: KV) -> T:
            if await evicts(kv, self._timeout):
                raise needs_its_keys(kv, self.prefix, "the channel layer")
            return await work(kv, *arguments)

        store = self._store()
        with guard_sync(store, self._timeout, used=[self._layout.root], blocks=False):
            return await asyncio.wrap_future(store.submit(checked))

    async def _receive_named(self, channel: str) -> bytes:
        while True:
            try:
                taking, stamp = self._abandoned[channel].popleft()
            except KeyError, IndexError:
                store = self._store()
                waiting = store.submit(partial(self._queues.wait, channel=channel))
                entry = await asyncio.wrap_future(waiting)
                taking = store.submit(partial(self._queues.take, entry=entry))
                stamp = ProcessStamp()
            if stamp.is_inherited():  # The parent process gets this message.
                continue
            try:
                message = await asyncio.shield(asyncio.wrap_future(taking))
            except asyncio.CancelledError:
                self._abandoned.setdefault(channel, deque()).appendleft((taking, stamp))
                raise
            if message is not None:
                return message


def _encode(message: object) -> bytes:
    data: bytes = msgpack.packb(message)
    if len(data) > MAX_MESSAGE_BYTES:
        raise MessageTooLarge(
            f"the message has {len(data):,} bytes, and the maximum is {MAX_MESSAGE_BYTES:,}"
        )
    return data


def _store_arguments(target: str | os.PathLike[str] | None, **options: Any) -> dict[str, Any]:
    """Return the arguments of `shared_store`. In the store of the project, share its connection."""
    given = {name: value for name, value in options.items() if value is not None}
    if target is not None:
        project = store_arguments() if has_store() else {}
        if project and is_same_store(target, project["target"]):
            names = project.keys() & {"history", "timeout", "circuit_breaker"}
            return {"target": target, **{name: project[name] for name in names}, **given}
        return {"target": target, "history": _HISTORY_SECONDS, **given}
    if not has_store():
        raise ImproperlyConfigured(
            'the channel layer needs a store: add "CONFIG": {"target": "kvorum://h1,h2,h3"}, or the'
            " setting KVORUM"
        )
    project = store_arguments()
    if "namespace" in given:
        project["target"] = without_namespace(project["target"])
    return {**project, **given}
