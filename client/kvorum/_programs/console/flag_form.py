"""The form for the rules of a feature flag.

The form carries a digest of each field as the user has first seen it. Only the fields that the user
has edited are saved. A concurrent change of another field is therefore kept, and a concurrent
change of the same field is detected.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Final, NamedTuple, Self

from kvorum._programs.console import text
from kvorum._programs.console.context import Form
from kvorum.errors import InvalidArgument
from kvorum.patterns import Flag
from kvorum.patterns.flags import text as flag_text

MAX_CHARACTERS: Final = 500_000
MAX_VARIANTS: Final = 200


class Variant(NamedTuple):
    """One row of the form."""

    name: str
    value: str
    weight: str


@dataclass(frozen=True, slots=True)
class Edits:
    """The fields that the user has changed."""

    values: Mapping[str, Any] = field(default_factory=dict)
    seen: Mapping[str, str] = field(default_factory=dict)
    """The digests of these fields before the change."""

    @classmethod
    def read(cls, form: Form) -> Self:
        columns = (map(str.strip, form.getlist(name)) for name in ("variant", "value", "weight"))
        removed = form.getlist("remove")
        given = {
            "percentage": form["percentage"].strip(),
            "users": form["users"].replace("\r\n", "\n").strip(),
            "variants": [
                Variant(*row)
                for number, row in enumerate(zip(*columns, strict=False))
                if any(row) and str(number) not in removed
            ],
            "description": form["description"].strip(),
        }
        seen = {name: form[f"seen_{name}"] for name in given}
        return cls({name: one for name, one in given.items() if digest(one) != seen[name]}, seen)

    def conflicts(self, flag: Flag) -> list[str]:
        """Return the edited fields to which another client has given a different value."""
        stored = fields_of(flag)
        return [
            name
            for name, value in self.values.items()
            if digest(stored[name]) not in (self.seen[name], digest(value))
        ]

    def apply(self, flag: Flag) -> Flag:
        """Return the edited flag. Raises `InvalidArgument` for invalid input and for conflicts."""
        if conflicts := self.conflicts(flag):
            raise InvalidArgument(
                f"another client has changed the {' and the '.join(conflicts)} in the meantime"
            )
        changes = dict(self.values)
        if "percentage" in changes:
            changes["percentage"] = flag_text.parse_percentage(changes["percentage"])
        if "users" in changes:
            changes["users"] = flag_text.parse_users(changes["users"])
        if "variants" in changes:
            changes["variants"], changes["weights"] = _parse_variants(changes["variants"])
        return flag.replace(**changes)


def fits(flag: Flag) -> bool:
    """Whether the flag is small enough for a form that does not freeze the browser."""
    return len(flag.variants) <= MAX_VARIANTS and len(flag.encode()) <= MAX_CHARACTERS


def fields_of(flag: Flag) -> dict[str, Any]:
    """Return the contents of the form. A browser sends untouched fields back unchanged."""
    return {
        "percentage": flag_text.show_percentage(flag.percentage),
        "users": flag_text.show_users(flag.users, "\n"),
        "variants": [
            Variant(
                text.show(name),
                flag_text.show_value(flag.variants[name]),
                flag_text.show_number(flag.weights[name]) if flag.weights else "",
            )
            for name in sorted(flag.variants)
        ],
        "description": text.one_line(flag.description, characters=MAX_CHARACTERS).strip(),
    }


def digest(value: object) -> str:
    return sha256(json.dumps(value).encode()).hexdigest()


def _parse_variants(rows: list[Variant]) -> tuple[dict[str, Any], dict[str, float]]:
    variants, weights = {}, {}
    has_weights = any(row.weight for row in rows)
    for row in rows:
        name = text.parse_name(row.name)
        if not name:
            raise InvalidArgument("each variant needs a name")
        if name in variants:
            raise InvalidArgument(f"the variant {name!r} is given twice")
        if has_weights and not row.weight:
            raise InvalidArgument(f"the variant {name!r} needs a weight, because others have one")
        variants[name] = flag_text.parse_value(row.value) if row.value else name
        if has_weights:
            weights[name] = flag_text.parse_weight(row.weight)
    return variants, weights
