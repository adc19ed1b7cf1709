"""Stores data above the size limit of a value, in chunks.

    await chunked.put(kv, "video:1", data)          # bytes, or an async iterable of them
    async for part in chunked.read(kv, "video:1"): ...

Keys (<key> is escaped, <g> is a generation, <n> counts from 0):

    chunked:<key>             the head, JSON: generation, chunks, chunk_bytes, size_bytes, sha256
    chunked-write:<key>       written when a write begins; its revision is the generation
    chunk:<key>:<g>:<n>       bytes

Why readers get consistent data: each write stores its chunks under a new generation, which no
reader uses yet. One transaction then replaces the head, gives the new chunks the TTL of the head,
and lets the old chunks expire. Until then, the new chunks have a TTL, so the chunks of a crashed
writer expire too. A reader reads all chunks at the revision of the head. Chunks that were replaced,
deleted or have expired since then are still in the history. If that revision has left the history,
the reader uses the current chunks. They have not changed, because no chunk is written twice.
"""

import hashlib
import json
from collections.abc import AsyncIterable, AsyncIterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Final

from kvorum import limits
from kvorum.codecs import Codec, encode_key
from kvorum.durations import Duration, to_milliseconds, ttl_to_milliseconds
from kvorum.errors import (
    Compacted,
    Conflict,
    DeadlineExceeded,
    DecodeError,
    InvalidArgument,
    KeyNotFound,
    LimitExceeded,
)
from kvorum.keys import build, escape
from kvorum.kv import KV
from kvorum.patterns.shared.arguments import Id, check_id
from kvorum.toolkit import Deadline, check_one_partition, check_store, prepared

DEFAULT_CHUNK_BYTES: Final = 1 * limits.MIB
"""The default size of a chunk. It is small enough to hardly delay other calls."""
MAX_CHUNK_BYTES: Final = 16 * limits.MIB
MAX_CHUNKS: Final = (limits.MAX_TRANSACTION_OPERATIONS - 8) // 2
"""508: the transaction that replaces the head changes all old and all new chunks."""

WRITE_SECONDS: Final = 3600
"""How long a write can take by default."""
_NOW: Final = 0.001
"""The shortest TTL."""


@dataclass(frozen=True, slots=True)
class Head:
    """Information about the data, which is available without reading the data."""

    generation: int
    """Changes with each write."""

    chunks: int
    chunk_bytes: int
    """The size of each chunk except the last one, which can be smaller."""

    size_bytes: int
    """The size of the data."""

    sha256: str
    """The hash of the data, in hexadecimal."""


_HEAD: Final = Codec[Head](
    "the head of chunks",
    lambda head: json.dumps(asdict(head)).encode(),
    lambda data: Head(**json.loads(data)),
)


async def put(
    kv: KV,
    key: Id,
    data: bytes | AsyncIterable[bytes],
    *,
    ttl: Duration | None = None,
    chunk_bytes: int = DEFAULT_CHUNK_BYTES,
    within: Duration = WRITE_SECONDS,
    timeout: float | None = None,
) -> int:
    """Write the data. Return the revision from which on readers get it.

    Until then, readers get the previous data. If several clients write the same key, the last one
    to finish wins. A write needs one round trip for each chunk and three more. It holds two chunks
    in memory. `timeout` applies to each round trip.

    Args:
        data: the parts of an iterable can have any size.
        ttl: the TTL of the data, counted from the end of the write. None: it does not expire.
        chunk_bytes: from 1 to `MAX_CHUNK_BYTES`. More than `MAX_CHUNKS` chunks raise
            `LimitExceeded`. The data can have 508 MiB by default, and up to 7.9 GiB.
        within: how long the write can take. A longer write raises `DeadlineExceeded`. The
            chunks of a crashed writer expire after this time.
    """
    if isinstance(data, bytearray | memoryview):
        data = bytes(data)
    key = check_id("the key", key)
    _check(key, data, chunk_bytes)
    ttl_to_milliseconds(ttl)
    to_milliseconds("within", within)
    generation = await _begin(kv, key, within, timeout)
    digest, size, count = hashlib.sha256(), 0, 0
    async for chunk in _split(key, data, chunk_bytes):
        _check_count(key, count + 1)
        name = _chunk(key, generation, count)
        await kv.put(name, chunk, ttl=within, type="bytes", timeout=timeout)
        digest.update(chunk)
        size, count = size + len(chunk), count + 1
    written = Head(generation, count, chunk_bytes, size, digest.hexdigest())
    return await _switch(kv, key, written, ttl, timeout)


