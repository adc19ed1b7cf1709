"""The methods of a store that read: get, get_value, list, scan, exists, ttl, touches and watch."""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable
from contextlib import aclosing
from types import EllipsisType
from typing import Any, Literal, Never, NoReturn, Unpack, overload

from kvorum import limits
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.threads.transaction_guard import delaying_body, open_bodies, wait_for_bodies
from kvorum._calls.arguments import (
    Consistency,
    GetOptions,
    ListOptions,
    ScanOptions,
    WatchOptions,
    check_consistency,
    check_count,
    check_limit,
    check_past_revision,
    check_progress_interval,
    check_revision,
    check_timeout,
    select_watched,
    set_consistency,
)
from kvorum._calls.leases import seconds_left
from kvorum._calls.pages import list_call, pages_ahead, paging, read_list
from kvorum._calls.ranges import encode_range, note_empty
from kvorum._transport.namespace import NamespaceBackend
from kvorum.codecs import (
    Codec,
    Key,
    Typed,
    ValueType,
    codec_of,
    decode_entry,
    decode_key,
    decode_page,
    encode_bound,
    encode_key,
)
from kvorum.entry import Entry, Page, UpTo
from kvorum.model import Touches
from kvorum.watching import Watch
from kvorumpb.v1.kv_pb2 import Call, ListResponse, Reply
from kvorumpb.v1.watch_pb2 import BeginWatch


