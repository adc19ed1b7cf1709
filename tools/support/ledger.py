"""Compares the contents of a store with the answers that its writers have received."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

SHOWN: Final = 5
"""The maximum number of keys in a finding."""


@dataclass(eq=False, repr=False)
class Ledger:
    """The values of writes, by their outcome and their key. Each key is written only once."""

    acknowledged: dict[str, object] = field(default_factory=dict)
    unknown: dict[str, object] = field(default_factory=dict)
    refused: dict[str, object] = field(default_factory=dict)

    def lost(self, stored: Mapping[str, object]) -> set[str]:
        return {key for key, value in self.acknowledged.items() if stored.get(key) != value}

    def findings(self, stored: Mapping[str, object]) -> list[str]:
        """One sentence for each violated guarantee."""
        refused = stored.keys() & self.refused.keys()
        possible = {key for key, value in self.unknown.items() if stored.get(key) == value}
        foreign = stored.keys() - self.acknowledged.keys() - refused - possible
        wrong = {
            "acknowledged writes are lost": self.lost(stored),
            "writes took effect although the client was told that they had not": refused,
            "keys hold what nobody wrote": foreign,
        }
        return [
            f"{len(keys)} {what}: {', '.join(sorted(keys)[:SHOWN])}"
            for what, keys in wrong.items()
            if keys
        ]

    def assert_matches(self, stored: Mapping[str, object]) -> None:
        findings = self.findings(stored)
        assert not findings, findings
