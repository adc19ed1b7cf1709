"""`kvorum member set-address`: changes the addresses of members while the cluster is stopped.

kvorum_node/bootstrap/addresses.py changes the data directory.
"""

import json
from pathlib import Path
from typing import Annotated

import typer
from rich.markup import escape

from kvorum._programs.cli_base import console, paths
from kvorum._programs.cli_base.options import JsonOption
from kvorum.errors import InvalidArgument


def set_address(
    addresses: Annotated[
        list[str], typer.Argument(metavar="NAME=HOST:PORT", help="New addresses: n1=h4:7100 n2=...")
    ],
    *,
    data_dir: Annotated[
        Path,
        typer.Option(
            "--data-dir",
            parser=paths.directory,
            metavar=paths.METAVAR,
            help="The data directory of this node, which must not run.",
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Change the addresses of members while the whole cluster is stopped.

    Run this command for the data directory of every node, with the same addresses. Then start all
    nodes with their new addresses. No data is lost.

    To move one node of a running cluster, add a new member and remove the old one.
    """
    with console.require_node_extra("changing addresses"):
        from kvorum_node.bootstrap import addresses as module  # noqa: PLC0415 - imports the node
        from kvorum_node.config import check_member_address, parse_name  # noqa: PLC0415 - same
    moved = {}
    for given in addresses:
        name, is_pair, address = given.partition("=")
        if not is_pair:
            raise InvalidArgument(f"{given!r} is not of the form NAME=HOST:PORT")
        try:
            moved[parse_name(name)] = check_member_address(address)
        except ValueError as error:
            raise InvalidArgument(f"{given}: {error}") from None
    found = module.set_addresses(data_dir, moved).configuration.addresses
    members = {f"n{node}": found[node] for node in sorted(found)}
    if as_json:
        print(json.dumps({"members": members}, indent=2))
        return
    console.out().print(f"members of {escape(str(data_dir))}:")
    for name, address in members.items():
        console.out().print(f"  {name}  {escape(address)}")
