"""Finds the owner of a shared directory, or becomes it."""

import asyncio
import logging
import socket
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, aclosing, asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Final

from kvorum import limits
from kvorum._base.platform import descriptors, forks, system
from kvorum._base.platform.os_threads import after_exit_handlers
from kvorum._base.platform.primitives import sleep
from kvorum._base.platform.process_stamp import PerProcess
from kvorum._base.protocol.change_table import ChangeTable
from kvorum.errors import Closed, DataDirectoryInUse, StorageError, Unavailable
from kvorum_node.embedded import EmbeddedNode
from kvorum_node.sharing.launcher import start_helper
from kvorum_node.sharing.owner import FAILED, MAX_REASON_BYTES, Owner
from kvorum_node.storage import forked_rocksdb
from kvorum_node.storage.data_directory import check_usable, require_rocksdb, using
from kvorum_node.storage.directory_lock import displaced, is_open, last_pid, make_directory
from kvorum_node.storage.sharing_folder import (
    GRPC_SOCKET,
    OWNER_SOCKET,
    SharingFolder,
    guests_history_seconds,
    last_helper,
)
from kvorumpb.v1.cluster_pb2 import SaveSnapshotResponse

LOOK_SECONDS: Final = 0.01
"""How often a guest looks for the owner while another process opens or closes the store."""
MIN_HISTORY_SECONDS: Final = 30
"""The least history that the owner keeps for a guest. After a change of owners, a watch continues
at its last progress report, so that revision must still be in the history."""

_RELEASING_SECONDS: Final = 0.2
"""How long a new owner waits for the file LOCK. A killed process releases its locks one after the
other, so it may still have this one after it has released the directory."""
_HELPER_SECONDS: Final = 5.0
"""How long the last guest waits for the end of the helper."""
_MIN_START_SECONDS: Final = 5.0
"""The least time that a helper gets to start. A timeout for calls can be shorter than any start."""
_RESTART_SECONDS: Final = 60.0
"""The time for a helper that replaces an owner. Calls have their own timeouts meanwhile."""

logger = logging.getLogger("kvorum.client")

_registered: Final = PerProcess(set["Guest"])


async def join(
    directory: Path, *, history_seconds: float, timeout_seconds: float, helper: bool = False
) -> EmbeddedNode | Guest:
    """Open the store as its owner, or as a guest if it has an owner.

    With `helper`, this process becomes the owner only if it cannot start a helper, now or later.
    The timeout also limits the wait for that start. Windows has neither guests nor helpers.

    Raises:
        DataDirectoryInUse: a process does not share the directory, or is still opening or closing
            it after the timeout.
        StorageError: see `Storage.open`.
    """
    require_rocksdb()  # before the directory is created
    loop = asyncio.get_running_loop()
    guest = Guest(directory, history_seconds, wants_helper=helper)
    deadline = loop.time() + timeout_seconds
    start_seconds = max(timeout_seconds, _MIN_START_SECONDS)
    with using(directory):
        make_directory(directory)
        if not system.CAN_SHARE_DIRECTORIES:
            await _wait_for_release(directory)
            return await EmbeddedNode.open(directory, history_seconds=history_seconds)
        while (owner := await guest.try_to_own(start_seconds)) is None:
            if guest.try_to_register():
                return guest
            if helper and not guest.wants_helper:  # A killed helper needs time to release the lock.
                helper, deadline = False, loop.time() + start_seconds
            if loop.time() >= deadline:
                raise DataDirectoryInUse(
                    f"the data directory {directory} is locked by {guest.owner}, which has not"
                    f" accepted this process within {timeout_seconds:g} s. It may be stopped, or"
                    " run on another machine: only processes of one machine can share a directory"
                )
            await asyncio.sleep(LOOK_SECONDS)
    return owner


