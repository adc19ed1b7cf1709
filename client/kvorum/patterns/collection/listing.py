"""Reads the catalogs of all collections in a store."""

from collections.abc import AsyncIterator
from contextlib import suppress

from kvorum import keys
from kvorum.errors import DecodeError, KvorumError
from kvorum.kv import KV
from kvorum.patterns.collection.indexes import CATALOG
from kvorum.patterns.collection.versions import Version


async def catalogs(kv: KV) -> AsyncIterator[tuple[str, Version]]:
    """Yield the name and the catalog of each collection. Skip other keys with the same prefix."""
    prefix = keys.prefix(CATALOG)
    async for entry in kv.scan(prefix, type="bytes"):
        if keys.SEPARATOR not in (name := entry.key.removeprefix(prefix)):
            try:
                version = Version.parse(entry)
            except DecodeError:
                continue
            yield name, version


async def stored_names(kv: KV, index: str) -> list[str]:
    """Return the names in the store of the collections' indexes that programs call `index`.

    They only explain an empty result, so an error of the store ends the search.
    """
    names: list[str] = []
    if keys.SEPARATOR not in index:
        with suppress(KvorumError):
            names = [f"{name}:{index}" async for name, one in catalogs(kv) if index in one.indexes]
    return names
