"""Refuses a new collection whose records would have the keys of another pattern.

The keys of the patterns that are not listed here have a second colon, so they are no records.
"""

import logging
import re
from contextlib import suppress
from typing import Final

from kvorum.errors import Conflict, InvalidArgument, PermissionDenied
from kvorum.kv import KV
from kvorum.patterns.collection.indexes import Schema
from kvorum.patterns.collection.records import Records
from kvorum.patterns.shared.mistakes import warn_once

_logger: Final = logging.getLogger("kvorum.patterns")

_FLAG: Final = ("FeatureFlags", rb'(?=.*"enabled")(?=.*"percentage")(?=.*"variants").*')
OWNERS: Final = {
    "chunked": ("chunked", rb'.*"chunk_bytes".*'),
    "chunked-write": ("chunked", rb".*"),
    "counter": ("Counter", rb"-?\d+"),
    "flag": _FLAG,
    "{flag}": _FLAG,
}
"""For each name, the pattern and a regular expression for its values."""


async def require_existing(kv: KV, schema: Schema, timeout: float | None) -> None:
    """A collection exists if it has a catalog, or a value that the pattern does not write."""
    owner, values = OWNERS[schema.name]
    problem = f"the collection {schema.name!r} has the same keys as {owner}"
    if not await kv.exists(schema.catalog_key, timeout=timeout):
        async for entry in Records(kv, schema).scan(1000):
            if not re.fullmatch(values, entry.value, re.DOTALL):
                break
        else:
            raise InvalidArgument(f"{problem}: choose another name")
        with suppress(Conflict, PermissionDenied):  # It must still exist when it is empty.
            await kv.put(schema.catalog_key, {}, type="json", exists=False, timeout=timeout)
    warn_once(_logger, "%s. Use only one of them in this store, or rename the collection", problem)
