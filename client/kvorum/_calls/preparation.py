"""Lets `async with store` wait for the patterns that were created before, such as at import.

A method without `await` cannot load what it needs, so this has to happen before its first call.
"""

import asyncio
from typing import Final, Protocol
from weakref import WeakKeyDictionary, WeakValueDictionary

from kvorum._calls.reading import Reader


class Prepared(Protocol):
    async def _prepare(self) -> None:
        """Wait briefly until the pattern is ready. An outage must raise no error."""


_patterns: Final = WeakKeyDictionary[object, WeakValueDictionary[int, Prepared]]()
"""The patterns of each connection. Unlike a `WeakSet`, they can be listed while threads add one."""


def prepare_at_opening(kv: Reader, pattern: Prepared) -> None:
    """Prepare the pattern whenever its store is opened with `await` or `async with`."""
    connection = kv._backend.connection  # noqa: SLF001 - only patterns need this
    known = _patterns.get(connection) or _patterns.setdefault(connection, WeakValueDictionary())
    known[id(pattern)] = pattern


async def prepare_patterns(kv: Reader) -> None:
    """Prepare the patterns of a store that was just opened, and of its other namespaces."""
    if known := _patterns.get(kv._backend.connection):  # noqa: SLF001 - as above
        patterns = [reference() for reference in known.valuerefs()]
        await asyncio.gather(*(one._prepare() for one in patterns if one is not None))  # noqa: SLF001 - only for this module
