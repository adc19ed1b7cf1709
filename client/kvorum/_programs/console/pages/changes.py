"""The page "Changes": a live view of a prefix.

The browser remembers the last revision that it has shown, and asks for the changes after it once a
second. A partitioned namespace has one such revision for each partition, and its rows are merged by
their time. Each request reads them from the history with a short watch. Therefore:

- No connection stays open. Tabs do not use up the connections of the browser, and do not delay the
  shutdown of the console.
- Nothing is collected for a paused or hidden tab.
- A request that fails is repeated with the same revision, so a failover leaves no gap.

After the button Back, the page reads the changes since it was first opened.

If the page cannot show all changes, a row at the place of the gap says so.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvorum import KV, Change
from kvorum._base.task_groups import gather_or_cancel, gather_to_end
from kvorum._programs.console import text
from kvorum._programs.console.context import (
    CURRENT_NAMESPACE_ID,
    NAMESPACE_REPLACED,
    console_of,
    render,
)
from kvorum._programs.console.pages.addresses import foreign_partition, number_in, revisions_in
from kvorum.errors import Compacted, InvalidArgument, PermissionDenied
from kvorum.limits import MIB

BATCH_CHANGES: Final = 500
"""A request reads no further revision after this many changes. This limits the load of the node."""
MAX_BACKLOG: Final = 5_000
"""A browser that has read this many changes without catching up skips to the newest revision."""
MAX_ROWS: Final = 1_000
"""changes.js keeps this many rows. One revision can have more changes."""
MAX_VALUE_BYTES: Final = 8 * MIB
"""After values of this total size, a request reads only keys. It can then keep up with writers."""
READ_SECONDS: Final = 1.0
"""How long a request reads changes with values, and how long it then reads changes without."""
STORE_SECONDS: Final = 2.0
"""How long a request waits for a store that does not answer."""
_PROGRESS_SECONDS: Final = 0.25
"""After this time, a watch reports that its prefix has no more changes."""


@dataclass(frozen=True, slots=True)
class Row:
    """A change without its value."""

    revision: int
    at: datetime
    kind: str
    key: str
    preview: str | None
    """None if the value was not loaded."""
    partition: int


@dataclass(slots=True)
class Batch:
    """The changes of a prefix in one partition, after `since` and up to `revision`."""

    kv: KV
    partition: int
    partitions: int
    """All partitions share the limits of a request."""
    since: int
    newest: int
    revision: int
    backlog: int
    """The number of changes that the browser has read since it was last up to date."""
    is_compacted: bool = False
    rows: deque[Row] = field(default_factory=lambda: deque(maxlen=MAX_ROWS))
    count: int = 0
    """The number of changes, including those that `rows` has dropped."""

    @property
    def is_full(self) -> bool:
        return self.count * self.partitions >= BATCH_CHANGES

    def is_complete(self) -> bool:
        return self.revision >= self.newest or self.is_full or self.is_compacted

    @property
    def missed(self) -> str:
        """Why the browser has to skip to the newest revision, or ""."""
        since, revision, newest = self.since, self.revision, self.newest
        if newest < since:
            return f"The store has gone back from revision {since} to {newest}, as after a restore."
        if self.is_compacted:
            return f"The history no longer has all changes after revision {revision}."
        if self.is_full and revision < newest and self.backlog >= MAX_BACKLOG:
            return (
                f"There were too many, so the list skips from revision {revision} to {newest}."
                " Watch a longer prefix, or use kvorum watch."
            )
        return ""

    async def read(self, prefix: bytes, *, keys_only: bool) -> None:
        """Add complete revisions. Can be cancelled at any time."""
        if self.is_complete():
            return
        watch = self.kv.watch(
            prefix,
            since=self.revision,
            keys_only=keys_only,
            progress_interval=_PROGRESS_SECONDS,
            type="bytes",
        )
        value_bytes = 0
        try:
            async for changes in watch.revisions(progress=True):
                self.rows.extend(
                    _row(one, self.partition, keys_only) for one in changes.changes[-MAX_ROWS:]
                )
                self.count += len(changes)
                self.revision = max(self.revision, changes.revision)
                value_bytes += sum(len(one.entry.value or b"") for one in changes if one.entry)
                if self.is_complete() or value_bytes * self.partitions > MAX_VALUE_BYTES:
                    return
                await asyncio.sleep(0)  # a store in this process may never have to wait
        except Compacted:
            self.is_compacted = True
        finally:
            await watch.close()


async def show(request: Request) -> Response:
    given = request.query_params.get("prefix", "").strip()
    page = partial(render, request, "changes.html", prefix=given)
    try:
        prefix = text.parse(given)
        revisions = await _newest_revisions(await console_of(request).kv.partitions(), prefix)
    except (InvalidArgument, PermissionDenied) as error:  # the user can enter another prefix
        is_denied = isinstance(error, PermissionDenied)
        return page(status=403 if is_denied else 400, is_denied=is_denied, error=error, label="")
    return page(revisions=revisions, error=None, label=text.label(prefix))


async def following(request: Request) -> Response:
    """The rows for the changes after the revisions `since`."""
    partitions = await console_of(request).kv.partitions(timeout=STORE_SECONDS)
    prefix = text.parse(request.query_params.get("prefix", ""))
    since = revisions_in(request.query_params, "since")
    newest = await _newest_revisions(partitions, prefix)
    missed = []
    # The revisions of a new namespace with the same name repeat. 0 is an unknown ID.
    ids = {number_in(request.query_params, "namespace_id"), CURRENT_NAMESPACE_ID.get()} - {0}
    if len(since) != len(partitions) or len(ids) > 1:
        since, missed = newest, [NAMESPACE_REPLACED]
    backlog = number_in(request.query_params, "backlog")
    batches = [
        Batch(kv, number, len(partitions), since[number], newest[number], since[number], backlog)
        for number, kv in enumerate(partitions)
    ]
    with suppress(TimeoutError):
        async with asyncio.timeout(READ_SECONDS), _value_lock(request):
            await _read_all(batches, prefix, keys_only=False)
    with suppress(TimeoutError):
        async with asyncio.timeout(READ_SECONDS):
            await _read_all(batches, prefix, keys_only=True)
    for batch in batches:
        if batch.missed:
            missed.append(f"Partition {batch.partition}: " * (len(batches) > 1) + batch.missed)
    revisions = [batch.newest if batch.missed else batch.revision for batch in batches]
    rows = heapq.merge(*(batch.rows for batch in batches), key=lambda row: row.at)
    return render(
        request,
        "changes_rows.html",
        rows=list(rows)[-MAX_ROWS:],
        count=sum(batch.count for batch in batches),
        foreign=lambda row: foreign_partition(request, row.key, row.partition, len(partitions)),
        missed=" ".join(missed),
        revisions=revisions,
        behind=sum(max(0, end - shown) for end, shown in zip(newest, revisions, strict=True)),
    )


async def _read_all(batches: list[Batch], prefix: bytes, *, keys_only: bool) -> None:
    """Read the changes of all partitions. Return or raise only after all watches have ended."""
    await gather_to_end(batch.read(prefix, keys_only=keys_only) for batch in batches)


async def _newest_revisions(partitions: Sequence[KV], prefix: bytes) -> list[int]:
    """Return the newest revision of each partition.

    These reads need the same permission as the watches.
    """
    pages = await gather_or_cancel(
        kv.list(prefix, limit=1, keys_only=True, timeout=STORE_SECONDS) for kv in partitions
    )
    return [page.revision for page in pages]


def _value_lock(request: Request) -> asyncio.Lock:
    """Return the lock that lets one request at a time load values, which limits the memory."""
    state = request.app.state
    if not hasattr(state, "value_lock"):
        state.value_lock = asyncio.Lock()
    lock: asyncio.Lock = state.value_lock
    return lock


def _row(change: Change[bytes], partition: int, keys_only: bool) -> Row:
    preview: str | None = ""
    if change.entry is not None:
        preview = None if keys_only else text.preview(change.key, change.entry.value)
    return Row(change.revision, change.at, change.kind, change.key, preview, partition)


routes = [Route("/changes", show), Route("/changes/following", following)]
