"""An embedded store whose data directory another process owns (kvorum_node/sharing).

A guest has the backend of a cluster, whose only node is the present owner. A new owner is then like
a restarted node: writes are retried and applied once, and watches continue. This also holds for a
guest that becomes the owner. Its unanswered calls and its watches continue through its own socket,
and only new ones use the embedded backend.

A get is answered from a copy of its last result, as long as the key is unchanged (guest_copies.py).

A guest looks for an owner only while it has calls or watches. An idle process, such as a shell,
therefore does not take the directory away from busy ones.
"""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Final, cast

from kvorum._base.platform.primitives import caller_may_block
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.protocol.namespaces import DEFAULT_GROUP
from kvorum._transport.backend import Backend, Feed, Wait
from kvorum._transport.cluster.backend import ClusterBackend
from kvorum._transport.cluster.connections import Connections
from kvorum._transport.cluster.known_node import Session
from kvorum._transport.cluster.retries import because
from kvorum._transport.embedded.backend import EmbeddedBackend
from kvorum._transport.embedded.node_thread import own_in_thread, refuse_own_thread
from kvorum._transport.pending import Attempt, PendingCall, check_loop
from kvorum._transport.shared_directory.guest_copies import Copies, keys_to_copy
from kvorum.errors import KvorumError
from kvorumpb.v1.command_pb2 import Record
from kvorumpb.v1.kv_pb2 import Call, Leadership, Reply
from kvorumpb.v1.namespace_pb2 import GroupInfo
from kvorumpb.v1.watch_pb2 import BeginWatch

if TYPE_CHECKING:
    from kvorum_node.sharing.guest import Guest

LOOK_SECONDS: Final = 0.01
"""How often a guest looks for the owner while another process opens or closes the store."""
RETRY_SECONDS: Final = 0.25
"""How often a guest tries to open the store if this fails."""
_CONNECTING_SECONDS: Final = 0.5
"""How long a guest that disconnects waits for unfinished connections. The owner may be stopped."""
_HITS_WITHOUT_PAUSE: Final = 100
"""A task or a greenlet that only reads copies lets the others run after so many reads."""

logger = logging.getLogger("kvorum.client")


@dataclass
class Ownership:
    """What the groups of a guest know about the owner of the directory."""

    guest: Guest
    embedded: EmbeddedBackend | None = None
    """The store, once this process has become the owner."""
    copies: Copies | None = None
    """What this process has read from the present owner."""
    problem: KvorumError | None = None
    """Why there is no owner, if this process has failed to become it."""
    is_vacant: bool = False
    """Whether no owner was listening when this process last looked for one."""
    pauses: int = 1
    """Calls wait while this is above 0. It counts the reasons: a missing owner, and forks."""
    used: asyncio.Event = field(default_factory=asyncio.Event)
    disconnecting: asyncio.Lock = field(default_factory=asyncio.Lock)


