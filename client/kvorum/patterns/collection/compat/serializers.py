"""Fields that a serializer writes in its own format, and whose type 0.7.0 does not see.

A type in the catalog would refuse the JSON of such a field, such as a UUID without hyphens, which
0.7.0 accepts. The index therefore begins with a *deferred* type. Rules of this file:

- While the type is deferred, the index accepts what 0.7.0 accepts, with the same entries.
- Only a write that 0.7.0 refuses adds the type, and only as the first record.
"""

from dataclasses import replace

from kvorum.patterns.collection.definitions import Definition, Formats
from kvorum.patterns.collection.indexes import field_of, values_of
from kvorum.patterns.collection.rules import Rule, Value
from kvorum.patterns.collection.values import parts_of


def with_deferred_types(own: Definition) -> Definition:
    if not (own.json and own.formats.unseen):
        return own
    types = tuple(None if at in own.formats.unseen else kind for at, kind in enumerate(own.types))
    json = tuple(
        one.deferred() if at in own.formats.unseen else one for at, one in enumerate(own.json)
    )
    index = replace(own, types=types, json=json)
    return replace(index, is_wrapped=not index.is_known_to_060)


def without_unseen_types(rule: Rule) -> Rule:
    """Without the catalog, accept the JSON and refuse the values of the model, as 0.7.0 does."""
    if rule.stored is not rule.own or not rule.stored.formats.unseen:
        return rule
    index = replace(with_deferred_types(rule.stored), formats=Formats())
    return Rule(rule.schema, rule.name, index, index)


def with_types_for(rule: Rule, value: Value) -> Definition | None:
    """The stored definition with the types of the model, if this write may add them."""
    own, stored = rule.own, rule.stored
    if not (own and stored.json and rule.has_deferred_type):
        return None
    values = values_of([field_of(value.document, one.key, one.defaults) for one in stored.json])
    has_float = any(isinstance(part, float) for one in values for part in parts_of(one))
    # Version 0.7.0 refuses floats and unseen types. With a codec, it refuses all later values.
    if not (has_float or (values and own.formats.unseen) or own.codec):
        return None
    return replace(
        stored,
        types=tuple(a or b for a, b in zip(stored.types, own.types, strict=True)),
        json=own.json or tuple(one._replace(is_lenient=False) for one in stored.json),
        is_wrapped=own.is_wrapped,
    )
