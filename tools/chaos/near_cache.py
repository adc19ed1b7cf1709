"""A process that reads through a blocking `NearCache`, and the check of its results.

    python -m tools.chaos.near_cache TARGET DIRECTORY GROUPS

Its threads read the registers of the clients (client.py), and write each result to near.jsonl in
the folder of its group. The process is suspended again and again, also during the faults.

The check uses the complete history of the store. Each result must be the state of its key at a
revision that is not lower than

- any revision that a client had received `max_staleness` before the call began, and
- the revision that an earlier result of the process has shown for the key.
"""

import asyncio
import json
import math
import random
import sys
import threading
import time
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP
from typing import Final, NamedTuple, TextIO

import kvorum
from kvorum._programs.local_cluster import processes
from kvorum.errors import KvorumError
from kvorum.patterns.sync import NearCache
from tools.chaos.client import CALL_SECONDS, EPOCH_SECONDS, REGISTERS
from tools.chaos.groups import DEFAULT_GROUP, Group, from_argument, to_argument
from tools.chaos.nodes import dies_with_us, until
from tools.chaos.watches import SHOWN, Told
from tools.linearizability.histories import Record
from tools.linearizability.kvorum_model import Committed

FILE: Final = "near.jsonl"
STALENESS_SECONDS: Final = 0.5
THREADS: Final = 3
READS_PER_SECOND: Final = 100
"""Of each thread, divided by the number of groups."""
RUNNING_SECONDS: Final = (0.5, 4.0)
SUSPENDED_SECONDS: Final = (0.2, 1.5)


class NearRead(NamedTuple):
    key: str
    invoked: float
    returned: float
    revision: int
    """That of the entry; 0 if the key was absent."""
    is_hit: bool


@dataclass(slots=True)
class NearFigures:
    reads: int = 0
    hits: int = 0
    oldest_seconds: float = 0.0
    """For how long a client had known a newer state of the key, at most."""


# The process.


def register(number: int) -> str:
    """The key of a register that the clients use now."""
    return f"r{int(time.monotonic() / EPOCH_SECONDS)}:{number}"


def read_on_and_on(near: NearCache, file: TextIO, tag: str, rate: float) -> None:
    while True:
        time.sleep(random.expovariate(rate))
        key, invoked = register(random.randrange(REGISTERS)) + tag, time.monotonic()
        with suppress(KvorumError):
            try:
                entry, is_hit = near.peek(key), True
            except KeyError:
                entry, is_hit = near.get(key), False
            revision = 0 if entry is None else entry.revision
            read = NearRead(key, invoked, time.monotonic(), revision, is_hit)
            file.write(json.dumps(read) + "\n")


def main(target: str, directory: Path, groups: Sequence[Group] = (DEFAULT_GROUP,)) -> None:
    with kvorum.open_sync(target, timeout=CALL_SECONDS) as kv:
        for group in groups:
            near = NearCache(kv.namespace(group.name), "r", STALENESS_SECONDS)
            for _ in range(THREADS):
                file = (group.folder(directory) / FILE).open("a", buffering=1)
                arguments = (near, file, group.tag, READS_PER_SECOND / len(groups))
                threading.Thread(target=read_on_and_on, args=arguments).start()
        threading.Event().wait()


@asynccontextmanager
async def reading(
    target: str,
    directory: Path,
    seed: int,
    program: Sequence[str] = ("-m", "tools.chaos.near_cache"),
    groups: tuple[Group, ...] = (DEFAULT_GROUP,),
) -> AsyncIterator[None]:
    """Run the process during the block, and suspend it at random times.

    `program` are the arguments of Python that start it.
    """
    command = [
        *dies_with_us(),
        sys.executable,
        *program,
        target,
        str(directory),
        to_argument(groups),
    ]
    process = processes.start(command, directory / "near.log")
    chance = random.Random(seed)

    async def has_hit() -> bool:
        return all(any(read.is_hit for read in load(one.folder(directory))) for one in groups)

    async def suspend() -> None:
        while True:
            await asyncio.sleep(chance.uniform(*RUNNING_SECONDS))
            processes.send(process, SIGSTOP)
            await asyncio.sleep(chance.uniform(*SUSPENDED_SECONDS))
            processes.send(process, SIGCONT)

    suspending = asyncio.create_task(suspend())
    try:
        await until("the near cache has a hit", has_hit)
        yield
    finally:
        suspending.cancel()
        processes.send(process, SIGKILL)


