"""Converts keys and values between Python objects and bytes.

The store keeps bytes. The type of a value says how they are encoded:

    "json"       any JSON value as compact UTF-8, without NaN and infinity   (the default)
    "text"       str as UTF-8
    "bytes"      bytes without conversion
    "msgpack"    MessagePack: JSON values, bytes, and datetimes with a time zone
    a class      a dataclass, or a pydantic or msgspec model, as JSON that a read validates
    list[User]   the same for lists, dicts and unions, and for times, UUIDs and Decimals
    a `Codec`    functions of the program

Errors name the key, but never contain the value. They also do not chain an exception of the codec,
because its message can contain the value.

Keys are UTF-8 with surrogateescape, like in `os.fsencode`. Every key of bytes therefore has exactly
one str, which is encoded to the same bytes again.

codecs.py has the code. value_models.py converts the models of pydantic and msgspec.
shapes.py describes their fields, with one reader for each library. annotations.py finds the types
in an annotation, and equality.py compares a value with what was read back.
"""

from kvorum.codecs.annotations import is_json_type
from kvorum.codecs.codecs import (
    BYTES,
    JSON,
    TEXT,
    Codec,
    Key,
    ModelCodec,
    Names,
    Typed,
    ValueType,
    codec_of,
    decode_entry,
    decode_key,
    decode_page,
    decode_value,
    encode_bound,
    encode_key,
    encode_value,
    is_model,
    model_codec,
)
from kvorum.codecs.equality import is_exact_copy
from kvorum.codecs.shapes import Member, Shape
from kvorum.codecs.value_models import shape_of

__all__ = [
    "BYTES",
    "JSON",
    "TEXT",
    "Codec",
    "Key",
    "Member",
    "ModelCodec",
    "Names",
    "Shape",
    "Typed",
    "ValueType",
    "codec_of",
    "decode_entry",
    "decode_key",
    "decode_page",
    "decode_value",
    "encode_bound",
    "encode_key",
    "encode_value",
    "is_exact_copy",
    "is_json_type",
    "is_model",
    "model_codec",
    "shape_of",
]
