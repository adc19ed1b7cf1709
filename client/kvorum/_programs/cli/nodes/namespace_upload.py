"""Sends one namespace of a snapshot file to a running cluster, and waits for its replicas."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from itertools import chain, islice
from typing import Final

from kvorum._base.protocol.snapshot_file import Section, SnapshotFile
from kvorum._programs.admin.cluster import PAUSE_SECONDS, ClusterAdmin
from kvorum.errors import InvalidArgument, NamespaceNotFound
from kvorumpb.v1.cluster_pb2 import SaveSnapshotResponse
from kvorumpb.v1.namespace_pb2 import (
    CreateNamespace,
    GetNamespacesResponse,
    GroupInfo,
    NamespaceInfo,
    ReplicaInfo,
)

_WAITING_SECONDS: Final = 35.0
"""How long copies may wait. The cluster repeats a failed copy after 30 s, and a node may be about
to free space."""


async def restore(
    admin: ClusterAdmin,
    file: SnapshotFile,
    name: str,
    *,
    source: str = "",
    replicas: int | None = None,
    report: Callable[[int], None],
) -> list[Section]:
    """Create the namespace `name`, and return the states that it has received.

    Args:
        source: the namespace in the file. Empty: the only one, or else the one called `name`.
        replicas: replaces the setting in the file.
        report: called with the bytes of the file that were read.

    Raises:
        InvalidArgument: the file has no such namespace.
        SnapshotFileDamaged, and the errors of ClusterAdmin.restore_namespace.
    """
    source = source or _usual_source(file, name)
    sections = file.read_sections()
    for first in sections:
        if first.namespace.name == source:
            break
        for _ in file.chunks():
            report(file.bytes_read)
    else:
        names = dict.fromkeys(section.namespace.name for section in file.sections)
        raise InvalidArgument(
            f"the file has no namespace {source!r}, but only {', '.join(names)}: choose one with"
            " --from"
        )
    saved = first.namespace
    request = CreateNamespace(name=name, settings=saved.settings, partitions=saved.partitions)
    if replicas is not None:
        request.settings.replicas = replicas
    states = chain([first], islice(sections, len(saved.groups) - 1))
    await admin.restore_namespace(request, _parts(file, states, report))
    return file.sections[-len(saved.groups) :]


def _usual_source(file: SnapshotFile, name: str) -> str:
    """Only a file that begins with `default` can have further namespaces."""
    first = file.sections[0]
    return name if first.header.namespaces else first.namespace.name


async def _parts(
    file: SnapshotFile, states: Iterator[Section], report: Callable[[int], None]
) -> AsyncGenerator[SaveSnapshotResponse]:
    """The file is read in a thread: a pipe can block, and the connection needs the event loop."""
    while state := await asyncio.to_thread(next, states, None):
        yield SaveSnapshotResponse(header=state.header)
        chunks = file.chunks()
        while (chunk := await asyncio.to_thread(next, chunks, None)) is not None:
            yield SaveSnapshotResponse(chunk=chunk)
            report(file.bytes_read)
        yield SaveSnapshotResponse(trailer=state.trailer)


async def wait_for_replicas(
    admin: ClusterAdmin,
    name: str,
    report: Callable[[int, int], None],
    explain: Callable[[str], None],
) -> str:
    """Wait until every group of a namespace has a leader and all its replicas.

    Args:
        report: called with the number of replicas, and the number that is wanted.
        explain: called with the reason when the copies begin to wait.

    Returns an empty text, or why further replicas cannot be expected now.
    """
    now = asyncio.get_running_loop().time
    waiting_since: float | None = None
    while True:
        found = await admin.namespaces()
        namespace = next((one for one in found.namespaces if one.name == name), None)
        if namespace is None:
            raise NamespaceNotFound(f"the namespace {name!r} was dropped", namespace=name)
        staying = [node for node in found.nodes if not node.draining]
        each = min(namespace.settings.replicas, len(staying))
        counts = [min(each, _active(group)) for group in namespace.groups]
        report(sum(counts), each * len(counts))
        if all(group.leader for group in namespace.groups):
            if min(counts) == each:
                return ""
            if obstacle := await _obstacle(admin, found, min(counts)):
                return obstacle
        if not (reason := _why_copies_wait(found, namespace, each)):
            waiting_since = None
        elif waiting_since is None:
            waiting_since = now()
            explain(reason)
        elif now() - waiting_since >= _WAITING_SECONDS:
            return reason
        await asyncio.sleep(PAUSE_SECONDS)


def _why_copies_wait(found: GetNamespacesResponse, namespace: NamespaceInfo, each: int) -> str:
    """Why the missing replicas are not copied. Empty while one of them can still arrive."""
    reasons = {group: moves.reason for moves in found.waiting_moves for group in moves.groups}
    incomplete = [reasons.get(group.id, "") for group in namespace.groups if _active(group) < each]
    replicas = (replica for group in namespace.groups for replica in group.replicas)
    is_copying = any(replica.state == ReplicaInfo.JOINING for replica in replicas)
    return "; ".join(dict.fromkeys(incomplete)) if all(incomplete) and not is_copying else ""


def _active(group: GroupInfo) -> int:
    return sum(replica.state == ReplicaInfo.ACTIVE for replica in group.replicas)


async def _obstacle(admin: ClusterAdmin, found: GetNamespacesResponse, reached: int) -> str:
    if found.moves_paused:
        return "moves are paused"
    view = await admin.status(await admin.find_leader())
    voters = {member.name for member in view.members if member.kind == member.VOTER}
    able = [node for node in found.nodes if node.up and not node.draining and node.name in voters]
    if len(able) <= reached:
        return f"only {len(able)} of the nodes can take replicas now"
    return view.alarms[0].message if view.alarms else ""
