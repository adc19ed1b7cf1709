"""Finds the group that an RPC selects."""

from kvorum._base.protocol import namespaces
from kvorum._base.protocol.status import to_status
from kvorum.errors import CrossPartition, KvorumError
from kvorum_node.node import Node
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId
from kvorum_node.services.authentication import current_caller, namespace_of
from kvorum_node.services.errors import Context, abort


async def group_of_stream(node: Node, method: str, context: Context) -> GroupId:
    """Return the group that the metadata selects, or end the RPC.

    Every user may open a stream of the default group: its calls can name other namespaces.
    """
    if namespace_of(context) in ("", namespaces.DEFAULT):
        return DEFAULT_GROUP
    return await one_group(node, "", context, method)


async def one_group(node: Node, reference: str, context: Context, method: str = "") -> GroupId:
    """Return the group that the reference selects, or else the metadata. An error ends the RPC.

    `method` is for the audit log, unless the caller is known to be an administrator.
    """
    reference = reference or namespace_of(context)
    try:
        groups = await node.gate.resolve(reference, current_caller(), [method] if method else [])
    except KvorumError as error:
        await abort(context, to_status(error))
    if len(groups) > 1:
        text = f"{reference!r} is partitioned: name one partition, such as '{reference}/0'"
        await abort(context, to_status(CrossPartition(text)))
    return groups[0]
