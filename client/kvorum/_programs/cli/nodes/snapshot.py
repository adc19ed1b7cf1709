"""`kvorum snapshot save`: saves the whole store, or one namespace, to a file.

kvorum/_base/protocol/snapshot_file.py describes the file format. snapshot_download.py selects the
node that creates the snapshot. The commands `verify` and `restore` belong to the node.
"""

import asyncio
import json
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, BinaryIO, Final

import typer
from rich.markup import escape

from kvorum._base.protocol import namespaces
from kvorum._calls.target import Cluster, Directory, parse_target
from kvorum._programs.cli.nodes import node_commands
from kvorum._programs.cli_base import console, part_file, snapshot_view
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.options import JsonOption, TargetOption
from kvorum._programs.cli_base.store import choose_namespace, choose_target
from kvorum.errors import InvalidArgument, InvalidTarget, PermissionDenied

if TYPE_CHECKING:
    from kvorum._base.protocol.snapshot_file import Section
    from kvorum._programs.cli.nodes.snapshot_download import Report, SavedSnapshot

STDOUT: Final = "-"

MaxFormatOption = Annotated[
    int,
    typer.Option(
        min=1,
        max=2,
        metavar="N",
        help="The highest format of the data. Format 1 is much slower, but it contains"
        " no data whose history was deleted.",
    ),
]
OnlyOption = Annotated[
    str | None,
    # Without KVORUM_NAMESPACE: a variable must not make backups incomplete.
    typer.Option("--namespace", metavar="NAME", help="Save only this namespace."),
]

app = typer.Typer(help="Save the whole store to a file, and restore it.")


@app.command()
def save(
    file: Annotated[str, typer.Argument(help="The snapshot file. `-` writes to stdout.")],
    *,
    namespace: OnlyOption = None,
    node: Annotated[
        str, typer.Option(metavar="NAME", help="Save from this node, such as n2. Default: any.")
    ] = "",
    stale: Annotated[
        bool,
        typer.Option("--stale", help="Accept a node that may not have the latest writes."),
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Replace an older backup of this cluster.")
    ] = False,
    max_format: MaxFormatOption = 2,
    as_json: JsonOption = False,
    target: TargetOption = None,
    timeout: Annotated[
        float,
        typer.Option(
            parser=seconds(0.1), metavar=METAVAR, help="The timeout to find a suitable node."
        ),
    ] = 30.0,
    attempts: Annotated[
        int,
        typer.Option(
            min=1, metavar="N", help="How often to begin a namespace whose transfer breaks."
        ),
    ] = 5,
) -> None:
    """Save a snapshot of all namespaces to a file. The store stays available.

    The snapshot contains all writes that were acknowledged before the command started. To ensure
    this, every namespace needs a leader with a majority. With --stale, this is not necessary, but
    the latest writes can be missing.

    The snapshot has the records, history, indexes, TTLs, key leases, rate limits and users, the
    settings of the namespaces, and the stored results for retried writes. The file is called
    FILE.part until it is complete. Only its owner can read it.

    --force keeps a backup that belongs to an unrelated cluster, or that is newer than the new one,
    and fails. A restored cluster is related to its origin.

    The command prefers a follower. A node creates up to two snapshots at a time, and meanwhile
    keeps overwritten data on its disk. It sends at most `snapshot_rate_bytes` per second, and
    spends at most two thirds of its time on reading. The backup fails if a database file is
    damaged. The node falls back to format 1 if it has less than 128 MiB of free space, or
    if its file system has no hard links.

    KVORUM_NAMESPACE does not apply, and --node applies only to the namespaces that this node has. A
    namespace that is created during the backup is left out, and so is one that is dropped before it
    was saved. If a namespace other than `default` moves or its node fails, it is saved again. On
    stdout, a drop or a move in the middle of a namespace fails the command.
    """
    target = choose_target(target)
    chosen, only = parse_target(target), choose_namespace(target, namespace)
    if only:
        namespaces.check_name(only)  # a partition cannot be restored alone
    if file == STDOUT and (as_json or sys.stdout.isatty()):
        raise InvalidArgument("the snapshot goes to stdout: redirect it, and omit --json")
    with _open_sink(file, force=force) as sink, snapshot_view.progress("saving") as progress:

        def report(done: int, total: int) -> None:
            progress.update(progress.task_ids[0], completed=done, total=max(done, total) or None)

        can_rewind = file != STDOUT
        match chosen:
            case Cluster(addresses):
                work = _save_cluster(
                    addresses,
                    sink,
                    report,
                    namespace=only,
                    can_rewind=can_rewind,
                    node=node,
                    stale=stale,
                    max_format=max_format,
                    timeout=timeout,
                    attempts=attempts,
                )
            case Directory(path) if not (node or stale):
                work = _save_directory(path, sink, report, only, max_format, can_rewind=can_rewind)
            case _:
                raise InvalidTarget(
                    f"{chosen} is not a cluster: --node and --stale need one, and data in"
                    " memory cannot be saved"
                )
        saved = asyncio.run(work)
        if force and file != STDOUT:
            _protect_other_backup(Path(file), saved)
    _print_result(saved, file, as_json=as_json)


