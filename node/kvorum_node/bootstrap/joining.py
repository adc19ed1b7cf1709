"""Determines which node of which cluster this is, from the data directory or the settings.

At the first start, one of these settings is needed:

    cluster    The node is one of the first members. It asks no other node.
    join       The node was added to a running cluster. It asks that cluster for its ID, and
               checks that it is a member. A node without a name has itself added (auto_join.py).

Rule: a node that has run before must not start with a new data directory. With the old directory,
it has lost its votes and its log. It could vote twice in a term, and acknowledged entries could be
lost. Such a node has to be replaced by a new member. A node with the setting `cluster` cannot check
this at its start. It waits for all members (peers/first_contacts.py), and is rejected by the first
peer that knows its old directory (`Node.admit`).
"""

import logging
from collections.abc import Callable
from typing import Final

from kvorum._base.network.survey import Status
from kvorum.errors import KvorumError
from kvorum_node.bootstrap import auto_join
from kvorum_node.bootstrap.founding import Founding
from kvorum_node.config import NodeConfig
from kvorum_node.peers.client import PeerClient
from kvorum_node.storage.data_directory import Identity, stored_identity
from kvorumpb.v1 import cluster_pb2

JOIN_SECONDS: Final = 30.0
"""How long the node waits until the members answer and have a leader."""

logger = logging.getLogger("kvorum.node")


class CannotJoin(KvorumError):
    """The node cannot join with a new data directory. The message says what to do."""

    reason = "CANNOT_JOIN"


async def identify(
    config: NodeConfig,
    *,
    report: Callable[[str], None] = lambda why: None,
    founding: Founding | None = None,
) -> Identity:
    """Return the identity of the node: from its data directory, or, if that is new, from `config`.

    Args:
        report: called with the reason for each wait of a node without a name.
        founding: None without the setting `bootstrap_nodes`.

    Raises:
        As first_identity and auto_join.identify.
    """
    if config.join and not config.name:
        return await auto_join.identify(config, report=report, founding=founding)
    found = stored_identity(config.data_dir)
    if found is None:
        return await first_identity(config)
    return Identity(found.cluster_id, config.node_id) if config.name else found


async def first_identity(config: NodeConfig) -> Identity:
    """Return the identity for the new data directory of a node with a configured name.

    Raises:
        CannotJoin: the node is no member, has an incompatible version, has run before, or lacks
            the setting `cluster` or `join`.
        NoNodeReachable: none of the nodes at `join` answers.
        NoLeader: the cluster has no leader. Without a majority, nobody knows the members for sure.
        InvalidTarget: the nodes at `join` belong to different clusters.
    """
    if config.cluster:
        return Identity(config.cluster_id, config.node_id)
    if config.join:
        return Identity(await _ask(config), config.node_id)
    name = config.name or "it"
    raise CannotJoin(
        f"{config.data_dir} has no data of a node. A first start needs the setting cluster (to"
        f" create a cluster) or join (to join a running one). If {name} has run before, its data is"
        f" lost: add a new member to replace {name}, and then remove {name}"
    )


async def _ask(config: NodeConfig) -> str:
    """Return the ID of the cluster that this node was added to."""
    logger.info("%s asks %s for its cluster", config.name, ", ".join(config.join))
    async with PeerClient(config.join, security=config.peer_security) as peers:
        # Other nodes may not know this member yet, or how much of the log it has stored.
        _, view = await peers.find_leader_status(timeout=JOIN_SECONDS)
    if why := auto_join.why_incompatible(view):
        raise CannotJoin(why)
    _refuse_unless_new_member(config, view)
    return view.cluster_id


def _refuse_unless_new_member(config: NodeConfig, view: Status) -> None:
    member = {member.name: member for member in view.members}.get(config.name)
    if member is None:
        namesake = {member.address: member for member in view.members}.get(config.address)
        if namesake is not None:
            raise CannotJoin(
                f"{config.name} is not a member of the cluster {view.cluster_id}: the member at"
                f" {config.address} is {namesake.name}. Start the node with that name"
            )
        raise CannotJoin(
            f"{config.name} is not a member of the cluster {view.cluster_id}. First add it with"
            f" `kvorum member add {config.address} --target {_target(config)}`. Then start the node"
            " with the name that this command prints"
        )
    if member.address != config.address:
        raise CannotJoin(
            f"{config.name} was added with the address {member.address}, but its settings contain"
            f" {config.address}: start it with --advertise {member.address}, or remove it and add"
            " it with the right address"
        )
    if member.kind != cluster_pb2.Member.LEARNER or member.match_index > 0:
        raise CannotJoin(
            f"{config.name} has run before, with another data directory than {config.data_dir}."
            f" If that directory is lost, {config.name} has lost its votes and its log, and must"
            " not start again: add a new member with"
            f" `kvorum member add HOST:PORT --target {_target(config)}`, and"
            f" remove {config.name} with `kvorum member remove {config.name}`"
        )


def _target(config: NodeConfig) -> str:
    return f"kvorum://{','.join(config.join)}"