class Guest:
    """A process that uses the directory through its present owner. `join` creates it."""

    _folder: SharingFolder

    def __init__(self, directory: Path, history_seconds: float, *, wants_helper: bool) -> None:
        self.directory: Final = directory
        self._history_seconds = history_seconds
        self._first_connection: socket.socket | None = None
        """The connection from `try_to_register`, which the first `visit` uses. If it were closed in
        between, the owner would stop gRPC and start it again."""
        self.wants_helper = wants_helper
        """Becomes False when a helper has failed to start."""
        self._has_left = False

    @property
    def address(self) -> str:
        """The gRPC target of the owner. It stays the same when the owner changes."""
        return f"unix:{self._folder.address(GRPC_SOCKET)}"

    @property
    def owner(self) -> str:
        """The process that has opened the store last, for error messages."""
        kind = "process" if last_helper(self.directory) is None else "helper process"
        return f"the {kind} with pid {last_pid(self.directory)}"

    def check_place(self) -> None:
        """Raise StorageError if the directory was deleted, moved or replaced. It is thread-safe."""
        if not self._folder.is_in_place():
            raise displaced(self.directory)

    def try_to_register(self) -> bool:
        """Become a guest if an owner listens. Raises OSError, for example without permission."""
        try:
            folder = SharingFolder(self.directory)
        except FileNotFoundError:
            return False
        with ExitStack() as undo:
            undo.callback(folder.close)
            if (connection := _connect(folder)) is None:
                return False
            undo.callback(descriptors.close_socket, connection)
            if not folder.try_to_register(max(self._history_seconds, MIN_HISTORY_SECONDS)):
                return False
            undo.pop_all()
        self._folder, self._first_connection = folder, connection
        _registered.get().add(self)
        after_exit_handlers(_leave_at_exit)
        return True

    async def try_to_own(self, start_seconds: float) -> EmbeddedNode | None:
        """Try to become the owner, and return the opened store.

        Returns None if another process is the owner, which may be a helper that this call has
        started within `start_seconds`. Raises OSError or StorageError.
        """
        descriptor = system.open_directory(self.directory)
        try:
            lock = descriptors.FileLock.take(descriptor)
        except OSError:  # NFS does not lock directories
            return await EmbeddedNode.open(self.directory, history_seconds=self._history_seconds)
        if lock is None:
            return None
        try:
            await _wait_for_release(self.directory)
            if self.wants_helper or forked_rocksdb.is_inherited():
                await self._start_helper(lock, start_seconds)
                lock.release()  # This has no effect if a helper has received the lock.
                return None
        except BaseException:
            lock.release()
            raise
        return await Owner.take_over(self.directory, lock, history_seconds=self._history_seconds)

    async def replace_owner(self) -> EmbeddedNode | None:
        """Like `try_to_own`, but never creates a store. Raises only StorageError."""
        if self._has_left:
            return None
        self.check_place()
        with using(self.directory):
            return await self.try_to_own(_RESTART_SECONDS)

    @asynccontextmanager
    async def visit(self) -> AsyncIterator[Visit | None]:
        """Stay connected to the owner during the block, so that it serves gRPC at `address`.

        Provides None if there is no owner. Entering the block takes as long as the owner is stopped
        or blocked.

        Raises:
            StorageError: the socket of the owner cannot be used, or see `check_place`.
            Unavailable: the owner cannot start its server.
        """
        if self._has_left:
            yield None
            return
        self.check_place()
        connection, self._first_connection = self._first_connection, None
        with using(self.directory):
            connection = connection or _connect(self._folder)
        if connection is None:
            yield None
            return
        visit = Visit(connection)
        try:
            answer = await visit.greeting()
            if answer == FAILED:
                reason = (await _receive(connection, MAX_REASON_BYTES)).decode(errors="replace")
                raise Unavailable(
                    f"{self.owner} owns the directory {self.directory}, but cannot start its"
                    f" server for other processes: {reason}"
                )
            yield visit if answer else None
        finally:
            visit.close()

    async def save_snapshot(
        self, max_format: int, namespace: str = ""
    ) -> AsyncGenerator[SaveSnapshotResponse]:
        """Like `EmbeddedNode.save_snapshot`. Raises Unavailable if the owner does not serve."""
        from kvorum_node.services.guests import fetch_snapshot  # noqa: PLC0415 - slow

        async with AsyncExitStack() as stack:
            is_served = False
            with suppress(TimeoutError):
                async with asyncio.timeout(limits.DEFAULT_TIMEOUT_SECONDS):
                    is_served = await stack.enter_async_context(self.visit()) is not None
            if not is_served:
                raise Unavailable(
                    f"{self.owner} owns {self.directory}, but is stopped, blocked or about to end"
                )
            async with aclosing(fetch_snapshot(self.address, max_format, namespace)) as parts:
                async for part in parts:
                    yield part

    async def close(self) -> None:
        """Stop being a guest. If a helper ends now, wait until it has released the directory."""
        if self._first_connection is not None:
            descriptors.close_socket(self._first_connection)
        with closing(self._folder):
            for seconds in self.leave():
                await asyncio.sleep(seconds)

    def leave(self) -> Iterator[float]:
        """Unregister as a guest, and wait for the end of a helper that has no other guests.

        The caller does the waiting: it sleeps for each number of seconds that this method yields.
        Afterwards, the program can delete or copy the directory. Any thread may call this.
        """
        helper = last_helper(self.directory) if self._folder.is_in_place() else None
        self._has_left = True
        _registered.get().discard(self)
        self._folder.unregister()
        deadline = time.monotonic() + _HELPER_SECONDS
        with suppress(OSError):
            while (
                helper is not None
                and helper == last_helper(self.directory)
                and not guests_history_seconds(self.directory)
                and is_open(self.directory)
                and time.monotonic() < deadline
            ):
                yield LOOK_SECONDS

    async def _start_helper(self, lock: descriptors.FileLock, seconds: float) -> None:
        """Start a helper. If that fails, the next `try_to_own` opens the store in this process."""
        check_usable(self.directory)  # This finds problems sooner than a helper would.
        try:
            forks.check()  # A process that cannot use gRPC cannot be a guest.
            await start_helper(self.directory, lock, self._history_seconds, seconds)
        except (OSError, Closed) as error:
            if not forked_rocksdb.is_inherited():
                logger.warning("cannot use a helper process for %s: %s", self.directory, error)
                self.wants_helper = False
            elif isinstance(error, Closed):
                raise
            else:
                raise StorageError(
                    f"a forked process needs a helper process for {self.directory}: {error}"
                ) from error