class Reader:
    """The methods that read. `KV` adds those that write."""

    def __init__(
        self,
        backend: NamespaceBackend,
        *,
        target: str,
        timeout: float,
        type: ValueType,
        consistency: Consistency = "linearizable",
    ) -> None:
        self._consistency = check_consistency(consistency)
        self._backend = backend
        self._target = target
        self._timeout = timeout
        self._codec = codec_of(type)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a store cannot be pickled: open a store in the process that uses it")

    @property
    def value_type(self) -> Codec[Any]:
        """The default encoding of values: the `type` that was passed to `open`."""
        return self._codec

    @property
    def timeout(self) -> float:
        """The default timeout of calls in seconds: the `timeout` that was passed to `open`."""
        return self._timeout

    @overload
    async def get(
        self, key: Key, *, type: Literal["text"], **options: Unpack[GetOptions]
    ) -> Entry[str] | None: ...

    @overload
    async def get(
        self, key: Key, *, type: Literal["bytes"], **options: Unpack[GetOptions]
    ) -> Entry[bytes] | None: ...

    @overload
    async def get[T](
        self, key: Key, *, type: Typed[T], **options: Unpack[GetOptions]
    ) -> Entry[T] | None: ...

    @overload
    async def get(
        self,
        key: Key,
        *,
        revision: int | None = None,
        type: ValueType | None = None,
        consistency: Consistency | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Entry[Any] | None: ...

    async def get(
        self,
        key: Key,
        *_default: Never,
        revision: int | None = None,
        type: ValueType | None = None,
        consistency: Consistency | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Entry[Any] | None:
        """Return the entry of a key; None if the key is absent.

        `consistency` says which writes the read has to see. The default is that of `open`.

        - "linearizable": all writes that were acknowledged before the call.
        - "lease": the same, if no clock of a node runs 10 % faster than another one. The leader
          then usually answers without asking the other nodes.
        - "stale": the writes that have reached the node that answers. This can be any node.

        Args:
            revision: return the entry as it was when this revision was written. An entry that has
                expired only since then is present.
            max_staleness: only with "stale": how far the node may be behind the leader, in seconds.
                Followers overestimate this by some tenths of a second.

        Raises:
            DecodeError: the value is not of the `type`.
            Compacted: the revision is no longer in the history.
            FutureRevision: the store has not reached the revision.
            TooStale: all nodes that answered within the timeout were too far behind.
        """
        if _default:
            raise TypeError("get returns an entry or None: use get_value(key, default) for a value")
        codec = self._codec_for(type)
        call = Call()
        request = call.get
        request.key = encode_key(key)
        if revision is not None:
            request.revision = check_past_revision(revision)
        set_consistency(request, self._consistency_for(consistency), max_staleness)
        reply = await self._send(call, self._seconds(timeout))
        found = reply.get
        return decode_entry(found.record, codec) if found.HasField("record") else None

    @overload
    async def get_value(
        self, key: Key, *, type: Literal["text"], **options: Unpack[GetOptions]
    ) -> str | None: ...

    @overload
    async def get_value[D](
        self, key: Key, default: D, *, type: Literal["text"], **options: Unpack[GetOptions]
    ) -> str | D: ...

    @overload
    async def get_value(
        self, key: Key, *, type: Literal["bytes"], **options: Unpack[GetOptions]
    ) -> bytes | None: ...

    @overload
    async def get_value[D](
        self, key: Key, default: D, *, type: Literal["bytes"], **options: Unpack[GetOptions]
    ) -> bytes | D: ...

    @overload
    async def get_value[T](
        self, key: Key, *, type: Typed[T], **options: Unpack[GetOptions]
    ) -> T | None: ...

    @overload
    async def get_value[D, T](
        self, key: Key, default: D, *, type: Typed[T], **options: Unpack[GetOptions]
    ) -> T | D: ...

    @overload
    async def get_value(
        self,
        key: Key,
        default: object = None,
        *,
        revision: int | None = None,
        type: ValueType | None = None,
        consistency: Consistency | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Any: ...

    async def get_value(
        self,
        key: Key,
        default: object = None,
        *,
        revision: int | None = None,
        type: ValueType | None = None,
        consistency: Consistency | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Return the value of a key, or `default` if the key is absent.

        A stored null is a value, so the result is None then. Options and errors are those of `get`.
        """
        entry = await self.get(
            key,
            revision=revision,
            type=type,
            consistency=consistency,
            max_staleness=max_staleness,
            timeout=timeout,
        )
        return default if entry is None else entry.value

    @overload
    async def list(
        self,
        prefix: Key = "",
        *,
        keys_only: Literal[True],
        type: ValueType | None = None,
        **options: Unpack[ListOptions],
    ) -> Page[None]: ...

    @overload
    async def list(
        self,
        prefix: Key = "",
        *,
        keys_only: Literal[False] = False,
        type: Literal["text"],
        **options: Unpack[ListOptions],
    ) -> Page[str]: ...

    @overload
    async def list(
        self,
        prefix: Key = "",
        *,
        keys_only: Literal[False] = False,
        type: Literal["bytes"],
        **options: Unpack[ListOptions],
    ) -> Page[bytes]: ...

    @overload
    async def list[T](
        self,
        prefix: Key = "",
        *,
        keys_only: Literal[False] = False,
        type: Typed[T],
        **options: Unpack[ListOptions],
    ) -> Page[T]: ...

    @overload
    async def list(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        end: Key | None = None,
        index: str | None = None,
        value: Key | None = None,
        distinct: bool = False,
        limit: int | None = None,
        cursor: str | EllipsisType | None = ...,
        reverse: bool = False,
        keys_only: bool = False,
        count: bool = False,
        revision: int | None = None,
        snapshot: bool = False,
        type: ValueType | None = None,
        consistency: Consistency | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Page[Any]: ...

    async def list(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        end: Key | None = None,
        index: str | None = None,
        value: Key | None = None,
        distinct: bool = False,
        limit: int | None = None,
        cursor: str | EllipsisType | None = ...,
        reverse: bool = False,
        keys_only: bool = False,
        count: bool = False,
        revision: int | None = None,
        snapshot: bool = False,
        type: ValueType | None = None,
        consistency: Consistency | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Page[Any]:
        """Return the selected entries, in the order of the bytes of their keys.

        The list selects the keys that begin with `prefix`, and that lie from `start` (included) to
        `end` (excluded). With `index`, it selects and orders the entries by their values in this
        index: those with exactly this `value`, or those with the prefix and in the range.

        Without a prefix or a range, it selects all keys. There are no wildcards: if a prefix ends
        in `*` and selects nothing, the client logs a warning, once in each process.

        Without `limit` and `cursor`, the result has all entries. Otherwise it is one page, which
        has `limit` entries unless it is the last one. The result shows one revision, even if it
        needs several round trips. Each page reads the newest data. A key that exists all the time
        is in exactly one page, unless its value in the `index` changes.

        Args:
            distinct: with `index`, return and count a record only at the first of its selected
                values. Otherwise it appears once for each of them.
            limit: the size of a page. With only a `cursor`, it is 100. With `UpTo(n)`, a page of
                large values ends earlier.
            cursor: the cursor of the previous page, or None for the first page. Repeat the
                selection, `reverse` and `snapshot`.
            reverse: begin with the last entry.
            keys_only: leave out values and metadata.
            count: also count all selected entries. The store reads only their keys. With `index`,
                it reads each entry, and works on a few such lists at a time.
            revision: as in `get`. With `index`, it needs a `cursor`, and no `count`.
            snapshot: read all pages at the revision and time of the first page. Not with `index`.
            consistency: as in `get`, for each page separately.
            max_staleness: as in `get`.

        Raises:
            LimitExceeded: the entries exceed `limits.MAX_LIST_BYTES`. `scan` has no such limit.
            InvalidCursor: the cursor was altered, or belongs to another list.
            Compacted: the revision is no longer in the history.
            FutureRevision: the store has not reached the revision.
        """
        codec = self._codec_for(type)
        size, cursor, _ = paging(limit, cursor)
        call = list_call(
            prefix,
            start=start,
            end=end,
            index=index,
            value=value,
            distinct=distinct,
            limit=size,
            cursor=cursor,
            reverse=reverse,
            keys_only=keys_only,
            count=count,
            revision=revision,
            snapshot=snapshot,
        )
        set_consistency(call.list, self._consistency_for(consistency), max_staleness)
        found = await read_list(self._send, call, size, self._seconds(timeout))
        if prefix and not (found.records or found.next_page_token or cursor or index):
            note_empty(encode_range(prefix, None, None))
        return decode_page(found, codec, keys_only=keys_only)

    @overload
    def scan(
        self,
        prefix: Key = "",
        *,
        keys_only: Literal[True],
        type: ValueType | None = None,
        **options: Unpack[ScanOptions],
    ) -> AsyncIterator[Entry[None]]: ...

    @overload
    def scan(
        self,
        prefix: Key = "",
        *,
        keys_only: Literal[False] = False,
        type: Literal["text"],
        **options: Unpack[ScanOptions],
    ) -> AsyncIterator[Entry[str]]: ...

    @overload
    def scan(
        self,
        prefix: Key = "",
        *,
        keys_only: Literal[False] = False,
        type: Literal["bytes"],
        **options: Unpack[ScanOptions],
    ) -> AsyncIterator[Entry[bytes]]: ...

    @overload
    def scan[T](
        self,
        prefix: Key = "",
        *,
        keys_only: Literal[False] = False,
        type: Typed[T],
        **options: Unpack[ScanOptions],
    ) -> AsyncIterator[Entry[T]]: ...

    @overload
    def scan(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        end: Key | None = None,
        index: str | None = None,
        value: Key | None = None,
        page_size: int = limits.DEFAULT_PAGE_RECORDS,
        reverse: bool = False,
        keys_only: bool = False,
        revision: int | None = None,
        snapshot: bool = False,
        type: ValueType | None = None,
        consistency: Consistency | None = None,
        max_staleness: float | None = None,
    ) -> AsyncIterator[Entry[Any]]: ...

    async def scan(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        end: Key | None = None,
        index: str | None = None,
        value: Key | None = None,
        page_size: int = limits.DEFAULT_PAGE_RECORDS,
        reverse: bool = False,
        keys_only: bool = False,
        revision: int | None = None,
        snapshot: bool = False,
        type: ValueType | None = None,
        consistency: Consistency | None = None,
        max_staleness: float | None = None,
    ) -> AsyncIterator[Entry[Any]]:
        """Iterate over all entries that `list` selects, page by page.

        The next page is requested when the caller takes the first entry of a page. No further page
        is read in advance, so the store reads little for a caller that stops early.
        """
        pages = read_pages(
            self,
            prefix,
            start=start,
            end=end,
            index=index,
            value=value,
            page_size=page_size,
            reverse=reverse,
            keys_only=keys_only,
            revision=revision,
            snapshot=snapshot,
            type=type,
            consistency=consistency,
            max_staleness=max_staleness,
        )
        async with aclosing(pages):
            async for page in pages:
                for entry in page.entries:
                    yield entry

    async def exists(
        self, key: Key, *, consistency: Consistency | None = None, timeout: float | None = None
    ) -> bool:
        """Return whether the key exists. The value is not transferred."""
        return bool((await self._find(key, consistency, timeout)).records)

    async def ttl(
        self, key: Key, *, consistency: Consistency | None = None, timeout: float | None = None
    ) -> float | None:
        """Return the seconds until a key expires: None if it does not expire, 0.0 if absent.

        Time is the log time of the store. The value is not transferred. If the key has a lease, a
        second, linearizable read finds its time.
        """
        page = await self._find(key, consistency, timeout)
        if not page.records:
            return 0.0
        return await seconds_left(page, self._send, self._seconds(timeout))

    async def touches(
        self,
        prefix: Key = "",
        *,
        since: int | None = None,
        consistency: Consistency | None = None,
        timeout: float | None = None,
    ) -> Touches:
        """Return the keys with the prefix whose expiry time `touch` or `persist` has changed.

        Watches do not report these changes. `since` is the `position` of the previous result. Nodes
        remember only the last few thousand touches, and only until they restart.
        """
        call = Call()
        request = call.list
        request.prefix = encode_bound(prefix)
        request.touched_after = -1 if since is None else check_count("since", since)
        set_consistency(request, self._consistency_for(consistency), None)
        reply = await self._send(call, self._seconds(timeout))
        found = reply.list.touches
        keys = tuple(map(decode_key, found.keys)) if found.is_complete else None
        return Touches(keys, found.position, reply.list.revision)

    @overload
    def watch(
        self, prefix: Key = "", *, type: Literal["text"], **options: Unpack[WatchOptions]
    ) -> Watch[str]: ...

    @overload
    def watch(
        self, prefix: Key = "", *, type: Literal["bytes"], **options: Unpack[WatchOptions]
    ) -> Watch[bytes]: ...

    @overload
    def watch[T](
        self, prefix: Key = "", *, type: Typed[T], **options: Unpack[WatchOptions]
    ) -> Watch[T]: ...

    @overload
    def watch(
        self,
        prefix: Key = "",
        *,
        key: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        since: int | None = None,
        previous: bool = False,
        puts: bool = True,
        deletes: bool = True,
        expiries: bool = True,
        keys_only: bool = False,
        progress_interval: float | None = None,
        type: ValueType | None = None,
    ) -> Watch[Any]: ...

    def watch(
        self,
        prefix: Key = "",
        *,
        key: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        since: int | None = None,
        previous: bool = False,
        puts: bool = True,
        deletes: bool = True,
        expiries: bool = True,
        keys_only: bool = False,
        progress_interval: float | None = None,
        type: ValueType | None = None,
    ) -> Watch[Any]:
        """Watch the keys that begin with `prefix`, one `key`, or the keys from `start` to `end`.

            async with kv.watch("user:") as watch:
                async for change in watch: ...

        The watch reports every change after the revision `since`, or after its own start: in order,
        each one once, even if nodes or connections fail.

        Args:
            previous: also report the entry as it was before the change.
            puts: report puts.
            deletes: report deletes.
            expiries: report expired entries.
            keys_only: leave out values and metadata.
            progress_interval: the seconds between two reports that nothing has changed, from 0.1.
                The default is 5. The watch leaves a node that is silent for three intervals.
        """
        begin = BeginWatch(
            watch_id=1,
            after_revision=None if since is None else check_revision(since),
            previous=previous,
            no_puts=not puts,
            no_deletes=not deletes,
            no_expiries=not expiries,
            keys_only=keys_only,
            progress_interval_ms=check_progress_interval(progress_interval),
        )
        select_watched(begin, prefix, key, start, end)
        codec = self._codec_for(type)
        feed = self._backend.watch(begin, timeout_seconds=self._timeout)
        return Watch(feed, codec=codec, keys_only=keys_only, since=since)

    async def _find(
        self, key: Key, consistency: Consistency | None, timeout: float | None
    ) -> ListResponse:
        """List only this key, without its value."""
        call = Call()
        request = call.list
        encoded = encode_key(key)
        if len(encoded) < limits.MAX_KEY_BYTES:
            request.range.start, request.range.end = encoded, encoded + b"\0"
        else:  # The end of that range would be too long.
            request.prefix = encoded
        request.page_size = 1
        request.keys_only = True
        set_consistency(request, self._consistency_for(consistency), None)
        return (await self._send(call, self._seconds(timeout))).list

    def _get_at_once(  # noqa: PLR0917 - the generated method passes the arguments of `get`
        self,
        key: Key,
        revision: int | None,
        type: ValueType | None,
        consistency: Consistency | None,
        max_staleness: float | None,
        timeout: float | None,
    ) -> Entry[Any] | Declined | None:
        """Return the result of a blocking `get`, if the record is in this process."""
        thread = self._backend.connection.blocking_thread
        if revision is not None or max_staleness is not None or thread is None or thread.is_current:
            return DECLINED
        if open_bodies.get():  # `_send` decides whether the call is allowed.
            return DECLINED
        codec, encoded = self._codec_for(type), encode_key(key)
        if consistency is not None:
            check_consistency(consistency)
        if timeout is not None:
            check_timeout(timeout)
        record = self._backend.record_here(encoded)
        return record if record is None or record is DECLINED else decode_entry(record, codec)

    def _send(self, call: Call, seconds: float, *, is_guarded: bool = True) -> Awaitable[Reply]:
        """Send a call to the backend, through its recorder if it has one. All calls pass here."""
        backend = self._backend
        if open_bodies.get() and is_guarded:
            is_past = call.get.revision or call.list.revision  # An earlier revision never changes.
            if not is_past and delaying_body(backend.scope) is not None:
                return self._send_after_bodies(call, seconds)
        reply = backend.call(call, timeout_seconds=seconds)
        return (
            reply if backend.recorder is None else backend.recorder(call, backend.reference, reply)
        )

    async def _send_after_bodies(self, call: Call, seconds: float) -> Reply:
        return await self._send(call, await wait_for_bodies(self._backend.scope, seconds))

    def _consistency_for(self, consistency: Consistency | None) -> Consistency:
        return self._consistency if consistency is None else consistency

    def _codec_for(self, type: ValueType | None) -> Codec[Any]:
        return self._codec if type is None else codec_of(type)

    def _seconds(self, timeout: float | None) -> float:
        return self._timeout if timeout is None else check_timeout(timeout)


def read_pages(
    reader: Reader, prefix: Key, *, page_size: int, **selection: Any
) -> AsyncGenerator[Page[Any]]:
    """Read all pages of a list."""
    limit = UpTo(check_limit(page_size))
    return pages_ahead(lambda at: reader.list(prefix, limit=limit, cursor=at, **selection))
