"""The blocks that keep a store open after `close`, so that running jobs can write their outcome."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from kvorum._base.platform.process_stamp import ProcessStamp
from kvorum._base.threads.caller import current_caller

_WAIT_SECONDS: Final = 2.0
"""How long `close` waits for blocks. A program often ends right after it has closed its store."""
_LOOK_SECONDS: Final = 0.01


class OpenBlocks:
    """The open blocks of one store. They can belong to several event loops."""

    def __init__(self) -> None:
        self.is_closing = False
        """Whether the last block has to close the store."""
        self._blocks: dict[object, tuple[ProcessStamp, object]] = {}
        """The process and the caller of each block."""

    @asynccontextmanager
    async def block(self, close: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
        block = object()
        self._blocks[block] = ProcessStamp(), current_caller()
        try:
            yield
        finally:
            try:
                if self.is_closing and len(self._callers()) == 1:
                    await close()
            finally:
                del self._blocks[block]

    async def may_close(self) -> bool:
        """Wait briefly for the open blocks to end, and return whether all have ended.

        If not, the last block closes the store when it ends.
        """
        self.is_closing = True
        for _ in range(round(_WAIT_SECONDS / _LOOK_SECONDS)):
            callers = self._callers()
            # A signal handler can call `close` inside a block, which then cannot end meanwhile.
            if not callers or current_caller() in callers:
                break
            await asyncio.sleep(_LOOK_SECONDS)
        self.is_closing = bool(self._callers())
        return not self.is_closing

    def _callers(self) -> list[object]:
        blocks = self._blocks.copy().values()
        return [caller for stamp, caller in blocks if not stamp.is_inherited()]
