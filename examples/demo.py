"""The demo (`make demo`): no acknowledged write is lost when the leader is killed.

The demo starts three nodes on free ports, with data in a temporary directory. It imports the
Unicode Character Database that comes with Python, and kills the leader during the import. It then
queries the data and restarts the killed node. Finally, it verifies that all nodes have the same
data, and that every acknowledged write is there.

At the same time, it checks two watches. The watch of a prefix must report each change exactly once.
A key with a TTL must expire on time in spite of the failover.

The demo uses only the public API, and the command line to control the nodes.

The exit status is 0 if all checks pass, 1 with a message if one fails, and 130 after an
interruption. The nodes are always stopped.
"""

import argparse
import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import unicodedata
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from types import TracebackType
from typing import Any, Final, Self

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Column, Table

import kvorum
from kvorum import KV, Change, KvorumError, limits
from kvorum.patterns.batch import BatchProgress, batch_put

ELECTION_TIMEOUT_MS: Final = 1000
IN_FLIGHT: Final = 4
PREFIX: Final = "ucd:codepoint:"
EMOJI_PREFIX: Final = f"{PREFIX}1F4"
PAGE: Final = 100
WATCHED_PREFIX: Final = f"{PREFIX}1"
"""The first leader acknowledges some of these keys, and the next leader the others."""
SESSION: Final = "session:demo"
SESSION_SECONDS: Final = 6.0
EARLY_SECONDS: Final = 0.5
"""A key may seem to expire this much too early, because the nodes have other clocks than this
process."""
PATIENCE_SECONDS: Final = 60.0
CATCH_UP_SECONDS: Final = 60.0
SHOWN_CATEGORIES: Final = 7
MIN_RECORDS: Final = 4 * limits.MAX_TRANSACTION_OPERATIONS
"""With fewer records, half of them may not be acknowledged while the last tenth is held back."""
PIPE_WIDTH: Final = 200
INTERRUPTED: Final = 130


class DemoFailed(Exception):
    """A check has failed. The message says which one."""


class Cluster:
    """Three local nodes, which the commands of `kvorum cluster` control."""

    def __init__(self, directory: str) -> None:
        self.target = ""
        self._variables = {
            **{name: value for name, value in os.environ.items() if not name.startswith("KVORUM_")},
            "KVORUM_CLUSTER_DIR": directory,
            "KVORUM_ELECTION_TIMEOUT_MS": str(ELECTION_TIMEOUT_MS),
        }

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a command. Ctrl-C does not reach it, so that it never leaves a node half started."""
        return subprocess.run(  # noqa: S603 - the commands are constants of this file
            [sys.executable, "-m", "kvorum", *command.split()],
            env=self._variables,
            capture_output=True,
            text=True,
            start_new_session=True,
            check=False,
        )

    async def output(self, command: str) -> str:
        """Return the output of a command that must succeed."""
        ran = await asyncio.to_thread(self.run, command)
        require(ran.returncode == 0, f"`kvorum {command}` has failed:\n{ran.stdout}{ran.stderr}")
        return ran.stdout

    async def start(self) -> None:
        started = json.loads(await self.output("cluster up --nodes 3 --base-port 0 --json"))
        self.target = started["target"]

    async def nodes(self) -> list[dict[str, Any]]:
        """Return the state of each node."""
        return list(json.loads(await self.output("cluster status --json"))["nodes"])

    async def leader(self) -> dict[str, Any]:
        """Wait until a node is the leader, and return its state."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not (leaders := [node for node in await self.nodes() if node["role"] == "leader"]):
            require(time.monotonic() < deadline, "the cluster has no leader")
        return max(leaders, key=lambda node: node["term"])


