"""Shows the replicas that are catching up: as a table, and as progress bars while a command waits.

Rule of this module: the length of the output does not depend on the number of groups.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.status import Status as Spinner
from rich.text import Text

from kvorum._programs.cli_base import console
from kvorum._programs.monitoring import transfers
from kvorum.errors import KvorumError

if TYPE_CHECKING:
    from kvorum._programs.admin.cluster import ClusterAdmin, Status
    from kvorumpb.v1.cluster_pb2 import TransferStatus

type Look = Callable[[], Awaitable[Collection[Status | None]]]
"""Asks all nodes for their status."""

LOOK_SECONDS: Final = 1.0
_SHOWN_TRANSFERS: Final = 10
_BAR_COLUMNS: Final = 14
"""The rest of a row then fits into 80 columns."""


def print_transfers(statuses: Collection[Status | None]) -> None:
    """Print the transfers below a table, and why members cannot catch up."""
    found, out = transfers.collect(statuses), console.out()
    if found:
        out.print()
        out.print(Group(*_table(found, has_bars=False)))
    for obstacle in transfers.obstacles(found):
        out.print(_explain(obstacle), soft_wrap=True)


def look_with(admin: ClusterAdmin) -> Look:
    async def look() -> Collection[Status]:
        return (await admin.survey()).answers.values()

    return look


class Waiting:
    """A spinner with a text, and a progress bar for each transfer. A pipe gets neither."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._transfers: Sequence[TransferStatus] = ()
        self._explained: set[tuple[str, str]] = set()
        self.spinner: Final[Spinner] = console.err().status(text)

    def update(self, text: str) -> None:
        """Replace the text, which is markup."""
        self._text = text
        bars = _table(self._transfers, has_bars=True) if self._transfers else ()
        self.spinner.update(Group(text, *bars))

    async def during[T](
        self, work: Awaitable[T], look: Look, *, member: str = "", namespace: str = ""
    ) -> T:
        """Show the transfers until the work has ended: all, or those of a member or namespace."""

        async def follow() -> None:
            while True:
                await asyncio.sleep(LOOK_SECONDS)
                with suppress(KvorumError):  # the work reports errors
                    self._show(
                        [
                            one
                            for one in transfers.collect(await look())
                            if member in ("", one.member)
                            and namespace in ("", one.namespace.partition("/")[0])
                        ]
                    )

        following = asyncio.create_task(follow())
        try:
            return await work
        finally:
            following.cancel()

    def _show(self, found: Sequence[TransferStatus]) -> None:
        """Each obstacle is printed once, also to a pipe: the command may never end without help."""
        self._transfers = found
        self.update(self._text)
        for obstacle in transfers.obstacles(found):
            if (key := (obstacle.member, obstacle.remedy)) not in self._explained:
                self._explained.add(key)
                self.spinner.console.print(_explain(obstacle), soft_wrap=True)


@contextmanager
def waiting(text: str) -> Generator[Waiting]:
    """Show a `Waiting` on stderr during the block."""
    display = Waiting(text)
    with display.spinner:
        yield display


def _table(found: Sequence[TransferStatus], *, has_bars: bool) -> Iterator[RenderableType]:
    bar_heading = [""] * has_bars
    numbers = ("done", "left")
    table = console.new_table(
        "transfer", "to", "phase", *bar_heading, *numbers, numbers=numbers, cut=["transfer"]
    )
    for one in found[:_SHOWN_TRANSFERS]:
        bar = ProgressBar(one.total_bytes or None, one.done_bytes, width=_BAR_COLUMNS)
        table.add_row(
            console.line(one.namespace),
            console.line(one.member),
            console.line(transfers.phase_text(one), "red" if one.cause else ""),
            *[bar if one.advancing else ""] * has_bars,
            transfers.amount_text(one),
            transfers.remaining_text(one),
        )
    yield table
    if len(found) > _SHOWN_TRANSFERS:
        yield f"and {len(found) - _SHOWN_TRANSFERS} more transfers"


def _explain(obstacle: transfers.Obstacle) -> Text:
    details = console.line(f": {obstacle.reason}. {obstacle.remedy}")
    return Text.assemble(console.line(obstacle.subject, "bold red"), details)
