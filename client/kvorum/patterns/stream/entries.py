"""`StreamEntry`: an entry of a stream, with its ID."""

from copy import copy
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from kvorum.codecs import Codec, decode_value
from kvorum.entry import Entry
from kvorum.errors import DecodeError
from kvorum.patterns.stream.layout import Position


@dataclass(frozen=True, slots=True)
class StreamEntry[T]:
    """An entry of a stream."""

    id: str
    """Short ASCII text. Pass it to `Stream.read` to continue after this entry."""
    value: T
    """If the entry does not have the type of the stream, this attribute raises `DecodeError`. The
    other entries can still be read."""
    at: datetime
    """When it was appended, by the clock of the store."""


class _UndecodableEntry(StreamEntry[Any]):
    _error: DecodeError

    def __init__(self, id: str, at: datetime, error: DecodeError) -> None:
        for name, value in (("id", id), ("at", at), ("_error", error)):
            object.__setattr__(self, name, value)

    @property
    def value(self) -> Any:
        raise copy(self._error)

    def __repr__(self) -> str:
        return f"<StreamEntry {self.id} that cannot be decoded>"


def entry_of[T](record: Entry[bytes], position: Position, codec: Codec[T]) -> StreamEntry[T]:
    name = str(position)
    try:
        return StreamEntry(name, decode_value(record.value, codec, record.key), record.updated_at)
    except DecodeError as error:
        own = DecodeError(f"the entry {name}: {error}", key=record.key, type=codec.name)
        own.metadata = {**own.metadata, "id": name}
        return _UndecodableEntry(name, record.updated_at, own)
