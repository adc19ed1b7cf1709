"""Stores the values that a `default_factory` gives to the indexed fields of older records.

A factory can return another value for each read. An index entry is right only if the record
contains its value.
"""

from contextlib import suppress
from typing import Any

from kvorum.codecs import Codec, ModelCodec, decode_value, shape_of
from kvorum.entry import Entry
from kvorum.errors import DecodeError, InvalidArgument
from kvorum.patterns.collection.indexes import Index, Schema, field_of, values_of
from kvorum.patterns.collection.model_fields import field_in
from kvorum.patterns.collection.rules import Value
from kvorum.patterns.collection.updates import Update


def with_generated_fields(schema: Schema, entry: Entry[bytes], codec: Codec[Any]) -> bytes:
    """Return the stored bytes, or those of an update if an index reads a generated value."""
    if isinstance(codec, ModelCodec):
        with suppress(DecodeError, InvalidArgument):  # The computation of the entries reports it.
            value, indexes = Value(entry.key, entry.value, codec), schema.indexes.values()
            again = decode_value(entry.value, codec, entry.key)
            # No declaration says which fields a function or a property reads.
            varies = ([*one.values(value.decoded)] != [*one.values(again)] for one in indexes)
            if any(varies) or any(_lacks_field(one, value) for one in indexes):
                update = Update(entry.key, entry.value, codec)
                return update.to(update.before).data
    return entry.value


def _lacks_field(index: Index, value: Value) -> bool:
    """This also finds a factory such as `date.today`, whose result rarely changes."""
    if shape := shape_of(value.decoded.__class__):
        for path in index.fields or ():
            if (field := field_in(shape, path)).has_factory and field.key:
                stored = values_of([field_of(value.document, field.key, field.defaults)])
                if len(stored) < len(values_of([field_of(value.decoded, path)])):
                    return True
    return False
