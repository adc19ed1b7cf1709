"""Saves the session of a request of Django or Flask without undoing what other requests have done.

Both frameworks read the whole session, and write the whole session at the end of the request.

Rules of this file:

- A session that was deleted is not written again.
- Only the fields that the request has changed are stored. If two requests set a field, the last
  one wins.
- A field that another request has removed or set to None stays so, because this may be a logout.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from kvorum.entry import Entry
from kvorum.integrations.cache_store import CacheStore

_ABSENT: Final = object()


class LoadedSession:
    """A session as one request has read it. `dump` and `load` are those of its cache."""

    def __init__(
        self,
        store: CacheStore,
        key: str,
        entry: Entry[bytes],
        dump: Callable[[Any], bytes],
        load: Callable[[bytes], Any],
    ) -> None:
        self.store: Final = store
        self.key: Final = key
        self._seen, self._revision = entry.value, entry.revision
        self._dump, self._load = dump, load

    def save(self, fields: Mapping[str, Any], ttl: float | None) -> bool:
        """Store the changes of the request, and return whether the session still exists.

        This needs one round trip, or three if another request has changed the session.
        """
        encoded = self._dump(fields)
        if encoded == self._seen:
            return self.store.touch(self.key, ttl)
        revision = self.store.update(
            self.key, encoded, ttl, self._revision, lambda now: self._dump(self.merge(fields, now))
        )
        if revision is None:
            return False
        self._seen, self._revision = encoded, revision
        return True

    def merge(self, fields: Mapping[str, Any], stored: bytes | None) -> dict[str, Any]:
        """Apply the changes of the request to the stored session. None means that it has ended."""
        seen = self._load(self._seen)
        merged = {} if stored is None else dict(self._load(stored))
        for name in seen.keys() - fields.keys():
            merged.pop(name, None)
        for name, value in fields.items():
            old = seen.get(name, _ABSENT)
            is_withdrawn = seen.get(name) is not None and merged.get(name) is None
            if not is_withdrawn and not self._is_same(old, value):
                merged[name] = value
        return merged

    def _is_same(self, old: Any, new: Any) -> bool:
        """Equal objects can have different pickles, and objects without `__eq__` equal ones."""
        if type(old) is not type(new):
            return False
        with suppress(ValueError):  # The comparison of two arrays has no truth value.
            if old == new:
                return True
        return self._dump(old) == self._dump(new)
