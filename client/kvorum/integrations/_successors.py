"""Remembers for a minute which keys continue the session of a user of Django or Flask.

A logout with the old key may still be running, and must end the new keys too. Each old key has
numbered records, which are added in turn, so a replacement and a logout always notice each other.
A record is one of these texts:

    a key    of the same user's session, which a logout with the old key ends
    ENDED    the user has left, so the session gets no further key

The records of a session without a user have VISITOR before the old key. A logout does not
follow them, because the new key may become that of a login.
"""

from collections.abc import Callable, Iterator
from itertools import count
from typing import Final

from kvorum.errors import QuotaExceeded
from kvorum.integrations._cache_store import CacheStore, dump, load
from kvorum.patterns.sessions import RETIRED_SECONDS

ENDED: Final = ""
VISITOR: Final = "without-user:"


class Successors:
    """`record_key` and `session_key` return the keys in the cache, of a record and of a session."""

    def __init__(
        self,
        store: CacheStore,
        record_key: Callable[[int, str], str],
        session_key: Callable[[str], str] = str,
    ) -> None:
        self._store, self._record_key, self._session_key = store, record_key, session_key

    def of(self, old: str) -> Iterator[str]:
        """Read the records of a key."""
        for number in count():
            value = self._store.get_one(self._record_key(number, old), is_session=True)
            if value is None:
                return
            yield load(value)

    def add(self, old: str, record: str) -> list[str]:
        """Add a record unless the user has left, and return the earlier ones."""
        earlier: list[str] = []
        while ENDED not in earlier:
            key = self._record_key(len(earlier), old)
            if self._store.add(key, dump(record), RETIRED_SECONDS, if_ignored=True):
                break
            if (value := self._store.get_one(key, is_session=True)) is not None:
                earlier.append(load(value))
        return earlier

    def withdraw(self, old: str, number: int) -> None:
        """Replace the record with this number, whose key has gone to another user."""
        self._store.set({self._record_key(number, old): dump(ENDED)}, RETIRED_SECONDS)

    def keep_the_user(self, records: list[str]) -> bool:
        """Whether the user's session continues under a key of these records."""
        return ENDED not in records and any(
            self._store.exists(self._session_key(key), is_session=True) for key in records
        )

    def sessions(self, records: list[str]) -> list[bytes | None]:
        """Read the sessions under the keys of these records. None stands for one that has ended."""
        return [self._store.get_one(self._session_key(key), is_session=True) for key in records]

    def end(self, old: str) -> bool:
        """End the sessions that have replaced a key. Return whether there was one."""
        if old.startswith(VISITOR):  # A browser can send any text as its key.
            return False
        try:
            records = self.add(old, ENDED)
        except QuotaExceeded:  # A full store must not prevent a logout.
            records = list(self.of(old))
        results = [
            any(self._store.delete([self._session_key(key)]).values()) or self.end(key)
            for key in records
            if key != ENDED
        ]
        return any(results)
