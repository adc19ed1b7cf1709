"""Looks at one record of an index, for input that the catalog leaves ambiguous."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from kvorum.codecs import codec_of
from kvorum.errors import DecodeError, PermissionDenied
from kvorum.kv import KV
from kvorum.patterns.collection.catalog import Catalog
from kvorum.patterns.collection.flat_keys import has_nested
from kvorum.toolkit import Deadline


async def sample_of(kv: KV, index: str, type: Any, deadline: Deadline) -> Any:
    """The value of the first record in an index. None if there is none that the user can read."""
    with suppress(DecodeError, PermissionDenied):
        for entry in await kv.list(
            index=index, limit=1, type=codec_of(type), timeout=deadline.left()
        ):
            return entry.value
    return None


async def nested_paths(catalog: Catalog, deadline: Deadline, record: Any = None) -> set[str]:
    """The indexed fields with a dot, except those that the records have as flat keys.

    If an index is empty, the `record` of an update must have the first part of the name.
    """
    with catalog.naming_prefixes("--write"):
        version = await catalog.read(deadline)
    found = set[str]()
    for name, index in (catalog.declared(dict) | version.binding).items():
        if not index.has_dot:
            continue
        sample = await sample_of(
            catalog.kv, catalog.schema.stored_name(name), catalog.type, deadline
        )
        paths = [one for one in index.paths if "." in one]
        if sample is not None:
            found |= {one for one in paths if not _is_flat(one, sample)}
        elif index.is_wrapped:  # Version 0.6.0 had only flat keys.
            found |= {
                one
                for one in paths
                if not isinstance(record, Mapping) or one.partition(".")[0] in record
            }
    return found


def _is_flat(path: str, record: Any) -> bool:
    """An update of version 0.7.0 has left a flat key beside the field that it should change."""
    return isinstance(record, Mapping) and path in record and not has_nested(record, path)
