"""Remembers for a minute what has replaced the key of a session of Django or Flask.

Requests with the old key may still be running. They must not overwrite the new cookie, and a logout
among them must end the new key too. Each old key has numbered records, which are added in turn,
so a replacement and a logout always notice each other. A record is one of these texts:

    a key    of the same user's session, which a logout with the old key ends
    LOGIN    a login has replaced the key. The old key has no power over the new session
    ENDED    a logout has arrived with the old key, so the session gets no further key
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from typing import Final

from kvorum.errors import QuotaExceeded
from kvorum.integrations._cache_store import CacheStore, dump, load
from kvorum.patterns.sessions import RETIRED_SECONDS

LOGIN: Final = "login"
ENDED: Final = ""


class Successors:
    """`record_key` and `session_key` return the keys in the cache, of a record and of a session."""

    def __init__(
        self,
        store: CacheStore,
        record_key: Callable[[int, str], str],
        session_key: Callable[[str], str] = str,
    ) -> None:
        self._store, self._record_key, self._session_key = store, record_key, session_key

    def is_replaced(self, old: str) -> bool:
        """Whether the browser has got a newer cookie, or is about to get one."""
        return any(record != ENDED for record in self._records(old))

    def add(self, old: str, record: str) -> list[str]:
        """Add a record, and return the earlier ones."""
        earlier: list[str] = []
        while True:
            key = self._record_key(len(earlier), old)
            if self._store.add(key, dump(record), RETIRED_SECONDS, if_ignored=True):
                return earlier
            if (value := self._store.get_one(key, is_session=True)) is not None:
                earlier.append(load(value))

    def create(
        self, old: str, record: str, new: str, value: bytes, ttl: float | None
    ) -> list[str] | None:
        """Like `add`, and store the new session in the same round trip. None if its key exists."""
        first, key = self._record_key(0, old), self._session_key(new)
        added = self._store.add_each({key: (value, ttl), first: (dump(record), RETIRED_SECONDS)})
        if not added[key]:
            return None
        return [] if added[first] else self.add(old, record)

    def note_login(self, old: str, number: int) -> None:
        """Correct the record with this number, whose request has turned out to be a login."""
        self._store.set({self._record_key(number, old): dump(LOGIN)}, RETIRED_SECONDS)

    def keep_the_user(self, records: list[str]) -> bool:
        """Whether the user's session continues under a key of these records."""
        return not {LOGIN, ENDED} & {*records} and any(
            self._store.exists(self._session_key(key), is_session=True) for key in records
        )

    def end(self, old: str) -> bool:
        """End the sessions that have replaced a key. Return False if only a login has done so."""
        records = list(self._records(old))
        if ENDED not in records:
            with suppress(QuotaExceeded):  # A full store must not prevent a logout.
                records = self.add(old, ENDED)
        keys = [record for record in records if record not in (LOGIN, ENDED)]
        for key in keys:
            if not any(self._store.delete([self._session_key(key)]).values()):
                self.end(key)
        return bool(keys) or LOGIN not in records

    def _records(self, old: str) -> Iterator[str]:
        for number in count():
            value = self._store.get_one(self._record_key(number, old), is_session=True)
            if value is None:
                return
            yield load(value)
