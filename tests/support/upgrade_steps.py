"""The upgrade steps that the programs in the manual of the last release need."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Step:
    sign: str
    """A part of the error. For a corrected result, the words of the changelog that announce it."""
    old: str
    """A regular expression for the text that the step replaces."""
    new: str


REFUSED = (
    Step(
        "a transaction is not a loop",
        r"( +)for attempt in (kv.transaction\(\)):\n +with attempt as txn:\n((?:\1     .*\n)+)",
        r"\1def body(txn):\n\3\1\2.run(body)\n",
    ),
    Step(
        "a plain put would not maintain its indexes",
        r'(kv\.put\(accounts\.key\("joe"\), .*)\)',
        r"\1, index_entries=[])",
    ),
)
"""A program gets such a step only after it has failed with the error."""

CORRECTED = (
    Step(
        "pass `limit=100`",
        r'(kv\.list\("locker:"|purchases\.find\("customer", 7)\)',
        r"\1, limit=100)",
    ),
    Step("returns and counts a record once", r'(prefix="ru"\)\)  # )2', r"\g<1>1"),
    Step("`None` in a later field", r"(prefix=\(7,\)\)\)  # )1", r"\g<1>2"),
)
"""These results were incomplete or wrong, so they change without an error."""

ERRORS_OF_SCENARIOS = (
    "a transaction is not a loop",
    "this call would be no part of the transaction",
    "BatchIncomplete",
    "there is no chunked data with the key",
    "uses variables of an enclosing function",
    "the data of a session is read-only",
)
"""A conformance scenario of the last release may fail only with one of these errors."""