async def get(kv: KV, key: Id, *, timeout: float | None = None) -> bytes | None:
    """Return all data in memory, or None if the key is absent. `read` describes the errors."""
    key = check_id("the key", key)
    found = await _find(kv, key, timeout)
    if found is None:
        return None
    return b"".join([part async for part in _read(kv, key, *found, timeout)])


async def read(kv: KV, key: Id, *, timeout: float | None = None) -> AsyncIterator[bytes]:
    """Iterate over the chunks of the data. The first step raises `KeyNotFound` if it is absent.

    All chunks come from the same write, even if the data is replaced in the meantime. This needs
    one round trip for the head and one for each chunk. If the revision of the head leaves the
    history during the read, each chunk needs two. `timeout` applies to each round trip.

    Raises `Compacted` if the data was replaced, deleted or has expired, and is no longer in the
    history. Raises `DecodeError` if the data is damaged: the last chunk is returned only after the
    checksum was verified.
    """
    key = check_id("the key", key)
    found = await _find(kv, key, timeout)
    if found is None:
        raise KeyNotFound(
            f"there is no chunked data with the key {key!r}: test chunked.head(kv, key) first",
            key=key,
        )
    async for part in _read(kv, key, *found, timeout):
        yield part


async def head(kv: KV, key: Id, *, timeout: float | None = None) -> Head | None:
    """Return information about the data, or None if the key is absent. One round trip."""
    key = check_id("the key", key)
    found = await _find(kv, key, timeout)
    return None if found is None else found[0]


async def delete(kv: KV, key: Id, *, timeout: float | None = None) -> bool:
    """Delete the data. Return whether it existed. Two round trips."""
    key = check_id("the key", key)
    return await _switch(kv, key, None, None, timeout) != 0


async def _begin(kv: KV, key: str, within: Duration, timeout: float | None) -> int:
    """Return the generation of a new write.

    The store uses each revision only once, so it identifies the write. But imported data has a
    generation from another store, and the write must not replace its chunks.
    """
    while True:
        beginning = _check_store(kv, key).atomic().get(_head(key), type=_HEAD)
        beginning.put(_write(key), b"", ttl=within, type="bytes")
        result = await beginning.commit(timeout=timeout)
        current = result.results[0]
        if current is None or current.value.generation != result.revision:
            return result.revision


async def _switch(
    kv: KV, key: str, new: Head | None, ttl: Duration | None, timeout: float | None
) -> int:
    """Replace or delete the head. Return the revision, or 0 if there was nothing to delete."""
    name = _head(key)
    deadline = Deadline.of(_check_store(kv, key), timeout)
    while True:
        entry = await _check_store(kv, key).get(name, type=_HEAD, timeout=deadline.left())
        if entry is None and new is None:
            return 0
        change = kv.atomic().check(name, revision=0 if entry is None else entry.revision)
        if entry is not None:
            for chunk in _chunks(key, entry.value):
                change.touch(chunk, _NOW)
        if new is None:
            change.delete(name)
        else:
            change.put(name, new, ttl=ttl, type=_HEAD).delete(_write(key))
            for chunk in _chunks(key, new):
                change = change.persist(chunk) if ttl is None else change.touch(chunk, ttl)
            if new.chunks:
                # The first chunk is the first one to expire.
                change.check(_chunk(key, new.generation, 0), exists=True)
        try:
            return (await change.commit(timeout=deadline.left())).revision
        except Conflict as conflict:
            if conflict.key != name:
                raise DeadlineExceeded(
                    f"writing {key!r} took longer than `within`: the data has not changed; use a "
                    "larger `within`"
                ) from None
            await deadline.back_off(conflict)


async def _find(kv: KV, key: str, timeout: float | None) -> tuple[Head, int] | None:
    """The head, and a revision at which its chunks can be read."""
    name = _head(key)
    page = await _check_store(kv, key).list(
        start=name, end=name + "\0", limit=1, type=_HEAD, timeout=timeout
    )
    return (page.entries[0].value, page.revision) if page.entries else None


