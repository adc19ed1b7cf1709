"""The value of NAME:ID:tokens. It has only the hashes of tokens and receipts."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from kvorum.codecs import JSON
from kvorum.limits import KIB
from kvorum.patterns.sessions import MAX_SESSION_BYTES, RETIRED_SECONDS

# Each request reads the history, so it must stay small.
_MAX_COPIES: Final = 64
_MAX_REPLACED: Final = 100
_MAX_VALUES_OF_A_FIELD: Final = 16
_MAX_BYTES: Final = 4 * MAX_SESSION_BYTES
_USUAL_BYTES: Final = 32 * KIB
_MIN_COPIES: Final = 8
"""So many copies stay even if the history then has more than _USUAL_BYTES."""
_SHORT_HASH: Final = 8


@dataclass
class Copy:
    """The data of an earlier token."""

    data: dict[str, Any]
    replaced_at: float
    """Log time, in seconds."""

    def is_overdue(self, now: float) -> bool:
        return now >= self.replaced_at + RETIRED_SECONDS


@dataclass
class LateField:
    """A field that a request with an earlier token has set."""

    receipt: str
    name: str
    value: Any
    overwrites: bool
    """The session had this field. If it is missing later, another program has withdrawn it."""
    until: str | None = None
    """The last earlier token that needs the value, after the session has got it or a newer one."""


@dataclass
class History:
    """The earlier tokens of a session and their changes, from the oldest to the newest."""

    current: str
    copies: dict[str, Copy] = field(default_factory=dict)
    late: list[LateField] = field(default_factory=list)
    replaced: list[str] = field(default_factory=list)
    """Short hashes. They admit no request, but identify a running one whose copy has ended."""

    @classmethod
    def decode(cls, value: bytes) -> History:
        stored = JSON.decode(value)
        copies: dict[str, Copy] = {}
        data: dict[str, Any] = {}
        for token, replaced_at, changed, removed in stored["copies"]:
            data = {name: value for name, value in data.items() if name not in removed} | changed
            copies[token] = Copy(data, replaced_at)
        late = [LateField(**one) for one in stored["late"]]
        return cls(stored["current"], copies, late, stored["replaced"])

    def encode(self) -> bytes:
        """Encode the history, after dropping its oldest parts if it is too large."""
        while len(value := JSON.encode(self._stored())) > (
            _USUAL_BYTES if len(self.copies) > _MIN_COPIES else _MAX_BYTES
        ):
            if len(self.copies) > 1 or not self.late:
                del self.copies[next(iter(self.copies))]
            else:
                del self.late[: len(self.late) // 4 + 1]
        return value

    def _stored(self) -> dict[str, Any]:
        """Each copy is stored as its difference from the previous one."""
        copies: list[object] = []
        previous: dict[str, Any] = {}
        for token, copy in self.copies.items():
            changed = {
                name: value
                for name, value in copy.data.items()
                if name not in previous or not _is_same(value, previous[name])
            }
            copies.append([token, copy.replaced_at, changed, list(previous.keys() - copy.data)])
            previous = copy.data
        return vars(self) | {"copies": copies, "late": [vars(one) for one in self.late]}

    def knows(self, token: str) -> bool:
        return token == self.current or token[:_SHORT_HASH] in self.replaced

    def late_fields(self, token: str, receipts: Collection[str]) -> dict[str, Any]:
        tokens = list(self.copies)
        since = tokens[tokens.index(token) :] if token in self.copies else []
        return {
            one.name: one.value
            for one in self.late
            if one.receipt in receipts and (one.until is None or one.until in since)
        }

    def expire(self, now: float, *, is_current_used: bool) -> None:
        kept = [] if is_current_used else list(self.copies)[-1:]
        self.copies = {
            token: copy
            for token, copy in list(self.copies.items())[-_MAX_COPIES:]
            if token in kept or not copy.is_overdue(now)
        }
        self.late = [one for one in self.late if one.until is None or one.until in self.copies]

    def withdraw(self, data: Mapping[str, Any], names: Collection[str] = ()) -> None:
        """Drop the fields that the current data no longer has, and late fields with these names."""
        for copy in self.copies.values():
            copy.data = without_withdrawn(copy.data, data)
        self.late = [
            one
            for one in self.late
            if one.name not in names and not (one.overwrites and data.get(one.name) is None)
        ]

    def add_late(self, receipt: str, fields: Mapping[str, Any], data: Mapping[str, Any]) -> None:
        for name, value in fields.items():
            values = [one for one in self.late if one.name == name]
            if len(values) >= _MAX_VALUES_OF_A_FIELD:
                self.late.remove(values[0])
            self.late.append(LateField(receipt, name, value, data.get(name) is not None))

    def replace(self, old: str, copy: Copy, new: str) -> None:
        self.current, self.copies[old] = new, copy
        self.replaced = [*self.replaced, old[:_SHORT_HASH]][-_MAX_REPLACED:]

    def supersede(self, names: Collection[str], receipts: Collection[str]) -> None:
        """Note that the current data has these fields, and the changes of these receipts.

        A later value of a field stays, because its receipt may still be on the way.
        """
        names = set(names)
        for one in reversed(self.late):
            if one.until is None and (one.name in names or one.receipt in receipts):
                one.until, one.overwrites = next(reversed(self.copies), ""), True
                names.add(one.name)


def _is_same(one: object, other: object) -> bool:
    return one is other or repr(one) == repr(other)  # 1 would equal True


def without_withdrawn(earlier: Mapping[str, Any], current: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: None if current[name] is None else value
        for name, value in earlier.items()
        if name in current
    }
