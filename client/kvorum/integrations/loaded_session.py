"""Saves the session of a request of Django or Flask without undoing a logout.

Both frameworks read the whole session, and write the whole session at the end of the request.

Rules of this file:

- A session that was deleted is not written again. A new key gets no part of it either, and no
  added field, unless the request has replaced all fields, like a login after `clear`.
- A request that has changed nothing stores nothing.
- Two concurrent requests may add different fields. Other changes are not mixed, because a field
  such as `role` or `verified` belongs to the user that its request has seen. The last request wins.
- A request that withdraws a field wins even if it ends first, because this may be a logout. To
  withdraw a field is to remove it, or to set it to None or False.
- If each request withdraws another field, either can be a logout, so both fields stay withdrawn.
  The requests may also add the same fields, like two logins. After any other change, the session
  becomes empty, because a withdrawal without the change that belongs to it could give rights.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from kvorum.entry import Entry
from kvorum.integrations.cache_store import CacheStore

_MESSAGES: Final = ("_flashes", "_messages")
"""Flask and Django remove these fields when a page shows them, which is no logout."""
_PERMANENT: Final = "_permanent"
"""Flask-Session keeps this field when a session is cleared."""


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
        """Return what to store in place of the stored session. None means that it has ended."""
        seen = self._load(self._seen)
        if stored is None:
            continued = (seen.keys() & fields.keys()) - {_PERMANENT}
            return {} if any(_is_set(seen[name]) for name in continued) else dict(fields)
        other = dict(self._load(stored))
        if seen.keys() == fields.keys() == self._equal_fields(seen, fields).keys():
            return other
        ours, theirs = _withdrawn(seen, fields), _withdrawn(seen, other)
        if ours < theirs:
            return other
        if not theirs <= ours:  # Each can be a logout, so neither may win.
            changed = fields.keys() - self._equal_fields(seen, fields) - ours
            their_changes = other.keys() - self._equal_fields(seen, other) - theirs
            if changed != their_changes or any(_is_set(seen.get(name)) for name in changed):
                return {}
            kept = {name: value for name, value in fields.items() if name not in theirs}
            return kept | {name: other[name] for name in theirs & other.keys()}
        equal = self._equal_fields(other, fields)
        have_only_added = seen.keys() <= equal.keys() == other.keys() & fields.keys()
        return {**other, **fields} if have_only_added else dict(fields)

    def _equal_fields(self, old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        return {
            name: new[name] for name in new if name in old and self._is_same(old[name], new[name])
        }

    def _is_same(self, old: Any, new: Any) -> bool:
        """Equal objects can have different pickles, and objects without `__eq__` equal ones."""
        if type(old) is not type(new):
            return False
        with suppress(ValueError):  # The comparison of two arrays has no truth value.
            if old == new:
                return True
        return self._dump(old) == self._dump(new)


def _withdrawn(seen: Mapping[str, Any], now: Mapping[str, Any]) -> set[str]:
    return {
        name
        for name, value in seen.items()
        if _is_set(value) and not _is_set(now.get(name)) and name not in _MESSAGES
    }


def _is_set(value: object) -> bool:
    return value is not None and value is not False