async def _wait_for_release(directory: Path) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(_RELEASING_SECONDS):
            while is_open(directory):  # noqa: ASYNC110 - has no event
                await asyncio.sleep(LOOK_SECONDS)


def _leave_at_exit() -> None:
    """Leave all directories at the exit, so that no helper outlives a program without `close`."""
    for guest in tuple(_registered.get()):
        for seconds in guest.leave():
            sleep(seconds)


class Visit:
    """The connection of a guest to one owner."""

    def __init__(self, connection: socket.socket) -> None:
        self.table: ChangeTable | None = None
        """None if the owner has passed no table that this version knows."""
        self._connection = connection
        self._is_open = True

    async def greeting(self) -> bytes:
        """Return the first byte that the owner sends, or b"" if it has ended the connection."""
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._connection.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(self._connection.fileno())
        try:
            answer, files, _, _ = socket.recv_fds(self._connection, 1, 1)
        except ConnectionError:
            return b""
        for file in files:
            with suppress(OSError, ValueError):
                self.table = ChangeTable(file)
            descriptors.close_descriptor(file)
        return answer

    async def wait_for_end(self) -> None:
        await _receive(self._connection)

    def is_current(self) -> bool:
        """Return whether the owner still serves. Any thread may call this.

        This asks the kernel, because the event loop of a process that was suspended may not have
        noticed the end of the owner yet.
        """
        try:
            self._connection.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return self._is_open  # After `close`, the descriptor may belong to another socket.
        except OSError as error:
            if error.errno is None:  # the `TimeoutError` of a signal handler
                raise
        return False

    def close(self) -> None:
        self._is_open = False
        descriptors.close_socket(self._connection)


def _connect(folder: SharingFolder) -> socket.socket | None:
    """Connect to the owner. Returns None if no process listens, or if its backlog is full."""
    connection = descriptors.keep_from_children(socket.socket(socket.AF_UNIX))
    try:
        connection.setblocking(False)
        connection.connect(folder.address(OWNER_SOCKET))
    except BaseException as error:
        descriptors.close_socket(connection)
        if isinstance(error, FileNotFoundError | ConnectionError | BlockingIOError):
            return None
        raise
    return connection


async def _receive(connection: socket.socket, size: int = 1) -> bytes:
    """Return the next bytes that the owner sends, or b"" if it has ended the connection."""
    try:
        return await asyncio.get_running_loop().sock_recv(connection, size)
    except ConnectionError:
        return b""
