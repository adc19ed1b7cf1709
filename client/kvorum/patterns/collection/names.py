"""The names of collections whose records have the same keys as another pattern.

The keys of the patterns that are not listed here have a second colon, so they are no records.
"""

import re
from typing import Final

_FLAG: Final = ("FeatureFlags", rb'(?=.*"enabled")(?=.*"percentage")(?=.*"variants").*')
OWNERS: Final = {
    "chunked": ("chunked", rb'.*"chunk_bytes".*'),
    "chunked-write": ("chunked", rb""),
    "counter": ("Counter", rb"-?\d+"),
    "flag": _FLAG,
    "{flag}": _FLAG,
}
"""For each name, the pattern and a regular expression for its values."""


def is_of_owner(name: str, value: bytes | None) -> bool:
    """Whether the other pattern with this name has written the value."""
    return value is not None and bool(re.fullmatch(OWNERS[name][1], value, re.DOTALL))
