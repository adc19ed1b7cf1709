"""Indexes without `json`, for which the catalog does not say how a record stores the fields.

Version 0.5.0 has created only such indexes. A program with its own codec or serializer still does.
A dict does not show that a model has an alias or a time, so a writer could free a unique value.
It therefore compares its way to read the fields with one record of the index. The result stays in
the program until `reindex` stores it.

Version 0.7.0 has overlooked some times of models, such as those in a `TypedDict`. Their index has
`json` without a type, but times as entries. A record shows that, or else overlooked.py.
"""

from contextlib import suppress
from dataclasses import replace
from itertools import product
from typing import Any

from kvorum.codecs import JSON, Codec
from kvorum.entry import Entry
from kvorum.errors import IndexRequired, PermissionDenied
from kvorum.kv import KV
from kvorum.patterns.collection.compat.overlooked import is_overlooked
from kvorum.patterns.collection.definitions import Definition, Source
from kvorum.patterns.collection.rules import Rule, Value
from kvorum.toolkit import Deadline


async def resolve(kv: KV, rule: Rule, codec: Codec[Any], written: type, deadline: Deadline) -> Rule:
    """Return a rule that gives a stored record its entries. Otherwise only the owner can write."""
    stored, own = rule.stored, rule.own if rule.is_defined else None
    if own and (stored.codec or own.json is None or (stored.unproven and codec is not JSON)):
        return rule
    times = product(*([kind] if kind else [None, "time"] for kind in stored.types))
    sources = stored.unproven or tuple(map(Source, stored.fields or ()))
    choices = [replace(stored, json=sources, unproven=None, types=types) for types in times]
    if stored.codec:
        choices = [stored]
    elif own and not (own.is_wrapped or stored.unproven):
        merged = tuple(kind or other for kind, other in zip(stored.types, own.types, strict=True))
        choices.insert(0, replace(stored, json=own.json, types=merged))
    elif codec is not JSON:
        choices.insert(0 if written is dict else 1, replace(stored, codec=codec.name))
    try:
        sample = await first_record(kv, rule, deadline)
    except PermissionDenied:  # A role can cover only some of the records.
        return rule
    if sample is None:
        assumed = Rule(rule.schema, rule.name, choices[0], rule.own)
        assumed.is_certain = False
        return assumed
    found = (choice for choice in choices if _explains(rule, choice, sample, codec))
    return Rule(rule.schema, rule.name, next(found, replace(stored, codec=None)), rule.own)


async def with_overlooked_times(kv: KV, rule: Rule, deadline: Deadline, model: Any = None) -> Rule:
    """Return a rule with the times of the model, if a stored record has them as its entries.

    Without a record, a writer of the `model` must choose like the workers of 0.7.0 beside it.
    """
    pairs = zip(rule.stored.types, rule.own.types if rule.own else (), strict=True)
    timed = replace(rule.stored, types=tuple(b if b == "time" else a for a, b in pairs))
    each = zip(timed.fields or (), timed.types, rule.stored.types, strict=True)
    has_times = isinstance(model, type) and all(
        new == old or (old is None and is_overlooked(model, path)) for path, new, old in each
    )
    with suppress(PermissionDenied):
        if sample := await first_record(kv, rule, deadline):
            has_times = _explains(rule, timed, sample, JSON)
    return Rule(rule.schema, rule.name, timed, rule.own) if has_times else rule


async def first_record(kv: KV, rule: Rule, deadline: Deadline) -> Entry[bytes] | None:
    index = rule.schema.stored_name(rule.name)
    page = await kv.list(index=index, limit=1, type="bytes", timeout=deadline.left())
    return next(iter(page), None)


def _explains(rule: Rule, choice: Definition, sample: Entry[bytes], codec: Codec[Any]) -> bool:
    index = rule.schema.stored_name(rule.name)
    reader = Rule(rule.schema, rule.name, choice.without_checks(), None)
    try:
        computed = reader.index_entries(Value(sample.key, sample.value, codec))
    except IndexRequired:
        return False
    has = {one for one in sample.index_entries if one.index == index}
    return {indexed.entry for indexed in computed} == has
