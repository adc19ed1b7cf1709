"""Looks at one record of an index, for input that the catalog leaves ambiguous."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from kvorum.codecs import codec_of
from kvorum.errors import DecodeError, PermissionDenied
from kvorum.kv import KV
from kvorum.patterns.collection.catalog import Catalog
from kvorum.toolkit import Deadline


async def sample_of(kv: KV, index: str, type: Any, deadline: Deadline) -> Any:
    """The value of the first record in an index. None if there is none that the user can read."""
    with suppress(DecodeError, PermissionDenied):
        for entry in await kv.list(
            index=index, limit=1, type=codec_of(type), timeout=deadline.left()
        ):
            return entry.value
    return None


async def nested_paths(catalog: Catalog, deadline: Deadline) -> set[str]:
    """The indexed fields with a dot, except those that the records have as flat keys."""
    with catalog.naming_prefixes("--write"):
        version = await catalog.read(deadline)
    found = set[str]()
    for name, index in (catalog.declared(dict) | version.binding).items():
        if not index.has_dot:
            continue
        sample = await sample_of(
            catalog.kv, catalog.schema.stored_name(name), catalog.type, deadline
        )
        if sample is not None or index.is_wrapped:  # Version 0.6.0 had only flat keys.
            found |= {one for one in index.paths if "." in one and not _is_flat(one, sample)}
    return found


def _is_flat(path: str, record: Any) -> bool:
    """An update of version 0.7.0 has left a flat key beside the object that it should change."""
    if not (isinstance(record, Mapping) and path in record):
        return False
    return not isinstance(record.get(path.partition(".")[0]), Mapping)
