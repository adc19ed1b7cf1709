"""Converts between messages and the JSON of etcd's API.

Fields have the names of the .proto file, and are left out if they have their default. Bytes are
base64, and 64-bit numbers are strings. Unknown fields are ignored.
"""

import json
import re
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from kvorum import limits
from kvorum._programs.etcd.errors import EtcdError, Known
from kvorum.errors import Code
from kvorumpb.etcd import etcd_pb2 as pb

_SPACE: Final = re.compile(r"\s*")
_BASE64: Final = re.compile(r"[A-Za-z0-9+/_-]*={0,2}")
_DECODER: Final = json.JSONDecoder()


def decode(body: bytes, kind: type[Message], *, most: int) -> list[Message]:
    """Parse up to `most` objects that follow each other. Raises EtcdError."""
    # Each value costs far more time and memory than its bytes. Base64 has none of these characters.
    if sum(map(body.count, b"{[,")) > limits.MAX_ETCD_JSON_VALUES:
        is_transaction = kind is pb.TxnRequest
        raise (Known.TOO_MANY_OPERATIONS if is_transaction else Known.REQUEST_TOO_LARGE).error()
    messages: list[Message] = []
    try:
        text = body.decode().strip()
        position = 0
        while position < len(text):
            if len(messages) == most:
                raise _malformed(f"the body has more objects than {most}")
            fields, position = _DECODER.raw_decode(text, position)
            _check(fields, kind.DESCRIPTOR)
            messages.append(json_format.ParseDict(fields, kind(), ignore_unknown_fields=True))
            if space := _SPACE.match(text, position):
                position = space.end()
    except (ValueError, TypeError, OverflowError, RecursionError, json_format.Error) as error:
        raise _malformed(str(error)[:200]) from None
    return messages


def encode(message: Message) -> bytes:
    return dump(json_format.MessageToDict(message, preserving_proto_field_name=True))


def dump(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _check(fields: object, kind: Any) -> None:
    """Refuse what the parser of protobuf would misread.

    It skips the characters that base64 lacks, which changes a key. It takes the default for an
    unknown name in an enum, which changes a comparison. It crashes on a surrogate in a field name.
    """
    descriptor: Descriptor = kind
    if not isinstance(fields, dict):
        raise _malformed(f"{descriptor.name} must be an object")
    if not all(map(str.isascii, fields)):
        raise _malformed("the names of fields must be ASCII")
    for field in descriptor.fields:
        for name in {field.name, field.json_name} & fields.keys():
            given = fields[name]
            for value in given if isinstance(given, list) else [given]:
                if field.type == FieldDescriptor.TYPE_MESSAGE and value is not None:
                    _check(value, field.message_type)
                elif field.type == FieldDescriptor.TYPE_BYTES and not _is_base64(value):
                    raise _malformed(f"{name} must be a string in base64")
                elif field.enum_type and isinstance(value, str) and not value.isdecimal():
                    known = [each.name for each in field.enum_type.values]
                    if value not in known:
                        raise _malformed(f"{name} must be one of {', '.join(known)}")


def _is_base64(value: object) -> bool:
    if not isinstance(value, str):
        return value is None
    return _BASE64.fullmatch(value.replace("\n", "").replace("\r", "")) is not None


def _malformed(reason: str) -> EtcdError:
    return EtcdError(Code.INVALID_ARGUMENT, f"kvorum: malformed request: {reason}")
