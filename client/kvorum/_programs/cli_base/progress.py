"""Shows how many records a command has imported, exported or deleted."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Final

from rich.progress import (
    BarColumn,
    Progress,
    SpinnerColumn,
    TaskProgressColumn,
    TextColumn,
    TimeElapsedColumn,
)

from kvorum._programs.cli_base import console

REFRESH_RECORDS: Final = 100
"""Update the progress bar only after this number of records, because each update takes time."""


class RecordCounter:
    """Counts records and updates the progress bar."""

    def __init__(self, display: Progress, verb: str, total_bytes: int | None) -> None:
        self.records = 0
        self._checked = 0
        self.bytes = 0
        self._expected: int | None = None
        self._display = display
        self._verb = verb
        self._task = display.add_task(f"{verb} 0", total=total_bytes)

    def count(self, records: int = 1) -> None:
        self.records += records
        if self.records % REFRESH_RECORDS < records:
            self.show()

    def check(self) -> None:
        """Count a record that was read, but not yet written."""
        self._checked += 1
        if not self.records and self._checked % REFRESH_RECORDS == 0:
            description = f"checking {self._checked:,}"
            self._display.update(self._task, completed=self.bytes, description=description)

    def expect(self, records: int) -> None:
        """Show the progress relative to this number of records from now on."""
        self._expected = records

    def show(self) -> None:
        if self._expected is not None:
            self._display.update(self._task, completed=self.records, total=self._expected)
        else:
            self._display.update(self._task, completed=self.bytes)
        self._display.update(self._task, description=f"{self._verb} {self.records:,}")


@contextmanager
def show_progress(
    verb: str, total_bytes: int | None = None, *, is_summary_needed: bool = True
) -> Iterator[RecordCounter]:
    """Show progress on stderr. At the end, also after an error, print the number of records.

    Args:
        is_summary_needed: if false, print the number only if an error interrupts the work.
    """
    columns = [SpinnerColumn(), TextColumn("{task.description} records")]
    if total_bytes is not None:
        columns += [BarColumn(), TaskProgressColumn()]
    terminal = console.err()
    display = Progress(
        *columns,
        TimeElapsedColumn(),
        console=terminal,
        transient=True,
        disable=not terminal.is_terminal,
    )
    counter = RecordCounter(display, verb, total_bytes)
    try:
        with nullcontext() if display.disable else display:  # rich 13 would print an empty line.
            yield counter
    except BaseException:
        is_summary_needed |= counter.records > 0
        raise
    finally:
        if is_summary_needed:
            done, plural = f"{verb.removesuffix('ing')}ed", "" if counter.records == 1 else "s"
            terminal.print(f"{done} {counter.records:,} record{plural}")
