"""`kvorum init`, and the parts that it shares with `kvorum snapshot restore` and `kvorum recover`:
the first node of a new cluster.

kvorum_node/bootstrap/new_cluster.py writes the data directory and explains the order of the steps.
"""

import json
import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.markup import escape

from kvorum._base.protocol.exposure import is_loopback
from kvorum._programs.cli_base import console, paths
from kvorum._programs.cli_base.options import JsonOption
from kvorum.errors import InvalidArgument

if TYPE_CHECKING:
    from kvorum_node.bootstrap.new_cluster import Founded
    from kvorum_node.raft.types import NodeId
    from kvorumpb.v1.access_pb2 import AccessRules

_LAST_PORT = 65_535

START = """\
{name} is the only member of the new cluster {cluster}. Start it, and add others:

  {start}
  kvorum member add HOST:PORT --target kvorum://{address}
"""

NEEDS_TLS = """
The cluster uses TLS. Therefore, the node also needs --tls-ca, --tls-cert and
--tls-key, and clients with tokens need it to have a --peer-port. Replace the
values above with your own, or use the settings file of the node (--config).
Other commands need KVORUM_TLS_CA and a token or a certificate
(docs/operations/security.md)."""

EXPOSED = """
Other machines can reach {address}, so the node needs TLS. Create its files first:

  {certificates}

Other commands then need a certificate or a token (docs/operations/security.md).
In a network that you trust, you can instead let everybody read and change all data:

  {insecure}"""

OLD_RULES = """
Users, roles and tokens are as they were {when}. Tokens that were
revoked later are valid again, and so are removed users and permissions. Before
clients can connect, check `kvorum user list` and `kvorum role list`, and repeat
these changes. The audit log of the old cluster lists them."""

DataDirOption = Annotated[
    Path,
    typer.Option(
        "--data-dir",
        envvar="KVORUM_DATA_DIR",
        parser=paths.directory,
        metavar=paths.METAVAR,
        help="A new or empty directory for the data of the node.",
    ),
]
AddressOption = Annotated[
    str,
    typer.Option(
        metavar="host:port",
        envvar="KVORUM_ADVERTISE",
        help="The address under which others reach the node.",
    ),
]
NameOption = Annotated[str, typer.Option(help="The name of the node.")]


def init(
    data_dir: DataDirOption,
    advertise: AddressOption,
    *,
    name: NameOption = "n1",
    as_json: JsonOption = False,
) -> None:
    """Create a new cluster in an empty directory, with this node as its only member.

    The cluster gets a unique ID. Then start the node with `kvorum node`, without --cluster. To
    start a cluster with several members at once, use `kvorum node --bootstrap-nodes` on each of
    them instead.
    """
    module, node, address = check_first_member("creating a cluster", name, advertise)
    print_start(module.begin(data_dir, node=node, address=address), data_dir, as_json=as_json)


def check_first_member(doing: str, name: str, advertise: str | None) -> tuple[Any, NodeId, str]:
    """Check the name and the address of the first member. Returns the module that creates clusters,
    the ID of the member, and the address. An embedded store has none.

    Raises:
        StorageError: a required package is not installed.
        InvalidArgument: the name or the address is invalid.
    """
    with console.require_node_extra(doing):
        from kvorum_node.bootstrap import new_cluster  # noqa: PLC0415 - imports all of the node
        from kvorum_node.config import check_member_address, parse_name  # noqa: PLC0415 - same
    try:
        node = parse_name(name)
    except ValueError as error:
        raise InvalidArgument(f"--name: {error}") from None
    try:
        address = "" if advertise is None else check_member_address(advertise)
    except ValueError as error:
        raise InvalidArgument(f"--advertise: {error}") from None
    return new_cluster, node, address


def print_start(founded: Founded, data_dir: Path, *, as_json: bool) -> None:
    """Print the new cluster and the next steps."""
    name = f"n{founded.identity.node_id}"
    if as_json:
        facts = {
            "name": name,
            "address": founded.address,
            "cluster_id": founded.identity.cluster_id,
            "index": founded.last.index,
            "term": founded.last.term,
            "revision": founded.revision,
        }
        print(json.dumps(facts, indent=2))
    else:
        text = START.format(
            name=name,
            cluster=founded.identity.cluster_id,
            start=start_command(name, data_dir, founded.address, founded.rules),
            address=founded.address,
        )
        console.out().print(escape(text), end="", soft_wrap=True)
        if advice := tls_advice(name, data_dir, founded.address, founded.rules):
            console.err().print(escape(advice), soft_wrap=True)
    warn_about_old_rules(founded.rules, "when the snapshot was saved")


def _uses_tls(rules: AccessRules) -> bool:
    """Whether the cluster is known to use TLS. A data directory does not store the settings.

    Only a node with TLS accepts changes of the rules.
    """
    return bool(rules.version or os.environ.get("KVORUM_TLS_CA"))


def _is_insecure() -> bool:
    """Whether the environment has the setting `insecure`, in any spelling that a node accepts."""
    return os.environ.get("KVORUM_INSECURE", "").lower() in ("on", "true", "t", "yes", "y", "1")


def _needs_tls(address: str) -> bool:
    return not (is_loopback(address) or _is_insecure())


def _plain_command(name: str, data_dir: Path, address: str) -> list[str]:
    return ["kvorum", "node", name, "--data-dir", str(data_dir), "--listen", address]


def tls_advice(name: str, data_dir: Path, address: str, rules: AccessRules) -> str:
    """Explain the TLS options of `start_command`. Returns nothing if it has none."""
    if _uses_tls(rules):
        return NEEDS_TLS
    if not _needs_tls(address):
        return ""
    host = address.rpartition(":")[0].strip("[]")
    return EXPOSED.format(
        address=address,
        certificates=f"kvorum certs ca --dir .\n  kvorum certs node {name} {host} --dir .",
        insecure=shlex.join([*_plain_command(name, data_dir, address), "--insecure", "on"]),
    )


def start_command(name: str, data_dir: Path, address: str, rules: AccessRules) -> str:
    """Return the command that starts the only member. Its TLS options have example values."""
    command = _plain_command(name, data_dir, address)
    if _is_insecure():
        command += ["--insecure", "on"]
    if _uses_tls(rules) or _needs_tls(address):
        command += ["--tls-ca", "ca.crt", "--tls-cert", f"{name}.crt", "--tls-key", f"{name}.key"]
        port = int(address.rpartition(":")[2])
        peer_port = port + 1 if port < _LAST_PORT else port - 1
        command += ["--peer-port", os.environ.get("KVORUM_PEER_PORT") or str(peer_port)]
    return shlex.join(command)


def warn_about_old_rules(rules: AccessRules, when: str) -> None:
    """Warn that a new cluster lacks the last changes of its users, if it has any users."""
    if rules.users:
        text = OLD_RULES.format(when=when)
        if not rules.enabled:
            text += "\nAccess control is disabled: everybody who can connect has all permissions."
        console.err().print(text, soft_wrap=True)
