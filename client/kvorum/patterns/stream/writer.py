"""`StreamWriter`: appends entries in batches, and ends the stream.

Rules of this file:

- Only one commit is under way at a time, and none follows a failed one. The stored entries are
  therefore always a beginning of those that the program has appended.
- Each commit checks the lease, so nothing is appended after readers have learned of a failure.
"""

import asyncio
from contextlib import suppress
from types import TracebackType
from typing import Any, Final, Self

from kvorum import limits
from kvorum.atomic import Atomic
from kvorum.codecs import Codec, encode_value
from kvorum.entry import Entry
from kvorum.errors import (
    Conflict,
    InvalidArgument,
    KvorumError,
    RangeTooLarge,
    StreamEnded,
    StreamFailed,
)
from kvorum.kv import KV
from kvorum.patterns.shared.leases import Lease
from kvorum.patterns.stream.layout import (
    ONLY_OF_WRITER,
    OWNER,
    STATE,
    entry_key,
    numbers_of,
    prefix_of,
    read_state,
)
from kvorum.toolkit import (
    clean_up,
    enter_event_loop,
    release_lease,
)

_BATCH_ENTRIES: Final = 1_000
_BATCH_BYTES: Final = limits.MIB
"""`StreamWriter.append` waits while this much, or `_BATCH_ENTRIES`, is not sent yet."""


