"""Lets a model validate new values of its fields, such as the data of a PATCH request.

The values are put into the JSON of the record, which the model then reads. A model ignores unknown
keys, so this file refuses them.
"""

from collections.abc import Mapping
from typing import Any, cast

from kvorum.codecs import JSON, ModelCodec, Shape, codec_of, encode_value, shape_of
from kvorum.errors import InvalidArgument
from kvorum.patterns.collection.indexes import field_of
from kvorum.patterns.collection.model_fields import field_in


def patched(record: Any, fields: Mapping[Any, Any], key: str) -> Any:
    """Return a copy of a model with the validated values. Raises `InvalidArgument`."""
    kind, document = record.__class__, JSON.decode(encode_value(record, JSON, key))
    shape, declared = shape_of(kind) or Shape(), list[str]()
    for name in sorted(fields, key=str):  # An object comes before its fields.
        field = field_in(shape, str(name))
        try:
            if field.exists and field.key:
                document = _with(document, field.key, fields[name], may_add=True)
                declared.append(str(name))
            else:  # It can be an alias.
                document = _with(document, str(name), fields[name], may_add=False)
        except KeyError:
            raise InvalidArgument(
                f"{kind.__name__} does not accept these fields or their values: {name}"
            ) from None
    after = cast("ModelCodec[Any]", codec_of(kind)).validate(document, key)
    for name in declared:  # It can belong to another class of a union.
        field_of(after, name, must_exist=True)
    return after


def _with(document: Any, path: str, value: Any, *, may_add: bool) -> dict[str, Any]:
    if not isinstance(document, Mapping):
        raise KeyError(path)
    head, _, rest = path.partition(".")
    if path in document or (may_add and not rest):
        return {**document, path: value}
    inner = {} if document[head] is None else document[head]
    return {**document, head: _with(inner, rest, value, may_add=may_add)}
