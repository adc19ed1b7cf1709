"""Saves a snapshot of a cluster to a file, as a backup.

A node sends the state that it has applied. By default, the leader first confirms with a majority
how long the log is, and the snapshot comes from a node that has applied all of it. The snapshot
therefore contains every write that was acknowledged before `save` was called. Without a majority,
this is not possible, and `stale` saves the present state of a node.

A node that is not the leader is preferred, because it has less work.

The state of `default` is saved first. Its header lists the other namespaces, whose groups follow
one after the other. Rules:

- A namespace that is created later is not in the file. One that is dropped is left out as a whole.
- If a transfer breaks, for example because its replica has moved, the group is saved again.
- Both need a file that can be truncated, once something of the namespace was written.
- In every other case, such as a group without a leader, the whole backup fails.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import BinaryIO, Final

from kvorum._base.protocol import namespaces
from kvorum._base.protocol.snapshot_file import (
    NEWEST_FORMAT,
    Mark,
    Section,
    SnapshotFileDamaged,
    SnapshotWriter,
    default_namespace,
)
from kvorum._programs.admin.cluster import PAUSE_SECONDS, ClusterAdmin, Status
from kvorum.errors import (
    KvorumError,
    NamespaceNotFound,
    NoLeader,
    NoNodeReachable,
    TooStale,
    Unavailable,
)
from kvorumpb.v1.cluster_pb2 import (
    LEADER,
    BackupHeader,
    BackupTrailer,
    Member,
    SaveSnapshotResponse,
)
from kvorumpb.v1.namespace_pb2 import NamespaceInfo

TIMEOUT_SECONDS: Final = 30.0
"""For finding a node that has all data. The transfer itself has no timeout."""
SPARE_LEADER_SECONDS: Final = 1.0
"""How long to wait for another node. The leader always has all data."""

ATTEMPTS: Final = 5
"""How often the transfer of a group other than `default` may begin."""
_RETRY_SECONDS: Final = 0.2

type Report = Callable[[int, int], None]
"""Called with the bytes written so far, and the approximate total, which is 0 if it is unknown."""

type Parts = AsyncGenerator[SaveSnapshotResponse]
type Export = Callable[[str], Awaitable[Parts]]
"""Finds a source for `default` or for a group such as `@17`, and returns what it sends."""


@dataclass(slots=True)
class SavedSnapshot:
    """The metadata of a saved snapshot."""

    format: int = 0
    sections: list[Section] = field(default_factory=list[Section])
    file_bytes: int = 0
    dropped: list[str] = field(default_factory=list[str])
    """The namespaces that were dropped during the backup."""

    @property
    def header(self) -> BackupHeader:
        return self.sections[0].header

    @property
    def trailer(self) -> BackupTrailer:
        return self.sections[0].trailer


async def save(
    admin: ClusterAdmin,
    sink: BinaryIO,
    report: Report,
    *,
    namespace: str = "",
    can_rewind: bool = False,
    node: str = "",
    stale: bool = False,
    max_format: int = NEWEST_FORMAT,
    timeout: float = TIMEOUT_SECONDS,
    attempts: int = ATTEMPTS,
) -> SavedSnapshot:
    """Write a snapshot of the cluster.

    Args:
        namespace, can_rewind, attempts: see `write`.
        node: the name of the node to use ("n2") for all groups that it has. Empty: any node that
            has all data.
        stale: save the present state of the node, or of the node with the most recent data, even if
            it lacks acknowledged writes.
        max_format: the highest format of the states. A node may choose a lower one.
        timeout: seconds for finding the node for one group.

    Raises:
        NoLeader: there is no leader that could say which writes were acknowledged. Use `stale`.
        NoNodeReachable: no node answers, or not the requested one.
        TooStale: the node lacks acknowledged writes.
        Overloaded: the node already sends the maximum number of snapshots.
        SnapshotFileDamaged: the data was damaged during the transfer.
    """

    async def export(reference: str) -> Parts:
        group = "" if reference == namespaces.DEFAULT else reference
        deadline = asyncio.get_running_loop().time() + timeout
        index = 0 if stale else await admin.confirmed_index(timeout=timeout, namespace=group)
        address = await _choose(admin, group, node, index, deadline)
        return _fresh(admin.snapshot(address, max_format=max_format, namespace=reference), index)

    if namespace in ("", namespaces.DEFAULT):
        return await write(
            export, sink, report, namespace=namespace, can_rewind=can_rewind, attempts=attempts
        )
    [found] = (await admin.namespaces(namespace, timeout=timeout)).namespaces
    backup = _Backup(export, SnapshotWriter(sink), report, can_rewind, attempts)
    return await backup.save_alone(found)


async def write(
    export: Export,
    sink: BinaryIO,
    report: Report,
    *,
    namespace: str = "",
    can_rewind: bool = False,
    attempts: int = ATTEMPTS,
) -> SavedSnapshot:
    """Write what the nodes send.

    Args:
        namespace: save only this one.
        can_rewind: the sink is an empty file that may be truncated.
        attempts: how often the transfer of a group may begin.
    """
    async with aclosing(await export(namespaces.DEFAULT)) as parts:
        header = await _header_of(parts)
        writer = SnapshotWriter(sink, None if header.namespaces else header)
        backup = _Backup(export, writer, report, can_rewind, attempts)
        if namespace in ("", namespaces.DEFAULT):
            if header.namespaces:
                writer.namespace(default_namespace())
                writer.begin(header)
            await backup.copy(Section(default_namespace(), 0, header, BackupTrailer()), parts)
    if not namespace:
        await backup.save_all(header.namespaces)
    elif namespace != namespaces.DEFAULT:
        return await backup.save_alone(_find(header.namespaces, namespace))
    if header.namespaces:
        writer.end()
    return backup.result()


class _Backup:
    """A file that is being written."""

    def __init__(
        self,
        export: Export,
        writer: SnapshotWriter,
        report: Report,
        can_rewind: bool,
        attempts: int,
    ) -> None:
        self._export = export
        self._writer = writer
        self._report = report
        self._can_rewind = can_rewind
        self._attempts = attempts
        self._saved = SavedSnapshot(writer.format)

    def result(self) -> SavedSnapshot:
        self._saved.file_bytes = self._writer.bytes_written
        return self._saved

    async def save_alone(self, namespace: NamespaceInfo) -> SavedSnapshot:
        await self._save_namespace(namespace)
        self._writer.end()
        return self.result()

    async def save_all(self, listed: Iterable[NamespaceInfo]) -> None:
        for namespace in listed:
            mark, count = self._writer.mark(), len(self._saved.sections)
            try:
                await self._save_namespace(namespace)
            except NamespaceNotFound:
                if not self._rewind(mark):
                    raise Unavailable(
                        f"the namespace {namespace.name!r} was dropped while it was saved, and a"
                        " part of it is already in the output: try again"
                    ) from None
                del self._saved.sections[count:]
                self._saved.dropped.append(namespace.name)

    async def copy(self, section: Section, parts: Parts) -> None:
        """Write the parts after the header."""
        writer = self._writer
        total = self._saved.file_bytes + section.header.estimated_bytes
        async for part in parts:
            if part.HasField("trailer"):
                writer.finish(part.trailer)
                with suppress(KvorumError):  # the snapshot is complete
                    # Read the end of the stream. Otherwise the audit log of the node contains
                    # CANCELLED.
                    await anext(parts, None)
                section.trailer.CopyFrom(part.trailer)
                self._saved.sections.append(section)
                self._saved.file_bytes = writer.bytes_written
                return
            writer.chunk(part.chunk)
            self._report(writer.bytes_written, total)
        raise _incomplete()

    async def _save_namespace(self, found: NamespaceInfo) -> None:
        namespace = NamespaceInfo(
            name=found.name, id=found.id, settings=found.settings, partitions=found.partitions
        )
        for group in found.groups:  # without its leader and its replicas
            namespace.groups.add(id=group.id)
        for partition in range(len(namespace.groups)):
            try:
                await self._save_group(namespace, partition)
            except Unavailable as error:
                name = namespaces.group_name(namespace, partition)
                advice = (
                    ". --stale saves a namespace without a leader if one of its replicas answers"
                    if isinstance(error, NoLeader)
                    else ""
                )
                raise Unavailable(f"cannot save {name}: {error.message}{advice}") from error

    async def _save_group(self, namespace: NamespaceInfo, partition: int) -> None:
        reference = namespaces.group_reference(namespace.groups[partition].id)
        mark = self._writer.mark()
        for attempt in range(1, self._attempts + 1):
            async with aclosing(await self._export(reference)) as parts:
                try:
                    header = await _header_of(parts)
                    if partition == 0:
                        self._writer.namespace(namespace)
                    self._writer.begin(header)
                    await self.copy(Section(namespace, partition, header, BackupTrailer()), parts)
                except Unavailable as error:
                    if not self._rewind(mark):
                        raise
                    if attempt == self._attempts:
                        raise Unavailable(
                            f"{error.message}. This was attempt {attempt}: --attempts allows more"
                        ) from error
                else:
                    return
            await asyncio.sleep(attempt * _RETRY_SECONDS)

    def _rewind(self, mark: Mark) -> bool:
        """Delete what was written after the mark. Returns False if that is not possible."""
        if self._can_rewind:
            self._writer.rewind(mark)
        return self._writer.mark() == mark


async def _header_of(parts: Parts) -> BackupHeader:
    first = await anext(parts, None)
    if first is None:
        raise _incomplete()
    return first.header


def _incomplete() -> SnapshotFileDamaged:
    return SnapshotFileDamaged("the node has sent only a part of the snapshot: try again")


def _find(listed: Sequence[NamespaceInfo], name: str) -> NamespaceInfo:
    for namespace in listed:
        if namespace.name == name:
            return namespace
    raise namespaces.not_found(name)


async def _fresh(parts: Parts, index: int) -> Parts:
    """Pass on what a node sends, which must have applied the log up to `index`."""
    async with aclosing(parts):
        async for part in parts:
            header = part.header
            if part.HasField("header") and header.index < index:  # it was restarted or replaced
                raise TooStale(f"{header.node} has applied {header.index}, not {index}: try again")
            yield part


async def _choose(admin: ClusterAdmin, group: str, node: str, index: int, deadline: float) -> str:
    """Return the address of a node that has applied the index and has the requested name."""
    loop = asyncio.get_running_loop()
    spare_until = loop.time() + SPARE_LEADER_SECONDS
    while True:
        survey = await admin.survey(namespace=group)
        survey.refuse_several_clusters()
        if isinstance(survey.refusal, NamespaceNotFound):
            raise survey.refusal
        found = {
            address: status
            for address, status in survey.answers.items()
            if not group or _is_voter(status)
        }
        named = {address: status for address, status in found.items() if status.name == node}
        if named or (node and not group):
            found = named
        spared = index and len(found) > 1 and loop.time() < spare_until
        able = {
            address: status
            for address, status in found.items()
            if status.applied_index >= index and not (spared and status.role == LEADER)
        }
        if able:
            return max(able, key=lambda address: _rank(able[address]))
        if loop.time() >= deadline:
            silence = f"{node} does not answer" if node else "no node answers"
            raise _none_found(
                "no replica answers" if group else silence, index, found, tuple(survey.outcomes)
            )
        await asyncio.sleep(PAUSE_SECONDS)


def _is_voter(status: Status) -> bool:
    """Whether the node exports a group other than `default`."""
    kinds = {member.name: member.kind for member in status.members}
    return bool(status.role) and kinds.get(status.name) in (Member.VOTER, Member.OUTGOING)


def _rank(status: Status) -> tuple[int, bool]:
    return status.applied_index, status.role != LEADER


def _none_found(
    silence: str, index: int, found: dict[str, Status], asked: tuple[str, ...]
) -> NoNodeReachable | TooStale:
    if not found:
        return NoNodeReachable(f"{silence}: asked {', '.join(asked)}", nodes=asked)
    best = max(found.values(), key=lambda status: status.applied_index)
    return TooStale(
        f"{best.name} has applied the log up to {best.applied_index}, but acknowledged writes go up"
        f" to {index}. --stale saves the snapshot anyway, and a longer --timeout waits for the node"
    )
