"""Reads and writes the catalog of a collection, which has the indexes that bind every writer.

A program remembers the version that it has read last (versions.py). Rules of this file:

- Threads share a `Catalog`. A call reads each attribute once, and changes no version or plan.
- A call is refused only because of a version that it has read itself.
- Only `reindex` and `drop_index` change what is complete, or which entries a stored record needs.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, get_args

from kvorum.codecs import JSON, Codec, ModelCodec, codec_of, encode_key, shape_of
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import (
    Conflict,
    IndexIncomplete,
    IndexRequired,
    InvalidArgument,
    LimitExceeded,
    PermissionDenied,
)
from kvorum.kv import KV
from kvorum.patterns.collection import amendments
from kvorum.patterns.collection.declarations import Declaration, declare
from kvorum.patterns.collection.indexes import IndexedValue, Schema, has_nested
from kvorum.patterns.collection.records import Records
from kvorum.patterns.collection.rules import Rule, Value
from kvorum.patterns.collection.samples import confirmed, resolved, sample_of
from kvorum.patterns.collection.versions import Version
from kvorum.toolkit import Deadline, has_hash_tag, partition_count, take_turn

_ATTEMPTS: Final = 4
"""How often a change of the catalog is tried while other programs write records."""


class _Changed(Exception):
    """This call has changed the catalog, and must begin again."""


class Catalog:
    """What a program knows about the indexes of a collection."""

    def __init__(self, kv: KV, schema: Schema, type: Any, *, may_write: bool = True) -> None:
        self.kv, self.schema, self.key = kv, schema, schema.catalog_key
        self.type: Any = type.model if isinstance(type, ModelCodec) else type
        if get_args(type):  # The catalog needs a name for a type such as `Cat | Dog`.
            self.type = codec_of(type)
        self.records = Records(kv, schema)
        self.version: Version | None = None
        self.obstacle: str | None = None
        """The key of a record because of which the catalog could not be created."""
        self.may_write = may_write
        """False once the store has denied an optional change of the catalog. It is not tried again,
        because each denial adds a line to the audit log."""
        self.conflicting = set[str]()
        """The keys with a conflict in the last `reindex` of this object. It may correct them."""
        self._declared: dict[object, dict[str, Declaration]] = {}
        self._plans: dict[object, tuple[Version, list[Rule]]] = {}
        """For each class that was written, the last version and its rules. Searches have None."""

    def declared(self, written: Any = None) -> dict[str, Declaration]:
        """The indexes of this program. `written` is the class of a value."""
        if (declared := self._declared.get(written)) is None:
            indexes = self.schema.indexes.items()
            declared = {name: declare(one, self.type, written) for name, one in indexes}
            if not declared or self._knows_model():
                self._declared[written] = declared
        return declared

    def _knows_model(self) -> bool:
        """False while the model names a class that its library cannot find yet."""
        return not isinstance(self.type, type) or shape_of(self.type) is not None

    async def read(self, deadline: Deadline) -> Version:
        return self.adopt(await self.kv.get(self.key, type="bytes", timeout=deadline.left()))

    def adopt(self, entry: Entry[bytes] | None) -> Version:
        revision, data = (0, None) if entry is None else (entry.revision, entry.value)
        version = self.version
        if version is None or (revision, data) != (version.revision, version.data):
            self.version = version = Version.parse(entry)
        return version

    def forget(self, version: Version) -> None:
        """Read the catalog before the next write, because a check of this version has failed."""
        if self.version is version:
            self.version = None

    async def store(self, new: Version, deadline: Deadline, seen_at: int | None = None) -> Version:
        """Replace the version from which `new` was made. Raises `Conflict`.

        With `seen_at`, the records must be unchanged since this revision.
        """
        atomic = self.kv.atomic().check(self.key, revision=new.revision)
        if seen_at is not None:
            atomic.check_range(self.schema.prefix, unchanged_since=seen_at)
        data = JSON.encode(new.dump())
        result = await atomic.put(self.key, data, type="bytes").commit(timeout=deadline.left())
        self.version = version = replace(new, revision=result.revision, data=data)
        return version

    async def open(self, deadline: Deadline, written: Any = None) -> Version:
        """Read the catalog. Create it with complete indexes if no record lacks its entries."""
        declared = self.declared(written).items()
        indexes = {name: replace(one.definition, complete=True) for name, one in declared}
        for _ in range(_ATTEMPTS):
            if (version := await self.read(deadline)).revision or not indexes:
                return version
            self.obstacle, revision = await self.records.first(deadline)
            if not (self.may_write and self._knows_model()):
                break
            if self.obstacle is not None:
                # A fixture can have all its entries. Only a unique index would refuse its writes.
                wanted = {rule: rule.stored for rule in self.rules(version, written)}
                if not any(one.unique for one in wanted.values()):
                    break
                found, revision = await confirmed(self.records, wanted, deadline)
                if len(found) < len(wanted):
                    break
            with suppress(Conflict):
                return await self.store(Version(0, indexes), deadline, revision)
        return await self.read(deadline)  # The first record may have been written just now.

    @contextmanager
    def naming_prefixes(self, option: str) -> Iterator[None]:
        """Name all prefixes in `PermissionDenied`. Users do not expect the key of the catalog."""
        try:
            yield
        except PermissionDenied as error:
            raise PermissionDenied(
                f"the user may not use the collection {self.schema.name!r}: one of its roles needs "
                f"{option} {self.schema.prefix} {option} {self.key}"
            ) from error

    def rules(self, version: Version, written: Any) -> list[Rule]:
        """The rules for the binding indexes, and for the others of this program."""
        if rules := self.planned(version, written):
            return rules
        own = self.declared(written)
        stored = {name: one.definition for name, one in own.items()} | version.binding
        return [Rule(self.schema, name, one, own.get(name)) for name, one in stored.items()]

    async def prepare(
        self,
        value: Value,
        deadline: Deadline,
        kept: Iterable[IndexEntry] = (),
        trusted: Container[str] | None = (),
    ) -> tuple[Version, list[IndexedValue]]:
        """Return a version, and its index entries for a value. Usually needs no call.

        `kept` and `trusted` are as in `Catalogs.demand`. If all entries are trusted, the record is
        a stored one, so its unique values need not be enforced.
        """
        must_read = False
        while True:
            try:
                if must_read:
                    version, rules = await self._plan(None, value.kind, value.codec, deadline)
                else:
                    version, rules = await self.plan(value.kind, value.codec, deadline)
                computed: list[IndexedValue] = []
                for rule in rules:
                    computed += await self._entries(version, rule, value, deadline, kept, trusted)
                if version.building and self.may_write:
                    name = await self._obstructing(rules, value, computed, kept, deadline)
                    await self._give_up(version, name, deadline)
            except IndexIncomplete, IndexRequired, InvalidArgument:
                if must_read:
                    raise
            except Conflict, _Changed:
                pass
            else:
                return version, computed
            must_read = True

    async def _entries(  # noqa: PLR0917 - the arguments of `prepare`
        self,
        version: Version,
        rule: Rule,
        value: Value,
        deadline: Deadline,
        kept: Iterable[IndexEntry],
        trusted: Container[str] | None,
    ) -> list[IndexedValue]:
        corrects = value.key in self.conflicting and rule.name in version.indexes
        if rule.is_unenforced and trusted is not None and not corrects:
            raise rule.incomplete("is not enforced as unique, so nothing was written")
        try:
            entries = rule.index_entries(value, kept, trusted)
        except (IndexRequired, InvalidArgument) as error:
            if isinstance(error, IndexRequired) or rule.is_dispensable:
                await self._give_up(version, rule.name, deadline)
            raise
        stored = version.binding.get(rule.name)
        if stored and (needed := amendments.for_write(rule, stored, value, entries)):
            if await self._try_store(version.with_index(rule.name, needed), deadline):
                raise _Changed
            if not (trusted is None or rule.index in trusted):
                raise rule.required("the catalog needs a change for this record: call reindex")
        return entries

    def planned(self, version: Version | None, written: Any = None) -> list[Rule] | None:
        plan = self._plans.get(written)
        return plan[1] if plan and plan[0] is version else None

    async def plan(
        self, written: Any, codec: Codec[Any], deadline: Deadline
    ) -> tuple[Version, list[Rule]]:
        """Concurrent calls wait for the plan of the first one, which can need many reads."""
        if (plan := self._plans.get(written)) and plan[0] is self.version:
            return plan
        async with take_turn(self.kv, f"{self.key}:{id(self)}", deadline.left()):
            if (plan := self._plans.get(written)) and plan[0] is self.version:
                return plan
            return await self._plan(self.version, written, codec, deadline)

    async def _plan(
        self, version: Version | None, written: Any, codec: Codec[Any], deadline: Deadline
    ) -> tuple[Version, list[Rule]]:
        """Choose the rules for a version, and store the declarations that it lacks."""
        # A record that is written before the catalog would leave all indexes incomplete.
        if version is None or (not version.revision and self.schema.indexes and self.may_write):
            with self.naming_prefixes("--write"):
                version = await self.open(deadline, written)
        self._plans.pop(written, None)
        rules = self.rules(version, written)
        for _ in range(_ATTEMPTS if self.may_write else 0):
            changes, revision = await confirmed(self.records, amendments.for_model(rules), deadline)
            if not changes:
                break
            with suppress(Conflict):
                changed = replace(version, indexes=version.indexes | changes)
                if stored := await self._try_store(changed, deadline, revision):
                    version, rules = stored, self.rules(stored, written)
                break
            rules = self.rules(version := await self.read(deadline), written)
        rules = [
            await resolved(self.kv, rule, codec, written, deadline)
            if rule.name in version.binding
            else rule
            for rule in rules
        ]
        self._plans[written] = version, rules
        return version, rules

    def check_limits(self, key: str, entries: Iterable[IndexEntry]) -> None:
        """Raise `LimitExceeded` if a record cannot have these entries. This writes nothing."""
        self.kv.atomic().put(key, b"", index_entries=entries, type="bytes")

    async def _obstructing(
        self,
        rules: list[Rule],
        value: Value,
        computed: list[IndexedValue],
        kept: Iterable[IndexEntry],
        deadline: Deadline,
    ) -> str | None:
        """A new index that this program lacks, if a limit or a unique value refuses the write."""
        dispensable = next((rule.name for rule in rules if rule.is_dispensable), None)
        unique = [rule for rule in rules if rule.stored.is_new and rule.stored.unique]
        new = {r.name for r in unique if not (r.is_defined and r.own and r.own.unique)}
        try:
            if dispensable or new:
                self.check_limits(value.key, self.schema.entries_of(computed, kept))
        except LimitExceeded:
            return dispensable
        read = partial(self.kv.list, limit=2, keys_only=True)
        for indexed in computed:
            if indexed.index in new and (one := indexed.entry).unique:
                with suppress(PermissionDenied):
                    owners = await read(index=one.index, value=one.value, timeout=deadline.left())
                    if any(owner.key != value.key for owner in owners):
                        return indexed.index
        return None

    async def _give_up(self, version: Version, name: str | None, deadline: Deadline) -> None:
        """Remove an index that would refuse a write, if it has never been complete."""
        is_new = name in version.binding and version.indexes[name].is_new
        if name and is_new and await self._try_store(version.without(name), deadline):
            raise _Changed

    async def _try_store(
        self, changed: Version, deadline: Deadline, seen_at: int | None = None
    ) -> Version | None:
        """Like `store`, but return None if this program may not change the catalog."""
        if self.may_write:
            with suppress(PermissionDenied):
                return await self.store(changed, deadline, seen_at)
        self.may_write = False
        return None


async def dotted_paths(catalog: Catalog, deadline: Deadline, record: Any = None) -> dict[str, bool]:
    """For each indexed field with a dot, whether it is nested in the records, and no flat key.

    An empty index is left out if the `record` of an update lacks the first part of the name.
    """
    with catalog.naming_prefixes("--write"):
        version = await catalog.read(deadline)
    found = dict[str, bool]()
    for rule in catalog.rules(version, dict):
        for path in (one for one in rule.stored.paths if "." in one):
            sample = await sample_of(catalog.kv, rule.index, catalog.type, deadline)
            if sample is not None:
                has_key = isinstance(sample, Mapping) and path in sample
                found[path] = found.get(path) or not has_key or has_nested(sample, path)
            elif not isinstance(record, Mapping) or path.partition(".")[0] in record:
                found[path] = True
    return found


async def catalog_named(
    kv: KV, name: str, deadline: Deadline, *, may_write: bool = True
) -> Catalog | None:
    """For a program without definitions. None if no collection in this store can have the name."""
    try:
        catalog = Catalog(kv, Schema(name, {}), JSON, may_write=may_write)
        encode_key(catalog.key + "\0")
    except InvalidArgument:
        return None
    is_possible = has_hash_tag(name) or await partition_count(kv, deadline.left()) == 1
    return catalog if is_possible else None
