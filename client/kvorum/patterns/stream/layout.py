"""The keys of a stream, and the IDs of its entries.

stream:NAME:{HASH}:NUMBER   an entry
stream:NAME:{HASH}:owner    exists as long as a writer renews it
stream:NAME:{HASH}:state    the first and the last number, and the status. It has the TTL
"""

import re
from datetime import datetime
from hashlib import sha256
from typing import Any, Final, Literal, NamedTuple

from kvorum import keys
from kvorum.codecs import codec_of, decode_value, encode_key
from kvorum.entry import Entry
from kvorum.kv import KV

ROOT: Final = "stream:"
OWNER: Final = "owner"
STATE: Final = "state"
ONLY_OF_WRITER: Final = b"writer"
"""The metadata of the state while all entries are from the writer."""

type Status = Literal["open", "writing", "ended", "failed"]

_JSON: Final = codec_of("json")
_DIGITS: Final = 19
_ID: Final = re.compile("([1-9][0-9]{0,18})-([0-9]{1,19})-([1-9][0-9]{0,17})")


def in_key(name: str) -> str:
    """Return the name as a part of a key. An empty hash tag would disable the one that follows."""
    return keys.escape(name).replace("{}", "%7B}")


def prefix_of(name: str) -> str:
    """The hash tag keeps the keys in one partition. A tag in the name comes first, and wins."""
    part = in_key(name)
    return f"{ROOT}{part}:{{{sha256(encode_key(part)).hexdigest()[:8]}}}:"


def entry_key(prefix: str, number: int) -> str:
    return f"{prefix}{number:0{_DIGITS}}"


def number_of(key: str) -> int | None:
    """Return the number of an entry; None for the other keys of a stream."""
    return int(key[-_DIGITS:]) if key[-1].isdigit() else None


def fields_of(state: Entry[bytes]) -> dict[str, Any]:
    fields: dict[str, Any] = decode_value(state.value, _JSON, state.key)
    return fields


def numbers_of(state: Entry[bytes]) -> range:
    """Return the numbers of the stored entries."""
    fields = fields_of(state)
    return range(fields["first"], fields["last"] + 1)


async def read_state(
    kv: KV, prefix: str, timeout: float | None = None
) -> tuple[Entry[bytes] | None, Status, int]:
    """Return the state, the status and their revision. A stream without a state counts as open."""
    owner, key = prefix + OWNER, prefix + STATE
    page = await kv.list(start=owner, end=key + "\0", type="bytes", timeout=timeout)
    found = {record.key: record for record in page}
    status: Status = fields_of(found[key])["status"] if key in found else "open"
    if status == "writing" and owner not in found:
        status = "failed"
    return found.get(key), status, page.revision


class Position(NamedTuple):
    """The parts of an ID. The commit tells apart the entries of streams with the same name."""

    revision: int
    time_ms: int
    """A store that returns to snapshots of its volumes uses revisions again, but at later times."""
    number: int

    @classmethod
    def of(cls, revision: int, at: datetime, number: int) -> Position:
        return cls(revision, round(at.timestamp() * 1000), number)

    @classmethod
    def of_record(cls, record: Entry[bytes], number: int) -> Position:
        return cls(record.revision, round(record.updated_at.timestamp() * 1000), number)

    @classmethod
    def parse(cls, id: str) -> Position | None:
        found = _ID.fullmatch(id)
        return None if found is None else cls(*map(int, found.groups()))

    def __str__(self) -> str:
        return f"{self.revision}-{self.time_ms}-{self.number}"