class Acknowledgements:
    """The acknowledged writes, and the longest interruption after the leader was killed."""

    def __init__(self, progress: Callable[[int], None], *, notify_at: int) -> None:
        self.keys: list[str] = []
        self.half_way = asyncio.Event()
        self.killed_after = 0
        self.stall_seconds = 0.0
        """The longest time without an acknowledgement after the leader was killed."""
        self._progress = progress
        self._notify_at = notify_at
        self._last = time.perf_counter()

    async def __call__(self, progress: BatchProgress) -> None:
        now = time.perf_counter()
        if self.killed_after:
            self.stall_seconds = max(self.stall_seconds, now - self._last)
        self._last = now
        self.keys += [result.key for result in progress.results if result.error is None]
        self._progress(len(self.keys))
        if progress.done >= self._notify_at:
            self.half_way.set()

    def mark_kill(self) -> None:
        self.killed_after, self._last = len(self.keys), time.perf_counter()


@dataclass(frozen=True, slots=True)
class Session:
    """A key with a TTL, as it was written."""

    put_at: float
    """The time before the put was sent, by the clock of this process."""
    revision: int
    expires_at: datetime


class Witness:
    """Two watches, which begin before the import and stay open during the failover."""

    def __init__(self, kv: KV) -> None:
        self.told: list[Change[Any]] = []
        """The reported changes of the watched prefix."""
        self.expired_at = 0.0
        """The time at which the expiry of the session was reported, by the clock of this
        process."""
        self._prefix = kv.watch(WATCHED_PREFIX, keys_only=True)
        self._session = kv.watch(key=SESSION, previous=True)
        self._tasks: list[asyncio.Task[None]] = []
        self._of_session: list[Change[Any]] = []

    async def hear(self, count: int) -> list[Change[Any]]:
        """Wait until at least `count` changes were reported. Returns all reported changes."""
        await self._until(lambda: len(self.told) >= count)
        return self.told

    async def hear_end(self) -> list[Change[Any]]:
        """Wait until the session has expired. Returns all its reported changes."""
        await self._until(lambda: self.expired_at > 0)
        return self._of_session

    async def _until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition() and time.monotonic() < deadline:
            for task in self._tasks:
                if task.done():
                    task.result()
            await asyncio.sleep(0.02)

    async def _hear_prefix(self) -> None:
        async for change in self._prefix:
            self.told.append(change)

    async def _hear_session(self) -> None:
        async for change in self._session:
            self._of_session.append(change)
            if change.kind != "put":
                self.expired_at = time.monotonic()

    async def __aenter__(self) -> Self:
        await self._prefix.begin()
        await self._session.begin()
        self._tasks = [
            asyncio.create_task(self._hear_prefix()),
            asyncio.create_task(self._hear_session()),
        ]
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        for task in self._tasks:
            task.cancel()
        await self._prefix.close()
        await self._session.close()


async def demonstrate(cluster: Cluster, characters: Sequence[int], out: Console) -> None:
    """Run all steps in order."""
    with step(out, "Starting three nodes"):
        await cluster.start()
    out.print(f"  {cluster.target}")

    # The timeout is longer than the failover, so that each put is retried until it is answered. A
    # new put after a timeout would be a second change.
    async with kvorum.open(cluster.target, timeout=PATIENCE_SECONDS) as kv, Witness(kv) as witness:
        out.print(f"\nImporting {len(characters):,} characters, {IN_FLIGHT} transactions at a time")
        started = time.perf_counter()
        acknowledged, dead, session = await import_over_a_failover(kv, cluster, characters, out)
        import_seconds = time.perf_counter() - started
        out.print(
            f"  The leader, {dead}, was killed after {acknowledged.killed_after:,} writes;"
            " the import continued"
        )

        await look_up(kv, out, last=characters[-1])
        await page_through(kv, characters, out)
        await count_categories(kv, characters, out)
        await watch_it_expire(witness, session, dead, out)

        with step(out, f"Restarting {dead}"):
            restarted = time.perf_counter()
            await cluster.output(f"cluster restart {dead}")
        with step(out, f"Waiting until {dead} has caught up"):
            await catch_up(cluster, dead)
            catch_up_seconds = time.perf_counter() - restarted
        with step(out, "Comparing the data of the three nodes"):
            content_hash = await compare_contents(cluster, len(characters))
        with step(out, "Checking every acknowledged write"):
            values = {key_of(point): describe(point) for point in characters}
            written = {key: values[key] for key in acknowledged.keys}
            await verify_acknowledged(kv, written, len(characters))
        with step(out, "Comparing the reported changes with the stored records"):
            told = await verify_told(kv, witness)

    _print_figures(
        out,
        {
            "records": f"{len(characters):,}",
            "writes per second, including the failover": f"{len(characters) / import_seconds:,.0f}",
            "longest interruption of writes": f"{acknowledged.stall_seconds * 1000:,.0f} ms",
            "... in election timeouts": (
                f"{acknowledged.stall_seconds * 1000 / ELECTION_TIMEOUT_MS:.2f}"
                f" x {ELECTION_TIMEOUT_MS:,} ms"
            ),
            f"{dead} restarted and caught up in": f"{catch_up_seconds:.1f} s",
            "data of n1, n2 and n3": f"identical, hash {content_hash[:16]}...",
            "acknowledged writes lost": "0",
            f"changes of {WATCHED_PREFIX}*, each reported once": f"{told:,}",
        },
    )