def _protect_other_backup(path: Path, saved: SavedSnapshot) -> None:
    """Refuse to replace a backup that the new one does not continue.

    Nodes that have lost their data can form an empty cluster, even with the same ID. A job that
    reuses its file names would then replace all backups of the lost data.
    """
    from kvorum._base.protocol.snapshot_file import SnapshotFile, SnapshotFileDamaged  # noqa: PLC0415 - slow

    try:
        with path.open("rb") as source:
            reason = _find_gap(SnapshotFile(source, str(path)).read_sections(), saved.sections)
    except FileNotFoundError, SnapshotFileDamaged:
        return
    if reason:
        raise InvalidArgument(
            f"{path} {reason}, so it was not replaced: restore it if data is missing. Otherwise,"
            " move the old backups to another directory"
        )


def _find_gap(old: Iterable[Section], new: Sequence[Section]) -> str | None:
    """Compare all groups that both backups have, because `default` can be almost unused."""
    from kvorum._base.network.cluster_identity import are_related  # noqa: PLC0415 - slow

    has_default = any(one.group == namespaces.DEFAULT_GROUP for one in new)

    def identify(section: Section) -> object:
        """A new cluster numbers its groups anew. Only `default` shows that it is still the same."""
        return section.group if has_default else (section.namespace.name, section.partition)

    cluster, remaining = new[0].header.cluster_id, {identify(one): one.header for one in new}
    for section in old:
        before = section.header
        if not are_related(before.cluster_id, cluster):
            return f"is a backup of the cluster {before.cluster_id}, not of {cluster}"
        if (now := remaining.pop(identify(section), None)) is not None:
            # `namespace recover` can shorten the log of another group, but skips its revisions.
            is_same_log = section.group == namespaces.DEFAULT_GROUP and before.cluster_id == cluster
            if now.revision < before.revision or (is_same_log and now.index < before.index):
                return "has later writes than the cluster, which may have lost its data"
        if not remaining:  # The next section would be found by reading the content of this one.
            break
    return None


def _print_result(saved: SavedSnapshot, file: str, *, as_json: bool) -> None:
    for name in saved.dropped:
        console.err().print(f"{escape(name)} was dropped during the backup, and is not in the file")
    facts = snapshot_view.describe(saved.sections, saved.format, saved.file_bytes)
    if as_json:
        print(json.dumps({"file": file, **facts}, indent=2))
    elif file == STDOUT:
        console.err().print(f"saved {snapshot_view.summary(facts)}", soft_wrap=True)
    else:
        console.out().print(
            f"saved {snapshot_view.summary(facts)} to {escape(file)}", soft_wrap=True
        )


app.command()(node_commands.verify)
app.command()(node_commands.restore)


async def _save_cluster(
    addresses: tuple[str, ...],
    sink: BinaryIO,
    report: Report,
    *,
    namespace: str,
    can_rewind: bool,
    node: str,
    stale: bool,
    max_format: int,
    timeout: float,
    attempts: int,
) -> SavedSnapshot:
    from kvorum._programs.admin.cluster import ClusterAdmin  # noqa: PLC0415 - imports grpc
    from kvorum._programs.cli.nodes import snapshot_download  # noqa: PLC0415 - the same

    async with ClusterAdmin(addresses) as admin:
        try:
            return await snapshot_download.save(
                admin,
                sink,
                report,
                namespace=namespace,
                can_rewind=can_rewind,
                node=node,
                stale=stale,
                max_format=max_format,
                timeout=timeout,
                attempts=attempts,
            )
        except PermissionDenied as error:
            # The search for a node is denied first, and its advice would not be sufficient.
            raise PermissionDenied("only administrators may save snapshots") from error


async def _save_directory(
    path: Path,
    sink: BinaryIO,
    report: Report,
    namespace: str,
    max_format: int,
    *,
    can_rewind: bool,
) -> SavedSnapshot:
    from kvorum._programs.cli.nodes import snapshot_download  # noqa: PLC0415 - imports grpc

    async with node_commands.export_directory(path, max_format) as export:
        return await snapshot_download.write(
            export, sink, report, namespace=namespace, can_rewind=can_rewind
        )


@contextmanager
def _open_sink(name: str, *, force: bool) -> Iterator[BinaryIO]:
    if name == STDOUT:
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
    else:
        with part_file.created(Path(name), force=force) as file:
            yield file
