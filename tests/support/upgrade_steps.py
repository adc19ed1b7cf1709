"""The upgrade steps that the programs in the manual of the last release need."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Step:
    sign: str
    """A part of the error. For a corrected result, the words of the changelog that announce it."""
    old: str
    """A regular expression for the text that the step replaces."""
    new: str


REFUSED: tuple[Step, ...] = (
    Step(
        "need the field that holds the user",
        r'(SESSION_CACHELIB"\] = KvorumCache\(.*)\)',
        r"\1, user_field=False)",
    ),
)
"""A program gets such a step only after it has failed with the error."""

CORRECTED: tuple[Step, ...] = ()
"""These results were incomplete or wrong, so they change without an error."""

ERRORS_OF_SCENARIOS: tuple[str, ...] = ()
"""A conformance scenario of the last release may fail only with one of these errors."""