async def import_over_a_failover(
    kv: KV, cluster: Cluster, characters: Sequence[int], out: Console
) -> tuple[Acknowledgements, str, Session]:
    """Import all characters, and kill the leader after half of them are acknowledged.

    Shortly before, this leader acknowledges the session. The next leader has to expire it on time.
    """
    columns = (BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(TextColumn(" "), *columns, console=out) as progress:
        task = progress.add_task("", total=len(characters))
        acknowledged = Acknowledgements(
            lambda count: progress.update(task, completed=count), notify_at=len(characters) // 2
        )

        async def kill_the_leader() -> tuple[str, Session]:
            await acknowledged.half_way.wait()
            leader = await cluster.leader()
            session = await begin_session(kv)
            os.kill(leader["pid"], signal.SIGKILL)
            acknowledged.mark_kill()
            return leader["name"], session

        killing = asyncio.create_task(kill_the_leader())
        try:
            records = _records(characters, killing)
            await batch_put(kv, records, in_flight=IN_FLIGHT, on_progress=acknowledged)
            dead, session = await killing
        finally:
            killing.cancel()
    require(
        acknowledged.killed_after < len(characters),
        "the import was complete before the leader was killed",
    )
    require(
        len(acknowledged.keys) == len(characters),
        f"{len(acknowledged.keys):,} of {len(characters):,} writes were acknowledged",
    )
    return acknowledged, dead, session


async def begin_session(kv: KV) -> Session:
    """Write the key with a TTL."""
    put_at = time.monotonic()
    revision = await kv.put(SESSION, {"user": "demo"}, ttl=SESSION_SECONDS)
    entry = await kv.get(SESSION)
    if entry is None or entry.expires_at is None:
        raise DemoFailed(f"{SESSION} was written with a TTL, but is {entry}")
    return Session(put_at, revision, entry.expires_at)


async def look_up(kv: KV, out: Console, last: int = sys.maxunicode) -> None:
    """Read single records. `last` is the highest code point that was imported."""
    out.print("\nBy code point")
    for character in "A√" if last >= ord("√") else "A":
        key = key_of(ord(character))
        entry = await kv.get(key)
        found = None if entry is None else entry.value
        expected = describe(ord(character))
        require(found == expected, f"{key} holds {found!r}, not {expected!r}")
        out.print(f"  {key}  {expected['name']}", markup=False)


async def page_through(kv: KV, characters: Sequence[int], out: Console) -> None:
    """List the keys with a prefix, page by page, with the cursor of the previous page."""
    keys: list[str] = []
    pages, cursor = 0, None
    while True:
        page = await kv.list(EMOJI_PREFIX, limit=PAGE, cursor=cursor)
        keys += [entry.key for entry in page.entries]
        pages, cursor = pages + 1, page.cursor
        if page.complete:
            break
    expected = sorted(key for key in map(key_of, characters) if key.startswith(EMOJI_PREFIX))
    require(keys == expected, f"{EMOJI_PREFIX}* lists {len(keys)} keys, not {len(expected)}")
    out.print(f"\nBy prefix\n  {EMOJI_PREFIX}*  {len(keys)} characters on {pages} pages of {PAGE}")


async def count_categories(kv: KV, characters: Sequence[int], out: Console) -> None:
    """Count the characters in each category with a scan, and check the result."""
    counts: Counter[str] = Counter()
    async for entry in kv.scan(PREFIX):
        counts[entry.value["category"]] += 1
    expected = Counter(unicodedata.category(chr(point)) for point in characters)
    require(counts == expected, f"the categories count {counts}, not {expected}")
    shown = "  ".join(f"{name} {n:,}" for name, n in counts.most_common(SHOWN_CATEGORIES))
    out.print(f"\nBy category\n  {shown}, and {len(counts) - SHOWN_CATEGORIES} more\n")


async def watch_it_expire(witness: Witness, session: Session, dead: str, out: Console) -> None:
    """Check that the session expires at the time that the killed leader has set."""
    with out.status(f"Waiting until {SESSION} expires"):
        told = await witness.hear_end()
    require_expired(told, session)
    lived = witness.expired_at - session.put_at
    require(
        lived >= SESSION_SECONDS - EARLY_SECONDS,
        f"{SESSION} had a TTL of {SESSION_SECONDS:g} s, but expired after {lived:.2f} s",
    )
    out.print(
        "With a TTL\n"
        f"  {SESSION}  was written with a TTL of {SESSION_SECONDS:g} s before {dead} was killed,"
        f" and expired after {lived:.1f} s\n"
    )


def require_expired(told: Sequence[Change[Any]], session: Session) -> None:
    """Check that the session was written and then expired, on time and without other changes."""
    kinds = [change.kind for change in told]
    require(kinds == ["put", "expire"], f"the watch has reported {kinds} for {SESSION}")
    put, end = told
    require(put.revision == session.revision, f"{SESSION} was written at another revision")
    before = end.previous
    require(
        before is not None and before.expires_at == session.expires_at,
        f"{SESSION} should expire at {session.expires_at}, but was changed: {before}",
    )
    require(
        end.at >= session.expires_at,
        f"{SESSION} expired at {end.at}, but should expire at {session.expires_at}",
    )


async def catch_up(cluster: Cluster, name: str) -> None:
    """Wait until the node has applied all entries of its leader."""
    deadline = time.monotonic() + CATCH_UP_SECONDS
    while True:
        nodes = await cluster.nodes()
        own = next(node["applied_index"] for node in nodes if node["name"] == name)
        of_leaders = [node["applied_index"] for node in nodes if node["role"] == "leader"]
        if of_leaders == [own]:
            return
        require(
            time.monotonic() < deadline,
            f"{name} has not caught up after {CATCH_UP_SECONDS:.0f} s: it is at the index {own},"
            f" and the leader at {of_leaders}",
        )


async def compare_contents(cluster: Cluster, count: int) -> str:
    """Check that all nodes have the same data. Returns its hash."""
    found = json.loads(await cluster.output("verify --json"))
    require(set(found["members"].values()) == {"same"}, f"the nodes differ: {found['members']}")
    require(found["record_count"] == count, f"the nodes hold {found['record_count']} records")
    return str(found["hash"])


async def verify_acknowledged(kv: KV, acknowledged: Mapping[str, object], count: int) -> None:
    """Check that every acknowledged write is stored, and that there are no other records."""
    found = {entry.key: entry.value async for entry in kv.scan()}
    lost = [key for key, value in acknowledged.items() if found.get(key) != value]
    require(not lost, f"{len(lost)} acknowledged writes are lost or changed, such as {lost[:3]}")
    require(len(found) == count, f"the store holds {len(found):,} records, not {count:,}")


async def verify_told(kv: KV, witness: Witness) -> int:
    """Check that each change of the prefix was reported once, in order. Returns their number."""
    stored = {entry.key: entry.revision async for entry in kv.scan(WATCHED_PREFIX, keys_only=True)}
    require_told_once(await witness.hear(len(stored)), stored)
    return len(stored)


def require_told_once(told: Sequence[Change[Any]], stored: Mapping[str, int]) -> None:
    """Check that each key has exactly one reported change, with the stored revision, in order."""
    revisions = [change.revision for change in told]
    require(revisions == sorted(revisions), "the watch has reported changes in the wrong order")
    twice = [key for key, n in Counter(change.key for change in told).items() if n > 1]
    require(not twice, f"the watch has reported {len(twice)} changes twice, such as {twice[:3]}")
    heard = {change.key: change.revision for change in told if change.kind == "put"}
    missed = [key for key, revision in stored.items() if heard.get(key) != revision]
    require(not missed, f"the watch has missed {len(missed)} changes, such as {missed[:3]}")
    require(
        len(heard) == len(told) == len(stored),
        "the watch has reported changes that were never made",
    )


def named_characters() -> list[int]:
    """Return the code points of all characters that have a name."""
    return [point for point in range(sys.maxunicode + 1) if unicodedata.name(chr(point), "")]


def key_of(point: int) -> str:
    """Return the key of a character."""
    return f"{PREFIX}{point:04X}"


def describe(point: int) -> dict[str, Any]:
    """Return the value that is stored for a character."""
    character = chr(point)
    return {
        "name": unicodedata.name(character),
        "category": unicodedata.category(character),
        "bidirectional": unicodedata.bidirectional(character),
        "decomposition": unicodedata.decomposition(character),
        "combining": unicodedata.combining(character),
        "mirrored": bool(unicodedata.mirrored(character)),
    }


def require(condition: bool, message: str) -> None:
    """Raise DemoFailed with the message unless the condition holds."""
    if not condition:
        raise DemoFailed(message)


@contextmanager
def step(out: Console, what: str) -> Iterator[None]:
    """Print the step and its duration."""
    started = time.perf_counter()
    with out.status(what):
        yield
    out.print(f"{what}: [green]done[/] in {time.perf_counter() - started:.1f} s")


async def _records(
    characters: Sequence[int], killing: asyncio.Future[Any]
) -> AsyncIterator[tuple[str, dict[str, Any]]]:
    """Yield all records. The last tenth waits until the leader was killed.

    Otherwise, the import could be complete before.
    """
    for number, point in enumerate(characters):
        if number == len(characters) * 9 // 10:
            await asyncio.shield(killing)
        yield key_of(point), describe(point)


def _print_figures(out: Console, figures: dict[str, str]) -> None:
    table = Table("figure", Column(justify="right"), box=None, pad_edge=False)
    for name, value in figures.items():
        table.add_row(name, value)
    out.print()
    out.print(table)


async def _until_interrupted(story: Awaitable[None]) -> None:
    """Run the demo. Ctrl-C and SIGTERM cancel it."""
    task = asyncio.ensure_future(story)
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    await task


def main() -> int:
    """Run the demo. Returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--records", type=int, help="import only this number of characters")
    limit: int | None = parser.parse_args().records
    if limit is not None and limit < MIN_RECORDS:
        parser.error(
            f"--records: {limit} is too few to kill the leader during the import: {MIN_RECORDS:,}"
        )

    out = Console(highlight=False, width=None if sys.stdout.isatty() else PIPE_WIDTH)
    err = Console(highlight=False, soft_wrap=True, stderr=True)
    started = time.perf_counter()
    with tempfile.TemporaryDirectory(prefix="kvorum-demo-") as directory:
        cluster = Cluster(directory)
        try:
            asyncio.run(_until_interrupted(demonstrate(cluster, named_characters()[:limit], out)))
        except (DemoFailed, KvorumError) as error:
            err.print(f"[bold red]error:[/] {escape(str(error))}")
            err.print(cluster.run("cluster logs").stdout, markup=False)
            return 1
        except KeyboardInterrupt, asyncio.CancelledError:
            err.print("[bold red]error:[/] interrupted")
            return INTERRUPTED
        finally:
            for number in (signal.SIGINT, signal.SIGTERM):  # No node may be left running.
                signal.signal(number, signal.SIG_IGN)
            with err.status("stopping the nodes"):
                cluster.run("cluster down")
    out.print(f"\n[green]All checks passed[/] in {time.perf_counter() - started:.0f} s.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
