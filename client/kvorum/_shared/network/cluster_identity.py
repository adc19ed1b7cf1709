"""Makes sure that a store uses only one cluster.

A target can contain nodes of two clusters by mistake, and an address can later belong to another
cluster. The store would then read and write other data without noticing.
"""

import logging
from collections.abc import Mapping

from kvorum.errors import Unavailable

logger = logging.getLogger("kvorum.client")


class ClusterIdentity:
    """The ID of the cluster, shared by the calls and the watches of one store.

    A cluster that was restored from a snapshot, or recovered from one node, has the ID of the old
    cluster with a new suffix: `ID.SUFFIX`. Open stores accept such a cluster.

    A cluster that is created again with the same setting `cluster` has the same ID, but other data
    directories. Open stores accept it too. Its terms, revisions and group IDs begin anew.
    """

    def __init__(self) -> None:
        self.generation = 0
        """How often the cluster was created again since the store was opened."""
        self._id = ""
        self._directories: dict[str, int] = {}
        self._refusals: dict[str, Unavailable] = {}

    @property
    def refusal(self) -> Unavailable | None:
        """The error of a node that belongs to another cluster, if there is one."""
        return next(iter(self._refusals.values()), None)

    def check(
        self, address: str, cluster_id: str, directories: Mapping[str, int] | None = None
    ) -> None:
        """Raise Unavailable if the node is not in the cluster that the store reached first.

        Old versions of nodes do not report their cluster, and are accepted.
        """
        self._refusals.pop(address, None)
        if cluster_id and cluster_id != self._id:
            self._change_id(address, cluster_id)
        if directories:
            self._compare(directories)

    def _change_id(self, address: str, cluster_id: str) -> None:
        if self._id and not are_related(cluster_id, self._id):
            refusal = self._refusals[address] = Unavailable(
                f"{address} belongs to the cluster {cluster_id}, but this store is connected to the"
                f" cluster {self._id}: a target must list the nodes of one cluster. If the cluster"
                " was installed again, open the store again"
            )
            raise refusal
        if self._id:
            logger.warning("the cluster is now %s, restored from %s", cluster_id, self._id)
        self._id, self._directories = cluster_id, {}

    def _compare(self, directories: Mapping[str, int]) -> None:
        # A single difference can come from a member that has lost its disk.
        common = self._directories.keys() & directories.keys()
        if common and all(self._directories[name] != directories[name] for name in common):
            logger.warning("the cluster %s was created again, without its earlier data", self._id)
            self.generation += 1
            self._directories.clear()
        self._directories.update(directories)


def are_related(one: str, other: str) -> bool:
    """Return whether two IDs name the same cluster, or clusters that were restored from one."""
    return one.partition(".")[0] == other.partition(".")[0]
