"""The result of `kvorum verify`: whether the members of a cluster have the same data."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Self

from kvorumpb.v1.cluster_pb2 import VerifyResponse


class Verdict(StrEnum):
    """The result for one member."""

    SAME = "same"
    """It has the same data as the majority."""
    CORRUPT = "corrupt"
    """Its data differs from that of the majority. The node stops, and has to be replaced."""
    UNKNOWN = "unknown"
    """It did not report its hash in time, or there is no majority with the same data."""


@dataclass(frozen=True, slots=True)
class Verification:
    """A comparison of the members at one log index."""

    index: int
    revision: int
    hash: bytes
    """The hash of the data that the majority of the voters has, 32 bytes. If there is no such
    majority, it is empty, and `revision` and `record_count` are 0."""
    record_count: int
    members: Mapping[str, Verdict]
    """The verdict for each member, by name."""
    unfinished: tuple[str, ...] = ()
    """The members that were still working on their hash when the timeout ended."""

    @classmethod
    def of(cls, response: VerifyResponse) -> Self:
        """Convert the response of the leader."""
        return cls(
            index=response.index,
            revision=response.revision,
            hash=response.hash,
            record_count=response.record_count,
            members={member.name: _verdict(member) for member in response.members},
            unfinished=tuple(member.name for member in response.members if member.unfinished),
        )

    @property
    def is_sound(self) -> bool:
        """True if a majority has the same data, and no member is known to have other data."""
        return bool(self.hash) and Verdict.CORRUPT not in self.members.values()

    def __bool__(self) -> bool:
        return self.is_sound


def _verdict(member: VerifyResponse.MemberHash) -> Verdict:
    match member.verdict:
        case VerifyResponse.MemberHash.SAME:
            return Verdict.SAME
        case VerifyResponse.MemberHash.CORRUPT:
            return Verdict.CORRUPT
        case _:
            return Verdict.UNKNOWN