async def _read(
    kv: KV, key: str, head: Head, revision: int, timeout: float | None
) -> AsyncIterator[bytes]:
    digest = hashlib.sha256()
    for number, name in enumerate(_chunks(key, head)):
        part = await _read_chunk(kv, name, revision, timeout)
        digest.update(part)
        is_last = number == head.chunks - 1
        if len(part) != (
            head.size_bytes - number * head.chunk_bytes if is_last else head.chunk_bytes
        ):
            raise _damaged(key, f"chunk {number} of {head.chunks} is missing or has the wrong size")
        if is_last and digest.hexdigest() != head.sha256:
            raise _damaged(key, "the checksum is wrong")
        yield part


async def _read_chunk(kv: KV, name: str, revision: int, timeout: float | None) -> bytes:
    """The chunk at this revision. Empty if it is missing."""
    kv = check_store(kv)
    try:
        entry = await kv.get(name, revision=revision, type="bytes", timeout=timeout)
    except Compacted:
        # No chunk is written twice. If it still exists, it has not changed.
        entry = await kv.get(name, type="bytes", timeout=timeout)
        if entry is None:
            raise
    return b"" if entry is None else entry.value


async def _split(key: str, data: bytes | AsyncIterable[bytes], size: int) -> AsyncIterator[bytes]:
    """Split the data into parts of this size. The last part can be smaller."""
    if isinstance(data, bytes):
        for start in range(0, len(data), size):
            yield data[start : start + size]
        return
    waiting = bytearray()
    async for part in prepared(data, partial(_as_bytes, key), len):
        for start in range(0, len(part), size):
            waiting += part[start : start + size]
            if len(waiting) >= size:
                yield bytes(waiting[:size])
                del waiting[:size]
    if waiting:
        yield bytes(waiting)


def _check(key: str, data: object, chunk_bytes: object) -> None:
    if (
        isinstance(chunk_bytes, bool)
        or not isinstance(chunk_bytes, int)
        or not 1 <= chunk_bytes <= MAX_CHUNK_BYTES
    ):
        raise InvalidArgument(
            f"chunk_bytes must be an int from 1 to {MAX_CHUNK_BYTES}, not {chunk_bytes!r}"
        )
    encode_key(_chunk(key, limits.MAX_INTEGER, MAX_CHUNKS))  # the longest key of the data
    if isinstance(data, bytes):
        _check_count(key, -(-len(data) // chunk_bytes))
    # The API for threads passes a list of parts on unchanged.
    elif isinstance(data, str) or not isinstance(data, AsyncIterable | Sequence):
        raise _not_bytes(key, data)


def _check_count(key: str, chunks: int) -> None:
    if chunks > MAX_CHUNKS:
        raise LimitExceeded(
            f"the data of {key!r} has {chunks} chunks or more; at most {MAX_CHUNKS} are "
            f"allowed: use a larger chunk_bytes, up to {MAX_CHUNK_BYTES}",
            limit="MAX_CHUNKS",
            maximum=MAX_CHUNKS,
            actual=chunks,
        )


def _check_store(kv: KV, key: str) -> KV:
    return check_one_partition(kv, key, "the chunked value")


def _head(key: str) -> str:
    return build("chunked", escape(key))


def _write(key: str) -> str:
    return build("chunked-write", escape(key))


def _chunk(key: str, generation: int, number: int) -> str:
    return build("chunk", escape(key), generation, number)


def _chunks(key: str, head: Head) -> list[str]:
    return [_chunk(key, head.generation, number) for number in range(head.chunks)]


def _as_bytes(key: str, given: object) -> bytes:
    if not isinstance(given, bytes | bytearray | memoryview):
        raise _not_bytes(key, given)
    return bytes(given)


def _not_bytes(key: str, given: object) -> InvalidArgument:
    return InvalidArgument(
        f"the data of {key!r} must be bytes or an async iterable of bytes, not "
        f"{given.__class__.__name__}"
    )


def _damaged(key: str, what: str) -> DecodeError:
    return DecodeError(f"the data of {key!r} is damaged: {what}", key=key, type="chunked")
