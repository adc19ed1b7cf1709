"""Finds *gaps*: records that an index of an earlier version omits for None in a later field.

Version 0.12.0 writes them without a trace, but it maintains every index. The first search therefore
adds a *witness*, an index on the first field, in which each later gap has an entry. Searches then
share one check of all records. From then on, the node reads the witness with each page.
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
    IndexIncomplete,
    IndexRequired,
    InvalidArgument,
    KvorumError,
    PermissionDenied,
)
from kvorum.patterns.collection.catalog import Catalog
from kvorum.patterns.collection.definitions import Definition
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
        self._version, self._selection = version, selection
        self._rule, self._codec = (rule.follower, JSON) if rule.stored.json else (rule, codec)
        self._key = f"{catalog.key}:check:{rule.name}"
        self._witness = version.witness(rule.name)
        self.is_checked = bool(self._witness and self._witness.is_checked)
        self.witnesses = self._ranges() if self.is_checked else []
        """The selections in which the node must look for a gap."""

    def found(self) -> IndexIncomplete:
        return self._rule.incomplete(f"can lack {_RECORDS}")

    def _ranges(self) -> list[dict[str, str]]:
        """The first fields of the search, and the class in which 0.12.0 can have stored them."""
        bounds, kind = dict[str, str](), self._rule.stored.types[0]
        # It converts the field of a model to the type of the index, but not to that of the witness.
        other = {"integer": "s", "text": "c"}.get(kind or "")
        for side, suffix in (("start", ""), ("end", "~")):
            given = (self._selection.get(one) for one in (side, "value", "prefix"))
            bound = next(filter(None, given), None)
            if isinstance(bound, str) and bound.startswith(TYPED):
                for first in stored_parts(bound)[:1]:
                    bounds[side] = TYPED + first + suffix
                    other = "s" if first[0] == "d" and not kind else other
        ranges = [bounds, {"prefix": TYPED + other}] if bounds and other else [bounds]
        return [{"index": self._rule.index + WITNESS, **one} for one in ranges]

    async def check(self, revision: int) -> bool:
        """Return True if the catalog has changed, and False if this revision had no gap.

        A program that cannot store the check looks at one page, for each search.
        """
        rule, left = self._rule, self._deadline.left
        can_have_witness = self._version.new_witness(rule.name) is not None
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
        raise self.found()

    async def _in_turn(self) -> bool:
        """Searches pile up while they wait, so only the first one of a process polls the store."""
        async with take_turn(self._kv, self._key, self._deadline.left()):
            return self._catalog.version is not self._version or await self._take_part()

    async def _take_part(self) -> bool:
        """Take part in the check until it has a result. False if this program cannot store it."""
        catalog, name = self._catalog, self._rule.name
        while catalog.may_write:
            version = await catalog.read(self._deadline)
            witness = version.witness(name)
            if witness and (witness.is_checked or witness.has_gaps):
                return True
            try:
                if witness:
                    await self._step(version, witness)
                elif new := version.new_witness(name):
                    await catalog.store(version.with_index(name + WITNESS, new), self._deadline)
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

    async def _step(self, version: Version, witness: Definition) -> None:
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
            witness = replace(witness, has_gaps=has_gaps, is_checked=not has_gaps)
            with suppress(Conflict):
                await self._catalog.store(
                    version.with_index(name + WITNESS, witness), self._deadline
                )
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
            has_gap = any(map(rule.index_entries, values))
            return has_gap, None if page.complete else page.cursor
        return True, None
