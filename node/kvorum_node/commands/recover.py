"""`kvorum recover`: shows or recovers the data directory of a stopped node.

kvorum_node/bootstrap/recover.py changes the directory and explains the order of the steps.
"""

import json
import shlex
from collections.abc import Sequence
from itertools import chain, repeat
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.markup import escape

from kvorum._programs.cli_base import console, paths
from kvorum._programs.cli_base.options import JsonOption
from kvorum.errors import InvalidArgument
from kvorum_node.commands import init

if TYPE_CHECKING:
    from rich.console import Console

    from kvorum_node.bootstrap.recover import Survivor
    from kvorum_node.bootstrap.survivors import Replicas

ADVICE = """\
If a majority of the voters still exists, start them: no data is lost.

Otherwise, run this command for the data directory of each remaining node, and
compare the last entries (index@term). Select the node with the highest term,
and with the highest index if several nodes have this term. Run only there:

  {command}
"""

CONSEQUENCES = """\
This creates a new cluster with {name} as its only member.
- Acknowledged writes that had not reached {name} are lost.
- Writes after entry {commit} become permanent, even if they were not acknowledged.
- {others} must never be started again. Keep their data directories until you
  have checked the data of the new cluster.
"""

NOT_COMPARED = """\
{nodes} may have newer writes of namespaces, even with the same last entry.
Stop each of these nodes that still has its data, and add its data directory or
a copy with --survivor DIRECTORY. Otherwise, these writes are lost."""

SOLE_VOTER_ADVICE = """\
{name} is the only voter of its cluster and needs no other node: start it.
"""

SOLE_VOTER_CONSEQUENCES = """\
{name} is already the only voter of its cluster. This gives the cluster a new ID.
No write is lost.
{others} must never be started again. Keep their data directories until you
have checked the data of the new cluster.
"""

EMBEDDED_ADVICE = """\
This is the store of a program that opens the directory. To convert it to a
cluster with the same data, end the program and run:

  {command} --advertise HOST:PORT
"""

EMBEDDED_CONSEQUENCES = """\
This converts the store to a cluster with {name} as its only member. No data is
lost. Programs can then no longer open the directory, but must connect to
kvorum://{address}
"""

DONE = """\
{name} is the only member of the new cluster {cluster}.
Start it, and add the other nodes again, with empty data directories:

  {start}
  kvorum member add HOST:PORT --target kvorum://{address}
"""

LOST = """\
No replica of {names} was found.
If another node has one, stop it, and add its data directory or a copy with
--survivor. Otherwise, these stay unavailable until you restore a backup:
docs/operations/recovering-a-lost-quorum.md"""

MAY_NEED_TLS = """
A data directory does not store settings. If the node used TLS, add its --tls-ca,
--tls-cert, --tls-key and --peer-port, or its settings file (--config)."""


