"""Decides whether stored records form a session, and when that session ends."""

import logging
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from kvorum import keys
from kvorum.codecs import JSON
from kvorum.durations import to_milliseconds, to_seconds
from kvorum.entry import Entry, instant
from kvorum.patterns.sessions.data import user_in
from kvorum.patterns.sessions.results import Session
from kvorum.patterns.shared.read_only import ReadOnlyDict

_logger: Final = logging.getLogger("kvorum.patterns")

_END_TOLERANCE: Final = timedelta(seconds=1)
"""The TTL of an end record counts from its write, which follows the read that has computed it."""


class Found(NamedTuple):
    """A session that exists, and its records."""

    session: Session
    life: Mapping[str, Any]
    """The value of the life record."""
    life_revision: int
    data_revision: int
    end: Entry[bytes] | None
    ends_at: datetime | None
    """When the session reaches its own maximum age or that of the store."""
    is_over: bool
    """Whether it has reached that of the store, so that only other programs can still use it."""
    new_end: timedelta | None
    """The TTL for the end record, if that record does not enforce `ends_at` yet."""
    is_due: bool
    """Whether `refresh` has to write."""

    @property
    def idle(self) -> float:
        """The idle time of the session in seconds."""
        return to_seconds(self.life["idle_ms"])

    @property
    def rewritten_life(self) -> Mapping[str, Any]:
        """The value for a new life record, whose own time is not that of the session."""
        created_ms = (self.session.created_at - instant(0)) // timedelta(milliseconds=1)
        return {**self.life, "created_ms": created_ms}

    def life_for(
        self, data: Mapping[str, Any], user_field: str | None, *, had_field: bool
    ) -> Mapping[str, Any]:
        """Like `rewritten_life`, with the user in this field of the data.

        A session whose user was never in the field keeps the user that `create` gave it.
        """
        life, user = self.rewritten_life, user_in(data, user_field)
        if user_field is not None and (user or had_field or "user_field" in life):
            return {**life, "user": user, "user_field": user_field}
        return life

    def expires_at(self, refreshed_at: datetime) -> datetime:
        idle_at = refreshed_at + timedelta(milliseconds=self.life["idle_ms"])
        return _earlier(idle_at, self.ends_at)


def session_in(
    life: Entry[bytes] | None,
    data: Entry[bytes] | None,
    end: Entry[bytes] | None,
    now: datetime | None,
    lifetime: timedelta | None,
    *,
    is_due: bool = False,
) -> Found | None:
    """The session that these records form. None if it has ended, or if a record is invalid."""
    if life is None or data is None:
        return None
    checked = data
    try:
        fields = ReadOnlyDict(**JSON.decode(data.value))
        checked = life
        facts: dict[str, Any] = {"user": None, "ends": None, **JSON.decode(life.value)}
        if end is None and facts["ends"]:
            return None
        to_milliseconds("idle_ms", to_seconds(facts["idle_ms"]))
        created_ms: int | None = facts.get("created_ms")
        # If the life record was never written again, it is as old as the session.
        created_at = life.updated_at if created_ms is None else instant(created_ms)
        ends_at, is_over, new_end = None if end is None else end.expires_at, False, None
        if lifetime is not None and now is not None:
            limit = created_at + lifetime
            if not facts["ends"] or ends_at is None or ends_at > limit + _END_TOLERANCE:
                new_end = min(_earlier(limit, ends_at) - now, lifetime)
            ends_at, is_over = _earlier(limit, ends_at), limit <= now
        session = Session(
            id=id_in(life.key),
            user=facts["user"],
            data=fields,
            created_at=created_at,
            expires_at=_earlier(life.expires_at, ends_at),
        )
    except ValueError, LookupError, TypeError, OverflowError, RecursionError:
        log_invalid(checked.key)
        return None
    return Found(
        session, facts, life.revision, data.revision, end, ends_at, is_over, new_end, is_due
    )


def log_invalid(key: str) -> None:
    _logger.warning("%r is ignored: its key, value, TTL or index is not that of a session", key)


def _earlier(*times: datetime | None) -> datetime:
    """The earliest of the expiry times. A life record always has one."""
    return min(time for time in times if time is not None)


def id_in(key: str) -> str:
    """The id of a session, from the key of its life record."""
    return key.split(keys.SEPARATOR)[1]
