"""The records of a cache, and the rules that keep outdated values out of them.

    cache:NAME:e:KEY    an entry: the value, with `Metadata`
    cache:NAME:f:KEY    null. An entry that can become stale is fresh while this record exists
    cache:NAME:t:TAG    null. The revision of this record is the generation of the tag, 0 if absent
    cache:NAME:l:KEY    null, which protects it from eviction. A lease: a caller is computing the
                        value. Its metadata is a random token

KEY and TAG are escaped. reader.py and writer.py follow these rules:

- To invalidate a tag, its record is written again, which changes its generation. An entry is valid
  if the generation of each of its tags is the captured one, or 0.
- After an export and an import, the records have new revisions, and that of a tag can be the
  captured one by chance. Therefore the record of the tag must also be older than the capture.
- The generations are captured when the lease is acquired, before the computation begins. The value
  is stored only if the lease and the generations have not changed. `set` and `delete` remove the
  lease. Therefore a value that was computed before one of these writes is never stored after it.
- An entry inherits the tags of the entries that its computation has used, with the generations
  that they had then. These tags can belong to other caches.
- `clear` deletes the leases before the entries. A computation that began before it therefore either
  loses its lease, or has stored an entry that `clear` still finds.
- The record of a tag lives at least a day, whatever `max_ttl` its writer has. If a tag has no
  record, it was therefore not invalidated during an entry or a lease that lives at most a day.
- For a longer entry or lease, and in an evicting namespace, a missing record proves nothing. The
  records of the tags are then created before a generation is captured, and the entry is invalid as
  soon as one of them is gone. Each such entry renews the TTLs of these records.
- Versions up to 0.5.0 have stored long entries without these records, with the generation 0. They
  required the same `max_ttl` in all programs, so such an entry is valid within that of its reader.
- An entry is not valid for a caller that names a tag which the entry has not captured.
- All versions use the same keys, so that each reaches the entries of the others when it deletes.
  An entry of format 1 inherits no tags, so it never replaces a computation. An entry that a reader
  of format 1 would misjudge has the tag `FENCE`, with a generation that its record never has.
- The store decides what has expired: a record that is absent.
"""

import json
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final, NamedTuple

from kvorum import keys, limits
from kvorum.codecs import Codec
from kvorum.durations import to_seconds
from kvorum.entry import Entry
from kvorum.errors import InvalidArgument, LimitExceeded
from kvorum.kv import KV
from kvorum.patterns.near_cache import NearCache
from kvorum.patterns.shared.arguments import Id, check_id
from kvorum.patterns.shared.single_flight import note_inputs, running_flight
from kvorum.toolkit import known_evicts, store_identity

FORMAT: Final = 2
FENCE: Final = "kvorum-format"
_FENCE_GENERATION: Final = -1

REMEMBERED_KEYS: Final = 10_000
"""For how many keys a cache remembers the other records that it has to read, and for how many tags
that they have a record."""

MIN_TAG_SECONDS: Final = 86_400
"""For how long every program keeps an invalidation at least."""

_SHORT_CHARACTERS: Final = 100
"""The length of a tag that always fits into the metadata, and of a key in an error message."""


class Tag(NamedTuple):
    """A tag of any cache."""

    cache: str
    text: str

    @property
    def key(self) -> str:
        return keys.below(f"cache:{self.cache}:t:", self.text)


class Generation(NamedTuple):
    """The state of the record of a tag."""

    revision: int = 0
    written_at: datetime | None = None

    @classmethod
    def of(cls, record: Entry[Any] | None) -> Generation:
        return cls() if record is None else cls(record.revision, record.updated_at)


class Call(NamedTuple):
    """What tells a call of a cached function from others that have the same key."""

    digest: str
    has_details: bool = False
    """Whether the arguments have data that the key lacks."""


@dataclass(slots=True, eq=False)
class Plan:
    """Which entry a call accepts, and how it stores a value."""

    key: str
    tags: tuple[Tag, ...]
    ttl_ms: int
    """How long the value is fresh."""
    stale_ms: int
    """How long the value can still be returned after that."""
    codec: Codec[Any]
    call: Call | None = None

    def __str__(self) -> str:
        return repr(self.key)


class Encoded(NamedTuple):
    """The value of an entry."""

    data: bytes
    notes: bytes = b""
    """A line of JSON that follows the data. See result_types.py."""
    has_models: bool = False


class Metadata(NamedTuple):
    """The metadata of an entry. docs/patterns/protocol.md has its JSON."""

    captured: Mapping[Tag, int]
    """The generation of each tag when the computation used it."""
    turns_stale: bool = False
    captured_at_ms: int | None = None
    """No captured record is newer than this log time. Absent if no tag had a record, or if there
    was no room for it."""
    call: str | None = None
    """The digest of the call of a cached function that has computed the value."""
    notes_bytes: int = 0
    has_models: bool = False
    """Whether `set` has stored models with a type that reads them as dicts."""
    has_foreign_tags: bool = False
    is_fenced: bool = False
    """Only writers set it."""
    format: int = FORMAT

    def encode(self, cache: str) -> bytes:
        """The result can exceed `limits.MAX_METADATA_BYTES`."""
        caches: dict[str, dict[str, int]] = {cache: {}}
        for tag, generation in self.captured.items():
            caches.setdefault(tag.cache, {})[tag.text] = generation
        if self.is_fenced:
            caches[cache][FENCE] = _FENCE_GENERATION
        fields = {
            "v": self.format,
            "tags": caches.pop(cache),
            "caches": caches,
            "stale": self.turns_stale,
            "at": self.captured_at_ms,
            "call": self.call,
            "notes": self.notes_bytes,
            "models": self.has_models,
        }
        encoded = _compact({name: value for name, value in fields.items() if value})
        if self.captured_at_ms is not None and len(encoded) > limits.MAX_METADATA_BYTES:
            return self._replace(captured_at_ms=None).encode(cache)
        return encoded


