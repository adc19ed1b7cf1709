"""The owner of a shared directory: an embedded node that also serves guests."""

import asyncio
import logging
import socket
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from kvorum._base.platform import descriptors, forks, system
from kvorum._base.protocol.change_table import TABLE_BYTES, ChangeTable
from kvorum.errors import KvorumError
from kvorum_node.embedded import EmbeddedNode
from kvorum_node.node import Node
from kvorum_node.storage.sharing_folder import GRPC_SOCKET, OWNER_SOCKET, SharingFolder

if TYPE_CHECKING:
    from kvorum_node.services.guests import GuestServer

_READY: Final = b"\1"
"""Tells a guest that the server runs. The file of the `ChangeTable` is sent with it."""
FAILED: Final = b"\2"
"""Tells a guest that the server cannot start. The reason follows, and then the connection ends."""
MAX_REASON_BYTES: Final = 1000

_LEAVING_SECONDS: Final = 0.5
"""How long guests may take to receive their last replies and disconnect."""
_PAUSE_SECONDS: Final = 0.5
"""How long the owner accepts no guests after an error, such as too many open files."""
_FORKING_SECONDS: Final = 0.01
"""How often the owner tries to accept a guest while another thread forks."""

logger = logging.getLogger("kvorum.node")


class Owner(EmbeddedNode):
    """An embedded node that also serves the guests of its directory. `take_over` creates it."""

    _listener: _Listener | None = None
    _lock: descriptors.FileLock

    @classmethod
    async def take_over(
        cls, directory: Path, lock: descriptors.FileLock, *, history_seconds: float
    ) -> Owner:
        """Open the store, and accept guests if the file system allows it. Raises StorageError.

        Args:
            lock: the lock on the directory. The owner releases it, also after an error.
        """
        try:
            owner = cast("Owner", await cls.open(directory, history_seconds=history_seconds))
        except BaseException:
            lock.release()
            raise
        owner._listen(directory, lock)  # noqa: SLF001 - of this class
        return owner

    def _listen(self, directory: Path, lock: descriptors.FileLock) -> None:
        self._lock = lock
        try:
            self._listener = _Listener(self, self._node, directory)
        except OSError as error:
            logger.warning("other processes cannot use %s: %s", directory, error)
            lock.release()

    @property
    def is_sharing(self) -> bool:
        return self._listener is not None

    @property
    def has_had_guests(self) -> bool:
        return self._listener is not None and self._listener.has_accepted

    async def _close(self) -> None:
        with ExitStack() as last:
            last.callback(self._lock.release)
            try:
                if self._listener is not None:
                    await self._listener.close()
            finally:
                await super()._close()


