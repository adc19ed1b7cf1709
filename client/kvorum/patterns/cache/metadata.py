"""The metadata of an entry, and the tags in it. proto/patterns.md has its JSON.

Metadata that is too large for a record, or names tags in another place, is *appended* to the value.
The metadata of the record then has only its size.
"""

import json
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final, NamedTuple

from kvorum import keys, limits
from kvorum.entry import Entry
from kvorum.errors import InvalidArgument, LimitExceeded
from kvorum.patterns.shared.arguments import Id, check_id

FORMAT: Final = 2
ONLY_VARIANTS: Final = "*"
"""The `call` of a main entry that has no value. See records.py."""

_SHORT_CHARACTERS: Final = 100
"""The length of a tag that always fits into the metadata, and of a key in an error message."""
_DAMAGE: Final = (ValueError, TypeError, AttributeError, OverflowError, RecursionError)


@lru_cache(maxsize=256)
def record_key(cache: str, kind: str, text: str) -> str:
    """A call needs the keys of its records several times, and escaping them is slow."""
    return keys.below(f"cache:{cache}:{kind}:", text)


class Place(NamedTuple):
    """A namespace of the store, and the argument of `KV.partition` in hexadecimal, if any."""

    namespace: str
    partition: str = ""


class Tag(NamedTuple):
    """A tag of any cache."""

    cache: str
    text: str
    place: Place | None = None
    """None if one transaction can use both the tag and the entry."""

    @property
    def key(self) -> str:
        return record_key(self.cache, "t", self.text)

    @property
    def name(self) -> Name:
        return self.key if self.place is None else self


type Name = str | Tag
"""A record: its key, or a tag in another place."""


class Metadata(NamedTuple):
    """What decides for whom and for how long an entry is valid."""

    captured: Mapping[Tag, int]
    """The generation of each tag when the computation used it."""
    turns_stale: bool = False
    captured_at_ms: int | None = None
    """No captured record is newer than this log time. Absent if no tag had a record."""
    call: str | None = None
    """The digest of the call of a cached function that has computed the value."""
    origin: str | None = None
    """The origin of the entry that this one has replaced. See records.py."""
    notes_bytes: int = 0
    has_models: bool = False
    """Whether `set` has stored models with a type that reads them as dicts."""

    # Only decoded metadata has the following fields.
    format: int = FORMAT
    appended_bytes: int = 0
    has_foreign_tags: bool = False
    names: tuple[Name, ...] = ()
    """The record of each tag."""

    def encode(self, cache: str) -> tuple[bytes, bytes]:
        """Return the metadata of the record, and the bytes to append to its value."""
        caches: dict[tuple[Place | None, str], dict[str, int]] = {}
        for tag, generation in self.captured.items():
            caches.setdefault((tag.place, tag.cache), {})[tag.text] = generation
        fields = {
            "v": FORMAT,
            "tags": caches.pop((None, cache), None),
            "caches": {name: tags for (place, name), tags in caches.items() if not place},
            "places": [[*place, name, tags] for (place, name), tags in caches.items() if place],
            "stale": self.turns_stale,
            "at": self.captured_at_ms,
            "call": self.call,
            "origin": self.origin,
            "notes": self.notes_bytes,
            "models": self.has_models,
        }
        encoded = _compact({name: value for name, value in fields.items() if value})
        if len(encoded) <= limits.MAX_METADATA_BYTES and not fields["places"]:
            return encoded, b""
        return _compact({"appended": len(encoded)}), encoded


def only_variants(origin: str) -> bytes:
    """The metadata of a main entry that has no value. It is a miss also for clients that know
    nothing of calls: format 1 replaces no computation, and `get` finds no record for freshness."""
    return _compact({"v": 1, "stale": True, "call": ONLY_VARIANTS, "origin": origin})


def metadata_of(entry: Entry[bytes], cache: str) -> Metadata | None:
    """Return None if the metadata is damaged."""
    metadata = _decode_small(entry.metadata, cache)
    if metadata is None or not (size := metadata.appended_bytes):
        return metadata
    appended = _decode_large(entry.value[-size:], cache)
    return appended and appended._replace(appended_bytes=size)


def _decode(encoded: bytes, cache: str) -> Metadata | None:
    try:
        fields = json.loads(encoded) if encoded else {}
        caches = {**fields.get("caches", {}), cache: fields.get("tags") or {}}
        groups: list[Any] = [(None, name, tags) for name, tags in caches.items()]
        groups += [(Place(*place), name, tags) for *place, name, tags in fields.get("places", ())]
        captured = {
            Tag(name, text, place): generation
            for place, name, tags in groups
            for text, generation in tags.items()
            if generation >= 0  # In entries of 0.13.0, -1 marks a tag that stands for no data.
        }
        return Metadata(
            captured,
            turns_stale=bool(fields.get("stale")),
            captured_at_ms=None if fields.get("at") is None else int(fields["at"]),
            call=fields.get("call"),
            origin=fields.get("origin"),
            notes_bytes=int(fields.get("notes", 0)),
            has_models=bool(fields.get("models")),
            format=int(fields.get("v", 1)),
            appended_bytes=int(fields.get("appended", 0)),
            has_foreign_tags=len(groups) > 1,
            names=tuple(tag.name for tag in captured),
        )
    except _DAMAGE:
        return None


_decode_small: Final = lru_cache(maxsize=256)(_decode)
_decode_large: Final = lru_cache(maxsize=8)(_decode)


def check_tags(tags: Iterable[Id]) -> tuple[str, ...]:
    """Return each tag once. Raise `InvalidArgument` if `tags` is not an iterable of ids."""
    if type(tags) is tuple and not tags:
        return ()
    if isinstance(tags, str | bytes) or not isinstance(tags, Iterable):
        raise InvalidArgument(f"tags must be a list: pass [{tags!r}], not {tags!r}")
    return tuple(dict.fromkeys(map(_shortened, tags)))


def check_size(key: str, tags: Collection[Tag]) -> None:
    """Raise `LimitExceeded` if a call names too many tags. Inherited tags have no limit."""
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
