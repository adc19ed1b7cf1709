"""`kvorum compact`: deletes old history."""

import json
from typing import Annotated

import typer

from kvorum import limits
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import ClusterOption, JsonOption
from kvorum._programs.cli_base.store import choose_namespace, choose_target, with_admin


def compact(
    revision: Annotated[
        int,
        typer.Argument(
            min=1, max=limits.MAX_INTEGER, help="The oldest revision that remains readable."
        ),
    ],
    *,
    as_json: JsonOption = False,
    target: ClusterOption = None,
    namespace: NamespaceOption = None,
    timeout: Annotated[
        float,
        typer.Option(parser=seconds(0.1), metavar=METAVAR, help="The timeout of the command."),
    ] = 30.0,
) -> None:
    """Delete the history before a revision, to free disk space.

    Nodes run this history compaction automatically for MVCC revisions that are older than
    --history-seconds. The disk space becomes available a little later. In a partitioned namespace,
    name one partition: --namespace cache/3.
    """
    name = choose_namespace(choose_target(target), namespace)
    oldest = with_admin(
        target, lambda admin: admin.compact(revision, timeout=timeout, namespace=name)
    )
    if as_json:
        print(json.dumps({"oldest_revision": oldest}))
    elif oldest == revision:
        console.out().print(f"revision {oldest} is now the oldest readable revision")
    else:
        console.out().print(f"nothing to delete: revision {oldest} is the oldest readable revision")
