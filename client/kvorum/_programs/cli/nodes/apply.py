"""`kvorum apply`: gives a cluster the namespaces, roles and users that a file declares."""

import asyncio
from functools import cache
from pathlib import Path
from typing import Annotated

import typer

from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.options import ClusterOption
from kvorum._programs.cli_base.store import choose_target, with_path
from kvorum.errors import InvalidArgument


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
    revision: Annotated[
        str,
        typer.Option(
            envvar="KVORUM_APPLY_REVISION",
            metavar="TEXT",
            help="Skip the entries that were applied with the same TEXT, and are unchanged in the"
            " file. This keeps changes that were made with commands since then.",
            show_default=False,
        ),
    ] = "",
    revoke_unusable: Annotated[
        bool,
        typer.Option(
            "--revoke-unusable",
            envvar="KVORUM_APPLY_REVOKE_UNUSABLE",
            help="Revoke the token of a file that is missing or invalid.",
        ),
    ] = False,
    grace: Annotated[
        float,
        typer.Option(
            envvar="KVORUM_APPLY_GRACE",
            parser=seconds(),
            metavar=METAVAR,
            help="With --revoke-unusable: keep a token until its file has been missing or empty for"
            " this long. A file that has never had a token then revokes nothing.",
        ),
    ] = 0,
    target: ClusterOption = None,
) -> None:
    """Create or update the namespaces, roles and users that a file declares.

    The command prints each change. A mistake in one entry does not stop the others. The command is
    idempotent: running it again changes nothing. It never drops a namespace.
    docs/operations/apply.md describes the file, and docs/reference/apply.md has all rules.
    """
    from kvorum._programs.apply import declaration, reconciliation  # noqa: PLC0415 - imports grpc

    if grace and not revoke_unusable:
        raise InvalidArgument("--grace needs --revoke-unusable")
    first = declaration.read(file)
    warn_once = cache(console.warn)

    @cache
    def report(mistake: declaration.Mistake) -> None:
        console.print_error(f"{file}: {mistake.place}: {mistake.reason}")

    def read() -> declaration.Declaration:
        current = declaration.read(file) if Path(file).is_file() else first  # A pipe is empty now.
        for warning in current.warnings():
            warn_once(warning)
        for mistake in current.mistakes:
            report(mistake)
        return current

    read()  # Show the mistakes even if there is no cluster.
    cluster = with_path(choose_target(target), "")
    options = reconciliation.Options(wait, nodes, revision, grace if revoke_unusable else None)
    if failed := asyncio.run(reconciliation.reconcile(cluster, read, report, options)):
        raise InvalidArgument(f"the file is applied except for {', '.join(sorted(failed))}")
    print("the file is applied" if revision else "the cluster matches the file")