def load(directory: Path) -> list[NearRead]:
    """Read the file. An incomplete last line is ignored, because its writer was killed."""
    text = (directory / FILE).read_text("utf-8") if (directory / FILE).exists() else ""
    return [NearRead(*json.loads(line)) for line in text[: text.rfind("\n") + 1].splitlines()]


# The check.


class _Span(NamedTuple):
    """The revisions at which a key had one state."""

    first: int
    end: float
    """The revision of the next change."""
    revision: int
    """As in `NearRead`."""


class _Known:
    """The highest of some revisions, as a function of time."""

    def __init__(self, learned: Iterable[tuple[float, int]]) -> None:
        ordered = sorted(learned)
        self._times = [-math.inf, *(when for when, _ in ordered)]
        self._revisions = list(accumulate((revision for _, revision in ordered), max, initial=0))

    def add(self, when: float, revision: int) -> None:
        """Add a revision at a time that is not before any other."""
        self._times.append(when)
        self._revisions.append(max(self._revisions[-1], revision))

    def before(self, when: float) -> int:
        return self._revisions[bisect_left(self._times, when) - 1]

    def since(self, revision: float) -> float:
        """The first time at which this or a higher revision was known."""
        position = bisect_left(self._revisions, revision)
        return self._times[position] if position < len(self._times) else math.inf


def look_into_near_reads(
    reads: Sequence[NearRead], history: Iterable[Told], records: Iterable[Record]
) -> tuple[NearFigures, list[str]]:
    """Check all reads. Returns the numbers, and descriptions of the errors."""
    spans = _spans(history)
    acknowledged = _Known(
        (record.operation.returned, response.revision)
        for record in records
        if isinstance(response := record.operation.response, Committed) and response.revision
    )
    shown: dict[str, _Known] = defaultdict(lambda: _Known(()))
    figures = NearFigures(len(reads), sum(read.is_hit for read in reads))
    too_old, back = [], []
    for read in sorted(reads, key=lambda read: read.returned):
        in_time = acknowledged.before(read.invoked - STALENESS_SECONDS)
        floor = max(in_time, shown[read.key].before(read.invoked))
        if _first_span(spans[read.key], read, in_time) is None:
            too_old.append(read)
        elif (span := _first_span(spans[read.key], read, floor)) is None:
            back.append(read)
        else:
            shown[read.key].add(read.returned, span.first)
            if read.revision:  # An absent key can belong to several spans.
                age = read.invoked - acknowledged.since(span.end)
                figures.oldest_seconds = max(figures.oldest_seconds, age)
    findings = [
        f"{len(which)} results of the near cache {what}: {which[:SHOWN]}"
        for what, which in (("are too old", too_old), ("go back in time", back))
        if which
    ]
    if not figures.hits:
        findings.append("the near cache had no hit: the run shows nothing")
    return figures, findings


def _spans(history: Iterable[Told]) -> dict[str, list[_Span]]:
    spans: dict[str, list[_Span]] = defaultdict(lambda: [_Span(0, math.inf, 0)])
    for told in history:
        for change in told.changes:
            of_key = spans[change.key]
            of_key[-1] = of_key[-1]._replace(end=told.revision)
            of_key.append(_Span(told.revision, math.inf, told.revision if change.record else 0))
    return spans


def _first_span(spans: Sequence[_Span], read: NearRead, floor: int) -> _Span | None:
    """The first span with the result of the read that contains the floor or a later revision."""
    start = bisect_right(spans, floor, key=lambda span: span.end)
    return next((span for span in spans[start:] if span.revision == read.revision), None)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), from_argument(sys.argv[3]))
