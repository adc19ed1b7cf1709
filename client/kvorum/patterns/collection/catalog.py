"""Reads and writes the catalog of a collection, which has the indexes that bind every writer.

A program remembers the version that it has read last (versions.py). Rules of this file:

- A write has the entries of all binding indexes of a version, and commits only if the catalog still
  has this version. The check is a part of its transaction.
- A call is refused only because of a version that it has read itself.
- Only declarations are stored. Only `reindex` and `drop_index` change what is complete.
"""

from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, Final, get_args

from kvorum.codecs import JSON, ModelCodec, codec_of, encode_key, shape_of
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import Conflict, IndexRequired, InvalidArgument, LimitExceeded, PermissionDenied
from kvorum.kv import KV
from kvorum.patterns.collection import compat
from kvorum.patterns.collection.declarations import declare
from kvorum.patterns.collection.definitions import Definition
from kvorum.patterns.collection.indexes import IndexedValue, Schema, check_limits
from kvorum.patterns.collection.records import Records
from kvorum.patterns.collection.rules import Rule, Value
from kvorum.patterns.collection.values import has_time_at
from kvorum.patterns.collection.versions import Version
from kvorum.toolkit import Deadline, has_hash_tag, partition_count, take_turn

_CREATION_ATTEMPTS: Final = 4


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
        self.indexes_with_text = set[str]()
        """A search has seen that these indexes of `version` have the times of the model as text."""
        self._data: bytes | None = None
        self._declared: dict[object, dict[str, Definition]] = {}
        self.later_classes = compat.LaterClasses(schema, self.type)
        self._plans: dict[object, tuple[Version, list[Rule]]] = {}
        """For each class that was written, the rules of the version that it has used last."""

    def declared(self, written: Any = None) -> dict[str, Definition]:
        """The indexes of this program. `written` is the class of a value."""
        if (declared := self._declared.get(written)) is None:
            indexes = self.schema.indexes.items()
            self.later_classes.look()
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
        if self.version is None or (revision, data) != (self.version.revision, self._data):
            self.version, self._data = Version.parse(entry), data
            self.indexes_with_text = set()
        return self.version

    def forget(self, version: Version) -> None:
        """Read the catalog before the next write, because a check of this version has failed."""
        if self.version is version:
            self.version = None

    async def store(self, new: Version, deadline: Deadline, empty_at: int | None = None) -> Version:
        """Replace the version from which `new` was made. Raises `Conflict`."""
        atomic = self.kv.atomic().check(self.key, revision=new.revision)
        if empty_at is not None:
            atomic.check_range(self.schema.prefix, unchanged_since=empty_at)
        data = JSON.encode(new.dump())
        result = await atomic.put(self.key, data, type="bytes").commit(timeout=deadline.left())
        self.version, self._data = replace(new, revision=result.revision), data
        return self.version

    async def open(self, deadline: Deadline, written: Any = None) -> Version:
        """Read the catalog. Create it with complete indexes if the collection is empty."""
        indexes = {n: replace(one, complete=True) for n, one in self.declared(written).items()}
        for _ in range(_CREATION_ATTEMPTS):
            if (version := await self.read(deadline)).revision or not indexes:
                return version
            self.obstacle, revision = await self.records.first(deadline)
            if self.obstacle is not None or not (self.may_write and self._knows_model()):
                break
            texts = self.later_classes.with_text(indexes)
            new = {n: compat.with_deferred_types(one) for n, one in (indexes | texts).items()}
            with suppress(Conflict):
                version = await self.store(Version(0, new), deadline, revision)
                self.later_classes.warn(*texts)
                return version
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
        if (plan := self._plans.get(written)) and plan[0] is version:
            return plan[1]
        own = self.declared(written)
        return [Rule(self.schema, n, one, own.get(n)) for n, one in (own | version.binding).items()]

    async def prepare(
        self,
        value: Value,
        deadline: Deadline,
        kept: Iterable[IndexEntry] = (),
        trusted: Container[str] | None = (),
    ) -> tuple[Version, list[IndexedValue]]:
        """Return a version, and its index entries for a value. Usually needs no call.

        `kept` and `trusted` are as in `Catalogs.demand`.
        """
        must_read = False
        while True:
            with suppress(Conflict):
                if must_read:
                    version, rules = await self._plan(None, value, deadline)
                else:
                    version, rules = await self._shared_plan(value, deadline)
                computed = await self._compute(
                    version, rules, value, deadline, kept=kept, trusted=trusted, is_fresh=must_read
                )
                if computed is not None:
                    return version, computed
            must_read = True

    async def _compute(
        self,
        version: Version,
        rules: list[Rule],
        value: Value,
        deadline: Deadline,
        *,
        kept: Iterable[IndexEntry],
        trusted: Container[str] | None,
        is_fresh: bool,
    ) -> list[IndexedValue] | None:
        """Return None if the catalog must be read again."""
        computed: list[IndexedValue] = []
        for rule in rules:
            try:
                computed += rule.index_entries(value, kept, trusted)
            except (IndexRequired, InvalidArgument) as error:
                is_foreign = isinstance(error, IndexRequired) or rule.is_dispensable
                if not is_fresh or (
                    is_foreign and await self._give_up(version, rule.name, deadline)
                ):
                    return None
                raise
            if rule.stored.hidden_times and await self._show_time(
                version, rule, computed, deadline
            ):
                return None
        if version.building:
            name = self._oversized(rules, computed, kept)
            name = name or await self._taken(rules, value, computed, deadline)
            if name and await self._give_up(version, name, deadline):
                return None
        return computed

    async def _show_time(
        self, version: Version, rule: Rule, computed: list[IndexedValue], deadline: Deadline
    ) -> bool:
        """Tell older writers of the first time in a mixed field. Return whether this was stored."""
        index = version.binding.get(rule.name)
        if index is None or not any(
            one.index == rule.name and has_time_at(str(one.entry.value), at)
            for at in index.hidden_times & index.lenient_positions
            for one in computed
        ):
            return False
        indexes = {**version.indexes, rule.name: replace(index, hidden_times=frozenset())}
        return await self._try_store(replace(version, indexes=indexes), deadline) is not None

    async def _shared_plan(self, value: Value, deadline: Deadline) -> tuple[Version, list[Rule]]:
        """Concurrent writes wait for the plan of the first one, which can need many reads."""
        if (plan := self._plans.get(value.kind)) and plan[0] is self.version:
            return plan
        async with take_turn(self.kv, f"{self.key}:{id(self)}", deadline.left()):
            if (plan := self._plans.get(value.kind)) and plan[0] is self.version:
                return plan
            return await self._plan(self.version, value, deadline)

    async def _plan(
        self, version: Version | None, value: Value, deadline: Deadline
    ) -> tuple[Version, list[Rule]]:
        """Choose the rules for a version, and store the declarations that it lacks."""
        # A record that is written before the catalog would leave all indexes incomplete.
        if version is None or (not version.revision and self.schema.indexes and self.may_write):
            with self.naming_prefixes("--write"):
                version = await self.open(deadline, value.kind)
        rules, indexes = list[Rule](), dict(version.indexes)
        for given in self.rules(version, value.kind):
            rule = given
            if rule.name in version.binding:
                if rule.stored.is_open or rule.stored.codec == value.codec.name:
                    rule = await compat.resolve(self.kv, rule, value.codec, value.kind, deadline)
                elif rule.lacks_time:
                    rule = await compat.with_overlooked_times(self.kv, rule, deadline, self.type)
                indexes[rule.name] = await self._published(rule, indexes[rule.name], deadline)
            rules.append(rule)
        if typed := await self._add_deferred_types(version, rules, value, deadline):
            return await self._plan(typed, value, deadline)
        changed = replace(version, indexes=indexes)
        if changed != version and (stored := await self._try_store(changed, deadline)):
            return await self._plan(stored, value, deadline)
        self._plans[value.kind] = version, rules
        return version, rules

    async def _add_deferred_types(
        self, version: Version, rules: list[Rule], value: Value, deadline: Deadline
    ) -> Version | None:
        """Store the types that the value needs, if it is the first record (compat/)."""
        typed = {r.name: one for r in rules if (one := compat.with_types_for(r, value))}
        if typed and self.may_write:
            with suppress(PermissionDenied):
                first, revision = await self.records.first(deadline)
                if first is None:
                    changed = replace(version, indexes=version.indexes | typed)
                    return await self._try_store(changed, deadline, revision)
        return None

    async def _published(self, rule: Rule, stored: Definition, deadline: Deadline) -> Definition:
        """The definition that other writers need, now that this program writes."""
        own, has_model = rule.own, isinstance(self.type, type)
        if own is None or not rule.is_defined or rule.has_formatted_entries:
            return stored
        if own.is_open:
            is_missing = stored.is_open and not stored.unproven
            return replace(stored, unproven=own.unproven) if is_missing else stored
        is_comparable = has_model and (stored.json or (stored.unproven and own.json))
        if is_comparable and own.keys != stored.paths:
            if (
                stored.json and own.old_keys == stored.keys
            ):  # Version 0.7.0 has overlooked an alias.
                return replace(stored, json=own.json)
            # Old and new records store a field in different places, which only models can read.
            return replace(stored, json=None, unproven=None, codec=self.type.__name__)
        if stored.is_open and own.codec:
            return replace(stored, codec=own.codec)
        if stored.is_open and (own.json, own.types) == (rule.stored.json, rule.stored.types):
            # A writer of dicts declares nothing about the records of other programs.
            is_model = has_model or own != self.declared(dict)[rule.name]
            if is_model or not (rule.is_certain or (await self.records.first(deadline))[0]):
                return rule.stored.shown_like(own)
        return stored

    def _oversized(
        self, rules: list[Rule], computed: list[IndexedValue], kept: Iterable[IndexEntry]
    ) -> str | None:
        """A new index that this program lacks, if the entries exceed a limit of the store."""
        try:
            check_limits(self.schema.entries_of(computed, kept))
        except LimitExceeded:
            return next((rule.name for rule in rules if rule.is_dispensable), None)
        return None

    async def _taken(
        self, rules: list[Rule], value: Value, computed: list[IndexedValue], deadline: Deadline
    ) -> str | None:
        """A new unique index that this program lacks, and that would refuse the value."""
        new = {
            r.name
            for r in rules
            if r.stored.is_new and not (r.is_defined and r.own and r.own.unique)
        }
        for indexed in computed:
            if indexed.index in new and (entry := indexed.entry).unique and self.may_write:
                with suppress(PermissionDenied):
                    owners = await self.kv.list(
                        index=entry.index, value=entry.value, type="bytes", timeout=deadline.left()
                    )
                    if any(owner.key != value.key for owner in owners):
                        return indexed.index
        return None

    async def _give_up(self, version: Version, name: str, deadline: Deadline) -> bool:
        """Remove an index that has never been complete. Return whether the catalog has changed."""
        with suppress(Conflict):
            is_new = name in version.binding and version.indexes[name].is_new
            return is_new and await self._try_store(version.without(name), deadline) is not None
        return True

    async def _try_store(
        self, changed: Version, deadline: Deadline, empty_at: int | None = None
    ) -> Version | None:
        if self.may_write:
            with suppress(PermissionDenied):
                return await self.store(changed, deadline, empty_at)
        self.may_write = False
        return None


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
