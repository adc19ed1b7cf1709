"""Detects protobuf fields that this version does not know.

protobuf silently keeps unknown fields and passes them on. This is not acceptable for the log: if a
node executed a command without a field that a newer version has added, its state would differ from
that of other nodes. Therefore, messages are checked for unknown fields, at any depth.

The complete check takes as long as all other work on a small message, but its duration does not
depend on the size of values. For small messages, `is_all_known` is called first, which is usually
sufficient.
"""

from functools import cache
from typing import NamedTuple

from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet


class _MessageFields(NamedTuple):
    """The fields of a message type that contain messages."""

    choices: tuple[tuple[str, frozenset[str]], ...]
    """The oneofs, with those of their fields that are messages."""
    single: tuple[str, ...]
    repeated: tuple[str, ...]


def is_all_known(message: Message, data: bytes) -> bool:
    """Whether the message, which was parsed from the data, has only known fields.

    Removes unknown fields, and compares the size of the remaining message with that of the data.
    The result can also be False if the data has a longer encoding than necessary: then parse the
    data again, and call has_unknown_fields.
    """
    message.DiscardUnknownFields()
    return message.ByteSize() == len(data)


def has_unknown_fields(message: Message) -> bool:
    """Whether the message, or a message inside it, has a field that this version does not know."""
    if len(UnknownFieldSet(message)):
        return True
    choices, single, repeated = _message_fields(type(message))  # type: ignore[arg-type]  # a class is hashable
    for choice, names in choices:
        chosen = message.WhichOneof(choice)
        if chosen in names and has_unknown_fields(getattr(message, chosen)):
            return True
    for name in single:
        if message.HasField(name) and has_unknown_fields(getattr(message, name)):
            return True
    for name in repeated:
        for element in getattr(message, name):
            if has_unknown_fields(element):
                return True
    return False


@cache
def _message_fields(kind: type[Message]) -> _MessageFields:
    descriptor, empty = kind.DESCRIPTOR, kind()
    fields = [field for field in descriptor.fields if field.message_type is not None]
    repeated = tuple(
        field.name for field in fields if not isinstance(getattr(empty, field.name), Message)
    )
    choices = tuple(
        (choice.name, names)
        for choice in descriptor.oneofs
        if (names := frozenset(field.name for field in choice.fields if field.message_type))
    )
    single = tuple(
        field.name
        for field in fields
        if field.containing_oneof is None and field.name not in repeated
    )
    return _MessageFields(choices, single, repeated)