class _Listener:
    """Accepts guests, and runs a gRPC server as long as there are any."""

    def __init__(self, owner: Owner, node: Node, directory: Path) -> None:
        self.has_accepted = False
        self._owner = owner
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._guests: set[socket.socket] = set()
        self._waiting: set[socket.socket] = set()
        """The guests that have not been told yet that the server runs."""
        self._is_alone = asyncio.Event()
        self._is_alone.set()
        self._server: GuestServer | None = None
        self._table_files: list[int] = []
        """The file of the `ChangeTable`, while the server runs."""
        self._adapting: asyncio.Task[None] | None = None
        self._pauses = 0
        """The number of reasons to accept no guests. New guests then wait in the kernel."""
        with ExitStack() as undo:
            self._folder = SharingFolder.create(directory)
            undo.callback(self._folder.close)
            self._socket = descriptors.keep_from_children(socket.socket(socket.AF_UNIX))
            undo.callback(descriptors.close_socket, self._socket)
            self._socket.setblocking(False)
            self._socket.bind(self._folder.address(OWNER_SOCKET))
            self._folder.admit_all(OWNER_SOCKET)
            self._socket.listen(socket.SOMAXCONN)
            self._loop.add_reader(self._socket.fileno(), self._accept)
            undo.pop_all()

    async def close(self) -> None:
        try:
            await self.disconnect()
        finally:
            descriptors.close_socket(self._socket)
            self._folder.close()

    async def disconnect(self) -> None:
        """Disconnect all guests after their last replies, and stop gRPC until `reconnect`."""
        self._pause()
        self._waiting.clear()
        for guest in self._guests:
            with suppress(OSError):  # the guest has left, and `_drop` follows
                guest.shutdown(socket.SHUT_WR)
        # If the server stopped first, gRPC would print errors in the guests.
        with suppress(TimeoutError):
            async with asyncio.timeout(_LEAVING_SECONDS):
                await self._is_alone.wait()
        self._drop_all()
        if self._adapting is not None:
            await asyncio.wait([self._adapting])

    def reconnect(self) -> None:
        self._pauses -= 1
        if not self._pauses:
            self._loop.add_reader(self._socket.fileno(), self._accept)

    def _pause(self) -> None:
        self._pauses += 1
        if self._pauses == 1:
            self._loop.remove_reader(self._socket.fileno())

    def _pause_for(self, seconds: float) -> None:
        self._pause()
        self._loop.call_later(seconds, self.reconnect)

    def _drop_all(self) -> None:
        for guest in tuple(self._guests):
            self._drop(guest)

    def _accept(self) -> None:
        try:
            if not forks.add_connection(self, wait=False):
                self._pause_for(_FORKING_SECONDS)
                return
            guest = descriptors.keep_from_children(self._socket.accept()[0])
        except BlockingIOError, ConnectionAbortedError:
            return
        except (OSError, KvorumError) as error:
            self._fail(error)
            return
        self.has_accepted = True
        self._guests.add(guest)
        self._waiting.add(guest)
        self._is_alone.clear()
        self._loop.add_reader(guest.fileno(), self._drop, guest)  # guests send nothing
        self._adapt_soon()

    def _drop(self, guest: socket.socket) -> None:
        self._guests.discard(guest)
        self._waiting.discard(guest)
        self._loop.remove_reader(guest.fileno())
        descriptors.close_socket(guest)
        if not self._guests:
            self._is_alone.set()
        self._adapt_soon()

    def _fail(self, error: Exception) -> None:
        logger.error("cannot serve other processes at %s: %s", self._folder.path, error)
        self._pause_for(_PAUSE_SECONDS)

    def _adapt_soon(self) -> None:
        if self._adapting is None or self._adapting.done():
            self._adapting = self._loop.create_task(self._adapt(), name="kvorum guests")

    async def _adapt(self) -> None:
        """Run the server if there are guests, and stop it otherwise.

        Guests can come and go while the server starts or stops, so this checks again afterwards.
        """
        while bool(self._guests) != (self._server is not None):
            if self._server is not None:
                self._end_table()
                await self._server.stop()
                self._server = None
                continue
            try:
                await self._start_server()
                self._begin_table()
            except Exception as error:  # noqa: BLE001 - guests must learn why they wait
                self._fail(error)
                self._tell_waiting(FAILED + repr(error).encode()[:MAX_REASON_BYTES])
                self._drop_all()
        self._tell_waiting(_READY)

    def _tell_waiting(self, message: bytes) -> None:
        while self._waiting:
            with suppress(OSError):  # the guest has left, and `_drop` follows
                descriptors.send_files(self._waiting.pop(), message, self._table_files)

    def _begin_table(self) -> None:
        try:
            self._table_files.append(system.shared_memory(TABLE_BYTES))
            self._node.change_table = ChangeTable(self._table_files[0], writable=True)
        except OSError as error:
            logger.warning("other processes have to ask this one for each read: %s", error)
            self._end_table()

    def _end_table(self) -> None:
        """Stop updating the table. No guest relies on it, because all connections have ended."""
        self._node.change_table = None
        while self._table_files:
            descriptors.close_descriptor(self._table_files.pop())

    async def _start_server(self) -> None:
        from kvorum_node.services.guests import GuestServer  # noqa: PLC0415 - slow, rarely needed

        address = self._folder.address(GRPC_SOCKET)
        self._server = await GuestServer.start(self._node, self._owner.save_snapshot, address)
        self._folder.admit_all(GRPC_SOCKET)