class GuestBackend(ClusterBackend):
    """One group of a guest. Its calls and watches wait while no owner serves, and during forks.

    The backend of `default` also replaces an owner that is gone.
    """

    def __init__(
        self, owner: Ownership, of: tuple[Connections[ClusterBackend], GroupInfo] | None = None
    ) -> None:
        """Create the backend of one group, or that of `default` if `of` is None.

        Raises `Closed` if this process was forked while gRPC was running.
        """
        self._owner = owner
        self._owned: Backend | None = None
        """This group of `owner.embedded`, which gets all new calls and watches."""
        self._following: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._hits = count(1)
        super().__init__([owner.guest.address], of=of)
        if of is None:
            self._connections.may_watch.clear()
            self._following = asyncio.create_task(self._follow_owners(), name="kvorum guest")

    def _create_group(self, info: GroupInfo) -> ClusterBackend:
        return GuestBackend(self._owner, (self._connections, info))

    async def group(self, info: GroupInfo) -> Backend:
        if self._owner.embedded is not None:
            return await self._owner.embedded.group(info)
        return await super().group(info)

    async def call(
        self, call: Call, *, timeout_seconds: float, attempt: Attempt | None = None
    ) -> Reply:
        check_loop(self._loop)
        # A call that was sent before stays on the socket. Only there does a write have a client ID,
        # by which the store recognizes that it has been applied.
        if attempt is None and not self._closed:
            if self._owned is None and (embedded := self._owner.embedded) is not None:
                # If the disk is too slow, the call goes through the socket, which reports that.
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(RETRY_SECONDS, timeout_seconds / 10)):
                        self._owned = await embedded.group(GroupInfo(id=self._group))
            if self._owned is not None:
                return await self._owned.call(call, timeout_seconds=timeout_seconds)
            self._check_place()
            if (copies := self._owner.copies) and (keys := keys_to_copy(self._group, call)):
                return await self._read(copies, keys, call, timeout_seconds)
        self._owner.used.set()
        return await super().call(call, timeout_seconds=timeout_seconds, attempt=attempt)

    async def _read(
        self, copies: Copies, keys: Sequence[bytes], call: Call, timeout_seconds: float
    ) -> Reply:
        if (reply := copies.answer(self._group, call, keys)) is not DECLINED:
            if next(self._hits) % _HITS_WITHOUT_PAUSE == 0:
                await asyncio.sleep(0)
            return reply
        keep = copies.expect(self._group, keys)
        self._owner.used.set()
        keep(reply := await super().call(call, timeout_seconds=timeout_seconds))
        return reply

    def call_here(self, call: Call, timeout_seconds: float, wait: Wait | None) -> Reply | Declined:
        if self._owned is not None:
            return self._owned.call_here(call, timeout_seconds, wait)
        if self._owner.embedded is not None or self._closed:  # `call` has to set `_owned`.
            return DECLINED
        self._check_place()
        if wait is not None:
            refuse_own_thread(self._owner.guest.directory)
        if not ((copies := self._owner.copies) and (keys := keys_to_copy(self._group, call))):
            return super().call_here(call, timeout_seconds, wait)
        shares_thread = wait is None or not caller_may_block()
        if shares_thread and next(self._hits) % _HITS_WITHOUT_PAUSE == 0:
            return DECLINED
        if (reply := copies.answer(self._group, call, keys)) is DECLINED:
            keep = copies.expect(self._group, keys)
            if (reply := super().call_here(call, timeout_seconds, wait)) is not DECLINED:
                keep(reply)
        return reply

    def record_here(self, key: bytes) -> Record | Declined | None:
        if self._owned is not None:
            return self._owned.record_here(key)
        if (copies := self._owner.copies) is None or not caller_may_block():
            return DECLINED
        if (record := copies.record(self._group, key)) is not DECLINED:
            self._check_place()
        return record

    def watch(self, begin: BeginWatch, *, timeout_seconds: float) -> Feed:
        if self._owned is not None:
            return self._owned.watch(begin, timeout_seconds=timeout_seconds)
        self._check_place()
        self._owner.used.set()
        return super().watch(begin, timeout_seconds=timeout_seconds)

    async def close(self) -> None:
        if self._closing is None:
            check_loop(self._loop)
            self._closing = asyncio.create_task(self._close(), name="kvorum closing")
        if not self._closing.done():
            await asyncio.shield(self._closing)

    async def _close(self) -> None:
        await super().close()
        if self._group == DEFAULT_GROUP:
            self._owner.copies = None
        if self._following is not None:
            self._following.cancel()
            await asyncio.wait([self._following])
        try:
            if self._owned is not None:
                await self._owned.close()
        finally:
            if self._group == DEFAULT_GROUP:
                await self._owner.guest.close()

    async def abandon(self) -> None:
        await super().abandon()
        if self._owner.embedded is not None:
            await self._owner.embedded.abandon()
        await self._owner.guest.close()

    async def disconnect(self) -> None:
        self._owner.pauses += 1
        async with self._owner.disconnecting:
            # If a channel is closed while it connects, gRPC keeps the socket open. The owner would
            # wait for that connection and then abort it, and gRPC would print this as an error.
            with suppress(TimeoutError):
                async with asyncio.timeout(_CONNECTING_SECONDS):
                    await self._connections.calls.finish_connecting()
                    await self._connections.watches.finish_connecting()
            await super().disconnect()

    def reconnect(self) -> None:
        self._owner.pauses -= 1
        if not self._owner.pauses:
            super().reconnect()

    # The backend of `default` follows the owners.

    async def _follow_owners(self) -> None:
        owner = self._owner
        while True:
            try:
                pause = await self._use_or_replace_owner()
                owner.problem = None
            except KvorumError as error:
                if owner.problem is None:
                    logger.warning("cannot use %s: %s", owner.guest.directory, error)
                owner.problem, pause = error, RETRY_SECONDS
                await self._end_watches_if_displaced()
            await asyncio.sleep(pause)
            if all(group._is_idle for group in self._groups):  # noqa: SLF001 - of this class
                owner.used.clear()
                await owner.used.wait()

    async def _use_or_replace_owner(self) -> float:
        """Use the owner until it leaves, or try to become it. Returns how long to pause."""
        owner = self._owner
        owner.is_vacant = False  # A stopped owner listens, but does not let the visit begin.
        async with owner.guest.visit() as visit:
            if visit is not None:
                if visit.table is not None:
                    owner.copies = Copies(visit.table, visit.is_current)
                owner.problem = None
                self.reconnect()
                for group in self._groups:  # Send the waiting calls of all groups at once.
                    group._reconcile()  # noqa: SLF001 - of this class
                await visit.wait_for_end()
                owner.copies = None
                await self.disconnect()
                return 0
        owner.is_vacant = True
        guest = owner.guest
        if not owner.embedded and (
            node := await own_in_thread(guest.directory, guest.replace_owner())
        ):
            logger.info("this process is now the owner of %s", guest.directory)
            self._owned = owner.embedded = EmbeddedBackend(node)
            return 0
        return LOOK_SECONDS

    async def _end_watches_if_displaced(self) -> None:
        """End all watches if the directory was moved or deleted.

        Their streams have ended, so the owner cannot tell them.
        """
        try:
            self._check_place()
        except KvorumError as error:
            for group in self._groups:
                await group._watches.end(error)  # noqa: SLF001 - of this class

    @property
    def _groups(self) -> list[GuestBackend]:
        return [self, *cast("Iterable[GuestBackend]", self._connections.groups.values())]

    @property
    def _is_idle(self) -> bool:
        return not self._deadlines.calls and self._watches.is_idle

    # These methods handle the differences between an owner and a node of a cluster.

    def on_leadership(self, session: Session, leadership: Leadership) -> None:
        # An embedded node has no address of its own.
        leadership.address = leadership.members[0] = session.address
        super().on_leadership(session, leadership)

    def _check_place(self) -> None:
        if not self._closed:
            self._owner.guest.check_place()

    def _reconcile(self) -> None:
        if not self._owner.pauses:
            super()._reconcile()

    def _expire(self, pending: PendingCall) -> None:
        cause = self._owner.problem or self._identity.refusal
        guest = self._owner.guest
        where = f"{guest.owner} owns the directory {guest.directory}"
        if self._owner.is_vacant:
            where = (
                f"no process serves the directory {guest.directory}: its next owner is still"
                f" starting, or its last one is still closing it ({guest.owner} has locked it last)"
            )
        elif self._search.last_failure is None:
            where += ". It may be stopped or busy, or its disk may be slow"
        else:
            where += f", and the last attempt has failed{because(self._search.last_failure)}"
        pending.fail(pending.deadline_error(str(cause or where)), cause)
