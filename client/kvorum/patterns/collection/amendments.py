"""The changes of a stored definition that need no `reindex`.

An amendment changes no entry of a stored record. It only adds to a definition, or admits fewer
writers, so two programs never undo each other's amendments.
"""

from contextlib import suppress
from dataclasses import replace
from typing import Any

from kvorum.codecs import JSON, decode_value
from kvorum.errors import IndexRequired
from kvorum.patterns.collection.definitions import Definition, Source
from kvorum.patterns.collection.indexes import IndexedValue, field_of, values_of
from kvorum.patterns.collection.model_fields import plain
from kvorum.patterns.collection.rules import Rule, Value, entry_set
from kvorum.patterns.collection.values import PLAIN
from kvorum.patterns.shared.recurrence import occurs_again


def for_model(rules: list[Rule]) -> dict[Rule, Definition]:
    """The definitions that lack aliases, defaults or types. The records must confirm them."""
    complete = (rule for rule in rules if rule.stored.complete)
    return {rule: new for rule in complete if (new := _with_model(rule)) != rule.stored}


def _with_model(rule: Rule) -> Definition:
    own, stored = rule.own, rule.stored
    if not (own and own.json) or stored.codec or not rule.given.encodes_like(stored):
        return stored
    if not (rule.is_defined or own.fields == stored.fields) or (stored.is_open and rule.may_differ):
        return stored
    each = zip(stored.types, own.types, strict=True)
    types = tuple(old or (None if new in PLAIN else new) for old, new in each)
    fields = zip(stored.sources, own.json, own.fields or (), stored.types, strict=True)
    sources = tuple(
        _with_field(old, new, name, has_model=bool(rule.model))._replace(
            is_lenient=old.is_lenient if kind else new.is_lenient
        )
        for old, new, name, kind in fields
    )
    return replace(stored, json=sources, unproven=None, types=types, omits_floats=False)


def _with_field(old: Source, new: Source, name: str, *, has_model: bool) -> Source:
    if old.key == name != new.key and old.other_key is None:
        old = old._replace(key=new.key, other_key=new.other_key)
    if old.key != new.key or not old.lacks_default_of(new):
        return old
    if not old.default_values:
        return old._replace(defaults=new.defaults)
    return old.required() if has_model else old  # Two models would read it differently.


def for_write(
    rule: Rule, stored: Definition, value: Value, entries: list[IndexedValue]
) -> Definition | None:
    """Return the definition that the catalog must have before this record is written, if any."""
    if not (rule.is_owner and stored.json) or value.codec is JSON:
        return None
    if rule.may_differ and not _is_in_json(rule, value, entries):
        return replace(stored, fields=rule.given.fields, json=None, codec=value.codec.name)
    for at, field in enumerate(rule.model):
        if field.has_validator and not stored.json[at].is_required and _fills(rule, at, value):
            sources = (*stored.json[:at], stored.json[at].required(), *stored.json[at + 1 :])
            return replace(stored, json=sources)
    return None


def _is_in_json(rule: Rule, value: Value, entries: list[IndexedValue]) -> bool:
    """Whether a writer without the type of this program would compute the same entries."""
    with suppress(IndexRequired):
        as_json = Value(value.key, value.data, JSON)
        return entry_set(rule.follower.index_entries(as_json)) == entry_set(entries)
    return False


def _fills(rule: Rule, at: int, value: Value) -> bool:
    """Whether a validator gives a field another value than its default, if the key is absent.

    If this record has the key, the model reads a copy without it. This is tried once for a rule.
    """
    own = rule.own.json if rule.own else None
    if own is None or own[at].is_required:
        return own is not None
    source, document = own[at], value.document
    if source.is_in(document):
        if at in rule.probed or source.key not in document:
            return False
        rule.probed.add(at)
        document = {key: one for key, one in document.items() if key != source.key}

    def read_field() -> Any:
        record = decode_value(JSON.encode(document), value.codec, value.key)
        return field_of(record, (rule.given.fields or ())[at])

    try:
        read = read_field()
    except Exception as error:
        if occurs_again(error, read_field):  # A validator can fail in any way without the key.
            return False
        rule.probed.discard(at)
        raise
    if rule.model[at].has_factory and not isinstance(read, list | set | frozenset):
        return False  # Each read would generate another value.
    default = field_of(document, source.key, source.defaults)
    return values_of([plain(read)]) != values_of([plain(default)])