@lru_cache(maxsize=256)
def decode_metadata(encoded: bytes, cache: str) -> Metadata | None:
    """Return None if the metadata is damaged."""
    try:
        fields = json.loads(encoded) if encoded else {}
        caches = {**fields.get("caches", {}), cache: fields.get("tags") or {}}
        captured = {
            Tag(name, text): generation
            for name, tags in caches.items()
            for text, generation in tags.items()
            if generation != _FENCE_GENERATION
        }
        return Metadata(
            captured,
            turns_stale=bool(fields.get("stale")),
            captured_at_ms=None if fields.get("at") is None else int(fields["at"]),
            call=fields.get("call"),
            notes_bytes=int(fields.get("notes", 0)),
            has_models=bool(fields.get("models")),
            has_foreign_tags=len(caches) > 1,
            format=int(fields.get("v", 1)),
        )
    except ValueError, TypeError, AttributeError, OverflowError, RecursionError:
        return None


class Records:
    """Where the records of one cache are, and how long they live."""

    def __init__(self, kv: KV, name: str, max_ttl_ms: int, near: NearCache | None) -> None:
        self.kv = kv
        self.name = name
        self.near = near
        """Its copies can be of different revisions. After every other call for a key, the copies of
        its records are forgotten, because they can be older than what the call saw. A current copy
        of an entry with tags of other caches stays, because it sends each call to the store."""
        self._max_ttl_seconds = to_seconds(max_ttl_ms)

    def entry_key(self, key: str) -> str:
        return keys.below(f"cache:{self.name}:e:", key)

    def fresh_key(self, key: str) -> str:
        return keys.below(f"cache:{self.name}:f:", key)

    def lease_key(self, key: str) -> str:
        return keys.below(f"cache:{self.name}:l:", key)

    def tags(self, given: Iterable[Id]) -> tuple[Tag, ...]:
        return tuple(Tag(self.name, text) for text in check_tags(given))

    def tag_seconds(self) -> float:
        """The TTL of the record of a tag. With eviction, no entry relies on a minimum."""
        return max(self._max_ttl_seconds, 0 if known_evicts(self.kv) else MIN_TAG_SECONDS)

    def evicts(self) -> bool:
        """Whether the namespace may evict keys.

        The client knows this after its first call. Until then, True is the safe answer.
        """
        return known_evicts(self.kv) is not False

    def forget(self, key: str | None, tags: Iterable[Tag] = ()) -> None:
        """Forget the copies of the records of a key and of tags."""
        if self.near is not None:
            for tag in tags:
                if tag.cache == self.name:
                    self.near.forget(tag.key)
            if key is not None:
                self.near.forget(self.entry_key(key))
                self.near.forget(self.fresh_key(key))

    def bequeath(self, generations: Iterable[tuple[Tag, Generation | None]]) -> None:
        """Let the computation that runs the caller inherit tags. None is an unknown generation."""
        if running_flight() is not None:
            store = store_identity(self.kv)
            note_inputs({(store, tag): generation for tag, generation in generations})

    def inherited(self, inputs: Mapping[Any, Any]) -> dict[Tag, Generation | None] | None:
        """The tags among the inputs of a computation. None if one is in another store."""
        own: Hashable = store_identity(self.kv)
        tags = {tag: generation for (store, tag), generation in inputs.items() if store == own}
        return tags if len(tags) == len(inputs) else None


def check_key(key: Id) -> str:
    return check_id("a key", key)


def check_tags(tags: Iterable[Id]) -> tuple[str, ...]:
    """Return each tag once. Raise `InvalidArgument` if `tags` is not an iterable of ids."""
    if isinstance(tags, str | bytes) or not isinstance(tags, Iterable):
        raise InvalidArgument(f"tags must be a list: pass [{tags!r}], not {tags!r}")
    return tuple(dict.fromkeys(map(_shortened, tags)))


def check_size(key: str, tags: Collection[Tag]) -> None:
    """Raise `LimitExceeded` if the metadata of an entry could become too large for these tags."""
    if len(tags) <= 1:  # A single tag is shortened until it fits.
        return
    if (size := _metadata_size(tag.text for tag in tags)) > limits.MAX_METADATA_BYTES:
        raise LimitExceeded(
            f"the tags of {key[:_SHORT_CHARACTERS]!r} take {size:,} bytes; at most "
            f"{limits.MAX_METADATA_BYTES:,} are allowed: use fewer or shorter tags",
            limit="MAX_METADATA_BYTES",
            maximum=limits.MAX_METADATA_BYTES,
            actual=size,
        )


def _shortened(given: Id) -> str:
    """The tag, or its hash if the tag alone is too large for the metadata."""
    tag = check_id("a tag", given)
    if len(tag) <= _SHORT_CHARACTERS or _metadata_size([tag]) <= limits.MAX_METADATA_BYTES:
        return tag
    return sha256(tag.encode("utf-8", "surrogatepass")).hexdigest()


def _metadata_size(tags: Iterable[str]) -> int:
    """The size that these tags may need. Real generations are shorter, and leave room for "v"."""
    return len(_compact({"tags": dict.fromkeys(tags, limits.MAX_INTEGER), "stale": True}))


def _compact(fields: Mapping[str, object]) -> bytes:
    return json.dumps(fields, separators=(",", ":")).encode()
