"""`kvorum snapshot verify | restore`, and the data for backups of an embedded store.

kvorum/_base/protocol/snapshot_file.py describes the file format. bootstrap/new_cluster.py restores
a file.
"""

import json
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from rich.markup import escape

from kvorum import limits
from kvorum._programs.cli_base import console, snapshot_view
from kvorum._programs.cli_base.options import STDIN, JsonOption
from kvorum._programs.cli_base.paths import open_source, size_of
from kvorum.errors import StorageError
from kvorum.units import format_size
from kvorum_node.commands.init import (
    DataDirOption,
    NameOption,
    check_first_member,
    print_start,
)

if TYPE_CHECKING:
    from kvorum._base.protocol.snapshot_file import SnapshotFile
    from kvorumpb.v1.cluster_pb2 import SaveSnapshotResponse

SHOWN_DIGITS: Final = 16
"""The length of the hash in the summary. `--json` prints the complete hash."""

ReadFileArgument = Annotated[str, typer.Argument(help="The snapshot file. `-` reads stdin.")]
OptionalAddressOption = Annotated[
    str,
    typer.Option(
        metavar="host:port",
        envvar="KVORUM_ADVERTISE",
        help="The address under which others reach the node. Required without --embedded.",
    ),
]


def verify(file: ReadFileArgument, *, as_json: JsonOption = False) -> None:
    """Check a snapshot file, and show its contents. This does not need a running node.

    The command checks the structure and all checksums. In format 1, it also checks all records, and
    the hash that the node computed. The exit status is 1 if the file is damaged.
    """
    from kvorum_node.group.snapshots.check import verify as check  # noqa: PLC0415 - imports the node

    with (
        _open_snapshot(file) as (opened, size),
        snapshot_view.progress("verifying", size) as progress,
    ):
        task = progress.task_ids[0]
        check(opened, lambda done: progress.update(task, completed=done))
        facts = snapshot_view.describe(opened.sections, opened.format, opened.bytes_read)
    if as_json:
        print(json.dumps({"file": file, **facts}, indent=2))
        return
    if "namespaces" in facts:
        _print_namespaces(facts)
        saved = {section.namespace.name for section in opened.sections}
        listed = opened.sections[0].header.namespaces
        _warn_about_missing(one.name for one in listed if one.name not in saved)
    else:
        _print_state(facts)
    console.err().print("the snapshot is valid", soft_wrap=True)


def _print_namespaces(facts: dict[str, Any]) -> None:
    text = f"cluster {facts['cluster_id']}, kvorum {facts['version']}, taken {facts['taken_at']}"
    console.out().print(f"{escape(text)}, format {facts['format']}", soft_wrap=True)
    table = console.new_table("namespace", "node", "position", "revision", "records", "size")
    for group in (group for namespace in facts["namespaces"] for group in namespace["groups"]):
        table.add_row(
            group["name"],
            escape(group["node"]),
            f"{group['index']}@{group['term']}",
            f"{group['revision']:,}",
            f"{group['record_count']:,}",
            format_size(group["content_bytes"]),
        )
    console.out().print(table)


def _warn_about_missing(names: Iterable[str]) -> None:
    if missing := ", ".join(names):
        text = f"the cluster also had these namespaces, which are not in the file: {missing}"
        console.err().print(escape(text), soft_wrap=True)


def _print_state(facts: dict[str, Any]) -> None:
    digest = "hash" if facts["hash"] else "checksum"
    table = console.new_table("", "")
    table.show_header = False
    for label, value in (
        ("cluster", facts["cluster_id"]),
        ("node", f"{facts['node']}, kvorum {facts['version']}"),
        ("taken", facts["taken_at"]),
        ("log time", facts["log_time"]),
        ("position", f"{facts['index']}@{facts['term']} (revision {facts['revision']:,})"),
        ("records", f"{facts['record_count']:,}"),
        ("format", str(facts["format"])),
        (
            "content",
            f"{facts['content_bytes']:,} bytes, {digest} {facts[digest][:SHOWN_DIGITS]}...",
        ),
    ):
        table.add_row(label, escape(value))
    console.out().print(table)


def restore(
    file: ReadFileArgument,
    data_dir: DataDirOption,
    advertise: OptionalAddressOption = "",
    *,
    embedded: Annotated[
        bool,
        typer.Option("--embedded", help="Create an embedded store instead of a cluster."),
    ] = False,
    name: NameOption = "n1",
    first_revision: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=limits.MAX_FIRST_REVISION,
            metavar="revision",
            help="Continue at this revision instead of the time in microseconds. It must exceed all"
            " revisions of the old cluster and of earlier restores.",
        ),
    ] = None,
    reset_clock: Annotated[
        bool,
        typer.Option(
            "--reset-clock",
            help="Move a wrong log time to the real time. TTLs keep their remaining time.",
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Create a new cluster from a snapshot file, with this node as its only member.

    The data directory must be empty. The command checks the file and the restored data. To restore
    one namespace into a running cluster, use `kvorum namespace restore`.

    The new cluster has a different ID than the old one. Nodes of the old cluster must not run at
    addresses that clients use.
    """
    if embedded == bool(advertise):
        raise typer.BadParameter("give either --advertise HOST:PORT or --embedded")
    module, node, address = check_first_member("restoring", name, None if embedded else advertise)
    with (
        _open_snapshot(file) as (opened, size),
        snapshot_view.progress("restoring", size) as progress,
    ):
        written = progress.task_ids[0]
        checked = progress.add_task("checking", total=None, visible=False)

        def check(done: int) -> None:
            total = opened.trailer.content_bytes
            progress.update(checked, completed=done, total=total, visible=True)

        founded = module.restore(
            data_dir,
            opened,
            node=node,
            address=address,
            written=lambda done: progress.update(written, completed=done),
            checked=check,
            first_revision=first_revision or 0,
            reset_clock=reset_clock,
        )
        facts = snapshot_view.describe(opened.sections, opened.format, opened.bytes_read)
    if not as_json:
        console.out().print(f"restored {snapshot_view.summary(facts)}", soft_wrap=True)
    _warn_about_missing(founded.missing)
    if as_json or not embedded:
        print_start(founded, data_dir, as_json=as_json)


@asynccontextmanager
async def export_directory(
    path: Path, max_format: int
) -> AsyncIterator[Callable[[str], Awaitable[AsyncGenerator[SaveSnapshotResponse]]]]:
    """Provide a function that exports a group of a directory, which programs may be using."""
    from kvorum_node.sharing.guest import join  # noqa: PLC0415 - imports all of the node
    from kvorum_node.storage.data_directory import stored_identity  # noqa: PLC0415 - the same

    if stored_identity(path) is None:
        raise StorageError(f"{path} does not contain a store")
    node = await join(
        path.absolute(),  # noqa: ASYNC240 - fast
        history_seconds=limits.DEFAULT_HISTORY_SECONDS,
        timeout_seconds=limits.DEFAULT_TIMEOUT_SECONDS,
    )

    async def export(reference: str) -> AsyncGenerator[SaveSnapshotResponse]:
        return node.save_snapshot(max_format, reference)

    try:
        yield export
    finally:
        await node.close()


@contextmanager
def _open_snapshot(name: str) -> Iterator[tuple[SnapshotFile, int | None]]:
    """Open a snapshot file. Returns its size, too, or None if the size is unknown."""
    from kvorum._base.protocol.snapshot_file import SnapshotFile  # noqa: PLC0415 - imports protobuf

    with open_source(name) as source:
        yield SnapshotFile(source, "stdin" if name == STDIN else name), size_of(source)