class StreamWriter[T]:
    """Appends entries without waiting for each commit. `Stream.writer` creates it, for one block.

        async with Stream(kv, "answer:9", ttl=3600).writer() as out:
            async for token in model():
                await out.append(token)

    Leaving the block stores all entries and ends the stream, so its readers finish. If the block
    raises, or its process dies, the readers get `StreamFailed` after the stored entries.

    If an earlier writer has failed, entering the block deletes its entries, and begins the stream
    again. So a job can run again. A reader of the earlier attempt gets an error, and never an entry
    of the new one. Entering the block raises `Conflict` while the stream has another writer. It
    raises `StreamEnded` if a writer has completed the stream, or if a failed stream also has
    entries of `Stream.append`.
    """

    def __init__(
        self, store: KV, stream: str, codec: Codec[T], options: dict[str, Any], lease_seconds: float
    ) -> None:
        """`stream` is the name of the stream. `options` are its `ttl` and `max_length`."""
        self._kv, self._name, self._prefix = store, stream, prefix_of(stream)
        self._codec, self._options = codec, options
        self._lease_seconds = lease_seconds
        self._lease: Lease | None = None
        self._is_open = False
        # A larger batch would make the stream longer than `max_length`.
        self._batch_length = min(self._options["max_length"] or _BATCH_ENTRIES, _BATCH_ENTRIES)
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._has_room = asyncio.Event()
        self._sending: asyncio.Task[None] | None = None
        self._error: KvorumError | None = None
        """Why a commit has failed. No later entry is sent, because it would follow a gap."""

    async def append(self, value: T) -> None:
        """Add an entry. It is sent at once, or together with others after the current commit.

        This waits only while 1,000 entries or 1 MiB are not sent yet. If a commit has failed, the
        next call raises its error, and so does the end of the block.
        """
        data = encode_value(value, self._codec, self._prefix)
        await enter_event_loop()
        while self._error is None and (
            len(self._unsent) >= self._batch_length or self._unsent_bytes >= _BATCH_BYTES
        ):
            self._has_room.clear()
            await self._has_room.wait()
        if self._lease is None or not self._is_open or self._lease.is_inherited:
            raise InvalidArgument("a writer can only append within its block, and in its process")
        if self._error is not None:
            raise self._error
        self._unsent.append(data)
        self._unsent_bytes += len(data)
        if self._sending is None:
            self._sending = asyncio.create_task(self._send(self._lease))
            await asyncio.sleep(0)  # A loop without other awaits would delay the commit.

    async def __aenter__(self) -> Self:
        if self._lease is not None:
            raise InvalidArgument("a writer has only one block: call writer() again")
        lease = self._lease = Lease(self._kv, self._prefix + OWNER, self._lease_seconds)
        await lease.end_with_process()
        try:
            await self._begin(lease)
        except BaseException as error:
            if isinstance(error, KvorumError) and not error.maybe_applied:
                lease.forget()
            else:
                await self._give_up(lease)
            if isinstance(error, Conflict):
                message = f"the stream {self._name!r:.80} has a writer already"
                raise Conflict(message, check=error.check, key=error.key) from None
            raise
        lease.keep()
        self._is_open = True
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._lease is not None  # noqa: S101 - __aenter__ has set it
        self._is_open = False
        if not self._lease.is_inherited:
            await clean_up(self._kv, self._finish(self._lease, is_complete=kind is None))
        if kind is None and self._error is not None:
            raise self._error

    async def _begin(self, lease: Lease) -> None:
        while True:
            change = self._kv.atomic().check(lease.key, exists=False)
            lease.write_to(change.append(self._prefix, **self._options, status="writing"))
            try:
                await change.commit()
            except StreamEnded:
                state, status, _ = await read_state(self._kv, self._prefix)
                if status == "ended":
                    raise
                if state is not None and status == "failed":
                    if state.metadata != ONLY_OF_WRITER:
                        raise StreamEnded(
                            f"the writer of the stream {self._name!r:.80} has failed, and a new"
                            " beginning could delete entries of `append`: delete the stream first,"
                            " or give each writer its own stream"
                        ) from None
                    with suppress(Conflict):  # Another writer was faster.
                        await self._replace(state)
            else:
                return

    async def _replace(self, failed: Entry[bytes]) -> None:
        """Replace a failed stream by an empty one. Readers with `must_exist` always find either."""

        def unless_changed() -> Atomic:
            return self._kv.atomic().check(failed.key, revision=failed.revision)

        start = entry_key(self._prefix, numbers_of(failed).start)
        # A deletion skips an expired owner that is still stored. The put reports its expiry.
        change = unless_changed().put(self._prefix + OWNER, b"", type="bytes")
        change.delete_range(start=start, end=failed.key + "\0").append(
            self._prefix, **self._options
        )
        with suppress(RangeTooLarge):
            await change.commit()
            return
        has_entries = True
        while has_entries:
            part = unless_changed().delete_range(
                start=start, end=self._prefix + "1", limit=_BATCH_ENTRIES
            )
            [has_entries] = (await part.commit()).results

    async def _send(self, lease: Lease) -> None:
        try:
            while self._unsent and self._error is None:
                values, self._unsent, self._unsent_bytes = self._unsent, [], 0
                self._has_room.set()
                change = self._kv.atomic()
                change.append(
                    self._prefix, *values, **self._options, status="writing", type="bytes"
                )
                await self._commit(change, lease)
        except asyncio.CancelledError:
            self._error = StreamFailed(f"a commit to the stream {self._name!r:.80} was cancelled")
            raise
        finally:
            self._sending = None
            self._has_room.set()

    async def _finish(self, lease: Lease, *, is_complete: bool) -> None:
        has_ended = False
        try:
            if self._sending is not None:
                await self._sending
            if is_complete and self._error is None:
                ending = self._kv.atomic().use_headroom()
                ending.append(self._prefix, **self._options, status="ended").delete(lease.key)
                await self._commit(ending, lease)
                has_ended = self._error is None
        finally:
            if has_ended:
                lease.stop()
                lease.forget()
            else:
                await self._give_up(lease)

    async def _commit(self, change: Atomic, lease: Lease) -> None:
        """The commit may take as long as the lease, because nobody can repeat it afterwards."""
        lease.check(change.check(self._prefix + STATE, exists=True))
        try:
            await change.commit(timeout=self._lease_seconds)
        except Conflict:
            self._error = StreamFailed(
                f"the stream {self._name!r:.80} has expired or was deleted, or its writer could"
                f" not renew its lease for {self._lease_seconds:g} s"
            )
        except KvorumError as error:
            self._error = error

    async def _give_up(self, lease: Lease) -> None:
        """Delete the owner, so that readers need not wait for the end of the lease."""

        async def release(timeout: float | None) -> bool:
            change = self._kv.atomic()
            lease.check(change)
            return (await change.delete(lease.key).otherwise().commit(timeout=timeout)).succeeded

        lease.stop()
        lease.forget()
        with suppress(KvorumError):  # The record expires.
            await release_lease(self._kv, release, lease.seconds)