def recover(
    data_dir: Annotated[
        Path,
        typer.Option(
            "--data-dir",
            parser=paths.directory,
            metavar=paths.METAVAR,
            help="The data directory of a node that is not running.",
        ),
    ],
    *,
    force_new_cluster: Annotated[
        bool,
        typer.Option(
            "--force-new-cluster",
            help="Create a new cluster with this node as its only member. Can lose writes.",
        ),
    ] = False,
    advertise: Annotated[
        str,
        typer.Option(metavar="host:port", help="The new address of the node, if it has changed."),
    ] = "",
    survivors: Annotated[
        list[Path] | None,
        typer.Option(
            "--survivor",
            parser=paths.directory,
            metavar=paths.METAVAR,
            help="The data directory of another stopped node, for its replicas of namespaces.",
        ),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Show the contents of a data directory, or create a new cluster from it.

    Use this command if a majority of the voters is permanently lost.
    """
    with console.require_node_extra("recovering"):
        from kvorum_node.bootstrap import recover as module  # noqa: PLC0415 - imports all of the node
        from kvorum_node.config import check_member_address  # noqa: PLC0415 - of the node, too
    try:
        address = check_member_address(advertise) if advertise else ""
    except ValueError as error:
        raise InvalidArgument(f"--advertise: {error}") from None
    found = module.examine(data_dir)
    best = module.gather(data_dir, found, survivors or ())
    if not force_new_cluster:
        _show(found, best, data_dir, survivors or (), as_json=as_json)
        _warn_about_others(found, survivors or ())
        return
    _warn_about_others(found, survivors or ())
    if not yes and (address or found.address):  # without an address, the command fails in any case
        console.err().print(escape(_consequences(found, address)), soft_wrap=True)
        _print_replicas(found, best, console.err())
        typer.confirm("Continue?", abort=True, err=True)
        if module.examine(data_dir) != found:
            raise InvalidArgument(
                f"{data_dir} has changed in the meantime, and nothing was recovered: run the"
                " command again to see its state"
            )
    made = module.force_new_cluster(data_dir, address=address, others=survivors or ())
    if as_json:
        print(json.dumps(_describe(made, made.replicas), indent=2))
    else:
        _print_start(made, data_dir)
    _warn_about_lost(found, best)
    if not found.is_sole_voter:
        init.warn_about_old_rules(made.rules, f"at the last entry of {_name(made.node)}")


def _print_start(made: Survivor, data_dir: Path) -> None:
    name = _name(made.node)
    text = DONE.format(
        name=name,
        cluster=made.identity.cluster_id,
        start=init.start_command(name, data_dir, made.address, made.rules),
        address=made.address,
    )
    console.out().print(escape(text), end="", soft_wrap=True)
    advice = init.tls_advice(name, data_dir, made.address, made.rules) or MAY_NEED_TLS
    console.err().print(escape(advice), soft_wrap=True)


def _show(
    found: Survivor, best: Replicas, data_dir: Path, others: Sequence[Path], *, as_json: bool
) -> None:
    described = _describe(found, best)
    if as_json:
        print(json.dumps(described, indent=2))
        return
    members = [
        " ".join(filter(None, (member["name"], member["address"], f"({member['kind']})")))
        for member in described["members"]
    ]
    table = console.new_table("", "")
    table.show_header = False
    for label, value in (
        ("node", described["name"]),
        ("cluster", described["cluster_id"]),
        ("last entry", described["last"]),
        ("term", described["term"]),
        ("committed", described["commit_index"]),
        ("applied", f"{described['applied_index']} (revision {described['revision']})"),
        *zip(chain(["members"], repeat("")), members or ["unknown"], strict=False),
    ):
        table.add_row(label, escape(str(value)))
    console.out().print(table)
    _print_replicas(found, best, console.out())
    command = ["kvorum", "recover", "--data-dir", str(data_dir), "--force-new-cluster"]
    for other in others:
        command += ["--survivor", str(other)]
    text = _advice(found).format(name=_name(found.node), command=shlex.join(command))
    console.err().print("\n" + escape(text), end="", soft_wrap=True)


def _print_replicas(found: Survivor, best: Replicas, output: Console) -> None:
    """Show the replica with which each group would continue."""
    if found.namespace_map.groups:
        table = console.new_table("namespace", "replica", "last entry", "placed on")
        for group in _describe_groups(found, best):
            replica, last = group["node"] or "LOST", group["last"] or ""
            table.add_row(escape(group["name"]), replica, last, " ".join(group["placed_on"]))
        output.print()
        output.print(table)
    _warn_about_lost(found, best)


def _warn_about_others(found: Survivor, others: Sequence[Path]) -> None:
    """Name the nodes with replicas whose directories were not given."""
    from kvorum_node.raft.types import node_of  # noqa: PLC0415 - of the node
    from kvorum_node.storage.data_directory import stored_identity  # noqa: PLC0415 - the same

    given = {found.node, *(one.node_id for one in map(stored_identity, others) if one)}
    holders = {
        node_of(one) for placed in found.namespace_map.groups.values() for one in placed.members
    }
    if missing := sorted(holders - given):
        text = NOT_COMPARED.format(nodes=", ".join(map(_name, missing)))
        console.err().print("\n" + text, soft_wrap=True)


def _warn_about_lost(found: Survivor, best: Replicas) -> None:
    if lost := [str(one) for group, one in found.namespace_map.groups.items() if group not in best]:
        console.err().print(escape("\n" + LOST.format(names=", ".join(lost))), soft_wrap=True)


def _describe_groups(found: Survivor, best: Replicas) -> list[dict[str, Any]]:
    from kvorum_node.raft.types import node_name  # noqa: PLC0415 - of the node

    return [
        {
            "name": str(placed),
            "node": node_name(best[group].member) if group in best else None,
            "last": str(best[group].last) if group in best else None,
            "placed_on": [*map(node_name, placed.members)],
        }
        for group, placed in found.namespace_map.groups.items()
    ]


def _advice(found: Survivor) -> str:
    if found.is_embedded:
        return EMBEDDED_ADVICE
    return SOLE_VOTER_ADVICE if found.is_sole_voter else ADVICE


def _consequences(found: Survivor, address: str) -> str:
    others = sorted(found.configuration.members - {found.node})
    if found.is_embedded:
        text = EMBEDDED_CONSEQUENCES
    else:
        text = SOLE_VOTER_CONSEQUENCES if found.is_sole_voter else CONSEQUENCES
    return text.format(
        name=_name(found.node),
        address=address,
        commit=found.committed,
        others=", ".join(map(_name, others)) or "Other nodes of the old cluster",
    )


def _describe(found: Survivor, best: Replicas) -> dict[str, Any]:
    configuration = found.configuration
    kinds = {
        **dict.fromkeys(configuration.outgoing, "leaving"),
        **dict.fromkeys(configuration.learners, "learner"),
        **dict.fromkeys(configuration.voters, "voter"),
    }
    return {
        "name": _name(found.node),
        "cluster_id": found.identity.cluster_id,
        "last": str(found.last),
        "last_index": found.last.index,
        "last_term": found.last.term,
        "term": found.hard_state.term,
        "commit_index": found.committed,
        "applied_index": found.applied,
        "revision": found.revision,
        "members": [
            {
                "name": _name(member),
                "address": configuration.addresses.get(member, ""),
                "kind": kinds[member],
            }
            for member in sorted(kinds)
        ],
        **({"namespaces": _describe_groups(found, best)} if found.namespace_map.groups else {}),
    }


def _name(node: int) -> str:
    return f"n{node}"
