"""The current problems that a node has found, on itself or on a peer, and that need an operator.

Each problem appears in the log, in `kvorum status`, in the console, and in the metric behind the
alert KvorumNodeProblem. docs/reference/metrics.md says what to do about each kind. Unlike an
alarm (requests/space.py), a problem never makes the cluster refuse writes.
"""

import logging
from collections.abc import Iterator, Mapping

from kvorum_node.raft.types import NodeId, node_name
from kvorumpb.v1.cluster_pb2 import Problem

logger = logging.getLogger("kvorum.node")


class Problems:
    def __init__(self) -> None:
        self._found: dict[str, dict[NodeId, str]] = {}

    def set(self, kind: str, messages: Mapping[NodeId, str]) -> None:
        """Replace all problems of one kind. Only the beginning and the end of each are logged.

        Args:
            messages: for each affected node, a text that names the node and the cause. All users
                can read it, so it must not name keys or namespaces.
        """
        before, self._found[kind] = self._found.get(kind, {}), dict(messages)
        for node in sorted(messages.keys() - before.keys()):
            logger.warning("%s: %s", kind, messages[node])
        for node in sorted(before.keys() - messages.keys()):
            logger.info("%s is no longer reported for %s", kind, node_name(node))

    def __iter__(self) -> Iterator[Problem]:
        for kind, messages in sorted(self._found.items()):
            for node, message in sorted(messages.items()):
                yield Problem(kind=kind, node=node_name(node), message=message)
