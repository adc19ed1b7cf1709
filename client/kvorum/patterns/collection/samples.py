"""Compares definitions with the entries of some records, where the catalog does not say enough.

An open index does not name the keys of its fields, and an index without a type can have times as
its entries. A writer that read the JSON in another way could free a unique value.
The results stay in the program until `reindex` stores them.
"""

from contextlib import suppress
from dataclasses import replace
from itertools import product
from typing import Any

from kvorum.codecs import JSON, Codec, codec_of
from kvorum.entry import Entry
from kvorum.errors import DecodeError, IndexRequired, PermissionDenied
from kvorum.kv import KV
from kvorum.patterns.collection.definitions import Definition, Source
from kvorum.patterns.collection.records import Records
from kvorum.patterns.collection.rules import Rule, Value, entry_set
from kvorum.patterns.collection.values import PLAIN
from kvorum.toolkit import Deadline


async def sample_of(kv: KV, index: str, type: Any, deadline: Deadline) -> Any:
    """The value of the first record in an index. None if there is none that the user can read."""
    with suppress(DecodeError, PermissionDenied):
        for entry in await kv.list(
            index=index, limit=1, type=codec_of(type), timeout=deadline.left()
        ):
            return entry.value
    return None


async def confirmed(
    records: Records, wanted: dict[Rule, Definition], deadline: Deadline
) -> tuple[dict[str, Definition], int]:
    """Return the definitions that give all records their entries, and the revision of this read.

    A collection of more than one page confirms none, and is left to `reindex`.
    """
    with suppress(PermissionDenied):
        if wanted and (page := await records.first_page(deadline)).complete:
            return {
                rule.name: new
                for rule, new in wanted.items()
                if all(_explains(rule, new, record, JSON) for record in page)
            }, page.revision
    return {}, 0


async def resolved(kv: KV, rule: Rule, codec: Codec[Any], written: Any, deadline: Deadline) -> Rule:
    """Return a rule that gives a stored record its entries. Otherwise only the owner can write."""
    if not (choices := _readings(rule, codec, written)):
        return rule
    try:
        page = await kv.list(index=rule.index, limit=1, type="bytes", timeout=deadline.left())
    except PermissionDenied:  # A role can cover only some of the records.
        return rule
    if not page.entries:
        assumed = rule.under(choices[0])
        assumed.is_certain = False
        return assumed
    found = (choice for choice in choices if _explains(rule, choice, page.entries[0], codec))
    return rule.under(next(found, replace(rule.stored, codec=None)))


def _readings(rule: Rule, codec: Codec[Any], written: Any) -> list[Definition]:
    """The ways to read the fields, with the most likely one first. Empty if there is no doubt."""
    stored, own = rule.stored, rule.own if rule.is_defined else None
    if own and stored.json:
        pairs = zip(stored.types, own.types, strict=True)
        types = tuple("time" if pair == (None, "time") else pair[0] for pair in pairs)
        return [] if types == stored.types else [stored, replace(stored, types=types)]
    if not stored.is_open:  # An older model of the same name can compute other values.
        return [stored] if stored.codec == codec.name and not own else []
    if own and (own.codec or rule.may_differ):
        return []
    times = product(*([kind] if kind else [None, "time"] for kind in stored.types))
    choices = [replace(stored, json=stored.sources, unproven=None, types=types) for types in times]
    if own:  # Nothing shows that the other writers have known the defaults of a model.
        types = tuple(kind or other for kind, other in zip(stored.types, own.types, strict=True))
        choices.append(replace(choices[0], json=tuple(map(Source, own.keys)), types=types))
    elif codec is not JSON:
        choices.insert(0 if written is dict else 1, replace(stored, codec=codec.name))
    return choices


def _explains(rule: Rule, choice: Definition, record: Entry[bytes], codec: Codec[Any]) -> bool:
    """Whether a writer that follows the definition gives a stored record the entries it has."""
    encodings = tuple(None if one in PLAIN else one for one in choice.types)
    reader = Rule(rule.schema, rule.name, replace(choice, types=encodings), None)
    with suppress(IndexRequired):
        computed = entry_set(reader.index_entries(Value(record.key, record.value, codec)))
        return rule.entries_in(computed) == rule.entries_in(record.index_entries)
    return False
