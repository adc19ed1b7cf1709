"""Transfers as leaders report them, for tests of the output."""

from kvorum.limits import MIB
from kvorumpb.v1.cluster_pb2 import TransferStatus


def sending(namespace: str = "shop", member: str = "n4") -> TransferStatus:
    """A quarter of 10 GiB is done, and 150 s are left."""
    return TransferStatus(
        namespace=namespace,
        member=member,
        phase="sending",
        done_bytes=2560 * MIB,
        total_bytes=10_240 * MIB,
        remaining_seconds=149.2,
        advancing=True,
    )


def refused(
    namespace: str = "shop", member: str = "n4", reason: str = "its disk is full"
) -> TransferStatus:
    return TransferStatus(
        namespace=namespace,
        member=member,
        phase="waiting",
        cause="cannot_store",
        reason=reason,
        remedy="Enlarge the disk",
    )
