"""Lets a group that has lost its majority continue from one replica.

    1. `recover` replaces all members in the namespace map by a new one on the node of that replica:
       the *heir*. The other nodes delete their replicas.
    2. That node closes its replica, calls `take_over`, and opens it as the heir (hosting.py).
    3. The balancer adds further members.

Like bootstrap/recover.py, this breaks the guarantees of Raft on purpose. Rules:

- Every other replica must be on a running node, or on one that was removed from the cluster. A
  removed node stops at its first contact with a member, so the old group cannot return.
- The heir has a new member ID, so it gets no messages of the old group.
- The group skips terms and revisions, because the lost replicas may have used the next ones. An
  heir without data does not know them. It skips terms once for each generation, because each of
  them may have been a recovery. It does the same with revisions if its clock is wrong.
"""

import asyncio
from collections.abc import Collection
from typing import Final

from kvorum import limits
from kvorum.errors import InvalidArgument, MembershipChangeRefused
from kvorum_node.group.driver import Driver
from kvorum_node.group.snapshots.reconciliation import reconcile
from kvorum_node.group.snapshots.revisions import SKIPPED_REVISIONS, skip_used_revisions
from kvorum_node.machine import Machine
from kvorum_node.namespaces.placement import REMOVED, Nodes, nodes_of
from kvorum_node.namespaces.view import Placed, not_found
from kvorum_node.pacing import begin_slice
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import (
    DEFAULT_GROUP,
    Entry,
    EntryKind,
    GroupId,
    HardState,
    Index,
    NodeId,
    Term,
    member_id,
    node_name,
    node_of,
)
from kvorum_node.storage import layout
from kvorum_node.storage.data_directory import Storage
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.raft_log import RaftLogStore
from kvorumpb.v1.namespace_pb2 import Catalogue, CatalogueGroup, GroupReport, RecoverGroup

_SKIPPED_TERMS: Final = 10**6
"""How many terms an heir skips. Nodes and clients prefer the leader with the highest term, so the
term of the heir must exceed all others."""


def recover(
    namespace_map: Catalogue, request: RecoverGroup, nodes: Nodes, led: Collection[GroupId]
) -> None:
    """Name an heir, unless the group can still have a leader. This function is pure.

    Args:
        led: the groups that have a leader.

    Raises:
        InvalidArgument, MembershipChangeRefused: the message says why.
    """
    placed = _find(namespace_map, request.group)
    entry, holders = placed.entry, sorted(map(node_of, placed.members))
    if entry.id in led:
        raise MembershipChangeRefused(f"{placed} has a leader, and needs no recovery")
    down = [node_name(node) for node in holders if node in nodes and not nodes[node].up]
    # The node with the only copy cannot be removed while the namespace map lists that copy.
    if down and not request.empty:
        raise MembershipChangeRefused(
            f"{placed} has replicas on {', '.join(down)}, which could return: start these nodes, or"
            " remove them from the cluster"
        )
    running = [node for node in holders if nodes.get(node, REMOVED).up]
    has_majority = 2 * len({*running} & {*nodes_of(entry.active)}) > len(holders)
    if has_majority and placed.members != (entry.heir,):
        raise MembershipChangeRefused(f"a majority of {placed} is running, and elects a leader")
    candidates = running
    if request.empty:
        candidates += [node for node in nodes if nodes[node].up and nodes[node].keeps_replicas]
    candidates = [node for node in candidates if request.node in ("", node_name(node))]
    if not candidates or not (request.node or request.empty):
        raise InvalidArgument(f"name a running node that has a replica of {placed}")
    name_heir(entry, candidates[0])
    entry.heir_may_be_empty = request.empty


def name_heir(entry: CatalogueGroup, node: NodeId) -> None:
    """Replace all members by one that takes over the replica on the node."""
    generation = entry.generation + 1
    heir = member_id(node, generation)
    entry.CopyFrom(
        CatalogueGroup(
            id=entry.id, active=[heir], generation=generation, preferred_leader=node, heir=heir
        )
    )


def count_skips(report: GroupReport) -> int:
    """The lowest generation after which an heir without data exceeds this term and revision."""
    skips = max(report.term // _SKIPPED_TERMS, report.revision // SKIPPED_REVISIONS)
    return min(skips, 2**31)  # A generation has 32 bits, and must be able to grow.


def _find(namespace_map: Catalogue, group: int) -> Placed:
    if group == DEFAULT_GROUP:
        raise InvalidArgument("use `kvorum recover` for the namespace 'default'")
    for namespace in namespace_map.namespaces:
        for partition, entry in enumerate(namespace.groups):
            if entry.id == group:
                return Placed(namespace, partition, entry)
    raise not_found(f"@{group}")


async def take_over(storage: Storage, driver: Driver, entry: CatalogueGroup) -> bool:
    """Make the closed replica of a group its heir. Every entry in its log becomes permanent.

    The last write stores the new member ID, so a crash makes the node repeat all of this.

    Returns False, and changes nothing, if the replica has no data although the heir needs some.

    Raises:
        StorageError: the disk has failed.
    """
    group, heir = GroupId(entry.id), NodeId(entry.heir)
    log = RaftLogStore(storage.log, group)
    if not (log.last_index() or entry.heir_may_be_empty):
        return False
    engine = storage.state_of(group).engine
    machine = Machine(engine, group)
    reconcile(log, machine)

    skips = entry.generation if entry.heir_may_be_empty else 1
    last = Index(log.last_index() + 1)
    term = Term(max(log.hard_state().term + _SKIPPED_TERMS, skips * _SKIPPED_TERMS))
    alone, batch = Configuration.of({heir: ""}), Batch()
    log.append(batch, [Entry(last, term, EntryKind.CONFIGURATION, alone.encode())])
    log.save_hard_state(batch, HardState(term, None, last))
    await driver.write_outside_turns(batch)

    while machine.applied < last:
        entries = log.entries(Index(machine.applied + 1), Index(last + 1), limits.MIB)
        machine.apply_run(entries, (), begin_slice())
        await asyncio.sleep(0)
    skip_used_revisions(machine, steps=skips)
    await driver.files.in_thread(engine.sync)

    # No entry has the skipped revisions. Further members must therefore receive a snapshot.
    batch, key = Batch(), layout.member_key(group)
    log.cut(batch, last)
    batch.put(Family.LOG, key, layout.encode_number(key, heir))
    await driver.write_outside_turns(batch)
    return True
