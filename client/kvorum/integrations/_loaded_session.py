"""Saves the session of a request of Django or Flask, by the rule of _session_merge.py.

Both frameworks read the whole session, and write the whole session at the end of the request. The
first write assumes that no other request has changed the session, so it needs one round trip.
"""

from collections.abc import Callable
from typing import Any, Final

from kvorum.entry import Entry
from kvorum.integrations._cache_store import CacheStore
from kvorum.integrations._session_merge import PERMANENT, Data, LoginFields
from kvorum.integrations._successors import Successors


class LoadedSession:
    """A session as one request has read it. `dump` and `load` are those of its cache."""

    def __init__(
        self,
        store: CacheStore,
        key: str,
        entry: Entry[bytes],
        *,
        dump: Callable[[Any], bytes],
        load: Callable[[bytes], Any],
        logins: LoginFields,
    ) -> None:
        self.key: Final = key
        self._store, self._seen, self._revision = store, entry.value, entry.revision
        self._dump, self._load, self._logins = dump, load, logins

    @property
    def seen(self) -> Data:
        """The fields that the request has read, or has saved last."""
        fields: Data = self._load(self._seen)
        return fields

    def save(self, fields: Data, ttl: float | None) -> bool:
        """Store the changes of the request. Return False if the rule or the store refuses them.

        This needs one round trip, or three if another request has changed the session.
        """

        def merge(stored: bytes) -> bytes | None:
            merged = self._logins.merge(self.seen, fields, self._load(stored))
            return None if merged is None else self._dump(merged)

        encoded = self._dump(fields)
        if encoded == self._seen:
            if self._store.touch(self.key, ttl, self._revision):
                return True
            stored = self._store.get_one(self.key, is_session=True)
            is_valid = stored is not None and not self._logins.differ(fields, self._load(stored))
            return is_valid and self._store.touch(self.key, ttl)
        revision = self._store.update(self.key, encoded, ttl, self._revision, merge)
        if revision is None:
            return False
        self._seen, self._revision = encoded, revision
        return True

    def take(self, wanted: Callable[[Data], bool] = lambda _: True) -> Data | None:
        """Delete the session, and return its last fields. Return None if it had ended.

        If another request has changed it, it is deleted only if its fields are `wanted`.
        """
        value = self._store.take(
            self.key, self._seen, self._revision, lambda stored: wanted(self._load(stored))
        )
        return None if value is None else self._load(value)

    def end(self, successors: Successors, name: str) -> bool:
        """End the session, whose name in `successors` is given. Return whether its cookie may go.

        A request that has seen no user logs nobody out, so it spares a login that it has missed.
        """
        if self._logins.has_user(self.seen):
            self._store.delete([self.key])
            successors.end(name)
            return True
        taken = self.take(lambda stored: not self._logins.has_user(stored))
        return successors.end(name) if taken is None else not self._logins.has_user(taken)

    def would_undo(self, fields: Data, others: list[bytes | None]) -> bool:
        """Whether a request with nothing new would replace the cookie of a newer session.

        `others` are the sessions to which faster requests have moved this one.
        """
        seen, changes = self.seen, self._logins.changes

        def is_copy(other: Data) -> bool:
            return any(not changes(one, other) and len(one) == len(other) for one in (seen, fields))

        return not changes(seen, fields) and not all(
            other is not None and is_copy(self._load(other)) for other in others
        )

    def continues_as_visitor(self, others: list[bytes | None]) -> bool:
        """Whether one of these sessions exists, and none of them has a user."""
        found: list[Data] = [self._load(other) for other in others if other is not None]
        return any(found) and not any(map(self._logins.has_user, found))

    def for_new_key(self, fields: Data, taken: Data | None) -> Data | None:
        """Return what the key that replaces this one gets, or None if the session has ended.

        `taken` is the result of `take`. If the rule refuses the changes, the session moves without
        them. If an anonymous session has ended, the changes begin a new one.
        """
        seen = self.seen
        if (merged := self._logins.merge(seen, fields, taken)) is not None:
            return merged
        if taken is not None or self._logins.has_user(seen):
            return taken
        changed = self._logins.changes(seen, fields)
        if not changed and self._logins.keeps_a_field(seen, fields):
            return None
        return {name: fields[name] for name in fields if name in changed or name == PERMANENT}
