"""The status of several nodes of a cluster."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Self

from kvorum.errors import (
    CrossPartition,
    InvalidTarget,
    KvorumError,
    NamespaceNotFound,
    NoLeader,
    PermissionDenied,
    Unauthenticated,
)
from kvorumpb.v1 import cluster_pb2

Status = cluster_pb2.GetStatusResponse

_REFUSALS = (Unauthenticated, PermissionDenied, NamespaceNotFound, CrossPartition)


@dataclass(frozen=True, slots=True)
class Survey:
    """The answers of several nodes, each node once."""

    outcomes: Mapping[str, Status | KvorumError]
    """The status or the error of each node, by the address at which it was asked."""

    @classmethod
    def of(cls, outcomes: Iterable[tuple[str, Status | KvorumError]]) -> Self:
        """Create a survey. Only the first answer of a node with several addresses is kept."""
        distinct: dict[str, Status | KvorumError] = {}
        seen: set[tuple[str, str]] = set()
        for address, outcome in outcomes:
            if isinstance(outcome, Status) and outcome.name:
                node = (outcome.cluster_id, outcome.name)
                if node in seen:
                    continue
                seen.add(node)
            distinct[address] = outcome
        return cls(distinct)

    @property
    def answers(self) -> dict[str, Status]:
        return {
            address: outcome
            for address, outcome in self.outcomes.items()
            if isinstance(outcome, Status)
        }

    @property
    def refusal(self) -> KvorumError | None:
        """The error if no node accepts the connection, the credentials or the namespace.

        Waiting is useless then.
        """
        if self.answers:
            return None
        for outcome in self.outcomes.values():
            if isinstance(outcome, _REFUSALS):
                return outcome
            if isinstance(outcome, KvorumError) and isinstance(outcome.__cause__, ConnectionError):
                return outcome
        return None

    @property
    def leader(self) -> str | None:
        """The address of the leader with the highest term: a former leader may not know it yet."""
        leading = {
            status.term: address
            for address, status in self.answers.items()
            if status.role == cluster_pb2.LEADER
        }
        return leading[max(leading)] if leading else None

    @property
    def led_view(self) -> Status | None:
        """The status of the leader."""
        return None if self.leader is None else self.answers[self.leader]

    @property
    def best(self) -> Status | None:
        """The status of the leader, or else of the node with the most recent data."""
        if self.led_view is not None:
            return self.led_view
        return max(
            self.answers.values(),
            key=lambda status: (status.commit_index, status.term),
            default=None,
        )

    def view_of(self, member: str) -> Status | None:
        """The status of a member of the same cluster as `best`."""
        best = self.best
        if best is None:
            return None
        nodes = {(status.cluster_id, status.name): status for status in self.answers.values()}
        return nodes.get((best.cluster_id, member))

    def explain_missing_leader(self) -> NoLeader:
        """Return the error for a survey with answers, but without one from a leader.

        A client cannot know that a quorum is lost: the nodes that it does not reach may have a
        leader. The message therefore never suggests a recovery, which can lose writes.
        """
        newest = max(self.answers.values(), key=lambda status: (status.term, bool(status.leader)))
        addresses = {member.name: member.address for member in newest.members}
        if newest.leader in addresses:
            address = addresses[newest.leader]
            problem = self.outcomes.get(address)
            because = f" ({problem})" if isinstance(problem, KvorumError) else ""
            return NoLeader(
                f"{newest.leader} leads, but cannot be reached at {address} or through"
                f" {newest.name}{because}: see docs/operations/proxies.md"
            )
        silent = [name for name in addresses if self.view_of(name) is None]
        check = (
            f" No answer from {', '.join(silent)}: a leader may be among them." if silent else ""
        )
        return NoLeader(
            f"no node leads: asked {', '.join(self.outcomes)}.{check} Make sure that a majority of"
            " the voters runs and is connected: docs/operations/index.md#no-leader"
        )

    def refuse_several_clusters(self) -> None:
        """Raise InvalidTarget if the nodes belong to several clusters."""
        clusters = {status.cluster_id for status in self.answers.values()}
        if len(clusters) > 1:
            found = ", ".join(
                f"{address} is {status.name} of {status.cluster_id}"
                for address, status in self.answers.items()
            )
            raise InvalidTarget(f"the addresses belong to different clusters: {found}")
