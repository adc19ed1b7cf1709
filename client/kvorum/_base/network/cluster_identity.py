"""Makes sure that a store uses only one cluster.

A target can contain nodes of two clusters by mistake, and an address can later belong to another
cluster. The store would then read and write other data without noticing.
"""

import logging
from collections.abc import Mapping
from typing import NoReturn

from kvorum.errors import Unavailable
from kvorumpb.v1.kv_pb2 import Leadership

logger = logging.getLogger("kvorum.client")


class ClusterIdentity:
    """The ID of the cluster, shared by the calls and the watches of one store.

    A cluster that was restored from a snapshot, or recovered from one node, has the ID of the old
    cluster with a new suffix: `ID.SUFFIX`. Open stores accept such a cluster.

    A cluster that is created again with the same setting `cluster` has the same ID, but other data
    directories. Its terms, revisions and group IDs begin anew. Open stores accept it only when all
    members have new directories: a majority of empty nodes also forms such a cluster, while another
    node still has the data.
    """

    def __init__(self) -> None:
        self.generation = 0
        """How often the cluster was created again since the store was opened."""
        self.history = 0
        """Increases with `generation`, and with each change of the ID. Revisions of different
        histories must not be compared."""
        self._id = ""
        self._directories: dict[str, int] = {}
        """The IDs of the members' data directories, by member name. They are only kept for the
        cluster whose ID has no suffix, because no other one can be created again."""
        self._member_count = 0
        """The last known size of that cluster."""
        self._was_restored = False
        self._refusals: dict[str, Unavailable] = {}

    @property
    def refusal(self) -> Unavailable | None:
        """The error of a node that belongs to another cluster, if there is one."""
        return next(iter(self._refusals.values()), None)

    def check(
        self,
        address: str,
        cluster_id: str,
        directories: Mapping[str, int] | None = None,
        member_count: int = 0,
    ) -> None:
        """Raise Unavailable if the node is not in the cluster that the store reached first."""
        self._refusals.pop(address, None)
        if not cluster_id:
            return
        if self._id and not are_related(cluster_id, self._id):
            self._refuse(
                address,
                f"belongs to the cluster {cluster_id}, but this store is connected to the cluster"
                f" {self._id}: a target must list the nodes of one cluster",
            )
        if "." in cluster_id:
            self._was_restored = True
        elif directories:
            self._check_directories(address, directories, member_count)
        if self._id not in ("", cluster_id):
            logger.warning("the cluster is now %s instead of %s", cluster_id, self._id)
            self.history += 1
        self._id = cluster_id

    def check_leadership(self, address: str, leadership: Leadership) -> None:
        """Like `check`, with the message of a session."""
        self.check(address, leadership.cluster_id, leadership.directories, len(leadership.members))

    def _check_directories(
        self, address: str, directories: Mapping[str, int], member_count: int
    ) -> None:
        is_replaced = are_replaced(self._directories, directories)
        may_be_new = is_replaced or (self._was_restored and not self._directories)
        # Names cannot be compared, because a member that replaces another one has a new name.
        expected = max(member_count, self._member_count)
        if may_be_new and len(directories) < expected:
            self._refuse(
                address,
                "belongs to a new cluster without the data of this store. Only"
                f" {', '.join(sorted(directories))} of {expected} nodes have formed it, with empty"
                " data directories, so another node may still have the data: stop them, and check"
                " their volumes",
            )
        if is_replaced:
            logger.warning("the cluster %s was created again, without its earlier data", self._id)
            self.generation += 1
            self.history += 1
            self._directories.clear()
            self._refusals.clear()
        self._directories.update(directories)
        self._member_count = member_count or self._member_count or len(directories)

    def _refuse(self, address: str, why: str) -> NoReturn:
        self._refusals[address] = Unavailable(
            f"{address} {why}. If the cluster was installed again, open the store again"
        )
        # The traceback of a stored error would keep gRPC's stream (_base/platform/forks.py).
        raise Unavailable(self._refusals[address].message)


def are_replaced(known: Mapping[str, int], reported: Mapping[str, int]) -> bool:
    """Return whether all members that are in both have other data directories now."""
    common = known.keys() & reported.keys()
    return bool(common) and all(known[name] != reported[name] for name in common)


def are_related(one: str, other: str) -> bool:
    """Return whether two IDs name the same cluster, or clusters that were restored from one."""
    return one.partition(".")[0] == other.partition(".")[0]
