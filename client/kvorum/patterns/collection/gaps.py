"""Finds *gaps*: records that an index of an earlier version omits for None in a later field.

Version 0.12.0 writes them without a trace. The first search therefore gives the catalog a witness
of the index (versions.py), in which each later gap has an entry. Searches then share one check of
all records, and store its result in the witness. From then on, they read only the witness.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from kvorum import limits
from kvorum.codecs import JSON, Codec
from kvorum.entry import Page
from kvorum.errors import (
    Conflict,
    DeadlineExceeded,
    DecodeError,
    IndexRequired,
    InvalidArgument,
    KvorumError,
    PermissionDenied,
)
from kvorum.patterns.collection.catalog import Catalog
from kvorum.patterns.collection.rules import Rule, Value
from kvorum.patterns.collection.values import TYPED, stored_parts
from kvorum.patterns.collection.versions import WITNESS, Version
from kvorum.toolkit import Deadline, enter_event_loop, take_turn

_RECORDS: Final = "records with None in a later field"
_PAGES_PER_STEP: Final = 4
_LEASE_SECONDS: Final = 2
_POLL_SECONDS: Final = 0.2


class Gaps:
    """The gaps that one search could select, under one version of the catalog."""

    def __init__(
        self,
        catalog: Catalog,
        version: Version,
        rule: Rule,
        selection: Mapping[str, Any],
        *,
        codec: Codec[Any],
        deadline: Deadline,
    ) -> None:
        self._catalog, self._kv, self._deadline = catalog, catalog.kv, deadline
        # Version 0.12.0 converts the field of such a model for the index, but not for the witness.
        self._version, self._selection = version, {} if rule.first_annotated else selection
        self._rule, self._codec = (rule.follower, JSON) if rule.stored.json else (rule, codec)
        self._key = f"{catalog.key}:check:{rule.name}"
        self._witness = version.witnesses.get(rule.name)
        self.is_checked = bool(self._witness and self._witness.is_checked)

    async def look(self) -> int | None:
        """Raise if the checked witness has a gap. Return the revision of the read, if any."""
        bounds: dict[str, Any] = {"index": self._rule.schema.stored_name(self._rule.name + WITNESS)}
        for side, suffix in (("start", ""), ("end", "~")):
            given = (self._selection.get(one) for one in (side, "value", "prefix"))
            if isinstance(bound := next(filter(None, given), None), str):
                first = "".join(stored_parts(bound)[:1])
                is_text = first[:1] == "d" and not (self._witness and self._witness.types[0])
                # Without a type, the witness has a time as text.
                if first and bound.startswith(TYPED + first) and not is_text:
                    bounds[side] = TYPED + first + suffix
        read = partial(self._kv.list, **bounds, limit=limits.MAX_PAGE_RECORDS, keys_only=True)
        cursor = None
        while True:
            page = await read(cursor=cursor, timeout=self._deadline.left())
            if not all(self._rule.entries_in(one.index_entries) for one in page):
                raise self._rule.incomplete(f"can lack {_RECORDS}")
            if page.complete:
                return page.revision if cursor is None and page.revision > 0 else None
            cursor = page.cursor

    async def try_look(self) -> int | None:
        """Like `look`, for a version that may be outdated."""
        with suppress(KvorumError):
            return await self.look()
        return None

    async def check(self, revision: int) -> bool:
        """Return True if the catalog has changed, and False if this revision had no gap.

        A program that cannot store the check looks at one page, for each search.
        """
        rule, left = self._rule, self._deadline.left
        can_have_witness = self._version.witness_for(rule.name) is not None
        try:
            if not (self._witness and self._witness.has_gaps):
                if can_have_witness and await self._in_turn():
                    return True
                at = revision if revision > 0 else None
                page = partial(self._catalog.records.page, limits.DEFAULT_PAGE_RECORDS, None)
                has_gaps, cursor = await self._in_page(partial(page, left, revision=at))
                if not (has_gaps or cursor):
                    return False
                if not has_gaps and can_have_witness:
                    other_way = f"search it once as a user who may write {self._catalog.key}, or "
                    raise rule.incomplete(f"has not been checked for {_RECORDS}", other_way)
        except DeadlineExceeded as error:
            problem = f"is still being checked for {_RECORDS}"
            raise rule.incomplete(problem, "repeat the search, or ") from error
        except PermissionDenied:  # A role can cover only some of the records.
            pass
        raise rule.incomplete(f"can lack {_RECORDS}")

    async def _in_turn(self) -> bool:
        """Searches pile up while they wait, so only the first one of a process polls the store."""
        async with take_turn(self._kv, self._key, self._deadline.left()):
            return self._catalog.version is not self._version or await self._take_part()

    async def _take_part(self) -> bool:
        """Take part in the check until it has a result. False if this program cannot store it."""
        catalog, name = self._catalog, self._rule.name
        while catalog.may_write:
            version = await catalog.read(self._deadline)
            witness = version.witnesses.get(name)
            if witness and (witness.is_checked or witness.has_gaps):
                return True
            try:
                if witness:
                    await self._step(version)
                elif new := version.witness_for(name):
                    await catalog.store(version.with_witness(name, new), self._deadline)
                else:
                    return version.revision != self._version.revision
            except Conflict:
                continue
            except DeadlineExceeded:
                raise
            except KvorumError as error:  # A store that is full must still answer searches.
                catalog.may_write = not isinstance(error, PermissionDenied)
                return False
        return False

    async def _step(self, version: Version) -> None:
        """Check the next records, or wait while another search does. The lease only saves work."""
        await enter_event_loop()
        kv, key, left, name = self._kv, self._key, self._deadline.left, self._rule.name
        if await kv.exists(lease := f"{key}:lease", timeout=left()):
            return await asyncio.sleep(min(_POLL_SECONDS, left()))
        await kv.put(lease, None, type="json", exists=False, ttl=_LEASE_SECONDS, timeout=left())
        stored = await kv.get(key, type="json", timeout=left())
        is_current = stored and stored.value["version"] == str(version.revision)
        cursor = stored.value["cursor"] if stored and is_current else None
        # Keys that are no records count too, or a step could outlast every search.
        size, prefix = _PAGES_PER_STEP * limits.DEFAULT_PAGE_RECORDS, self._rule.schema.prefix
        read = partial(kv.list, prefix, limit=size, cursor=cursor, type="bytes")
        has_gaps, cursor = await self._in_page(lambda **more: read(timeout=left(), **more))
        atomic = kv.atomic().delete(lease)
        if cursor and not has_gaps:
            atomic.put(key, {"version": str(version.revision), "cursor": cursor}, type="json")
        else:
            witness = replace(version.witnesses[name], has_gaps=has_gaps, is_checked=not has_gaps)
            with suppress(Conflict):
                await self._catalog.store(version.with_witness(name, witness), self._deadline)
            atomic.delete(key)
        await atomic.commit(timeout=left())

    async def _in_page(self, read: Callable[..., Awaitable[Page[Any]]]) -> tuple[bool, str | None]:
        """Return whether a page has a gap, and the cursor unless it is the last one."""
        rule, is_record = self._rule, self._rule.schema.is_record
        page = await read(keys_only=True)
        if not all(rule.entries_in(one.index_entries) for one in filter(is_record, page)):
            page = await read()
        without = (one for one in page if not rule.entries_in(one.index_entries))
        values = (Value(one.key, one.value, self._codec) for one in filter(is_record, without))
        with suppress(DecodeError, IndexRequired, InvalidArgument):
            has_gap = any(map(rule.with_nulls.index_entries, values))
            return has_gap, None if page.complete else page.cursor
        return True, None
