"""What a session store returns."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from kvorum.patterns.shared.read_only import ReadOnlyDict


@dataclass(frozen=True, slots=True)
class Session:
    """A session as it was read. Its repr does not contain the data."""

    id: str
    """16 characters that identify the session, for example in logs. They cannot be used to log in,
    and stay the same when the token is rotated."""

    user: str | None
    """The user who has logged in, as text also for an integer or a UUID. None for an anonymous
    session."""

    data: Mapping[str, Any] = field(repr=False)
    """The data of the program as JSON returns it: a tuple becomes a list, a model a dict. A change
    of it raises `InvalidArgument`: use `update`. `data.get` returns a copy that you may change."""

    created_at: datetime
    expires_at: datetime
    """When the session expires if it is not refreshed. Like `created_at`, this is log time."""

    refreshed: bool = field(default=False, compare=False, repr=False)
    """Whether the call that has returned this session has also refreshed it."""

    def __post_init__(self) -> None:
        if type(self.data) is dict:
            object.__setattr__(self, "data", ReadOnlyDict(self.data))


@dataclass(frozen=True, slots=True)
class SessionPage:
    """The sessions of a user, or a page of them."""

    sessions: tuple[Session, ...]

    cursor: str | None
    """The argument of `of_user` for the next page. None for the last page."""

    complete: bool
    """Whether this is the last page."""

    def __iter__(self) -> Iterator[Session]:
        return iter(self.sessions)

    def __len__(self) -> int:
        return len(self.sessions)
