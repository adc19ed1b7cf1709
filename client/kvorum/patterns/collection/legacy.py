"""Indexes without `json`, for which the catalog does not say how a record stores the fields.

Version 0.5.0 has created only such indexes. A program with its own codec or serializer still does.
A dict does not show that a model has an alias or a time, so a writer could free a unique value.
It therefore compares its way to read the fields with one record of the index. The result stays in
the program, and searches do not use it.
"""

from contextlib import suppress
from dataclasses import replace
from itertools import product

from kvorum.codecs import JSON
from kvorum.errors import IndexRequired, PermissionDenied
from kvorum.kv import KV
from kvorum.patterns.collection.definitions import Source
from kvorum.patterns.collection.rules import Rule, Value
from kvorum.toolkit import Deadline


async def resolve(kv: KV, rule: Rule, value: Value, deadline: Deadline) -> Rule:
    """Return a rule that gives a stored record its entries. Otherwise only the owner can write."""
    stored, own = rule.stored, rule.own if rule.is_defined else None
    if own and (stored.codec or own.json is None):
        return rule
    times = product(*([kind] if kind else [None, "time"] for kind in stored.types))
    sources = stored.unproven or tuple(map(Source, stored.fields or ()))
    choices = [replace(stored, json=sources, unproven=None, types=types) for types in times]
    if stored.codec:
        choices = [stored]
    elif own and not (own.is_wrapped or stored.unproven):
        merged = tuple(kind or other for kind, other in zip(stored.types, own.types, strict=True))
        choices.insert(0, replace(stored, json=own.json, types=merged))
    elif value.codec is not JSON:
        choices.insert(0 if value.kind is dict else 1, replace(stored, codec=value.codec.name))
    index = rule.schema.stored_name(rule.name)
    try:
        page = await kv.list(index=index, limit=1, type="bytes", timeout=deadline.left())
    except PermissionDenied:  # A role can cover only some of the records.
        return rule
    for entry in page:
        has = {one for one in entry.index_entries if one.index == index}
        for choice in choices:
            reader = Rule(rule.schema, rule.name, choice.without_checks(), None)
            with suppress(IndexRequired):
                computed = reader.index_entries(Value(entry.key, entry.value, value.codec))
                if {indexed.entry for indexed in computed} == has:
                    return Rule(rule.schema, rule.name, choice, rule.own)
        return Rule(rule.schema, rule.name, replace(stored, codec=None), rule.own)
    assumed = Rule(rule.schema, rule.name, choices[0], rule.own)
    assumed.is_certain = False
    return assumed
