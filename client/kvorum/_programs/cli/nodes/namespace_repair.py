"""`kvorum namespace restore | recover`: brings a namespace back into a running cluster."""

import json
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape

from kvorum._base.protocol import namespaces
from kvorum._programs.cli_base import console, snapshot_view
from kvorum._programs.cli_base.options import STDIN, ClusterOption, JsonOption
from kvorum._programs.cli_base.paths import open_source, size_of
from kvorum._programs.cli_base.store import with_admin
from kvorum._programs.cli_base.transfer_view import look_with, waiting
from kvorum.errors import InvalidArgument

if TYPE_CHECKING:
    from kvorum._programs.admin.cluster import ClusterAdmin
    from kvorum._programs.cli.nodes.lost_groups import LostGroup

SURVIVOR = """\
{name} continues with its replica on {node}, whose log ends at {last}.
- Acknowledged writes that had not reached {node} are lost. It has at least revision {revision:,}.
- Writes after entry {commit} become permanent, even if they were not acknowledged."""

NO_SURVIVOR = "{name} has no replica left, and continues EMPTY: all its records are lost."

REMOVAL = """\
This removes {nodes} from the cluster permanently, with the replicas of all namespaces.
If these nodes can be started again, do that instead: no write is lost then."""


def restore(
    name: Annotated[str, typer.Argument(help="The name of the new namespace.")],
    file: Annotated[str, typer.Argument(help="The snapshot file. `-` reads stdin.")],
    *,
    source: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="NAME",
            help="The namespace in the file. Default: the only one, or that with the new name.",
        ),
    ] = "",
    replicas: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="The number of copies. Default: as in the file."),
    ] = None,
    wait: Annotated[
        bool, typer.Option(help="By default, wait until the namespace has all its replicas.")
    ] = True,
    as_json: JsonOption = False,
    target: ClusterOption = None,
) -> None:
    """Create a namespace with the data and the settings of one in a snapshot file.

    The name must be free. It becomes usable when one node has stored and checked all data. If the
    command fails or is interrupted before, the cluster deletes what it has received.

    The leader of `default` receives the data, one namespace at a time. It needs room for all of it
    within `quota_bytes` and `min_free_bytes`. The namespace has one replica at first. The command
    stops waiting for the others, and says why, if moves are paused, too few nodes are running, or
    they have no room. With --json, `replicated` is then false.

    The namespace gets neither the users of the snapshot nor its stored results for retried writes.
    The audit log has the call as `Cluster/RestoreNamespace`.

    If all data had arrived before an interruption, the complete namespace can still appear.
    """
    from kvorum._base.protocol.snapshot_file import SnapshotFile  # noqa: PLC0415 - imports protobuf
    from kvorum._programs.cli.nodes import namespace_upload  # noqa: PLC0415 - imports grpc

    namespaces.check_name(name)
    with open_source(file) as stream, snapshot_view.progress("restoring", size_of(stream)) as bar:
        opened = SnapshotFile(stream, "stdin" if file == STDIN else file)
        states = with_admin(
            target,
            lambda admin: namespace_upload.restore(
                admin,
                opened,
                name,
                source=source,
                replicas=replicas,
                report=lambda done: bar.update(bar.task_ids[0], completed=done),
            ),
        )
    saved, records = states[0].namespace.name, sum(one.trailer.record_count for one in states)
    if not as_json:
        console.out().print(f"restored {saved} as {name}: {records:,} records")
    is_replicated = wait and with_admin(target, lambda admin: _wait_for_replicas(admin, name))
    if as_json:
        facts = {"name": name, "from": saved, "record_count": records, "replicated": is_replicated}
        print(json.dumps(facts, indent=2))


def recover(
    name: Annotated[str, typer.Argument(help="The namespace, or a partition such as cache/3.")],
    *,
    empty: Annotated[
        bool, typer.Option("--empty", help="Continue without data where no replica is left.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    as_json: JsonOption = False,
    target: ClusterOption = None,
) -> None:
    """Continue a namespace that has lost its majority, from its best remaining replica.

    This can lose acknowledged writes, and removes the lost nodes from the cluster. Partitions that
    have a majority are not changed.
    """
    from kvorum._programs.cli.nodes import lost_groups  # noqa: PLC0415 - imports grpc

    losses = with_admin(target, lambda admin: lost_groups.find_losses(admin, name, empty=empty))
    removed = [*lost_groups.lost_nodes(losses)]
    shown = [*map(_consequences, losses)]
    lines = [*shown, REMOVAL.format(nodes=", ".join(removed))] if removed else shown
    console.err().print(escape("\n".join(lines)), soft_wrap=True)
    if not yes:
        typer.confirm("Continue?", abort=True, err=True)
        now = with_admin(target, lambda admin: lost_groups.find_losses(admin, name, empty=empty))
        if [*map(_consequences, now), *lost_groups.lost_nodes(now)] != [*shown, *removed]:
            raise InvalidArgument(
                "the replicas have changed in the meantime, and nothing was recovered: run the"
                " command again to see their state"
            )
    with_admin(target, lambda admin: lost_groups.recover(admin, losses))
    if as_json:
        groups = [{"name": one.name, "from": one.survivor and one.survivor.name} for one in losses]
        print(json.dumps({"recovered": groups, "removed": removed}, indent=2))
    else:
        names = ", ".join(loss.name for loss in losses)
        console.out().print(f"recovered {escape(names)}", soft_wrap=True)
        console.err().print("further replicas are added now: see `kvorum namespace show`")


async def _wait_for_replicas(admin: ClusterAdmin, name: str) -> bool:
    from kvorum._programs.cli.nodes.namespace_upload import wait_for_replicas  # noqa: PLC0415 - grpc

    with waiting(f"{name} is usable") as display:
        replication = wait_for_replicas(
            admin,
            name,
            lambda done, total: display.update(f"{name} is usable: {done} of {total} replicas"),
            lambda why: console.hint(f"the copies of {name} wait: {why}"),
        )
        obstacle = await display.during(replication, look_with(admin), namespace=name)
    text = f"gets further replicas later: {obstacle}" if obstacle else "has all its replicas"
    console.err().print(f"{name} {escape(text)}", soft_wrap=True)
    return not obstacle


def _consequences(loss: LostGroup) -> str:
    best = loss.survivor
    if best is None:
        return NO_SURVIVOR.format(name=loss.name)
    return SURVIVOR.format(
        name=loss.name,
        node=best.name,
        last=f"{best.last_index}@{best.last_term}",
        revision=best.revision,
        commit=best.commit_index,
    )
