"""`kvorum apply`: gives a cluster the namespaces, roles and users that a file declares."""

import asyncio
from functools import cache
from pathlib import Path
from typing import Annotated

import typer

from kvorum.cli.common import console
from kvorum.cli.common.durations import METAVAR, seconds
from kvorum.cli.common.options import ClusterOption
from kvorum.cli.common.store import choose_target, with_path


def apply(
    file: Annotated[str, typer.Argument(help="A file `*.toml`, or JSON. `-` reads stdin.")],
    *,
    wait: Annotated[
        float,
        typer.Option(
            parser=seconds(),
            metavar=METAVAR,
            help="How long to try again while the cluster is not available.",
        ),
    ] = 60,
    nodes: Annotated[
        int,
        typer.Option(
            min=1, metavar="N", help="Before creating a namespace, wait until N voters are running."
        ),
    ] = 1,
    target: ClusterOption = None,
) -> None:
    """Create or update the namespaces, roles and users that a file declares.

    The command checks the whole file first, and prints each change. It is idempotent: running it
    again changes nothing. It never drops a namespace. docs/operations/apply.md describes the file.
    """
    from kvorum.cli.nodes import declaration, reconciliation  # noqa: PLC0415 - imports grpc

    first = declaration.read(file)
    warn_once = cache(console.warn)

    def read() -> declaration.Declaration:
        current = declaration.read(file) if Path(file).is_file() else first  # A pipe is empty now.
        for warning in current.warnings():
            warn_once(warning)
        return current

    cluster = with_path(choose_target(target), "")
    asyncio.run(reconciliation.reconcile(cluster, read, wait=wait, nodes=nodes))
    print("the cluster matches the file")
