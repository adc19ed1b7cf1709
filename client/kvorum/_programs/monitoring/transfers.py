"""The replicas that are catching up, in the status of their leaders."""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from kvorum._programs.monitoring import node_status
from kvorum.units import format_duration, format_size

if TYPE_CHECKING:
    from kvorumpb.v1.cluster_pb2 import GetStatusResponse, TransferStatus

_PHASES: Final = {
    "preparing": "preparing snapshot",
    "sending": "sending snapshot",
    "reading": "checking snapshot",
    "replaying": "sending log",
    "waiting": "waiting to retry",
    "": "stalled",
}


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a member cannot catch up. The texts have no final period."""

    member: str
    groups: list[str]
    reason: str
    """The reason that the leader of `groups[0]` reports. Other groups can have other figures."""
    remedy: str

    @property
    def subject(self) -> str:
        """Such as `n2 cannot catch up in shop and 2 more`."""
        more = f" and {len(self.groups) - 1} more" if len(self.groups) > 1 else ""
        return f"{self.member} cannot catch up in {self.groups[0]}{more}"


def collect(statuses: Iterable[GetStatusResponse | None]) -> list[TransferStatus]:
    """Return the transfers of all nodes. Those that advance come last."""
    found = {
        (one.namespace, one.member): one
        for status in statuses
        if status is not None
        for one in status.transfers
    }
    return sorted(found.values(), key=lambda one: (one.advancing, one.namespace, one.member))


def obstacles(transfers: Iterable[TransferStatus]) -> list[Obstacle]:
    """Return one obstacle for each member and cause, because a full disk affects all groups."""
    found: dict[tuple[str, str], Obstacle] = {}
    for one in transfers:
        if one.cause:
            first = Obstacle(one.member, [], one.reason, one.remedy)
            found.setdefault((one.member, one.cause), first).groups.append(one.namespace)
    return list(found.values())


def unexplained_stalls(statuses: Collection[GetStatusResponse | None]) -> list[str]:
    """Return the stalled members for which no leader names an obstacle."""
    stalled = {name for status in statuses if status for name in node_status.stalled(status)}
    return sorted(stalled - {one.member for one in obstacles(collect(statuses))})


def describe(transfer: TransferStatus) -> dict[str, Any]:
    """Return the transfer for JSON. Unknown values are None."""
    obstacle = {"cause": transfer.cause, "reason": transfer.reason, "remedy": transfer.remedy}
    return {
        "namespace": transfer.namespace,
        "member": transfer.member,
        "phase": transfer.phase or None,
        "done_bytes": transfer.done_bytes,
        "total_bytes": transfer.total_bytes or None,
        "remaining_seconds": _remaining_seconds(transfer),
        "advancing": transfer.advancing,
        "obstacle": obstacle if transfer.cause else None,
    }


def phase_text(transfer: TransferStatus) -> str:
    return _PHASES.get(transfer.phase, transfer.phase)


def amount_text(transfer: TransferStatus) -> str:
    """Such as `1.2 GiB of 10 GiB`. Empty in a phase without bytes."""
    done = format_size(transfer.done_bytes)
    if transfer.total_bytes:
        return f"{done} of {format_size(transfer.total_bytes)}"
    return done if transfer.done_bytes else ""


def remaining_text(transfer: TransferStatus) -> str:
    """Such as `4m10s`. Empty if the time is unknown."""
    seconds = _remaining_seconds(transfer)
    return "" if seconds is None else format_duration(seconds)


def _remaining_seconds(transfer: TransferStatus) -> int | None:
    return math.ceil(transfer.remaining_seconds) if transfer.HasField("remaining_seconds") else None
