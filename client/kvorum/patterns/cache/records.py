"""The records of a cache, and the rules that keep outdated values out of them.

    cache:NAME:e:KEY    an entry: the value, with `Metadata`
    cache:NAME:f:KEY    null. An entry that can become stale is fresh while this record exists
    cache:NAME:t:TAG    null. The revision of this record is the generation of the tag, 0 if absent
    cache:NAME:l:KEY    null, which protects it from eviction. A lease: a caller is computing the
                        value. Its metadata is a random token

KEY and TAG are escaped. In the records of a variant, `HASH:VARIANT` replaces KEY. reader.py
and writer.py follow these rules:

- To invalidate a tag, its record is written again, which changes its generation. An entry is valid
  if the generation of each of its tags is the captured one, or 0.
- After an export and an import, the records have new revisions, and that of a tag can be the
  captured one by chance. Therefore the record of the tag must also be older than the capture.
- The generations are captured when the lease is acquired, before the computation begins. The value
  is stored only if the lease and the generations have not changed. `set` and `delete` remove the
  lease. Therefore a value that was computed before one of these writes is never stored after it.
- An entry inherits the tags of the entries that its computation has used, with the generations
  that they had then. These tags can belong to other caches, namespaces and partitions.
- A cached function never replaces the entry of another call, such as that of another release. It
  stores a *variant*, whose key contains the *origin* of this main entry. Only a computation that
  replaces the main entry passes its origin on. Whoever deletes or sets the main entry therefore
  makes all variants unreachable, without knowing of them.
- `get` cannot tell which of several variants is meant. If the program has chosen the key, and can
  thus read it with `get`, the first variant therefore replaces the main entry with one that has
  only the origin. Until this expires, all calls have variants, and the key is a miss for `get`.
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
  An entry of format 1 inherits no tags, so it never replaces a computation.
- The store decides what has expired: a record that is absent.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from hashlib import sha256
from typing import Any, Final, NamedTuple

from kvorum.codecs import Codec
from kvorum.durations import to_seconds
from kvorum.entry import Entry
from kvorum.kv import KV
from kvorum.patterns.cache.metadata import Place, Tag, check_tags, record_key
from kvorum.patterns.near_cache import NearCache
from kvorum.patterns.shared.arguments import Id, check_id
from kvorum.patterns.shared.single_flight import note_inputs, running_flight
from kvorum.toolkit import known_evicts
from kvorum.toolkit._inner import location_of

REMEMBERED_KEYS: Final = 10_000
"""For how many keys a cache remembers the other records that it has to read, and for how many tags
that they have a record."""

MIN_TAG_SECONDS: Final = 86_400
"""For how long every program keeps an invalidation at least."""

_REMEMBERED_PLACES: Final = 1000


class Generation(NamedTuple):
    """The state of the record of a tag."""

    revision: int = 0
    written_at: datetime | None = None

    @classmethod
    def of(cls, record: Entry[Any] | None) -> Generation:
        return cls() if record is None else cls(record.revision, record.updated_at)


class Slot(NamedTuple):
    """The main entry of a key, or one of its variants."""

    key: str
    variant: str = ""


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
    call: str | None = None
    """The digest that tells a call of a cached function from others with the same key."""
    has_default_key: bool = False

    def variant(self, origin: str) -> Slot:
        """The slot of this call beside a main entry of another one."""
        return Slot(self.key, _hash(ascii((origin, self.call, sorted(self.tags)))))

    def __str__(self) -> str:
        return repr(self.key)


class Encoded(NamedTuple):
    """The value of an entry."""

    data: bytes
    notes: bytes = b""
    """A line of JSON that follows the data. See result_types.py."""
    has_models: bool = False


class Records:
    """Where the records of one cache are, and how long they live."""

    def __init__(self, kv: KV, name: str, max_ttl_ms: int, near: NearCache | None) -> None:
        self.kv = kv
        self.name = name
        self.prefix = f"cache:{name}:"
        self.near = near
        """Its copies can be of different revisions. After every other call for a key, the copies of
        its records are forgotten, because they can be older than what the call saw. A current copy
        of an entry with tags of other caches stays, because it sends each call to the store."""
        self._max_ttl_seconds = to_seconds(max_ttl_ms)
        self._stores: dict[Place, KV] = {}

    def entry_key(self, slot: Slot) -> str:
        return self._key("e", slot)

    def fresh_key(self, slot: Slot, *, is_appended: bool = False) -> str:
        """The record for freshness. An entry with appended metadata has another one."""
        return self._key("f:" if is_appended else "f", slot)

    def lease_key(self, slot: Slot) -> str:
        return self._key("l", slot)

    def variants_prefix(self, key: str, kind: str = "e") -> str:
        return f"{self.prefix}{kind}:{_hash(key)}:"

    def _key(self, kind: str, slot: Slot) -> str:
        if slot.variant:
            return self.variants_prefix(slot.key, kind) + slot.variant
        return record_key(self.name, kind, slot.key)

    def store(self, place: Place | None) -> KV:
        """The store with the tags of a place."""
        if place is None:
            return self.kv
        if (kv := self._stores.get(place)) is None:
            kv = self.kv.namespace(place.namespace)
            kv = kv.partition(bytes.fromhex(place.partition)) if place.partition else kv
            if len(self._stores) >= _REMEMBERED_PLACES:
                self._stores.clear()
            self._stores[place] = kv
        return kv

    def lose(self, place: Place | None) -> None:
        """Forget a store, because it would not find a namespace that is created again."""
        if place is not None:
            self._stores.pop(place, None)

    def tags(self, given: Iterable[Id]) -> tuple[Tag, ...]:
        return tuple([Tag(self.name, text) for text in check_tags(given)])

    def tag_seconds(self) -> float:
        """The TTL of the record of a tag. With eviction, no entry relies on a minimum."""
        return max(self._max_ttl_seconds, 0 if known_evicts(self.kv) else MIN_TAG_SECONDS)

    def evicts(self, place: Place | None = None) -> bool:
        """Whether the namespace may evict keys.

        The client knows this after its first call. Until then, True is the safe answer.
        """
        return known_evicts(self.store(place)) is not False

    def forget(self, slot: Slot | None, tags: Iterable[Tag] = ()) -> None:
        """Forget the copies of the records of a slot, of its main entry and of tags."""
        if (near := self.near) is None:
            return
        for tag in tags:
            if tag.cache == self.name and tag.place is None:
                near.forget(tag.key)
        for one in () if slot is None else {slot, Slot(slot.key)}:
            for kind in ("e", "f", "f:"):
                near.forget(self._key(kind, one))

    def bequeath(self, generations: Iterable[tuple[Tag, Generation | None]]) -> None:
        """Let the computation that runs the caller inherit tags. None is an unknown generation."""
        if running_flight() is not None:
            store, here = self._location()
            note_inputs(
                {(store, Tag(*tag[:2], tag.place or here)): one for tag, one in generations}
            )

    def inherited(
        self, inputs: Mapping[Any, Any], *, is_partitioned: bool
    ) -> dict[Tag, Generation | None] | None:
        """The tags among the inputs of a computation. None if one is in another store."""
        own, here = self._location()
        tags: dict[Tag, Generation | None] = {}
        for (store, tag), generation in inputs.items():
            if store != own:
                return None
            is_apart = is_partitioned and _hash_tag(tag.cache) != _hash_tag(self.name)
            tags[tag if tag.place != here or is_apart else Tag(*tag[:2])] = generation
        return tags

    def _location(self) -> tuple[object, Place]:
        store, namespace, partition = location_of(self.kv)
        return store, Place(namespace, (partition or b"").hex())


def check_key(key: Id) -> str:
    return check_id("a key", key)


def _hash(text: str) -> str:
    return sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:32]


def _hash_tag(name: str) -> str:
    return name.partition("{")[2].partition("}")[0]
